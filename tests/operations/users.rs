//! Tests that the users of one machine are kept apart.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use http_server::MAX_CONNECTIONS;

use crate::hosts::{Hosts, Process, wait_for};
use crate::supervisor::logs;

/// Each user works in the folder of the host with this number, and has the user id 6100N.
const OWNER: u8 = 1;
const OTHER: u8 = 2;

/// A machine on which `OWNER` runs a daemon that has the job `j`.
struct Machine {
    _daemon: Process,
    hosts: Hosts,
    ip: String,
    url: String,
}

/// Returns a command that runs the bash `script` as `user`.
fn as_user(user: u8, url: &str, script: &str) -> String {
    let setpriv = format!("setpriv --reuid 6100{user} --regid 6100{user} --clear-groups");
    format!("{setpriv} env PATH=$PWD/..:/usr/bin:/bin CHECKPOINT_STORE_URL={url} bash -c '{script}'")
}

impl Machine {
    fn new(is_unix: bool, options: &str) -> Self {
        let hosts = Hosts::new();
        // The users may be unable to reach the build folder.
        hosts.ok(OWNER, "chmod 755 ..; p=$(command -v checkpoint-store); ln $p .. || cp $p ..");
        for user in [OWNER, OTHER] {
            hosts.ok(user, "chmod 755 . && chown 6100$HOST .");
        }

        let ip = format!("{}1", hosts.network);
        let url = if is_unix {
            format!("unix:{}/api.sock", hosts.dir(OWNER).display())
        } else {
            format!("http://{ip}:9465")
        };
        let serve = format!("exec checkpoint-store serve --advertise {ip} --listen {url} {options}");
        let daemon = hosts.spawn(OWNER, &as_user(OWNER, &url, &serve), "serve.log");
        hosts.logs(OWNER, "ready for jobs");

        let machine = Self { _daemon: daemon, hosts, ip, url };
        machine.exits(OWNER, "echo marker > model; checkpoint-store put --job j model", 0, "stored");
        machine
    }

    #[track_caller]
    fn exits(&self, user: u8, script: &str, code: i32, text: &str) -> String {
        self.hosts.exits(user, &as_user(user, &self.url, script), code, text)
    }

    /// Returns a script that sends a request without our client, and prints the response.
    fn request(&self, method: &str, path: &str) -> String {
        let request = format!(r"{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
        format!(r#"exec 3<>/dev/tcp/{}/9465; printf "{request}" >&3; cat <&3"#, self.ip)
    }
}

#[test]
#[ignore = "needs root"]
fn the_daemon_refuses_another_user_on_every_route() {
    let machine = Machine::new(false, "");
    for (path, methods) in checkpoint_store::http::openapi()["paths"].as_object().unwrap() {
        let path = path.replace("{job}", "j").replace(['{', '}'], "");
        for method in methods.as_object().unwrap().keys() {
            machine.exits(OTHER, &machine.request(&method.to_uppercase(), &path), 0, "403 Forbidden");
        }
    }
    for command in ["rm --job j", "put --job j ../checkpoint-store", "run --job j --dir ckpt -- true"] {
        let command = format!("CHECKPOINT_STORE_OWNER=61001 checkpoint-store {command}");
        machine.exits(OTHER, &command, 2, "--allow-user 61002");
    }

    machine.exits(OWNER, &machine.request("GET", "/"), 0, "<td>j</td>");
}

#[test]
#[ignore = "needs root"]
fn another_user_cannot_use_up_the_connections() {
    let machine = Machine::new(false, "");
    let hold = format!(
        r#"trap "" PIPE; for i in {{0..{MAX_CONNECTIONS}}}; do exec {{f}}<>/dev/tcp/{}/9465; all+=" $f"; done; echo held
        while sleep 1; do for f in $all; do printf "GET /x HTTP/1.1\r\n\r\n" 2>&- >&$f; done; done"#,
        machine.ip
    );
    let _holder = machine.hosts.spawn(OTHER, &as_user(OTHER, "", &hold), "serve.log");
    machine.hosts.logs(OTHER, "held");

    machine.exits(OWNER, "timeout 60 checkpoint-store ls", 0, "");
}

#[test]
#[ignore = "needs root"]
fn a_client_refuses_the_daemon_of_another_user_even_if_that_would_admit_it() {
    for is_unix in [false, true] {
        let machine = Machine::new(is_unix, "--allow-user 61002");
        for command in ["run --job j --dir ckpt -- touch marker", "get --job j model", "status", "backup b"] {
            machine.exits(OTHER, &format!("checkpoint-store {command}"), 2, "belongs to user 61001");
        }
        assert_eq!(machine.hosts.ok(OTHER, "ls -A"), "");

        let as_root = format!("checkpoint-store ls --url {}", machine.url);
        machine.hosts.exits(OTHER, &as_root, 2, "CHECKPOINT_STORE_OWNER=61001");
        machine.hosts.ok(OTHER, &format!("SUDO_UID=61001 {as_root}"));
    }
}

#[test]
#[ignore = "needs root"]
fn a_second_user_is_told_how_to_start_a_separate_daemon() {
    let machine = Machine::new(false, "");
    let serve = format!("checkpoint-store serve --advertise {}", machine.ip);
    let message = machine.exits(OTHER, &serve, 2, "user 61001 already listens");
    assert_eq!(machine.hosts.ok(OTHER, "ls -A"), "");

    machine.exits(OTHER, &format!("{serve} --listen unix:api.sock"), 1, "--advertise HOST:PORT");

    let message = message.replace("127.0.0.1", &machine.ip);
    let [_, export, serve] = message.lines().collect::<Vec<_>>()[..] else { panic!("{message}") };
    let _daemon = machine.hosts.spawn(OTHER, &as_user(OTHER, "", &format!("exec {serve}")), "serve.log");
    machine.hosts.logs(OTHER, "ready for jobs");
    let run = format!("{export}; checkpoint-store run --job j --dir ckpt -- true");
    machine.exits(OTHER, &run, 0, "no checkpoint yet");
}

#[test]
#[ignore = "needs root"]
fn an_allowed_user_manages_jobs_but_not_machines_and_is_logged() {
    let client = "CHECKPOINT_STORE_OWNER=61001 checkpoint-store";
    for is_unix in [false, true] {
        let machine = Machine::new(is_unix, "--allow-user 61002");
        machine.exits(OTHER, &format!("{client} get --job j model && cat model"), 0, "marker");
        machine.exits(OTHER, &format!("{client} rollback --job j 1"), 0, "");
        machine.hosts.logs(OWNER, r#"user 61002: POST /v1/jobs/j/rollback {"round":1}: done"#);
        assert!(!machine.hosts.read(OWNER, "serve.log").contains("user 61001"), "a put is not logged");
    }

    let machine = Machine::new(false, "--allow-user 61002");
    for (method, path) in
        [("PUT", "/v1/jobs/j/app?id=1"), ("POST", "/v1/members"), ("DELETE", "/v1/members/1")]
    {
        machine.exits(OTHER, &machine.request(method, path), 0, "403 Forbidden");
    }
    machine.hosts.logs(OWNER, "user 61002: DELETE /v1/members/1: refused (only the daemon's user");
}

/// Returns the response to a request for the status page.
fn page(address: &str, host: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    write!(socket, "GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn the_monitor_refuses_the_name_of_a_website() {
    let mut hosts = Hosts::new();
    let monitor = format!("{}1:9466", hosts.network);
    hosts.start(1, &format!("--advertise {}1 --monitor {monitor}", hosts.network));
    hosts.logs(1, "ready for jobs");

    let hostname = hosts.ok(1, "uname -n");
    for (host, status) in
        [(&*monitor, 200), (hostname.trim(), 200), ("[::1]:9466", 200), ("example.org", 403)]
    {
        let response = page(&monitor, host);
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{host}: {response}");
    }
}

#[test]
fn checkpoints_are_private_in_folders_that_already_exist() {
    let mut hosts = Hosts::new();
    hosts.ok(1, "mkdir -m 755 store backup ckpt got model model/inner; date > model/inner/weights");
    hosts.start_alone(1);
    for command in ["put --job j model", "backup backup", "get --job j got", "run --job j --dir ckpt -- true"]
    {
        hosts.ok(1, &format!("umask 0; checkpoint-store {command}"));
    }

    assert_eq!(hosts.ok(1, "find store backup ckpt got -mindepth 1 -perm /077"), "");
}

#[test]
fn no_link_is_followed_in_place_of_a_lock_or_a_file_of_the_store() {
    let mut hosts = Hosts::single();
    let run = "checkpoint-store run --job j --dir ckpt -- true";
    hosts.ok(1, "echo marker > target; mkdir backup; checkpoint-store put --job other target");

    hosts.exits(1, &format!("ln -s target .ckpt.checkpoint-job; {run}"), 2, "is a symbolic link");
    hosts.exits(1, &format!("ln -f target .ckpt.checkpoint-job; {run}"), 2, "is a hard link");
    let backup = "checkpoint-store backup backup";
    hosts.exits(1, &format!("ln -s ../target backup/.checkpoint-lock; {backup}"), 2, "is a symbolic link");
    hosts.ok(1, &format!("ln -f target backup/.checkpoint-lock; {backup}"));

    hosts.stop(1);
    hosts.ok(1, "ln -sf ../target store/node-1.chunks");
    hosts.start(1, "");
    hosts.logs(1, "is a symbolic link");
    assert_eq!(hosts.read(1, "target"), "marker\n");
}

#[test]
fn files_are_not_moved_aside_through_a_link() {
    let hosts = Hosts::single();
    hosts.ok(1, "mkdir target; ln -s target ckpt.aside");
    let run = "checkpoint-store run --job j --dir ckpt -- sh -c 'date > ckpt/model; false'";
    let _run = hosts.spawn(1, run, "run.log");

    wait_for("the refusal", || hosts.read(1, "run.log").contains("is a symbolic link").then_some(()));
    assert_eq!(fs::read_dir(hosts.dir(1).join("target")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root"]
fn a_file_that_another_user_has_put_into_a_shared_folder_is_refused() {
    let machine = Machine::new(false, "");
    machine.hosts.ok(OWNER, "mkdir -m 1777 ../shared");
    machine.exits(OTHER, "umask 0; touch ../shared/.ckpt.checkpoint-job", 0, "");

    machine.exits(OWNER, "checkpoint-store run --job k --dir ../shared/ckpt -- true", 2, "--dir");
    assert_eq!(machine.hosts.read(OWNER, "../shared/.ckpt.checkpoint-job"), "");
}

/// The commands that keep checkpoints or keys at `PLACE`.
const COMMANDS_WITH_A_PLACE: [&str; 10] = [
    "backup PLACE",
    "backup saved --store PLACE",
    "restore PLACE",
    "get --job j PLACE",
    "run --job k --dir PLACE -- true",
    "serve --store PLACE",
    "recover --store PLACE",
    "local --root PLACE -- true",
    "cluster 10.0.0.1 --out PLACE/cluster.toml",
    "trainer add --out PLACE/trainer.toml",
];

#[test]
fn a_remote_place_is_not_taken_for_a_local_folder() {
    let hosts = Hosts::single();
    let before = hosts.ok(1, "ls -A");
    for place in ["s3://bucket/x", "gs://bucket", "host:/path", "me@host:path", "remote:"] {
        for command in COMMANDS_WITH_A_PLACE {
            hosts.exits(1, &format!("checkpoint-store {}", command.replace("PLACE", place)), 2, "rclone");
        }
    }
    assert_eq!(hosts.ok(1, "ls -A"), before);

    hosts.ok(1, "checkpoint-store put --job j cluster.toml");
    hosts.ok(1, "checkpoint-store backup ./at-12:30 && checkpoint-store backup saved/at-12:30");
}

#[test]
#[ignore = "needs root"]
fn a_folder_that_another_user_has_made_first_is_refused() {
    const REFUSAL: &str = "belongs to user 61002";
    let machine = Machine::new(false, "");
    machine.hosts.ok(OWNER, "mkdir -m 1777 ../shared");
    machine.exits(OTHER, "cd ../shared; mkdir -m 777 store; ln -s ../host1/mine link", 0, "");
    machine.exits(OWNER, "mkdir mine; ln -s ../shared/store own-link", 0, "");

    for place in ["../shared/store", "../shared/store/new", "../shared/link/", "own-link/new"] {
        for command in COMMANDS_WITH_A_PLACE {
            machine.exits(
                OWNER,
                &format!("checkpoint-store {}", command.replace("PLACE", place)),
                2,
                REFUSAL,
            );
        }
    }
    machine.exits(OWNER, "cd ../shared; timeout 60 checkpoint-store serve --listen unix:api", 2, REFUSAL);
    assert_eq!(machine.hosts.ok(OWNER, "find mine ../shared/store -mindepth 1"), "");

    machine.exits(OWNER, "checkpoint-store backup ../shared/new", 0, "copied");
    machine.exits(OWNER, "CHECKPOINT_STORE_OWNER=61002 checkpoint-store backup ../shared/store", 0, "copied");
}

#[test]
#[ignore = "needs root"]
fn a_folder_that_another_user_makes_while_run_waits_is_refused_but_a_volume_is_not() {
    let mut hosts = Hosts::new();
    let command = "checkpoint-store run --job j --dir ckpt -- true";
    let mut run = hosts.spawn(1, command, "run.log");
    logs(&hosts, 1, "no daemon answers");
    hosts.ok(1, "install -d -o 61002 ckpt");
    hosts.start_alone(1);
    assert_eq!(run.wait().code(), Some(2));
    logs(&hosts, 1, "belongs to user 61002");

    hosts.ok(1, &format!("unshare --mount sh -c 'mount --bind ckpt ckpt && {command}'"));
}
