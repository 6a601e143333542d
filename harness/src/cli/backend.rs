//! The choice of a backend. Its options are declared in [`COMMON_OPTIONS`] and by each backend.

use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, Args, Command};
use external::{External, System};
use replication::backend::Backend;
use replication::config::{Autopilot, COMMON_OPTIONS, CommonOptions, Conditions, Delivery, Description};
use replication::{NodeId, Settings};
use schema::exit::Usage;
use schema::link::Link;
use schema::plan::{MAX_SIMULATED_NODES, WorkloadPlan, first_timeout_ns, mean_detection_ns};
use schema::resources::Override;
use schema::units::{NS_PER_MS, exact_ms, nanoseconds, show_ns};
use support::options::OptionValues;
use workloads::federated::Policy;

use super::declared::{Given, OptionGroup, arguments};

/// Default of `--survive`. It is the same for all backends, so that they are compared at equal fault
/// tolerance.
const DEFAULT_LOSSES: u64 = 1;

/// Enough steps to find the election timeout for a detection time to the millisecond.
const DETECTION_STEPS: u32 = 32;

/// The least that a heartbeat takes of a link: its packet, and the acknowledgement of the answer.
const HEARTBEAT_BYTES: u64 = 170;

/// The value of `--backend`: the name of a backend or of a built-in external system, or `external:DIR`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BackendArg(String);

impl BackendArg {
    fn entry(&self) -> &'static Backend {
        Backend::named(&self.0).unwrap_or(const { &Backend::of::<External>() })
    }

    pub(super) fn description(&self) -> &'static Description {
        self.entry().description
    }

    /// Reads the description of the external system, if the value names one.
    ///
    /// # Errors
    /// If its folder has no valid `store.toml`.
    fn system(&self) -> Result<Option<System>, Usage> {
        match self.0.strip_prefix(external::PREFIX) {
            Some(dir) => System::read(Path::new(dir)).map(Some).map_err(|error| Usage(error.to_string())),
            None => Ok(System::built_in(&self.0)),
        }
    }

    /// Resolves the folder of an external system against `folder`.
    pub(super) fn resolve_path(&mut self, folder: &Path) {
        if let Some(dir) = self.0.strip_prefix(external::PREFIX) {
            self.0 = format!("{}{}", external::PREFIX, folder.join(dir).display());
        }
    }
}

/// Parses `--backend`. It accepts any folder after `external:`, which a plain list of values cannot express.
#[derive(Debug, Clone)]
struct BackendParser(PossibleValuesParser);

impl BackendParser {
    fn new() -> Self {
        let own = own_backends().map(|backend| PossibleValue::new(backend.name).help(as_help(backend.about)));
        let systems = external::BUILT_IN.iter().map(|name| PossibleValue::new(*name).help("Real systems"));
        let any =
            PossibleValue::new("external:DIR").help("Your own adapter; see `harness docs add-a-system`");
        Self(own.chain(systems).chain([any]).into())
    }
}

impl TypedValueParser for BackendParser {
    type Value = BackendArg;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<BackendArg, clap::Error> {
        match value.to_str().filter(|value| value.starts_with(external::PREFIX)) {
            Some(value) => Ok(BackendArg(value.into())),
            None => self.0.parse_ref(command, arg, value).map(BackendArg),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.0.possible_values()
    }
}

/// Refuses a fixed heartbeat that leaves a link no room for anything else.
fn check_heartbeats_fit(settings: &Settings, nodes: u64, link: &Link) -> Result<(), Usage> {
    let common = &settings.common;
    let backend = settings.description();
    let Some(mbit_per_s) = link.uplink().rate_mbit_per_s else { return Ok(()) };
    if common.adaptive_heartbeat {
        return Ok(());
    }

    let (sender, heartbeats, receivers) = if backend.has_log {
        let members = Vec::from_iter((1..=nodes).map(NodeId));
        ("the leader", settings.rules().electorate(&members).len().saturating_sub(1) as u64, "followers")
    } else if link.shared_air && backend.elects && !backend.is_external && nodes > 1 {
        // Each node gossips with at least one peer per interval.
        ("the shared channel", nodes, "nodes")
    } else {
        return Ok(());
    };
    let sending_ns = ((heartbeats * HEARTBEAT_BYTES * 8) as f64 * 1e3 / mbit_per_s) as u64;
    if sending_ns < common.heartbeat_ns {
        return Ok(());
    }

    let problem = format!(
        "at {mbit_per_s} Mbit/s, {sender} needs {} to send one to each of {heartbeats} {receivers}, so nothing else gets through",
        show_ns(sending_ns)
    );
    let remedy = "use longer timers, or leave them out so that they adapt";
    Err(Usage::option("--heartbeat", exact_ms(common.heartbeat_ns), problem, remedy))
}

/// Describes the backend that a valid value of `--backend` selects.
pub(crate) fn description_of(value: &str) -> &'static Description {
    BackendArg(value.into()).description()
}

/// Returns the backends that this program implements itself.
fn own_backends() -> impl Iterator<Item = &'static Description> {
    replication::backend::backends()
        .iter()
        .map(|entry| entry.description)
        .filter(|backend| !backend.is_external)
}

/// Strips the final period, as clap does for help taken from doc comments.
fn as_help(sentence: &'static str) -> &'static str {
    sentence.trim_end_matches('.')
}

/// The options of all backends.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct BackendOptions;

impl OptionGroup for BackendOptions {
    fn arguments() -> Vec<Arg> {
        let mut all = arguments(&COMMON_OPTIONS, "Replication");
        for Backend { description, .. } in replication::backend::backends() {
            for flag in description.flags {
                // Backends may share a flag, which is then listed under the first of them.
                if all.iter().any(|known| known.get_id() == flag.name) {
                    continue;
                }
                let argument =
                    Arg::new(flag.name).long(flag.name).value_name(flag.value).help(as_help(flag.about));
                all.push(argument.help_heading(format!("Backend {}", description.name)));
            }
        }
        all
    }
}

/// The backend and its options.
#[derive(Debug, Clone, PartialEq, Args)]
pub(super) struct BackendArgs {
    /// What replicates checkpoints and elects the aggregator.
    #[arg(long, value_parser = BackendParser::new(), default_value = "raft", help_heading = "Replication")]
    pub(super) backend: BackendArg,
    /// Simultaneous failures that the store must tolerate.
    #[arg(long, value_name = "N", help_heading = "Replication")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=MAX_SIMULATED_NODES))]
    survive: Option<u64>,
    /// Mean time until a failure is suspected; sets the election timeout.
    #[arg(long, value_name = "DURATION", value_parser = super::values::seconds)]
    #[arg(conflicts_with = "election-timeout", help_heading = "Replication")]
    detection_time: Option<Duration>,
    #[command(flatten)]
    pub(super) options: Given<BackendOptions>,
    /// Override a node's hardware for raft-subset, gossip and --policy suitability. Repeatable.
    #[arg(long, value_name = "NODE:cpu=MB/s,memory=BYTES,bandwidth=BITS,mains=yes|no")]
    #[arg(help_heading = "Replication")]
    pub(super) suitability: Vec<Override>,
}

impl BackendArgs {
    /// Returns the store's settings for `nodes` nodes that are connected by `link` and run `workload`.
    pub(super) fn to_settings(
        &self,
        nodes: u64,
        link: &Link,
        workload: &WorkloadPlan,
    ) -> Result<Settings, Usage> {
        let backend = self.backend.entry();
        let job = workload.settings().job();
        let conditions = Conditions {
            nodes,
            losses: self.losses(),
            answer_ns: link.answer_ns(job.map_or(0, |job| job.parameter_bytes)),
        };

        let mut given = self.options.values.clone();
        // Relaying gains nothing if all nodes share the bandwidth, and concurrent senders lose more packets.
        given.set_default("exchange", if link.shared_air { "star" } else { "swarm" });
        // All stores replicate checkpoints in the same way, so that comparisons between them are fair.
        if backend.description.elects && !matches!(workload, WorkloadPlan::Service(_)) {
            given.set_default("payload", "digest");
        }

        if let Some(time) = self.detection_time {
            given.push("election-timeout", &timeout_for(nanoseconds(time), backend, &conditions, &given)?);
        }

        let mut settings = Settings::from_options(backend, &conditions, &given)?;
        if link.shared_air && !given.contains("delivery") && settings.delivery() == Some(Delivery::Relay) {
            settings.common.delivery = Delivery::Direct;
        }
        // A chain makes as many stations as possible compete for the channel.
        if link.shared_air && settings.delivery() == Some(Delivery::Epidemic) {
            settings.common.fan_out.get_or_insert(3);
        }
        if let Some(system) = self.backend.system()? {
            settings.options = External { system, host: None }.into();
        }

        self.check_survive(&settings, nodes)?;
        check_heartbeats_fit(&settings, nodes, link)?;
        self.check_suitability(job.map(|job| job.policy))?;
        Ok(settings)
    }

    /// Returns the number of voters that a quorum needs to survive `--survive` failures.
    pub(super) fn least_nodes(&self) -> u64 {
        Autopilot::of(self.backend.description(), 0, self.losses()).min_voters.into()
    }

    fn losses(&self) -> u64 {
        self.survive.unwrap_or(DEFAULT_LOSSES)
    }

    /// Checks that the store tolerates as many failures as `--survive` asks for.
    fn check_survive(&self, settings: &Settings, nodes: u64) -> Result<(), Usage> {
        let Some(losses) = self.survive else { return Ok(()) };
        let name = &self.backend.0;
        if !settings.description().elects {
            let problem = format!("not supported by --backend {name}: it has no failover");
            return Err(Usage::option("--survive", losses, problem, "leave it out"));
        }

        if let Some(Autopilot { min_voters, .. }) = settings.common.autopilot
            && u64::from(min_voters) < self.least_nodes()
        {
            let problem = format!("too few to survive {losses} failures");
            let remedy = format!("use {} or more", self.least_nodes());
            return Err(Usage::option("--min-voters", min_voters, problem, remedy));
        }

        let survived = settings.tolerated_losses(nodes);
        if survived < losses {
            let problem =
                format!("with {nodes} nodes and these options {name} survives the loss of {survived}");
            let remedy = "use a lower number, more --nodes or another --backend";
            return Err(Usage::option("--survive", losses, problem, remedy));
        }
        Ok(())
    }

    /// Rejects `--suitability` if neither the backend nor `policy` would use it.
    fn check_suitability(&self, policy: Option<Policy>) -> Result<(), Usage> {
        let Some(given) = self.suitability.first() else { return Ok(()) };
        if self.backend.description().ranks_nodes || policy == Some(Policy::Suitability) {
            return Ok(());
        }

        let ranking: Vec<_> =
            own_backends().filter(|other| other.ranks_nodes).map(|other| other.name).collect();
        let problem = format!(
            "not supported by --backend {}: it does not rank nodes by their resources",
            self.backend.0
        );
        let remedy = format!("leave it out, or use --backend {}", ranking.join(" or "));
        Err(Usage::option("--suitability", given, problem, remedy))
    }
}

/// Returns the `--election-timeout` with which the [mean detection time](mean_detection_ns) is `wanted_ns`.
fn timeout_for(
    wanted_ns: u64,
    backend: &Backend,
    conditions: &Conditions,
    given: &OptionValues,
) -> Result<String, Usage> {
    let range = |low_ns: f64| {
        let low_ms = (low_ns / NS_PER_MS as f64).round();
        format!("{low_ms}-{}ms", 2.0 * low_ms)
    };

    // The heartbeat depends on the timeout, and the detection time on both. Approaching the solution from above
    // passes no timeout that is too short for a given heartbeat.
    let mut low_ns = 2.0 * wanted_ns as f64;
    for _ in 0..DETECTION_STEPS {
        let mut guess = given.clone();
        guess.push("election-timeout", &range(low_ns));
        let settings = Settings::from_options(backend, conditions, &guess)?;

        let CommonOptions { election_timeout, heartbeat_ns, .. } = settings.common;
        let guessed_ns = match mean_detection_ns(&settings, conditions.nodes) {
            // These settings do not name the external system yet. It gets the timeouts of Raft.
            0 => {
                first_timeout_ns(election_timeout.lo_ns(), election_timeout.hi_ns(), conditions.nodes)
                    - heartbeat_ns / 2
            }
            guessed_ns => guessed_ns,
        };
        low_ns -= (guessed_ns as f64 - wanted_ns as f64) / 2.0;
    }
    Ok(range(low_ns))
}
