//! The tables of a map that ran on real processes, such as the comparison with etcd and other systems.
//!
//! Settings without faults give the put times, and the last of them also gives bytes, memory and disk space.
//! Settings with faults give the failover times; those whose names agree up to the first comma share a column.

use schema::stats::median;
use schema::units::{show_bytes, show_ns};

use super::tables::{finished, show_bytes_or_dash};
use super::{Cell, Label, Map, Purpose, Sample};
use crate::table::Table;

/// Put times that differ by less than this count as equal.
const TIE_PERCENT: u64 = 5;

impl Cell<'_> {
    /// Returns `value` of each finished run, in ascending order.
    fn values(&self, value: fn(&Sample) -> Option<u64>) -> Vec<u64> {
        let mut values: Vec<u64> =
            self.runs.iter().filter(|run| run.finished).filter_map(|run| value(run)).collect();
        values.sort_unstable();
        values
    }

    /// Returns whether every run finished without losing a checkpoint.
    fn is_sound(&self) -> bool {
        self.finished() == self.runs.len() && self.checkpoints_lost() == 0
    }

    fn puts_ns(&self) -> Vec<u64> {
        self.values(|run| run.put_ns)
    }

    /// Returns the bytes per round, the memory of the largest host and the disk space of all hosts.
    fn resources(&self) -> [Option<f64>; 3] {
        [
            self.bytes_per_round().map(|mean| mean.value),
            self.mean(|run| run.rss_peak_bytes),
            self.mean(|run| run.disk_bytes),
        ]
    }
}

fn show_median(values_ns: &[u64]) -> String {
    median(values_ns).map_or("-".into(), show_ns)
}

/// Formats the median and the range of sorted times.
fn show_range(values_ns: &[u64]) -> String {
    match values_ns {
        [low, .., high] => format!("{}\n{} to {}", show_median(values_ns), show_ns(*low), show_ns(*high)),
        _ => show_median(values_ns),
    }
}

impl Map {
    /// Returns the settings without faults, and those with faults.
    fn settings_by_faults(&self) -> (Vec<&Label>, Vec<&Label>) {
        let has_faults =
            |run: &Sample, setting: &Label| run.setting == setting.name && run.faults_injected > 0;
        let has_run = |setting: &&Label| {
            self.row(&setting.name, Purpose::Real).iter().any(|cell| !cell.runs.is_empty())
        };
        self.settings
            .iter()
            .filter(has_run)
            .partition(|setting| !self.samples.iter().any(|run| has_faults(run, setting)))
    }

    /// Returns each store's runs in all settings.
    fn totals(&self) -> Vec<Cell<'_>> {
        let runs = |store: &str| self.samples.iter().filter(|run| run.store == store).collect();
        self.stores
            .iter()
            .map(|Label { name, .. }| Cell { store: name, runs: runs(name), pairs: Vec::new() })
            .collect()
    }

    /// Returns the table with a row for each store.
    pub(super) fn systems_table(&self) -> Table {
        let (calm, faulty) = self.settings_by_faults();
        let mut table = Table {
            title: "Real systems".into(),
            head: vec![String::new()],
            rows: self.stores.iter().map(|store| vec![store.name.clone()]).collect(),
            note: format!(
                "{} Times are medians. Failover lasts from the fault until a new aggregator serves; a dash means that none \
                 took over. The bytes sent per checkpoint, the memory of the largest host (including the job's) and the \
                 disk space of all hosts are for {}. Bold is best among the stores that finished every run and lost nothing.",
                self.about,
                calm.last().map_or("no setting", |setting| &setting.name)
            ),
            ..Table::default()
        };
        let totals = self.totals();
        let mut add_column = |name: String, values: Vec<Option<u64>>, show: fn(u64) -> String| {
            let sound = values.iter().zip(&totals).filter(|(_, total)| total.is_sound());
            let (column, least) = (table.head.len(), sound.filter_map(|(value, _)| *value).min());
            table.head.push(name);
            for (row, value) in values.into_iter().enumerate() {
                table.rows[row].push(value.map_or("-".into(), show));
                let is_best = value.is_some() && value == least && totals[row].is_sound();
                table.best.extend(is_best.then_some((row, column)));
            }
        };
        for Label { name, .. } in &calm {
            let puts = self.row(name, Purpose::Real).iter().map(|cell| median(&cell.puts_ns())).collect();
            add_column(format!("put\n{name}"), puts, show_ns);
        }
        let kind = |setting: &str| setting.split(',').next().unwrap_or_default().to_lowercase();
        for group in faulty.chunk_by(|a, b| kind(&a.name) == kind(&b.name)) {
            let of_store = |store: &Label| {
                let runs = self.samples.iter().filter(|run| run.store == store.name);
                let runs = runs.filter(|run| group.iter().any(|setting| setting.name == run.setting));
                median(&runs.filter_map(|run| run.recovery_ns).collect::<Vec<_>>())
            };
            add_column(
                format!("failover\n{}", kind(&group[0].name)),
                self.stores.iter().map(of_store).collect(),
                show_ns,
            );
        }
        if let Some(largest) = calm.last() {
            let cells = self.row(&largest.name, Purpose::Real);
            for (index, name) in ["sent", "memory", "disk"].into_iter().enumerate() {
                let bytes = cells.iter().map(|cell| cell.resources()[index].map(|bytes| bytes as u64));
                add_column(name.into(), bytes.collect(), show_bytes);
            }
        }
        table.head.extend(["finished", "lost"].map(String::from));
        for (row, total) in table.rows.iter_mut().zip(&totals) {
            row.extend([finished(total), total.checkpoints_lost().to_string()]);
        }
        table
    }

    /// Returns sentences that name the stores which failed or lost checkpoints, and say how often each other store has a faster put than the first one. Settings with
    /// faults count too, so it also tells of defeats that the main table does not show.
    #[must_use]
    pub fn findings_on_real_processes(&self) -> String {
        let Some((first, others)) = self.stores.split_first() else { return String::new() };
        let puts_ns = |setting: &Label| -> Vec<Option<u64>> {
            self.row(&setting.name, Purpose::Real).iter().map(|cell| median(&cell.puts_ns())).collect()
        };
        let rows: Vec<Vec<Option<u64>>> = self.settings.iter().map(puts_ns).collect();
        let wins = others.iter().zip(1..).filter_map(|(other, column)| {
            let is_faster = |row: &&Vec<Option<u64>>| {
                row[column].is_some_and(|its_ns| {
                    row[0].is_none_or(|own_ns| its_ns * 100 < own_ns * (100 - TIE_PERCENT))
                })
            };
            let count = rows.iter().filter(is_faster).count();
            (count > 0).then(|| format!("{} in {count}", other.name))
        });
        let wins = wins.reduce(|list, next| format!("{list}, {next}")).unwrap_or("no other store".into());
        let unsound = self.totals().into_iter().filter(|total| !total.is_sound()).map(|total| {
            let (runs, lost) = (finished(&total), total.checkpoints_lost());
            format!("{} finished {runs} runs, and lost {lost} acknowledged checkpoints. ", total.store)
        });
        format!(
            "{}Over all {} settings, {} loses in put time, by more than {TIE_PERCENT} %, to {wins}.",
            unsound.collect::<String>(),
            rows.len(),
            first.name
        )
    }

    /// Returns a table of the stores' descriptions, and one for each setting.
    pub(super) fn systems_details(&self) -> Vec<Table> {
        let stores = Table {
            title: "Stores".into(),
            head: vec!["store".into()],
            rows: self.stores.iter().map(|store| vec![format!("{}: {}", store.name, store.about)]).collect(),
            note:
                "The tables below give the median and the range of the runs' times, and means of their bytes."
                    .into(),
            ..Table::default()
        };
        let row = |cell: &Cell| {
            let times =
                [cell.puts_ns(), cell.values(|run| run.recovery_ns)].map(|values_ns| show_range(&values_ns));
            let counts = [cell.store.to_owned(), finished(cell), cell.checkpoints_lost().to_string()];
            counts.into_iter().chain(times).chain(cell.resources().map(show_bytes_or_dash)).collect()
        };
        let of_setting = |setting: &Label| Table {
            title: setting.name.clone(),
            head: ["store", "finished", "lost", "put", "failover", "sent per round", "memory", "disk"]
                .map(String::from)
                .into(),
            rows: self.row(&setting.name, Purpose::Real).iter().map(row).collect(),
            note: self
                .samples
                .iter()
                .filter(|run| run.setting == setting.name && !run.failure.is_empty())
                .fold(setting.about.clone(), |note, run| {
                    format!("{note} {} failed with seed {}: {}.", run.store, run.seed, run.failure)
                }),
            ..Table::default()
        };
        [stores].into_iter().chain(self.settings.iter().map(of_setting)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::map;
    use super::*;

    #[test]
    fn a_faster_store_is_named_but_is_best_only_if_it_loses_nothing() {
        let measured = |change: fn(&mut Sample)| {
            let mut map = map(change);
            for run in &mut map.samples {
                run.purpose = Purpose::Real;
                run.put_ns = Some(if run.store == "b" { 2_000_000 } else { 30_000_000 });
            }
            (map.findings_on_real_processes(), map.systems_table())
        };
        let (findings, table) = measured(|_| ());
        assert!(
            findings.starts_with("Over all 1 settings, a loses") && findings.ends_with("to b in 1."),
            "{findings}"
        );
        assert_eq!(table.head, ["", "put\nLAN", "sent", "memory", "disk", "finished", "lost"]);
        assert!(table.best.contains(&(1, 1)) && !table.best.contains(&(0, 1)));

        let (findings, table) =
            measured(|run| (run.checkpoints_lost, run.finished) = (u64::from(run.seed == 1), run.seed > 0));
        assert!(findings.starts_with("b finished 9/10 runs, and lost 1 acknowledged"), "{findings}");
        assert_eq!(table.rows[1][5..], ["9/10", "1"]);
        assert!(table.best.iter().all(|(row, _)| *row == 0) && table.best.contains(&(0, 1)));
    }
}
