//! Tests federated jobs with real processes, sockets, kills and files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::network;

/// A finished run.
pub(crate) struct Run {
    output: Output,
    pub(crate) dir: tempfile::TempDir,
}

/// Options that give each node few examples. Training is then fast, and these tests check rounds and
/// failures, not accuracy.
const SMALL: [&str; 4] = ["--examples-per-node", "64", "--test-examples-per-node", "32"];

pub(crate) fn run(options: &[&str]) -> Run {
    start(options).wait()
}

/// A run in progress.
pub(crate) struct Running {
    controller: Controller,
    dir: tempfile::TempDir,
}

/// A controller process that is killed on drop, together with its nodes, so that a failed test leaves nothing
/// running.
struct Controller(Option<Child>);

impl Controller {
    fn process(&mut self) -> &mut Child {
        self.0.as_mut().unwrap()
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        if let Some(mut process) = self.0.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }
}

pub(crate) fn start(options: &[&str]) -> Running {
    start_in(tempfile::tempdir().unwrap(), &[&["--seed", "7", "--network", &network()], options].concat())
}

/// Starts a run in `dir`, which may contain files of earlier runs.
pub(crate) fn start_in(dir: tempfile::TempDir, options: &[&str]) -> Running {
    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    command
        .args(["run", "--json"])
        .args(options)
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(std::fs::File::create(dir.path().join("stderr")).unwrap());
    Running { controller: Controller(Some(command.spawn().unwrap())), dir }
}

impl Running {
    pub(crate) fn wait(mut self) -> Run {
        let controller = self.controller.0.take().unwrap();
        let mut output = controller.wait_with_output().unwrap();
        output.stderr = std::fs::read(self.dir.path().join("stderr")).unwrap();
        Run { output, dir: self.dir }
    }

    /// Waits up to `within` for the run to exit, and returns whether it did.
    pub(crate) fn ends_within(&mut self, within: Duration) -> bool {
        let deadline = Instant::now() + within;
        while self.controller.process().try_wait().unwrap().is_none() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        true
    }

    /// Waits until the events so far satisfy `condition`.
    pub(crate) fn await_events(&mut self, what: &str, condition: impl Fn(&[Value]) -> bool) {
        const TIMEOUT: Duration = Duration::from_secs(90);
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let text = newest_results(self.dir.path())
                .and_then(|folder| std::fs::read_to_string(folder.join("events.jsonl")).ok());
            // Ignore an incomplete last line, because the controller may still be writing it.
            let text = text.unwrap_or_default();
            let lines = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
            let events: Vec<Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
            if condition(&events) {
                return;
            }
            assert_eq!(self.controller.process().try_wait().unwrap(), None, "ended before {what}");
            assert!(Instant::now() < deadline, "waited {TIMEOUT:?} in vain for {what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns the run's results folder, which must exist by now.
    pub(crate) fn results(&self) -> PathBuf {
        newest_results(self.dir.path()).unwrap()
    }

    /// Sends a signal to the controller.
    pub(crate) fn signal(&mut self, signal: Signal) {
        kill_process(Pid::from_raw(self.controller.process().id() as i32).unwrap(), signal).unwrap();
    }
}

/// Returns the events called `name` in a results folder, in the order in which the controller wrote them.
pub(crate) fn events_in(results: &Path, name: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(results.join("events.jsonl")).unwrap();
    let events = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events.filter(|event| event["event"] == name).collect()
}

/// Returns the newest results folder in `dir`.
pub(crate) fn newest_results(dir: &Path) -> Option<PathBuf> {
    let folders = std::fs::read_dir(dir.join("results/run")).ok()?;
    let folders = folders.map(|folder| folder.unwrap().path());
    // The newest folder sorts last: names start with the time, and later folders of the same second get a
    // suffix.
    folders.max()
}

impl Run {
    pub(crate) fn text(&self) -> String {
        let Output { status, stdout, stderr } = &self.output;
        let stdout = String::from_utf8_lossy(stdout);
        let stderr = String::from_utf8_lossy(stderr);
        format!("{status}\n{stderr}\n{stdout}")
    }

    pub(crate) fn code(&self) -> i32 {
        self.output.status.code().unwrap_or_else(|| panic!("no exit code: {}", self.text()))
    }

    pub(crate) fn summary(&self) -> Value {
        serde_json::from_slice(&self.output.stdout).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }

    pub(crate) fn results(&self) -> PathBuf {
        let results = self.summary()["results"].as_str().unwrap().to_owned();
        self.dir.path().join(results)
    }

    pub(crate) fn rows(&self, file: &str) -> Vec<BTreeMap<String, String>> {
        crate::rows(&self.results().join(file))
    }

    /// Returns the job and store events called `name`, in the order in which the controller wrote them.
    pub(crate) fn events(&self, name: &str) -> Vec<Value> {
        events_in(&self.results(), name)
    }

    pub(crate) fn assert_completed(&self, rounds: u64) {
        assert_eq!(self.code(), 0, "{}", self.text());
        let summary = self.summary();
        assert_eq!((&summary["outcome"], &summary["rounds_finished"]), (&"completed".into(), &rounds.into()));
        let finished: BTreeSet<u64> =
            self.rows("rounds.csv").iter().map(|row| row["round"].parse().unwrap()).collect();
        assert_eq!(finished, (1..=rounds).collect());
        let last = self.results().join("nodes");
        assert!(last.join("1.log").exists());
    }

    /// Asserts that no worker started training a round after that round's averaged model was acknowledged.
    /// The event times are comparable because all nodes share this machine's clock.
    pub(crate) fn assert_nothing_trained_twice(&self) {
        let at = |event: &Value| event["at_ns"].as_u64().unwrap();
        let mut acknowledged = BTreeMap::new();
        for put in self.events("checkpoint_put") {
            let id = &put["id"];
            if (id["phase"].as_str(), id["slot"].as_str()) == (Some("aggregate_fit"), Some("global")) {
                acknowledged.entry(id["round"].as_u64().unwrap()).or_insert_with(|| at(&put));
            }
        }
        for fit in self.events("fit_started") {
            let round = fit["round"].as_u64().unwrap();
            let late = acknowledged.get(&round).is_some_and(|acknowledged| at(&fit) > *acknowledged);
            assert!(!late, "round {round} was trained again after it was acknowledged: {fit}");
        }
    }

    /// Asserts that every new aggregator resumed from the newest acknowledged checkpoint.
    pub(crate) fn assert_restored_the_newest(&self) {
        let at = |event: &Value| event["at_ns"].as_u64().unwrap();
        let puts = self.events("checkpoint_put");
        for restored in self.events("restored") {
            let before = puts.iter().filter(|put| at(put) < at(&restored) && put["id"]["slot"] == "global");
            let newest = before.map(|put| put["id"]["round"].as_u64().unwrap()).max();
            let from = restored["from"]["round"].as_u64();
            assert!(from >= newest, "restored {from:?}, acknowledged {newest:?}: {restored}");
        }
    }
}

pub(crate) fn small<'a>(options: &[&'a str]) -> Vec<&'a str> {
    options.iter().copied().chain(SMALL.into_iter().filter(|_| crate::trains(options))).collect()
}

#[test]
fn ten_nodes_end_with_the_same_checkpoint() {
    for payload in ["inline", "digest"] {
        let run = run(&small(&["--nodes", "10", "--rounds", "3", "--payload", payload]));
        run.assert_completed(3);
        let summary = run.summary();
        assert_eq!(summary["checkpoint"]["replicas"].as_array().unwrap().len(), 10);
        assert_eq!(summary["unexpected_deaths"], 0);
        let digests: BTreeSet<String> =
            run.rows("nodes.csv").iter().map(|row| row["latest_digest"].clone()).collect();
        assert_eq!(digests, BTreeSet::from([summary["checkpoint"]["digest"].as_str().unwrap().to_owned()]));
    }
}

/// In virtual time, because a busy machine can delay a real process past the election timeout.
#[test]
fn ten_nodes_start_quickly_and_all_train_under_one_aggregator() {
    for payload in ["inline", "digest"] {
        let files = crate::simulation::simulated(&format!("--nodes 10 --rounds 3 --payload {payload}"));
        let summary = crate::simulation::summary(&files);
        assert_eq!(summary["epochs"], 1);
        let start_ns = summary["start_ns"].as_u64().unwrap();
        assert!(start_ns < 5_000_000_000, "ten nodes took {start_ns} ns to start");

        let mut rounds = csv::Reader::from_reader(&files["rounds.csv"][..]);
        let rounds = rounds.deserialize::<BTreeMap<String, String>>().map(Result::unwrap);
        assert_eq!(rounds.map(|row| row["fit_workers"].clone()).collect::<Vec<_>>(), ["10"; 3]);
    }
}

#[test]
fn every_profile_runs() {
    for profile in ["paper", "prototype", "workers"] {
        let run =
            run(&small(&["--nodes", "4", "--rounds", "2", "--profile", profile, "--payload", "digest"]));
        run.assert_completed(2);
        let global = run.rows("checkpoints.csv").iter().filter(|row| row["slot"] == "global").count();
        assert_eq!(global, if profile == "workers" { 2 } else { 6 }, "{profile}");
    }
}

#[test]
fn the_same_seed_gives_the_same_model() {
    let digest = || {
        let run = run(&small(&["--nodes", "3", "--rounds", "2", "--partition", "dirichlet:0.5"]));
        run.assert_completed(2);
        run.summary()["checkpoint"]["digest"].clone()
    };
    assert_eq!(digest(), digest());
}

#[test]
fn a_run_is_repeated_from_its_manifest() {
    let first = run(&small(&["--nodes", "3", "--rounds", "2", "--fault", "kill@worker,round:2"]));
    assert_eq!(first.code(), 0, "{}", first.text());
    let manifest = first.results().join("manifest.json");
    let again = run(&["--plan", manifest.to_str().unwrap()]);
    assert_eq!(again.code(), 0, "{}", again.text());
    let of = |run: &Run| -> Value {
        serde_json::from_slice(&std::fs::read(run.results().join("manifest.json")).unwrap()).unwrap()
    };
    for field in ["/plan/job", "/plan/backend", "/plan/initial_members", "/faults", "/seed"] {
        let [again, first] = [&again, &first].map(|run| of(run).pointer(field).cloned());
        assert!(first.is_some() && again == first, "{field}: {again:?}, {first:?}");
    }
    let refused = run(&["--plan", manifest.to_str().unwrap(), "--rounds", "3"]);
    assert_eq!(refused.code(), 2, "{}", refused.text());
    assert!(refused.text().contains("--rounds 3: the plan has 2;"), "{}", refused.text());
}

#[test]
fn the_default_training_options_learn_within_five_rounds() {
    let run = run(&["--nodes", "3"]);
    run.assert_completed(5);
    let summary = run.summary();
    // Random guessing among ten classes has a loss of ln 10 = 2.30, so a lower loss shows that the model
    // learned.
    assert!(summary["loss"].as_f64().unwrap() < 1.5, "{summary}");
    assert!(summary["accuracy"].as_f64().unwrap() > 0.5, "{summary}");
}

#[test]
fn a_job_trains_on_cifar_10_files() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().to_str().unwrap();
    let made =
        Command::new(env!("CARGO_BIN_EXE_harness")).args(["data", "synthesize", path]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let options =
        ["--nodes", "3", "--rounds", "6", "--lr", "0.01", "--examples-per-node", "1000", "--data", path];
    let run = run(&options);
    run.assert_completed(6);
    assert_eq!(run.summary()["synthetic_data"], true);
    let losses: Vec<f64> = run.rows("rounds.csv").iter().map(|row| row["loss"].parse().unwrap()).collect();
    assert!(losses.windows(2).all(|pair| pair[1] < pair[0]), "the loss does not fall each round: {losses:?}");
}

#[test]
fn a_mislabelled_record_is_named_before_anything_starts() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().to_str().unwrap();
    let made =
        Command::new(env!("CARGO_BIN_EXE_harness")).args(["data", "synthesize", path]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let file = data.path().join("cifar-10-batches-bin/data_batch_3.bin");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[3073 * 1234] = 10;
    std::fs::write(&file, &bytes).unwrap();
    let refused = run(&["--nodes", "3", "--data", path]);
    assert_eq!(refused.code(), 2, "{}", refused.text());
    assert!(
        refused.text().contains("data_batch_3.bin") && refused.text().contains("1234"),
        "{}",
        refused.text()
    );
    assert!(!refused.dir.path().join("results").exists());

    std::fs::write(&file, &bytes[..3073 * 500 + 7]).unwrap();
    let refused = run(&["--nodes", "3", "--data", path]);
    assert_eq!(refused.code(), 2, "{}", refused.text());
    assert!(
        refused.text().contains("data_batch_3.bin") && refused.text().contains("500"),
        "{}",
        refused.text()
    );
}

#[test]
fn the_job_survives_its_aggregator() {
    for payload in ["inline", "digest"] {
        let faults =
            ["--nodes", "5", "--rounds", "4", "--payload", payload, "--fault", "kill@aggregator,round:2"];
        let run = run(&small(&faults));
        run.assert_completed(4);
        let summary = run.summary();
        assert_eq!(
            (&summary["faults_injected"], &summary["nodes_alive"]),
            (&1.into(), &4.into()),
            "{summary}"
        );
        run.assert_nothing_trained_twice();
        run.assert_restored_the_newest();
        assert_eq!(run.events("completed").len(), 1);
    }
}

#[test]
fn the_job_survives_two_aggregator_kills_in_a_row() {
    let faults = ["--fault", "kill@aggregator,round:2", "--fault", "kill@aggregator,round:2"];
    let run = run(&small(&[&["--nodes", "7", "--rounds", "4"], &faults[..]].concat()));
    run.assert_completed(4);
    let summary = run.summary();
    assert_eq!((&summary["faults_injected"], &summary["nodes_alive"]), (&2.into(), &5.into()), "{summary}");
    assert!(summary["epochs"].as_u64() >= Some(3), "{summary}");
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
}

#[test]
fn a_dead_worker_does_not_stop_the_job() {
    let run = run(&small(&["--nodes", "4", "--rounds", "3", "--fault", "kill@worker,round:2"]));
    run.assert_completed(3);
    assert_eq!((&run.summary()["epochs"], &run.summary()["nodes_alive"]), (&1.into(), &3.into()));
    run.assert_nothing_trained_twice();
}

/// Returns, for each round, the workers whose updates were averaged and the digest of the average.
fn averages(run: &Run) -> BTreeMap<u64, (BTreeSet<u64>, String)> {
    let trained = run.events("fit_finished");
    let average = |row: &BTreeMap<String, String>| {
        let round: u64 = row["round"].parse().unwrap();
        let of_round = trained.iter().filter(|event| event["round"] == round);
        let workers: BTreeSet<u64> = of_round.map(|event| event["node"].as_u64().unwrap()).collect();
        // Require that every finished update was averaged. rounds.csv records only how many updates were
        // averaged, so a missing update could not be attributed to a worker.
        assert_eq!(row["fit_workers"], workers.len().to_string(), "round {round}: {}", run.text());
        (round, (workers, row["digest"].clone()))
    };
    run.rows("rounds.csv").iter().map(average).collect()
}

#[test]
#[ignore = "needs root and iproute2"]
fn swarm_and_star_give_bit_identical_averages_even_if_a_worker_is_killed() {
    let job = ["--nodes", "5", "--rounds", "4", "--engine", "none", "--parameter-bytes", "1MB"];
    // The fault is injected as soon as a worker starts training, so the killed node delivers nothing in that
    // round.
    let death = ["--fit-time", "1s", "--fault", "kill@node:5,round:2"];
    // Slices are used only where they save time. Without a rate limit, that depends on the machine's load.
    let links = ["--placement", "netns", "--link", "rate_mbit_per_s=20", "--seed", "7"];
    let running = ["swarm", "star"].map(|exchange| {
        let options =
            [&job[..], &death, &links, &["--exchange", exchange, "--dedicated-aggregator"]].concat();
        start_in(tempfile::tempdir().unwrap(), &options)
    });
    let [swarm, star] = running.map(Running::wait);
    [&swarm, &star].into_iter().for_each(|run| run.assert_completed(4));
    let by_star = averages(&star);
    let workers: Vec<Vec<u64>> =
        by_star.values().map(|(workers, _)| workers.iter().copied().collect()).collect();
    assert_eq!(workers, [vec![2, 3, 4, 5], vec![2, 3, 4], vec![2, 3, 4], vec![2, 3, 4]], "{}", star.text());
    assert_eq!(averages(&swarm), by_star);
    // With `--exchange star` the aggregator receives every worker's update. With `--exchange swarm` it
    // receives only the average.
    let entered = |run: &Run| -> u64 {
        let rows = run.rows("traffic.csv");
        let bulk = rows.iter().filter(|row| (&*row["node"], &*row["class"]) == ("1", "learning_bulk"));
        bulk.map(|row| row["received_bytes"].parse::<u64>().unwrap()).sum()
    };
    let by_swarm = entered(&swarm);
    let by_star = entered(&star);
    assert!(by_swarm > 0 && by_star > 2 * by_swarm, "{by_swarm} B and {by_star} B");
}

#[test]
fn without_a_majority_the_run_ends_and_the_survivors_have_what_was_acknowledged() {
    let kill = |round: &'static str| ["--fault", round];
    let faults =
        ["kill@aggregator,round:2", "kill@aggregator,round:3", "kill@aggregator,round:4"].map(kill).concat();
    // Otherwise the last kill could directly follow the acknowledgement, before the followers learn of it.
    let job = ["--nodes", "5", "--rounds", "9", "--wait-for-put"];
    let run = run(&small(&[&job[..], &faults[..]].concat()));
    assert_eq!(run.code(), 3, "{}", run.text());
    let summary = run.summary();
    assert_eq!(
        (&summary["outcome"], &summary["nodes_alive"]),
        (&"no_majority".into(), &2.into()),
        "{summary}"
    );
    assert!(run.text().contains("no majority is left: 2 of 5 nodes alive, 3 needed"), "{}", run.text());
    let acknowledged = &summary["checkpoint"];
    assert_eq!(acknowledged["round"], 3, "{summary}");
    let alive: Vec<_> =
        run.rows("nodes.csv").into_iter().filter(|row| row["state"] == "exit code 0").collect();
    assert_eq!(alive.len(), 2);
    for node in alive {
        assert_eq!(node["latest_digest"], acknowledged["digest"].as_str().unwrap(), "{node:?}");
    }
}

#[test]
fn training_at_full_load_causes_no_election() {
    let run = run(&["--nodes", "10", "--rounds", "20", "--examples-per-node", "500"]);
    run.assert_completed(20);
    assert_eq!(run.summary()["epochs"], 1, "{}", run.text());
    assert_eq!(run.events("suspected").len(), 0);
}

#[cfg(feature = "torch")]
#[test]
fn with_libtorch_the_job_learns_and_outlives_its_aggregator() {
    // Use a high learning rate. With 0.001, as in Dautov and Husom (2024), the loss on this small dataset
    // stays at about 2.30, the loss of random guessing.
    let learning = ["--engine", "torch", "--lr", "0.02", "--local-epochs", "4"];
    let job = ["--nodes", "4", "--rounds", "6", "--fault", "kill@aggregator,round:3"];
    let run = run(&small(&[&learning[..], &job[..]].concat()));
    run.assert_completed(6);
    run.assert_nothing_trained_twice();
    run.assert_restored_the_newest();
    let summary = run.summary();
    // Guessing among ten classes has a loss of ln 10, which is 2.30.
    assert!(summary["loss"].as_f64().unwrap() < 2.0, "hardly better than guessing: {summary}");
}

#[cfg(feature = "torch")]
#[test]
#[ignore = "needs the dataset CIFAR-10 in the folder that CIFAR10 names"]
fn libtorch_and_the_builtin_engine_learn_cifar10_equally_well() {
    let data = std::env::var("CIFAR10").expect("CIFAR10 names the folder of the dataset");
    assert_eq!(controller::data::check(data.as_ref(), &[]), Ok(controller::data::Dataset::Official));
    let [torch, builtin] = ["torch", "builtin"].map(|engine| {
        let job = ["--nodes", "4", "--rounds", "3", "--fault", "restart@aggregator,round:2,after:3s"];
        // Otherwise the timing decides which shards are used, which matters more than the engine.
        let all_shards = ["--min-fit-clients", "4"];
        let examples = ["--examples-per-node", "3000", "--test-examples-per-node", "2000"];
        let run = run(&[&job[..], &all_shards, &examples, &["--engine", engine, "--data", &data]].concat());
        run.assert_completed(3);
        run.assert_restored_the_newest();
        run.summary()["accuracy"].as_f64().unwrap()
    });

    println!("accuracy with libtorch: {torch:.3}, with the built-in engine: {builtin:.3}");
    // Guessing reaches 0.1.
    assert!(torch > 0.25 && builtin > 0.25);
    assert!((torch - builtin).abs() < 0.05);
}

/// Runs only in builds without libtorch, because libtorch alone uses more memory than the test allows.
#[cfg(not(feature = "torch"))]
#[test]
fn memory_stays_bounded_over_200_rounds() {
    let run = run(&[
        "--nodes",
        "10",
        "--rounds",
        "200",
        "--examples-per-node",
        "32",
        "--test-examples-per-node",
        "8",
    ]);
    run.assert_completed(200);
    let peak = run.summary()["rss_peak_bytes"].as_u64().unwrap();
    assert!(peak < 150_000_000, "a node took {peak} bytes");
}

/// The file system that fills up is mounted privately for this run, and disappears when the run exits.
#[test]
#[ignore = "needs root"]
fn a_run_that_fills_the_disk_of_its_results_has_failed_and_its_manifest_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let network = network();
    let script = "mount -t tmpfs -o size=2m tmpfs \"$0\" && cd \"$0\" && { \"$@\" || cat */manifest.json; }";
    let endless =
        ["run", "--nodes", "3", "--rounds", "1000000", "--engine", "none", "--parameter-bytes", "1000"];
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(dir.path()).arg(env!("CARGO_BIN_EXE_harness"));
    let output = command.args(endless).args(["--out", ".", "--network", &network]).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    // The manifest is printed after the summary.
    let shown = String::from_utf8_lossy(&output.stdout);
    let manifest = shown.find("\n{").map_or("", |at| &shown[at..]);
    let manifest: Value = serde_json::from_str(manifest).expect(&printed);
    assert_eq!((&manifest["outcome"], &manifest["exit_code"]), (&"failed".into(), &1.into()), "{printed}");
    assert!(manifest["message"].as_str().unwrap().contains("No space left on device"), "{manifest}");
}

#[test]
fn no_secret_reaches_results_or_logs() {
    let run = run(&small(&["--nodes", "2", "--rounds", "1"]));
    run.assert_completed(1);
    fn look(dir: &Path) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                look(&path);
            } else {
                let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
                assert!(!text.contains("PRIVATE KEY"), "{}", path.display());
            }
        }
    }
    look(run.dir.path());
}
