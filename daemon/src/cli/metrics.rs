//! Writes the metrics and the attendance of a Flower app as CSV, for `get`.
//!
//! A checkpoint's journal has all metrics up to its aggregation. The evaluation of its own round comes later, so
//! that is taken from the job's history. The history alone would not do: it is thinned, and backups lack it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize;
use support::private;

use crate::client::Client;
use crate::jobs::{Attendance, JobName, Metrics, Outcome, Source, Step};
use crate::view::name_of;

const CSV_FILE: &str = "metrics.csv";

/// A line of the journal that has metrics; see `checkpoints.py`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Report {
    round: u64,
    source: Source,
    values: Vec<(String, Option<f64>)>,
}

/// The value of each round, source and metric. `None` stands for NaN or infinity.
type Rows = BTreeMap<(u64, Source, String), Option<f64>>;

/// The attendance of each round and step.
type Steps = BTreeMap<(u64, Step), Attendance>;

/// Adds `metrics.csv` to the downloaded checkpoint of `round` at `path`, if it is that of a Flower app with metrics.
pub(super) async fn add_csv(client: &Client, job: &JobName, round: u64, path: &Path) -> anyhow::Result<()> {
    let is_of_flower = ["run.json", "results-0.jsonl"].iter().all(|name| path.join(name).is_file());
    if !is_of_flower || path.join(CSV_FILE).symlink_metadata().is_ok() {
        return Ok(());
    }

    let (mut rows, mut steps) = read_journal(path).context("cannot read the checkpoint's metrics")?;
    // The model is worth having without the history. The warning below covers that case.
    let history: Metrics = client.get(&format!("/v1/jobs/{job}/metrics")).await.unwrap_or_default();
    for (name, sources) in &history.series {
        for (source, series) in sources {
            if let Some(value) = series.points.get(&round) {
                rows.entry((round, *source, name.clone())).or_insert(*value);
            }
        }
    }

    for attendance in history.attendance.into_iter().filter(|attendance| attendance.round == round) {
        steps.entry((round, attendance.step)).or_insert(attendance);
    }

    let evaluated =
        |round| rows.keys().filter(|(at, source, _)| *at == round && *source != Source::Train).count();
    let is_partial = evaluated(round) < evaluated(round.saturating_sub(1));
    if is_partial && evaluated(round) == 0 {
        eprintln!("warning: no evaluation of round {round} is stored, so {CSV_FILE} lacks it");
    } else if is_partial || history.has_more {
        eprintln!("warning: {CSV_FILE} may lack some metrics of the evaluation of round {round}");
    }

    if rows.is_empty() && steps.is_empty() {
        return Ok(());
    }
    write_csv(&rows, &steps, &path.join(CSV_FILE)).with_context(|| format!("cannot write {CSV_FILE}"))
}

fn read_journal(folder: &Path) -> io::Result<(Rows, Steps)> {
    let mut rows = Rows::new();
    let mut steps = Steps::new();
    let paths = (0..u32::MAX).map(|index| folder.join(format!("results-{index}.jsonl")));
    for path in paths.take_while(|path| path.is_file()) {
        for line in BufReader::new(File::open(path)?).split(b'\n') {
            let line = line?;
            if let Ok(attendance) = serde_json::from_slice::<Attendance>(&line) {
                steps.insert((attendance.round, attendance.step), attendance);
            }
            let Ok(Report { round, source, values }) = serde_json::from_slice(&line) else { continue };
            for (name, value) in values {
                rows.insert((round, source, Metrics::series_name(&name)), value);
            }
        }
    }
    Ok((rows, steps))
}

fn write_csv(rows: &Rows, steps: &Steps, path: &Path) -> io::Result<()> {
    let file = private::create_new(path)?;
    let mut writer = csv::Writer::from_writer(&file);
    writer.write_record(["round", "source", "metric", "value"])?;
    for ((round, source, name), value) in rows {
        // An untrusted trainer chooses names, and a spreadsheet would run one that looks like a formula.
        writer.serialize((round, source, common::cell::escape(name), value.unwrap_or(f64::NAN)))?;
    }
    for ((round, step), attendance) in steps {
        for (node, outcome) in attendance.outcomes() {
            for (what, holds) in
                [("asked", outcome != Outcome::Offline), ("answered", outcome == Outcome::Answered)]
            {
                writer.serialize((round, format!("{step}_{what}"), name_of(node), u8::from(holds)))?;
            }
        }
    }
    writer.flush()?;
    file.sync_all()
}
