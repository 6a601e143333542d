//! The options of the key-value and leaderboard workloads.

use replication::config::Description;
use support::options::{
    OptionSpec, OptionTable, OptionValues, Syntax, one, optional, parse, parse_word, word,
};
use workloads::keyvalue::Freshness;
use workloads::keyvalue::load::Load;

use crate::exit::Usage;
use crate::plan::kv::{Balancer, BoardPlan, KvPlan};
use crate::units::{Bare, NS_PER_MS, exact_ms, parse_ns};

/// The default `--rate` of the leaderboard.
pub const DEFAULT_VOTES_PER_S: f64 = 200.0;

const CLIENTS: OptionSpec<KvPlan> = OptionSpec {
    name: "clients",
    syntax: Syntax::Value("N"),
    about: "Clients that generate load, up to 1024. With 0, the cluster serves external clients until it is \
            stopped",
    set: |kv, text| parse(text).map(|value| kv.load.clients = value),
    get: |kv| one(kv.load.clients),
};

const ENTRIES: OptionSpec<KvPlan> = OptionSpec {
    name: "entries",
    syntax: Syntax::Value("N"),
    about: "Number of keys",
    set: |kv, text| parse(text).map(|value| kv.load.entries = value),
    get: |kv| one(kv.load.entries),
};

const RATE: OptionSpec<KvPlan> = OptionSpec {
    name: "rate",
    syntax: Syntax::Value("PER_SECOND"),
    about: "Operations that all clients together start per second (open loop) [default: each client starts \
            one when its last has ended]",
    set: |kv, text| parse(text).map(|rate| kv.load.rate = Some(rate)),
    get: |kv| optional(kv.load.rate),
};

const DURATION: OptionSpec<KvPlan> = OptionSpec {
    name: "duration",
    syntax: Syntax::Value("DURATION"),
    about: "How long the clients generate load",
    set: |kv, text| parse_ns(text, Bare::Seconds).map(|value| kv.load.duration_ns = value),
    get: |kv| one(exact_ms(kv.load.duration_ns)),
};

const OPERATION_TIMEOUT: OptionSpec<KvPlan> = OptionSpec {
    name: "operation-timeout",
    syntax: Syntax::Value("DURATION"),
    about: "How long a client waits before it records an outcome as unknown",
    set: |kv, text| parse_ns(text, Bare::Seconds).map(|value| kv.load.operation_timeout_ns = value),
    get: |kv| one(exact_ms(kv.load.operation_timeout_ns)),
};

/// The options of `--workload kv`.
pub static OPTIONS: OptionTable<KvPlan> = OptionTable {
    defaults: kv_defaults,
    options: &[
        CLIENTS,
        ENTRIES,
        RATE,
        DURATION,
        OPERATION_TIMEOUT,
        OptionSpec {
            name: "value-size",
            syntax: Syntax::Value("BYTES"),
            about: "Size of each value, 16 to 65536",
            set: |kv, text| parse(text).map(|value| kv.load.value_bytes = value),
            get: |kv| one(kv.load.value_bytes),
        },
        OptionSpec {
            name: "read-ratio",
            syntax: Syntax::Value("SHARE"),
            about: "Share of the operations that read",
            set: |kv, text| parse(text).map(|value| kv.load.read_ratio = value),
            get: |kv| one(kv.load.read_ratio),
        },
        OptionSpec {
            name: "delete-ratio",
            syntax: Syntax::Value("SHARE"),
            about: "Share of the operations that delete",
            set: |kv, text| parse(text).map(|value| kv.load.delete_ratio = value),
            get: |kv| one(kv.load.delete_ratio),
        },
        OptionSpec {
            name: "reads",
            syntax: Syntax::OneOf(&["index", "lease", "local"]),
            about: "How reads are served: linearizably by the leader, which asks a majority (index) or \
                    trusts its lease, or possibly stale by any node [default: index with a log, otherwise \
                    local]",
            set: |kv, text| parse_word(text).map(|value| kv.load.freshness = value),
            get: |kv| one(word(kv.load.freshness)),
        },
        OptionSpec {
            name: "staleness",
            syntax: Syntax::Value("DURATION"),
            about: "With --reads local, fail the run if a read is more out of date than this",
            set: |kv, text| parse_ns(text, Bare::Seconds).map(|value| kv.staleness_ns = value),
            get: |kv| one(exact_ms(kv.staleness_ns)),
        },
    ],
};

/// The options of `--workload leaderboard`.
pub static LEADERBOARD_OPTIONS: OptionTable<KvPlan> = OptionTable {
    defaults: leaderboard_defaults,
    options: &[
        CLIENTS,
        OptionSpec { about: "Number of players", ..ENTRIES },
        OptionSpec { about: "Votes per second", ..RATE },
        DURATION,
        OPERATION_TIMEOUT,
        OptionSpec {
            name: "balancer",
            syntax: Syntax::OneOf(&["haproxy", "none"]),
            about: "Load balancer, on port 8000 of the address .254 of --network, or of this machine with \
                    remote hosts. With none, clients try the nodes in turn",
            set: |kv, text| parse_word(text).map(|balancer| kv.board = Some(BoardPlan { balancer })),
            get: |kv| optional(kv.board.map(|board| word(board.balancer))),
        },
    ],
};

fn kv_defaults() -> KvPlan {
    let load = Load {
        clients: 64,
        entries: 1000,
        value_bytes: 100,
        read_ratio: 0.5,
        delete_ratio: 0.0,
        rate: None,
        duration_ns: 10_000 * NS_PER_MS,
        operation_timeout_ns: 5000 * NS_PER_MS,
        freshness: Freshness::Index,
        seed: 0,
    };
    KvPlan { load, board: None, staleness_ns: 2000 * NS_PER_MS }
}

fn leaderboard_defaults() -> KvPlan {
    let kv = kv_defaults();
    KvPlan {
        load: Load { clients: 1, entries: 20, rate: Some(DEFAULT_VOTES_PER_S), ..kv.load },
        board: Some(BoardPlan { balancer: Balancer::Haproxy }),
        ..kv
    }
}

/// Returns the settings that the `given` options of `table` describe for `backend`.
///
/// # Errors
/// A value cannot be parsed.
pub fn settings(
    table: &OptionTable<KvPlan>,
    given: &OptionValues,
    backend: &Description,
) -> Result<KvPlan, Usage> {
    let mut kv = table.parse(given)?;
    if !given.contains("reads") && !backend.has_log {
        kv.load.freshness = Freshness::Local;
    }
    Ok(kv)
}
