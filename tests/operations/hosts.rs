//! Test hosts, each on a separate loopback address.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use checkpoint_store::cluster::{ClusterFile, KeyFile, Ports};
use replication::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use transport::identity::{Identity, Plane};
use transport::quic::{QuicConfig, QuicTransport};

const PROGRAM: &str = env!("CARGO_BIN_EXE_checkpoint-store");
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn wait_for<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        match found() {
            Some(found) => return found,
            None => assert!(begun.elapsed() < TIMEOUT, "waited {TIMEOUT:?} for {what}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// A child process that is killed when this value is dropped.
pub(crate) struct Process(Child);

impl Process {
    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    pub(crate) fn has_exited(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }

    pub(crate) fn wait(&mut self) -> ExitStatus {
        wait_for("a process to end", || self.0.try_wait().unwrap())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) struct Hosts {
    pub(crate) daemons: BTreeMap<u8, Process>,
    root: tempfile::TempDir,
    /// The common prefix of the hosts' IP addresses, such as `127.150.3.`.
    pub(crate) network: String,
}

impl Hosts {
    pub(crate) fn new() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(0);
        let network =
            format!("127.{}.{}.", 130 + std::process::id() % 120, NEXT.fetch_add(1, Ordering::Relaxed));
        Self { daemons: BTreeMap::new(), root: tempfile::tempdir().unwrap(), network }
    }

    /// Starts a cluster of only host 1.
    pub(crate) fn single() -> Self {
        let mut hosts = Self::new();
        hosts.start_alone(1);
        hosts
    }

    /// Starts a new cluster of only `host`, and waits until it is ready.
    pub(crate) fn start_alone(&mut self, host: u8) {
        self.ok(host, &format!("checkpoint-store cluster {}{host}", self.network));
        self.start(host, "");
        self.logs(host, "ready for jobs");
    }

    /// Creates three hosts with the same cluster file, without starting their daemons.
    pub(crate) fn three(options: &str) -> Self {
        let hosts = Self::new();
        hosts.ok(1, &format!("checkpoint-store cluster {0}1 {0}2 {0}3 {options}", hosts.network));
        (2..=3).for_each(|host| hosts.provision(1, host, host));
        hosts
    }

    /// Starts three hosts, and waits until each reports a healthy cluster.
    pub(crate) fn running(options: &str) -> Self {
        let mut hosts = Self::three(options);
        (1..=3).for_each(|host| hosts.start(host, &format!("--node {host}")));
        (1..=3).for_each(|host| hosts.logs(host, "healthy"));
        hosts
    }

    pub(crate) fn dir(&self, host: u8) -> PathBuf {
        let dir = self.root.path().join(format!("host{host}"));
        fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Copies the cluster file from one host to another, and moves the key of `node` along.
    pub(crate) fn provision(&self, from: u8, to: u8, node: u8) {
        let key = format!("node-{node}.key");
        fs::copy(self.dir(from).join("cluster.toml"), self.dir(to).join("cluster.toml")).unwrap();
        fs::rename(self.dir(from).join(&key), self.dir(to).join(&key)).unwrap();
    }

    /// Returns the identity that the files of `host` give it.
    pub(crate) fn identity(&self, host: u8) -> Identity {
        let node = NodeId(host.into());
        let path = self.dir(host).join("cluster.toml");
        let roster = ClusterFile::read(&path).unwrap().roster;
        let key = KeyFile::read(&path, roster.host(node).unwrap()).unwrap();
        roster.identity(node, key.private_key)
    }

    /// Keeps connecting to `hosts`, from this process.
    pub(crate) fn dial(&self, identity: Identity, plane: Plane, hosts: &[u8]) -> Arc<QuicTransport> {
        let port =
            if plane == Plane::Learning { Ports::default().learning } else { Ports::default().replication };
        let peer =
            |host: &u8| (NodeId((*host).into()), format!("{}{host}:{port}", self.network).parse().unwrap());

        let config = QuicConfig::new(identity, plane, "127.0.0.1:0".parse().unwrap());
        QuicTransport::bind(QuicConfig { peers: hosts.iter().map(peer).collect(), ..config }).unwrap()
    }

    /// Reads a file of a host, or a shared file if the path starts with `../`. Empty if it does not exist.
    pub(crate) fn read(&self, host: u8, file: &str) -> String {
        fs::read_to_string(self.dir(host).join(file)).unwrap_or_default()
    }

    fn shell(&self, host: u8, script: &str) -> Command {
        let mut command = Command::new("sh");
        let programs = Path::new(PROGRAM).parent().unwrap();
        command.args(["-c", script]).current_dir(self.dir(host)).stdin(Stdio::null());
        command.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        command.env("CHECKPOINT_STORE_URL", format!("unix:{}/api.sock", self.dir(host).display()));
        command.env("HOST", host.to_string());
        command
    }

    /// Starts a command, whose output is appended to the host's file `log`.
    pub(crate) fn spawn(&self, host: u8, command: &str, log: &str) -> Process {
        let log = File::options().create(true).append(true).open(self.dir(host).join(log)).unwrap();
        Process(
            self.shell(host, &format!("exec {command}"))
                .stdout(log.try_clone().unwrap())
                .stderr(log)
                .spawn()
                .unwrap(),
        )
    }

    pub(crate) fn start(&mut self, host: u8, options: &str) {
        let daemon = self.spawn(
            host,
            &format!("checkpoint-store serve --listen $CHECKPOINT_STORE_URL {options}"),
            "serve.log",
        );
        self.daemons.insert(host, daemon);
    }

    /// Starts a daemon whose store is on a file system of only 24 MB.
    pub(crate) fn start_on_small_disk(&self, host: u8, options: &str) -> Process {
        let unshare = "unshare --map-root-user --mount";
        assert!(self.succeeds(host, &format!("{unshare} true")), "this test needs user namespaces");
        let serve = format!("checkpoint-store serve --listen $CHECKPOINT_STORE_URL {options}");
        let command =
            format!("{unshare} sh -c 'mkdir store && mount -t tmpfs -o size=24m none store && exec {serve}'");
        self.spawn(host, &command, "serve.log")
    }

    pub(crate) fn stop(&mut self, host: u8) {
        let mut daemon = self.daemons.remove(&host).unwrap();
        daemon.signal(Signal::TERM);
        assert!(daemon.wait().success());
    }

    /// Runs the shell `script` on `host`, and returns its exit code and output.
    pub(crate) fn run(&self, host: u8, script: &str) -> (i32, String) {
        let output = self.shell(host, script).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    pub(crate) fn succeeds(&self, host: u8, script: &str) -> bool {
        let (code, _) = self.run(host, script);
        code == 0
    }

    /// Returns all output of `script`, whether or not it succeeds.
    pub(crate) fn output(&self, host: u8, script: &str) -> String {
        let (_, output) = self.run(host, script);
        output
    }

    #[track_caller]
    pub(crate) fn ok(&self, host: u8, script: &str) -> String {
        self.exits(host, script, 0, "")
    }

    #[track_caller]
    pub(crate) fn exits(&self, host: u8, script: &str, code: i32, text: &str) -> String {
        let (found, output) = self.run(host, script);
        assert!(found == code && output.contains(text), "host{host}$ {script}\n{output}exit code {found}");
        output
    }

    pub(crate) fn logs(&self, host: u8, text: &str) {
        wait_for(&format!("host{host} to log {text:?}"), || {
            self.read(host, "serve.log").contains(text).then_some(())
        });
    }

    /// Sends an HTTP request to the daemon of `host`, and returns the connection.
    pub(crate) fn request(&self, host: u8, method: &str, path: &str) -> UnixStream {
        let mut socket = UnixStream::connect(self.dir(host).join("api.sock")).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let headers =
            "host: localhost\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: 2";
        socket.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{{}}").as_bytes()).unwrap();
        socket
    }

    /// Sends an HTTP request to the daemon of `host`, and returns the raw response with its headers.
    pub(crate) fn http(&self, host: u8, method: &str, path: &str) -> String {
        let mut response = String::new();
        self.request(host, method, path).read_to_string(&mut response).unwrap();
        response
    }

    pub(crate) fn lead(&self, host: u8) {
        assert!(self.http(host, "POST", "/v1/leader/claim").contains("\"here\":true"));
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in (1..=9).filter(|_| std::thread::panicking()) {
            for (name, log) in ["serve.log", "run.log"].map(|name| (name, self.read(host, name))) {
                let lines: Vec<&str> = log.lines().filter(|line| !line.contains("stored")).collect();
                lines.iter().for_each(|line| println!("host{host} {name}: {line}"));
            }
        }
    }
}
