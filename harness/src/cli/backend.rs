//! Store options: those shared by all backends, and those that each backend declares itself.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::Path;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use external::{External, System};
use replication::store::settings::{CommonOptions, Conditions, Description};
use replication::{Autopilot, Backend, Compression, Exchange, Payload, Settings};
use schema::exit::Usage;
use schema::link::Link;
use schema::resources::Override;
use schema::units::nanoseconds;
use workloads::federated::Policy;

use super::convert::word;
use super::values::{self, DurationRange, Grace, PolicyArg, Span};

/// Default of `--survive`. It is the same for all backends, so that they are compared at equal fault
/// tolerance.
const USUAL_LOSSES: u64 = 1;

/// The value of `--backend`: the name of a backend or of a built-in external system, or `external:DIR`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendArg(String);

impl BackendArg {
    fn entry(&self) -> &'static Backend {
        Backend::named(&self.0).unwrap_or(const { &Backend::of::<External>() })
    }

    pub fn description(&self) -> &'static Description {
        self.entry().description
    }

    /// Reads the description of the external system, if the value names one.
    ///
    /// # Errors
    /// If its folder has no valid `store.toml`.
    pub fn system(&self) -> Result<Option<System>, Usage> {
        match self.0.strip_prefix(external::PREFIX) {
            Some(dir) => System::read(Path::new(dir)).map(Some).map_err(|error| Usage(error.to_string())),
            None => Ok(System::built_in(&self.0)),
        }
    }

    /// Resolves the folder of an external system against `folder`.
    pub(super) fn relative_to(&mut self, folder: &Path) {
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
        let systems = external::BUILT_IN.iter().filter_map(|name| System::built_in(name));
        let systems = systems.map(|system| {
            PossibleValue::new(system.name().to_owned()).help(format!("External: {}", system.about()))
        });
        let any = PossibleValue::new("external:DIR")
            .help("The external system whose adapter is in the folder DIR; see docs/ADD-A-SYSTEM.md");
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

/// Returns the backends that this program implements itself.
pub fn own_backends() -> impl Iterator<Item = &'static Description> {
    replication::backends().iter().map(|entry| entry.description).filter(|backend| !backend.is_external)
}

/// Strips the final period, as clap does for help taken from doc comments.
fn as_help(sentence: &'static str) -> &'static str {
    sentence.trim_end_matches('.')
}

/// How checkpoint bytes are replicated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PayloadArg {
    /// Put the checkpoint's bytes into the entries of the replicated log.
    Inline,
    /// Put only the checkpoint's hash into the log, and transfer the bytes separately.
    Digest,
}

/// How large parameters are distributed to the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExchangeArg {
    /// The aggregator sends the parameters to each node and receives all updates.
    Star,
    /// Nodes forward chunks of the parameters to each other, and each node averages one slice of the updates.
    /// This reduces the aggregator's traffic.
    Swarm,
}

/// Whether chunks are sent as compressed deltas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CompressionArg {
    /// Never compress.
    Off,
    /// Compress only on links that are measured to be slower than 200 Mbit/s.
    Auto,
    /// Compress on all links.
    On,
}

/// Store options. Options that apply to only some backends have no clap default, so that their use with
/// another backend can be detected and rejected.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct BackendArgs {
    /// How the nodes replicate checkpoints and elect the aggregator.
    #[arg(long, value_parser = BackendParser::new(), default_value = "raft", help_heading = "Replication")]
    pub backend: BackendArg,
    /// Use the store only to elect the aggregator. No checkpoints are written, so a new aggregator starts the
    /// job from the beginning. docs/RECOVERY.md compares this mode (level 2) with other degrees of recovery.
    #[arg(long, help_heading = "Replication")]
    pub stateless: bool,
    /// Whether checkpoint bytes travel inside the replicated log or separately [default: digest; with the
    /// workloads kv and leaderboard, inline for raft and raft-subset].
    #[arg(long, value_enum, help_heading = "Replication")]
    pub payload: Option<PayloadArg>,
    /// How the nodes distribute a large model's parameters and average its updates [default: swarm; star if
    /// all nodes share one radio channel, as with Wi-Fi].
    ///
    /// With swarm, the nodes relay a model whenever its size, their number and the measured links make that
    /// faster. Star is always used for training traffic up to 256 KiB, for checkpoints if --payload inline
    /// is given, and for training traffic if --resend is given.
    #[arg(long, value_enum, help_heading = "Replication")]
    pub exchange: Option<ExchangeArg>,
    /// Whether to compress checkpoints for transfer [default: off].
    ///
    /// Applies to checkpoints above 256 KiB, which are sent in chunks. Each changed chunk is then sent as a
    /// losslessly compressed difference from its previous version. Unchanged chunks are never sent, with or
    /// without compression.
    #[arg(long, value_enum, help_heading = "Replication")]
    pub compression: Option<CompressionArg>,
    /// Number of simultaneous node failures to tolerate without losing acknowledged data or availability
    /// [default: 1].
    ///
    /// The default of --voters (raft-subset) is chosen to meet this number. If the
    /// backend cannot tolerate this many failures, the command exits with an error.
    #[arg(long, value_name = "N", help_heading = "Replication", value_parser = clap::value_parser!(u64).range(1..=schema::plan::MAX_SIMULATED_NODES))]
    pub survive: Option<u64>,
    /// Election timeout range: a node suspects that the aggregator has failed after this long without contact
    /// (milliseconds unless a unit is given) [default: 1000-2000ms, longer above 100 nodes and with a slow
    /// --link].
    ///
    /// With --backend gossip, the middle of the range is the default time for detecting a failure (see
    /// --suspicion). With an
    /// external system, the upper bound is the duration of the aggregator's lease.
    #[arg(long, value_name = "LO-HI", help_heading = "Replication")]
    pub election_timeout: Option<DurationRange>,
    /// Lengthen the election timeout to at least five measured round-trip times, and up to eightfold after false
    /// suspicions, so that a slow or unsteady network does not cause needless elections [default: on, unless
    /// --election-timeout or --suspicion is given; off for `harness election`].
    #[arg(long, help_heading = "Replication")]
    pub adaptive_timeout: bool,
    /// Time between the aggregator's heartbeats (milliseconds unless a unit is given) [default: a tenth of the
    /// minimum election timeout, a quarter with gossip, at most 2s; longer with a slow --link].
    ///
    /// It must be less than half of the minimum election timeout. With --backend gossip, this option sets how
    /// often each node gossips.
    #[arg(long, value_name = "DURATION", value_parser = values::milliseconds, help_heading = "Replication")]
    pub heartbeat: Option<Span>,
    /// Keep a TCP liveness connection from every node to the aggregator, so that a crash is detected as soon
    /// as the connection closes. A paused or unreachable aggregator is still detected by the election timeout
    /// (--election-timeout).
    #[arg(long, help_heading = "Replication")]
    pub fast_failover: bool,
    /// How long a voter may be unreachable before it loses its vote (seconds unless a unit is given), or "never"
    /// [default: 10s, or twice the upper bound of --election-timeout if longer; never with ledger].
    ///
    /// The quorum then shrinks with the fleet. A node gets its vote back when it has returned and caught up. With
    /// raft-subset, a spare takes its place.
    #[arg(long, value_name = "DURATION|never", help_heading = "Replication")]
    pub voter_grace: Option<Grace>,
    /// Number of voters below which dead voters keep their vote [default: enough for --survive].
    #[arg(long, value_name = "N", help_heading = "Replication")]
    pub min_voters: Option<u32>,
    /// Policy for choosing the aggregator while no node fails.
    ///
    /// "first" keeps the elected node. "latency" transfers leadership to the node with the lowest mean
    /// round-trip time to its peers, and "suitability" to the node with the best hardware (CPU speed, memory,
    /// bandwidth and mains power). "rotate:SECONDS" lets the nodes take turns.
    ///
    /// Leadership is transferred between rounds; a failure still triggers an election. With raft-subset, only
    /// voters can become the aggregator.
    #[arg(long, value_name = "first|latency|suitability|rotate:SECONDS", default_value = "first")]
    #[arg(help_heading = "Replication")]
    pub policy: PolicyArg,
    /// Override the measured hardware of a node, for example 2:cpu=5,mains=no. Repeatable, once per node.
    ///
    /// Give any of cpu (speed), memory, bandwidth and mains (whether the node is on mains power). The
    /// backends raft-subset and gossip, and --policy suitability, use these values to prefer well-equipped
    /// nodes as voters or as the aggregator.
    #[arg(long, value_name = "NODE:cpu=MB/s,memory=BYTES,bandwidth=BITS,mains=yes|no")]
    #[arg(help_heading = "Replication")]
    pub suitability: Vec<Override>,
    /// Backend-specific options.
    #[command(flatten)]
    pub own: Own,
}

/// Options that only some backends have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Own(BTreeMap<&'static str, String>);

impl Args for Own {
    fn augment_args(mut command: Command) -> Command {
        for Backend { description, .. } in replication::backends() {
            for flag in description.flags {
                // Several backends may have a flag of the same name.
                if command.get_arguments().all(|known| known.get_id() != flag.name) {
                    let argument =
                        Arg::new(flag.name).long(flag.name).value_name(flag.value).help(as_help(flag.about));
                    command = command.arg(argument.help_heading(format!("Backend {}", description.name)));
                }
            }
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Own {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = replication::backends().iter().flat_map(|backend| backend.description.flags);
        Ok(Self(
            flags
                .filter_map(|flag| Some((flag.name, matches.get_one::<String>(flag.name)?.clone())))
                .collect(),
        ))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl BackendArgs {
    /// Returns the store settings for `nodes` nodes connected by `link`. `checkpoint_bytes` is `None` for
    /// workloads that write many small values.
    ///
    /// # Errors
    /// Fails if an option does not apply to the backend, or if the backend cannot meet `--survive`.
    pub fn to_plan(&self, nodes: u64, link: &Link, checkpoint_bytes: Option<u64>) -> Result<Settings, Usage> {
        self.check_shared()?;
        let Backend { description: backend, defaults, .. } = self.backend.entry();
        let conditions = Conditions {
            nodes,
            losses: self.survive.unwrap_or(USUAL_LOSSES),
            answer_ns: link.answer_ns(checkpoint_bytes.unwrap_or(0)),
        };
        let mut common = CommonOptions::of(backend, &conditions);
        if let Some(DurationRange { low, high }) = self.election_timeout {
            (common.election_timeout_lo_ns, common.election_timeout_hi_ns) =
                (nanoseconds(low), nanoseconds(high));
            common.heartbeat_ns = CommonOptions::default_heartbeat_ns(backend, &conditions, nanoseconds(low));
        }
        if let Some(interval) = self.heartbeat {
            common.heartbeat_ns = nanoseconds(interval.0);
        }
        common.payload = match self.payload {
            Some(PayloadArg::Inline) => Payload::Inline,
            Some(PayloadArg::Digest) => Payload::Digest,
            // Give all replicating stores the same default, `--payload digest`, so that comparisons between
            // them are fair.
            None if backend.elects && checkpoint_bytes.is_some() => Payload::Digest,
            None => backend.payload,
        };
        common.exchange = match self.exchange {
            Some(ExchangeArg::Star) => Exchange::Star,
            Some(ExchangeArg::Swarm) => Exchange::Swarm,
            // On a shared medium such as Wi-Fi, let the aggregator send to every node. Forwarding by other
            // nodes gains nothing, because all nodes share the bandwidth, and concurrent senders lose more
            // packets.
            None if link.shared_air => Exchange::Star,
            None => Exchange::Swarm,
        };
        common.compression = match self.compression {
            None | Some(CompressionArg::Off) => Compression::Off,
            Some(CompressionArg::Auto) => Compression::Auto,
            Some(CompressionArg::On) => Compression::On,
        };
        common.fast_failover = self.fast_failover;
        common.adaptive = self.adaptive_timeout
            || (self.election_timeout.is_none() && !self.own.0.contains_key("suspicion"));
        let mut options = match self.backend.system()? {
            Some(system) => External { system, host: None }.into(),
            None => defaults(&common, &conditions),
        };
        for (flag, value) in &self.own.0 {
            options = options.with_flag(flag, value).map_err(|invalid| Usage(invalid.to_string()))?;
        }
        let mut settings = Settings { options, common };
        settings.common.autopilot = self.autopilot(&settings, &conditions)?;
        self.check_promise(&settings, nodes)?;
        Ok(settings)
    }

    /// Returns the number of voters that a quorum needs to survive `--survive` failures.
    pub(super) fn least_nodes(&self) -> u64 {
        Autopilot::of(self.backend.description(), 0, self.survive.unwrap_or(USUAL_LOSSES)).min_voters.into()
    }

    /// Applies `--voter-grace` and `--min-voters` to the backend's default.
    fn autopilot(&self, settings: &Settings, conditions: &Conditions) -> Result<Option<Autopilot>, Usage> {
        let Settings { common, .. } = settings;
        let default = Autopilot::of(settings.description(), common.election_timeout_hi_ns, conditions.losses);
        let is_supported = settings.supports_autopilot(conditions.nodes);
        let voter_grace_ns = match self.voter_grace {
            None => common.autopilot.filter(|_| is_supported).map(|_| default.voter_grace_ns),
            Some(Grace::Never) => None,
            Some(Grace::After(grace)) if is_supported => Some(nanoseconds(grace)),
            Some(grace) => {
                let problem = format!("with these options, {} does not decide by majority", settings.name());
                return Err(Usage::option("--voter-grace", grace, problem, "leave it out"));
            }
        };
        if let (None, Some(count)) = (voter_grace_ns, self.min_voters) {
            let remedy = if is_supported { "give a --voter-grace" } else { "leave it out" };
            return Err(Usage::option("--min-voters", count, "no voter would lose its vote", remedy));
        }
        let min_voters = self.min_voters.unwrap_or(default.min_voters);
        if let Some(losses) = self.survive.filter(|_| min_voters < default.min_voters) {
            let (problem, remedy) = (format!("too few to survive {losses} failures"), default.min_voters);
            return Err(Usage::option("--min-voters", min_voters, problem, format!("use {remedy} or more")));
        }
        Ok(voter_grace_ns.map(|voter_grace_ns| Autopilot { voter_grace_ns, min_voters }))
    }

    /// Checks that the store tolerates as many failures as `--survive` asks for.
    fn check_promise(&self, settings: &Settings, nodes: u64) -> Result<(), Usage> {
        let (Some(losses), survived) = (self.survive, settings.rules().tolerated_losses(nodes)) else {
            return Ok(());
        };
        if survived >= losses {
            return Ok(());
        }
        let name = settings.name();
        let problem = format!("with {nodes} nodes and these options {name} survives the loss of {survived}");
        Err(Usage::option(
            "--survive",
            losses,
            problem,
            "use a lower number, more --nodes or another --backend",
        ))
    }

    /// Returns the error for an option that the chosen backend does not support. The message suggests the
    /// backends for which `uses` returns true.
    fn refuse(
        &self,
        option: &str,
        value: &str,
        why: &str,
        uses: impl Fn(&Description) -> bool,
    ) -> Result<(), Usage> {
        let allowed: Vec<_> =
            own_backends().filter(|backend| uses(backend)).map(|backend| backend.name).collect();
        let problem = format!("not supported by --backend {}: {why}", self.backend.0);
        let remedy = format!("leave it out, or use --backend {}", allowed.join(" or "));
        Err(Usage::option(&format!("--{option}"), value, problem, remedy))
    }

    /// Rejects shared options that the chosen backend does not support.
    fn check_shared(&self) -> Result<(), Usage> {
        let backend = self.backend.description();
        if !backend.elects {
            let elects = |other: &Description| other.elects;
            if let Some(payload) = self.payload {
                let why = "it does not replicate checkpoints";
                self.refuse("payload", &word(payload), why, elects)?;
            }
            if let Some(compression) = self.compression {
                let why = "it does not replicate checkpoints";
                self.refuse("compression", &word(compression), why, elects)?;
            }
            if self.policy.0 != Policy::First {
                let why = "it has no failover";
                self.refuse("policy", &self.policy.to_string(), why, elects)?;
            }
            if let Some(losses) = self.survive {
                self.refuse("survive", &losses.to_string(), "it has no failover", elects)?;
            }
            if self.stateless {
                self.refuse("stateless", "", "it has no elections", elects)?;
            }
        }
        if let (Some(given), false, false) =
            (self.suitability.first(), backend.ranks_nodes, self.policy.0 == Policy::Suitability)
        {
            let why = "it does not rank nodes by their resources";
            self.refuse("suitability", &given.to_string(), why, |other| other.ranks_nodes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use protocols::gossip::{Detector, Thousandths};
    use protocols::{Gossip, Local, Raft, RaftSubset};

    use super::super::convert::tests::{parse, repeated};
    use super::*;

    fn plan(words: &[&str]) -> Settings {
        parse(words).to_trial(1).unwrap().plan.backend
    }

    fn refused(words: &str) -> String {
        parse(&words.split(' ').collect::<Vec<_>>()).to_trial(1).unwrap_err().to_string()
    }

    #[test]
    fn every_backend_has_defaults_that_fit_it() {
        let raft = plan(&[]);
        assert_eq!((raft.options, raft.common.payload), (Raft.into(), Payload::Digest));
        assert_eq!(plan(&["--workload", "kv"]).common.payload, Payload::Inline);
        assert_eq!(
            (raft.common.election_timeout_hi_ns, raft.common.heartbeat_ns),
            (2_000_000_000, 100_000_000)
        );
        let subset = plan(&["--backend", "raft-subset"]);
        assert_eq!(subset.options, RaftSubset { voters: 3 }.into());
        let autopilot = Some(Autopilot { voter_grace_ns: 10_000_000_000, min_voters: 3 });
        assert_eq!((raft.common.autopilot, subset.common.autopilot), (autopilot, autopilot));
        assert_eq!(subset.common.payload, Payload::Digest);
        let gossip = plan(&["--backend", "gossip"]);
        assert_eq!(
            gossip.options,
            Gossip { replicas: 6, fan_out: 2, suspicion: Thousandths(6000), detector: Detector::Swim }.into()
        );
        assert_eq!((gossip.common.payload, gossip.common.heartbeat_ns), (Payload::Digest, 250_000_000));
        assert_eq!(gossip.detection_ns().0, 1_500_000_000, "the middle of the election timeout");
        assert_eq!(plan(&["--backend", "local"]).options, Local::default().into());
        for backend in ["none", "local", "raft", "raft-subset", "gossip"] {
            plan(&["--backend", backend, "--nodes", "2"]);
        }
    }

    #[test]
    fn timers_of_large_clusters_are_longer_unless_they_are_given() {
        let timers = |words: &str| {
            let words = format!("--placement simulated --engine none --nodes 400 {words}");
            let CommonOptions { election_timeout_lo_ns, election_timeout_hi_ns, heartbeat_ns, .. } =
                plan(&words.split_whitespace().collect::<Vec<_>>()).common;
            [election_timeout_lo_ns, election_timeout_hi_ns, heartbeat_ns].map(|ns| ns / 1_000_000)
        };
        assert_eq!(timers(""), [2000, 4000, 200]);
        assert_eq!(timers("--backend gossip"), [2000, 4000, 500]);
        assert_eq!(timers("--heartbeat 90"), [2000, 4000, 90]);
        assert_eq!(timers("--election-timeout 500-900"), [500, 900, 50]);
        assert_eq!(timers("--election-timeout 5-10s"), [5000, 10_000, 500]);
        assert_eq!(timers("--election-timeout 5-10s --backend gossip"), [5000, 10_000, 1250]);
        assert_eq!(timers("--election-timeout 5-10s --heartbeat 90"), [5000, 10_000, 90]);
        assert_eq!(timers("--election-timeout 60-120s"), [60_000, 120_000, 2000]);
    }

    #[test]
    fn survive_sets_the_replica_count_or_is_rejected() {
        let subset = plan(&["--backend", "raft-subset", "--survive", "2"]);
        assert!(matches!(subset.options.downcast(), Some(RaftSubset { voters: 5, .. })), "{subset:?}");
        for (words, survived) in [
            ("--backend raft-subset --nodes 6 --survive 3", 2),
            ("--backend raft-subset --voters 3 --survive 2", 1),
            ("--backend gossip --survive 5", 4),
            ("--backend ledger --survive 4", 3),
        ] {
            let printed = refused(words);
            assert!(
                printed.contains(&format!("survives the loss of {survived}; use a lower number")),
                "{printed}"
            );
        }
        assert!(refused("--backend none --survive 1").contains("it has no failover"));
    }

    /// Slow links need longer timers, because openraft counts only responses that arrive within a heartbeat
    /// interval. With the default timers and 100 ms of delay each way, no write would be acknowledged.
    #[test]
    fn timers_of_slow_links_are_longer() {
        let timers = |words: &str| {
            let words = format!("--placement netns --engine none {words}");
            let settings = plan(&words.split_whitespace().collect::<Vec<_>>());
            let CommonOptions { election_timeout_lo_ns, election_timeout_hi_ns, heartbeat_ns, .. } =
                settings.common;
            [election_timeout_lo_ns, election_timeout_hi_ns, heartbeat_ns].map(|ns| ns / 1_000_000)
        };
        assert_eq!(timers("--link lan"), [1000, 2000, 100]);
        assert_eq!(timers("--link delay_ms=100"), [1500, 3000, 300]);
        assert_eq!(timers("--link delay_ms=100 --election-timeout 2-3s"), [2000, 3000, 300]);
        assert_eq!(timers("--link delay_ms=100 --election-timeout 500-900"), [500, 900, 249]);
        assert_eq!(timers("--link wifi-pi3 --parameter-bytes 12MB"), [1000, 2000, 160]);
        assert_eq!(timers("--link wifi-pi3 --parameter-bytes 4"), [1000, 2000, 100]);
        assert_eq!(timers("--link wifi-pi3 --backend gossip"), [1000, 2000, 250]);
    }

    #[test]
    fn suspicion_overrides_the_election_timeout() {
        let gossip = plan(&["--backend", "gossip", "--suspicion", "8.5", "--heartbeat", "100"]);
        assert_eq!(gossip.detection_ns(), (850_000_000, 850_000_000));
        let matched = plan(&["--backend", "gossip", "--election-timeout", "150-300", "--heartbeat", "30"]);
        assert_eq!((matched.common.heartbeat_ns, matched.detection_ns().0), (30_000_000, 225_000_000));
        let shifted = plan(&["--backend", "gossip", "--election-timeout", "2-3s"]);
        assert_eq!(shifted.detection_ns().0, 2_500_000_000);
    }

    #[test]
    fn options_of_another_backend_are_refused_with_the_remedy() {
        for (words, expected) in [
            (
                "--voters 3",
                "--voters 3: not supported by --backend raft; leave it out, or use --backend \
                 raft-subset",
            ),
            ("--backend gossip --nodes 5 --replicas 2 --voter-grace 5", "--voter-grace 5000ms: with these"),
            (
                "--backend ledger --nodes 4 --min-voters 4",
                "--min-voters 4: no voter would lose its vote; give a",
            ),
            (
                "--backend raft-subset --suspicion 6",
                "--suspicion 6: not supported by --backend raft-subset; leave it out, or use --backend gossip",
            ),
            ("--backend raft --fan-out 2", "--fan-out 2: not supported by --backend raft;"),
            (
                "--backend none --payload digest",
                "--payload digest: not supported by --backend none: it does not replicate",
            ),
            (
                "--backend local --policy latency",
                "--policy latency: not supported by --backend local: it has no failover",
            ),
            (
                "--backend local --stateless",
                "--stateless: not supported by --backend local: it has no elections; leave it out",
            ),
            (
                "--backend local --durability memory",
                "--durability memory: this backend resumes from the aggregator's own disk; use",
            ),
            (
                "--backend none --durability disk",
                "--durability disk: none keeps its state in memory only; use",
            ),
            (
                "--stateless --profile workers",
                "--stateless with --profile workers: a stateless job writes no checkpoints",
            ),
            ("--suitability 1:cpu=5", "--suitability 1:cpu=5: not supported by --backend raft:"),
            ("--backend gossip --payload inline", "--payload inline: gossip does not carry"),
            ("--backend raft-subset --voters 11", "--voters 11: there are only 10 nodes; use 1 to 10"),
            ("--backend gossip --heartbeat 0", "--heartbeat 0ms: below 1ms"),
            ("--backend gossip --heartbeat 1s", "--suspicion 1.5: one late probe"),
        ] {
            let message = refused(words);
            assert!(message.starts_with(expected), "{words}: {message}");
        }
    }

    #[test]
    fn the_repeat_command_round_trips_for_every_backend() {
        for words in [
            "--backend raft --heartbeat 90",
            "--backend ledger --compression on",
            "--backend none --heartbeat 90",
            "--backend local",
            "--backend raft-subset --stateless",
            "--backend raft --voter-grace never",
            "--backend ledger --nodes 9 --voter-grace 1min --min-voters 7",
            "--backend raft-subset --voters 5 --voter-grace 1.5s --suitability 2:cpu=5,mains=no",
            "--backend gossip --nodes 7 --replicas 2 --detector eventually-perfect --suspicion 7.25 --suitability 1:memory=9",
            "--backend gossip --election-timeout 700-1500 --heartbeat 300",
            "--backend raft --payload digest --no-reuse",
        ] {
            let args = parse(&words.split(' ').collect::<Vec<_>>());
            let trial = args.to_trial(3).unwrap();
            assert_eq!(repeated(&trial), trial, "{}", trial.command());
        }
    }
}
