//! The HTML status page. It is self-contained, with no scripts and no external resources.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::plot;
use crate::Error;
use crate::cluster::{Health, Status};
use crate::jobs::{Catalog, JobName, JobStatus, Metrics};
use crate::view::{self, JobsAttendance, Table, list, size};

const STYLE: &str = "
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif }
body { max-width: 60rem; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.4rem } h2 { font-size: 1.1rem; margin-top: 2rem }
section { overflow-x: auto }
table { border-collapse: collapse; width: 100% }
th, td { padding: .3rem 1.2rem .3rem 0; text-align: left; border-bottom: 1px solid #8884 }
#hosts table, #jobs table { min-width: 50rem }
#attendance { max-height: 24rem; overflow-y: auto }
.machine { white-space: nowrap }
.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap }
#verdict, .warning { padding: .6rem 1rem; border-left: .4rem solid; font-weight: 600 }
#verdict.healthy { border-color: #2a2; background: #2a22 }
#verdict.degraded, .warning { border-color: #d90; background: #d902 }
#verdict.unavailable { border-color: #d33; background: #d332 }
a { color: inherit }
.failed, .unreachable, .rejected, .broken { color: #d33; font-weight: 600 }
";

/// The columns that are aligned to the right.
const NUMBER_COLUMNS: [&str; 7] = ["RTT", "Round", "Free", "Stored", "Restarts", "Size", "Metric"];

/// What the page and the metrics show.
pub(super) struct Overview {
    pub(super) status: Status,
    pub(super) jobs: Result<Vec<JobStatus>, Error>,
    pub(super) catalogs: Result<Vec<Catalog>, Error>,
}

impl Overview {
    /// Hides the errors that users' code has raised, because they can quote a secret, and the apps' folders.
    pub(super) fn hide_private_text(&mut self) {
        for job in self.jobs.iter_mut().flatten() {
            job.output = None;
            let reasons =
                job.machines.iter_mut().flat_map(|machine| [&mut machine.reason, &mut machine.warning]);
            for text in reasons.chain([&mut job.last_error]).flatten() {
                *text = "see `checkpoint-store jobs`".into();
            }
        }
    }
}

pub(super) fn render(
    Overview { status, jobs, catalogs }: &Overview,
    attendance: &JobsAttendance,
    plotted: &[(JobName, Metrics)],
) -> String {
    let class = match status.health {
        Health::Healthy => "healthy",
        Health::Degraded => "degraded",
        Health::Unavailable => "unavailable",
    };

    let page = html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width, initial-scale=1";
            meta http-equiv="refresh" content="10";
            title { (class) " - checkpoint-store" }
            style { (PreEscaped(STYLE)) (PreEscaped(plot::STYLE)) }
            h1 { "checkpoint-store: node " (status.node) }
            p #verdict .(class) { (status.verdict) }
            @for warning in jobs.iter().flatten().filter_map(view::absence_warning) { p.warning { (warning) } }
            h2 { "Hosts" }
            section #hosts { (table(&view::hosts(status))) }
            h2 { "Jobs" }
            section #jobs {
                @match jobs {
                    Ok(jobs) if jobs.is_empty() => p { "There is no job yet." },
                    Ok(jobs) => (table(&view::jobs(jobs))),
                    Err(error) => p { (error) },
                }
            }
            @if let Some(machines) = jobs.as_deref().ok().and_then(view::machines) {
                h2 { "Machines" }
                section.machines { (table(&machines)) }
            }
            @if let Some(attendance) = view::attendance(attendance, usize::MAX) {
                h2 { "Attendance" }
                section #attendance { (table(&attendance)) }
            }
            @for (job, metrics) in plotted {
                h2 { "Metrics of " (job) " by round" }
                (plot::render(metrics))
            }
            @if !status.trainers.is_empty() {
                h2 { "Trainers" }
                section #trainers { (table(&view::trainers(status))) }
            }
            h2 { "Checkpoints" }
            section #checkpoints {
                @match catalogs {
                    Ok(catalogs) if catalogs.is_empty() => p { "No job has a checkpoint yet." },
                    Ok(catalogs) => (table(&checkpoints(status, catalogs))),
                    Err(error) => p { (error) },
                }
            }
        }
    };
    page.into_string()
}

fn table(Table { header, rows, notes }: &Table) -> Markup {
    let number = |title| NUMBER_COLUMNS.contains(title).then_some("number");
    html! {
        table {
            tr { @for title in header { th class=[number(title)] { (title) } } }
            @for row in rows {
                tr {
                    @for (title, text) in header.iter().zip(row) {
                        @match *title {
                            // In the table of jobs, a name links to that job's plots.
                            "Job" if header.contains(&"Standbys") => td { a href={ "?job=" (text) } { (text) } },
                            "State" => td.(text) { (text) },
                            "Machine" => td.machine { (text) },
                            "Digest" => td { code { (text) } },
                            _ => td class=[number(title)] { (text) },
                        }
                    }
                }
            }
        }
        @for note in notes { p { (note) } }
    }
}

fn checkpoints(status: &Status, catalogs: &[Catalog]) -> Table {
    let rows = catalogs.iter().flat_map(|catalog| {
        catalog.checkpoints.iter().map(|stored| {
            let job = catalog.job.to_string();
            let hosts = status.hosts.iter().filter(|host| host.rounds.get(&job) == Some(&stored.round));
            let hosts = list(hosts.map(|host| host.node));
            [
                job,
                stored.round.to_string(),
                size(stored.content.bytes),
                list(stored.metric),
                list(stored.pinned.then_some("yes")),
                stored.content.digest.to_string(),
                hosts,
            ]
        })
    });
    Table::new(["Job", "Round", "Size", "Metric", "Pinned", "Digest", "Newest on nodes"], rows)
}
