//! `harness leaderboard serve`: runs the leaderboard as a demo, without generated votes.

use std::time::Duration;

use runner::workload::kv::leaderboard::haproxy;
use schema::exit::Exit;
use schema::plan::kv::Balancer;

use crate::cli::{RunArgs, Span, WorkloadArg};

/// Default number of nodes on this machine. Remote placements default to one per host.
const NODES: u64 = 3;
/// How long the demo runs if `--duration` is not given.
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(super) fn serve(mut args: RunArgs) -> anyhow::Result<Exit> {
    args.workload.kind = WorkloadArg::Leaderboard;
    args.workload.kv.clients.get_or_insert(0);
    args.workload.kv.duration.get_or_insert(Span(DAY));
    args.workload.kv.balancer.get_or_insert_with(|| match haproxy::version() {
        Some(_) => Balancer::Haproxy,
        None => Balancer::None,
    });
    if !args.placement.is_remote() {
        args.nodes.get_or_insert(NODES);
    }
    super::run::run(&args)
}
