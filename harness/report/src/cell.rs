//! Converts a trial's settings to a [`Cell`], a map from the name of each setting (a factor) to its value.
//! Also groups trials by their factors into figures (facets) and into the lines of a figure (series).

use std::collections::{BTreeMap, BTreeSet};

use schema::rows::Election;
use schema::units::exact_ms;
use schema::{plan, shell};

use super::study::{Cell, Trial};

/// Columns that are not experimental settings (factors), because they only identify a repetition or a
/// location.
const NO_FACTORS: [&str; 15] = [
    "trial",
    "repetition",
    "seed",
    "started_utc",
    "out",
    "json",
    "quiet",
    "capture",
    "network",
    "learning_port",
    "replication_port",
    "data",
    "store",
    "resume",
    "nodes",
];

/// Display order of the factors. Others follow alphabetically.
const ORDER: [&str; 8] =
    ["backend", "payload", "profile", "workers", "parameter_bytes", "rounds_planned", "link", "fault"];

/// Returns the display position of a factor.
#[must_use]
pub fn order(name: &str) -> usize {
    ORDER.iter().position(|known| *known == name).unwrap_or(ORDER.len())
}

#[must_use]
pub fn of_trial(trial: &plan::Trial) -> Cell {
    of_options(trial.options().into_iter().map(|(name, value)| (name.to_owned(), value)))
}

/// Reads a trial's settings from its `harness run` command line. Older results folders record the settings
/// only in this form.
#[must_use]
pub fn of_command(command: &str) -> Cell {
    let mut words = shell::words(command).unwrap_or_default().into_iter().peekable();
    let mut options = Vec::new();
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix("--") else { continue };
        options.push(match option.split_once('=') {
            Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
            None => (option.to_owned(), words.next_if(|next| !next.starts_with("--"))),
        });
    }
    of_options(options.into_iter())
}

fn of_options(options: impl Iterator<Item = (String, Option<String>)>) -> Cell {
    let mut factors: BTreeMap<String, String> = BTreeMap::new();
    for (name, value) in options {
        let value = value.unwrap_or_else(|| "true".into());
        let name = if name == "rounds" { "rounds_planned".into() } else { name.replace('-', "_") };
        let slot = factors.entry(name).or_default();
        *slot = if slot.is_empty() { value } else { format!("{slot} {value}") };
    }
    of_columns(factors.iter().map(|(name, value)| (name.as_str(), value.as_str())))
}

/// Builds a trial's settings from pairs of column name and value. Skips columns that are not settings, such
/// as `seed`, and records `nodes` as `workers` (one fewer).
#[must_use]
pub fn of_columns<'a>(columns: impl Iterator<Item = (&'a str, &'a str)>) -> Cell {
    let mut cell = Cell::default();
    for (name, value) in columns {
        let name = &*name.replace('-', "_");
        if name == "nodes"
            && let Ok(nodes) = value.parse::<u64>()
        {
            cell.0.insert("workers".into(), nodes.saturating_sub(1).to_string());
        }
        // Split a link such as `delay_ms=25` into the factors `link` (the key) and `link_value` (the number),
        // so that a figure can use the number as an axis.
        if name == "link"
            && let Some((setting, number)) =
                value.split_once('=').filter(|(_, number)| number.parse::<f64>().is_ok())
        {
            cell.0.insert("link".into(), setting.into());
            cell.0.insert("link_value".into(), number.into());
            continue;
        }
        if !NO_FACTORS.contains(&name) && !value.is_empty() {
            let word = ["backend", "payload", "profile"].contains(&name);
            cell.0.insert(name.into(), if word { value.replace('_', "-") } else { value.into() });
        }
    }
    cell
}

/// Returns the settings of a recorded election, named after the options of `harness election`.
#[must_use]
pub fn of_election(row: &Election) -> Cell {
    let election_timeout =
        format!("{}-{}", exact_ms(row.election_timeout_lo_ns), exact_ms(row.election_timeout_hi_ns));
    let logs = if row.equal_logs { "equal" } else { "unequal" };
    let columns = [
        ("backend", row.backend.replace('_', "-")),
        ("nodes", row.nodes.to_string()),
        ("election_timeout", election_timeout),
        ("heartbeat", exact_ms(row.heartbeat_ns)),
        ("fast_failover", row.fast_failover.to_string()),
        ("logs", logs.to_owned()),
        ("fault", if row.fault.is_empty() { "kill".into() } else { row.fault.clone() }),
    ];
    let given = columns.into_iter().filter(|(_, value)| !value.is_empty());
    Cell(given.map(|(name, value)| (name.to_owned(), value)).collect())
}

/// One line or group of bars in a figure: trials that differ only in the factor on the horizontal axis, and
/// the style in which they are drawn.
#[derive(Debug, Clone)]
pub struct Series<'a> {
    /// The backend, which decides the colour.
    pub backend: String,
    /// Whether the trials used `--payload digest`. Such a series is drawn with a dashed line and hollow dots.
    pub digest: bool,
    /// The name in the legend: the backend, the payload mode and any other settings that distinguish this
    /// series.
    pub label: String,
    pub trials: Vec<&'a Trial>,
}

/// A group of series that are drawn in the same figure. The series differ in their store and its options, and
/// share all other settings.
#[derive(Debug, Clone)]
pub struct Facet<'a> {
    /// The facet's settings in words. Empty if the experiment has only one facet.
    pub label: String,
    /// The facet's series, in display order.
    pub series: Vec<Series<'a>>,
}

/// Sort key of a series: the backend's display position, the payload mode, and the values of the
/// backend-specific factors.
type SeriesKey = (Rank, String, Vec<String>);

/// Returns the factors whose values differ among `trials`, in display order.
#[must_use]
pub fn varying(trials: &[&Trial]) -> Vec<String> {
    let names: BTreeSet<&String> = trials.iter().flat_map(|trial| trial.cell.0.keys()).collect();
    let values = |name: &str| trials.iter().map(|trial| trial.cell.get(name)).collect::<BTreeSet<_>>().len();
    let mut varying: Vec<String> = names.into_iter().filter(|name| values(name) > 1).cloned().collect();
    varying.sort_by_key(|name| (order(name), name.clone()));
    varying
}

/// Groups `trials` into facets (separate figures) and series (lines within a figure), for plotting against
/// the factor `x`. If another factor varies for every backend, each of its values gets a separate facet. A
/// factor that varies for only some backends gives each of those backends one series per value.
#[must_use]
pub fn facets<'a>(trials: &[&'a Trial], x: &str) -> Vec<Facet<'a>> {
    let others: Vec<String> = varying(trials)
        .into_iter()
        .filter(|name| !["backend", "payload", x].contains(&name.as_str()))
        .collect();
    let mut by_backend: BTreeMap<(&str, &str), Vec<&Trial>> = BTreeMap::new();
    for trial in trials {
        by_backend.entry((trial.cell.get("backend"), trial.cell.get("payload"))).or_default().push(trial);
    }
    let within = |name: &str, of: &[&Trial]| {
        of.iter().map(|trial| trial.cell.get(name)).collect::<BTreeSet<_>>().len() > 1
    };
    let inner: Vec<&String> =
        others.iter().filter(|name| by_backend.values().any(|of| within(name, of))).collect();
    let (of_facet, of_series): (Vec<&String>, Vec<&String>) =
        inner.into_iter().partition(|name| by_backend.values().all(|of| within(name, of)));
    let key = |trial: &Trial, names: &[&String]| -> Vec<String> {
        names.iter().map(|name| sortable(trial.cell.get(name))).collect()
    };
    let mut groups: BTreeMap<Vec<String>, BTreeMap<SeriesKey, Vec<&'a Trial>>> = BTreeMap::new();
    for trial in trials {
        let series = (rank(trial.cell.get("backend")), sort_payload(trial), key(trial, &of_series));
        groups.entry(key(trial, &of_facet)).or_default().entry(series).or_default().push(trial);
    }
    let facets = groups.into_values().map(|group| {
        let first = group.values().next().and_then(|of| of.first());
        Facet {
            label: first.map(|trial| describe_factors(&trial.cell, &of_facet)).unwrap_or_default(),
            series: group.into_values().map(|trials| series(trials, &of_series)).collect(),
        }
    });
    facets.collect()
}

fn series<'a>(trials: Vec<&'a Trial>, own: &[&String]) -> Series<'a> {
    let cell = trials.first().map(|trial| trial.cell.clone()).unwrap_or_default();
    let mut words = vec![cell.store(), describe_factors(&cell, own)];
    words.retain(|word| !word.is_empty());
    Series {
        backend: cell.get("backend").to_owned(),
        digest: cell.get("payload") == "digest",
        label: words.join(" "),
        trials,
    }
}

/// Returns the unit to print after the value of a `--link` setting, such as `Mbit/s` for `rate_mbit_per_s`.
#[must_use]
pub fn link_unit(setting: &str) -> &str {
    match setting {
        "delay_ms" => "ms of delay",
        "loss" => "packet loss",
        "rate_mbit_per_s" => "Mbit/s",
        other => other,
    }
}

/// Describes the settings `names` of `cell` in words, such as `10 workers, 5 rounds`.
#[must_use]
pub fn describe_factors(cell: &Cell, names: &[&String]) -> String {
    let numbered = names.iter().any(|name| *name == "link_value");
    let words = names.iter().map(|name| match (name.as_str(), cell.get(name)) {
        ("fault", "") => "no fault".into(),
        (_, "") => String::new(),
        ("link_value", value) if cell.get("link") == "loss" => value.parse::<f64>().map_or_else(
            |_| value.to_owned(),
            |share| format!("{} % packet loss", (1000.0 * share).round() / 10.0),
        ),
        ("link_value", value) => format!("{value} {}", link_unit(cell.get("link"))),
        ("link", _) if numbered => String::new(),
        ("link", "lan") => "Ethernet (lan)".into(),
        ("link", "wifi-pi3") => "Wi-Fi (wifi-pi3)".into(),
        ("link", "delay_ms") => "delay".into(),
        ("link", "loss") => "packet loss".into(),
        ("link", "rate_mbit_per_s") => "rate".into(),
        ("link", setting) => setting.to_owned(),
        ("profile", value) => format!("profile {value}"),
        ("rounds_planned", "1") => "1 round".into(),
        ("rounds_planned", value) => format!("{value} rounds"),
        ("workers", value) => format!("{value} workers"),
        ("parameter_bytes", value) => {
            value.parse().map_or_else(|_| value.to_owned(), schema::units::show_bytes)
        }
        ("fault", value) => value.to_owned(),
        (name, "true") => name.replace('_', " "),
        (name, value) => format!("{} {value}", name.replace('_', " ")),
    });
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(", ")
}

/// Returns a sort key that lists the backends in the same order in every table and legend. Backends that this
/// program does not know come last, by name.
#[must_use]
pub fn rank(backend: &str) -> Rank {
    let position = replication::backends().iter().position(|known| known.description.name == backend);
    Rank { position: position.unwrap_or(usize::MAX), name: backend.into() }
}

/// The place of a backend in tables and legends.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    position: usize,
    name: String,
}

fn sort_payload(trial: &Trial) -> String {
    // The empty key sorts the inline payload before the others.
    if trial.cell.get("payload") == "inline" { String::new() } else { trial.cell.get("payload").to_owned() }
}

/// Pads a numeric `value` with zeros, so that sorting as text gives numeric order. Other values are returned
/// unchanged.
fn sortable(value: &str) -> String {
    value.parse::<f64>().map_or_else(|_| value.to_owned(), |number| format!("{number:020.6}"))
}

/// Returns the first factor in `candidates` that takes more than one numeric value across `trials`, and so
/// can serve as the axis of a figure.
#[must_use]
pub fn swept(trials: &[&Trial], candidates: &[&str]) -> Option<String> {
    let values = |name: &str| -> BTreeSet<String> {
        trials
            .iter()
            .filter(|trial| trial.cell.number(name).is_some())
            .map(|trial| sortable(trial.cell.get(name)))
            .collect()
    };
    candidates.iter().find(|name| values(name).len() > 1).map(|name| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trial(settings: &[(&str, &str)]) -> Trial {
        Trial { cell: of_columns(settings.iter().copied()), ..Trial::default() }
    }

    #[test]
    fn a_command_line_is_a_cell() {
        let line = "harness run --backend raft-subset --nodes 5 --rounds 3 --no-reuse --fault kill@aggregator,round:2 \
                    --fault=stop@worker,round:3 --seed 7 --out 'a b'";
        let cell = of_command(line);
        let expected = [
            ("backend", "raft-subset"),
            ("fault", "kill@aggregator,round:2 stop@worker,round:3"),
            ("no_reuse", "true"),
            ("rounds_planned", "3"),
            ("workers", "4"),
        ];
        let found: Vec<(&str, &str)> =
            cell.0.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        assert_eq!(found, expected);
    }

    #[test]
    fn options_of_all_backends_make_facets_and_those_of_one_make_series() {
        let mut trials = Vec::new();
        for profile in ["once", "paper"] {
            for workers in ["2", "10"] {
                let shared = [
                    ("profile", profile),
                    ("workers", workers),
                    ("payload", "digest"),
                    ("link", "loss=0.01"),
                ];
                for own in
                    [[("backend", "raft"), ("voters", "")], [("backend", "raft_subset"), ("voters", "3")]]
                {
                    trials.push(trial(&[shared.as_slice(), &own].concat()));
                }
                trials.push(trial(
                    &[shared.as_slice(), &[("backend", "raft_subset"), ("voters", "5")]].concat(),
                ));
            }
        }
        let trials: Vec<&Trial> = trials.iter().collect();
        let facets = facets(&trials, "workers");
        let labels: Vec<&str> = facets.iter().map(|facet| facet.label.as_str()).collect();
        assert_eq!(labels, ["profile once", "profile paper"]);
        let series: Vec<&str> = facets[0].series.iter().map(|series| series.label.as_str()).collect();
        assert_eq!(series, ["raft digest", "raft-subset digest voters 3", "raft-subset digest voters 5"]);
        assert_eq!(facets[0].series[0].trials.len(), 2);
        assert_eq!((trials[0].cell.get("link"), trials[0].cell.get("link_value")), ("loss", "0.01"));
        assert_eq!(swept(&trials, &["parameter_bytes", "workers"]).as_deref(), Some("workers"));
    }
}
