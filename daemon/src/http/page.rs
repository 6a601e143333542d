//! The HTML status page. It loads nothing but its script, which keeps it up to date and says how old it is.

use maud::{DOCTYPE, Html, html};
use time::OffsetDateTime;

use super::plot;
use crate::cluster::{Health, Status};
use crate::jobs::{Catalog, JobName, JobState, JobStatus, Metrics};
use crate::view::{self, JobsAttendance, Table, list, size};

pub(super) const SCRIPT: &str = include_str!("page.js");
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'unsafe-inline'; \
                                 frame-ancestors 'none'";

const STYLE: &str = "
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif }
body { max-width: 60rem; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.4rem } h2 { font-size: 1.1rem; margin-top: 2rem }
section { overflow-x: auto }
table { border-collapse: collapse; width: 100% }
th, td { padding: .3rem 1.2rem .3rem 0; text-align: left; border-bottom: 1px solid #8884 }
#hosts table, #jobs table { min-width: 50rem }
#attendance { max-height: 24rem; overflow-y: auto }
#events table { min-width: 40rem }
.log { max-height: 24rem; display: flex; flex-direction: column-reverse }
.machine, .time { white-space: nowrap }
.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap }
p { overflow-wrap: anywhere }
nav a { margin-right: .6rem; white-space: nowrap }
#verdict, #silence, .warning { padding: .6rem 1rem; border-left: .4rem solid; font-weight: 600 }
#verdict.healthy { border-color: #2a2; background: #2a22 }
#verdict.degraded, .warning { border-color: #d90; background: #d902 }
#verdict.unavailable, #verdict.alarm, #silence { border-color: #d33; background: #d332 }
#silence, .stale #verdict { display: none }
.stale #silence { display: block }
.stale #age { font-weight: 600 }
.stale #details { opacity: .55; filter: grayscale(1) }
.stale .elapsed { text-decoration: line-through }
a { color: inherit }
.failed, .unreachable, .rejected, .broken { color: #d33; font-weight: 600 }
";

/// The columns that are aligned to the right.
const NUMBER_COLUMNS: [&str; 8] = ["RTT", "Round", "Free", "Stored", "Restarts", "Lag", "Size", "Metric"];

/// What the page and the metrics show.
pub(super) struct Overview {
    pub(super) status: Status,
    /// `None` if no leader answers.
    pub(super) jobs: Option<Vec<JobStatus>>,
    /// If no leader answers, those that this host knows.
    pub(super) catalogs: Vec<Catalog>,
}

impl Overview {
    /// Hides the errors that users' code has raised, because they can quote a secret, and the apps' folders.
    pub(super) fn hide_private_text(&mut self) {
        for job in self.jobs.iter_mut().flatten() {
            job.output = None;
            job.warnings.clear();
            let reasons =
                job.machines.iter_mut().flat_map(|machine| [&mut machine.reason, &mut machine.warning]);
            job.events.iter_mut().for_each(|event| event.error = None);
            for text in reasons.chain([&mut job.last_error]).flatten() {
                *text = "see `checkpoint-store jobs`".into();
            }
        }
    }
}

/// What the page shows of the past of the job that the reader has chosen, or else of the most interesting ones.
pub(super) struct Histories {
    pub(super) events: Option<Table>,
    /// The end of each log.
    pub(super) logs: Vec<(JobName, String)>,
    pub(super) attendance: JobsAttendance,
    pub(super) plotted: Vec<(JobName, Metrics)>,
}

pub(super) fn render(overview: &Overview, histories: &Histories, now: OffsetDateTime) -> String {
    let status = &overview.status;
    let Banner { class, title, lines } = Banner::new(overview);
    let (hour, minute, second) = now.to_hms();

    let page = html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            meta name="viewport" content="width=device-width, initial-scale=1";
            noscript { meta http-equiv="refresh" content="10"; }
            title { (title) " - checkpoint-store" }
            style { (Html::from_already_escaped_const(STYLE)) (Html::from_already_escaped_const(plot::STYLE)) }
            script src="page.js" defer {}
            main {
                h1 { "checkpoint-store: node " (status.node) }
                p #silence role="alert" { "out of date: node " (status.node) " does not answer" }
                p #verdict .(class) { @for line in lines { (line) br; } }
                p { span #age {} " It shows " (now.date()) (format!(" {hour:02}:{minute:02}:{second:02} UTC.")) }
                (links(status))
                div #details { (details(overview, histories)) }
            }
        }
    };
    page.into_string()
}

/// The state of the cluster and its jobs at a glance.
struct Banner {
    class: &'static str,
    /// For the browser's tab.
    title: &'static str,
    lines: Vec<String>,
}

impl Banner {
    fn new(Overview { status, jobs, .. }: &Overview) -> Self {
        let failed = jobs.iter().flatten().filter(|job| job.state == JobState::Failed);
        let failed = Vec::from_iter(failed.map(|job| &job.job));
        let verdict = status.verdict.clone();
        let below = |problem: String| vec![problem, format!("the cluster is {}", status.verdict)];

        let (class, title, lines) = match (status.health, &failed[..]) {
            (Health::Unavailable, _) => ("unavailable", "unavailable", vec![verdict]),
            (_, [job]) => ("alarm", "job failed", below(format!("job {job} has failed"))),
            (_, [_, ..]) => ("alarm", "jobs failed", below(format!("jobs {} have failed", list(&failed)))),
            (Health::Degraded, []) => ("degraded", "degraded", vec![verdict]),
            (Health::Healthy, []) if jobs.is_none() => ("degraded", "jobs unknown", below(NO_LEADER.into())),
            (Health::Healthy, []) => ("healthy", "healthy", vec![verdict]),
        };
        Self { class, title, lines }
    }
}

const NO_LEADER: &str = "The state of the jobs is unknown, because no leader answers.";

/// Links to the pages of the other hosts, for when this one stops answering.
fn links(status: &Status) -> Html {
    let others = status.hosts.iter().filter(|host| host.node != status.node);
    html! {
        nav {
            @if others.clone().any(|host| host.page.is_some()) {
                "This page on: "
                @for host in others {
                    @if let Some(url) = &host.page { a href=(url) { "node " (host.node) } " " }
                }
            } @else if others.clone().any(|host| host.reachable) {
                "Start the other hosts with " code { "--monitor" } " to get links to their pages."
            }
        }
    }
}

fn details(
    Overview { status, jobs, catalogs }: &Overview,
    Histories { events, logs, attendance, plotted }: &Histories,
) -> Html {
    html! {
        @for warning in jobs.iter().flatten().filter_map(view::absence_warning) { p.warning { (warning) } }
        h2 { "Hosts" }
        section #hosts { (table(&view::hosts(status))) }
        @if let Some(remedy) = status.remedy() { p.warning { (remedy) } }
        h2 { "Jobs" }
        section #jobs {
            @match jobs {
                Some(jobs) if jobs.is_empty() => p { "There is no job yet." },
                Some(jobs) => (table(&view::jobs(jobs))),
                None => p { (NO_LEADER) },
            }
        }
        @if let Some(events) = events {
            h2 { "Events" }
            section #events { (table(events)) }
        }
        @for (job, log) in logs {
            h2 { "End of the log of " (job) }
            section.log { pre { (log) } }
        }
        @if let Some(machines) = jobs.as_deref().and_then(view::machines) {
            h2 { "Machines" }
            section.machines #machines { (table(&machines)) }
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
            @if !catalogs.is_empty() { (table(&checkpoints(status, catalogs))) }
            @if jobs.is_none() {
                p { "Other hosts may have checkpoints that this host does not know of." }
            } @else if catalogs.is_empty() {
                p { "No job has a checkpoint yet." }
            }
        }
    }
}

fn table(Table { header, rows, notes }: &Table) -> Html {
    let number = |title| NUMBER_COLUMNS.contains(title).then_some("number");
    html! {
        table {
            tr { @for title in header { th class=[number(title)] { (title) } } }
            @for row in rows {
                tr {
                    @for (title, text) in header.iter().zip(row) {
                        @match *title {
                            // In the table of jobs, a name links to that job's events and plots.
                            "Job" if header.contains(&"Standbys") => td { a href={ "?job=" (text) } { (text) } },
                            "State" => td.(text) { (text) },
                            "Machine" => td.machine { (text) },
                            "Stored" | "Lag" => td.number.elapsed { (text) },
                            "Time" => td.time { (text) },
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
