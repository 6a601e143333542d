//! The text above the table of `compare`: the job, what is equal for all stores, and what is not.

use std::collections::BTreeMap;

use schema::experiment::{Options, Store, show_value, values_of};
use schema::fault::{Fault, When, Who};
use schema::link::LinkKind;
use schema::plan::{Durability, PlacementKind, Plan, Trial, WorkloadPlan};
use schema::units::{NS_PER_MS, exact_ms, show_bytes, show_ns};

use crate::cli::mean_detection_ns;

/// Each describes a property in which stores must be equal for a fair comparison, if the trial's store has it.
const PROPERTIES: [fn(&Trial) -> Option<String>; 9] = [
    durability,
    reuse,
    compression,
    detection,
    adaptive,
    heartbeat,
    fast_failover,
    dedicated_aggregator,
    stateless,
];

fn durability(trial: &Trial) -> Option<String> {
    Some(if trial.durability == Durability::Memory { "in memory" } else { "on disk" }.into())
}

fn reuse(Trial { plan, .. }: &Trial) -> Option<String> {
    let WorkloadPlan::Federated(job) = &plan.workload else { return None };
    Some(
        if job.reuse { "reuse of the training's copies" } else { "no reuse of the training's copies" }.into(),
    )
}

fn compression(Trial { plan, .. }: &Trial) -> Option<String> {
    let compression = plan.backend.delivery().map(|_| plan.backend.common.compression);
    Some(format!("compression {}", compression.unwrap_or_default()))
}

fn detection(Trial { plan, .. }: &Trial) -> Option<String> {
    if plan.backend.detection_ns() == (0, 0) {
        return Some("no failover".into());
    }
    // Timeouts are whole milliseconds, so matched times are equal only after rounding.
    let detection_ms = mean_detection_ns(&plan.backend, plan.initial_members) / NS_PER_MS;
    Some(format!("detection after {}", show_ns((detection_ms + 5) / 10 * 10 * NS_PER_MS)))
}

fn adaptive(Trial { plan, .. }: &Trial) -> Option<String> {
    (plan.backend.common.adaptive && plan.system().is_none()).then(|| "adaptive timeouts".into())
}

fn heartbeat(trial: &Trial) -> Option<String> {
    Some(format!("heartbeat {}", exact_ms(trial.plan.backend.common.heartbeat_ns)))
}

fn fast_failover(trial: &Trial) -> Option<String> {
    trial.plan.backend.common.fast_failover.then(|| "fast failover".into())
}

fn dedicated_aggregator(trial: &Trial) -> Option<String> {
    (!trial.plan.job()?.aggregator_trains).then(|| "an aggregator that does not train".into())
}

fn stateless(trial: &Trial) -> Option<String> {
    trial.plan.job()?.stateless.then(|| "no checkpoints".into())
}

/// Describes the job of `trials`, of which there is one for each store.
pub(super) fn job(trials: &[Trial], options: &Options) -> String {
    let plan = &trials[0].plan;
    let mut parts = vec![format!("{} {}", plan.initial_members, nodes(plan))];
    for option in
        ["link", "topology", "app", "client", "fraction-train", "data", "partition", "target-accuracy"]
    {
        parts.extend(options.get(option).map(|value| format!("{option} {}", show_value(value))));
    }
    if let Some(job) = plan.job() {
        let time = options.get("fit-time").map(|time| format!(" of {}", show_value(time)));
        let noun = if job.rounds == 1 { "round" } else { "rounds" };
        parts.push(format!("{} {noun}{}", job.rounds, time.unwrap_or_default()));
        if !options.contains_key("app") {
            parts.push(format!("a model of {}", show_bytes(job.parameter_bytes)));
        }
    }
    if matches!(&plan.workload, WorkloadPlan::Federated(job) if job.trains_built_in_model() && job.data.is_none())
    {
        parts.push("synthetic images".into());
    }

    let equal = PROPERTIES.into_iter().filter_map(|property| {
        property(&trials[0]).filter(|first| trials.iter().all(|it| property(it).as_ref() == Some(first)))
    });
    let changes = options.get("member").map(|it| format!(" Members: {}.", values_of(it).join(" ")));
    format!(
        "{}. Faults: {}.{}\nEqual settings: {}.",
        parts.join(", "),
        faults(options),
        changes.unwrap_or_default(),
        equal.collect::<Vec<_>>().join(", "),
    )
}

/// Kills one more node together with the previous fault, because each fault waits for the one before it.
pub(super) const KILL_ANOTHER: &str = "kill@random,time:0";

fn faults(options: &Options) -> String {
    let values = ["fault", "availability"].into_iter().filter_map(|option| options.get(option));
    let faults: Vec<String> = values.flat_map(values_of).collect();
    match faults.as_slice() {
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

/// Returns the differences between `stores`, and other reasons to distrust their ranking.
pub(super) fn caveats(stores: &[Store], trials: &[Trial], options: &Options) -> Vec<String> {
    let mut caveats = Vec::new();
    for property in PROPERTIES {
        let mut names_by_value: BTreeMap<Option<String>, Vec<&str>> = BTreeMap::new();
        for (store, trial) in stores.iter().zip(trials) {
            names_by_value.entry(property(trial)).or_default().push(&store.name);
        }
        if names_by_value.len() > 1 {
            let groups = names_by_value
                .into_iter()
                .filter_map(|(value, names)| Some(format!("{} ({})", value?, names.join(", "))));
            caveats.push(format!("Not equal: {}.", groups.collect::<Vec<_>>().join("; ")));
        }
    }
    for (store, Trial { plan, .. }) in stores.iter().zip(trials) {
        let differences = plan.system().map(|system| system.differences(&plan.backend.common));
        let differences = differences.filter(|all| !all.is_empty());
        caveats.extend(differences.map(|all| format!("Not equal: {} {}.", store.name, all.join("; it "))));
    }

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
