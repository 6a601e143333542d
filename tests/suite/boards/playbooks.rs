//! Tests the playbooks in `scripts/pi`, from the first login to a report and the teardown. The machine's own
//! services, packages and CPU settings are not touched.

use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::rows;
use crate::netns::TIMEOUT;
use crate::testbed::{PROGRAM, Testbed};

/// Number of boards, unless `HARNESS_BOARDS` is set.
const BOARDS: u64 = 4;
/// Files that setup.yml writes.
const SETTINGS: &str = "/etc/default/harness-measuring";
const SCRIPT: &str = "/usr/local/sbin/harness-measuring";

/// A testbed with an inventory for Ansible.
struct Stage {
    testbed: Testbed,
    boards: u64,
    /// Folder for ssh's control sockets, whose paths must be short.
    sockets: TempDir,
}

impl Stage {
    fn new(boards: u64) -> Self {
        let stage = Self { testbed: Testbed::new(boards), boards, sockets: tempfile::tempdir().unwrap() };
        let testbed = &stage.testbed;
        for host in 1..=boards {
            for place in
                ["/usr/local/sbin", "/usr/local/lib", "/etc/default", "/var/lib", "/sys/devices/system/cpu"]
            {
                testbed.mount(host, &["-t", "tmpfs", "tmpfs", place]);
            }
        }
        let more = |host| {
            let remote = testbed.path(&format!("own{host}/remote"));
            let program = stage.program(host).display().to_string();
            let remote = remote.display().to_string();
            format!("harness_program={program} ansible_become=false ansible_remote_tmp={remote}")
        };
        let common = format!("harness_program={PROGRAM}\n");
        let inventory = testbed.inventory(boards, more).replace(&common, "");
        fs::write(testbed.path("hosts.ini"), inventory).unwrap();
        stage
    }

    fn program(&self, host: u64) -> PathBuf {
        self.testbed.path(&format!("own{host}/bin/harness"))
    }

    fn play(&self, name: &str, variables: &Value) -> String {
        self.try_play(name, variables).unwrap_or_else(|printed| panic!("{name}: {printed}"))
    }

    /// Returns the playbook's output, as an error if it has failed.
    fn try_play(&self, name: &str, variables: &Value) -> Result<String, String> {
        let begun = Instant::now();
        let dir = self.testbed.dir.path();
        let mut command = Command::new("ansible-playbook");
        let playbook = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/pi").join(name);
        command.args(["-i", "hosts.ini", "--forks", "10", "--skip-tags", "packages"]).arg(playbook);
        command.args(["-e", &variables.to_string()]).current_dir(dir).stdin(std::process::Stdio::null());
        command.env("ANSIBLE_SSH_ARGS", "-F ssh_config -o ControlMaster=auto -o ControlPersist=5s");
        command.env("ANSIBLE_PIPELINING", "1").env("ANSIBLE_NOCOLOR", "1").env("PWD", dir);
        command.env("HOME", dir).env("ANSIBLE_SSH_CONTROL_PATH_DIR", self.sockets.path());
        let output = self.testbed.inside(0, || command.output());
        let printed = String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap();
        println!("{name} on {} boards: {:?}", self.boards, begun.elapsed());
        if output.status.success() { Ok(printed) } else { Err(printed) }
    }

    fn deploy(&self) {
        // Strip the binary, because it is copied many times.
        let binary = self.testbed.path("binary");
        let mut strip = Command::new("strip");
        assert!(strip.arg("-o").arg(&binary).arg(PROGRAM).status().unwrap().success());
        let deployed = json!({ "binary": binary });
        let home = self.testbed.path("own1/bin");
        fs::DirBuilder::new().mode(0o700).create(&home).unwrap();

        self.play("deploy.yml", &deployed);
        assert_eq!(fs::metadata(home).unwrap().mode() & 0o777, 0o700, "a private folder was opened");
        assert_eq!(fs::metadata(self.program(1)).unwrap().mode() & 0o077, 0, "other users could capture");
        let again = self.play("deploy.yml", &deployed);
        assert_eq!(again.matches("changed=0").count() as u64, self.boards, "{again}");

        let libtorch = self.testbed.path("libtorch");
        fs::create_dir_all(libtorch.join("lib")).unwrap();
        fs::write(libtorch.join("lib/libc10.so"), "").unwrap();
        self.play("deploy.yml", &json!({ "binary": binary, "harness_user": "nobody", "libtorch": libtorch }));
        assert!(self.testbed.relative_to(1, "/usr/local/lib/harness/libc10.so").exists());
        assert_eq!(fs::metadata(self.program(1)).unwrap().uid(), 65_534);
    }

    /// Runs the playbook serve.yml, and checks that it installs the daemon, its cluster file and its options
    /// on a host. The service is not started, so the content of the files does not matter.
    fn serve(&self) {
        let cluster = self.testbed.path("cluster.toml");
        let binary = self.testbed.path("checkpoint-store");
        fs::write(&cluster, "id = 'boards'\n").unwrap();
        fs::write(&binary, "#!/bin/sh\n").unwrap();
        for node in 1..=self.boards {
            fs::write(self.testbed.path(&format!("node-{node}.key")), "").unwrap();
        }
        let options = "--monitor 0.0.0.0:9466";
        let serve = json!({"ansible_service_mgr": "none", "cluster": "cluster.toml", "binary": binary, "serve_options": options});
        self.play("serve.yml", &serve);
        let copied = self.testbed.relative_to(1, "/var/lib/checkpoint-store/cluster.toml");
        assert!(copied.with_file_name("node-1.key").exists());
        assert!(!copied.with_file_name("node-2.key").exists());
        assert_eq!(fs::read(copied).unwrap(), fs::read(&cluster).unwrap());
        let installed = self.testbed.relative_to(1, "/usr/local/bin/checkpoint-store");
        assert_eq!(fs::read(&installed).unwrap(), fs::read(&binary).unwrap());
        let written =
            fs::read_to_string(self.testbed.relative_to(1, "/etc/default/checkpoint-store")).unwrap();
        assert_eq!(written, "SERVE_OPTIONS=--monitor 0.0.0.0:9466\n");

        fs::write(&binary, "#!/bin/sh\nexit 1\n").unwrap();
        assert!(self.try_play("serve.yml", &serve).unwrap_err().contains("failed to validate"));
        assert_eq!(fs::read(installed).unwrap(), b"#!/bin/sh\n");

        fs::write(cluster, "id = 'other'\n").unwrap();
        assert!(self.try_play("serve.yml", &serve).unwrap_err().contains("belongs to another cluster"));
    }

    /// Runs a job whose aggregator is killed, and returns its results folder.
    fn run(&self) -> PathBuf {
        let options = ["--rounds", "6", "--fault", "kill@aggregator,round:2", "--capture", "required"];
        let examples = ["--examples-per-node", "64", "--test-examples-per-node", "32"];
        let options = [&options[..], &examples[..]].concat();
        let ssh_options = ["--ssh-config", "ssh_config"];
        self.play("run.yml", &json!({"controller": PROGRAM, "ssh_options": ssh_options, "options": options}));
        self.testbed.results("results/run").unwrap()
    }

    fn assert_set_up(&self) {
        for host in 1..=self.boards {
            let names_it = self.testbed.relative_to(host, SETTINGS);
            assert_eq!(fs::read_to_string(names_it).unwrap(), "HARNESS_INTERFACE=eth0\n");
            assert!(self.testbed.relative_to(host, SCRIPT).exists());
        }
    }

    fn assert_taken_back(&self) {
        for host in 1..=self.boards {
            assert!(!self.program(host).exists());
            assert!(!self.testbed.relative_to(host, SETTINGS).exists());
            assert!(!self.testbed.relative_to(host, SCRIPT).exists());
        }
        self.testbed.assert_nothing_left(1..=self.boards, TIMEOUT);
    }
}

#[test]
#[ignore = "needs root, OpenSSH and Ansible"]
fn playbooks_take_boards_from_set_up_to_a_report_and_back() {
    let boards = std::env::var("HARNESS_BOARDS");
    let boards = boards.map_or(BOARDS, |boards| boards.parse().expect("HARNESS_BOARDS is a number"));
    let stage = Stage::new(boards);
    let no_services = json!({"ansible_service_mgr": "none"});
    stage.play("setup.yml", &no_services);
    stage.assert_set_up();
    stage.deploy();
    stage.serve();
    let results = stage.run();
    stage.play("collect.yml", &json!({"controller": PROGRAM, "results": results}));
    assert!(fs::read_to_string(results.join("boards/pi2.txt")).unwrap().contains("# uname -a\nLinux"));
    assert_eq!(rows(&results.join("failovers.csv")).len(), 1);
    assert!(results.join("report/index.html").exists());
    stage.play("teardown.yml", &no_services);
    stage.assert_taken_back();
}
