//! Tests that `--inventory` is read with Ansible, and that `--hosts` works without Ansible.

use std::fs;
use std::process::{Command, Stdio};

use schema::inventory::{self, Inventory, Source};

use crate::require;

#[test]
#[ignore = "needs Ansible"]
fn ansible_resolves_ranges_and_group_variables() {
    require("ansible-inventory");
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("hosts.ini");
    let text = "10.0.0.9 ansible_port=2222 harness_power_off='curl \"http://plug/9 off\"'\n[boards]\n10.0.0.[1:3:2]\n";
    fs::write(&file, text).unwrap();
    fs::create_dir(dir.path().join("group_vars")).unwrap();
    fs::write(dir.path().join("group_vars/boards.yml"), "harness_mains_power: true\n").unwrap();
    let hosts = inventory::load(&file, None).unwrap();
    let found: Vec<_> = hosts.iter().map(|host| (host.name.as_str(), host.port, host.mains_power)).collect();
    let expected =
        [("10.0.0.9", Some(2222), None), ("10.0.0.1", None, Some(true)), ("10.0.0.3", None, Some(true))];
    assert_eq!(found, expected);
    assert_eq!(hosts[0].power_off.as_deref().unwrap(), ["curl", "http://plug/9 off"]);
    assert_eq!(inventory::load(&file, Some("boards")).unwrap(), hosts[1..]);
}

#[test]
#[ignore = "needs Ansible"]
fn a_connection_other_than_ssh_needs_a_launcher() {
    require("ansible-inventory");
    let file = tempfile::NamedTempFile::with_suffix(".ini").unwrap();
    fs::write(file.path(), "box ansible_connection=docker harness_address=10.0.0.1\n").unwrap();
    let source = Source::File { file: file.path().into(), group: None };
    let mut inventory = Inventory { source, ssh_config: None, launcher: None, hosts: Vec::new() };
    let error = inventory.list().unwrap_err().to_string();
    assert!(error.contains("host box: ansible_connection is docker"), "{error}");
    inventory.launcher = Some("docker exec -i {host}".parse().unwrap());
    inventory.list().unwrap();
    assert_eq!(inventory.hosts[0].name, "box");
}

#[test]
#[ignore = "needs Ansible"]
fn an_inventory_from_windows_is_read_or_its_fault_is_named() {
    require("ansible-inventory");
    let dir = tempfile::tempdir().unwrap();
    let load = |name: &str, bytes: &[u8]| {
        fs::write(dir.path().join(name), bytes).unwrap();
        inventory::load(&dir.path().join(name), None)
    };
    let yaml = "\u{feff}all:\r\n  hosts:\r\n    10.0.0.1:\r\n";
    assert_eq!(load("HOSTS.YML", yaml.as_bytes()).unwrap()[0].name, "10.0.0.1");

    let marked = load("a.ini", "\u{feff}[boards]\r\n10.0.0.1\r\n".as_bytes()).unwrap_err();
    assert!(marked.0.contains("byte order mark"), "{marked}");
    let wide = load("b.ini", b"\xff\xfea\0").unwrap_err();
    assert!(wide.0.contains("not UTF-8"), "{wide}");
}

#[test]
fn without_ansible_an_inventory_is_refused_and_hosts_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("hosts.ini"), "10.0.0.1\n").unwrap();
    let doctor = |options: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
        command.arg("doctor").args(options).current_dir(dir.path());
        let output = command.env("PATH", "/nowhere").stdin(Stdio::null()).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (code, printed) = doctor(&["--inventory", "hosts.ini"]);
    assert_eq!((code, printed.lines().count()), (Some(2), 1), "{printed}");
    assert!(printed.contains("apt-get install ansible-core") && printed.contains("--hosts"), "{printed}");
    // The host is accepted and checked. The check fails because the launcher exits at once.
    let (code, printed) = doctor(&["--hosts", "pi1=10.0.0.1", "--launcher", "/bin/sh -c exit {host}"]);
    assert!(code == Some(1) && printed.contains("pi1") && !printed.contains("ansible"), "{printed}");
}
