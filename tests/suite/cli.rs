//! Tests the command line: help, bad input, exit codes and data commands. No test here trains a model.

use std::fs;
use std::net::UdpSocket;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::network;

/// The output and exit code of a command.
pub(crate) struct Printed {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

pub(crate) fn harness(dir: &Path, words: &[&str]) -> Printed {
    let output = Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(words)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output();
    let Output { status, stdout, stderr } = output.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    Printed { code: status.code().unwrap_or(-1), out: text(stdout), err: text(stderr) }
}

/// Runs a command that must be rejected, in an empty folder, and checks that the folder stays empty.
fn refused(words: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), words);
    assert_eq!(printed.code, 2, "{words:?}: {}{}", printed.out, printed.err);
    assert!(printed.out.is_empty() && !printed.err.contains("panicked"), "{}{}", printed.out, printed.err);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "{words:?} left something behind");
    printed.err
}

/// Like [`refused`], and also checks that the message is a single line, as all errors are except those from
/// clap.
pub(crate) fn refused_in_a_line(words: &[&str]) -> String {
    let error = refused(words);
    assert_eq!(error.lines().count(), 1, "{error}");
    error
}

#[test]
fn usage_errors_name_option_value_and_remedy() {
    for (options, expected) in [
        ("--nodes 0", "error: --nodes 0: an aggregator needs at least one worker; use 2 or more"),
        ("--nodes 1", "error: --nodes 1: an aggregator needs at least one worker; use 2 or more"),
        ("--nodes 52", "error: --nodes 52: 52 nodes with 1000 examples (--examples-per-node) need 52000"),
        ("--nodes 500", "error: --nodes 500: too many for a /24 network; use at most 244"),
        ("--rounds 0", "error: --rounds 0:"),
        ("--local-epochs 0", "error: --local-epochs 0:"),
        ("--batch-size 0", "error: --batch-size 0:"),
        (
            "--batch-size 1001",
            "error: --batch-size 1001: more than the 1000 examples of a worker; use a smaller batch",
        ),
        ("--examples-per-node 0", "error: --examples-per-node 0:"),
        ("--test-examples-per-node 2000", "(--test-examples-per-node) need 20000, the data has 10000"),
        ("--lr 0", "error: --lr 0: not a positive number"),
        ("--lr -0.1", "error: --lr -0.1: not a positive number"),
        ("--momentum 1", "error: --momentum 1: outside of [0, 1)"),
        (
            "--partition dirichlet:0",
            "error: --partition dirichlet:0: alpha must be a number greater than 0; use for",
        ),
        ("--partition dirichlet:-1", "error: --partition dirichlet:-1: alpha must"),
        ("--partition dirichlet:NaN", "error: --partition dirichlet:NaN: alpha must"),
        ("--min-fit-clients 11", "error: --min-fit-clients 11: there are only 10 workers; use at most 10"),
        ("--min-fit-clients 0", "error: --min-fit-clients 0:"),
        ("--round-deadline 0", "error: --round-deadline 0s:"),
        (
            "--election-timeout 2000-1000ms",
            "error: --election-timeout 2000ms-1000ms: the low end must be greater than 0 and below",
        ),
        ("--election-timeout 0-1000ms", "error: --election-timeout 0ms-1000ms: the low end"),
        ("--heartbeat 625ms", "error: --heartbeat 625ms: not below half of the shortest election timeout"),
        ("--heartbeat 0", "error: --heartbeat 0ms: below 1ms"),
        ("--network 127.0.0.5", "error: --network 127.0.0.5: not the first address of a /24"),
        ("--network 10.0.0.0", "error: --network 10.0.0.11: not a loopback network"),
        (
            "--placement netns --network 127.0.0.0",
            "error: --network 127.0.0.11: not a private network, which --placement netns needs",
        ),
        (
            "--link wlan",
            "error: --link wlan: no such profile or file; use lan, wifi-pi3, cellular, a trace, a .toml file or KEY=VALUE,...",
        ),
        ("--link /nowhere/x.toml", "error: --link /nowhere/x.toml: cannot be read"),
        (
            "--link lan",
            "error: --link with a rate: its rate of 1000 Mbit/s needs a separate virtual interface",
        ),
        ("--learning-port 5000", "error: --learning-port 5000: same as --replication-port"),
        ("--learning-port 0", "error: --learning-port 0:"),
        ("--engine torch", "error: --engine torch: not in this binary; build with --features torch"),
        ("--data nowhere", "nowhere"),
        (
            "--fault kill@node:11,round:1",
            "error: --fault kill@node:11,round:1: there is no node 11; nodes are 1 to 10",
        ),
        ("--fault kill@worker,round:6", "error: --fault kill@worker,round:6: the run has 5 rounds"),
        (
            "--fault kill@worker,voters-changed",
            "voters-changed: raft replaces no voters; use --backend raft-subset",
        ),
        (
            "--voters 3",
            "error: --voters 3: not supported by --backend raft; leave it out, or use --backend raft-subset",
        ),
        (
            "--backend gossip --write-quorum 1.5",
            "error: --write-quorum 1.5: not a whole number; use for example 6",
        ),
        ("--backend raft-subset --voters 0", "error: --voters 0: no node would vote; use 1 to 10"),
        ("--backend raft-subset --voters 11", "error: --voters 11: there are only 10 nodes; use 1 to 10"),
        (
            "--backend raft-subset --voter-grace 0",
            "error: --voter-grace 0ms: one late heartbeat would cost a voter its vote",
        ),
        (
            "--backend raft-subset --suitability 11:cpu=1",
            "error: --suitability 11:cpu=1: there is no node 11",
        ),
        (
            "--backend gossip --payload inline",
            "error: --payload inline: gossip does not carry checkpoints in its own",
        ),
        (
            "--backend gossip --write-quorum 11",
            "error: --write-quorum 11: there are only 10 nodes; use 6 to 10",
        ),
        ("--replicas 0", "error: --replicas 0: no node would store a checkpoint; use 1 or more"),
        ("--replicas 11", "error: --replicas 11: there are only 10 nodes; use 1 to 10"),
        (
            "--replicas 3 --backend ledger",
            "error: --replicas 3: a Byzantine holder could claim a copy that it lacks; leave it out",
        ),
        ("--random-holders", "error: --random-holders: all voters keep a copy; also give --replicas"),
        (
            "--backend gossip --write-quorum 5",
            "error: --write-quorum 5: gossip needs a majority; use 6 to 10, or --backend chitchat",
        ),
        (
            "--backend chitchat --heartbeat 450",
            "error: --heartbeat 450ms: a node would be declared dead before gossip has spread its heartbeat; use at most 406.25ms, or a longer election timeout",
        ),
        (
            "--policy rotate:0",
            "error: --policy rotate:0: no aggregator would lead for a whole round; use for example",
        ),
        (
            "--backend none --policy rotate:2",
            "--policy rotate:2000ms: not supported by --backend none: it has no failover",
        ),
        (
            "--backend none --durability disk",
            "error: --durability disk: none keeps its state in memory only;",
        ),
        ("--backend local --durability memory", "error: --durability memory: this backend resumes from"),
        (
            "--backend local --stateless",
            "error: --stateless: not supported by --backend local: it has no elections;",
        ),
        (
            "--stateless --profile workers",
            "error: --stateless with --profile workers: a stateless job writes no checkpoints",
        ),
        ("--backend none --member join@round:1", "error: --member join@round:1: --backend none has a fixed"),
        (
            "--member leave@node:11,round:1",
            "error: --member leave@node:11,round:1: there is no node 11; nodes are",
        ),
        ("--member leave@worker,round:6", "error: --member leave@worker,round:6: the run has 5 rounds"),
        (
            "--nodes 3 --min-fit-clients 3 --member leave@worker,round:1",
            "error: --member leave@worker,round:1: it leaves 2 nodes, 2 of them workers; remove fewer nodes",
        ),
        (
            "--nodes 244 --examples-per-node 9 --test-examples-per-node 9 --member join@round:1",
            "use at most 243",
        ),
    ] {
        if cfg!(feature = "torch") && options == "--engine torch" {
            continue;
        }
        let words: Vec<&str> = ["run"].into_iter().chain(options.split(' ')).collect();
        let error = refused_in_a_line(&words);
        assert!(error.contains(expected), "{options}\nexpected {expected}\n     got {error}");
    }
}

#[test]
fn parse_errors_name_the_option_and_the_valid_form() {
    for (options, expected) in [
        ("--nodes ten", "invalid value 'ten' for '--nodes <N>'"),
        ("--batch-size 99999999999", "for '--batch-size <N>'"),
        (
            "--election-timeout 1000",
            "for '--election-timeout <LO-HI>': not a range; write LO-HI with a unit, for example 1000-2000ms",
        ),
        ("--round-deadline soon", "not a duration; write for example 90s"),
        ("--partition zipf:1", "use iid or dirichlet:ALPHA"),
        ("--partition dirichlet:x", "'x' is not a number"),
        ("--backend paxos", "[possible values: none, local, raft,"),
        ("--policy best", "use first, latency, suitability or rotate:SECONDS, for example rotate:10"),
        ("--policy rotate:soon", "not a duration"),
        ("--member join@worker,round:1", "write join@WHEN or leave@WHO,WHEN"),
        (
            "--member leave@all,round:1",
            "nodes must leave one by one; use aggregator, worker, random or node:ID",
        ),
        ("--suitability 3:disk=1", "unknown resource 'disk'; write NODE:cpu=MB/s,memory=BYTES,"),
        ("--payload wrapped", "[possible values: inline, digest]"),
        ("--profile all", "[possible values: once, paper, prototype, workers]"),
        ("--network localhost", "for '--network <A.B.C.0>'"),
        (
            "--fault explode@worker,round:1",
            "unknown kind 'explode'; use kill, restart, wipe, power-cycle, power-off, stop, partition, cut:A-B+C-D, omit-send, omit-receive, loss:P",
        ),
        ("--fault kill@boss,round:1", "use aggregator, worker, random, majority, minority, node:ID or all"),
        (
            "--fault kill@worker,round:0",
            "use round:N, put:N or ack:N (N from 1), random:N (N from 2), voters-changed, time:T, every:T or poisson:T",
        ),
        ("--fault partition@worker,poisson:3s", "a repeated fault must end"),
        ("--fault restart@worker,poisson:3s", "repeated faults would use up the ids"),
        ("--member join@poisson:3s", "a membership change cannot repeat"),
        ("--frobnicate", "unexpected argument '--frobnicate'"),
    ] {
        let words: Vec<&str> = ["run"].into_iter().chain(options.split(' ')).collect();
        let error = refused(&words);
        assert!(error.contains(expected), "{options}\nexpected {expected}\n     got {error}");
    }
    assert!(refused(&[]).contains("Usage: harness"), "no subcommand");
    assert!(refused(&["data"]).contains("fetch"), "no subcommand of data");
}

#[test]
fn an_occupied_port_is_found_before_anything_starts() {
    let network = network();
    let second = format!("{}12", network.strip_suffix('0').unwrap());
    let taken = UdpSocket::bind(format!("{second}:0")).unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let error = refused_in_a_line(&["run", "--nodes", "3", "--network", &network, "--learning-port", &port]);
    let expected = format!(
        "error: --learning-port {port}: UDP address {second}:{port} is in use by another process; use"
    );
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn a_results_folder_that_cannot_be_made_is_bad_input() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("file"), "").unwrap();
    for out in ["file", "file/below"] {
        let printed = harness(dir.path(), &["run", "--nodes", "2", "--network", &network(), "--out", out]);
        assert_eq!(printed.code, 2, "{}", printed.err);
        assert!(printed.err.starts_with(&format!("error: --out {out}: ")), "{}", printed.err);
        assert!(printed.err.contains("name a folder that can be written"), "{}", printed.err);
    }
}

#[test]
fn incomplete_data_is_found_before_anything_starts() {
    let dir = tempfile::tempdir().unwrap();
    let batches = dir.path().join("cifar-10-batches-bin");
    fs::create_dir(&batches).unwrap();
    fs::write(batches.join("data_batch_1.bin"), "short").unwrap();
    let network = network();
    let words = ["run", "--nodes", "2", "--network", &network, "--data", "."];
    let printed = harness(dir.path(), &words);
    assert_eq!(printed.code, 2, "{}", printed.err);
    assert!(
        printed.err.starts_with("error: --data ") && printed.err.contains("data_batch_1.bin"),
        "{}",
        printed.err
    );
    assert!(!dir.path().join("results").exists());
}

#[test]
fn help_names_every_option_with_its_default() {
    let dir = tempfile::tempdir().unwrap();
    let help = harness(dir.path(), &["run", "--help"]);
    assert_eq!(help.code, 0);
    // Collapse white space, because the help is wrapped to the terminal width.
    let text = help.out.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in [
        "--backend <BACKEND>",
        "[default: 10; on",
        "[default: 120s, or",
        "[default: 1250-2000ms, longer above 100 nodes and with a slow --link]",
        "[default: 0.4 of the shortest election timeout, 0.25 with chitchat, at most 2s]",
        "[default: 127.0.0.0;",
        "[default: results/run]",
        "half of its workers, rounded up",
        "--partition <iid|dirichlet:ALPHA>",
        "--dedicated-aggregator",
        "[default: digest; inline for",
        "majority]",
        "Backend raft-subset:",
        "Backend gossip:",
        "Replication:",
        "Workload federated:",
        "Output:",
    ] {
        assert!(text.contains(expected), "{expected} in {}", help.out);
    }
    let top = harness(dir.path(), &["--help"]);
    assert!(
        top.out.contains("Exit codes: 0 done, 1 failed, 2 bad input, 3 too few nodes left"),
        "{}",
        top.out
    );
    assert!(!top.out.contains("  node "), "the node command is internal: {}", top.out);
    for words in [
        &["data", "--help"][..],
        &["data", "fetch", "--help"],
        &["data", "status", "--help"],
        &["completions", "--help"],
    ] {
        let printed = harness(dir.path(), words);
        assert_eq!(printed.code, 0);
        assert!(printed.out.contains("Usage: harness"), "{}", printed.out);
    }
    assert!(harness(dir.path(), &["--version"]).out.starts_with("harness "));
}

/// Returns the output of `words --help`, for a terminal of the given width or for a pipe.
fn long_help(words: &str, columns: Option<&str>) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    command.args(words.split(' ')).arg("--help").stdin(Stdio::null());
    command.env_remove("COLUMNS").envs(columns.map(|columns| ("COLUMNS", columns)));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn long_help_shows_one_workload_in_at_most_350_lines() {
    let markers = ["--lr <", "--fit-time <", "--app <", "--read-ratio <", "--balancer <", "--trials <"];
    for (words, own) in [
        ("run", &["--lr <", "--fit-time <"][..]),
        ("simulate", &["--lr <", "--fit-time <"]),
        ("run --workload flower", &["--app <"]),
        ("run --workload=kv", &["--read-ratio <"]),
        ("run --workload leaderboard", &["--balancer <"]),
        ("leaderboard serve", &["--balancer <"]),
        ("election", &["--trials <"]),
    ] {
        for columns in [Some("80"), None] {
            let help = long_help(words, columns);
            assert!(help.lines().count() <= 350, "{words}: {} lines", help.lines().count());
            let shown: Vec<&str> = markers.into_iter().filter(|marker| help.contains(marker)).collect();
            assert_eq!(shown, own, "{words}");
        }
    }
    assert!(long_help("run --workload leaderboard", None).contains("Number of players [default: 20]"));
}

#[test]
fn an_option_of_another_workload_is_refused() {
    for (workload, option, owners) in [
        ("federated", "--clients", "kv or leaderboard"),
        ("kv", "--rounds", "federated or flower"),
        ("flower", "--lr", "federated"),
        ("leaderboard", "--cluster", "kv"),
    ] {
        let error = refused_in_a_line(&["run", "--workload", workload, option, "3"]);
        let problem = format!("not an option of the workload {workload}");
        assert_eq!(error, format!("error: {option}: {problem}; leave it out, or use --workload {owners}\n"));
    }
}

#[test]
fn short_help_fits_in_45_lines_of_80_columns() {
    for command in ["run", "simulate", "election", "leaderboard serve"] {
        // Also test in a terminal of 110 columns. In one of 80 columns, clap would wrap an overlong line, and
        // the test would not notice it.
        for columns in ["80", "110"] {
            let output = Command::new(env!("CARGO_BIN_EXE_harness"))
                .args(command.split(' '))
                .arg("-h")
                .env("COLUMNS", columns)
                .stdin(Stdio::null())
                .output()
                .unwrap();
            let help = String::from_utf8(output.stdout).unwrap();
            assert!(help.lines().count() <= 45, "{help}");
            assert!(help.lines().all(|line| line.chars().count() <= 80), "{help}");
            assert!(help.contains("--backend <BACKEND>") && help.contains("Examples:"), "{help}");
            assert!(help.contains(&format!("`harness {command} --help`")), "{help}");
        }
    }
}

#[test]
fn short_help_has_about_twenty_options_and_long_help_all() {
    let options = |flag: &str| -> Vec<String> {
        let help = harness(Path::new("."), &["run", flag]).out;
        let names = help.lines().filter_map(|line| line.strip_prefix("      --")?.split(' ').next());
        names.map(String::from).collect()
    };
    let short = options("-h");
    assert!((18..=22).contains(&short.len()), "{short:?}");

    let long = options("--help");
    let trial = harness::cli::RunArgs::from_arguments(&[], Path::new("")).unwrap().to_trial(1).unwrap();
    for option in short.iter().map(String::as_str).chain(trial.options().iter().map(|(name, _)| *name)) {
        assert!(long.iter().any(|listed| listed == option), "{option}");
    }
}

#[test]
fn completions_are_printed_for_every_shell() {
    let dir = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let printed = harness(dir.path(), &["completions", shell]);
        assert_eq!(printed.code, 0);
        assert!(printed.out.contains("dirichlet") || printed.out.contains("partition"), "{shell}");
    }
    assert!(refused(&["completions", "csh"]).contains("possible values"));
}

#[test]
fn a_download_that_fails_leaves_nothing() {
    let unreachable = "http://127.0.0.1:1/archive.tar.gz";
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &["data", "fetch", "data", "--url", unreachable]);
    assert_eq!(printed.code, 1, "{}", printed.err);
    assert!(printed.err.contains(&format!("cannot download {unreachable}")), "{}", printed.err);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    assert!(refused_in_a_line(&["data", "fetch", "data", "--url", "ftp://x/y"]).contains("--url ftp://x/y"));
    assert!(
        refused_in_a_line(&["data", "fetch", "data", "--url", unreachable, "--sha256", "12"])
            .contains("--sha256 12")
    );
}

#[test]
fn a_node_without_a_controller_sends_hello_and_exits() {
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &["node"]);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert!(printed.out.starts_with("{\"type\":\"hello\",\"version\":4,"), "{}", printed.out);
}

#[test]
fn an_unknown_key_of_a_link_is_named_with_its_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("mine.toml");
    fs::write(&file, "delay_ms = 1\ndelai_ms = 2\n").unwrap();
    let error = refused_in_a_line(&["run", "--link", file.to_str().unwrap()]);
    assert!(error.contains("mine.toml: line 2: unknown field `delai_ms`, expected one of"), "{error}");
}

#[test]
fn the_trainers_of_a_flower_run_can_start_the_daemon_from_this_executable() {
    use std::os::unix::process::CommandExt as _;
    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    let output =
        command.arg0(controller::workload::flower::DAEMON_NAME).args(["serve", "--help"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("--trainer"), "{output:?}");
}

/// Returns the help of `words` and of all their subcommands.
fn all_help(command: &clap::Command, words: &str) -> String {
    let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    let nested =
        subcommands.map(|subcommand| all_help(subcommand, &format!("{words} {}", subcommand.get_name())));
    let words: Vec<&str> = words.split_whitespace().chain(["--help"]).collect();
    harness(Path::new("."), &words).out + &nested.collect::<String>()
}

#[test]
fn help_names_no_file_of_the_repository_and_its_pages_are_built_in() {
    let mut help = all_help(&<harness::cli::Cli as clap::CommandFactory>::command(), "");
    for workload in ["flower", "kv", "leaderboard"] {
        help += &long_help(&format!("run --workload {workload}"), None);
    }
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    for path in ["docs/", "scripts/", "python/", "examples/", "README"] {
        assert!(!help.contains(path), "the help names {path}");
    }

    let empty = tempfile::tempdir().unwrap();
    let pages: Vec<&str> =
        help.split("`harness docs ").skip(1).filter_map(|rest| rest.split('`').next()).collect();
    assert!(pages.len() >= 5, "{pages:?}");
    for page in pages {
        assert!(harness(empty.path(), &["docs", page]).out.starts_with("# "), "{page}");
    }
}

#[test]
fn flower_defaults_to_the_python_of_the_environment_of_the_program() {
    let environment = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let bin = environment.path().canonicalize().unwrap().join("bin");
    fs::create_dir(&bin).unwrap();
    fs::write(environment.path().join("pyvenv.cfg"), "").unwrap();
    fs::hard_link(env!("CARGO_BIN_EXE_harness"), bin.join("harness")).unwrap();

    for (options, python) in [(&[][..], bin.join("python3")), (&["--python", "other"], "other".into())] {
        let mut command = Command::new(bin.join("harness"));
        command
            .args(["run", "--workload", "flower"])
            .args(options)
            .current_dir(&environment)
            .env("PATH", &bin);
        let error = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(
            error.contains(&format!("--python {}: there is no such program", python.display())),
            "{error}"
        );
    }
}

#[test]
fn an_unknown_system_is_not_installed() {
    assert!(refused(&["install", "etcd", "zookeeper"]).contains("possible values: etcd"));
}

#[test]
fn an_installation_does_not_replace_the_users_folder() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("pysyncobj/setup.py");
    fs::create_dir(dir.path().join("pysyncobj")).unwrap();
    fs::write(&source, "mine").unwrap();

    let mut command = Command::new(env!("CARGO_BIN_EXE_harness"));
    command.args(["install", "pysyncobj"]).env("HARNESS_ENTRANTS", dir.path()).env("PIP_NO_INDEX", "1");
    let output = command.output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && error.contains("not made by this installer"), "{error}");
    assert!(source.exists());
}

#[test]
fn a_cluster_file_does_not_replace_the_users_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("cluster.toml");
    fs::write(&file, "mine").unwrap();

    let words = format!("run --workload kv --cluster cluster.toml --network {}", crate::network());
    let printed = harness(dir.path(), &Vec::from_iter(words.split(' ')));
    assert!(
        printed.code == 2 && printed.err.contains("it exists, and is no cluster file"),
        "{}",
        printed.err
    );
    assert_eq!(fs::read_to_string(file).unwrap(), "mine");
}
