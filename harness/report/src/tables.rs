//! Builds the report's summary tables: recovery time, traffic, CPU time, memory, safety and elections.

use std::collections::BTreeMap;

use schema::results::QuorumLoss;
use schema::rows::{Failover, Source};
use schema::stats::{estimate, median, quantile};
use schema::units::{show_bytes, show_ns};

use super::cell::{Series, describe_factors, rank, varying};
use super::figures::{CONFIDENCE, Largest, largest};
use super::keyvalue;
use super::reference::Reference;
use super::safety::Safety;
use super::study::{Elections, Experiment, Study, Trial};
use super::table::Table;

/// Tables for this number of workers get extra rows with our measurements of the prototype by Dautov and
/// Husom (2024).
const REFERENCE_WORKERS: u64 = 10;
/// The suffix of a table title for results with `REFERENCE_WORKERS` workers.
const REFERENCE_AT: &str = ", 10 workers";

#[must_use]
pub(super) fn tables(study: &Study, reference: &Reference) -> Vec<Table> {
    let mut tables = Vec::new();
    for experiment in &study.experiments {
        tables.extend(recovery(experiment, reference));
        tables.extend(traffic(experiment, reference));
        tables.extend(processor_time(experiment));
        tables.extend(flower_memory(experiment));
        tables.extend(safety(experiment));
        tables.extend(lost_quorums(experiment));
    }
    tables.extend(study.key_value.iter().map(keyvalue::table));
    tables.extend(elections(&study.elections));
    tables
}

/// Lists each trial that ended without a quorum, with the step that took it.
fn lost_quorums(experiment: &Experiment) -> Option<Table> {
    let row = |trial: &Trial| {
        let QuorumLoss { after_ns, round, nodes, left, voters, needed } =
            QuorumLoss::from_figures(&trial.figures)?;
        Some(vec![
            trial.number.to_string(),
            trial.cell.store(),
            show_ns(after_ns),
            round.to_string(),
            nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(", "),
            format!("{left} of {voters}"),
            needed.to_string(),
        ])
    };
    let rows: Vec<Vec<String>> = experiment.trials.iter().filter_map(row).collect();
    (!rows.is_empty()).then(|| Table {
        title: format!("Lost quorums ({})", experiment.name),
        head: head(&["trial", "store", "after", "round", "nodes that failed", "voters left", "needed"]),
        rows,
        best: Vec::new(), note: "The step after which too few voters were left for the rest of the trial. The nodes failed at the \
            same time; other voters may have failed earlier. Times count from when all nodes were ready."
            .into(),
    })
}

fn head(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Formats a median with its interval, or a dash if there are no values.
fn interval(values: &[u64]) -> String {
    estimate(values, CONFIDENCE).map_or("-".into(), |found| {
        let (unit, name) = if found.median < 1_000_000_000 { (1e6, "ms") } else { (1e9, "s") };
        let show = |ns: u64| {
            if unit < 1e9 { (ns / 1_000_000).to_string() } else { format!("{:.2}", ns as f64 / unit) }
        };
        format!("{} {name}{}", show(found.median), found.interval(show))
    })
}

/// Selects the trials for a table: those at the largest value of the varied setting (such as the number of
/// workers), grouped by their other settings.
///
/// Also returns a suffix for the table's title that names this value, such as `, 10 workers`. The suffix is
/// empty if the groups have different largest values.
fn places<'a>(trials: &[&'a Trial]) -> (String, Vec<Largest<'a>>) {
    let mut found = largest(trials);
    let shared = found.first().map(|first| first.at.clone()).unwrap_or_default();
    if shared.is_empty() || found.iter().any(|facet| facet.at != shared) {
        for facet in &mut found {
            let words = [facet.facet.as_str(), facet.at.as_str()];
            facet.facet = words.into_iter().filter(|words| !words.is_empty()).collect::<Vec<_>>().join(", ");
        }
        return (String::new(), found);
    }
    (format!(", {shared}"), found)
}

fn recovery(experiment: &Experiment, reference: &Reference) -> Option<Table> {
    let trials: Vec<&Trial> =
        experiment.trials.iter().filter(|trial| trial.aggregator_failovers().next().is_some()).collect();
    let (at, facets) = places(&trials);
    let mut rows = Vec::new();
    for (facet, series) in
        facets.iter().flat_map(|facet| facet.series.iter().map(move |series| (&facet.facet, series)))
    {
        let failovers = || series.trials.iter().flat_map(|trial| trial.aggregator_failovers());
        let stage =
            |pick: fn(&Failover) -> Option<u64>| interval(&failovers().filter_map(pick).collect::<Vec<_>>());
        rows.push(vec![
            if facet.is_empty() { series.label.clone() } else { format!("{}, {facet}", series.label) },
            failovers().count().to_string(),
            stage(|row| row.agreed_ns),
            stage(|row| row.serving_ns),
            stage(|row| row.resumed_ns),
        ]);
    }
    let mut note = "Time since the fault: median (95 % bootstrap interval).".to_owned();
    if let Some(runs) = reference.recoveries.get(&REFERENCE_WORKERS).filter(|_| at == REFERENCE_AT) {
        let stage = |stage: usize| interval(&runs.iter().filter_map(|run| run[stage]).collect::<Vec<_>>());
        rows.push(vec![
            "prototype, re-measured".into(),
            runs.len().to_string(),
            stage(0),
            stage(1),
            stage(2),
        ]);
        note += " For the prototype, the last column is the end of its next round.";
    }
    (!rows.is_empty()).then(|| Table {
        title: format!("Recovery from an aggregator failure ({}{at})", experiment.name),
        head: head(&["backend", "n", "survivors agree", "first worker accepted", "first checkpoint"]),
        rows,
        best: Vec::new(),
        note,
    })
}

fn traffic(experiment: &Experiment, reference: &Reference) -> Option<Table> {
    let trials: Vec<&Trial> = experiment.trials.iter().filter(|trial| trial.has_traffic()).collect();
    let (at, facets) = places(&trials);
    let mut rows: Vec<Vec<String>> = Vec::new();
    for (column, facet) in facets.iter().enumerate() {
        for series in &facet.series {
            let place = rows.iter().position(|row| row[0] == series.label).unwrap_or_else(|| {
                let mut row = vec!["-".to_owned(); facets.len() + 2];
                row[0].clone_from(&series.label);
                rows.push(row);
                rows.len() - 1
            });
            rows[place][column + 1] = format_traffic(&series.trials);
            let start_up: Vec<u64> = series.trials.iter().filter_map(|trial| start_up_bytes(trial)).collect();
            rows[place][facets.len() + 1] = median(&start_up).map_or("-".into(), show_bytes);
        }
    }
    // Add our measurements of the prototype by Dautov and Husom (2024), which cover one round. They go in the
    // column of `--profile prototype` if the table has such a column, and otherwise in the first column.
    let place = facets.iter().position(|facet| facet.facet.contains("profile prototype")).unwrap_or(0);
    let mut prototype = "";
    if at == REFERENCE_AT
        && facets.get(place).is_some_and(|facet| {
            facet.series.iter().flat_map(|series| &series.trials).all(|trial| trial.matches_reference())
        })
    {
        for version in &reference.versions {
            let runs = version.bytes.get(&REFERENCE_WORKERS).map(Vec::as_slice).unwrap_or_default();
            let mut row = vec![String::new(); facets.len() + 2];
            row[0] = format!("{}, re-measured", version.label);
            row[place + 1] = format_plane_bytes(runs, 1);
            rows.push(row);
        }
        prototype = " The prototype's values include start-up.";
    }
    let names =
        facets.iter().map(|facet| if facet.facet.is_empty() { "added per round" } else { &facet.facet });
    let faults = if trials.iter().all(|trial| trial.faultless()) {
        ""
    } else {
        ", including traffic caused by faults"
    };
    let of_job = trials.iter().any(|trial| start_up_bytes(trial).is_some());
    let mut head: Vec<String> = ["backend"].into_iter().chain(names).map(str::to_owned).collect();
    let (after, source) = if of_job {
        (" after start-up", "Counted by the transports, including headers")
    } else {
        ("", describe_source(&trials))
    };
    if of_job && facets.len() == 1 {
        head.push("start-up and connection attempts".into());
    } else {
        rows.iter_mut().for_each(|row| row.truncate(head.len()));
    }
    (!rows.is_empty()).then(|| Table {
        title: format!("Replication traffic per round ({}{at})", experiment.name),
        head,
        rows,
        best: Vec::new(),
        note: format!(
            "Median bytes on the replication port{after}{faults}. In parentheses: the ratio to learning \
             traffic. {source}.{prototype}"
        ),
    })
}

/// Returns the replication bytes that are not attributed to the job's rounds. They come from start-up and
/// from connection attempts, including attempts to reach dead nodes.
fn start_up_bytes(trial: &Trial) -> Option<u64> {
    Some(trial.plane_bytes()?.replication.saturating_sub(trial.sent_bytes("job", "replication")?))
}

/// Builds the table of CPU time per store, compared with no replication if that was measured.
fn processor_time(experiment: &Experiment) -> Option<Table> {
    let trials: Vec<&Trial> =
        experiment.trials.iter().filter(|trial| trial.job_cpu_ns_per_round().is_some()).collect();
    let (at, facets) = places(&trials);
    let mut rows = Vec::new();
    for Largest { facet, series, .. } in &facets {
        let of = |series: &Series<'_>| -> Vec<u64> {
            series.trials.iter().filter_map(|trial| trial.job_cpu_ns_per_round()).collect()
        };
        let without =
            series.iter().find(|series| series.backend == "none").and_then(|series| median(&of(series)));
        for series in series {
            let added = median(&of(series)).zip(without).filter(|_| series.backend != "none");
            let checkpoints =
                median(&series.trials.iter().map(|trial| acknowledged_per_round(trial)).collect::<Vec<_>>());
            let added =
                added.map(|(with, without)| with.saturating_sub(without) / checkpoints.unwrap_or(1).max(1));
            rows.push(vec![
                if facet.is_empty() { series.label.clone() } else { format!("{}, {facet}", series.label) },
                of(series).len().to_string(),
                interval(&of(series)),
                added.map_or("-".into(), show_ns),
            ]);
        }
    }
    (!rows.is_empty()).then(|| Table {
        title: format!("CPU time ({}{at})", experiment.name),
        head: head(&["backend", "n", "all nodes, per round", "added per checkpoint"]),
        rows,
        best: Vec::new(),
        note: "Total of all nodes since the job started, including idle periods: median (95 % bootstrap \
            interval). Added: the difference from the same job without replication, per acknowledged \
            checkpoint."
            .into(),
    })
}

fn acknowledged_per_round(trial: &Trial) -> u64 {
    Safety::of(&[trial]).acknowledged / trial.rounds_finished().max(1)
}

/// Describes how bytes were counted.
fn describe_source(trials: &[&Trial]) -> &'static str {
    let sources: std::collections::BTreeSet<Source> =
        trials.iter().filter_map(|trial| trial.plane_bytes()).map(|bytes| bytes.source).collect();
    match sources.into_iter().collect::<Vec<_>>()[..] {
        [Source::Capture] => "Captured packets at IP level",
        [Source::Transport] => "Counted by the transports; no packets were captured",
        [Source::Loopback] => "Captured on loopback, so not representative of a real network",
        _ => "The counting method differs between trials",
    }
}

fn format_traffic(trials: &[&Trial]) -> String {
    let rounds = trials.first().map_or(1, |trial| trial.rounds_finished().max(1));
    let bytes: Vec<(u64, u64)> = trials
        .iter()
        .filter_map(|trial| {
            let of_job = trial.sent_bytes("job", "learning").zip(trial.sent_bytes("job", "replication"));
            of_job.or_else(|| trial.plane_bytes().map(|bytes| (bytes.learning, bytes.replication)))
        })
        .collect();
    format_plane_bytes(&bytes, rounds)
}

fn format_plane_bytes(bytes: &[(u64, u64)], rounds: u64) -> String {
    let learning = median(&bytes.iter().map(|bytes| bytes.0).collect::<Vec<_>>());
    let replication = median(&bytes.iter().map(|bytes| bytes.1).collect::<Vec<_>>());
    match learning.zip(replication) {
        None => "-".into(),
        Some((learning, replication)) => {
            let factor = replication as f64 / learning.max(1) as f64;
            format!("{} ({factor:.2}×)", show_bytes(replication / rounds))
        }
    }
}

fn flower_memory(experiment: &Experiment) -> Option<Table> {
    const COLUMNS: [(&str, &str); 6] = [
        ("ServerApp", "flower_server_app_peak_bytes"),
        ("ClientApp", "flower_client_app_peak_bytes"),
        ("SuperLink", "flower_superlink_peak_bytes"),
        ("SuperNode", "flower_supernode_peak_bytes"),
        ("SuperExec", "flower_superexec_peak_bytes"),
        ("node", "rss_peak_bytes"),
    ];
    let is_measured = |trial: &&Trial| trial.completed() && trial.figure(COLUMNS[0].1).is_some();
    let trials: Vec<&Trial> = experiment.trials.iter().filter(is_measured).collect();
    let varied = varying(&trials);
    let settings: Vec<&String> =
        varied.iter().filter(|name| *name != "backend" && *name != "payload").collect();
    let mut groups: BTreeMap<(String, String), Vec<&Trial>> = BTreeMap::new();
    for trial in trials {
        groups.entry((describe_factors(&trial.cell, &settings), trial.cell.store())).or_default().push(trial);
    }
    let row = |((setting, store), trials): ((String, String), Vec<&Trial>)| {
        let peaks = COLUMNS.map(|(_, name)| trials.iter().filter_map(|trial| trial.figure(name)).max());
        let label = if setting.is_empty() { store } else { format!("{store}, {setting}") };
        [label].into_iter().chain(peaks.map(|peak| peak.map_or("-".into(), show_bytes))).collect()
    };
    (!groups.is_empty()).then(|| Table {
        title: format!("Peak memory of one process ({})", experiment.name),
        head: ["backend"].into_iter().chain(COLUMNS.map(|(title, _)| title)).map(str::to_owned).collect(),
        rows: groups.into_iter().map(row).collect(),
        best: Vec::new(),
        note: "The largest of all trials. The backend none is stock Flower, whose nodes only measure. With \
            other backends, the node replaces the SuperLink, the SuperNode and their SuperExecs. Its figure \
            includes its store, unless that is on disk."
            .into(),
    })
}

fn safety(experiment: &Experiment) -> Option<Table> {
    let trials: Vec<&Trial> = experiment.trials.iter().collect();
    let mut backends: Vec<(String, String)> = trials
        .iter()
        .map(|trial| (trial.cell.get("backend").to_owned(), trial.cell.get("payload").to_owned()))
        .collect();
    backends.sort_by_key(|(backend, payload)| (rank(backend), payload != "inline", payload.clone()));
    backends.dedup();
    let rows = backends.iter().map(|(backend, payload)| {
        let own =
            |trial: &&&Trial| trial.cell.get("backend") == backend && trial.cell.get("payload") == payload;
        let own: Vec<&Trial> = trials.iter().filter(own).copied().collect();
        let safety = Safety::of(&own);
        let completed = own.iter().filter(|trial| trial.completed()).count();
        let count = |score: super::safety::Score| score.words(|sum| sum.to_string());
        let label = own.first().map(|trial| trial.cell.store());
        vec![
            label.unwrap_or_default(),
            format!("{completed} of {}", safety.trials),
            safety.acknowledged.to_string(),
            count(safety.lost),
            count(safety.superseded),
            count(safety.trained_twice),
            format!("{:.2} s", safety.two_aggregators_ns as f64 / 1e9),
        ]
    });
    let rows: Vec<Vec<String>> = rows.collect();
    (!rows.is_empty()).then(|| Table {
        title: format!("Safety ({})", experiment.name),
        head: head(&[
            "backend",
            "trials completed",
            "acknowledged",
            "lost",
            "superseded",
            "trained twice",
            "two aggregators",
        ]),
        rows,
        best: Vec::new(),
        note: "Acknowledged: global checkpoints (checkpoints.csv). Lost: newer than any checkpoint on a \
            surviving node (nodes.csv). Superseded: replaced by a different value in a later epoch. Trained \
            twice: rounds whose training finished in two epochs (rounds.csv). Two aggregators: time from \
            the start of the newer epoch to the last acknowledged write of the older one. Unknown: the \
            recorded data is insufficient."
            .into(),
    })
}

fn elections(folders: &[Elections]) -> Option<Table> {
    let mut rows = Vec::new();
    for (label, elections) in folders.iter().flat_map(super::figures::settings_of) {
        let values = |pick: fn(&schema::rows::Election) -> u64| {
            elections.iter().map(|row| pick(row)).collect::<Vec<u64>>()
        };
        let (agreed, floor) = (values(|row| row.agreed_ns), values(|row| row.floor_ns));
        let ratio = schema::stats::ratio(&agreed, &floor, CONFIDENCE);
        let false_suspicions: Vec<u64> = values(|row| row.false_suspicions);
        rows.push(vec![
            label,
            agreed.len().to_string(),
            interval(&agreed),
            quantile(&agreed, 0.99).map_or("-".into(), show_ns),
            interval(&floor),
            ratio.map_or("-".into(), |found| found.to_string()),
            false_suspicions.iter().sum::<u64>().to_string(),
        ]);
    }
    (!rows.is_empty()).then(|| Table {
        title: "Elections".into(),
        head: head(&[
            "setting",
            "n",
            "survivors agree",
            "99th percentile",
            "lower bound",
            "median / lower bound",
            "false suspicions",
        ]),
        rows,
        best: Vec::new(),
        note: "Time since the fault: median (95 % bootstrap interval). The lower bound is the best time \
            possible with the timers and eligible survivors of each election."
            .into(),
    })
}
