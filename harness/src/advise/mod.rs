//! What each store would cost a job that nobody has run yet: from the messages that every backend says it sends, the sizes that
//! transport adds to them, and the links. Pure.
//!
//! ```text
//! bytes a round  =  seconds x (messages a second x (their bytes + 110) + idle connections x pings a second x 121)
//!                +  messages per checkpoint x (their bytes + 110)
//! a put          =  copies that the busiest link carries x time of one copy  +  2.5 to 4 round trips, by store
//! no aggregator  =  median time until the first node may suspect it          +  two round trips
//! memory         =  that of an idle node  +  0.2 MB for each peer  +  (retained checkpoints + 2.5) x parameters
//! disk           =  (retained checkpoints + 6) x parameters, rounded up to a power of two
//! ```
//!
//! The parameters themselves are no part of the first: the workers are sent them for the next round anyway, and stores take them from
//! there. Processors take no time here.

use replication::node::IdleTimeouts;
use replication::settings::Messages;
use replication::swarm;
use replication::transport::BULK_IDLE_FACTOR;
use replication::transport::quic::MAX_BULK_MESH;
use replication::{Exchange, Settings};
use schema::link::Link;

/// What a message costs beside its own bytes: the headers of UDP, IP and QUIC, and its share of the acknowledgements. Fitted to
/// results/cost.
const AROUND_MESSAGE_BYTES: f64 = 110.0;
/// A ping and its acknowledgement, with headers: as simulated with 100 and 300 nodes, where they are most of what is sent.
const PING_BYTES: f64 = 121.0;
/// Copies that the busiest link carries when nodes pass on what they receive. Measured with `harness experiment run line-speed`.
const SWARM_COPIES: f64 = 1.2;
/// Share that headers add to large transfers.
const HEADERS: f64 = 1.05;
/// Memory for the connections to a peer. Measured with 10 and 100 nodes.
const PEER_BYTES: u64 = 200_000;
/// Copies of the parameters beside the retained ones: what arrives, what was trained, and what is being averaged, which are seldom all
/// there at once. Measured with 4, 16 and 45 MB.
const WORKING_COPIES: f64 = 2.5;
/// Copies beside the retained ones in a store's file, which grows before it reuses space.
const SPARE_PAGES: u64 = 6;

/// Figures that differ by a smaller factor are alike: what is calculated is not more exact than that.
pub const ACCURACY: f64 = 1.15;

#[derive(Debug, Clone, PartialEq)]
pub struct Job {
    pub nodes: u64,
    pub parameter_bytes: u64,
    pub link: Link,
    /// From one round to the next.
    pub round_ns: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Cost {
    /// What all nodes send for replication in a round, with headers.
    pub bytes_per_round: u64,
    /// How much of that is sent whether or not there is a checkpoint.
    pub idle_bytes_per_round: u64,
    /// Whether the links carry that.
    pub is_carried: bool,
    /// Until a checkpoint is acknowledged; none if the links have no rate.
    pub put_ns: Option<u64>,
    /// From the death of the aggregator until another node leads; none if nobody takes over.
    pub succession_ns: Option<u64>,
    /// How many nodes may be lost at once.
    pub tolerated_losses: u64,
    /// Memory of a node that keeps checkpoints, at most.
    pub memory_bytes: u64,
    /// Size of its file with `--durability disk`, at most.
    pub disk_bytes: u64,
}

#[must_use]
pub fn cost(settings: &Settings, job: &Job) -> Cost {
    let rules = settings.rules();
    let Messages { idle_per_s, idle_bytes, idle_pairs, per_checkpoint, checkpoint_bytes } =
        rules.messages(&settings.shared, job.nodes);
    let idle_connections = connections(job.nodes) - idle_pairs;
    let ping_interval_s = IdleTimeouts::of_stores(settings, job.nodes).keep_alive.as_secs_f64();
    let heartbeats_per_s = idle_per_s * (idle_bytes + AROUND_MESSAGE_BYTES);
    let pings_per_s = idle_connections.max(0.0) * PING_BYTES / ping_interval_s;
    let idle = (heartbeats_per_s + pings_per_s) * job.round_ns as f64 / 1e9;
    let nodes = job.nodes as f64;
    // Half of what an aggregator and its followers send leaves through its link; under gossip all nodes send alike.
    let busiest_per_s = if job.link.shared_air {
        heartbeats_per_s + pings_per_s
    } else {
        heartbeats_per_s * (nodes - 1.0) / (2.0 * idle_pairs) + pings_per_s / nodes
    };
    let round_trip_ns = 2.0 * job.link.delay_ms * 1e6;
    let tolerated_losses = rules.tolerated_losses(job.nodes);
    let retained = |on_disk| settings.retained(job.parameter_bytes, on_disk) as u64;
    Cost {
        bytes_per_round: (idle + per_checkpoint * (checkpoint_bytes + AROUND_MESSAGE_BYTES)) as u64,
        idle_bytes_per_round: idle as u64,
        is_carried: busiest_per_s * 8.0 <= job.link.slowest_bits_per_s(),
        put_ns: transfer_ns(settings, job)
            .map(|transfer_ns| (transfer_ns + settings.description().put_round_trips * round_trip_ns) as u64),
        succession_ns: rules
            .succession_ns(&settings.shared, job.nodes)
            .filter(|_| tolerated_losses > 0)
            .map(|suspected_ns| suspected_ns + (2.0 * round_trip_ns) as u64),
        tolerated_losses,
        memory_bytes: settings.description().idle_memory_bytes
            + job.nodes * PEER_BYTES
            + ((retained(false) as f64 + WORKING_COPIES) * job.parameter_bytes as f64) as u64,
        disk_bytes: if job.parameter_bytes > replication::MAX_CHUNK_BYTES as u64 {
            // The checkpoint that arrives is written before the oldest one is freed.
            (retained(true) + 1) * job.parameter_bytes
        } else {
            (retained(true) + SPARE_PAGES) * job.parameter_bytes.next_power_of_two()
        },
    }
}

/// Connections on the replication plane: one for control between any two nodes; among few nodes one for large data, too, which is kept
/// alive less often.
fn connections(nodes: u64) -> f64 {
    let pairs = nodes as f64 * (nodes as f64 - 1.0) / 2.0;
    let meshed = nodes as usize - 1 <= MAX_BULK_MESH;
    if meshed { pairs + pairs / f64::from(BULK_IDLE_FACTOR) } else { pairs }
}

/// Until the parameters have reached everybody: with the broadcast to the workers, which the store takes them from.
fn transfer_ns(settings: &Settings, job: &Job) -> Option<f64> {
    let rate = job.link.rate_bits_per_s()?;
    let one_copy_ns = job.parameter_bytes as f64 * HEADERS * 8.0 * 1e9 / rate as f64;
    let swarms =
        settings.shared.exchange == Exchange::Swarm && job.parameter_bytes >= swarm::LEAST_BYTES as u64;
    let copies = if swarms { SWARM_COPIES } else { job.nodes as f64 - 1.0 };
    Some(copies * one_copy_ns)
}
