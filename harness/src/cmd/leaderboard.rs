//! `harness leaderboard serve`: runs the leaderboard as a demo, without generated votes.

use controller::workload::kv::leaderboard::haproxy;
use schema::exit::Exit;

use crate::cli::RunArgs;

/// Default number of nodes on this machine. Remote placements default to one per host.
const NODES: u64 = 3;

pub(super) fn serve(mut args: RunArgs) -> anyhow::Result<Exit> {
    if haproxy::version().is_none() {
        args.workload.options.values.set_default("balancer", "none");
    }
    if !args.cluster.placement.is_remote() {
        args.cluster.nodes.get_or_insert(NODES);
    }
    super::run::run(&args)
}
