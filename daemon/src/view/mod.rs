//! The state of the cluster and its jobs as an operator reads it. The commands `status` and `jobs`, the status
//! page and the daemon's log all show these tables and lines. This module does no I/O.

mod attendance;
mod events;
mod log;
mod text;

use std::collections::BTreeMap;
use std::fmt;

use comfy_table::{ContentArrangement, presets};
use replication::NodeId;

pub(crate) use self::attendance::{JobsAttendance, absence_warning, attendance, attended_jobs};
pub(crate) use self::events::events;
pub(crate) use self::log::StatusLog;
pub(crate) use self::text::printable;
use self::text::printable_cell;
use crate::cluster::{HostStatus, Status, TrainerStatus, Trainers, Unreplicated};
use crate::jobs::{JobStatus, Lag, Machine, OutputLocation};

/// Formats a size in decimal units, such as kB or MB.
pub(crate) fn size(bytes: u64) -> String {
    indicatif::DecimalBytes(bytes).to_string()
}

/// Returns the name under which operators know a host or a trainer.
pub(crate) fn name_of(node: NodeId) -> String {
    Trainers::number(node).map_or_else(|| format!("node {node}"), |number| format!("trainer {number}"))
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats how long ago something happened.
fn age(seconds: u64) -> String {
    format!("{} ago", duration(seconds))
}

/// Formats `items` for a cell of a table, which shows a dash if there are none.
pub(crate) fn list(items: impl IntoIterator<Item: ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".into() } else { items.join(", ") }
}

/// A table of text. `Display` formats it for a terminal.
pub(crate) struct Table {
    pub(crate) header: Vec<&'static str>,
    pub(crate) rows: Vec<Vec<String>>,
    /// Lines that follow the table, for what is too long for a cell.
    pub(crate) notes: Vec<String>,
}

impl Table {
    pub(crate) fn new<const N: usize>(
        header: [&'static str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> Self {
        Self { header: header.into(), rows: rows.into_iter().map(Vec::from).collect(), notes: Vec::new() }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = comfy_table::Table::new();
        table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
        table.set_header(self.header.iter().map(|title| title.to_uppercase()));
        table.add_rows(
            self.rows.iter().map(|row| Vec::from_iter(row.iter().map(|cell| printable_cell(cell)))),
        );
        table.column_iter_mut().for_each(|column| _ = column.set_padding((0, 2)));
        f.write_str(&table.trim_fmt())?;
        if !self.notes.is_empty() {
            write!(f, "\n\n{}", self.notes.join("\n"))?;
        }
        Ok(())
    }
}

/// Says what is wrong with `host`, if anything, and how to fix it.
fn host_note(host: &HostStatus) -> Option<String> {
    let trouble = host.problem.as_ref().or(host.warning.as_ref())?;
    Some(format!("node {} ({}): {trouble}", host.node, host.address))
}

/// The hosts of a cluster. An asterisk marks the one whose view this is.
pub(crate) fn hosts(status: &Status) -> Table {
    let mut newest = BTreeMap::new();
    for (job, round) in status.hosts.iter().flat_map(|host| &host.rounds) {
        newest.entry(job).and_modify(|newest| *newest = round.max(*newest)).or_insert(round);
    }

    let row = |host: &HostStatus| {
        let state = match (&host.problem, host.reachable) {
            (None, _) if host.missing_bytes > Some(0) => "catching up",
            (None, _) => "ok",
            (Some(_), true) => "not ready",
            (Some(_), false) => "unreachable",
        };

        // With several jobs, show for how many of them the host is up to date, instead of its newest round.
        let round = if newest.len() > 1 && !host.rounds.is_empty() {
            let current = host.rounds.iter().filter(|(job, round)| newest.get(job) == Some(round)).count();
            format!("{current}/{} jobs", newest.len())
        } else {
            list(host.rounds.values())
        };

        [
            format!("{}{}", host.node, if host.node == status.node { "*" } else { "" }),
            host.address.to_string(),
            host.role.to_string(),
            state.into(),
            list(host.round_trip_us.map(|us| format!("{:.1} ms", us as f64 / 1000.0))),
            list(&host.version),
            round,
            list(host.free_disk_bytes.map(size)),
        ]
    };

    let header = ["Node", "Address", "Role", "State", "RTT", "Version", "Round", "Free"];
    let notes = status.hosts.iter().filter_map(host_note).collect();
    Table { notes, ..Table::new(header, status.hosts.iter().map(row)) }
}

/// The machines that only train a Flower app.
pub(crate) fn trainers(status: &Status) -> Table {
    let row = |&TrainerStatus { number, online }| {
        let state = if online { "online" } else { "offline" };
        [number.to_string(), Trainers::node(number).to_string(), state.into()]
    };
    Table::new(["Trainer", "Flower node ID", "State"], status.trainers.iter().map(row))
}

/// Says where the files of a Flower app are, once it no longer runs.
fn output_note(status: &JobStatus) -> Option<String> {
    let OutputLocation { node, folders } = status.output.as_ref().filter(|_| status.host.is_none())?;
    Some(format!("files of {}: on node {node}, in {}", status.job, folders.join(" or ")))
}

/// Says what the loss of a training program's host would cost now.
pub(crate) fn unreplicated_note(Unreplicated { job, node, stored_round, lag }: &Unreplicated) -> String {
    let Lag { saved_round, age_s, .. } = *lag;
    let overdue = if lag.is_overdue() { " (overdue)" } else { "" };
    let stored = stored_round.map_or("none".into(), |round| format!("round {round}"));
    format!(
        "lag of {job}: {}{overdue}; round {saved_round} is only on node {node}, and the replicas have {stored}",
        duration(age_s)
    )
}

/// The state of each job.
pub(crate) fn jobs(jobs: &[JobStatus]) -> Table {
    let row = |status: &JobStatus| {
        [
            status.job.to_string(),
            status.state.to_string(),
            list(status.host),
            list(&status.standbys),
            list(status.round),
            list(status.checkpoint_age_s.map(age)),
            status.restarts.to_string(),
            list(status.lag.map(|lag| duration(lag.age_s))),
        ]
    };
    let note =
        |status: &JobStatus| Some(format!("last error of {}: {}", status.job, status.last_error.as_ref()?));
    let lag_note = |status: &JobStatus| Unreplicated::of(status).as_ref().map(unreplicated_note);
    let header = ["Job", "State", "Node", "Standbys", "Round", "Stored", "Restarts", "Lag"];
    let notes = [lag_note, output_note, note].into_iter().flat_map(|note| jobs.iter().filter_map(note));
    let notes = notes.chain(jobs.iter().flat_map(events::advice)).collect();
    Table { notes, ..Table::new(header, jobs.iter().map(row)) }
}

/// The machines that train for the running Flower apps, if there are any.
pub(crate) fn machines(jobs: &[JobStatus]) -> Option<Table> {
    let rows = jobs.iter().flat_map(|status| {
        status.machines.iter().map(|Machine { name, state, reason, warning }| {
            [
                status.job.to_string(),
                name.clone(),
                state.to_string(),
                list(reason.as_ref().or(warning.as_ref())),
            ]
        })
    });
    Some(Table::new(["Job", "Machine", "State", "Reason"], rows)).filter(|table| !table.rows.is_empty())
}
