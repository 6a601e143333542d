//! Tests `harness compare`, and the baseline and the detection time that make its comparisons fair.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use schema::shell;

use crate::cli::{harness, refused_in_a_line};
use crate::simulation::{simulated, summary};
use crate::{network, rows};

/// A simulated job that takes little time.
const SMALL: &str = "--simulate --nodes 5 --fit-time 2s --repetitions 3";

struct Compared {
    /// The output, without line breaks.
    text: String,
    results: PathBuf,
}

impl Compared {
    fn run(dir: &Path, arguments: &str) -> Self {
        let words = shell::words(&format!("compare {arguments}")).unwrap();
        let printed = harness(dir, &words.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(printed.code, 0, "{}", printed.err);

        let (table, files) = printed.out.split_once("CSV: ").unwrap();
        assert!(table.lines().all(|line| line.chars().count() <= 80), "{table}");
        let page = dir.join(files.split_once("page: ").unwrap().1.trim());
        assert!(page.is_file());

        let text = table.split_whitespace().collect::<Vec<_>>().join(" ");
        Self { text, results: page.ancestors().nth(2).unwrap().to_owned() }
    }

    fn assert_says(&self, expected: &str) {
        assert!(self.text.contains(expected), "{expected} in {}", self.text);
    }

    fn trials(&self) -> Vec<BTreeMap<String, String>> {
        rows(&self.results.join("trials.csv"))
    }

    fn value(&self, store: &str, quantity: &str) -> f64 {
        let rows = rows(&self.results.join("report/summary.csv"));
        let row = rows.iter().find(|row| row["series"] == store && row["quantity"] == quantity).unwrap();
        row["value"].parse().unwrap()
    }
}

#[test]
fn the_default_stores_take_turns_on_real_processes_and_lose_their_aggregator() {
    let dir = tempfile::tempdir().unwrap();
    let compared = Compared::run(dir.path(), &format!("--repetitions 2 --network {}", network()));
    compared.assert_says("`--durability memory`");
    compared.assert_says("chitchat does not promise to keep checkpoints in a network partition");
    compared.assert_says("cannot tell raft and gossip apart");
    compared.assert_says("decide no rank with fewer than 3 repetitions");

    let trials = compared.trials();
    assert_eq!(trials.len(), 6);
    for repetition in trials.chunks(3) {
        let stores: BTreeSet<&str> = repetition.iter().map(|row| row["store"].as_str()).collect();
        assert_eq!(stores, ["chitchat", "gossip", "raft"].into());
    }
    assert!(
        trials.iter().all(|row| row["simulated"] == "false" && !row["recovery_ns"].is_empty()),
        "{trials:?}"
    );
}

#[test]
fn a_store_has_options_of_its_own_and_the_model_has_the_size_of_a_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("model.pt"), vec![0; 300_001]).unwrap();
    let job = "--simulate --nodes 9 --fit-time 2s --repetitions 3 --model model.pt --no-reuse";
    let compared = Compared::run(dir.path(), &format!("raft 'raft-subset --voters 3' {job}"));

    compared.assert_says("raft 1 3/3 4");
    compared.assert_says("1 3/3 1");
    // The saving in time comes first if it is clear too.
    let (_, saving) = compared.text.rsplit_once(" sends ").unwrap();
    assert!(saving.split_once(' ').unwrap().1.starts_with("% less"), "{}", compared.text);
    compared.assert_says("It survives 1 failure instead of 4.");
    assert!(compared.trials().iter().all(|row| row["parameter_bytes"] == "300004"));
}

#[test]
fn negligible_traffic_names_no_winner_with_any_seed() {
    let dir = tempfile::tempdir().unwrap();
    for seed in [1, 11, 21] {
        let job = format!("--simulate --nodes 5 --rounds 3 --fit-time 5s --seed {seed}");
        let compared = Compared::run(dir.path(), &format!("raft gossip {job}"));
        compared.assert_says("raft 1 10/10");
        compared.assert_says("gossip 1 10/10");
        compared.assert_says("busiest node");
    }
}

#[test]
fn an_option_of_the_data_makes_the_stores_train() {
    let dir = tempfile::tempdir().unwrap();
    let data =
        "--partition dirichlet:0.1 --examples-per-node 32 --test-examples-per-node 32 --target-accuracy 0.01";
    let compared = Compared::run(dir.path(), &format!("raft gossip {SMALL} --rounds 3 {data}"));

    compared.assert_says("accuracy");
    compared.assert_says("synthetic images");
    assert!(compared.value("raft", "time to target") >= 2e9);
    assert!(compared.results.join("report/figures/compare-learning.svg").exists());

    let page = fs::read_to_string(compared.results.join("report/report.md")).unwrap();
    assert!(page.contains("| raft, no faults | - | 3/3 |"), "{page}");
    assert!(compared.value("raft, no faults", "accuracy (synthetic)") > 0.0);
    for row in compared.trials() {
        assert_eq!(row["faults_injected"] == "0", row["store"] == "raft, no faults", "{row:?}");
    }
}

#[test]
fn a_store_that_finishes_nothing_has_no_rank() {
    let dir = tempfile::tempdir().unwrap();
    let compared = Compared::run(dir.path(), &format!("raft gossip none {SMALL}"));
    compared.assert_says("none - 0/3");
    compared.assert_says("none finished no job.");
}

#[test]
fn a_job_without_checkpoints_does_not_win_by_its_traffic() {
    let dir = tempfile::tempdir().unwrap();
    let job = format!("{SMALL} --fraction-train 0.4 --fault kill@worker,round:2");
    let compared = Compared::run(dir.path(), &format!("raft 'raft --stateless' {job}"));
    compared.assert_says("`--stateless` is off for raft, but on for raft --stateless.");
    compared.assert_says("raft 1 3/3");
}

#[test]
fn stores_that_are_all_stateless_show_their_job_time() {
    let dir = tempfile::tempdir().unwrap();
    let compared = Compared::run(dir.path(), &format!("raft gossip {SMALL} --stateless"));
    compared.assert_says("may fail job time");
}

#[test]
fn a_change_of_members_is_part_of_the_description() {
    let dir = tempfile::tempdir().unwrap();
    let compared = Compared::run(dir.path(), &format!("raft gossip {SMALL} --member leave@worker,round:2"));
    compared.assert_says("Members: leave@worker,round:2.");
}

#[test]
fn the_simulators_late_notice_of_a_killed_worker_is_named_if_rounds_are_short() {
    let dir = tempfile::tempdir().unwrap();
    for (fit_time, victim, is_named) in
        [("1s", "worker", true), ("5s", "worker", false), ("1s", "aggregator", false)]
    {
        let job = format!("--simulate --nodes 5 --fit-time {fit_time} --fault kill@{victim},round:2");
        let compared = Compared::run(dir.path(), &format!("raft gossip {job} --repetitions 1"));
        assert_eq!(compared.text.contains("notices a killed worker"), is_named, "{}", compared.text);
    }
}

#[test]
fn long_rounds_make_the_choice_irrelevant() {
    let dir = tempfile::tempdir().unwrap();
    let job = "--simulate --nodes 3 --fit-time 1m --rounds 4 --parameter-bytes 4MB --repetitions 3";
    let compared = Compared::run(dir.path(), &format!("raft gossip {job}"));
    compared.assert_says("raft and gossip are equally fast and send about as much");
}

#[test]
fn reuse_is_matched_and_a_difference_that_was_asked_for_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let inline = "raft --payload inline --durability disk";
    let compared = Compared::run(dir.path(), &format!("raft '{inline}' etcd {SMALL} --parameter-bytes 40kB"));
    compared.assert_says("`--no-reuse`");
    compared.assert_says(&format!("`--durability` is memory for raft, but disk for {inline}."));
    compared.assert_says("Left out etcd: --backend etcd: a real system cannot be simulated");

    let ratio = compared.value(inline, "store traffic") / compared.value("raft", "store traffic");
    assert!((0.8..1.25).contains(&ratio), "{ratio}");
}

#[test]
#[ignore = "needs root and etcd"]
fn raft_sends_about_as_much_as_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let compared = Compared::run(dir.path(), "raft etcd --nodes 3 --repetitions 1 --parameter-bytes 1MB");
    compared.assert_says("`--durability disk`");
    compared.assert_says("`--no-reuse`");

    let ratio = compared.value("etcd", "store traffic") / compared.value("raft", "store traffic");
    assert!((0.5..2.0).contains(&ratio), "{ratio}");
}

#[test]
#[ignore = "needs root and etcd"]
fn a_catch_up_that_only_our_store_waits_for_decides_no_rank() {
    let dir = tempfile::tempdir().unwrap();
    let job = "--nodes 3 --repetitions 3 --fault restart@aggregator,round:2,after:60s";
    let compared = Compared::run(dir.path(), &format!("raft etcd {job}"));

    compared.assert_says("Traffic decides no rank");
    assert!(!compared.text.contains("% less than"), "{}", compared.text);
}

#[test]
fn the_stores_detect_a_failure_equally_fast() {
    let dir = tempfile::tempdir().unwrap();
    let stores = ["raft", "raft-subset", "gossip", "chitchat", "ledger"];
    let job = "--simulate --nodes 7 --rounds 4 --fit-time 1s --parameter-bytes 1kB --repetitions 9";
    let compared = Compared::run(dir.path(), &format!("{} {job} --detection-time 2s", stores.join(" ")));
    for store in stores {
        let detection_s = compared.value(store, "detection") / 1e9;
        assert!((1.6..2.4).contains(&detection_s), "{store}: {detection_s}");

        // The first election is start-up, however long a store takes for it.
        let job_s = compared.value(store, "job time") / 1e9;
        assert!(job_s < 4.0 + 2.0 + 1.0, "{store}: {job_s}");
    }
}

#[test]
fn the_part_of_a_trace_that_the_job_does_not_reach_is_named() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("trace.csv"), "0,add,a\n0,add,b\n0,add,c\n90000000,remove,a\n").unwrap();
    let job = "--simulate --rounds 2 --fit-time 1s --repetitions 1 --link lan --availability trace.csv";
    let compared = Compared::run(dir.path(), &format!("raft gossip {job}"));
    compared.assert_says("1 of the trace's 1 faults come later, up to 25 h");
    compared.assert_says("No fault struck");
    compared.assert_says("On so fast a link");
}

#[test]
fn the_baseline_suffers_the_same_faults_but_costs_nothing() {
    let job = "--nodes 7 --rounds 6 --fit-time 5s --parameter-bytes 1kB --min-fit-clients 1 --durability disk \
               --fault restart@random,poisson:6s,after:2s --fault partition@aggregator,random:5,for:4s";
    let [ideal, raft] = ["ideal", "raft"].map(|backend| simulated(&format!("{job} --backend {backend}")));
    let first_victims = |files: &BTreeMap<String, Vec<u8>>| {
        let events = String::from_utf8(files["events.jsonl"].clone()).unwrap();
        let faults = events.lines().filter_map(|line| Some(line.split_once("fault_injected")?.1.to_owned()));
        faults.filter(|fault| fault.contains("poisson")).take(3).collect::<Vec<_>>()
    };
    assert_eq!(first_victims(&ideal).len(), 3);
    assert_eq!(first_victims(&ideal), first_victims(&raft));

    let ideal = summary(&ideal);
    assert_eq!(ideal["checkpoints_lost"], 0);
    assert_eq!(ideal["put_ns_median"], 0);
    assert!(ideal["failovers"]["median_ns"]["elected"].as_u64().unwrap() <= 1_000_000, "{ideal}");
}

#[test]
fn an_impossible_comparison_starts_nothing() {
    for (arguments, expected) in [
        ("compare raft raft", "raft is named twice"),
        ("compare 'raft --fit-time 10s' gossip", "--fit-time must be the same for all stores"),
        ("compare raft 'gossip --link lan'", "--link must be the same for all stores"),
        ("compare 'raft --fault kill@worker,round:2' gossip", "--fault must be the same for all stores"),
        ("compare 'raft --nodes 7' gossip", "--nodes must be the same for all stores"),
        ("compare raft etcd --simulate", "etcd: --backend etcd: a real system cannot be simulated"),
        ("compare raft gossip 'ledger --voters 3'", "ledger --voters 3: --voters 3: not supported"),
        ("compare --engine none --partition dirichlet:0.1", "--partition dirichlet:0.1: not used with"),
        ("compare --target-accuracy 40", "--target-accuracy 40: out of range"),
        ("compare --model missing.pt", "--model missing.pt"),
        ("compare --backend raft", "as in `compare raft gossip`"),
        ("compare --workload kv", "needs a training job"),
        ("compare --nodes 4 --survive 3", "--survive"),
        ("compare --vary nodes", "--vary nodes: expected OPTION=VALUE"),
        ("compare --vary node=5,6", "did you mean nodes?"),
        ("compare --vary nodes=5,5", "5 is named twice"),
        ("compare --vary =5,6", "expected OPTION=VALUE"),
        ("compare --vary nodes=5,1", "--nodes 1: "),
        ("compare --vary delay_ms=5,far", "delay_ms=far"),
        ("compare --vary delay-ms=1,5", "did you mean delay_ms?"),
        ("compare --vary delay_ms=1ms,5ms", "1ms: cannot read \"delay_ms=1ms\"; give each key a number"),
        ("compare --link wifi-pi3,rate_mbit_per_s=9", "cannot read \"wifi-pi3\"; give either one profile"),
        ("compare --vary loss=0.1,2", "loss=2: loss 2 is outside"),
        ("compare --vary seed=1,2", "use --seed"),
        ("compare --vary backend=raft,gossip", "backends are compared anyway"),
        ("compare --nodes 5 --vary nodes=5,6", "another argument sets --nodes too"),
        ("compare 'raft --heartbeat 90' gossip --vary heartbeat=50,60", "sets --heartbeat too"),
        ("run --backend ideal", "can only be simulated"),
    ] {
        let words = shell::words(arguments).unwrap();
        let error = refused_in_a_line(&words.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(error.contains(expected), "{arguments}: {error}");
    }
}

#[test]
fn short_help_names_the_defaults_of_a_simulation() {
    let help = harness(Path::new("."), &["compare", "-h"]).out;
    for default in ["100ms; 1m simulated]", "5; 10 simulated]", "6; 10 simulated]"] {
        assert!(help.contains(default), "{default} in {help}");
    }
}

#[test]
fn ranges_with_the_same_lower_end_are_named_and_not_numbered() {
    let dir = tempfile::tempdir().unwrap();
    let job = "--simulate --nodes 3 --rounds 2 --fit-time 1s --parameter-bytes 1kB --repetitions 1";
    let compared = Compared::run(dir.path(), &format!("raft gossip {job} --vary election-timeout=1-2s,1-5s"));
    assert!(!compared.text.contains("from 1 s to 1 s"), "{}", compared.text);
    assert!(!rows(&compared.results.join("report/summary.csv"))[0].contains_key("at_election_timeout_ns"));
}

#[test]
fn a_list_of_values_points_to_the_scan() {
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &["compare", "--nodes", "5,10"]);
    assert!(printed.code == 2 && printed.err.contains("use --vary nodes=5,10"), "{}", printed.err);
}

#[test]
fn a_scan_of_an_option_and_a_link_key_gives_numeric_columns_and_curves() {
    let dir = tempfile::tempdir().unwrap();
    let job = "--simulate --rounds 2 --fit-time 1s --parameter-bytes 20kB --repetitions 2 --link wifi-pi3";
    let compared =
        Compared::run(dir.path(), &format!("raft gossip {job} --vary nodes=5,3,4 --vary delay_ms=1,40"));
    compared.assert_says("By nodes, with delay_ms 40: no clear winner from 3 to 5.");
    // Three nodes get a lower --min-fit-clients than the others, or they could not outlive the kill.
    assert!(compared.trials().iter().all(|row| row["outcome"] == "completed"), "{}", compared.text);
    assert!(compared.trials().iter().all(|row| row["link_kind"] != "medium"), "the profile is the base");

    let summary = rows(&compared.results.join("report/summary.csv"));
    let put_ns = |nodes: &str, delay_ms: &str| -> f64 {
        let mut puts = summary.iter().filter(|row| row["series"] == "raft" && row["quantity"] == "put time");
        puts.find(|row| row["at_nodes"] == nodes && row["at_delay_ms"] == delay_ms).unwrap()["value"]
            .parse()
            .unwrap()
    };
    assert!(put_ns("4", "1") < 80e6 && put_ns("4", "40") > 80e6);

    for figure in ["sweep", "sweep2"] {
        let svg = fs::read_to_string(compared.results.join(format!("report/figures/compare-{figure}.svg")))
            .unwrap();
        assert!(svg.contains("<polyline") && svg.contains("whisker") && !svg.contains("NaN"), "{svg}");
    }
}

#[test]
fn a_backends_own_option_is_scanned_only_for_that_backend() {
    let dir = tempfile::tempdir().unwrap();
    let job = "--simulate --nodes 7 --rounds 2 --fit-time 1s --parameter-bytes 1kB --repetitions 1";
    let compared = Compared::run(dir.path(), &format!("raft raft-subset {job} --vary voters=3,5"));

    let trials = compared.trials();
    let tolerated = |store: &str| -> BTreeSet<&str> {
        trials
            .iter()
            .filter(|row| row["store"] == store)
            .map(|row| row["tolerated_losses"].as_str())
            .collect()
    };
    assert_eq!((tolerated("raft"), tolerated("raft-subset")), (["3"].into(), ["1", "2"].into()));
}

#[test]
fn nodes_that_fail_together_are_described_as_one_fault() {
    let dir = tempfile::tempdir().unwrap();
    let compared = Compared::run(dir.path(), &format!("raft gossip {SMALL} --survive 2"));
    compared
        .assert_says("Faults: kill@aggregator,random:3, with 1 of the other nodes killed at the same time.");
}
