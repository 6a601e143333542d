//! Options of `harness compare`.

use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use schema::experiment::{Options, Store};
use schema::shell;
use toml::Value;

use super::RunArgs;
use super::experiment::{in_one_line, run_command};

/// Options of `harness compare`.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct CompareArgs {
    /// A backend, or in quotes a backend with options of its own: 'raft-subset --voters 5'. `run --help` lists the
    /// backends.
    #[arg(value_name = "STORE", value_parser = parse_store, default_values = ["raft", "gossip", "chitchat"])]
    pub(crate) stores: Vec<Store>,
    /// Run in virtual time, which suits long rounds, many nodes and any link.
    #[arg(long, conflicts_with = "placement")]
    pub(crate) simulate: bool,
    /// Write checkpoints as large as this file or folder. All of their bytes change in each round.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["parameter-bytes", "app"])]
    pub(crate) model: Option<PathBuf>,
    /// Runs of each store [default: 6; 10 in a simulation].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1000))]
    pub(crate) repetitions: Option<u64>,
    /// Repeat the comparison with each value of an option of `run` or of a key of --link, as in nodes=10,30,100 or
    /// delay_ms=1,10,100. Repeatable: every combination is run.
    #[arg(long, value_name = "OPTION=V,V")]
    pub(crate) vary: Vec<String>,
    #[command(flatten)]
    pub(crate) run: GivenRun,
}

/// The options of `harness run`, both parsed and as the user wrote them.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GivenRun {
    pub(crate) parsed: RunArgs,
    /// Without the defaults.
    pub(crate) options: Options,
}

impl Args for GivenRun {
    fn augment_args(command: Command) -> Command {
        RunArgs::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for GivenRun {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { parsed: RunArgs::from_arg_matches(matches)?, options: given_options(matches) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn given_options(matches: &ArgMatches) -> Options {
    let mut options = Options::new();
    for argument in run_command().get_arguments() {
        let id = argument.get_id().as_str();
        if matches.value_source(id) != Some(ValueSource::CommandLine) {
            continue;
        }

        let texts = matches.get_raw(id).into_iter().flatten().map(|text| text.to_string_lossy().into_owned());
        let value = match &texts.collect::<Vec<_>>()[..] {
            _ if !argument.get_action().takes_values() => Value::Boolean(true),
            [only] => only.as_str().into(),
            several => several.to_vec().into(),
        };
        options.insert(argument.get_long().unwrap_or(id).into(), value);
    }
    options
}

/// Points to `--vary` if `error` is about a list of values on `words`, a command line of `compare`.
pub(super) fn suggest_scan(mut error: clap::Error, words: &[String]) -> clap::Error {
    let [argument, values] = [ContextKind::InvalidArg, ContextKind::InvalidValue]
        .map(|kind| error.get(kind).map(ToString::to_string).unwrap_or_default());
    let option = argument.strip_prefix("--").and_then(|rest| rest.split(' ').next());

    let is_comparison = words.get(1).is_some_and(|command| command == "compare");
    if let Some(option) = option.filter(|_| is_comparison && values.contains(',') && !values.contains('@')) {
        let tip = format!("to compare at each value, use --vary {option}={values}");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn parse_store(text: &str) -> Result<Store, String> {
    let words = shell::words(text).ok_or("a quote is not closed")?;
    let arguments = std::iter::once("--backend").chain(words.iter().map(String::as_str));
    let matches = run_command().try_get_matches_from(arguments).map_err(|error| in_one_line(&error))?;
    Ok(Store { name: words.join(" "), options: given_options(&matches), ..Store::default() })
}
