//! The front page of a report: what a map shows, in three sentences, one figure and a table, and then its details.
//!
//! The sentences compare the first two stores of the sweeps, which keep equally many copies, and then the first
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
        let points: Vec<Point> = self.sweeps.iter().flat_map(|sweep| self.points(sweep)).collect();
        let points: Vec<&Point> = points.iter().filter(|point| point.cells.len() >= 3).collect();
        let savings = points.iter().filter_map(|point| Some((*point, point.traffic_ratio(2)?)));
        let cheapest = savings.max_by(|a, b| a.1.total_cmp(&b.1));
        let riskiest = points.iter().max_by(|a, b| a.reliability_gap().total_cmp(&b.reliability_gap()));
        if let Some(((cheapest, _), riskiest)) = cheapest.zip(riskiest) {
            parts.push(Part::Sentences(vec![
                self.equal_copies(&points),
                fewer_copies(cheapest),
                risk(riskiest),
            ]));
            parts.push(Part::Figure(figures::headline(self, cheapest.sweep, riskiest.sweep, command)));
        }
        parts.extend((!self.settings.is_empty()).then(|| Part::Table(self.overview())));
        parts
    }

    /// Compares the first two stores of the sweeps, at `points` and in the settings of the table.
    fn equal_copies(&self, points: &[&Point]) -> String {
        let stores = [0, 1].map(|store| points[0].cells[store].store);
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
        let exceptions = stores.iter().zip(&wins).filter(|(_, won)| !won.is_empty());
        let exceptions =
            exceptions.map(|(store, won)| format!("; {store} wins {} ({})", won.len(), won.join(", ")));
        format!(
            "With equally many copies of a checkpoint, {} and {} tie in {} of {} simulated settings{}.",
            stores[0],
            stores[1],
            seen.len() - wins[0].len() - wins[1].len(),
            seen.len(),
            exceptions.collect::<String>()
        )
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
            parts.extend([Part::Heading("Sweeps"), Part::Figure(figures::winners(self, command))]);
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
        let Part::Sentences(sentences) = map.answer("").remove(0) else { panic!("sentences come first") };
        sentences.join(" ")
    }

    #[test]
    fn the_sentences_follow_the_samples() {
        let alike = sentences(|_| ());
        assert!(alike.contains("a and b tie in 1 of 1 simulated settings."), "{alike}");
        assert!(alike.contains("In no setting does a finish clearly more jobs than few."), "{alike}");
        let different = sentences(|run| match (run.setting.as_str(), run.store.as_str()) {
            ("Nodes: 5", "a") => run.job_ns = Some(5000),
            ("Nodes: 50", "few") => (run.replication_bytes, run.finished) = (15, run.seed < 4),
            _ => {}
        });
        for expected in [
            "tie in 1 of 2 simulated settings; b wins 1 (nodes: 5).",
            "a factor of up to 10: 50 B per round for a, against 5 B for few (nodes: 50).",
            "a finishes 10 of 10 jobs where few finishes 4 (nodes: 50).",
        ] {
            assert!(different.contains(expected), "{different}");
        }
    }
}
