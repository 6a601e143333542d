//! Options of `harness experiment`, and the `harness run` options that an experiment file can set.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Args, CommandFactory as _, Parser as _, Subcommand};
use schema::exit::Usage;

use super::{Cli, Command, Part, RunArgs};

/// The subcommands of `harness experiment`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum ExperimentCommand {
    /// Run or resume an experiment.
    ///
    /// An experiment runs several combinations of settings and repeats each of them; each of these runs is a
    /// trial. Trials run one after another, and every combination runs once before any is repeated. Results
    /// are saved after each trial. To resume after an interruption, run this command with the results folder.
    Run(ExperimentRunArgs),
    /// Merge the results of an experiment that was split across machines with `run --part`.
    ///
    /// All parts must come from the same experiment and the same build. The report of the merged folder shows
    /// which machine ran which part. Missing trials can be run afterwards.
    Merge(ExperimentMergeArgs),
    /// List the built-in experiments with trial counts and estimated times.
    List,
    /// Show an experiment, its combinations of settings, and the command of each trial.
    Show(ExperimentShowArgs),
}

/// Options of `harness experiment run`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ExperimentRunArgs {
    /// The experiment to run.
    #[command(flatten)]
    pub which: ExperimentShowArgs,
    /// Resume the interrupted experiment in this results folder by running its missing trials.
    #[arg(long, value_name = "DIR", conflicts_with = "out")]
    pub resume: Option<PathBuf>,
    /// Write the results to DIR/EXPERIMENT/TIME-HOST.
    #[arg(long, value_name = "DIR", default_value = "results")]
    pub out: PathBuf,
    /// Split the repetitions into N parts and run only part K, for example 3/8. Run the other parts on other
    /// machines and combine them with `harness experiment merge`.
    #[arg(long, value_name = "K/N", conflicts_with = "resume")]
    pub part: Option<Part>,
    /// Run the experiment even if it has more than 500 trials or is estimated to take more than four hours.
    #[arg(long)]
    pub yes: bool,
    /// Hide progress; still print warnings.
    #[arg(long)]
    pub quiet: bool,
}

/// Options of `harness experiment merge`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ExperimentMergeArgs {
    /// Results folders to merge, one from each `harness experiment run --part`.
    #[arg(value_name = "DIR", required = true, num_args = 2..)]
    pub dirs: Vec<PathBuf>,
    /// Write the merged results to DIR/EXPERIMENT/TIME-HOST.
    #[arg(long, value_name = "DIR", default_value = "results")]
    pub out: PathBuf,
}

/// Selects an experiment and overrides its settings.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ExperimentShowArgs {
    /// A built-in experiment (see `harness experiment list`), a TOML file that defines an experiment, or the
    /// results folder of an experiment that was already started.
    #[arg(value_name = "NAME|FILE.toml|DIR")]
    pub source: String,
    /// Override a `harness run` option in all trials, for example rounds=3. With several values, as in
    /// nodes=5,10, the experiment is run with each value. Repeatable.
    #[arg(long, value_name = "OPTION=VALUE[,VALUE]")]
    pub set: Vec<String>,
    /// Override the number of repetitions of each combination of settings.
    #[arg(long, value_name = "N")]
    pub repetitions: Option<u64>,
}

/// How often an option may be given on a command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arity {
    /// The option takes no value.
    Flag,
    /// The option takes a value and may be given once.
    Once,
    /// The option takes a value and may be given several times.
    Repeatable,
}

/// An option that an experiment file can set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunOption {
    /// The option's long name, without the leading dashes.
    pub name: String,
    pub arity: Arity,
    /// Whether the option configures the store, the placement or the network. Trials that differ only in such
    /// options get the same seed, so that they are compared on the same data and faults.
    pub is_store_or_network: bool,
}

#[must_use]
pub fn run_options() -> Vec<RunOption> {
    let command = Cli::command();
    let run = command.find_subcommand("run");
    let arguments = run.into_iter().flat_map(clap::Command::get_arguments);
    let known = arguments.filter_map(|argument| {
        let arity = match argument.get_action() {
            ArgAction::SetTrue => Arity::Flag,
            ArgAction::Append => Arity::Repeatable,
            ArgAction::Set => Arity::Once,
            _ => return None,
        };
        let heading = argument.get_help_heading().unwrap_or_default();
        let is_store_or_network =
            ["Replication", "Placement"].contains(&heading) || heading.starts_with("Backend ");
        Some(RunOption { name: argument.get_long()?.to_owned(), arity, is_store_or_network })
    });
    known.collect()
}

impl RunArgs {
    /// Parses the arguments of `harness run`. Relative paths are resolved against `folder`.
    ///
    /// # Errors
    /// Returns a one-line message if the arguments are invalid.
    pub fn from_arguments(words: &[String], folder: &Path) -> Result<Self, Usage> {
        let all = ["harness", "run"].map(str::to_owned).into_iter().chain(words.iter().cloned());
        let in_a_line = |error: clap::Error| {
            let text = error.to_string();
            let first = text.split("\n\n").next().unwrap_or_default();
            Usage(first.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" "))
        };
        match Cli::try_parse_from(all).map_err(in_a_line)?.command {
            Command::Run(args) => args.relative_to(folder).with_hosts(),
            _ => Err(Usage("not a command line of `harness run`".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_options_have_an_arity_and_a_category() {
        let options = run_options();
        let of = |name: &str| options.iter().find(|known| known.name == name).cloned().unwrap();
        assert_eq!((of("backend").arity, of("backend").is_store_or_network), (Arity::Once, true));
        assert_eq!((of("replicas").arity, of("replicas").is_store_or_network), (Arity::Once, true));
        assert_eq!((of("fault").arity, of("fault").is_store_or_network), (Arity::Repeatable, false));
        assert_eq!((of("resend").arity, of("resend").is_store_or_network), (Arity::Flag, false));
        assert!(options.iter().all(|known| known.name != "help"));
    }

    #[test]
    fn parse_errors_fit_on_one_line() {
        let error = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            RunArgs::from_arguments(&words, Path::new("")).unwrap_err().to_string()
        };
        assert!(error(&["--nodes=x"]).starts_with("invalid value 'x' for '--nodes <N>'"));
        assert!(!error(&["--backend=paxos"]).contains('\n'));
    }
}
