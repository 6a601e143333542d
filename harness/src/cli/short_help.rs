//! Short help (`-h`) for commands with many options: the common options, one line each, and examples.
//!
//! Each line must fit in 80 columns, including the default that clap appends. `--help` lists every option
//! with its doc comment.

use schema::shell::program;
use std::fmt::Write as _;

use clap::Arg;

/// The contents of one command's short help.
#[derive(Debug)]
pub(super) struct ShortHelp {
    command: &'static str,
    /// Long name and one-line help of each option that is shown.
    options: &'static [(&'static str, &'static str)],
    /// Arguments of each example.
    examples: &'static [&'static str],
}

const BACKEND: (&str, &str) = ("backend", "raft, gossip, ledger, ...");
const ELECTION_TIMEOUT: (&str, &str) = ("election-timeout", "Election timeout [default: 1000-2000ms]");
const FAULT: (&str, &str) = ("fault", "Inject a fault, such as kill@aggregator,round:2");
const JSON: (&str, &str) = ("json", "Print the summary as JSON");
const LINK: (&str, &str) = ("link", "Emulate links: lan, wifi-pi3, delay_ms=25, ...");
const OUT: (&str, &str) = ("out", "Where to write results");
const PLACEMENT: (&str, &str) = ("placement", "process, netns, ssh, ...");
const ROUNDS: (&str, &str) = ("rounds", "Number of federated rounds");
const SEED: (&str, &str) = ("seed", "Seed for all random choices [default: random]");

pub(super) static RUN: ShortHelp = ShortHelp {
    command: "run",
    options: &[
        ("nodes", "Number of nodes [default: 10]"),
        ROUNDS,
        SEED,
        ("workload", "federated, flower, kv, ..."),
        ("resume", "Resume a run that used --durability disk"),
        BACKEND,
        ELECTION_TIMEOUT,
        ("durability", "Store in memory or on disk [default: memory]"),
        ("engine", "builtin, torch or none"),
        ("parameter-bytes", "Model size with --engine none, such as 45MB"),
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

pub(super) static SIMULATE: ShortHelp = ShortHelp {
    command: "simulate",
    options: &[
        ("nodes", "Number of nodes, up to 2000 [default: 10]"),
        ROUNDS,
        SEED,
        BACKEND,
        ELECTION_TIMEOUT,
        ("parameter-bytes", "Model size, such as 45MB [default: 248024]"),
        ("fit-time", "Training time, or a distribution"),
        ("fraction-train", "Share of workers per round"),
        LINK,
        ("topology", "Network layout: mesh, chain, regions or a file"),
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

pub(super) static ELECTION: ShortHelp = ShortHelp {
    command: "election",
    options: &[
        ("nodes", "Number of nodes [default: 5]"),
        ("trials", "Number of elections"),
        ("fault", "kill, stop or partition"),
        SEED,
        BACKEND,
        ELECTION_TIMEOUT,
        ("heartbeat", "Heartbeat interval [default: 100ms]"),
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

pub(super) static LEADERBOARD: ShortHelp = ShortHelp {
    command: "leaderboard serve",
    options: &[
        ("nodes", "Number of nodes [default: 3]"),
        BACKEND,
        ("duration", "How long to serve [default: one day]"),
        ("balancer", "haproxy or none [default: haproxy if installed]"),
        ("fault", "Inject a fault, such as kill@aggregator,time:30s"),
        OUT,
    ],
    examples: &["--nodes 5", "--balancer none --fault kill@aggregator,time:30s"],
};

impl ShortHelp {
    /// If `argument` is listed in `self.options`, sets its one-line help for `-h` and keeps its full text for
    /// `--help`. Otherwise hides the argument from `-h`.
    pub(super) fn apply(&self, argument: Arg) -> Arg {
        let Some(&(_, line)) = self.options.iter().find(|(name, _)| argument.get_long() == Some(*name))
        else {
            return argument.hide_short_help(true);
        };
        let full = argument.get_long_help().or(argument.get_help());
        let mut full = full.map(ToString::to_string).unwrap_or_default();
        // List the option's possible values in the `--help` text by hand. clap's own list does not fit on a
        // line of `-h`, and clap cannot hide the list from `-h` while showing it in `--help`.
        let values = argument.get_possible_values();
        if argument.get_action().takes_values() && !values.is_empty() {
            full.push_str("\n\nPossible values:");
            for value in values.iter().filter(|value| !value.is_hide_set()) {
                let _ = write!(full, "\n- {}", value.get_name());
                if let Some(help) = value.get_help() {
                    let _ = write!(full, ": {help}");
                }
            }
        }
        let hide_values = argument.get_action().takes_values();
        argument.help(line).long_help(full).hide_possible_values(hide_values)
    }

    /// Returns the list of examples that is printed at the end of `--help`.
    pub(super) fn examples(&self) -> String {
        let mut text = String::from("Examples:");
        for arguments in self.examples {
            let _ = write!(text, "\n  {} {} {arguments}", program(), self.command);
        }
        text
    }

    /// Returns the text that is printed at the end of `-h`: the examples and a pointer to `--help`.
    pub(super) fn footer(&self) -> String {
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
        for help in [&RUN, &SIMULATE, &ELECTION, &LEADERBOARD] {
            let command =
                help.command.split(' ').fold(&root, |parent, name| parent.find_subcommand(name).unwrap());
            for (name, _) in help.options {
                let exists = command.get_arguments().any(|argument| argument.get_long() == Some(*name));
                assert!(exists, "{} has no --{name}", help.command);
            }
            for arguments in help.examples {
                let line = format!("harness {} {arguments}", help.command);
                assert!(Cli::command().try_get_matches_from(line.split(' ')).is_ok(), "{line}");
            }
        }
    }
}
