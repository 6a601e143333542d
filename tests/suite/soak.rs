//! Soak test: an open-ended sequence of random runs, started with `scripts/verify runs`. Each run must finish
//! in time, keep making progress, and lose nothing that its store guarantees. A seed determines a run, and
//! the command of each failed run is printed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::federated::start_in;
use crate::network;

/// Time limit for one run. It is longer than all of the controller's timeouts combined, so a run that exceeds
/// it has hung.
const LONGEST_RUN: Duration = Duration::from_secs(300);
/// Some seeds draw options that `harness` does not accept together. This many in a row have another cause,
/// such as a renamed option, and the soak would pass without testing anything.
const TOO_MANY_REFUSALS: u32 = 15;

/// How a run ended that did not fail.
enum Ending {
    /// It ran, with this outcome in its summary.
    Ran(String),
    /// It did not start, with this error message.
    Refused(String),
}

/// The options of a random run, and whether the run's store guarantees to keep every acknowledged write as
/// long as an aggregator can be elected.
struct Drawn {
    options: Vec<String>,
    promises: bool,
}

fn one_of<'a>(rng: &mut ChaCha8Rng, choices: &[&'a str]) -> &'a str {
    choices.choose(rng).unwrap()
}

/// Generates the run for `seed`.
fn draw(seed: u64) -> Drawn {
    let rng = &mut ChaCha8Rng::seed_from_u64(seed);
    let nodes = rng.random_range(3..=9_u64);
    let majority = nodes / 2 + 1;
    let (store, promises) = match rng.random_range(0..5) {
        0 => ("--backend raft --payload inline".into(), true),
        1 => ("--backend raft --payload digest".into(), true),
        2 => ("--backend raft-subset --voters 3 --voter-grace 3s".into(), true),
        3 => (format!("--backend gossip --write-quorum {}", rng.random_range(majority..=nodes)), true),
        _ => (format!("--backend chitchat --write-quorum {}", rng.random_range(1..=majority)), false),
    };
    let rounds = rng.random_range(10..=100);
    let bytes = one_of(rng, &["1000", "64000", "248024", "1000000"]);
    let profile = one_of(rng, &["once", "paper", "prototype", "workers"]);
    let durability = one_of(rng, &["memory", "disk"]);
    let mut options = format!(
        "--nodes {nodes} {store} --rounds {rounds} --engine none --parameter-bytes {bytes} --profile {profile} \
         --durability {durability} --min-fit-clients 1 --round-deadline 5s --seed {seed}"
    );
    if rng.random() {
        let delay = rng.random_range(0..=25);
        let jitter = rng.random_range(0..=5);
        let loss = one_of(rng, &["0", "0.01", "0.03"]);
        options += &format!(" --link delay_ms={delay},jitter_ms={jitter},loss={loss}");
    }
    if rng.random_ratio(1, 4) && !store.contains("chitchat") {
        options += " --fast-failover";
    }
    for _ in 0..rng.random_range(0..=4) {
        let fault = fault(rng, rounds);
        options += &format!(" --fault {fault}");
    }
    for _ in 0..rng.random_range(0..=3) {
        let what = one_of(rng, &["join@", "leave@worker,", "leave@aggregator,", "leave@random,"]);
        options += &format!(" --member {what}round:{}", rng.random_range(1..=rounds));
    }
    // Whatever kills a majority of the nodes also ends the job.
    if rng.random_ratio(1, 3) && (store.contains("digest") || store.contains("gossip")) {
        options += &format!(" --replicas {majority}");
    }
    Drawn { options: options.split(' ').map(str::to_owned).collect(), promises }
}

/// Returns a random fault that is temporary or kills its node.
fn fault(rng: &mut ChaCha8Rng, rounds: u64) -> String {
    let who = one_of(rng, &["aggregator", "worker", "random", "minority", "majority", "all"]);
    let few = one_of(rng, &["aggregator", "worker", "random"]);
    let when = match rng.random() {
        true => format!("round:{}", rng.random_range(1..=rounds)),
        false => format!("random:{}", rng.random_range(2..=rounds)),
    };
    let seconds = rng.random_range(0..=6);
    let lasting = one_of(
        rng,
        &["stop", "partition", "loss:20", "omit-send", "omit-receive", "corrupt:10", "delay:100ms"],
    );
    match rng.random_range(0..4) {
        0 => format!("kill@{few},{when}"),
        1 => format!("restart@{who},{when},after:{seconds}s"),
        // Partition only a subset of the nodes, because a partition that contains all nodes would have no
        // effect.
        _ if lasting == "partition" => format!("partition@{few},{when},for:{}s", seconds + 1),
        _ => format!("{lasting}@{who},{when},for:{}s", seconds + 1),
    }
}

/// Executes a run. The error describes what went wrong.
fn try_out(Drawn { options, promises }: &Drawn) -> Result<Ending, String> {
    let network = network();
    let options: Vec<&str> = options.iter().map(String::as_str).chain(["--network", &network]).collect();
    let mut running = start_in(tempfile::tempdir().unwrap(), &options);
    if !running.ends_within(LONGEST_RUN) {
        return Err(format!("did not end within {LONGEST_RUN:?}"));
    }
    let run = running.wait();
    if run.code() == 2 {
        return Ok(Ending::Refused(run.text().trim().to_owned()));
    }
    let judged = catch_unwind(AssertUnwindSafe(|| {
        let summary = run.summary();
        // Exit code 3 (too few nodes left) is a valid outcome, too.
        assert!([0, 3].contains(&run.code()), "{}", summary["message"]);
        assert_eq!(summary["unexpected_deaths"], 0, "{}", run.text());
        if *promises {
            run.assert_restored_the_newest();
        }
        Ending::Ran(summary["outcome"].as_str().unwrap().to_owned())
    }));
    judged.map_err(|panic| {
        let kept = run.dir.keep();
        let reason = panic.downcast_ref::<String>().map_or("it could not be judged", String::as_str);
        format!("{reason}\n  kept in {}", kept.display())
    })
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |value| value.parse().unwrap_or_else(|_| panic!("{name}={value}: not a number")))
}

#[test]
#[ignore = "runs for as long as it is told to: scripts/verify runs"]
fn random_runs() {
    let seconds = setting("SOAK_SECONDS", 600);
    let first = setting("SOAK_SEED", 1);
    let ends = Instant::now() + Duration::from_secs(seconds);
    let mut failures = Vec::new();
    let mut started = 0;
    let mut refusals_in_a_row = 0;
    for seed in first.. {
        if Instant::now() >= ends {
            println!("seeds {first} to {}: {started} started, {} failed", seed - 1, failures.len());
            break;
        }
        let drawn = draw(seed);
        let begun = Instant::now();
        let outcome = try_out(&drawn);
        let took = begun.elapsed().as_secs();
        match outcome {
            Ok(Ending::Ran(outcome)) => println!("seed {seed}: {outcome} after {took} s"),
            Ok(Ending::Refused(message)) => {
                println!("seed {seed}: refused: {message}");
                refusals_in_a_row += 1;
                assert!(refusals_in_a_row < TOO_MANY_REFUSALS, "too many runs in a row were refused");
                continue;
            }
            Err(reason) => {
                println!(
                    "seed {seed}: FAILED after {took} s: {reason}\n  harness run {}",
                    drawn.options.join(" ")
                );
                failures.push(seed);
            }
        }
        started += 1;
        refusals_in_a_row = 0;
    }
    assert!(failures.is_empty(), "seeds {failures:?}");
    assert!(started > 0, "no run started");
}
