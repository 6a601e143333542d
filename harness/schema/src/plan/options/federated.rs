//! The options of the federated workload.

use support::options::{
    OptionSpec, OptionTable, OptionValues, Syntax, one, optional, parse, parse_word, word,
};
use workloads::federated::{Config, EngineKind, Profile};

use super::scope::{Exceptions, Scope};
use crate::exit::Usage;
use crate::link::{Link, Topology};
use crate::plan::workload::federated::check_client;
use crate::plan::{PlacementKind, workers_of};
use crate::units::{Bare, MAX_DURATION, NS_PER_MS, parse_bytes, parse_ns};

/// Assumed total throughput of a slow network (1 MB/s), for the default `--round-deadline`.
const SLOWEST_BYTES_PER_MS: f64 = 1000.0;
/// The share of a link that a round can count on. Headers, retransmissions, relaying and the store take the rest.
const USABLE_LINK_SHARE: f64 = 1.0 / 3.0;

/// The options that matter only if the model is really trained.
pub const TRAINING_OPTIONS: [&str; 10] = [
    "client",
    "data",
    "examples-per-node",
    "test-examples-per-node",
    "partition",
    "target-accuracy",
    "local-epochs",
    "batch-size",
    "lr",
    "momentum",
];

/// The options that decide how the job uses its store. All others of [`OPTIONS`] belong to the job.
pub(super) const SCOPES: Exceptions = &[
    (Scope::Shared, &["stateless", "wait-for-put", "no-reuse"]),
    (Scope::Store, &["profile", "random-holders"]),
];

/// The options of `--workload federated`.
pub static OPTIONS: OptionTable<Config> = OptionTable {
    defaults: Config::default,
    options: &[
        OptionSpec {
            name: "rounds",
            syntax: Syntax::Value("N"),
            about: "Number of rounds of training and averaging",
            set: |job, text| parse(text).map(|value| job.rounds = value),
            get: |job| one(job.rounds),
        },
        OptionSpec {
            name: "engine",
            syntax: Syntax::OneOf(&["builtin", "torch", "python", "none"]),
            about: "What trains the model. torch needs --features torch; none sends random updates [default: builtin; \
                    python with --client; none in a plain simulation]",
            set: |job, text| parse_word(text).map(|value| job.engine = value),
            get: |job| one(word(job.engine)),
        },
        OptionSpec {
            name: "client",
            syntax: Syntax::Value("FILE"),
            about: "Train your own model on your own data: a Python file whose make_client(partition, partitions, seed) \
                    returns a client like Flower's NumPyClient",
            set: |job, text| parse(text).map(|file| job.client.get_or_insert_default().file = file),
            get: |job| optional(job.client.as_ref().map(|client| client.file.display())),
        },
        OptionSpec {
            name: "python",
            syntax: Syntax::Value("PROGRAM"),
            about: "Python interpreter for --client, with NumPy [default: python3, or that of the virtual environment \
                    of `harness`]",
            set: |job, text| {
                parse(text).map(|python| job.client.get_or_insert_default().python = Some(python))
            },
            get: |job| {
                optional(job.client.as_ref().and_then(|client| Some(client.python.as_ref()?.display())))
            },
        },
        OptionSpec {
            name: "metric",
            syntax: Syntax::Value("NAME"),
            about: "The client's evaluation metric to report as its accuracy, a share from 0 to 1 [default: accuracy, \
                    acc, or the only one like them]",
            set: |job, text| parse(text).map(|name| job.client.get_or_insert_default().metric = Some(name)),
            get: |job| optional(job.client.as_ref().and_then(|client| client.metric.as_ref())),
        },
        OptionSpec {
            name: "parameter-bytes",
            syntax: Syntax::Value("SIZE"),
            about: "Size of the model with --engine none, such as 45MB: a multiple of 4, up to 16GiB",
            set: |job, text| parse_bytes(text).map(|value| job.parameter_bytes = value),
            get: |job| one(job.parameter_bytes),
        },
        OptionSpec {
            name: "fit-time",
            syntax: Syntax::Value("TIME"),
            about: "Least training time per round: 30s, uniform:20s:40s, \
                    lognormal:MEDIAN:SIGMA or per-node:10s,10s,1m",
            set: |job, text| parse(text).map(|value| job.fit_time = value),
            get: |job| one(&job.fit_time),
        },
        OptionSpec {
            name: "fraction-train",
            syntax: Syntax::Value("SHARE"),
            about: "Share of the workers that trains in each round",
            set: |job, text| parse(text).map(|value| job.fraction_train = value),
            get: |job| one(job.fraction_train),
        },
        OptionSpec {
            name: "min-fit-clients",
            syntax: Syntax::Value("N"),
            about: "Updates that a round needs [default: half of its workers, rounded up]",
            set: |job, text| parse(text).map(|value| job.min_fit_clients = value),
            get: |job| one(job.min_fit_clients),
        },
        OptionSpec {
            name: "round-deadline",
            syntax: Syntax::Value("DURATION"),
            about: "When to drop late workers, if --min-fit-clients are done by then [default: 120s, or more to \
                    suit the model, --link and --fit-time]",
            set: |job, text| parse_ns(text, Bare::Seconds).map(|ns| job.round_deadline_ms = ns / NS_PER_MS),
            get: |job| one(format!("{}ms", job.round_deadline_ms)),
        },
        OptionSpec {
            name: "dedicated-aggregator",
            syntax: Syntax::Switch,
            about: "The aggregator does not train, as with --profile paper or prototype",
            set: |job, text| parse::<bool>(text).map(|value| job.aggregator_trains = !value),
            get: |job| one(!job.aggregator_trains),
        },
        OptionSpec {
            name: "policy",
            syntax: Syntax::Value("first|latency|suitability|rotate:SECONDS"),
            about: "Who aggregates while nothing fails: the elected node, the nearest, the one with the \
                    best hardware, or each in turn",
            set: |job, text| parse(text).map(|value| job.policy = value),
            get: |job| one(job.policy),
        },
        OptionSpec {
            name: "profile",
            syntax: Syntax::OneOf(&["once", "paper", "prototype", "workers"]),
            about: "Checkpoints per round: one, three (Dautov and Husom, 2024), one per tensor (their \
                    prototype), or one more per worker",
            set: |job, text| parse_word(text).map(|value| job.profile = value),
            get: |job| one(word(job.profile)),
        },
        OptionSpec {
            name: "stateless",
            syntax: Syntax::Switch,
            about: "Write no checkpoints, so that a new aggregator starts the job again",
            set: |job, text| parse(text).map(|value| job.stateless = value),
            get: |job| one(job.stateless),
        },
        OptionSpec {
            name: "wait-for-put",
            syntax: Syntax::Switch,
            about: "Start a round only after the previous checkpoint is acknowledged",
            set: |job, text| parse(text).map(|value| job.wait_for_put = value),
            get: |job| one(job.wait_for_put),
        },
        OptionSpec {
            name: "random-holders",
            syntax: Syntax::Switch,
            about: "With --replicas, keep the copies on random nodes, as a control",
            set: |job, text| parse(text).map(|value| job.random_holders = value),
            get: |job| one(job.random_holders),
        },
        OptionSpec {
            name: "no-reuse",
            syntax: Syntax::Switch,
            about: "Send the model separately for training and for replication",
            set: |job, text| parse::<bool>(text).map(|value| job.reuse = !value),
            get: |job| one(!job.reuse),
        },
        OptionSpec {
            name: "data",
            syntax: Syntax::Value("DIR|ARCHIVE"),
            about: "CIFAR-10 on each host, from `harness data fetch` [default: synthetic]",
            set: |job, text| parse(text).map(|path| job.data = Some(path)),
            get: |job| optional(job.data.as_ref().map(|path| path.display())),
        },
        OptionSpec {
            name: "examples-per-node",
            syntax: Syntax::Value("N"),
            about: "Training examples of each worker",
            set: |job, text| parse(text).map(|value| job.examples_per_node = value),
            get: |job| one(job.examples_per_node),
        },
        OptionSpec {
            name: "test-examples-per-node",
            syntax: Syntax::Value("N"),
            about: "Size of the test set, divided by --nodes",
            set: |job, text| parse(text).map(|value| job.test_examples_per_node = value),
            get: |job| one(job.test_examples_per_node),
        },
        OptionSpec {
            name: "partition",
            syntax: Syntax::Value("iid|dirichlet:ALPHA"),
            about: "How classes are spread; a smaller ALPHA is less even",
            set: |job, text| parse(text).map(|value| job.partition = value),
            get: |job| one(job.partition),
        },
        OptionSpec {
            name: "target-accuracy",
            syntax: Syntax::Value("SHARE"),
            about: "Report the time and the traffic up to this accuracy, such as 0.4",
            set: |job, text| parse(text).map(|value| job.target_accuracy = Some(value)),
            get: |job| optional(job.target_accuracy),
        },
        OptionSpec {
            name: "local-epochs",
            syntax: Syntax::Value("N"),
            about: "Passes over a worker's examples in each round",
            set: |job, text| parse(text).map(|value| job.training.local_epochs = value),
            get: |job| one(job.training.local_epochs),
        },
        OptionSpec {
            name: "batch-size",
            syntax: Syntax::Value("N"),
            about: "Examples in each step of SGD",
            set: |job, text| parse(text).map(|value| job.training.batch_size = value),
            get: |job| one(job.training.batch_size),
        },
        OptionSpec {
            name: "lr",
            syntax: Syntax::Value("RATE"),
            about: "Learning rate; Dautov and Husom (2024) used 0.001",
            set: |job, text| parse(text).map(|value| job.training.lr = value),
            get: |job| one(job.training.lr),
        },
        OptionSpec {
            name: "momentum",
            syntax: Syntax::Value("SHARE"),
            about: "Momentum of SGD, at least 0 and below 1",
            set: |job, text| parse(text).map(|value| job.training.momentum = value),
            get: |job| one(job.training.momentum),
        },
    ],
};

/// Returns the job that the `given` options describe for `nodes` nodes. The caller adds the size of a client's model,
/// and then the [default deadline](default_deadline_ms).
///
/// # Errors
/// A value cannot be parsed, or would have no effect.
pub fn settings(given: &OptionValues, nodes: u64, placement: PlacementKind) -> Result<Config, Usage> {
    let mut job = OPTIONS.parse(given)?;
    job.aggregator_trains &= !matches!(job.profile, Profile::Paper | Profile::Prototype);
    let workers = workers_of(nodes, job.aggregator_trains);

    let asks_for_training = TRAINING_OPTIONS.iter().any(|option| given.contains(option));
    if !given.contains("engine") && placement == PlacementKind::Simulated && !asks_for_training {
        job.engine = EngineKind::None;
    }
    if !given.contains("client") {
        check_without_client(given)?;
    } else if !given.contains("engine") {
        job.engine = EngineKind::Python;
    }
    check_client(&job)?;
    if !job.trains_built_in_model() {
        check_unused(&job)?;
    }

    if !given.contains("min-fit-clients") {
        job.min_fit_clients = job.sample_size(workers as usize).div_ceil(2) as u32;
    }
    Ok(job)
}

/// Returns a round deadline that drops no healthy worker, even if all transfers pass the slowest link in turn.
///
/// # Errors
/// If a trace of `link` cannot be read.
pub fn default_deadline_ms(
    job: &Config,
    nodes: u64,
    link: &Link,
    topology: Option<&Topology>,
) -> Result<u64, Usage> {
    let traces = link.traces()?;
    let traced = traces.iter().flatten().map(|trace| trace.mean_bytes_per_s() as f64 * 8.0);
    let radios = topology.map(Topology::slowest_bits_per_s);
    let bits_per_s = traced.chain(radios).fold(link.slowest_bits_per_s(), f64::min);
    let bytes_per_ms = (bits_per_s / 8e3 * USABLE_LINK_SHARE).min(SLOWEST_BYTES_PER_MS);

    let round_bytes = job.parameter_bytes.saturating_mul(2).saturating_mul(nodes.saturating_sub(1));
    let waiting_ms = Config::default().round_deadline_ms.max((round_bytes as f64 / bytes_per_ms) as u64);
    Ok(waiting_ms.saturating_add(job.fit_time.longest_ms()).min(MAX_DURATION.as_millis() as u64))
}

fn check_without_client(given: &OptionValues) -> Result<(), Usage> {
    let Some((name, value)) =
        ["python", "metric"].into_iter().find_map(|name| Some((name, given.get(name)?)))
    else {
        return Ok(());
    };
    let remedy = "add --client or --workload flower, or leave it out";
    Err(Usage::option(&format!("--{name}"), value, "nothing runs Python", remedy))
}

/// Refuses the options of the built-in model. Default values pass, because the command that repeats a run has every
/// option.
fn check_unused(job: &Config) -> Result<(), Usage> {
    let has_client = job.client.is_some();
    let is_used = |name| has_client && ["client", "target-accuracy"].contains(&name);
    let defaults = OPTIONS.print(&Config::default());
    let mut changed = OPTIONS.print(job).into_iter().filter(|argument| !defaults.contains(argument));
    let Some((name, value)) = changed.find(|(name, _)| TRAINING_OPTIONS.contains(name) && !is_used(*name))
    else {
        return Ok(());
    };

    let (problem, remedy) = match has_client {
        true => ("not used with --client", "leave it out, and set that in the client's file"),
        false => ("not used with --engine none", "leave it out, or choose another engine"),
    };
    Err(Usage::option(&format!("--{name}"), value.unwrap_or_default(), problem, remedy))
}
