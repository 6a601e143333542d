//! Renders the results of `harness map` in Markdown and HTML: the main table of stores by setting, and the
//! detail tables.

use maud::{Markup, html};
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

fn finished(cell: &Cell) -> String {
    format!("{}/{}", cell.finished(), cell.runs.len())
}

/// Returns the text lines for one store in one setting: runs finished, slowdown, share of traffic, and any
/// lost checkpoints.
fn lines(cell: &Cell) -> Vec<String> {
    let mut lines = vec![finished(cell)];
    if cell.finished() > 0 {
        lines.push(format!("{} slower", percent(cell.slowdown())));
        lines.push(format!("{} of traffic", percent(cell.traffic_share())));
    }
    lines.extend((cell.checkpoints_lost() > 0).then(|| format!("{} lost", cell.checkpoints_lost())));
    lines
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

    /// Returns, for each store in `setting`, the text lines of its table cell and whether the store is among
    /// the best.
    fn cells(&self, setting: &Label) -> Vec<(Vec<String>, bool)> {
        let cells = self.row(&setting.name, Purpose::Map);
        let best = rank(&cells).best;
        cells.iter().map(|cell| (lines(cell), best.iter().any(|other| other.store == cell.store))).collect()
    }

    fn legend(&self) -> String {
        format!(
            "{} Each cell shows the runs that finished, their slowdown relative to a fault-free run without replication, and \
             the share of all traffic that the store added. Bold is best; several bold cells are a tie. All cells are \
             simulated. † marks settings in which a shorter job on real processes agreed with its simulation within {}.",
            self.about,
            percent(Some(TOLERANCE))
        )
    }

    /// Returns the map as a Markdown table with its legend.
    #[must_use]
    pub fn markdown(&self) -> String {
        let names: Vec<&str> = self.stores.iter().map(|store| store.name.as_str()).collect();
        let mut text = format!("| | {} |\n|---|{}\n", names.join(" | "), "---|".repeat(names.len()));
        for setting in &self.settings {
            text += &format!("| {} |", self.row_name(setting));
            for (lines, is_best) in self.cells(setting) {
                let (lines, bold) = (lines.join("<br>"), if is_best { "**" } else { "" });
                text += &format!(" {bold}{lines}{bold} |");
            }
            text.push('\n');
        }
        format!("{text}\n{}\n", self.legend())
    }

    pub(crate) fn html(&self) -> Markup {
        html! {
            div class="scroll" { table class="map" {
                thead { tr { td {} @for store in &self.stores { th scope="col" title=(store.about) { (store.name) } } } }
                tbody { @for setting in &self.settings { tr {
                    th scope="row" title=(setting.about) { (self.row_name(setting)) }
                    @for (lines, is_best) in self.cells(setting) {
                        td class=[is_best.then_some("best")] { @for line in lines { div { (line) } } }
                    }
                } } }
            } }
            p class="note" { (self.legend()) }
        }
    }

    /// Returns the detail tables of the map: the properties of each store, the costs in each setting, and the
    /// comparison of simulated with real runs.
    #[must_use]
    pub fn details(&self) -> Vec<Table> {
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
            rows: self.stores.iter().zip(&first).map(store).collect(),
            note: "A store that is not safe in a partition ranks first only where the safe ones finish less often or lose checkpoints."
                .into(),
        };
        let mut settings: Vec<Table> = self.settings.iter().map(|setting| self.costs(setting)).collect();
        if let Some(table) = settings.first_mut() {
            table.note += " This table and those for the other settings show means of the finished runs. Byte \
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
            [cell.store.into(), finished(cell)]
                .into_iter()
                .chain(times)
                .chain(bytes)
                .chain([busiest])
                .collect()
        };
        let head = [
            "store",
            "finished",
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
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::map;
    use super::*;

    #[test]
    fn the_best_cells_are_bold_and_losses_are_shown() {
        let text = map(|run| run.checkpoints_lost = 1).markdown();
        let row = "| LAN | **10/10<br>9.0 % slower<br>5.0 % of traffic** | 10/10<br>9.0 % slower<br>5.0 % of traffic<br>10 lost |";
        assert!(text.contains(row), "{text}");
    }

    #[test]
    fn a_setting_is_confirmed_only_if_real_processes_agree() {
        let is_marked = |change: fn(&mut Sample)| {
            let mut all = map(|_| ());
            for (purpose, runs) in [(Purpose::Twin, map(|_| ())), (Purpose::Real, map(change))] {
                all.samples.extend(runs.samples.into_iter().map(|run| Sample { purpose, ..run }));
            }
            all.markdown().contains("| LAN † |")
        };
        assert!(is_marked(|run| run.all_bytes = 1100));
        assert!(!is_marked(|run| run.all_bytes = 1300));
        assert!(!is_marked(|run| run.finished = run.seed > 0));
    }
}
