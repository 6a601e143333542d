//! The HTML status page. It is self-contained, with no scripts and no external resources.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::plot;
use crate::Error;
use crate::cluster::{Health, Status};
use crate::jobs::{Catalog, JobName, JobStatus, Metrics};

const STYLE: &str = "
:root { color-scheme: light dark; font: 15px/1.5 system-ui, sans-serif }
body { max-width: 60rem; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.4rem } h2 { font-size: 1.1rem; margin-top: 2rem }
section { overflow-x: auto }
table { border-collapse: collapse; width: 100% }
th, td { padding: .3rem 1.2rem .3rem 0; text-align: left; border-bottom: 1px solid #8884 }
#hosts table, #jobs table { min-width: 50rem }
.name { white-space: nowrap }
.number { text-align: right; font-variant-numeric: tabular-nums; white-space: nowrap }
#verdict { padding: .6rem 1rem; border-left: .4rem solid; font-weight: 600 }
#verdict.healthy { border-color: #2a2; background: #2a22 }
#verdict.degraded { border-color: #d90; background: #d902 }
#verdict.unavailable { border-color: #d33; background: #d332 }
a { color: inherit }
.failed, .unreachable, .rejected, .broken { color: #d33; font-weight: 600 }
";

/// Formats a size in decimal units, such as kB or MB.
pub(crate) fn size(bytes: u64) -> String {
    indicatif::DecimalBytes(bytes).to_string()
}

/// Formats how long ago something happened.
pub(crate) fn age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7200 => format!("{} min ago", seconds / 60),
        7200..172_800 => format!("{} h ago", seconds / 3600),
        _ => format!("{} days ago", seconds / 86_400),
    }
}

/// Formats `items` for a cell of a table, which shows a dash if there are none.
pub(crate) fn list(items: impl IntoIterator<Item: ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".into() } else { items.join(", ") }
}

pub(super) fn render(
    status: &Status,
    states: &Result<Vec<JobStatus>, Error>,
    jobs: &Result<Vec<Catalog>, Error>,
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
            h2 { "Hosts" }
            section #hosts { (hosts(status)) }
            h2 { "Jobs" }
            section #jobs {
                @match states {
                    Ok(states) if states.is_empty() => p { "There is no job yet." },
                    Ok(states) => (job_states(states)),
                    Err(error) => p { (error) },
                }
            }
            @for job in states.iter().flatten().filter(|job| !job.machines.is_empty()) {
                h2 { "Machines of " (job.job) }
                section.machines { (machines(job)) }
            }
            @for (job, metrics) in plotted {
                h2 { "Metrics of " (job) " by round" }
                (plot::render(metrics))
            }
            @if !status.trainers.is_empty() {
                h2 { "Trainers" }
                section #trainers { (trainers(status)) }
            }
            h2 { "Checkpoints" }
            section #checkpoints {
                @match jobs {
                    Ok(jobs) if jobs.is_empty() => p { "No job has a checkpoint yet." },
                    Ok(jobs) => (checkpoints(status, jobs)),
                    Err(error) => p { (error) },
                }
            }
        }
    };
    page.into_string()
}

fn hosts(status: &Status) -> Markup {
    html! {
        table {
            tr { th { "Node" } th { "Address" } th { "Role" } th { "State" } th.number { "Round trip" } th { "Version" } th.number { "Free disk" } }
            @for host in &status.hosts {
                tr {
                    td { (host.node) }
                    td { (host.address) }
                    td { (host.role) }
                    td { (host.problem.as_deref().or(host.warning.as_deref()).unwrap_or("ok")) }
                    td.number { @if let Some(us) = host.round_trip_us { (format!("{:.1} ms", us as f64 / 1000.0)) } }
                    td { (host.version.as_deref().unwrap_or_default()) }
                    td.number { @if let Some(bytes) = host.free_disk_bytes { (size(bytes)) } }
                }
            }
        }
    }
}

fn job_states(states: &[JobStatus]) -> Markup {
    html! {
        table {
            tr { th { "Job" } th { "State" } th { "Node" } th { "Standbys" } th.number { "Round" } th.number { "Stored" } th.number { "Restarts" } th { "Last error" } }
            @for job in states {
                tr {
                    td { a href={ "?job=" (job.job) } { (job.job) } }
                    td.(job.state) { (job.state) }
                    td { (list(job.host)) }
                    td { (list(&job.standbys)) }
                    td.number { (list(job.round)) }
                    td.number { (list(job.checkpoint_age_s.map(age))) }
                    td.number { (job.restarts) }
                    td { (list(&job.last_error)) }
                }
            }
        }
    }
}

fn machines(job: &JobStatus) -> Markup {
    html! {
        table {
            tr { th { "Machine" } th { "State" } th { "Reason" } }
            @for machine in &job.machines {
                tr { td.name { (machine.name) } td.(machine.state) { (machine.state) } td { (list(&machine.reason)) } }
            }
        }
    }
}

fn trainers(status: &Status) -> Markup {
    let numbers =
        |online| status.trainers.iter().filter(move |one| one.online == online).map(|one| one.number);
    html! { p { "Online: " (list(numbers(true))) br; "Offline: " (list(numbers(false))) } }
}

fn checkpoints(status: &Status, jobs: &[Catalog]) -> Markup {
    let replicas = |catalog: &Catalog, round: u64| {
        let hosts =
            status.hosts.iter().filter(|host| host.rounds.get(&catalog.job.to_string()) == Some(&round));
        hosts.map(|host| host.node.to_string()).collect::<Vec<_>>().join(", ")
    };
    html! {
        table {
            tr { th { "Job" } th.number { "Round" } th.number { "Size" } th.number { "Metric" } th { "Pinned" } th { "Digest" } th { "Newest on nodes" } }
            @for catalog in jobs {
                @for stored in &catalog.checkpoints {
                    tr {
                        td { (catalog.job) }
                        td.number { (stored.round) }
                        td.number { (size(stored.content.bytes)) }
                        td.number { @if let Some(metric) = stored.metric { (metric) } }
                        td { @if stored.pinned { "yes" } }
                        td { code { (stored.content.digest) } }
                        td { (replicas(catalog, stored.round)) }
                    }
                }
            }
        }
    }
}
