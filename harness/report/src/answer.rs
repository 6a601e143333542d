//! The findings at the top of a report: which store sends the least, which recovers fastest, what was lost,
//! and what each store costs and tolerates. The findings consist of sentences, a table and a figure.
//!
//! Byte counts exclude start-up, during which every store has to establish connections.

use maud::{Markup, html};
use schema::stats::difference::may_be_as_good;
use schema::stats::{Estimate, estimate, median, ratio};
use schema::units::{show_bytes, show_known_ns, show_ns};

use super::cell::Series;
use super::draw::{Area, Figure, Scale, line, n, spread, text, x_axis, y_axis};
use super::figures::{
    CONFIDENCE, Largest, by_number, command, format_count, id, largest, line_style, titled,
};
use super::reference::PARAMETER_BYTES;
use super::safety::Safety;
use super::study::{Cell, Experiment, Trial};
use super::table::Table;

/// With fewer trials than this for any store, the findings are marked as preliminary.
const LEAST_TRIALS: usize = 5;

#[derive(Debug)]
pub(super) struct Answer {
    /// This experiment's row in the overview table. The columns are the number of nodes, the store with the
    /// least traffic, its bytes per round, the store with the fastest recovery, and its recovery time.
    /// Unknown values are dashes.
    pub(super) brief: [String; 5],
    /// The findings, as independent sentences.
    pub(super) caption: Vec<String>,
    /// A table with each store's traffic, recovery time and fault tolerance.
    pub(super) stores: Table,
    /// A plot of each store's traffic against its recovery time, if both were measured.
    pub(super) figure: Option<Figure>,
}

/// One store's results at the largest value of the factor that the experiment varies, such as the number of
/// workers.
struct Store<'a> {
    label: String,
    backend: &'a str,
    bytes: Vec<u64>,
    recovery_ns: Vec<u64>,
    /// Number of simultaneous node failures tolerated without losing acknowledged data or availability.
    survived_losses: Option<u64>,
    /// Describes what went wrong with this store in any trial of the experiment, such as a job that did not
    /// finish. The findings must mention it.
    failure: Option<String>,
    /// True if the store can replace failed voters but never did in these trials. The measurements then do
    /// not include the cost of replacing a voter.
    omits_replacement: bool,
}

/// Returns the bytes that all nodes sent on the replication plane per round.
fn bytes_per_round(trial: &Trial) -> Option<u64> {
    let sent = trial.sent_bytes("job", "replication").filter(|_| trial.completed())?;
    Some(sent / trial.rounds_finished().max(1))
}

fn recoveries(trials: &[&Trial]) -> Vec<u64> {
    trials.iter().flat_map(|trial| trial.aggregator_failovers()).filter_map(|row| row.resumed_ns).collect()
}

fn replicates(series: &Series<'_>) -> bool {
    replication::described(&series.backend).is_some_and(|backend| backend.elects)
}

/// Returns an experiment's findings for each network (`--link`) on which it measured two or more stores, each
/// with a title. If the experiment also varies other settings, the findings cover only one combination of
/// those settings, preferably one in which the aggregator fails.
pub(super) fn of(experiment: &Experiment) -> Vec<(String, Answer)> {
    let trials: Vec<&Trial> = experiment.trials.iter().collect();
    let mut places = largest(&trials);
    let loses_aggregator =
        |place: &&Largest<'_>| place.series.iter().any(|series| !recoveries(&series.trials).is_empty());
    let first = places.iter().find(loses_aggregator).or(places.first()).map(job);
    places.retain(|place| Some(job(place)) == first);
    let of = places.len();
    let answers = places.iter().enumerate().filter_map(|(index, place)| {
        let name = match (of, join_phrases(&[&place.at, &place.facet])) {
            (1, _) => experiment.name.clone(),
            (_, place) => format!("{}, {place}", experiment.name),
        };
        let link = link(place);
        let here = trials.iter().copied().filter(|trial| of == 1 || trial.cell.get("link") == link).collect();
        Some((name, answer(experiment, place, here, (index, of))?))
    });
    answers.collect()
}

fn link<'a>(place: &Largest<'a>) -> &'a str {
    place.series.first().and_then(|series| series.trials.first()).map_or("", |trial| trial.cell.get("link"))
}

/// Returns the settings of the trials in `place`, without the settings of the network link.
fn job(place: &Largest<'_>) -> Option<Cell> {
    let mut cell = place.series.first()?.trials.first()?.cell.clone();
    cell.0.retain(|name, _| !["link", "link_value"].contains(&name.as_str()));
    Some(cell)
}

fn answer(
    experiment: &Experiment,
    place: &Largest<'_>,
    trials: Vec<&Trial>,
    (index, of): (usize, usize),
) -> Option<Answer> {
    let mut stores: Vec<Store<'_>> = place
        .series
        .iter()
        .filter(|series| replicates(series))
        .map(|series| store(series, &trials))
        .collect();
    // If all stores use the same payload mode (digest or inline), omit the mode from their labels.
    for payload in [" digest", " inline"] {
        if stores.iter().all(|store| store.label.contains(payload)) {
            stores.iter_mut().for_each(|store| store.label = store.label.replace(payload, ""));
        }
    }
    if stores.len() < 2 || stores.iter().all(|store| store.bytes.is_empty() && store.recovery_ns.is_empty()) {
        return None;
    }
    let failures =
        stores.iter().filter_map(|store| Some(format!("{} {}", store.label, store.failure.as_ref()?)));
    let failures: Vec<String> = failures.collect();
    let without = if failures.is_empty() || failures.len() == stores.len() {
        ""
    } else {
        " among the stores that finished every run without data loss"
    };
    let cheapest = best(&stores, |store| store.bytes.clone());
    let soonest = best(&stores, |store| store.recovery_ns.clone());
    let brief = |found: &Option<Best<'_>>, show: fn(u64) -> String| match found {
        Some(found) => [found.store.to_owned(), show(found.value)],
        None => ["-".to_owned(), "-".to_owned()],
    };
    let ([least, bytes], [first, time]) = (brief(&cheapest, show_bytes), brief(&soonest, show_ns));
    let mut caption = Vec::new();
    caption.extend(cheapest.map(|Best { store, alike, .. }| {
        format!("{}{store} sends the least data{without}{alike}.", at(place, &trials))
    }));
    caption.extend(stores.iter().find(|store| store.omits_replacement && !store.bytes.is_empty()).map(
        |store| {
            format!(
                "The traffic of {} excludes the cost of replacing a failed voter, because no run replaced \
                 one.",
                store.backend
            )
        },
    ));
    caption.extend((!failures.is_empty()).then(|| format!("Note that {}.", failures.join(", and "))));
    caption.extend(soonest.map(|Best { store, alike, .. }| {
        let mut sentence = format!("{store} recovers fastest{alike}.");
        if let Some(initial) = sentence.get_mut(..1) {
            initial.make_ascii_uppercase();
        }
        sentence
    }));
    caption.extend(losses(&trials));
    caption.extend(byzantine_cost(&stores));
    let few = stores.iter().map(|store| store.bytes.len().max(store.recovery_ns.len())).min().unwrap_or(0);
    if few < LEAST_TRIALS {
        caption.push(format!(
            "These results are preliminary: a store has only {few} of the {LEAST_TRIALS} \
            trials needed for a reliable comparison."
        ));
    }
    let of_place = if of > 1 { join_phrases(&[&place.at, &place.facet]) } else { String::new() };
    let figure = figure(experiment, &place.series).map(|drawn| Figure {
        id: id(experiment, "answer", index, of),
        title: titled(&drawn.title, &[&of_place]),
        ..drawn
    });
    let nodes = nodes(place).map_or("-".into(), |nodes| nodes.to_string());
    Some(Answer { brief: [nodes, least, bytes, first, time], caption, stores: table(&stores), figure })
}

/// Returns the overview table, with one row for each entry of `answers`. Returns `None` if there are fewer
/// than two entries.
pub(super) fn overview(answers: &[(String, Answer)]) -> Option<Table> {
    let row =
        |(name, answer): &(String, Answer)| [name.clone()].into_iter().chain(answer.brief.clone()).collect();
    (answers.len() > 1).then(|| Table {
        title: "Least traffic and fastest recovery".into(),
        head: ["", "nodes", "least traffic", "sent per round", "fastest recovery", "recovery time"]
            .map(str::to_owned)
            .into(),
        rows: answers.iter().map(row).collect(),
        best: Vec::new(),
        note: "Includes only stores that finished every run without data loss. This is not a \
            recommendation: short runs omit the cost of repair after a failure. Rows are not comparable \
            with each other, because their round lengths and election timeouts differ. Results for all \
            stores follow."
            .into(),
    })
}

/// Returns a table of each store's traffic, recovery time and fault tolerance, lowest traffic first.
fn table(stores: &[Store<'_>]) -> Table {
    let mut stores: Vec<&Store<'_>> = stores.iter().collect();
    stores.sort_by_key(|store| {
        [&store.bytes, &store.recovery_ns].map(|values| median(values).unwrap_or(u64::MAX))
    });
    let row = |store: &&Store<'_>| {
        vec![
            store.label.clone(),
            median(&store.bytes).map_or("-".into(), show_bytes),
            show_known_ns(median(&store.recovery_ns)),
            store.survived_losses.map_or("-".into(), |losses| losses.to_string()),
        ]
    };
    Table {
        title: String::new(),
        head: ["store", "sent per round", "recovery time", "node failures tolerated"]
            .map(str::to_owned)
            .into(),
        rows: stores.iter().map(row).collect(),
        best: Vec::new(),
        note: String::new(),
    }
}

/// Joins the non-empty phrases with commas.
fn join_phrases(phrases: &[&str]) -> String {
    phrases.iter().copied().filter(|words| !words.is_empty()).collect::<Vec<_>>().join(", ")
}

fn store<'a>(series: &'a Series<'_>, trials: &[&Trial]) -> Store<'a> {
    Store {
        label: series.label.clone(),
        backend: &series.backend,
        bytes: series.trials.iter().filter_map(|trial| bytes_per_round(trial)).collect(),
        recovery_ns: recoveries(&series.trials),
        survived_losses: series.trials.iter().find_map(|trial| survived_losses(trial)),
        failure: failure(series, trials),
        omits_replacement: replication::described(&series.backend)
            .is_some_and(|backend| backend.replaces_voters)
            && !series
                .trials
                .iter()
                .any(|trial| trial.figure("voters_replaced").is_some_and(|count| count > 0)),
    }
}

/// Describes what went wrong for the store of `series` in `trials`: runs that did not finish, and
/// acknowledged checkpoints that were lost. Returns `None` if nothing went wrong.
fn failure(series: &Series<'_>, trials: &[&Trial]) -> Option<String> {
    let payload = if series.digest { "digest" } else { "inline" };
    let is_own = |trial: &&&Trial| {
        trial.cell.get("backend") == series.backend && ["", payload].contains(&trial.cell.get("payload"))
    };
    let own: Vec<&Trial> = trials.iter().filter(is_own).copied().collect();
    let unfinished = own.iter().filter(|trial| !trial.completed()).count();
    let safety = Safety::of(&own);
    let lost = safety.lost.sum + safety.superseded.sum;
    let mut phrases = Vec::new();
    phrases.extend((unfinished > 0).then(|| format!("did not finish {unfinished} of {} runs", own.len())));
    phrases.extend((lost > 0).then(|| format!("lost or replaced {lost} acknowledged checkpoints")));
    (!phrases.is_empty()).then(|| phrases.join(" and "))
}

fn is_byzantine_tolerant(backend: &str) -> bool {
    replication::described(backend).is_some_and(|backend| backend.is_byzantine_tolerant)
}

/// Returns how many simultaneous node failures the trial's store tolerates. The number is derived from the
/// replication guarantee recorded with the first checkpoint, such as `majority_of_5`.
fn survived_losses(trial: &Trial) -> Option<u64> {
    let promise = trial.checkpoints.iter().find_map(|row| row.guarantee.as_deref())?;
    if let Some(voters) = promise.strip_prefix("majority_of_") {
        let others = voters.parse::<u64>().ok()?.checked_sub(1)?;
        // Byzantine fault tolerance needs 3f + 1 nodes instead of 2f + 1.
        return Some(others / if is_byzantine_tolerant(trial.cell.get("backend")) { 3 } else { 2 });
    }
    let replicas: u64 = promise.strip_suffix("_replicas")?.parse().ok()?;
    Some(replicas.checked_sub(1)?.min(nodes_of(trial)?.saturating_sub(replicas)))
}

fn nodes(place: &Largest<'_>) -> Option<u64> {
    nodes_of(place.series.first()?.trials.first()?)
}

fn nodes_of(trial: &Trial) -> Option<u64> {
    Some(trial.cell.number("workers")? as u64 + 1)
}

/// Rephrases a setting for the opening sentence of a finding; for example, `kill@aggregator` becomes "an
/// aggregator crash". Returns `None` for the number of workers or rounds, which the sentence omits.
fn rephrase_setting(words: &str) -> Option<String> {
    match words {
        "placement simulated" => Some("simulated links".into()),
        _ if words.ends_with("workers") || words.ends_with(" round") || words.ends_with(" rounds") => None,
        _ if words.starts_with("kill@aggregator") => Some("an aggregator crash".into()),
        _ => Some(words.to_owned()),
    }
}

/// Returns the opening of a finding, which states the conditions of the measurement, such as "With 10 nodes,
/// Ethernet (lan) and rounds of 180 ms, ".
fn at(place: &Largest<'_>, trials: &[&Trial]) -> String {
    let here = place.series.iter().flat_map(|series| &series.trials);
    let sizes: std::collections::BTreeSet<u64> =
        trials.iter().filter_map(|trial| trial.parameter_bytes()).collect();
    let size = match sizes.into_iter().collect::<Vec<_>>()[..] {
        [PARAMETER_BYTES] => "the CIFAR-10 model".to_owned(),
        [bytes] => format!("parameters of {}", show_bytes(bytes)),
        _ => String::new(),
    };
    let rounds: Vec<u64> = here.filter_map(|trial| trial.figure("round_ns_median")).collect();
    let rounds = median(&rounds).map(|ns| format!("rounds of {}", show_ns(ns)));
    let mut phrases: Vec<String> = nodes(place).map(|nodes| format!("{nodes} nodes")).into_iter().collect();
    phrases.extend([&*place.at].into_iter().chain(place.facet.split(", ")).filter_map(rephrase_setting));
    phrases.extend([size, rounds.unwrap_or_default()]);
    phrases.retain(|words| !words.is_empty());
    match phrases.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("With {} and {last}, ", rest.join(", ")),
        _ => format!("With {}, ", phrases.concat()),
    }
}

/// The store with the lowest median of some quantity. `value` is that median, and `alike` is a phrase that
/// names the other stores that are not significantly worse.
struct Best<'a> {
    store: &'a str,
    value: u64,
    alike: String,
}

fn best<'a>(stores: &'a [Store<'a>], values: fn(&Store<'_>) -> Vec<u64>) -> Option<Best<'a>> {
    let known = stores.iter().filter_map(|store| Some((store, median(&values(store))?)));
    let mut known: Vec<(&Store<'_>, u64)> = known.collect();
    known.sort_by_key(|(_, median)| *median);
    if known.len() < 2 {
        return None;
    }
    let all_failed = known.iter().all(|(store, _)| store.failure.is_some());
    let mut eligible = known.iter().filter(|(store, _)| all_failed || store.failure.is_none());
    let (first, least) = eligible.next()?;
    let cannot_be_told = |other: &&(&Store<'_>, u64)| {
        ratio(&values(other.0), &values(first), CONFIDENCE).is_none_or(|found| found.lo <= 1.0)
    };
    let alike: Vec<&str> = eligible.filter(cannot_be_told).map(|(other, _)| other.label.as_str()).collect();
    Some(Best { store: &first.label, value: *least, alike: may_be_as_good(&alike) })
}

fn losses(trials: &[&Trial]) -> Option<String> {
    let safety = Safety::of(trials);
    let acknowledged = safety.acknowledged;
    if acknowledged == 0 {
        return None;
    }
    Some(match (safety.lost.sum + safety.superseded.sum, safety.lost.unknown) {
        (0, 0) => format!("None of {acknowledged} acknowledged checkpoints was lost."),
        (0, unknown) => format!(
            "None of {acknowledged} acknowledged checkpoints is known to be lost; {unknown} trials lack the data to check."
        ),
        (lost, _) => format!(
            "{lost} of {acknowledged} acknowledged checkpoints were lost or replaced: see the safety table."
        ),
    })
}

/// Returns a sentence on the cost of Byzantine fault tolerance, if only one backend has it: its traffic as a
/// multiple of that of the cheapest and of the most expensive other store.
fn byzantine_cost(stores: &[Store<'_>]) -> Option<String> {
    let (tolerant, mut others): (Vec<_>, Vec<_>) =
        stores.iter().partition(|store| is_byzantine_tolerant(store.backend));
    let only = tolerant.last().filter(|last| tolerant.iter().all(|store| store.backend == last.backend))?;
    others.retain(|store| !store.bytes.is_empty());
    others.sort_by_key(|store| median(&store.bytes));
    if others.len() > 2 {
        others.drain(1..others.len() - 1);
    }
    let beside = |other: &Store<'_>| {
        let found = ratio(&only.bytes, &other.bytes, CONFIDENCE)?;
        Some(format!("{:.1} times the traffic of {}", found.ratio, other.label))
    };
    let beside: Vec<String> = others.into_iter().filter_map(beside).collect();
    let cost = if beside.is_empty() { String::new() } else { format!(", at {}", beside.join(" and ")) };
    Some(format!("Only {} tolerates Byzantine nodes{cost}.", only.backend))
}

/// One point of the figure: a store's traffic and recovery time at one number of workers.
struct Point {
    bytes: Estimate,
    recovery: Estimate,
    hint: String,
}

fn points(series: &Series<'_>) -> Vec<Point> {
    let points = by_number(&series.trials, "workers").into_iter().filter_map(|(workers, trials)| {
        let bytes: Vec<u64> = trials.iter().filter_map(|trial| bytes_per_round(trial)).collect();
        let (bytes, recovery) = (estimate(&bytes, CONFIDENCE)?, estimate(&recoveries(&trials), CONFIDENCE)?);
        let hint = format!(
            "{}, {workers} workers: {} per round, {} to recover, n = {}",
            series.label,
            show_bytes(bytes.median),
            show_ns(recovery.median),
            recovery.n
        );
        Some(Point { bytes, recovery, hint })
    });
    points.collect()
}

/// Extends `series` to all cluster sizes, by adding the experiment's trials that have the same settings but
/// another number of workers.
fn whole<'a>(experiment: &'a Experiment, series: &Series<'a>) -> Series<'a> {
    let but_workers = |trial: &Trial| {
        let mut cell = trial.cell.clone();
        cell.0.remove("workers");
        cell
    };
    let own: Vec<_> = series.trials.iter().map(|trial| but_workers(trial)).collect();
    let trials = experiment.trials.iter().filter(|trial| own.contains(&but_workers(trial))).collect();
    Series { trials, ..series.clone() }
}

fn figure<'a>(experiment: &'a Experiment, at_largest: &[Series<'a>]) -> Option<Figure> {
    let series: Vec<Series<'_>> = at_largest
        .iter()
        .filter(|series| replicates(series))
        .map(|series| whole(experiment, series))
        .collect();
    let drawn: Vec<(&Series<'_>, Vec<Point>)> = series
        .iter()
        .map(|series| (series, points(series)))
        .filter(|(_, points)| !points.is_empty())
        .collect();
    if drawn.len() < 2 {
        return None;
    }
    let counts = drawn.iter().flat_map(|(_, points)| points.iter().map(|point| point.recovery.n));
    let counts = format_count(counts, "failover");
    let several = drawn.iter().any(|(_, points)| points.len() > 1);
    let sizes = if several { " Small dots show runs with fewer workers." } else { "" };
    let (body, height) = body(&drawn);
    Some(Figure {
        id: String::new(),
        title: "Traffic versus recovery time".into(),
        caption: "Stores further left send less; stores further down recover faster.".into(),
        how: format!(
            "Traffic is the replication bytes sent by all nodes per round, including headers and excluding \
             start-up. Recovery time runs from the aggregator's failure to the next acknowledged \
             checkpoint. Medians with 95 % bootstrap intervals; {counts} per point.{sizes}"
        ),
        command: command(experiment),
        height,
        body,
    })
}

/// Returns the powers of ten below and above a positive value.
fn decade(value: f64) -> (f64, f64) {
    let power = value.log10();
    (10_f64.powf(power.floor()), 10_f64.powf(power.ceil()))
}

fn body(drawn: &[(&Series<'_>, Vec<Point>)]) -> (Markup, f64) {
    // Leave room for the labels to the right of the points.
    let area = Area { x: 34.0, y: 30.0, w: 540.0, h: 300.0 };
    let (kb, seconds) = (|bytes: u64| bytes as f64 / 1e3, |ns: u64| ns as f64 / 1e9);
    let points = || drawn.iter().flat_map(|(_, points)| points);
    let widest = points().map(|point| kb(point.bytes.hi)).fold(0.0, f64::max);
    let highest = points().map(|point| seconds(point.recovery.hi)).fold(0.0, f64::max);
    let narrowest = points().map(|point| kb(point.bytes.lo)).fold(f64::INFINITY, f64::min);
    let wide = narrowest > 0.0 && widest / narrowest > 30.0;
    let x = if wide {
        Scale::logarithmic(decade(narrowest).0, decade(widest).1, area.x, area.right())
    } else {
        Scale::from_zero(widest, area.x, area.right())
    };
    let y = Scale::from_zero(highest, area.bottom(), area.y);
    let place = |point: &Point| (x.at(kb(point.bytes.median)), y.at(seconds(point.recovery.median)));
    let ends: Vec<(f64, f64)> = drawn.iter().filter_map(|(_, points)| points.last()).map(place).collect();
    let wanted: Vec<f64> = ends.iter().map(|(_, at)| *at).collect();
    let heights = spread(&wanted, area.y, area.bottom());
    let markup = html! {
        (x_axis(area, &x, "kB per round"))
        (y_axis(area, &y, "recovery time, s"))
        @for (((series, points), end), height) in drawn.iter().zip(&ends).zip(&heights) {
            @let style = line_style(&series.backend, series.digest);
            @let whisker = style.whisker();
            @for point in points {
                @let (at_x, at_y) = place(point);
                @let last = (at_x, at_y) == *end;
                @if last {
                    (line((x.at(kb(point.bytes.lo)), at_y), (x.at(kb(point.bytes.hi)), at_y), &whisker))
                    (line((at_x, y.at(seconds(point.recovery.lo))), (at_x, y.at(seconds(point.recovery.hi))), &whisker))
                }
                circle class=(style.dot) cx=(n(at_x)) cy=(n(at_y)) r=(if last { "5" } else { "2.2" }) { title { (point.hint) } }
            }
            (line((end.0 + 6.0, end.1), (area.right() + 12.0, *height), "leader"))
            (text(area.right() + 16.0, height + 4.0, "start", "label", &series.label))
        }
    };
    (markup, area.bottom() + 40.0)
}

#[cfg(test)]
mod tests {
    use schema::rows::Traffic;

    use super::*;

    fn trial(backend: &str, bytes: u64) -> Trial {
        let cell = [("backend", backend), ("payload", "digest"), ("workers", "9")];
        let row = |span: &str, plane: &str, sent_bytes| Traffic {
            source: "transport".into(),
            node: 1,
            plane: plane.into(),
            span: span.into(),
            unit: "datagrams".into(),
            class: "control".into(),
            sent: 0,
            sent_bytes,
            received: 0,
            received_bytes: 0,
            lost_packets: None,
        };
        Trial {
            cell: Cell(cell.map(|(name, value)| (name.into(), value.into())).into()),
            outcome: "completed".into(),
            traffic: vec![
                row("job", "replication", bytes),
                row("startup", "replication", 1 << 40),
                row("job", "learning", 1 << 40),
            ],
            ..Trial::default()
        }
    }

    fn answers(trials: Vec<Trial>) -> Vec<(String, Answer)> {
        of(&Experiment { name: "own".into(), trials, ..Experiment::default() })
    }

    fn answer(trials: Vec<Trial>) -> Option<Answer> {
        answers(trials).pop().map(|(_, answer)| answer)
    }

    #[test]
    fn a_store_that_failed_is_not_recommended() {
        let failed = Trial { outcome: "failed".into(), ..trial("raft-subset", 1) };
        let trials = vec![trial("raft", 9), trial("raft-subset", 1), failed];
        let caption = answer(trials).unwrap().caption.join(" ");
        let expected = "With 10 nodes, raft sends the least data among the stores that finished every run without data loss. The traffic of \
                        raft-subset excludes the cost of replacing a failed voter, because no run replaced one. Note that \
                        raft-subset did not finish 1 of 2 runs.";
        assert!(caption.starts_with(expected), "{caption}");
    }

    #[test]
    fn each_network_has_an_answer() {
        let over = |link: &str, mut trial: Trial| {
            trial.cell.0.insert("link".into(), link.into());
            trial
        };
        let trials =
            [("lan", "raft", 9), ("lan", "gossip", 90), ("wifi-pi3", "raft", 80), ("wifi-pi3", "gossip", 8)];
        let trials = trials.map(|(link, backend, bytes)| over(link, trial(backend, bytes)));
        let found = answers(trials.into());
        let first = |index: usize| (found[index].0.as_str(), found[index].1.caption[0].as_str());
        assert_eq!(found.len(), 2);
        let expected = "With 10 nodes and Ethernet (lan), raft sends the least data.";
        assert_eq!(first(0), ("own, Ethernet (lan)", expected));
        let expected = "With 10 nodes and Wi-Fi (wifi-pi3), gossip sends the least data.";
        assert_eq!(first(1), ("own, Wi-Fi (wifi-pi3)", expected));
    }

    #[test]
    fn the_store_that_sends_least_is_named_without_the_start_up() {
        let trials = |count: u64| {
            (0..count).flat_map(|i| {
                [trial("raft", 9000 + i), trial("gossip", 90_000 + i), trial("ledger", 45_000 + i)]
            })
        };
        let found = answer(trials(5).collect()).unwrap();
        let (caption, rows) = (found.caption.join(" "), &found.stores.rows);
        assert!(caption.starts_with("With 10 nodes, raft sends the least data."), "{caption}");
        assert!(
            caption.contains(
                "Byzantine nodes, at 5.0 times the traffic of raft and 0.5 times the traffic of gossip."
            ),
            "{caption}"
        );
        let of = |row: usize| [rows[row][0].as_str(), rows[row][1].as_str()];
        assert_eq!([of(0), of(1), of(2)], [["raft", "9.0 kB"], ["ledger", "45.0 kB"], ["gossip", "90.0 kB"]]);
        assert!(!caption.contains("preliminary"), "{caption}");
        let few = answer(trials(1).collect()).unwrap().caption.join(" ");
        assert!(few.contains("has only 1 of the 5 trials"), "{few}");
    }

    #[test]
    fn one_store_is_no_comparison() {
        assert!(answer(vec![trial("raft", 1), trial("none", 1)]).is_none());
    }
}
