//! The text above the table of `compare`: the job, and reasons to distrust the ranking. The report itself says how
//! the stores differ.

use schema::experiment::{Options, show_value, values_of};
use schema::fault::{Fault, When, Who};
use schema::link::LinkKind;
use schema::plan::options::{Scope, scope_of};
use schema::plan::{PlacementKind, Plan, Trial, WorkloadPlan};
use schema::units::{NS_PER_MS, show_bytes, show_ns};

/// The options of the job that [`job`] puts into words, or that say nothing new.
const IN_WORDS: [&str; 11] = [
    "nodes",
    "placement",
    "workload",
    "engine",
    "rounds",
    "fit-time",
    "parameter-bytes",
    "fault",
    "availability",
    "member",
    "shuffle-ids",
];

/// Describes the job of `plan`, which has `options` at every point and differs in the `varied` ones.
pub(super) fn job(plan: &Plan, options: &Options, varied: &[String]) -> String {
    let is_fixed = |option: &str| varied.iter().all(|it| it != option);
    let count = if is_fixed("nodes") { plan.initial_members.to_string() } else { "N".into() };
    let mut parts = vec![format!("{count} {}", nodes(plan))];

    for (option, value) in options {
        if scope_of(option) == Scope::Job && !IN_WORDS.contains(&option.as_str()) {
            parts.push(format!("{option} {}", show_value(value)));
        }
    }
    if let Some(job) = plan.job() {
        let count = if is_fixed("rounds") { format!("{} ", job.rounds) } else { String::new() };
        let noun = if count == "1 " { "round" } else { "rounds" };
        let time = options.get("fit-time").map(|time| format!(" of {}", show_value(time)));
        parts.push(format!("{count}{noun}{}", time.unwrap_or_default()));
        if !options.contains_key("app") && is_fixed("parameter-bytes") {
            parts.push(format!("a model of {}", show_bytes(job.parameter_bytes)));
        }
    }
    if matches!(&plan.workload, WorkloadPlan::Federated(job) if job.trains_built_in_model() && job.data.is_none())
    {
        parts.push("synthetic images".into());
    }

    let changes = options.get("member").map(|it| format!(" Members: {}.", values_of(it).join(" ")));
    let scan = if varied.is_empty() { String::new() } else { format!(" Varied: {}.", varied.join(", ")) };
    format!("{}. Faults: {}.{}{scan}", parts.join(", "), faults(options), changes.unwrap_or_default())
}

/// Kills one more node together with the previous fault, because each fault waits for the one before it.
pub(super) const KILL_ANOTHER: &str = "kill@random,time:0";

fn faults(options: &Options) -> String {
    let values = ["fault", "availability"].into_iter().filter_map(|option| options.get(option));
    let faults: Vec<String> = values.flat_map(values_of).collect();
    match faults.as_slice() {
        [] => "those of each point".into(),
        [first, others @ ..] if !others.is_empty() && others.iter().all(|fault| fault == KILL_ANOTHER) => {
            format!("{first}, with {} of the other nodes killed at the same time", others.len())
        }
        _ => faults.join(" "),
    }
}

fn nodes(plan: &Plan) -> &'static str {
    match plan.placement {
        PlacementKind::Process => "processes on loopback",
        PlacementKind::Netns => "processes in network namespaces",
        PlacementKind::Ssh | PlacementKind::Command => "hosts",
        PlacementKind::Simulated => "simulated nodes",
    }
}

/// Returns reasons to distrust the ranking of `trials`, of which there is one for each store.
pub(super) fn caveats(trials: &[Trial], options: &Options) -> Vec<String> {
    let mut caveats = Vec::new();
    let externals = trials.iter().filter(|trial| trial.plan.system().is_some()).count();
    if (1..trials.len()).contains(&externals) {
        caveats.push(
            "Not equal: our stores run inside the node, and other systems behind an adapter. The store `daemon` is \
             our Raft behind such an adapter."
                .into(),
        );
    }
    if misses_catch_up(trials) {
        caveats.push(
            "Traffic decides no rank: behind an adapter, a node that returns may not have caught up when the run \
             ends. Compare traffic with --fault kill@aggregator,random:3."
                .into(),
        );
    }
    caveats.extend(simulator(&trials[0].plan).map(String::from));
    if trials.iter().any(waits_for_killed_worker) {
        caveats.push(
            "The simulator notices a killed worker only after a timeout, which differs between stores and can \
             outlast these short rounds. Confirm differences in time on real processes."
                .into(),
        );
    }
    caveats.extend(trace(&trials[0]).filter(|_| options.contains_key("availability")));
    caveats
}

/// Returns whether a trial can end before a returning node has caught up. A run waits for the replicas of our
/// stores, but cannot see those of an external system.
pub(super) fn misses_catch_up(trials: &[Trial]) -> bool {
    let is_temporary =
        |fault: &Fault| !fault.kind.ends_processes() || fault.kind.restart_after_ns().is_some();
    trials.iter().any(|trial| trial.plan.system().is_some() && trial.faults.iter().any(is_temporary))
}

fn simulator(plan: &Plan) -> Option<&'static str> {
    match LinkKind::of(&plan.link, plan.topology.as_ref()) {
        _ if plan.placement != PlacementKind::Simulated => None,
        LinkKind::SimulatedOnly => Some(
            "Real processes cannot run on this network, so the simulator has not been compared with them here. Do \
             not rely on differences in time.",
        ),
        LinkKind::Fast => Some(
            "On so fast a link the processor limits a put, and the simulator leaves it out. Confirm differences in \
             time on real processes.",
        ),
        _ => None,
    }
}

/// Returns whether a simulated round may wait for a killed worker. A real host reports at once that the worker's
/// port is closed, but a simulated one stays silent.
fn waits_for_killed_worker(Trial { plan, faults, .. }: &Trial) -> bool {
    let (_, longest_detection_ns) = plan.backend.detection_ns();
    let has_short_rounds =
        plan.job().is_some_and(|job| job.fit_time.longest_ms() * NS_PER_MS < longest_detection_ns);
    let kills_worker = faults.iter().any(|fault| fault.kind.ends_processes() && fault.who != Who::Aggregator);
    plan.placement == PlacementKind::Simulated && has_short_rounds && kills_worker
}

/// Says how much of an availability trace the job covers, unless that is all of it.
fn trace(trial: &Trial) -> Option<String> {
    let job = trial.plan.job()?;
    let training_ns = (job.fit_time.longest_ms() * NS_PER_MS).saturating_mul(job.rounds);
    let later = trial.faults.iter().filter_map(|fault| match fault.when {
        When::Time(due_ns) if due_ns > training_ns => Some(due_ns),
        _ => None,
    });

    Some(format!(
        "The job trains for {}, but {} of the trace's {} faults come later, up to {}. Raise --rounds or \
         --availability-speed to include them.",
        show_ns(training_ns),
        later.clone().count(),
        trial.faults.len(),
        show_ns(later.max()?),
    ))
}
