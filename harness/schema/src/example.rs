//! Plans for tests.

use std::net::Ipv4Addr;

use replication::settings::Shared;
use replication::{Exchange, Payload, Scheme, Settings};
use workloads::federated::{Config, EngineKind, Partition, Policy, Profile, Training};
use workloads::keyvalue::Freshness;
use workloads::keyvalue::load::{Keys, Load};

use crate::link::Link;
use crate::plan::kv::KvPlan;
use crate::plan::{CaptureMode, Durability, PlacementKind, Plan, Trial, WorkloadPlan};

/// A small valid plan.
#[must_use]
pub fn plan(nodes: u64) -> Plan {
    let job = Config {
        rounds: 3,
        training: Training { local_epochs: 1, batch_size: 32, lr: 0.001, momentum: 0.9 },
        examples_per_node: 100,
        test_examples_per_node: 20,
        partition: Partition::Iid,
        data: None,
        initial: None,
        seed: 7,
        profile: Profile::Once,
        min_fit_clients: 1,
        round_deadline_ms: 120_000,
        aggregator_trains: false,
        resend: false,
        reuse: true,
        stateless: false,
        policy: Policy::First,
        engine: EngineKind::Builtin,
        parameter_bytes: workloads::federated::model::ENCODED_BYTES as u64,
        fit_ms: 0,
    };
    let backend = Settings {
        scheme: Scheme::Raft,
        shared: Shared {
            payload: Payload::Inline,
            exchange: Exchange::default(),
            compression: Default::default(),
            window_lo_ns: 1_000_000_000,
            window_hi_ns: 2_000_000_000,
            heartbeat_ns: 100_000_000,
            fast_failover: false,
            adaptive: false,
        },
    };
    let members = Plan::members_in(Ipv4Addr::new(127, 9, 9, 0), nodes);
    Plan {
        workload: WorkloadPlan::Federated(job),
        backend,
        suitability: Vec::new(),
        placement: PlacementKind::Process,
        founders: members.len() as u64,
        members,
        spares: 0,
        learning_port: 8080,
        replication_port: 5000,
        link: Link::default(),
        capture: CaptureMode::Auto,
        disk: None,
        metrics: None,
    }
}

/// A key-value store that no client uses.
#[must_use]
pub fn service() -> KvPlan {
    let load = Load {
        clients: 0,
        entries: 1,
        value_bytes: 16,
        read_ratio: 0.5,
        delete_ratio: 0.0,
        keys: Keys::Uniform,
        rate: None,
        duration_ns: 1,
        operation_timeout_ns: 1,
        freshness: Freshness::Index,
        exactly_once: true,
        seed: 7,
    };
    KvPlan { load, peer: None, board: None, staleness_ns: 0 }
}

/// A trial of `plan`, in which nothing breaks.
#[must_use]
pub fn trial(plan: Plan) -> Trial {
    let durability = Durability::Memory;
    Trial { plan, durability, faults: Vec::new(), changes: Vec::new(), inventory: None, out: "out".into() }
}

/// The job of a federated `plan`.
///
/// # Panics
/// If it is of another workload.
pub fn job(plan: &mut Plan) -> &mut Config {
    match &mut plan.workload {
        WorkloadPlan::Federated(job) => job,
        other => panic!("{other:?}"),
    }
}
