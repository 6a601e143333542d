//! Emulates several single-board computers (hosts) on one machine. Each host has its own network namespace,
//! clock, home and temporary folders, and an sshd that the test starts. Needs root and the OpenSSH server;
//! the machine's own sshd is not touched.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::io::Read as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use controller::place::netns::network::Network;
use replication::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use schema::link::Link;
use schema::plan::{Member, Plan};
use tempfile::TempDir;

use crate::netns::{await_some, await_some_for, need_root};

/// Clock offset between consecutive hosts, in seconds. The clock of host n is n times this far ahead of the
/// controller's clock.
pub(crate) const AHEAD_S: u64 = 5000;
/// Time limit for a run to make progress on a busy machine.
pub(crate) const LONG: Duration = Duration::from_secs(60);
/// Path of the `harness` binary, which is the same on every emulated host.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_harness");

/// A set of emulated hosts. The controller runs in the first network namespace, and each host in one of the
/// other namespaces.
pub(crate) struct Testbed {
    network: Network,
    members: Vec<Member>,
    pub(crate) dir: TempDir,
    pub(crate) servers: Vec<Child>,
    /// File name of the Ansible inventory that runs on this testbed use.
    pub(crate) inventory: &'static str,
}

impl Drop for Testbed {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

fn key(path: &Path) -> String {
    let mut command = Command::new("ssh-keygen");
    command.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(path).stdin(Stdio::null());
    assert!(command.status().unwrap().success());
    fs::read_to_string(path.with_extension("pub")).unwrap()
}

impl Testbed {
    pub(crate) fn new(hosts: u64) -> Self {
        need_root();
        fs::create_dir_all("/run/sshd").unwrap();
        let members = Plan::members_in("10.8.8.0".parse().unwrap(), hosts + 1);
        let network = Network::build(&members, &Link::default(), 1, false).unwrap();
        // Keep the shared files out of /tmp, because each emulated host has a private /tmp.
        let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        fs::write(dir.path().join("authorized_keys"), key(&dir.path().join("id"))).unwrap();
        let mut testbed = Self { network, members, dir, servers: Vec::new(), inventory: "hosts.ini" };
        let mut known = String::new();
        for host in 1..=hosts {
            let host_key = key(&testbed.path(&format!("host{host}")));
            writeln!(known, "{} {}", testbed.address(host), host_key.trim()).unwrap();
            testbed.start_server(host);
        }
        fs::write(testbed.path("known_hosts"), known).unwrap();
        // OpenSSH's default key exchange takes far more processor time, which adds up over many logins.
        let config = format!(
            "Host *\n User root\n IdentityFile {}\n IdentitiesOnly yes\n IdentityAgent none\n UserKnownHostsFile {}\n \
             GlobalKnownHostsFile /dev/null\n StrictHostKeyChecking yes\n KexAlgorithms curve25519-sha256\n",
            testbed.path("id").display(),
            testbed.path("known_hosts").display()
        );
        fs::write(testbed.path("ssh_config"), config).unwrap();
        testbed
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn address(&self, host: u64) -> Ipv4Addr {
        self.members[usize::try_from(host).unwrap()].ip
    }

    pub(crate) fn inside<T: Send>(&self, host: u64, work: impl FnOnce() -> io::Result<T> + Send) -> T {
        self.network.namespace(NodeId(host + 1)).unwrap().run(work).unwrap()
    }

    /// Returns a host's private folders, each with its mount point.
    fn own_folders(&self, host: u64) -> Vec<(PathBuf, PathBuf)> {
        let own = |name: &str| self.path(&format!("own{host}")).join(name);
        let mut folders = vec![(own("home"), own("home")), (own("var-tmp"), "/var/tmp".into())];
        // Give the host a private /tmp, unless the binary under test is in /tmp and would be hidden by it.
        if !Path::new(PROGRAM).starts_with("/tmp") {
            folders.push((own("tmp"), "/tmp".into()));
        }
        folders
    }

    fn start_server(&mut self, host: u64) {
        let config = self.path(&format!("sshd{host}"));
        let text = format!(
            "ListenAddress {}\nHostKey {}\nPidFile none\nAuthorizedKeysFile {}\nStrictModes no\nUsePAM no\n\
             PasswordAuthentication no\nKbdInteractiveAuthentication no\nPermitRootLogin prohibit-password\n",
            self.address(host),
            self.path(&format!("host{host}")).display(),
            self.path("authorized_keys").display(),
        );
        fs::write(&config, text).unwrap();
        let mut script = String::from("set -e\n");
        for (folder, place) in self.own_folders(host) {
            fs::create_dir_all(&folder).unwrap();
            writeln!(script, "mount --bind '{}' '{}'", folder.display(), place.display()).unwrap();
        }
        let users = self.path(&format!("passwd{host}"));
        let home = self.path(&format!("own{host}/home"));
        let known = fs::read_to_string("/etc/passwd").unwrap();
        fs::write(&users, known.replace(":/root:", &format!(":{}:", home.display()))).unwrap();
        write!(
            script,
            "mount --bind '{}' /etc/passwd\nexec /usr/sbin/sshd -D -e -f '{}'\n",
            users.display(),
            config.display()
        )
        .unwrap();
        // Give each host a different monotonic clock. On real boards this clock starts at power-on, so it
        // differs between boards.
        let mut command = Command::new("unshare");
        command.args(["--mount", "--time", "--monotonic", &(host * AHEAD_S).to_string(), "/bin/sh", "-c"]);
        command.arg(script).stdin(Stdio::null()).stderr(Stdio::null());
        let server = self.inside(host, || command.spawn());
        let address = (self.address(host), 22);
        await_some("an sshd", || self.inside(0, || Ok(std::net::TcpStream::connect(address).ok())));
        self.servers.push(server);
    }

    /// Returns a command that runs `program` in a host's namespaces, as if the host's sshd had started it.
    pub(crate) fn on_host(&self, host: u64, program: &str) -> Command {
        let server = &self.servers[usize::try_from(host).unwrap() - 1];
        let mut command = Command::new("nsenter");
        command.args(["--target", &server.id().to_string(), "--net", "--mount", "--time", "--", program]);
        command
    }

    pub(crate) fn mount(&self, host: u64, words: &[&str]) {
        assert!(self.on_host(host, "mount").args(words).status().unwrap().success());
    }

    /// Returns the local path of a file that a host sees at `path`.
    pub(crate) fn relative_to(&self, host: u64, path: &str) -> PathBuf {
        let server = &self.servers[usize::try_from(host).unwrap() - 1];
        PathBuf::from(format!("/proc/{}/root{path}", server.id()))
    }

    /// Runs `harness` in the controller's namespace.
    pub(crate) fn harness(&self, words: &[&str]) -> Output {
        let mut command = Command::new(PROGRAM);
        command.args(words).current_dir(self.dir.path()).stdin(Stdio::null());
        self.inside(0, || command.output())
    }

    /// Returns an inventory of the first `hosts` hosts.
    pub(crate) fn inventory(&self, hosts: u64, more: impl Fn(u64) -> String) -> String {
        let line = |host| format!("pi{host} ansible_host={} {}\n", self.address(host), more(host));
        let lines: String = (1..=hosts).map(line).collect();
        format!("[boards]\n{lines}[boards:vars]\nharness_program={PROGRAM}\nharness_interface=eth0\n")
    }

    /// Returns an inventory of the first `hosts` hosts in YAML format.
    pub(crate) fn yaml_inventory(&self, hosts: u64) -> String {
        let line = |host| format!("        pi{host}: {{ansible_host: {}}}\n", self.address(host));
        let lines: String = (1..=hosts).map(line).collect();
        format!(
            "all:\n  children:\n    boards:\n      hosts:\n{lines}      vars:\n        harness_program: {PROGRAM}\n        \
             harness_interface: eth0\n"
        )
    }

    /// Starts `harness run` on the hosts of the inventory. The default workload gets few examples.
    pub(crate) fn run(&self, options: &[&str]) -> Child {
        if options.contains(&"--workload") || !crate::trains(options) {
            return self.start("run", options);
        }
        let small = ["--examples-per-node", "64", "--test-examples-per-node", "32"];
        self.start("run", &[&small[..], options].concat())
    }

    /// Starts another subcommand on these hosts.
    pub(crate) fn start(&self, subcommand: &str, options: &[&str]) -> Child {
        let mut command = self.command(subcommand, options);
        self.inside(0, || command.spawn())
    }

    /// Returns the command for a subcommand, to be started in the controller's namespace.
    pub(crate) fn command(&self, subcommand: &str, options: &[&str]) -> Command {
        let mut command = Command::new(PROGRAM);
        command.args([subcommand, "--placement", "ssh", "--inventory", self.inventory]);
        command.args(["--ssh-config", "ssh_config", "--seed", "7", "--json"]);
        command.args(options).current_dir(self.dir.path()).stdin(Stdio::null());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Returns the results folder of the only run in `out`, if it exists.
    pub(crate) fn results(&self, out: &str) -> Option<PathBuf> {
        let folder = fs::read_dir(self.path(out)).ok()?.flatten().next()?.path();
        folder.join("events.jsonl").exists().then_some(folder)
    }

    /// Waits until `run` has created its results folder, and returns it.
    pub(crate) fn await_results(&self, out: &str, run: &mut Child) -> PathBuf {
        await_some_for("a results folder", LONG, || {
            let ended = run.try_wait().unwrap();
            let results = self.results(out);
            if let (Some(status), None) = (ended, &results) {
                let mut printed = String::new();
                run.stderr.take().unwrap().read_to_string(&mut printed).unwrap();
                panic!("the run ended without results ({status}): {printed}");
            }
            results
        })
    }

    /// Waits until the results contain `count` rounds.
    pub(crate) fn await_rounds(&self, results: &Path, count: usize) {
        await_some_for("a round", LONG, || {
            let rounds = fs::read_to_string(results.join("rounds.csv")).ok()?;
            (rounds.lines().count() > count).then_some(())
        });
    }

    /// Asserts, without waiting, that no process or file is left. The caller has already waited for the run.
    pub(crate) fn assert_nothing_left_now(&self, hosts: impl IntoIterator<Item = u64>) {
        for host in hosts {
            assert_eq!(self.left_behind(host), Vec::<String>::new(), "on host {host}");
        }
    }

    pub(crate) fn assert_nothing_left(&self, hosts: impl IntoIterator<Item = u64>, within: Duration) {
        for host in hosts {
            await_some_for(&format!("the end of everything on host {host}"), within, || {
                self.left_behind(host).is_empty().then_some(())
            });
        }
    }

    pub(crate) fn doctor(&self, inventory: &str) -> (Option<i32>, String) {
        fs::write(self.path("hosts.ini"), inventory).unwrap();
        let output = self.harness(&["doctor", "--inventory", "hosts.ini", "--ssh-config", "ssh_config"]);
        let printed = String::from_utf8(output.stdout).unwrap() + &String::from_utf8(output.stderr).unwrap();
        (output.status.code(), printed)
    }

    /// Returns the name of a host's network namespace, as shown in /proc.
    pub(crate) fn namespace(&self, host: u64) -> String {
        let name = self.inside(host, || fs::read_link("/proc/thread-self/ns/net"));
        name.to_str().unwrap().to_owned()
    }

    /// Returns the processes, files and ports on a host, except those of its sshd.
    pub(crate) fn left_behind(&self, host: u64) -> Vec<String> {
        let processes = self.processes(host).into_iter().map(|(_, line)| line);
        processes.chain(self.files(host)).chain(self.ports(host)).collect()
    }

    /// Returns the UDP ports in use on a host, from the kernel's socket table. Ports are checked separately
    /// from processes, because the threads of a killed process may still hold ports after the process has
    /// left the process list.
    fn ports(&self, host: u64) -> Vec<String> {
        let table = self.inside(host, || fs::read_to_string("/proc/thread-self/net/udp"));
        table.lines().skip(1).map(|line| format!("udp {}", line.trim())).collect()
    }

    /// Returns the files in a host's private folders.
    pub(crate) fn files(&self, host: u64) -> Vec<String> {
        let folders = self.own_folders(host).into_iter();
        let entries = folders.flat_map(|(folder, _)| fs::read_dir(folder).unwrap().flatten());
        entries.map(|entry| entry.path().display().to_string()).collect()
    }

    fn processes(&self, host: u64) -> Vec<(i32, String)> {
        let own = self.inside(host, || fs::read_link("/proc/thread-self/ns/net"));
        let processes = fs::read_dir("/proc").unwrap().flatten();
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let there = pids.filter(|pid| fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|ns| ns == own));
        there
            .filter_map(|pid| Some((pid, fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?)))
            .filter(|(_, line)| !line.is_empty() && !["sshd", "slurmd"].iter().any(|own| line.contains(own)))
            .collect()
    }

    /// Signals a host's processes as an orderly shutdown would.
    pub(crate) fn shut_down(&self, host: u64) {
        self.signal_all(host, Signal::TERM);
    }

    /// Signals a host's processes, except for its sshd and slurmd.
    pub(crate) fn signal_all(&self, host: u64, signal: Signal) {
        for (pid, _) in self.processes(host) {
            let _ = kill_process(Pid::from_raw(pid).unwrap(), signal);
        }
    }
}
