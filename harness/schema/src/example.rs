//! Example plans, trials and hosts for use in tests.

use std::net::Ipv4Addr;

use replication::Settings;
use replication::config::{CommonOptions, ElectionTimeout, Exchange, Payload};
use workloads::federated::{Config, EngineKind, Partition, Policy, Profile, Training};
use workloads::keyvalue::Freshness;
use workloads::keyvalue::load::Load;

use crate::inventory::Host;
use crate::link::Link;
use crate::plan::kv::KvPlan;
use crate::plan::{CaptureMode, Durability, PlacementKind, Plan, Trial, WorkloadPlan};

/// Returns a small valid plan.
#[must_use]
pub fn plan(nodes: u64) -> Plan {
    let job = Config {
        rounds: 3,
        training: Training { local_epochs: 1, batch_size: 32, lr: 0.001, momentum: 0.9 },
        examples_per_node: 100,
        test_examples_per_node: 20,
        partition: Partition::Iid,
        data: None,
        seed: 7,
        profile: Profile::Once,
        min_fit_clients: 1,
        fraction_train: 1.0,
        round_deadline_ms: 120_000,
        aggregator_trains: false,
        reuse: true,
        wait_for_put: false,
        random_holders: false,
        target_accuracy: None,
        stateless: false,
        policy: Policy::First,
        engine: EngineKind::Builtin,
        client: None,
        parameter_bytes: workloads::federated::model::ENCODED_BYTES as u64,
        fit_time: Default::default(),
    };
    let backend = Settings {
        options: Settings::named("raft", nodes).expect("the test links the protocols").options,
        common: CommonOptions {
            payload: Payload::Inline,
            delivery: Default::default(),
            fan_out: None,
            replicas: None,
            exchange: Exchange::default(),
            compression: Default::default(),
            election_timeout: ElectionTimeout { from_ms: 1000, to_ms: 2000 },
            heartbeat_ns: 100_000_000,
            fast_failover: false,
            adaptive: false,
            adaptive_heartbeat: false,
            autopilot: None,
            ignore_links: false,
        },
    };
    let members = Plan::members_in(Ipv4Addr::new(127, 9, 9, 0), nodes);
    Plan {
        workload: WorkloadPlan::Federated(job),
        backend,
        suitability: Vec::new(),
        placement: PlacementKind::Process,
        initial_members: members.len() as u64,
        members,
        spares: 0,
        learning_port: 8080,
        replication_port: 5000,
        link: Link::default(),
        topology: None,
        shuffle_ids: false,
        capture: CaptureMode::Auto,
        disk: None,
    }
}

/// Returns the settings of a key-value store without clients.
#[must_use]
pub fn service() -> KvPlan {
    let load = Load {
        clients: 0,
        entries: 1,
        value_bytes: 16,
        read_ratio: 0.5,
        delete_ratio: 0.0,
        rate: None,
        duration_ns: 1,
        operation_timeout_ns: 1,
        freshness: Freshness::Index,
        seed: 7,
    };
    KvPlan { load, board: None, staleness_ns: 0 }
}

/// Returns a trial of `plan` without faults.
#[must_use]
pub fn trial(plan: Plan) -> Trial {
    let durability = Durability::Memory;
    Trial { plan, durability, faults: Vec::new(), changes: Vec::new(), inventory: None, out: "out".into() }
}

/// Returns the job of a federated `plan`.
///
/// # Panics
/// If the plan has another workload.
pub fn job(plan: &mut Plan) -> &mut Config {
    match &mut plan.workload {
        WorkloadPlan::Federated(job) => job,
        other => panic!("{other:?}"),
    }
}

/// Builds a host from `NAME KEY=VALUE ...`, with the variables of an inventory.
///
/// # Panics
/// If the line is invalid.
#[must_use]
pub fn host(line: &str) -> Host {
    let words = shlex::split(line).expect("quotes are closed");
    let variable = |word: &String| word.split_once('=').map(|(key, value)| (key.to_owned(), value.into()));
    let variables = words[1..].iter().map(variable).collect::<Option<_>>().expect("variables are KEY=VALUE");
    Host::of(&words[0], &variables).expect("the host is valid")
}
