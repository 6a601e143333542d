//! Turns a table of options into a run. The table goes through the parser of `harness run`, so an experiment
//! has the same options as the command line, with the same checks.

use std::path::Path;

use schema::exit::Usage;
use schema::experiment::{Options, values_of};
use schema::link;
use schema::plan::Trial;
use toml::Value;

use crate::cli::{RunArgs, run_options};

/// Options that an experiment cannot set, with the reason.
const RESERVED: [(&str, &str); 7] = [
    ("seed", "each trial's seed follows from the experiment's `seed`"),
    ("out", "it is an option of `harness experiment run`"),
    ("json", "trials print nothing"),
    ("quiet", "trials print nothing"),
    ("resume", "each trial is a new run"),
    ("plan", "each trial is a new run"),
    ("store", "each trial has stores of its own"),
];

/// The run that a table of options describes.
#[derive(Debug)]
pub(crate) struct Validated {
    /// Its seed is a placeholder.
    pub(crate) trial: Trial,
    /// The command line of `harness run`.
    pub(crate) arguments: Vec<String>,
    /// What was left out of the input files.
    pub(crate) warnings: Vec<String>,
}

/// Validates `options` as `harness run` would in the working directory `folder`.
pub(crate) fn validate(options: &Options, folder: &Path) -> Result<Validated, Usage> {
    if let Some((option, reason)) = RESERVED.iter().find(|(option, _)| options.contains_key(*option)) {
        return Err(Usage(format!("{option}: not allowed in an experiment, because {reason}; leave it out")));
    }

    let mut options = options.clone();
    link::fold_keys(&mut options, folder)?;
    let arguments = arguments(&options);
    let args =
        RunArgs::from_arguments(&arguments, folder).map_err(|error| misspelled(&options).unwrap_or(error))?;
    Ok(Validated { trial: args.to_trial(0)?, arguments, warnings: args.warnings })
}

/// Returns an error that suggests the nearest name, if one of `options` does not exist.
pub(super) fn misspelled(options: &Options) -> Option<Usage> {
    let known = [run_options(), link::keys()].concat();
    let unknown = options.keys().find(|option| !known.contains(option))?;
    let nearest = known.iter().min_by_key(|known| strsim::damerau_levenshtein(unknown, known))?;
    Some(Usage(format!("{unknown}: unknown option of `harness run`; did you mean {nearest}?")))
}

/// Returns `options` as command-line arguments.
fn arguments(options: &Options) -> Vec<String> {
    let of_option = |(name, value): (&String, &Value)| match value {
        Value::Boolean(true) => vec![format!("--{name}")],
        Value::Boolean(false) => Vec::new(),
        // With `=`, a value that begins with a dash is not mistaken for an option.
        value => values_of(value).iter().map(|value| format!("--{name}={value}")).collect(),
    };
    options.iter().flat_map(of_option).collect()
}

/// Parses the comma-separated values of `--set` or `--vary`. A comma can also be part of a single value.
pub(crate) fn parse_values(option: &str, text: &str) -> Vec<Value> {
    let is_single = match option {
        "fault" | "member" | "suitability" | "hosts" | "launcher" | "run-config" => true,
        "fit-time" => text.starts_with("per-node:"),
        "link" => link::load(text).is_ok(),
        _ => false,
    };
    let typed = |text: &str| text.parse().map_or_else(|_| text.into(), Value::Boolean);
    if is_single { vec![typed(text)] } else { text.split(',').map(typed).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_lists_become_arguments() {
        let options = "fault = ['a', 'b']\nlr = 0.5\nno-reuse = true\nstateless = false".parse().unwrap();
        assert_eq!(arguments(&options), ["--fault=a", "--fault=b", "--lr=0.5", "--no-reuse"]);
    }

    #[test]
    fn several_values_may_be_set_and_a_comma_may_be_part_of_one() {
        assert_eq!(parse_values("nodes", "5,10"), ["5".into(), "10".into()]);
        assert_eq!(parse_values("no-reuse", "true,false"), [true.into(), false.into()]);
        assert_eq!(parse_values("link", "lan,wifi-pi3").len(), 2);
        assert_eq!(parse_values("link", "delay_ms=5,loss=0.01").len(), 1);
        assert_eq!(parse_values("fault", "kill@aggregator,round:2").len(), 1);
    }
}
