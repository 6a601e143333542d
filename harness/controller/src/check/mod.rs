//! Tests an adapter and its system against the protocol and the guarantees in `store.toml`, on three nodes.
//!
//! ```text
//!   properties   one scenario for each property
//!   cluster      the running nodes, their lease, and the checkpoints that a read may return
//!   testbed      their links and disks, as far as this process may control them
//! ```

mod cluster;
mod properties;
mod testbed;

use std::path::Path;

use external::{Declared, System};

use self::cluster::{Cluster, Violation};
use self::testbed::Feature::{Network, Power};
use self::testbed::{NODES, Testbed};

/// The outcome of one property.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Holds,
    /// `store.toml` does not promise the property.
    NotPromised,
    /// The property is promised, but this process cannot inject its fault, for this reason.
    Untested(String),
    /// What was observed instead.
    Violated(String),
}

/// Checks the properties in order and reports each verdict, until one is violated. Returns whether none was.
///
/// The nodes keep their data and their logs (`node-N.log`) in the empty folder `dir`, an absolute path. Poll this future
/// on the main thread of a new runtime: the thread changes its namespaces, and the nodes die with it.
///
/// # Errors
/// If a fault cannot be injected or a port is in use, which says nothing about the system.
pub async fn run(
    system: &System,
    dir: &Path,
    mut report: impl FnMut(&str, &Verdict),
) -> anyhow::Result<bool> {
    let Declared { failover, fencing, partition_safe, durable, .. } = system.guarantees();
    let replicated = system.guarantees().tolerated_losses(NODES.len()) > 0;
    let fenced = failover && fencing;
    let testbed = Testbed::build(system, dir)?;
    let mut cluster = Cluster::new(system, &testbed)?;
    let mut holds = true;

    macro_rules! check {
        ($($property:literal if $is_promised:expr, with $features:expr => $scenario:ident;)*) => {$(
            if holds {
                let verdict = if !$is_promised {
                    Verdict::NotPromised
                } else if let Some(reason) = testbed.lacks(&$features) {
                    Verdict::Untested(reason)
                } else {
                    verdict_of(Box::pin(properties::$scenario(&mut cluster)).await)?
                };
                holds = !matches!(verdict, Verdict::Violated(_));
                report($property, &verdict);
            }
        )*};
    }

    // Narrow scenarios come before those that rely on several guarantees, so that the first failure names the cause.
    check! {
        "three nodes start and connect" if true, with [] => start;
        "a new store has no checkpoint" if true, with [] => empty_store;
        "a renewed lease is exclusive, and all nodes see its holder" if true, with [] => exclusive_lease;
        "every node reads the last put" if true, with [] => read_back;
        "partition_safe: a node that is cut off reads no outdated checkpoint"
            if partition_safe && replicated, with [Network] => isolated_reader;
        "tolerates: a put over slow links survives the loss of any node right after its acknowledgement"
            if replicated, with [Network] => loss_of_each_node;
        "failover: an expired lease passes to another node, with a greater token" if failover, with [] => expiry;
        "fencing: a put with an outdated token is refused" if fenced, with [] => outdated_put;
        "fencing: a slow put takes no effect after its lease has passed on" if fenced, with [Network] => overtaken_put;
        "durable: a put survives a crash of all nodes right after its acknowledgement" if durable, with [] => crash_of_all;
        "durable: a put survives a power cut of all nodes right after its acknowledgement"
            if durable, with [Power] => power_cut_after_put;
        "durable: a power cut of all nodes during a put damages nothing" if durable, with [Power] => power_cut_during_put;
        "partition_safe: nothing is lost if the writer is cut off during a put"
            if partition_safe, with [Network] => isolated_writer;
        "tolerates: a crash of the writer during a put damages nothing" if replicated, with [] => crash_during_put;
    }

    cluster.kill(&NODES).await;
    Ok(holds)
}

fn verdict_of(outcome: anyhow::Result<()>) -> anyhow::Result<Verdict> {
    match outcome {
        Ok(()) => Ok(Verdict::Holds),
        Err(error) if error.is::<Violation>() => Ok(Verdict::Violated(format!("{error:#}"))),
        Err(error) => Err(error),
    }
}
