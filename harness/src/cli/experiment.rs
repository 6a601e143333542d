//! Options of `harness experiment`, and the `harness run` options that an experiment file can set.

use std::path::{Path, PathBuf};

use clap::{Args, FromArgMatches as _, Subcommand};
use schema::exit::Usage;

use super::{Part, RunArgs};

/// The subcommands of `harness experiment`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub enum ExperimentCommand {
    /// Run or resume an experiment.
    ///
    /// An experiment runs several stores in several settings, and repeats each combination with several seeds.
    /// Each of these runs is a trial. Results are saved after each trial. To resume after an interruption, run
    /// this command with the results folder. `harness docs results` describes the file format.
    Run(ExperimentRunArgs),
    /// Merge the results of an experiment that was split across machines with `run --part`.
    ///
    /// All parts must come from the same experiment and the same build. The report of the merged folder shows
    /// which machine ran which part. Missing trials can be run afterwards.
    Merge(ExperimentMergeArgs),
    /// List the built-in experiments.
    List,
    /// Print an experiment as a file that you can edit, with its duration and commands.
    Show(ExperimentShowArgs),
}

/// Options of `harness experiment run`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct ExperimentRunArgs {
    /// The experiment to run.
    #[command(flatten)]
    pub which: ExperimentShowArgs,
    /// Write the results to DIR/EXPERIMENT/TIME-HOST.
    #[arg(long, value_name = "DIR", default_value = "results")]
    pub out: PathBuf,
    /// Split the repetitions into N parts and run only part K, for example 3/8. Run the other parts on other
    /// machines and combine them with `harness experiment merge`.
    #[arg(long, value_name = "K/N")]
    pub part: Option<Part>,
    /// Run the experiment even if it has more than 1000 real trials or may take more than four hours.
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
    /// nodes=5,10, the experiment is run with each value. backend=raft,gossip replaces the stores. Repeatable.
    #[arg(long, value_name = "OPTION=VALUE[,VALUE]")]
    pub set: Vec<String>,
    /// Run only this setting, such as LAN. Repeatable.
    #[arg(long, value_name = "SETTING")]
    pub only: Vec<String>,
    /// Override the number of trials of each store in each setting.
    #[arg(long, value_name = "N")]
    pub repetitions: Option<u64>,
    /// Override the seed of the first repetition. Each further one adds 1.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..1 << 53))]
    pub seed: Option<u64>,
    /// Use the programs, hosts and files that the results folder names.
    #[arg(long)]
    pub trust: bool,
}

/// Returns the long names of the options of `harness run`, without the dashes.
#[must_use]
pub fn run_options() -> Vec<String> {
    run_command().get_arguments().filter_map(clap::Arg::get_long).map(str::to_owned).collect()
}

/// Returns the parser of the arguments of `harness run`.
pub(super) fn run_command() -> clap::Command {
    RunArgs::augment_args(clap::Command::new("run")).no_binary_name(true).disable_help_flag(true)
}

impl RunArgs {
    /// Parses the arguments of `harness run`. Relative paths are resolved against `folder`.
    ///
    /// # Errors
    /// Returns a one-line message if the arguments are invalid.
    pub fn from_arguments(words: &[String], folder: &Path) -> Result<Self, Usage> {
        let args = run_command().try_get_matches_from(words).and_then(|it| Self::from_arg_matches(&it));
        args.map_err(|error| Usage(in_one_line(&error)))?.relative_to(folder).with_hosts()
    }
}

/// Returns the first paragraph of `error`, without the usage.
pub(super) fn in_one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let first = text.split("\n\n").next().unwrap_or_default();
    first.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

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
