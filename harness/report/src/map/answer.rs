//! The front page of a report: what a map shows, in three sentences, one figure and a table, and then its details.
//!
//! The sentences compare the first two stores of the sweeps, which keep equally many copies and detect failures
//! equally fast, and then the first
//! with the third, which keeps fewer. Every statement is computed, so that it also holds for a map of your own.

use std::collections::BTreeSet;

use schema::units::show_bytes;

use super::{Cell, Criterion, Map, Point, Purpose, figures};
use crate::draw::Figure;
use crate::table::Table;

/// A piece of the front page, independent of the output format.
#[derive(Debug)]
pub(crate) enum Part {
    Heading(&'static str),
    Sentences(Vec<String>),
    Figure(Figure),
    Table(Table),
}

/// How two stores compare over all settings in which one of them finishes.
struct Duel<'a> {
    stores: [&'a str; 2],
    settings: usize,
    /// For each store, the settings in which it beats the other.
    wins: [Vec<String>; 2],
}

impl Duel<'_> {
    fn score(&self) -> String {
        let Self { stores: [first, second], settings, wins } = self;
        let [first_wins, second_wins] = wins.each_ref().map(Vec::len);
        format!(
            "With equally many copies and equally fast failure detection, {first} and {second} tie in {} of {settings} \
             simulated settings; {first} wins {first_wins}, and {second} {second_wins}.",
            settings - first_wins - second_wins
        )
    }

    fn exceptions(&self) -> Vec<String> {
        let sides = [0, 1].into_iter().filter(|side| !self.wins[*side].is_empty());
        let sentence = |side: usize| {
            format!(
                "{} beats {} in these settings: {}.",
                self.stores[side],
                self.stores[1 - side],
                self.wins[side].join("; ")
            )
        };
        sides.map(sentence).collect()
    }
}

/// Turns the name of a column, such as `Raft, 5 voters`, into words for a sentence.
fn in_prose(cell: &Cell) -> String {
    cell.store.replacen(", ", " with ", 1)
}

impl Point<'_> {
    /// Describes the point for use in a sentence, such as `nodes: 300`.
    fn describe(&self) -> String {
        format!("{}: {}", self.sweep.name.to_lowercase(), self.name)
    }

    /// Returns how many times as many bytes the first store adds as the store at `other`.
    fn traffic_ratio(&self, other: usize) -> Option<f64> {
        let bytes = |store: usize| Some(self.cells.get(store)?.bytes_per_round()?.value.max(1.0));
        Some(bytes(0)? / bytes(other)?)
    }

    /// Returns by how much the first store's share of finished runs exceeds that of the third.
    fn reliability_gap(&self) -> f64 {
        self.cells[0].finished_share() - self.cells[2].finished_share()
    }
}

impl Map {
    /// Returns the main result. `command` recorded this map.
    pub(crate) fn answer(&self, command: &str) -> Vec<Part> {
        if !self.is_simulated() {
            return vec![
                Part::Table(self.systems_table()),
                Part::Sentences(vec![self.findings_on_real_processes()]),
            ];
        }
        let mut parts = Vec::new();
        let points = self.comparable_points();
        let savings = points.iter().filter_map(|point| Some((point, point.traffic_ratio(2)?)));
        let cheapest = savings.max_by(|a, b| a.1.total_cmp(&b.1));
        let riskiest = points.iter().max_by(|a, b| a.reliability_gap().total_cmp(&b.reliability_gap()));
        if let (Some(duel), Some((cheapest, _)), Some(riskiest)) = (self.duel(), cheapest, riskiest) {
            parts.push(Part::Sentences(vec![duel.score(), fewer_copies(cheapest), risk(riskiest)]));
            parts.push(Part::Figure(figures::headline(self, cheapest.sweep, riskiest.sweep, command)));
        }
        parts.extend((!self.settings.is_empty()).then(|| Part::Table(self.overview())));
        parts
    }

    /// Returns the points of all sweeps, if these have the three stores that the answer compares.
    fn comparable_points(&self) -> Vec<Point<'_>> {
        self.sweeps
            .iter()
            .flat_map(|sweep| self.points(sweep))
            .filter(|point| point.cells.len() >= 3)
            .collect()
    }

    /// Compares the first two stores of the sweeps, at their points and in the settings of the table.
    fn duel(&self) -> Option<Duel<'_>> {
        let points = self.comparable_points();
        let first = points.first()?;
        let stores = [0, 1].map(|store| first.cells[store].store);
        let of_table =
            self.settings.iter().map(|it| (it.name.to_lowercase(), self.row(&it.name, Purpose::Map)));
        let rows = of_table.chain(points.iter().map(|point| (point.describe(), point.cells.clone())));
        let (mut seen, mut wins) = (BTreeSet::new(), [Vec::new(), Vec::new()]);
        for (name, cells) in rows {
            let [Some(a), Some(b)] = stores.map(|store| cells.iter().find(|cell| cell.store == store)) else {
                continue;
            };
            // Several sweeps pass through the centre, which must count only once.
            let results: Vec<_> =
                a.runs.iter().chain(&b.runs).map(|run| (run.job_ns, run.all_bytes)).collect();
            if a.finished() + b.finished() > 0 && seen.insert(results) {
                wins[0].extend(beats(a, b).then(|| name.clone()));
                wins[1].extend(beats(b, a).then_some(name));
            }
        }
        Some(Duel { stores, settings: seen.len(), wins })
    }

    /// Returns the figures and tables behind the main result.
    pub(crate) fn details(&self, command: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        if !self.is_simulated() {
            parts.push(Part::Heading("Real systems in each setting"));
            parts.extend(self.systems_details().into_iter().map(Part::Table));
            return parts;
        }
        if !self.sweeps.is_empty() {
            parts.push(Part::Heading("Sweeps"));
            parts.extend(self.duel().map(|duel| Part::Sentences(duel.exceptions())));
            parts.push(Part::Figure(figures::winners(self, command)));
            parts.extend(
                (0..self.sweeps.len()).map(|index| Part::Figure(figures::costs(self, index, command))),
            );
        }
        if !self.settings.is_empty() {
            parts.push(Part::Heading("Costs in each setting"));
            parts.extend(self.detail_tables().into_iter().map(Part::Table));
        }
        parts
    }
}

/// Returns whether `a` beats `b` by the first criterion that separates them.
fn beats(a: &Cell, b: &Cell) -> bool {
    let decides = |criterion: &Criterion| criterion.prefers(a, b) || criterion.prefers(b, a);
    Criterion::ALL.into_iter().find(decides).is_some_and(|criterion| criterion.prefers(a, b))
}

fn fewer_copies(point: &Point) -> String {
    let bytes =
        |store: usize| show_bytes(point.cells[store].bytes_per_round().map_or(0, |mean| mean.value as u64));
    format!(
        "The number of copies changes the traffic by a factor of up to {:.0}: {} per round for {}, against {} for {} ({}).",
        point.traffic_ratio(2).unwrap_or(1.0),
        bytes(0),
        in_prose(&point.cells[0]),
        bytes(2),
        in_prose(&point.cells[2]),
        point.describe()
    )
}

fn risk(point: &Point) -> String {
    let (all, few) = (&point.cells[0], &point.cells[2]);
    if !Criterion::Finishes.prefers(all, few) {
        return format!(
            "In no setting does {} finish clearly more jobs than {}.",
            in_prose(all),
            in_prose(few)
        );
    }
    format!(
        "But fewer copies survive fewer failures: {} finishes {} of {} jobs where {} finishes {} ({}).",
        in_prose(all),
        all.finished(),
        all.runs.len(),
        in_prose(few),
        few.finished(),
        point.describe()
    )
}

#[cfg(test)]
mod tests {
    use super::super::{Centre, Label, Sample, Sweep};
    use super::*;

    /// Returns the sentences for a sweep of two points, with the stores `a`, `b` and `few`. All have the same
    /// results, apart from `change`.
    fn sentences(change: impl Fn(&mut Sample)) -> String {
        let mut map = super::super::tests::map(|_| ());
        let of_b = map.samples.iter().filter(|run| run.store == "b");
        let of_few: Vec<Sample> = of_b.map(|run| Sample { store: "few".into(), ..run.clone() }).collect();
        let runs = [std::mem::take(&mut map.samples), of_few].concat();
        for setting in ["Nodes: 5", "Nodes: 50"] {
            map.samples.extend(runs.iter().map(|run| Sample { setting: setting.into(), ..run.clone() }));
        }
        map.samples.iter_mut().for_each(change);
        map.stores.push(Label { name: "few".into(), about: String::new() });
        map.centre = Centre { about: String::new(), stores: ["a", "b", "few"].map(String::from).into() };
        map.sweeps =
            vec![Sweep { name: "Nodes".into(), about: String::new(), points: vec!["5".into(), "50".into()] }];
        let parts = map.answer("").into_iter().chain(map.details(""));
        let sentences =
            parts.filter_map(|part| if let Part::Sentences(words) = part { Some(words) } else { None });
        sentences.flatten().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_sentences_follow_the_samples() {
        let alike = sentences(|_| ());
        assert!(alike.contains("a and b tie in 1 of 1 simulated settings; a wins 0, and b 0."), "{alike}");
        assert!(alike.contains("In no setting does a finish clearly more jobs than few."), "{alike}");
        let different = sentences(|run| match (run.setting.as_str(), run.store.as_str()) {
            ("Nodes: 5", "a") => run.job_ns = Some(5000),
            ("Nodes: 50", "few") => (run.replication_bytes, run.finished) = (15, run.seed < 4),
            _ => {}
        });
        for expected in [
            "tie in 1 of 2 simulated settings; a wins 0, and b 1.",
            "b beats a in these settings: nodes: 5.",
            "a factor of up to 10: 50 B per round for a, against 5 B for few (nodes: 50).",
            "a finishes 10 of 10 jobs where few finishes 4 (nodes: 50).",
        ] {
            assert!(different.contains(expected), "{different}");
        }
    }
}
