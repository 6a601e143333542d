//! What a trial ran with, once every default was filled in. Stores, parts of an experiment and single runs are all
//! compared by this.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use replication::config::CommonOptions;
use replication::config::Payload;
use replication::{NodeId, Settings};
use serde::{Deserialize, Serialize};

use super::inputs::Inputs;
use super::options::{Scope, scope_of};
use super::{Plan, Trial, WorkloadPlan};
use crate::units::NS_PER_MS;

/// The value of a switch that is given. One that is not has no entry.
pub const ON: &str = "on";
/// Timeouts are whole milliseconds, so matched detection times are equal only after rounding.
const DETECTION_STEP_MS: u64 = 5;
/// It names a program of one machine, which each part of an experiment may have in another place.
const INTERPRETER: &str = "python";

/// The effective options of a trial.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolved {
    /// The value of each option that is not [incidental](Scope::Incidental).
    pub options: BTreeMap<String, String>,
    /// What the options do not show. Each completes a sentence that starts with the store's name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remarks: Vec<String>,
}

impl Resolved {
    /// Resolves `trial` without I/O, so input files are named by their paths.
    #[must_use]
    pub fn of(trial: &Trial) -> Self {
        let mut options: BTreeMap<String, String> = BTreeMap::new();
        for (name, value) in arguments(trial) {
            options.entry(name.into()).and_modify(|all| *all += &format!("; {value}")).or_insert(value);
        }
        Self { options, remarks: remarks(&trial.plan) }
    }

    /// Resolves `trial`, and names its input files by their digests. A plan has an absolute path for each file that it
    /// takes from this machine, so no option has to be known here.
    #[must_use]
    pub fn with_digests(trial: &Trial, inputs: &mut Inputs) -> Self {
        let mut resolved = Self::of(trial);
        for (option, values) in resolved.options.iter_mut().filter(|(option, _)| *option != INTERPRETER) {
            let named = values.split("; ").map(|value| {
                let path = Path::new(value.strip_prefix(external::PREFIX).unwrap_or(value));
                path.is_absolute()
                    .then(|| inputs.name(option, path))
                    .flatten()
                    .unwrap_or_else(|| value.into())
            });
            *values = named.collect::<Vec<_>>().join("; ");
        }

        let mut link = trial.plan.link.clone();
        let files = Vec::from_iter(trial.plan.link.trace_files());
        for trace in [&mut link.uplink_trace, &mut link.downlink_trace].into_iter().flatten() {
            if files.contains(&&*trace) {
                *trace = inputs.name("link", Path::new(trace)).unwrap_or_else(|| trace.clone());
            }
        }
        resolved.options.extend(link.to_option().map(|link| ("link".into(), link)));
        resolved
    }

    #[must_use]
    pub fn get(&self, option: &str) -> Option<&str> {
        self.options.get(option).map(String::as_str)
    }

    /// Returns the options whose values are not those of `other`.
    #[must_use]
    pub fn differences<'a>(&'a self, other: &'a Self) -> BTreeSet<&'a str> {
        let names = self.options.keys().chain(other.options.keys()).map(String::as_str);
        names.filter(|name| self.get(name) != other.get(name)).collect()
    }

    /// Says how this differs from `earlier`, which should have been the same trial.
    #[must_use]
    pub fn change_from(&self, earlier: &Self) -> Option<String> {
        let mut changed = self.differences(earlier);
        changed.remove(INTERPRETER);
        // The stores' defaults follow from the job, and would only hide the cause.
        if changed.iter().any(|option| scope_of(option) == Scope::Job) {
            changed.retain(|option| scope_of(option) == Scope::Job);
        }

        let describe = |option: &&str| {
            let [now, before] = [self, earlier].map(|it| abbreviated(it.get(option).unwrap_or("none")));
            format!("--{option} is {now} instead of {before}")
        };
        (!changed.is_empty()).then(|| Vec::from_iter(changed.iter().map(describe)).join(", and "))
    }
}

/// Shortens a long value, such as the faults of a trace. Different values stay different.
#[must_use]
pub fn abbreviated(value: &str) -> String {
    const MAX_CHARS: usize = 100;

    if value.chars().count() <= MAX_CHARS {
        return value.into();
    }
    let start: String = value.chars().take(MAX_CHARS / 2).collect();
    format!("{start}… (digest {})", &blake3::hash(value.as_bytes()).to_hex()[..8])
}

/// Returns the options of `trial`, corrected to what its store can really do.
fn arguments(trial: &Trial) -> Vec<(&'static str, String)> {
    let plan = &trial.plan;
    let backend = plan.backend.description();
    let mut all = trial.options();
    all.retain(|(name, value)| scope_of(name) != Scope::Incidental && value.as_deref() != Some("off"));

    // Equal election timeouts do not give equal detection times.
    let detection_ms = (mean_detection_ns(&plan.backend, plan.initial_members) + NS_PER_MS / 2) / NS_PER_MS;
    let detection = match (detection_ms + DETECTION_STEP_MS / 2) / DETECTION_STEP_MS {
        0 => "never".into(),
        steps => format!("{}ms", steps * DETECTION_STEP_MS),
    };
    all.push(("detection-time", Some(detection)));

    if backend.is_external {
        all.retain(|(name, _)| !name.starts_with("adaptive-"));
    }
    let sends_model = backend.is_external || backend.elects && plan.backend.common.payload == Payload::Inline;
    if sends_model && matches!(&plan.workload, WorkloadPlan::Federated(job) if job.reuse) {
        all.push(("no-reuse", None));
    }
    all.into_iter().map(|(name, value)| (name, value.unwrap_or_else(|| ON.into()))).collect()
}

fn remarks(plan: &Plan) -> Vec<String> {
    let common = plan.backend.common;
    if let Some(system) = plan.system() {
        return system.differences(&CommonOptions { adaptive: false, ..common });
    }

    let backend = plan.backend.description();
    match common.autopilot {
        _ if !backend.is_byzantine_tolerant || !backend.demotes_voters => Vec::new(),
        Some(autopilot) => vec![format!(
            "demotes dead voters. That voids its Byzantine guarantee beyond that of {} nodes, because attackers can \
             make others look dead; `--voter-grace never` keeps it",
            autopilot.min_voters
        )],
        None => vec!["keeps dead voters, because demoting them would void its Byzantine guarantee".into()],
    }
}

/// Returns the mean time from the aggregator's crash until the first of `nodes` nodes suspects it, or 0 without failover.
#[must_use]
pub fn mean_detection_ns(settings: &Settings, nodes: u64) -> u64 {
    let (low_ns, high_ns) = settings.detection_ns();
    let members: Vec<NodeId> = (1..=nodes.min(super::MAX_SIMULATED_NODES)).map(NodeId).collect();
    let first_ns = first_timeout_ns(low_ns, high_ns, settings.rules().electorate(&members).len() as u64);

    // An election timeout runs from the last heartbeat, which on average was half an interval before the crash.
    let head_start_ns =
        if settings.rules().uses_election_timeout() { settings.common.heartbeat_ns / 2 } else { 0 };
    first_ns.saturating_sub(head_start_ns)
}

/// Returns the mean of the shortest timeout that the followers among `voters` nodes draw from a range. The least of
/// k uniform values is at 1/(k+1) of it.
#[must_use]
pub fn first_timeout_ns(low_ns: u64, high_ns: u64, voters: u64) -> u64 {
    low_ns + high_ns.saturating_sub(low_ns) / voters.max(1)
}
