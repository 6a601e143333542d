//! Tests that the stores of an experiment get the same conditions, that reports name what differs, and that results
//! from different inputs are never pooled.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use schema::experiment::{RESOLVED, ResolvedCell};
use schema::plan::options::{EXCEPTIONS, Scope, scope_of};
use schema::plan::{Inputs, Resolved};

use crate::cli::{Printed, harness};
use crate::experiment::only_folder;
use crate::leaderboard::wait_for;

const JOB: &str = "placement = 'simulated', nodes = 4, rounds = 1, parameter-bytes = '1kB'";

/// A working directory.
struct Desk(tempfile::TempDir);

impl Desk {
    /// Writes the experiment `x.toml`, whose `stores` are backends, each followed by its options after a comma.
    fn with(options: &str, stores: &[&str]) -> Self {
        let store = |text: &&str| {
            let (backend, own) = text.split_at(text.find(',').unwrap_or(text.len()));
            format!("{{ name = '{backend}', options = {{ backend = '{backend}'{own} }} }}")
        };
        let stores = Vec::from_iter(stores.iter().map(store)).join(", ");

        let desk = Self(tempfile::tempdir().unwrap());
        desk.write("x.toml", &format!("name = 'x'\noptions = {{ {JOB}{options} }}\nstores = [{stores}]\n"));
        desk
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn run(&self, line: &str) -> Printed {
        harness(self.0.path(), &Vec::from_iter(line.split(' ')))
    }

    /// Returns the output, without line breaks.
    fn succeeds(&self, line: &str) -> String {
        let printed = self.run(line);
        assert_eq!(printed.code, 0, "{line}: {}", printed.err);
        Vec::from_iter(printed.out.split_whitespace()).join(" ")
    }

    /// Runs the experiment, and moves its results to the folder `name`.
    fn measure(&self, name: &str, arguments: &str) -> String {
        let text = self.succeeds(format!("experiment run x.toml --out new {arguments}").trim_end());
        fs::rename(only_folder(&self.path("new/x")), self.path(name)).unwrap();
        text
    }

    fn report(&self, folder: &str) -> String {
        self.succeeds(&format!("report {folder} --out report"));
        fs::read_to_string(self.path("report/report.md")).unwrap()
    }

    /// Returns what the trials in `folder` really ran with, by their backends.
    fn ran_with(&self, folder: &str) -> BTreeMap<String, Resolved> {
        let trials = fs::read_dir(self.path(folder).join("trials")).unwrap();
        let resolved = trials.map(|trial| {
            let manifest = fs::read(trial.unwrap().path().join("manifest.json")).unwrap();
            Resolved::of(&serde_json::from_slice(&manifest).unwrap())
        });
        resolved.map(|it| (it.options["backend"].clone(), it)).collect()
    }
}

fn shared_differences<'a>(a: &'a Resolved, b: &'a Resolved) -> Vec<&'a str> {
    a.differences(b).into_iter().filter(|option| scope_of(option) != Scope::Store).collect()
}

#[test]
fn every_exception_from_a_tables_scope_names_an_option() {
    let options = harness::cli::run_options();
    for name in EXCEPTIONS.into_iter().flatten().flat_map(|(_, names)| *names) {
        assert!(options.iter().any(|option| option == name), "{name}");
    }
}

#[test]
fn stores_share_every_condition_that_they_can_have() {
    for options in ["", ", link = 'delay_ms=120'", ", detection-time = '3s'"] {
        let desk = Desk::with(options, &["gossip", "raft", "raft-subset", "ledger", "chitchat"]);
        let text = desk.measure("all", "");

        let stores = desk.ran_with("all");
        for store in ["gossip", "raft-subset", "ledger"] {
            assert_eq!(shared_differences(&stores[store], &stores["raft"]), [""; 0], "{store}{options}");
        }
        for option in shared_differences(&stores["chitchat"], &stores["raft"]) {
            let value = stores["chitchat"].get(option).unwrap();
            assert!(text.contains(&format!("`--{option}` is {value} for chitchat")), "{text}");
        }
        assert!(text.contains("`--voter-grace` is never for chitchat, but "), "{text}");
        assert!(text.contains("ledger demotes dead voters. That voids its Byzantine guarantee"), "{text}");
    }
}

#[test]
fn all_stores_go_without_what_one_cannot_have_unless_that_is_chosen() {
    let stores = ["gossip", "raft, payload = 'inline'", "local"];
    let desk = Desk::with("", &stores);
    desk.measure("all", "");
    let gossip = &desk.ran_with("all")["gossip"];
    assert_eq!((gossip.get("durability"), gossip.get("no-reuse")), (Some("disk"), Some("on")));

    let text = Desk::with(", no-reuse = false", &stores[..2]).measure("all", "");
    assert!(text.contains("`--no-reuse` is off for gossip, but on for raft."), "{text}");
}

#[test]
fn a_stores_own_condition_is_kept_and_named() {
    let desk = Desk::with("", &["raft", "ledger, voter-grace = 'never', heartbeat = '70ms'"]);
    for text in [desk.measure("all", ""), desk.report("all")] {
        assert!(text.contains("for raft, but 70ms for ledger."), "{text}");
        assert!(text.contains("ledger keeps dead voters, because demoting them would void"), "{text}");
    }
}

#[test]
fn single_runs_of_different_jobs_are_not_compared() {
    let desk = Desk::with("", &[]);
    desk.succeeds("simulate --nodes 3 --rounds 1 --out runs --backend raft");
    desk.succeeds("simulate --nodes 3 --rounds 1 --out runs --backend gossip --round-deadline 77s");

    desk.report("runs");
    let points: BTreeMap<_, _> = crate::rows(&desk.path("report/summary.csv"))
        .iter()
        .map(|row| (row["series"].clone(), row["at"].clone()))
        .collect();
    assert!(
        points["gossip"].ends_with("round-deadline 77000ms") && points["raft"] != points["gossip"],
        "{points:?}"
    );
}

#[test]
fn parts_and_resumptions_with_an_edited_input_are_refused() {
    for (option, file, old, new) in [
        ("link", "site.toml", "delay_ms = 5", "delay_ms = 200"),
        ("link", "site.trace", "1\n", "1\n2\n4\n"),
        ("topology", "site.json", &chain("1"), &chain("0.9")),
        ("availability", "site.csv", &trace("8000"), &trace("9000")),
    ] {
        let desk = Desk::with(&format!(", {option} = '{file}'"), &["raft"]);
        desk.write(file, old);
        desk.measure("first", "--repetitions 2 --part 1/2");
        desk.write(file, new);
        desk.measure("second", "--repetitions 2 --part 2/2");

        let merged = desk.run("experiment merge first second --out all");
        assert!(
            merged.code == 2 && merged.err.contains("second: it had other inputs"),
            "{file}: {}",
            merged.err
        );
        assert!(!desk.path("all").exists());

        forget_last_trial(&desk.path("first"));
        let resumed = desk.run("experiment run first --trust");
        assert!(resumed.code == 2 && resumed.err.contains("an input has changed"), "{file}: {}", resumed.err);
        desk.write(file, old);
        desk.succeeds("experiment run first --trust");
    }
}

fn chain(quality: &str) -> String {
    let link = |node: u8| format!(r#"{{"source": {node}, "target": {}, "source_tq": {quality}}}"#, node + 1);
    format!(r#"{{"links": [{}]}}"#, [1, 2, 3].map(link).join(", "))
}

fn trace(failure_ms: &str) -> String {
    format!("0,add,a\n0,add,b\n0,add,c\n0,add,d\n{failure_ms},remove,a\n")
}

fn forget_last_trial(results: &Path) {
    let table = results.join("trials.csv");
    let text = fs::read_to_string(&table).unwrap();
    fs::write(&table, &text[..=text.trim_end().rfind('\n').unwrap()]).unwrap();
}

#[test]
fn an_experiment_stops_when_an_input_is_edited_under_it() {
    let desk = Desk::with(", link = 'site.toml'", &["raft"]);
    desk.write("site.toml", "delay_ms = 5");
    desk.write("edited.toml", "delay_ms = 200");
    let trials = || only_folder(&desk.path("results/x")).join("trials.csv");

    let printed = std::thread::scope(|scope| {
        let running = scope.spawn(|| desk.run("experiment run x.toml --repetitions 2000 --quiet"));
        wait_for("the results folder", || desk.path("results/x").exists().then_some(()));
        fs::rename(desk.path("edited.toml"), desk.path("site.toml")).unwrap();
        running.join().unwrap()
    });

    assert!(
        printed.code == 1 && printed.err.contains("is delay_ms=200 instead of delay_ms=5"),
        "{}",
        printed.err
    );
    for row in crate::rows(&trials()) {
        assert!(row["put_ns"].parse::<u64>().unwrap() < 200_000_000, "{row:?}");
    }
}

#[test]
fn parts_with_equal_inputs_in_different_folders_are_merged() {
    let desks = ["1/2", "2/2"].map(|part| {
        let desk = Desk::with(", link = 'site.trace'", &["raft"]);
        desk.write("site.trace", "1\n");
        desk.measure("part", &format!("--repetitions 2 --part {part}"));
        desk
    });
    desks[0].succeeds(&format!("experiment merge part {} --out all", desks[1].path("part").display()));

    let merged = fs::read(only_folder(&desks[0].path("all/x")).join(RESOLVED)).unwrap();
    let cells: Vec<ResolvedCell> = serde_json::from_slice(&merged).unwrap();
    assert!(cells[0].resolved.options["link"].contains("site.trace (digest "), "{cells:?}");
}

#[test]
fn a_file_of_any_option_is_named_by_its_contents() {
    let desk = Desk::with("", &[]);
    let words = ["--workload=flower", "--app=.", "--run-config=secret.toml"].map(String::from);
    let trial = harness::cli::RunArgs::from_arguments(&words, desk.0.path()).unwrap().to_trial(1).unwrap();
    let resolved = || Resolved::with_digests(&trial, &mut Inputs::default());

    for (option, file) in [("app", "client.py"), ("run-config", "secret.toml")] {
        desk.write(file, "old");
        let before = resolved();
        desk.write(file, "new");
        assert_eq!(Vec::from_iter(resolved().differences(&before)), [option]);
    }
}

/// The archive has two parts of an experiment with Raft and gossip, as version 0.1.0 wrote them.
fn released_results() -> Desk {
    let desk = Desk::with("", &[]);
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/experiment-0.1.0.tar.gz");
    let mut tar = std::process::Command::new("tar");
    assert!(tar.arg("-xzf").arg(archive).current_dir(desk.0.path()).status().unwrap().success());
    desk
}

#[test]
fn released_results_are_merged_and_their_unequal_defaults_are_named() {
    let desk = released_results();
    desk.succeeds("experiment merge first second --out all");
    let report = desk.report("all");
    assert!(report.contains("`--heartbeat` is 100ms for raft, but 250ms for gossip."), "{report}");
}

#[test]
fn an_experiment_without_a_record_of_its_conditions_is_not_resumed() {
    let desk = Desk::with("", &["raft", "gossip"]);
    desk.measure("all", "");
    forget_last_trial(&desk.path("all"));
    fs::remove_file(desk.path("all").join(RESOLVED)).unwrap();

    let resumed = desk.run("experiment run all");
    assert!(resumed.code == 2 && resumed.err.contains("does not record"), "{}", resumed.err);
}
