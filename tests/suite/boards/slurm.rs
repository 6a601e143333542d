//! Tests hosts that are reached through Slurm instead of ssh, with daemons that the test starts. Needs root
//! and slurm-wlm.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use super::json;
use crate::experiment::SMALL;
use crate::netns::await_some_for;
use crate::testbed::{LONG, PROGRAM, Testbed};

const RECIPE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/slurm/train.sbatch");
const TRAINER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/suite/boards/trainer.py");

/// A Slurm cluster on the hosts of a testbed, named pi1, pi2 and so on.
struct Slurm {
    testbed: Testbed,
    hosts: u64,
    configuration: PathBuf,
}

impl Slurm {
    fn new(hosts: u64) -> Self {
        let testbed = Testbed::new(hosts);
        let configuration = testbed.path("slurm.conf");
        let mut slurm = Self { testbed, hosts, configuration };
        slurm.configure();
        // The controller reports a failed node to `srun` by the name of that program's host.
        let mut command = slurm.prepared(Command::new("unshare"));
        command.args(["--mount", "sh", "-c", "mount --bind names /etc/hosts && exec slurmctld -D"]);
        let controller = slurm.testbed.inside(0, || command.spawn());
        slurm.testbed.servers.push(controller);
        for host in 1..=hosts {
            let mut command = slurm.prepared(slurm.testbed.on_host(host, "unshare"));
            let script = format!("hostname pi{host} && exec slurmd -D");
            let server = command.args(["--uts", "sh", "-c", &script]).spawn().unwrap();
            slurm.testbed.servers.push(server);
        }
        await_some_for("all hosts to be idle", LONG, || {
            let idle = slurm.run("sinfo", &["--noheader", "--states=idle", "--format=%D"]);
            (String::from_utf8_lossy(&idle.stdout).trim() == hosts.to_string()).then_some(())
        });
        slurm
    }

    fn configure(&self) {
        let dir = self.testbed.dir.path().display();
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let mut text = format!(
            "ClusterName=testbed\nSlurmctldHost={name}({})\nSlurmUser=root\nAuthType=auth/none\nCredType=cred/none\n\
             StateSaveLocation={dir}/state\nSlurmdSpoolDir={dir}/spool-%n\nSlurmctldPidFile={dir}/slurmctld.pid\n\
             SlurmdPidFile={dir}/slurmd-%n.pid\nSlurmctldLogFile={dir}/slurmctld.log\nSlurmdLogFile={dir}/slurmd-%n.log\n\
             ProctrackType=proctrack/linuxproc\nTaskPlugin=task/none\nMpiDefault=none\nReturnToService=2\n\
             PreemptType=preempt/partition_prio\nPreemptMode=REQUEUE\nAuthInfo=cred_expire=5\n\
             SchedulerParameters=sched_interval=1,batch_sched_delay=0\n",
            self.testbed.address(0)
        );
        // The test avoids cgroups, because a machine may lack them. This Slurm version still looks for a
        // cgroup plugin, so configure one.
        fs::write(self.testbed.path("cgroup.conf"), "CgroupPlugin=cgroup/v1\n").unwrap();
        let mut names = String::from("127.0.0.1 localhost\n");
        for host in 1..=self.hosts {
            fs::create_dir(self.testbed.path(&format!("spool-pi{host}"))).unwrap();
            let address = self.testbed.address(host);
            writeln!(text, "NodeName=pi{host} NodeAddr={address} CPUs=1").unwrap();
            writeln!(names, "{address} pi{host}").unwrap();
        }
        writeln!(text, "PartitionName=testbed Nodes=ALL Default=YES GraceTime=600").unwrap();
        writeln!(text, "PartitionName=urgent Nodes=ALL PriorityTier=2").unwrap();
        fs::write(&self.configuration, text).unwrap();
        let file = self.testbed.path("names");
        fs::write(&file, names).unwrap();
        for host in 1..=self.hosts {
            self.testbed.mount(host, &["--bind", file.to_str().unwrap(), "/etc/hosts"]);
        }
    }

    fn prepared(&self, mut command: Command) -> Command {
        command.current_dir(self.testbed.dir.path()).env("SLURM_CONF", &self.configuration);
        let programs = Path::new(PROGRAM).parent().unwrap();
        command.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        command.env("HARNESS", PROGRAM).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// Runs a Slurm command on the host of the Slurm controller.
    fn run(&self, program: &str, words: &[&str]) -> Output {
        let mut command = self.prepared(Command::new(program));
        command.args(words);
        self.testbed.inside(0, || command.stdout(Stdio::piped()).stderr(Stdio::piped()).output())
    }

    /// Submits a script from scripts/slurm and waits for it. Returns whether it succeeded, and its output.
    fn submit(&self, options: &[&str], script: &str, words: &[&str]) -> (bool, String) {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/slurm").join(script);
        let mut all = vec!["--wait", "--output=said", "--open-mode=append"];
        all.extend(options);
        all.push(script.to_str().unwrap());
        all.extend(words);
        let output = self.run("sbatch", &all);
        let printed = fs::read_to_string(self.testbed.path("said")).unwrap_or_default();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned() + &printed)
    }

    /// Runs a Slurm command that must succeed, and returns its output.
    fn ok(&self, program: &str, words: &[&str]) -> String {
        let output = self.run(program, words);
        assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.testbed.path(file)).unwrap_or_default()
    }

    /// Submits the trainer with the recipe for users' jobs, and returns the job's id.
    fn train(&self, hosts: &str) -> String {
        let options = ["--parsable", "--output=said", "--nodelist", hosts];
        self.ok("sbatch", &[&options[..], &[RECIPE, "line", "python3", TRAINER, "result"]].concat())
    }

    /// Waits until the trainer pauses at `step`, and returns its host.
    fn await_pause(&self, step: u64) -> u64 {
        let host = || self.read(&format!("pause-{step}")).strip_prefix("pi")?.parse().ok();
        await_some_for(&format!("step {step}"), 2 * LONG, host)
    }

    fn await_state(&self, job: &str, state: &str) {
        let found = || self.ok("squeue", &["--noheader", "--states=all", "--format=%T", "--job", job]);
        await_some_for(&format!("job {job} to be {state}"), 2 * LONG, || {
            // Each query starts a process.
            std::thread::sleep(Duration::from_millis(200));
            (found() == state).then_some(())
        });
    }
}

impl Drop for Slurm {
    fn drop(&mut self) {
        (1..=self.hosts).for_each(|host| self.testbed.signal_all(host, Signal::KILL));
        if std::thread::panicking() {
            println!("{}{}", self.read("said"), self.read("slurmctld.log"));
        }
    }
}

#[test]
#[ignore = "needs root, Slurm, Python and the daemon's binary"]
fn a_users_job_survives_preemption_cancellation_and_the_loss_of_a_node_with_the_same_output() {
    assert!(
        Path::new(PROGRAM).with_file_name("checkpoint-store").exists(),
        "run `cargo build --workspace` first"
    );
    let slurm = Slurm::new(4);
    slurm.ok("python3", &[TRAINER, "expected"]);
    for step in [15, 35, 55] {
        fs::write(slurm.testbed.path(&format!("pause-{step}")), "").unwrap();
    }

    let job = slurm.train("pi[1-3]");
    slurm.await_pause(15);
    slurm.ok("sbatch", &["--partition=urgent", "--nodes=4", "--wrap=true"]);
    slurm.await_pause(35);
    slurm.ok("scancel", &[&job]);
    slurm.await_state(&job, "CANCELLED");

    // Every store is now on another host. The first host runs the batch script, and its loss would be a requeue, so
    // make its `run` refuse the folder.
    fs::write(slurm.testbed.path("line.state/1/ckpt/foreign"), "").unwrap();
    fs::remove_file(slurm.testbed.path("line.state/1/.ckpt.checkpoint-job")).unwrap();
    let job = slurm.train("pi[2-4]");
    let host = slurm.await_pause(55);
    slurm.testbed.signal_all(host, Signal::STOP);
    fs::remove_file(slurm.testbed.path("pause-55")).unwrap();
    slurm.testbed.signal_all(host, Signal::KILL);
    slurm.ok("scontrol", &["update", &format!("NodeName=pi{host}"), "State=DOWN", "Reason=test"]);
    slurm.await_state(&job, "COMPLETED");

    let said = slurm.read("said");
    let starts: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("starting at step ")).collect();
    assert_eq!(starts, ["0", "15", "35", "50"]);
    assert_eq!(slurm.read("result"), slurm.read("expected"));
}

#[test]
#[ignore = "needs root and Slurm"]
fn slurm_gives_hosts_to_a_job_and_to_the_shares_of_an_experiment() {
    let slurm = Slurm::new(4);
    let options = ["--rounds", "3", "--fault", "kill@aggregator,round:2", "--capture", "off", "--out", "out"];
    let small = ["--examples-per-node", "64", "--test-examples-per-node", "32"];
    let (succeeded, printed) =
        slurm.submit(&["--nodes=4"], "run.sbatch", &[&options[..], &small[..]].concat());
    assert!(succeeded, "{printed}");
    let results = slurm.testbed.results("out").unwrap();
    let summary = json(&results.join("summary.json"));
    assert_eq!(
        (&summary["rounds_finished"], &summary["faults_injected"]),
        (&3.into(), &1.into()),
        "{printed}"
    );
    let manifest = json(&results.join("manifest.json"));
    let hosts: Vec<&str> =
        manifest["hosts"].as_array().unwrap().iter().map(|host| host["name"].as_str().unwrap()).collect();
    assert_eq!(hosts, ["pi1", "pi2", "pi3", "pi4"]);
    slurm.testbed.assert_nothing_left(1..=4, LONG);

    fs::write(slurm.testbed.path("small.toml"), SMALL).unwrap();
    let (succeeded, printed) =
        slurm.submit(&["--array=1-2"], "experiment.sbatch", &["small.toml", "--out", "shares"]);
    assert!(succeeded, "{printed}");
    let shares = fs::read_dir(slurm.testbed.path("shares/small")).unwrap();
    let mut shares: Vec<String> =
        shares.map(|share| json(&share.unwrap().path().join("manifest.json"))["part"].to_string()).collect();
    shares.sort_unstable();
    assert_eq!(shares, ["\"1/2\"", "\"2/2\""], "{printed}");
}
