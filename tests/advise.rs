//! `harness advise`: what it prints, and whether its figures are those that were measured.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use harness::advise::{ACCURACY, Cost, Job, cost};
use harness::cli::RunArgs;
use report::load;
use report::study::{Experiment, Trial};
use schema::link::Link;
use schema::shell;
use schema::stats::difference::judge;

use crate::cli::harness;
use crate::federated::{newest_results, run};
use crate::side_by_side;

/// The committed results of an experiment.
fn measured(name: &str) -> Vec<Experiment> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../results").join(name);
    load::read(&load::results_in(&dir)).unwrap().experiments
}

/// What is calculated for the job of `trial`.
fn calculated(trial: &Trial) -> Cost {
    let command = shell::words(&trial.figures["repeat"]).unwrap();
    let plan = RunArgs::of_words(&command[2..], Path::new("")).unwrap().to_trial(0).unwrap().plan;
    let job = Job {
        nodes: plan.founders,
        parameter_bytes: plan.job().unwrap().parameter_bytes,
        // No limit is the highest rate.
        link: Link { rate_mbit_per_s: plan.link.rate_mbit_per_s.or(Some(100_000.0)), ..plan.link },
        round_ns: round_ns(trial),
    };
    cost(&plan.backend, &job)
}

/// Without the time that had no aggregator: then there are neither heartbeats nor rounds.
fn round_ns(trial: &Trial) -> u64 {
    let vacant_ns: u64 = trial.take_overs().map(|row| row.elected_ns).sum();
    let job_ns = trial.figure("elapsed_ns").unwrap() - trial.figure("start_ns").unwrap() - vacant_ns;
    job_ns / trial.rounds_finished()
}

fn replication_bytes_per_round(trial: &Trial) -> u64 {
    trial.sent_bytes("job", "replication").unwrap() / trial.rounds_finished()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Asserts that the median of each store's ratios of calculated to measured is within 15 % of 1.
fn assert_close(what: &str, ratios: impl Iterator<Item = (String, f64)>) {
    let mut by_store: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for (store, ratio) in ratios {
        by_store.entry(store).or_default().push(ratio);
    }
    assert_eq!(by_store.len(), 5, "{what}: {:?}", by_store.keys());
    for (store, ratios) in by_store {
        let (n, ratio) = (ratios.len(), median(ratios));
        assert!(
            (2.0 - ACCURACY..=ACCURACY).contains(&ratio),
            "{what} of {store}: {ratio:.2} times the measured, n = {n}"
        );
    }
}

/// How many times the measured a figure is, with its store.
fn ratio(trial: &Trial, (_, calculate, measure): Quantity) -> Option<(String, f64)> {
    let measured = measure(trial)? as f64;
    Some((trial.cell.get("backend").into(), calculate(&calculated(trial))? as f64 / measured))
}

fn assert_measured(of: &[&str], quantity: Quantity, wanted: fn(&Trial) -> bool) {
    let experiments: Vec<Experiment> = of.iter().flat_map(|name| measured(name)).collect();
    let trials = experiments.iter().flat_map(|experiment| &experiment.trials).filter(|trial| wanted(trial));
    assert_close(quantity.0, trials.filter_map(|trial| ratio(trial, quantity)));
}

/// Up to ten nodes are real ones there.
fn is_real(trial: &Trial) -> bool {
    trial.cell.number("workers").unwrap() < 10.0
}

/// The constants were fitted to these results, so this holds the fit, and is no independent test of the model.
#[test]
fn bytes_are_those_that_were_measured() {
    assert_measured(&["cost"], BYTES, is_real);
}

/// How stores grow to hundreds of nodes, held against the seeded simulation.
#[test]
fn bytes_of_large_clusters_are_those_that_were_simulated() {
    assert_measured(&["cost"], BYTES, |trial| trial.cell.get("workers") == "99");
    assert_measured(&["cost"], BYTES, |trial| trial.cell.get("workers") == "299");
}

#[test]
fn memory_is_what_was_measured() {
    let memory: Quantity = ("memory", |cost| Some(cost.memory_bytes), |trial| trial.figure("rss_peak_bytes"));
    assert_measured(&["cost"], memory, is_real);
}

/// Where links are slow: over others the processors of this machine take longer than the links.
#[test]
fn checkpoints_take_as_long_as_was_measured() {
    let put: Quantity = ("put", |cost| cost.put_ns, |trial| trial.figure("put_ns_median"));
    assert_measured(&["matched", "network"], put, |trial| match trial.cell.get("link") {
        "delay_ms" => trial.cell.get("link_value") != "0",
        link => ["wifi-pi3", "rate_mbit_per_s"].contains(&link),
    });
}

#[test]
fn successions_take_as_long_as_was_measured() {
    assert_measured(&["matched", "fig3"], TIME, |_| true);
}

/// It is said to be that large at most. A file grows by whole checkpoints.
#[test]
fn files_of_stores_are_about_as_large_as_calculated() {
    side_by_side(["raft", "raft-subset", "gossip", "backup", "ledger"], |backend| {
        let options =
            ["--backend", backend, "--nodes", "4", "--engine", "none", "--parameter-bytes", "1000000"];
        let run = run(&[&options[..], &["--rounds", "12", "--durability", "disk"]].concat());
        run.assert_completed(12);
        let words: Vec<String> = options.iter().map(|word| (*word).to_owned()).collect();
        let plan = RunArgs::of_words(&words, Path::new("")).unwrap().to_trial(0).unwrap().plan;
        let job =
            Job { nodes: 4, parameter_bytes: 1_000_000, link: Link::default(), round_ns: 1_000_000_000 };
        let files = fs::read_dir(newest_results(run.dir.path()).unwrap().join("store")).unwrap();
        let largest = files.map(|file| file.unwrap().metadata().unwrap().len()).max().unwrap();
        let share = largest as f64 / cost(&plan.backend, &job).disk_bytes as f64;
        assert!(
            (0.4..=ACCURACY).contains(&share),
            "{backend}: {largest} bytes are {share:.2} of what is calculated"
        );
    });
}

/// Results with several stores in each cell, and what is compared.
const REFERENCE: [(&str, &[Quantity]); 5] = [
    ("matched", &[BYTES, TIME]),
    ("network", &[BYTES, TIME]),
    ("fig3", &[BYTES, TIME]),
    ("fig4", &[BYTES]),
    ("cost", &[BYTES]),
];

/// A name, how it is calculated, and how it was measured.
type Quantity = (&'static str, fn(&Cost) -> Option<u64>, fn(&Trial) -> Option<u64>);
const BYTES: Quantity =
    ("bytes", |cost| Some(cost.bytes_per_round), |trial| Some(replication_bytes_per_round(trial)));
const TIME: Quantity =
    ("time", |cost| cost.succession_ns, |trial| trial.take_overs().next().map(|row| row.elected_ns));

/// Bytes are not compared where a round is shorter than this, the interval of heartbeats: the beginning and the end of a run make most of them.
const SHORTEST_ROUND_NS: u64 = 100_000_000;

/// In every cell the store that was measured to be the best is among those that `harness advise` names, unless chance may have put
/// it there.
#[test]
fn the_best_store_is_named() {
    let (mut cells, mut rivals) = (0, Vec::new());
    for (name, quantities) in REFERENCE {
        let experiments = measured(name);
        let mut cells_of: BTreeMap<_, BTreeMap<&str, Vec<&Trial>>> = BTreeMap::new();
        for trial in experiments
            .iter()
            .flat_map(|found| &found.trials)
            .filter(|trial| trial.completed() && trial.cell.get("backend") != "none")
        {
            let cell = ["workers", "link", "link_value", "rounds_planned", "parameter_bytes", "fit_time"]
                .map(|name| trial.cell.get(name));
            cells_of.entry(cell).or_default().entry(trial.cell.get("backend")).or_default().push(trial);
        }
        for (cell, stores) in cells_of {
            let mut rounds =
                stores.values().map(|trials| trials.iter().map(|trial| round_ns(trial)).collect::<Vec<_>>());
            let too_short = rounds.any(|rounds| schema::stats::median(&rounds) < Some(SHORTEST_ROUND_NS));
            for (what, calculate, measure) in quantities.iter().copied() {
                if what == BYTES.0 && too_short {
                    continue;
                }
                let of = |store| stores[store].iter().filter_map(|trial| measure(trial)).collect::<Vec<_>>();
                let expected = |store| calculate(&calculated(stores[store][0])).unwrap();
                let best = *stores.keys().min_by_key(|store| schema::stats::median(&of(**store))).unwrap();
                let named = *stores.keys().min_by_key(|store| expected(**store)).unwrap();
                cells += 1;
                if expected(best) as f64 > expected(named) as f64 * ACCURACY {
                    let words = format!("{name} {cell:?}, {what}: {named} is named, {best} is best");
                    rivals.push((words, of(named), of(best)));
                }
            }
        }
    }
    assert!(cells >= 20, "only {cells} cells");
    let pairs: Vec<(&[u64], &[u64])> = rivals.iter().map(|(_, named, best)| (&**named, &**best)).collect();
    let wrong = judge(&pairs).into_iter().zip(&rivals).filter(|(verdict, _)| verdict.differ == Some(true));
    let wrong: Vec<&str> = wrong.map(|(_, (words, ..))| words.as_str()).collect();
    assert!(wrong.is_empty(), "{} of {cells}:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn the_store_that_sends_least_is_named_with_the_command_that_measures_it() {
    let dir = tempfile::tempdir().unwrap();
    for (words, first) in [
        ("--nodes 10 --parameters 12MB --link wifi-pi3 --round-every 5min --survive 2", "Take raft:"),
        ("--nodes 1000 --round-every 10", "Take raft:"),
        ("--nodes 10", "raft-subset is not ranked by its bytes: they omit replacing a dead voter"),
        // All send as much there, and the others may lose a checkpoint when the network splits.
        ("--nodes 3 --link delay_ms=50,loss=0.05", "Take raft:"),
        ("--nodes 100 --link wifi-pi3 --round-every 10s", "Too slow links:"),
    ] {
        let said = harness(dir.path(), &[&["advise"][..], &words.split(' ').collect::<Vec<_>>()].concat());
        assert_eq!((said.code, said.err.as_str()), (0, ""), "{}", said.out);
        assert!(said.out.lines().any(|line| line.starts_with(first)), "{}", said.out);
        assert!(
            said.out.contains("\nharness run --backend") || said.out.contains("\nharness simulate --backend"),
            "{}",
            said.out
        );
        assert!(said.out.lines().all(|line| line.chars().count() <= 80), "{}", said.out);
    }
    let said = harness(dir.path(), &["advise", "--nodes", "10", "--survive", "4"]);
    assert!(
        said.out.contains("Left out, because they take more nodes for that:\nledger\n"),
        "{}{}",
        said.out,
        said.err
    );
    for (words, expected) in [
        ("--survive 5", "--survive 5: no store survives that with 10 nodes; use at most 4"),
        ("--survive 10", "--survive 10: there are only 10 nodes; use"),
        ("--survive 18446744073709551615", "--survive 18446744073709551615: there are only 10 nodes; use"),
        ("--parameters 1GB", "--parameters 1000000000: not a multiple of 4 from 4 to"),
        ("--parameters 5", "--parameters 5: not a multiple of 4 from 4 to"),
        ("--nodes 2", "--nodes 2: with so few no store survives a loss; use 3 or more"),
        (
            "--nodes 1000 --link wifi-pi3",
            "--link wifi-pi3: these links do not carry the heartbeats of 1000 nodes; use",
        ),
        ("--link wlan", "--link wlan: no link profile has this name"),
    ] {
        let said = harness(dir.path(), &[&["advise"][..], &words.split(' ').collect::<Vec<_>>()].concat());
        assert_eq!((said.code, said.out.as_str()), (2, ""), "{words}");
        assert!(said.err.starts_with(&format!("error: {expected}")), "{}", said.err);
    }
}
