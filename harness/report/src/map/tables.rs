//! The tables of a simulated map: the main table of stores by setting, and the detail tables.

use schema::units::{show_bytes, show_ns};

use super::{Cell, Label, Map, Purpose, Sample, rank};
use crate::table::Table;

/// Simulated and real runs count as agreeing if their job times and their traffic differ by at most this
/// fraction.
const TOLERANCE: f64 = 0.15;

/// Formats a share as a percentage, with one decimal below 10 %.
#[must_use]
pub fn percent(share: Option<f64>) -> String {
    match share.map(|share| share * 100.0) {
        None => "-".into(),
        Some(value) if value.abs() < 0.05 => "0.0 %".into(),
        Some(value) if value.abs() < 9.95 => format!("{value:.1} %"),
        Some(value) => format!("{value:.0} %"),
    }
}

#[must_use]
pub fn show_bytes_or_dash(bytes: Option<f64>) -> String {
    bytes.map_or_else(|| "-".into(), |bytes| show_bytes(bytes as u64))
}

#[must_use]
pub fn show_ns_or_dash(ns: Option<f64>) -> String {
    ns.map_or_else(|| "-".into(), |ns| show_ns(ns as u64))
}

pub(super) fn finished(cell: &Cell) -> String {
    format!("{}/{}", cell.finished(), cell.runs.len())
}

/// Describes one store in one setting: its slowdown and share of traffic, and then anything that went wrong.
fn summary(cell: &Cell) -> String {
    let number = |share| percent(share).replace(" %", "");
    let costs = (cell.finished() > 0)
        .then(|| format!("{} / {}", number(cell.slowdown()), number(cell.traffic_share())));
    let failures = (cell.finished() < cell.runs.len()).then(|| format!("{} finish", finished(cell)));
    let losses = (cell.checkpoints_lost() > 0).then(|| format!("{} lost", cell.checkpoints_lost()));
    [costs, failures, losses].into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// The quantities that are compared between simulated and real runs: the job's duration and its total
/// traffic.
const CHECKED: [fn(&Sample) -> Option<u64>; 2] = [|run| run.job_ns, |run| Some(run.all_bytes)];

fn simulated_by_real(twin: &Cell, real: &Cell, value: fn(&Sample) -> Option<u64>) -> Option<f64> {
    Some(twin.mean(value)? / real.mean(value)?)
}

impl Map {
    /// Returns, for each store, its simulated runs and its runs on real processes of the same job in
    /// `setting`. Stores that lack either kind of run are left out.
    fn checks(&self, setting: &str) -> Vec<(Cell<'_>, Cell<'_>)> {
        let pairs = self.row(setting, Purpose::Twin).into_iter().zip(self.row(setting, Purpose::Real));
        pairs.filter(|(twin, real)| !twin.runs.is_empty() && !real.runs.is_empty()).collect()
    }

    /// Returns whether the runs on real processes confirm the simulations of `setting`. For every store, the
    /// same share of runs must finish, and job time and traffic must agree within [`TOLERANCE`].
    fn is_confirmed(&self, setting: &str) -> bool {
        let agree = |(twin, real): &(Cell, Cell)| {
            let is_close = |ratio: f64| (ratio - 1.0).abs() <= TOLERANCE;
            twin.finished() * real.runs.len() == real.finished() * twin.runs.len()
                && CHECKED.iter().all(|value| simulated_by_real(twin, real, *value).is_none_or(is_close))
        };
        let checks = self.checks(setting);
        checks.len() == self.stores.len() && checks.iter().all(agree)
    }

    fn row_name(&self, setting: &Label) -> String {
        format!("{}{}", setting.name, if self.is_confirmed(&setting.name) { " †" } else { "" })
    }

    /// Returns the table of stores by setting.
    pub(super) fn overview(&self) -> Table {
        let mut table = Table {
            title: "Time added / traffic added, in percent".into(),
            head: [String::new()]
                .into_iter()
                .chain(self.stores.iter().map(|store| store.name.replacen(", ", ",\n", 1)))
                .collect(),
            note: format!(
                "{} Time is relative to the same job without a store and without faults, and leaves out the interrupted \
                 round, which every store repeats; with a worker fewer it can be negative. Traffic is the store's share of \
                 all bytes. \"Lost\" counts acknowledged checkpoints. Bold is best, or a tie. All cells are simulated; † \
                 marks settings in which real processes agreed with the simulator within {}.",
                self.about,
                percent(Some(TOLERANCE))
            ),
            ..Table::default()
        };
        for (row, setting) in self.settings.iter().enumerate() {
            let cells = self.row(&setting.name, Purpose::Map);
            let best = rank(&cells).best;
            let columns =
                cells.iter().zip(1..).filter(|(cell, _)| best.iter().any(|it| it.store == cell.store));
            table.best.extend(columns.map(|(_, column)| (row, column)));
            table.rows.push([self.row_name(setting)].into_iter().chain(cells.iter().map(summary)).collect());
        }
        table
    }

    /// Returns the detail tables of the map: the properties of each store, the costs in each setting, and the
    /// comparison of simulated with real runs.
    pub(super) fn detail_tables(&self) -> Vec<Table> {
        let first =
            self.settings.first().map(|setting| self.row(&setting.name, Purpose::Map)).unwrap_or_default();
        let store = |(label, cell): (&Label, &Cell)| {
            let is_safe = if cell.is_partition_safe() { "yes" } else { "no" };
            vec![
                format!("{}: {}", label.name, label.about),
                cell.tolerated_losses().to_string(),
                is_safe.into(),
            ]
        };
        let stores = Table {
            title: "Stores".into(),
            head: ["store", "simultaneous losses tolerated", "safe in a partition"].map(String::from).into(),
            rows: self.stores.iter().zip(&first).filter(|(_, cell)| !cell.runs.is_empty()).map(store).collect(),
            note: "A store that is not safe in a partition ranks first only where the safe ones finish less often or lose checkpoints."
                .into(),
            ..Table::default()
        };
        let mut settings: Vec<Table> = self.settings.iter().map(|setting| self.costs(setting)).collect();
        if let Some(table) = settings.first_mut() {
            table.note += " This table and those for the other settings show means of the finished runs. \
                \"Repeated\" is the time lost in interrupted rounds. Byte \
                counts exclude the baseline's traffic, except that of the busiest node, which is its total \
                replication traffic per run.";
        }
        [stores].into_iter().chain(settings).chain(self.fidelity()).collect()
    }

    fn costs(&self, setting: &Label) -> Table {
        let row = |cell: &Cell| {
            let times: [fn(&Sample) -> Option<u64>; 3] =
                [|run| run.detection_ns, |run| run.recovery_ns, |run| run.put_ns];
            let bytes: [fn(&Sample) -> Option<u64>; 3] = [
                |run| Some(run.idle_bytes_per_s),
                |run| run.bytes_per_checkpoint,
                |run| run.bytes_per_failure,
            ];
            let times = times.map(|value| show_ns_or_dash(cell.mean(value)));
            let bytes = bytes.map(|value| show_bytes_or_dash(cell.net(value)));
            let busiest = show_bytes_or_dash(cell.mean(|run| Some(run.busiest_node_bytes)));
            [cell.store.into(), finished(cell), percent(cell.repeated())]
                .into_iter()
                .chain(times)
                .chain(bytes)
                .chain([busiest])
                .collect()
        };
        let head = [
            "store",
            "finished",
            "repeated",
            "detection",
            "recovery",
            "put",
            "per idle second",
            "per checkpoint",
            "per failure",
            "busiest node",
        ];
        Table {
            title: setting.name.clone(),
            head: head.map(String::from).into(),
            rows: self.row(&setting.name, Purpose::Map).iter().map(row).collect(),
            note: setting.about.clone(),
            ..Table::default()
        }
    }

    fn fidelity(&self) -> Option<Table> {
        let mut rows = Vec::new();
        for setting in &self.settings {
            for (twin, real) in self.checks(&setting.name) {
                let ratios =
                    CHECKED.into_iter().chain([(|run| Some(run.replication_bytes)) as fn(&Sample) -> _]);
                let ratios = ratios.map(|value| {
                    simulated_by_real(&twin, &real, value).map_or("-".into(), |it| format!("{it:.2}"))
                });
                let name = format!("{}, {}", setting.name, real.store);
                rows.push([name, finished(&real), finished(&twin)].into_iter().chain(ratios).collect());
            }
        }
        (!rows.is_empty()).then(|| Table {
            title: "Simulator validation".into(),
            head: ["", "finished, real", "finished, simulated", "time", "all bytes", "replication bytes"]
                .map(String::from)
                .into(),
            rows,
            note: "A shorter job in network namespaces, and its simulation. Ratios are simulated / measured."
                .into(),
            ..Table::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::map;
    use super::*;

    #[test]
    fn the_best_cells_are_bold_and_losses_are_shown() {
        let table = map(|run| (run.checkpoints_lost, run.finished) = (1, run.seed < 9)).overview();
        assert_eq!(table.rows, [["LAN", "9.0 / 5.0", "8.0 / 5.0\n9/10 finish\n10 lost"]]);
        assert_eq!(table.best, [(0, 1)]);
    }

    #[test]
    fn a_setting_is_confirmed_only_if_real_processes_agree() {
        let is_marked = |change: fn(&mut Sample)| {
            let mut all = map(|_| ());
            for (purpose, runs) in [(Purpose::Twin, map(|_| ())), (Purpose::Real, map(change))] {
                all.samples.extend(runs.samples.into_iter().map(|run| Sample { purpose, ..run }));
            }
            all.overview().rows[0][0] == "LAN †"
        };
        assert!(is_marked(|run| run.all_bytes = 1100));
        assert!(!is_marked(|run| run.all_bytes = 1300));
        assert!(!is_marked(|run| run.finished = run.seed > 0));
    }
}
