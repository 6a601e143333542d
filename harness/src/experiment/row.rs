//! Builds a row of trials.csv: a trial's settings, outcome and summary metrics.

use std::collections::{BTreeMap, BTreeSet};

use runner::record::{AnySummary, Outcome};
use runner::workload::full_summary;
use schema::plan::Trial;
use schema::results::{figures_of, plain};

use super::cells::Scheduled;
use crate::cli::options::Options;

/// The first columns of trials.csv: the trial number and the settings that all workloads have.
/// Workload-specific settings follow them.
const COMMON: [&str; 6] = ["trial", "backend", "payload", "nodes", "link", "fault"];
/// Columns that identify the repetition and give its outcome.
const END: [&str; 7] = ["repetition", "seed", "started_utc", "outcome", "valid", "reason", "repeat"];
/// Fields of a run's summary that are not copied to trials.csv, because the experiment records them
/// elsewhere.
const ELSEWHERE: [&str; 6] = ["exit_code", "message", "results", "rounds", "rounds_before", "workload"];

/// Returns the columns of trials.csv that hold the settings of `trial`'s workload, as pairs of column name
/// and command-line option.
#[must_use]
pub(crate) fn factors(trial: &Trial) -> Vec<(&'static str, &'static str)> {
    let factors = trial.plan.workload.settings().factors(trial);
    factors.into_iter().map(|factor| (factor.column, factor.option)).collect()
}

/// Returns the header of an experiment's trials.csv. `trial` is any trial of the experiment, and determines
/// the workload's columns. Each option in `varied` also gets a column.
#[must_use]
pub(crate) fn columns(trial: &Trial, varied: &[&str]) -> Vec<String> {
    let factors = factors(trial);
    let shown = |option: &str| factors.iter().any(|(_, shown)| *shown == option);
    let own = factors.iter().map(|(column, _)| (*column).to_owned());
    let further = varied.iter().filter(|option| !shown(option)).map(|option| column_of(option));
    let figures = flat(full_summary(&trial.plan.workload).json()).into_keys();
    let columns = COMMON.map(str::to_owned).into_iter().chain(own).chain(further);
    let mut seen = BTreeSet::new();
    columns
        .chain(END.map(str::to_owned))
        .chain(figures)
        .filter(|column| seen.insert(column.clone()))
        .collect()
}

fn column_of(option: &str) -> String {
    option.replace('-', "_")
}

/// The result of a trial: a summary, or the reason why it could not run.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) started_utc: String,
    pub(crate) summary: Result<Box<dyn AnySummary>, String>,
}

impl Ended {
    #[must_use]
    pub(crate) fn outcome(&self) -> Outcome {
        self.summary.as_ref().map_or(Outcome::Failed, |summary| summary.run().outcome)
    }

    /// Returns whether the trial's measurements are valid.
    fn valid(&self) -> bool {
        self.summary.as_ref().is_ok_and(|summary| summary.valid())
    }

    #[must_use]
    pub(crate) fn reason(&self) -> &str {
        match self.summary.as_ref().map(|summary| summary.run()) {
            Ok(run) if run.outcome == Outcome::Completed => "",
            Ok(run) => &run.message,
            Err(reason) => reason,
        }
    }
}

/// Returns the values of [`columns`] for one trial.
#[must_use]
pub(crate) fn values(
    columns: &[String],
    scheduled: &Scheduled,
    cell: &Options,
    trial: &Trial,
    ended: &Ended,
) -> Vec<String> {
    let plan = &trial.plan;
    let mut row = ended.summary.as_ref().map(|summary| flat(summary.json())).unwrap_or_default();
    row.extend(cell.iter().map(|(option, level)| (column_of(option), level.to_string())));
    let factors = plan.workload.settings().factors(trial);
    row.extend(factors.into_iter().map(|factor| (factor.column.to_owned(), factor.value)));
    let faults: Vec<String> = trial.faults.iter().map(ToString::to_string).collect();
    let payload = plan.system().map_or_else(|| plan.backend.common.payload.to_string(), |_| String::new());
    row.extend(
        [
            ("trial", scheduled.trial.to_string()),
            ("backend", plan.server()),
            ("payload", payload),
            ("nodes", plan.initial_members.to_string()),
            ("fault", faults.join("; ")),
            ("repetition", scheduled.repetition.to_string()),
            ("seed", scheduled.seed.to_string()),
            ("started_utc", ended.started_utc.clone()),
            ("outcome", plain(&serde_json::json!(ended.outcome()))),
            ("valid", ended.valid().to_string()),
            ("reason", ended.reason().to_owned()),
            ("repeat", trial.command()),
        ]
        .map(|(column, value)| (column.to_owned(), value)),
    );
    columns.iter().map(|column| row.remove(column).unwrap_or_default()).collect()
}

/// Flattens a summary, joining nested field names with `_`.
fn flat(summary: anyhow::Result<Vec<u8>>) -> BTreeMap<String, String> {
    // A summary is plain data, so serializing it cannot fail.
    let summary = summary.ok().and_then(|text| serde_json::from_slice(&text).ok());
    let mut summary: serde_json::Value = summary.unwrap_or_default();
    if let Some(fields) = summary.as_object_mut() {
        fields.retain(|name, _| !ELSEWHERE.contains(&name.as_str()));
    }
    figures_of(&summary)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use runner::record::{RunSummary, Summary};

    use super::*;
    use crate::cli::RunArgs;

    /// Returns the columns for the given options and checks that they are unique.
    fn columns_of(words: &[&str], varied: &[&str]) -> String {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        let trial = RunArgs::from_arguments(&words, Path::new("")).unwrap().to_trial(0).unwrap();
        let columns = columns(&trial, varied);
        assert_eq!(columns.iter().collect::<BTreeSet<_>>().len(), columns.len(), "{columns:?}");
        format!("{},", columns.join(","))
    }

    #[test]
    fn columns_are_fixed_whatever_a_summary_has() {
        let columns = columns_of(&[], &["backend", "nodes", "voter-grace"]);
        let what = "trial,backend,payload,nodes,link,fault,profile,workers,parameter_bytes,rounds_planned,voter_grace";
        assert!(columns.starts_with(&format!("{what},{}", END.join(","))), "{columns}");
        for name in [
            "put_ns_median",
            "failovers_count",
            "failovers_median_ns_agreed",
            "traffic_valid",
            "checkpoint_replicas",
        ] {
            assert!(columns.contains(&format!(",{name},")), "{name} in {columns}");
        }
    }

    #[test]
    fn a_key_value_experiment_has_columns_of_its_own() {
        let columns = columns_of(&["--workload=kv"], &["keys", "rate", "value-size"]);
        let what = "trial,backend,payload,nodes,link,fault,durability,clients,entries,value_bytes,read_ratio,rate,keys";
        assert!(columns.starts_with(&format!("{what},{}", END.join(","))), "{columns}");
        for name in ["writes_per_s", "write_latency_p99_ns", "checks_linear"] {
            assert!(columns.contains(&format!(",{name},")), "{name} in {columns}");
        }
    }

    #[test]
    fn a_trial_that_could_not_be_run_is_a_row_with_its_reason() {
        let ended = Ended { started_utc: "now".into(), summary: Err("no network".into()) };
        assert_eq!((ended.outcome(), ended.valid(), ended.reason()), (Outcome::Failed, false, "no network"));
        let run =
            RunSummary { outcome: Outcome::Completed, message: "all done".into(), ..RunSummary::default() };
        let summary = Summary { run, ..Summary::default() };
        let summary: Result<Box<dyn AnySummary>, String> = Ok(Box::new(summary));
        assert_eq!(Ended { started_utc: "now".into(), summary }.reason(), "");
    }
}
