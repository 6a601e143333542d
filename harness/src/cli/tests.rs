//! Tests the conversion between command lines and trials.

use std::path::Path;

use clap::{CommandFactory as _, Parser as _};
use protocols::gossip::Thousandths;
use protocols::{Gossip, Local, Raft, RaftSubset};
use replication::Settings;
use replication::config::{Autopilot, CommonOptions, Payload};
use schema::plan::{Trial, WorkloadPlan};
use schema::shell;

use super::{Cli, Command, ElectionArgs, RunArgs};

pub(super) fn parse(words: &[&str]) -> RunArgs {
    let words = ["harness", "run"].iter().chain(words);
    match Cli::try_parse_from(words).unwrap().command {
        Command::Run(args) => *args,
        other => panic!("{other:?}"),
    }
}

/// Formats `trial` as the command line that repeats it, and parses that command line back into a trial.
fn repeated(trial: &Trial) -> Trial {
    let words = shell::words(&trial.command()).unwrap();
    match Cli::try_parse_from(&words).unwrap().command {
        Command::Run(args) => args.to_trial(1).unwrap(),
        Command::Election(args) => args.to_trial(1).unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn local_paths_in_a_plan_are_absolute() {
    let args = |words: &str| parse(&words.split(' ').collect::<Vec<_>>()).relative_to(Path::new("/begun"));
    let data = |words| args(words).to_trial(1).unwrap().plan.job().unwrap().data.clone().unwrap();
    assert_eq!(args("--link a/b.toml").cluster.link.as_deref(), Some("/begun/a/b.toml"));
    assert_eq!(data("--data cifar"), Path::new("/begun/cifar"));
    assert_eq!(
        data("--data cifar --nodes 2 --placement ssh --hosts a=10.0.0.1,b=10.0.0.2"),
        Path::new("cifar")
    );

    let command = args("--workload flower --app app --python venv/python").to_trial(1).unwrap().command();
    assert!(
        command.contains("--app /begun/app ") && command.contains("--python /begun/venv/python "),
        "{command}"
    );
}

#[test]
fn the_built_in_flower_app_follows_the_options() {
    let words = "--workload flower --rounds 2 --parameter-bytes 248028 --run-config a=1 --run-config b=2";
    let trial = parse(&words.split(' ').collect::<Vec<_>>()).to_trial(3).unwrap();
    assert_eq!(repeated(&trial), trial);
    let WorkloadPlan::Flower(flower) = &trial.plan.workload else { panic!("{trial:?}") };
    assert_eq!(flower.run_config(), ["num-server-rounds=2 parameter-bytes=4", "a=1", "b=2"]);

    assert!(
        refused("--workload flower --parameter-bytes 4").starts_with("--parameter-bytes 4: the built-in")
    );
    assert!(refused("--workload flower --app a --parameter-bytes 4MB").contains("decides the size"));
    assert!(refused("--workload flower --trainers 1001").starts_with("--trainers 1001: too many"));
}

#[test]
fn defaults_are_the_paper_s_set_up_with_a_higher_learning_rate() {
    let trial = parse(&[]).to_trial(42).unwrap();
    let job = trial.plan.job().unwrap();
    assert_eq!((trial.plan.members.len(), job.rounds, job.seed), (10, 5, 42));
    assert_eq!((job.training.lr, job.training.momentum, job.training.batch_size), (0.03, 0.9, 32));
    assert_eq!((job.min_fit_clients, job.round_deadline_ms), (5, 120_000), "half of ten");
    assert!(job.reuse);
    assert_eq!(trial.plan.members[0].ip.to_string(), "127.0.0.11");
}

#[test]
fn the_repeating_command_describes_the_same_trial() {
    let args = parse(&[
        "--nodes",
        "4",
        "--rounds",
        "2",
        "--partition",
        "dirichlet:0.5",
        "--election-timeout",
        "150-300",
        "--heartbeat",
        "30",
        "--lr",
        "0.01",
        "--fault",
        "kill@aggregator,round:1",
        "--fault",
        "kill@node:2,round:2",
        "--member",
        "join@round:1",
        "--member",
        "leave@aggregator,random:2",
        "--dedicated-aggregator",
        "--payload",
        "digest",
        "--profile",
        "paper",
        "--policy",
        "rotate:2.5",
        "--round-deadline",
        "1.5s",
        "--network",
        "127.4.4.0",
        "--min-fit-clients",
        "1",
        "--out",
        "a b",
    ]);
    let trial = args.to_trial(99).unwrap();
    assert_eq!(repeated(&trial), trial);
}

#[test]
fn every_form_of_the_fit_time_is_repeated() {
    for time in ["uniform:1:2m", "lognormal:30s:0.5", "per-node:1,2.5s,lognormal:1m:1"] {
        let trial = parse(&["--engine", "none", "--fit-time", time]).to_trial(1).unwrap();
        let job = trial.plan.job().unwrap();
        assert!(job.round_deadline_ms > job.fit_time.longest_ms(), "{time}");
        assert_eq!(repeated(&trial), trial);
    }
}

#[test]
fn nodes_and_network_are_checked_before_anything_is_derived() {
    for (words, start) in [
        (["--nodes", "0"], "--nodes 0:"),
        (["--nodes", "18446744073709551615"], "--nodes 18446744073709551615:"),
        (["--network", "127.0.0.7"], "--network 127.0.0.7:"),
        (["--network", "10.0.0.0"], "--network 10.0.0.11:"),
    ] {
        let message = parse(&words).to_trial(1).unwrap_err().to_string();
        assert!(message.starts_with(start), "{message}");
    }
}

#[test]
fn parameters_without_training_have_any_size_and_the_deadline_follows() {
    let words = ["--engine", "none", "--nodes", "4", "--parameter-bytes", "45MB", "--fit-time", "40s"];
    let args = parse(&words);
    let job = args.to_trial(1).unwrap().plan.job().unwrap().clone();
    assert_eq!(
        (job.parameter_bytes, job.fit_time.longest_ms(), job.round_deadline_ms),
        (45_000_000, 40_000, 310_000)
    );
    assert_eq!(repeated(&args.to_trial(1).unwrap()).plan.job(), Some(&job));
    // With `--engine none` the dataset is not split among the nodes, so only the number of IP addresses
    // limits the number of nodes.
    let many = parse(&["--engine", "none", "--nodes", "244"]).to_trial(1).unwrap();
    assert_eq!(many.plan.job().unwrap().parameter_bytes, 248_024);
    for (words, start) in [
        (&["--parameter-bytes", "64kB"][..], "--parameter-bytes 64000: the trained model has 248024"),
        (&["--engine", "none", "--parameter-bytes", "3"], "--parameter-bytes 3: not a multiple of 4"),
        (
            &["--engine", "none", "--parameter-bytes", "20GB"],
            "--parameter-bytes 20000000000: not a multiple of 4",
        ),
        (&["--engine", "none", "--data", "x"], "--data x: not used with"),
        (
            &["--engine", "none", "--nodes", "2", "--fit-time", "per-node:1,2,3"],
            "--fit-time per-node:1000ms,2000ms,3000ms: it has 3 times for 2 nodes",
        ),
        (&["--engine", "none", "--lr", "0.5"], "--lr 0.5: not used with --engine none; leave it out"),
        (
            &["--engine", "none", "--fit-time", "3", "--round-deadline", "3"],
            "--fit-time 3000ms: no result would arrive before --round-deadline",
        ),
    ] {
        let message = parse(words).to_trial(1).unwrap_err().to_string();
        assert!(message.starts_with(start), "{message}");
    }
}

fn plan(words: &[&str]) -> Settings {
    parse(words).to_trial(1).unwrap().plan.backend
}

fn refused(words: &str) -> String {
    parse(&words.split(' ').collect::<Vec<_>>()).to_trial(1).unwrap_err().to_string()
}

#[test]
fn every_backend_has_defaults_that_fit_it() {
    let raft = plan(&[]);
    assert_eq!((raft.options, raft.common.payload), (Raft.into(), Payload::Digest));
    assert_eq!(plan(&["--workload", "kv"]).common.payload, Payload::Inline);
    assert_eq!(
        (raft.common.election_timeout.hi_ns(), raft.common.heartbeat_ns),
        (2_000_000_000, 500_000_000)
    );
    let subset = plan(&["--backend", "raft-subset"]);
    assert_eq!(subset.options, RaftSubset { voters: 3 }.into());
    assert_eq!(raft.common.autopilot, Some(Autopilot { voter_grace_ns: 10_000_000_000, min_voters: 3 }));
    assert_eq!(subset.common.autopilot, Some(Autopilot { voter_grace_ns: 3_000_000_000, min_voters: 3 }));
    assert_eq!(subset.common.payload, Payload::Digest);
    let gossip = plan(&["--backend", "gossip"]);
    assert_eq!(gossip.options, Gossip { write_quorum: 6, suspicion: Thousandths(3250) }.into());
    assert_eq!((gossip.common.payload, gossip.common.heartbeat_ns), (Payload::Digest, 500_000_000));
    assert_eq!(gossip.detection_ns().0, 1_625_000_000, "the middle of the election timeout");
    assert_eq!(plan(&["--backend", "local"]).options, Local::default().into());
    for backend in ["none", "local", "raft", "raft-subset", "gossip"] {
        plan(&["--backend", backend, "--nodes", "2"]);
    }
}

#[test]
fn timers_of_large_clusters_are_longer_unless_they_are_given() {
    let timers = |words: &str| {
        let words = format!("--placement simulated --engine none --nodes 400 {words}");
        let CommonOptions { election_timeout, heartbeat_ns, .. } =
            plan(&words.split_whitespace().collect::<Vec<_>>()).common;
        [election_timeout.from_ms, election_timeout.to_ms, heartbeat_ns / 1_000_000]
    };
    assert_eq!(timers(""), [2500, 4000, 1000]);
    assert_eq!(timers("--backend chitchat"), [2500, 4000, 625]);
    assert_eq!(timers("--heartbeat 90"), [2500, 4000, 90]);
    assert_eq!(timers("--election-timeout 500-900"), [500, 900, 200]);
    assert_eq!(timers("--election-timeout 5-10s"), [5000, 10_000, 2000]);
    assert_eq!(timers("--election-timeout 5-10s --backend chitchat"), [5000, 10_000, 1250]);
    assert_eq!(timers("--election-timeout 5-10s --heartbeat 90"), [5000, 10_000, 90]);
    assert_eq!(timers("--election-timeout 60-120s"), [60_000, 120_000, 2000]);
}

#[test]
fn survive_sets_the_replica_count_or_is_rejected() {
    let subset = plan(&["--backend", "raft-subset", "--survive", "2"]);
    assert!(matches!(subset.options.downcast(), Some(RaftSubset { voters: 5, .. })), "{subset:?}");
    for (words, survived) in [
        ("--backend raft-subset --nodes 6 --survive 3", 2),
        ("--backend raft-subset --voters 3 --survive 2", 1),
        ("--backend gossip --survive 5", 4),
        ("--backend ledger --survive 4", 3),
    ] {
        let printed = refused(words);
        assert!(
            printed.contains(&format!("survives the loss of {survived}; use a lower number")),
            "{printed}"
        );
    }
    assert!(refused("--backend none --survive 1").contains("it has no failover"));
}

/// Slow links need longer timers, because openraft counts only responses that arrive within a heartbeat
/// interval. With the default timers and 100 ms of delay each way, no write would be acknowledged.
#[test]
fn timers_of_slow_links_are_longer() {
    let timers = |words: &str| {
        let words = format!("--placement netns --engine none {words}");
        let settings = plan(&words.split_whitespace().collect::<Vec<_>>());
        let CommonOptions { election_timeout, heartbeat_ns, .. } = settings.common;
        [election_timeout.from_ms, election_timeout.to_ms, heartbeat_ns / 1_000_000]
    };
    assert_eq!(timers("--link lan"), [1250, 2000, 500]);
    assert_eq!(timers("--link delay_ms=100"), [1875, 3000, 750]);
    assert_eq!(timers("--link delay_ms=100 --election-timeout 2-3s"), [2000, 3000, 800]);
    assert_eq!(timers("--link delay_ms=100 --election-timeout 500-900"), [500, 900, 200]);
    assert_eq!(timers("--link wifi-pi3 --parameter-bytes 12MB"), [1250, 2000, 500]);
    assert_eq!(timers("--link wifi-pi3 --backend chitchat"), [1250, 2000, 312]);
}

#[test]
fn gossip_detects_a_failure_in_the_middle_of_the_election_timeout() {
    let matched = plan(&["--backend", "gossip", "--election-timeout", "150-300", "--heartbeat", "30"]);
    assert_eq!((matched.common.heartbeat_ns, matched.detection_ns().0), (30_000_000, 225_000_000));
    let shifted = plan(&["--backend", "gossip", "--election-timeout", "2-3s"]);
    assert_eq!(shifted.detection_ns().0, 2_500_000_000);
}

#[test]
fn options_of_another_backend_are_refused_with_the_remedy() {
    for (words, expected) in [
        (
            "--voters 3",
            "--voters 3: not supported by --backend raft; leave it out, or use --backend \
                 raft-subset",
        ),
        ("--backend chitchat --nodes 5 --voter-grace 5", "--voter-grace 5: with these"),
        (
            "--backend ledger --nodes 4 --min-voters 4",
            "--min-voters 4: no voter would lose its vote; also set",
        ),
        ("--backend raft --fan-out 2", "--fan-out 2: only epidemic delivery has a fan-out;"),
        ("--backend gossip --fan-out 0", "--fan-out 0: no node would pass anything on;"),
        ("--payload inline --delivery direct", "--delivery direct: the store delivers no bytes"),
        (
            "--backend none --payload digest",
            "--payload digest: not supported by --backend none: it does not replicate",
        ),
        (
            "--backend local --policy latency",
            "--policy latency: not supported by --backend local: it has no failover",
        ),
        (
            "--backend local --stateless",
            "--stateless: not supported by --backend local: it has no elections; leave it out",
        ),
        (
            "--backend local --durability memory",
            "--durability memory: this backend resumes from the aggregator's own disk; use",
        ),
        ("--backend none --durability disk", "--durability disk: none keeps its state in memory only; use"),
        (
            "--stateless --profile workers",
            "--stateless with --profile workers: a stateless job writes no checkpoints",
        ),
        ("--suitability 1:cpu=5", "--suitability 1:cpu=5: not supported by --backend raft:"),
        ("--backend gossip --payload inline", "--payload inline: gossip does not carry"),
        ("--backend raft-subset --voters 11", "--voters 11: there are only 10 nodes; use 1 to 10"),
        ("--backend gossip --heartbeat 0", "--heartbeat 0ms: below 1ms"),
        ("--backend gossip --heartbeat 1s", "--heartbeat 1000ms: one late probe"),
    ] {
        let message = refused(words);
        assert!(message.starts_with(expected), "{words}: {message}");
    }
}

#[test]
fn the_repeat_command_round_trips_for_every_backend() {
    for words in [
        "--backend raft --heartbeat 90",
        "--backend raft --delivery epidemic --fan-out 3",
        "--backend gossip --delivery direct",
        "--backend ledger --compression on",
        "--backend none --heartbeat 90",
        "--backend local",
        "--backend raft-subset --stateless",
        "--backend raft --voter-grace never",
        "--backend ledger --nodes 9 --voter-grace 1min --min-voters 7",
        "--backend raft-subset --voters 5 --voter-grace 1.5s --suitability 2:cpu=5,mains=no",
        "--backend raft --nodes 7 --replicas 3 --random-holders",
        "--backend chitchat --nodes 7 --write-quorum 2",
        "--backend gossip --nodes 7 --write-quorum 5 --suitability 1:memory=9",
        "--backend gossip --election-timeout 700-1500 --heartbeat 300",
        "--backend none --exchange star --no-reuse",
    ] {
        let args = parse(&words.split(' ').collect::<Vec<_>>());
        let trial = args.to_trial(3).unwrap();
        assert_eq!(repeated(&trial), trial, "{}", trial.command());
    }
}

#[test]
fn bad_values_are_named_by_option() {
    for (words, start) in [
        ("--clients 1025", "--clients 1025: must be from 0 to 1024"),
        ("--value-size 8", "--value-size 8: must be from 16 to 65536"),
        ("--read-ratio 1.5", "--read-ratio 1.5: must be from 0 to 1"),
        ("--rate 0", "--rate 0: must be above 0"),
        ("--fault stop@random,every:5s", "--fault stop@random,every:5000ms: a repeated fault must end"),
        (
            "--fault stop@random,every:5s,for:5s",
            "--fault stop@random,every:5000ms,for:5000ms: a repeated fault must end",
        ),
        (
            "--fault restart@random,every:5s",
            "--fault restart@random,every:5000ms,after:1000ms: a node without a disk",
        ),
        ("--fault kill@majority,time:1s", "--fault kill@majority,time:1000ms: no majority is left"),
        ("--fault kill@aggregator,round:1", "--fault kill@aggregator,round:1: "),
        ("--balancer none", "--balancer: not an option of the workload kv"),
    ] {
        let message = refused(&format!("--workload kv {words}"));
        assert!(message.starts_with(start), "{words}: {message}");
    }
}

#[test]
fn a_leaderboard_has_options_of_its_own() {
    for (words, start) in [
        ("--reads local", "--reads: not an option of the workload leaderboard"),
        ("--rate 0", "--rate 0: must be above 0"),
        ("--rate 2000", "--duration 10000ms: 20000 votes; nodes remember only 16384"),
        ("--fault kill@aggregator,round:1", "--fault kill@aggregator,round:1: leaderboard has no rounds"),
        ("--fault kill@aggregator,time:10s", "--fault kill@aggregator,time:10000ms: the load ends"),
        (
            "--fault restart@node:1,time:1s",
            "--fault restart@node:1,time:1000ms,after:1000ms: a node without a disk",
        ),
    ] {
        let message = refused(&format!("--workload leaderboard --nodes 3 {words}"));
        assert!(message.starts_with(start), "{words}: {message}");
    }
    let words =
        "--workload leaderboard --nodes 3 --rate 50 --balancer none --fault kill@aggregator,time:2s --seed 4";
    let args = parse(&words.split_whitespace().collect::<Vec<_>>());
    let trial = args.to_trial(4).unwrap();
    assert_eq!(repeated(&trial), trial);
}

#[test]
fn the_repeating_command_describes_the_same_load() {
    let words = "--workload kv --nodes 5 --durability disk --clients 3 --rate 100 --duration 2 \
            --fault stop@random,every:1s,for:300ms --reads lease --delete-ratio 0.1 --backend raft";
    let args = parse(&words.split_whitespace().collect::<Vec<_>>());
    let trial = args.to_trial(99).unwrap();
    assert_eq!(repeated(&trial), trial);
}

fn parse_election(words: &[&str]) -> ElectionArgs {
    match Cli::try_parse_from(["harness", "election"].iter().chain(words)).unwrap().command {
        Command::Election(args) => *args,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_repeating_command_describes_the_same_elections() {
    for words in [
        "--backend raft --nodes 7 --trials 9 --election-timeout 150-300ms --heartbeat 30ms --logs unequal",
        "--backend gossip --election-timeout 150-300 --heartbeat 30 --fault stop --network 127.3.2.0 --fast-failover",
        "--backend raft-subset --link lan --placement netns --replication-port 6000 --fault partition",
        "--backend ledger --placement simulated --fault partition",
        "--placement ssh --hosts a=10.0.0.1,b=10.0.0.2,c=10.0.0.3 --fault stop",
    ] {
        let args = parse_election(&words.split(' ').collect::<Vec<_>>());
        let trial = args.to_trial(42).unwrap();
        assert_eq!(repeated(&trial), trial, "{}", trial.command());
    }
}

#[test]
fn invalid_elections_are_rejected_with_a_remedy() {
    for (words, start) in [
        ("--nodes 2", "--nodes 2: too few to elect"),
        ("--trials 0", "--trials 0: out of range"),
        ("--backend none", "--backend none: it has no elections; use"),
        ("--backend gossip --write-quorum 3 --nodes 3", "--nodes 3: after one node fails, too few nodes"),
        (
            "--backend raft-subset --voters 2",
            "--nodes 5: after one node fails, no majority is left: 1 of 2 voters",
        ),
        ("--backend gossip --logs unequal", "--logs unequal: --backend gossip has no log; use"),
        ("--election-timeout 300-150ms", "--election-timeout 300ms-150ms:"),
        ("--election-timeout 50-100ms --heartbeat 30ms", "--heartbeat 30ms:"),
        ("--backend gossip --voters 3", "--voters 3: not supported by --backend gossip"),
        ("--network 127.0.0.7", "--network 127.0.0.7:"),
        ("--placement simulated", "--fault kill: a killed node restarts from its disk"),
        ("--placement simulated --fault stop --store x", "--store "),
        ("--placement ssh", "--placement ssh: no hosts given"),
        ("--placement ssh --hosts a=10.0.0.1,b=10.0.0.2", "--nodes 2: too few to elect"),
        (
            "--placement ssh --hosts a=10.0.0.1,b=10.0.0.2,c=10.0.0.3 --store x",
            "--store x: remote hosts keep no files after a run",
        ),
    ] {
        let message =
            parse_election(&words.split(' ').collect::<Vec<_>>()).to_trial(1).unwrap_err().to_string();
        assert!(message.starts_with(start), "{words}: {message}");
    }
}

#[test]
fn the_command_line_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn every_option_is_documented() {
    for command in Cli::command().get_subcommands().filter(|command| !command.is_hide_set()) {
        assert!(command.get_about().is_some(), "{}", command.get_name());
        for argument in command.get_arguments() {
            assert!(argument.get_help().is_some(), "{} {}", command.get_name(), argument.get_id());
        }
    }
}
