//! The help of the commands that start a cluster.
//!
//! `--help` lists the options that the command and the chosen workload use. `-h` lists the common ones, each in a
//! line of at most 80 columns.

use std::fmt::Write as _;

use clap::builder::PossibleValue;
use clap::{Arg, Command, ValueEnum as _};
use schema::shell::program;

use super::declared::{DEFAULT_PREFIX, OptionGroup as _};
use super::workload::WorkloadArg;

/// What the help of one command shows.
#[derive(Debug)]
struct Help {
    command: &'static str,
    /// Name and summary of each option in `-h`.
    options: &'static [(&'static str, &'static str)],
    /// Options that the command has no use for.
    hidden: &'static [&'static str],
    /// Arguments of each example.
    examples: &'static [&'static str],
}

const HAS_FLOWER: bool = cfg!(feature = "flower");

const UNITS: &str =
    "A time without a unit (ms, s, m, h) is in seconds, but in ms for --election-timeout and --heartbeat.";

const BACKEND: (&str, &str) = ("backend", "gossip, ledger, ...");
const ELECTION_TIMEOUT: (&str, &str) = ("election-timeout", "Detection time");
const FAULT: (&str, &str) = ("fault", "A fault, such as kill@aggregator,round:2");
const JSON: (&str, &str) = ("json", "Print the summary as JSON");
const LINK: (&str, &str) = ("link", "Emulate lan, wifi-pi3, delay_ms=25, ...");
const OUT: (&str, &str) = ("out", "Results folder");
const PLACEMENT: (&str, &str) = ("placement", "netns, ssh, ...");
const ROUNDS: (&str, &str) = ("rounds", "Number of federated rounds");
const SEED: (&str, &str) = ("seed", "Random seed");

static RUN: Help = Help {
    command: "run",
    hidden: &[],
    options: &[
        ("nodes", "Number of nodes"),
        ROUNDS,
        SEED,
        ("workload", if HAS_FLOWER { "flower, kv, ..." } else { "kv, ..." }),
        ("resume", "Resume a run that used --durability disk"),
        BACKEND,
        ELECTION_TIMEOUT,
        ("durability", "Where stores are kept"),
        ("client", "Train your own model, from a Python file"),
        ("parameter-bytes", "With --engine none"),
        ("fit-time", "Least time per round"),
        ("fraction-train", "Share that trains"),
        ("data", "CIFAR-10"),
        ("app", "Folder of the Flower app"),
        ("clients", "Number of clients"),
        ("duration", "Duration of the load"),
        PLACEMENT,
        ("inventory", "Hosts for --placement ssh"),
        LINK,
        FAULT,
        OUT,
        JSON,
    ],
    examples: &[
        "--nodes 5 --rounds 3",
        "--backend gossip --fault kill@aggregator,round:2",
        "--engine none --parameter-bytes 4MB --link delay_ms=25",
    ],
};

static SIMULATE: Help = Help {
    command: "simulate",
    hidden: &[
        "workload",
        "resume",
        "store",
        "placement",
        "inventory",
        "group",
        "hosts",
        "host-program",
        "ssh-config",
        "launcher",
        "network",
        "learning-port",
        "replication-port",
        "capture",
    ],
    options: &[
        ("nodes", "Number of nodes, up to 2000"),
        ROUNDS,
        SEED,
        BACKEND,
        ELECTION_TIMEOUT,
        ("parameter-bytes", "Model size, such as 45MB"),
        ("fit-time", "Training time per round"),
        ("fraction-train", "Share of workers per round"),
        LINK,
        ("topology", "Layout: mesh, chain, regions or a file"),
        ("availability", "Replay a trace of node outages"),
        FAULT,
        OUT,
        JSON,
    ],
    examples: &[
        "--nodes 100",
        "--nodes 50 --backend gossip --fault kill@aggregator,round:2",
        "--link wifi-pi3 --parameter-bytes 4MB --fit-time 30s",
    ],
};

static COMPARE: Help = Help {
    command: "compare",
    hidden: &["backend", "resume", "plan", "trust", "store"],
    options: &[
        ("simulate", "Run in virtual time"),
        ("model", "Take the model's size from this file"),
        ("repetitions", "Runs of each store"),
        ("vary", "Scan an option, such as nodes=10,30"),
        ("app", "Run this Flower app"),
        ("nodes", "Number of nodes"),
        ROUNDS,
        ("fit-time", "Training time"),
        ("fraction-train", "Share of workers per round"),
        ("survive", "Nodes that fail at once"),
        ("durability", "Where stores are kept"),
        LINK,
        ("fault", "A fault instead of the kill"),
        OUT,
    ],
    examples: &[
        "raft gossip chitchat",
        "raft 'raft-subset --voters 5' --simulate --nodes 30",
        "raft gossip --simulate --vary nodes=10,30,100",
        "raft etcd --model model.safetensors",
    ],
};

/// The help of the options of `run` whose default or meaning is different in `compare`.
const COMPARE_HELP: [(&str, &str); 12] = [
    ("python", "The Python interpreter for --client or --app"),
    ("metric", "The metric of a client's or an app's evaluations that counts as its accuracy"),
    ("app", "Run this Flower app, which must train at least --rounds rounds. Implies --workload flower"),
    ("nodes", "Number of nodes [default: 5; 3 with Flower, 10 in a simulation]"),
    ("rounds", "Number of rounds [default: 5; 3 with Flower, 10 with --availability]"),
    ("engine", "What trains the model [default: none; builtin with an option of the data or the training]"),
    ("fit-time", "Training time per round, as for `run` [default: 100ms; 1m in a simulation]"),
    ("link", "Emulate links, as for `run` [default: no limit; rate_mbit_per_s=100 in a simulation]"),
    ("heartbeat", "Time between heartbeats [default: that of raft, for all stores]"),
    ("seed", "Seed of the first repetition [default: 1]"),
    ("out", "Write the results to DIR/compare/TIME-HOST"),
    ("json", "Print the rows of summary.csv as JSON. The table then goes to standard error"),
];

static ELECTION: Help = Help {
    command: "election",
    hidden: &["delivery", "exchange", "compression"],
    options: &[
        ("nodes", "Number of nodes"),
        ("trials", "Number of elections"),
        ("fault", "How the aggregator fails"),
        SEED,
        BACKEND,
        ELECTION_TIMEOUT,
        ("heartbeat", "Time between heartbeats"),
        ("fast-failover", "Detect crashes with a TCP connection"),
        PLACEMENT,
        LINK,
        OUT,
        JSON,
    ],
    examples: &[
        "--trials 20",
        "--election-timeout 150-300ms --heartbeat 30ms",
        "--backend gossip --fault stop",
    ],
};

static LEADERBOARD: Help = Help {
    command: "leaderboard serve",
    hidden: &["workload", "member"],
    options: &[
        ("nodes", "Number of nodes"),
        BACKEND,
        ("duration", "How long to serve"),
        ("balancer", "Load balancer"),
        ("fault", "A fault, such as kill@aggregator,time:30s"),
        OUT,
    ],
    examples: &["--nodes 5", "--balancer none --fault kill@aggregator,time:30s"],
};

/// Arranges the help of `root`'s subcommands for the command line `words`, which may choose a workload.
pub(super) fn arrange(root: Command, words: &[String]) -> Command {
    let workload = chosen_workload(words).unwrap_or_default();
    root.mut_subcommand("run", |run| RUN.apply(show_only(workload, run)))
        .mut_subcommand("simulate", |simulate| SIMULATE.apply(show_only(WorkloadArg::Federated, simulate)))
        .mut_subcommand("compare", |compare| {
            let reword =
                |command: Command, (id, help)| command.mut_arg(id, |it| it.hide(false).long_help(help));
            COMPARE.apply(COMPARE_HELP.into_iter().fold(show_only(workload, compare), reword))
        })
        .mut_subcommand("election", |election| ELECTION.apply(election))
        .mut_subcommand("leaderboard", |leaderboard| {
            leaderboard.mut_subcommand("serve", |serve| {
                LEADERBOARD.apply(show_only(WorkloadArg::Leaderboard, serve))
            })
        })
}

/// Finds the value of `--workload`. clap cannot do that, because it stops parsing at `--help`.
fn chosen_workload(words: &[String]) -> Option<WorkloadArg> {
    let parts = words.iter().flat_map(|word| word.splitn(2, '='));
    let name = parts.skip_while(|part| *part != "--workload").nth(1)?;
    WorkloadArg::from_str(name, false).ok()
}

/// Hides the options of other workloads, and describes shared ones as `workload` does.
fn show_only(workload: WorkloadArg, command: Command) -> Command {
    let own = workload.own_arguments();
    let all = WorkloadArg::arguments();

    command.mut_args(|argument| {
        let is_same = |other: &&Arg| other.get_id() == argument.get_id();
        if let Some(own) = own.iter().find(is_same) {
            let heading = own.get_help_heading().unwrap_or_default().to_owned();
            argument.help(help_text(own)).help_heading(heading)
        } else if all.iter().any(|other| is_same(&other)) {
            argument.hide(true)
        } else {
            argument
        }
    })
}

fn help_text(argument: &Arg) -> String {
    argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default()
}

/// Returns the text of `argument` in `--help`, with its default and its possible values. clap's own layout gives
/// each a paragraph, and cannot hide the values from `-h` alone.
fn long_help(argument: &Arg) -> String {
    let mut text = help_text(argument);
    if let Some(default) = argument.get_default_values().first() {
        // A command's own default replaces that of the workload.
        text.truncate(text.find(DEFAULT_PREFIX).unwrap_or(text.len()));
        text = format!("{} {DEFAULT_PREFIX}{}]", text.trim_end(), default.display());
    }
    if !argument.is_hide_possible_values_set() {
        let mut values = argument.get_possible_values();
        values.retain(|value| !value.is_hide_set());
        for alike in values.chunk_by(|a, b| a.get_help() == b.get_help()) {
            if let Some(help) = alike[0].get_help() {
                let names = Vec::from_iter(alike.iter().map(PossibleValue::get_name));
                let _ = write!(text, "\n- {}: {help}", names.join(", "));
            }
        }
    }
    text
}

/// Returns the default that `long_help` states, if it begins with a plain value, and that of a simulation.
fn plain_default(long_help: &str) -> Option<String> {
    let (_, rest) = long_help.split_once(DEFAULT_PREFIX)?;
    let mut cases = rest.split(']').next()?.split([';', ',']);
    let usual = cases.next().filter(|value| !value.contains(' '))?;
    Some(match cases.find_map(|case| case.strip_suffix(" in a simulation")) {
        Some(simulated) => format!("{usual}; {} simulated", simulated.trim()),
        None => usual.into(),
    })
}

impl Help {
    fn apply(&self, command: Command) -> Command {
        command
            .mut_args(|argument| self.describe(argument))
            .after_help(self.footer())
            .after_long_help(format!("{UNITS}\n\n{}", self.examples()))
    }

    fn describe(&self, argument: Arg) -> Arg {
        let Some(name) = argument.get_long() else { return argument };
        if self.hidden.contains(&name) || (matches!(name, "app" | "python" | "metric") && !HAS_FLOWER) {
            return argument.hide(true);
        }
        let listed = self.options.iter().find(|(listed, _)| *listed == name);

        let full = long_help(&argument);
        let has_value = argument.get_action().takes_values();
        let argument =
            argument.long_help(&full).hide_possible_values(has_value).hide_default_value(has_value);

        let Some(&(_, summary)) = listed else { return argument.hide_short_help(true) };
        match plain_default(&full) {
            Some(default) => argument.help(format!("{summary} {DEFAULT_PREFIX}{default}]")),
            None => argument.help(summary),
        }
    }

    /// Returns the list of examples that is printed at the end of `--help`.
    fn examples(&self) -> String {
        let mut text = String::from("Examples:");
        for arguments in self.examples {
            let _ = write!(text, "\n  {} {} {arguments}", program(), self.command);
        }
        text
    }

    /// Returns the text that is printed at the end of `-h`: the examples and a pointer to `--help`.
    fn footer(&self) -> String {
        format!("{}\n\nSee `{} {} --help` for all options.", self.examples(), program(), self.command)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn listed_options_exist_and_examples_parse() {
        let root = Cli::command();
        for help in [&RUN, &SIMULATE, &COMPARE, &ELECTION, &LEADERBOARD] {
            let command =
                help.command.split(' ').fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            for name in help.options.iter().map(|(name, _)| name).chain(help.hidden) {
                let exists = command.get_arguments().any(|argument| argument.get_long() == Some(*name));
                assert!(exists, "{} has no --{name}", help.command);
            }
            for arguments in help.examples {
                let line = format!("harness {} {arguments}", help.command);
                assert!(
                    Cli::command().try_get_matches_from(schema::shell::words(&line).unwrap()).is_ok(),
                    "{line}"
                );
            }
        }
    }
}
