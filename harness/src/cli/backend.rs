//! The options of the store: those that all backends share, and those that each backend describes itself.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use replication::backend::Choice;
use replication::settings::{Conditions, Description, Given, Kind, Setting, Shared};
use replication::{BACKENDS, Compression, Exchange, Payload, Settings};
use schema::exit::Usage;
use schema::link::Link;
use schema::resources::Override;
use schema::units::{Bare, nanoseconds, parse_duration};
use workloads::federated::Policy;

use super::convert::word;
use super::values::{self, PolicyArg, Span, Thousandths, Window};

/// Losses that every store survives unless asked for otherwise, so that they are compared like with like.
const USUAL_LOSSES: u64 = 1;

#[derive(Debug, Clone, Copy)]
pub struct BackendArg(&'static Choice);

impl BackendArg {
    pub fn description(self) -> &'static Description {
        self.0.description
    }
}

impl PartialEq for BackendArg {
    fn eq(&self, other: &Self) -> bool {
        self.0.description.name == other.0.description.name
    }
}

/// A sentence as clap writes those of the other options.
fn as_help(sentence: &'static str) -> &'static str {
    sentence.trim_end_matches('.')
}

/// The `wanted` backends by name, with what they do.
pub(super) fn backends(wanted: fn(&Description) -> bool) -> impl TypedValueParser<Value = BackendArg> {
    let choices = BACKENDS.iter().filter(|choice| wanted(choice.description));
    let names = choices.map(|Choice { description, .. }| {
        PossibleValue::new(description.name).help(as_help(description.about))
    });
    PossibleValuesParser::new(names).try_map(|name| {
        let named = BACKENDS.iter().find(|choice| choice.description.name == name);
        named.map(BackendArg).ok_or("no backend of this name")
    })
}

/// How checkpoint bytes travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PayloadArg {
    /// Inside the replicated log.
    Inline,
    /// Apart from the log, addressed by their digest.
    Digest,
}

/// How large parameters reach several nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExchangeArg {
    /// The aggregator sends them to each, and receives all updates.
    Star,
    /// In pieces: each node passes on what it receives, and averages a part.
    Swarm,
}

/// Whether chunks travel as compressed differences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CompressionArg {
    /// Never.
    Off,
    /// On links that are measured to be slower than 200 Mbit/s.
    Auto,
    /// On all links.
    On,
}

/// Options of the store. What concerns only some backends has no default of clap's, so that giving it to another one is
/// seen and refused.
#[derive(Debug, Clone, PartialEq, Args)]
pub struct BackendArgs {
    /// Replication backend.
    #[arg(long, value_parser = backends(|_| true), default_value = "raft", help_heading = "Replication")]
    pub backend: BackendArg,
    /// Level 2 of self-recovery: the store only says who aggregates; nothing is written, and a new aggregator starts the job
    /// again.
    #[arg(long, help_heading = "Replication")]
    pub stateless: bool,
    /// How checkpoint bytes travel [default: digest; with the workloads kv and leaderboard inline for raft and raft-subset].
    #[arg(long, value_enum, help_heading = "Replication")]
    pub payload: Option<PayloadArg>,
    /// How large parameters reach several nodes, and how updates are averaged [default: swarm, but star where all nodes share
    /// one medium]. No effect below 512 kB, on what --payload inline puts into the log, nor on the learning plane with --resend.
    #[arg(long, value_enum, help_heading = "Replication")]
    pub exchange: Option<ExchangeArg>,
    /// Send each changed chunk of a checkpoint above 256 KiB as a lossless, compressed difference from its previous version.
    /// Unchanged chunks are never sent [default: auto with serve, else off].
    #[arg(long, value_enum, help_heading = "Replication")]
    pub compression: Option<CompressionArg>,
    /// How many nodes may be lost at once without losing anything acknowledged or stopping the others. Sets --voters and --backups
    /// unless they are given; for other backends it is only checked [default: 1].
    #[arg(long, value_name = "N", help_heading = "Replication", value_parser = clap::value_parser!(u64).range(1..=schema::plan::MAX_SIMULATED_NODES))]
    pub survive: Option<u64>,
    /// Detection window: a node that hears nothing from the aggregator suspects it within this span after the last
    /// contact (milliseconds unless a unit is given). With gossip, its middle gives --phi; with backup, it is that of the
    /// first in the order of succession [default: 1000-2000ms, longer above 100 nodes and with a slow --link].
    #[arg(long, value_name = "LO-HI", help_heading = "Replication")]
    pub window: Option<Window>,
    /// Lengthen the window while it starts below five measured round trips [default: on, unless --window or --phi is given].
    #[arg(long, help_heading = "Replication")]
    pub adaptive_window: bool,
    /// Interval of signs of life: the aggregator's heartbeats, below half of the window's low end; with gossip, every node's
    /// gossip (milliseconds unless a unit is given) [default: 100ms, 250ms with gossip; longer
    /// above 100 nodes, unless --window is given, and with a slow --link].
    #[arg(long, value_name = "DURATION", value_parser = values::milliseconds, help_heading = "Replication")]
    pub heartbeat: Option<Span>,
    /// Keep a lifeline (TCP) from every node to the aggregator, whose end tells at once that it crashed. A stopped or unreachable
    /// aggregator is still suspected within --window.
    #[arg(long, help_heading = "Replication")]
    pub fast_failover: bool,
    /// Who aggregates: first (whoever is elected stays), latency (the node with the lowest mean round-trip time to its
    /// peers), suitability (the most suitable one) or rotate:SECONDS (every node in turn). Hands over between two rounds;
    /// a failure still has a new one elected. With raft-subset only voters can aggregate.
    #[arg(long, value_name = "first|latency|suitability|rotate:SECONDS", default_value = "first")]
    #[arg(help_heading = "Replication")]
    pub policy: PolicyArg,
    /// What a node has to offer, in place of what it measures: any of cpu, memory, bandwidth and mains. Repeatable, once
    /// per node; raft-subset, gossip and --policy suitability choose nodes by it.
    #[arg(long, value_name = "NODE:cpu=MB/s,memory=BYTES,bandwidth=BITS,mains=yes|no")]
    #[arg(help_heading = "Replication")]
    pub suitability: Vec<Override>,
    /// What only some backends have.
    #[command(flatten)]
    pub own: Own,
}

/// Options that only some backends have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Own(Given);

/// Each with the backend that has it.
fn own_settings() -> impl Iterator<Item = (&'static Description, &'static Setting)> {
    let descriptions = BACKENDS.iter().map(|choice| choice.description);
    descriptions.flat_map(|backend| backend.options.iter().map(move |setting| (backend, setting)))
}

/// A value as the backends take it.
fn read(kind: Kind, text: &str) -> Result<u64, String> {
    match kind {
        Kind::Count => text.parse::<u32>().map(u64::from).map_err(|error| error.to_string()),
        Kind::Duration => parse_duration(text, Bare::Seconds).map(nanoseconds),
        Kind::Thousandths => text.parse::<Thousandths>().map(|milli| milli.0.into()),
        Kind::Word(words) => {
            let place = words.iter().position(|word| *word == text);
            place.map(|place| place as u64).ok_or_else(|| format!("use {}", words.join(" or ")))
        }
    }
}

impl Args for Own {
    fn augment_args(command: Command) -> Command {
        own_settings().fold(command, |command, (backend, setting)| {
            let kind = setting.kind;
            let argument = Arg::new(setting.name).long(setting.name).value_name(setting.value);
            let argument =
                argument.value_parser(move |text: &str| read(kind, text)).help(as_help(setting.about));
            command.arg(argument.help_heading(format!("Backend {}", backend.name)))
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Own {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |(_, setting): (_, &'static Setting)| {
            Some((setting.name, *matches.get_one::<u64>(setting.name)?))
        };
        Ok(Self(Given(own_settings().filter_map(given).collect::<BTreeMap<_, _>>())))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl BackendArgs {
    /// The store's part of a plan for so many nodes with these links. It keeps checkpoints of so many bytes, or many small values.
    ///
    /// # Errors
    /// An option that does not concern the backend, or a promise that it cannot keep, with the remedy.
    pub fn to_plan(&self, nodes: u64, link: &Link, checkpoint_bytes: Option<u64>) -> Result<Settings, Usage> {
        self.check_own()?;
        self.check_shared()?;
        let Choice { description: backend, with } = self.backend.0;
        let conditions = Conditions {
            nodes,
            losses: self.survive.unwrap_or(USUAL_LOSSES),
            answer_ns: link.answer_ns(checkpoint_bytes.unwrap_or(0)),
        };
        let mut shared = Shared::of(backend, &conditions);
        if let Some(Window { low, high }) = self.window {
            (shared.window_lo_ns, shared.window_hi_ns) = (nanoseconds(low), nanoseconds(high));
            let heartbeat_ns = Shared::of(backend, &Conditions { nodes: 0, ..conditions }).heartbeat_ns;
            // A longer one for slow links is no reason to refuse the window, whose low end has to be above two of them.
            let longest_ns = (shared.window_lo_ns / 2).saturating_sub(nanoseconds(Duration::from_millis(1)));
            shared.heartbeat_ns = heartbeat_ns.min(longest_ns).max(backend.heartbeat_ns);
        }
        if let Some(interval) = self.heartbeat {
            shared.heartbeat_ns = nanoseconds(interval.0);
        }
        shared.payload = match self.payload {
            Some(PayloadArg::Inline) => Payload::Inline,
            Some(PayloadArg::Digest) => Payload::Digest,
            // So that stores are compared like with like.
            None if backend.elects && checkpoint_bytes.is_some() => Payload::Digest,
            None => backend.payload,
        };
        shared.exchange = match self.exchange {
            Some(ExchangeArg::Star) => Exchange::Star,
            Some(ExchangeArg::Swarm) => Exchange::Swarm,
            // There only the sum of bytes counts, and many senders at once lose more packets.
            None if link.shared_air => Exchange::Star,
            None => Exchange::Swarm,
        };
        shared.compression = match self.compression {
            None | Some(CompressionArg::Off) => Compression::Off,
            Some(CompressionArg::Auto) => Compression::Auto,
            Some(CompressionArg::On) => Compression::On,
        };
        shared.fast_failover = self.fast_failover;
        shared.adaptive =
            self.adaptive_window || (self.window.is_none() && !self.own.0.0.contains_key("phi"));
        let settings = Settings { scheme: with(&self.own.0, &shared, &conditions), shared };
        self.check_promise(&settings, nodes)?;
        Ok(settings)
    }

    /// Checks that the store survives as many losses as were asked for.
    fn check_promise(&self, settings: &Settings, nodes: u64) -> Result<(), Usage> {
        let (Some(losses), survived) = (self.survive, settings.rules().tolerated_losses(nodes)) else {
            return Ok(());
        };
        if survived >= losses {
            return Ok(());
        }
        let name = settings.name();
        let wrong = format!("with {nodes} nodes and these options {name} survives the loss of {survived}");
        Err(Usage::option(
            "--survive",
            losses,
            wrong,
            "use a lower number, more --nodes or another --backend",
        ))
    }

    /// Refuses an option that `backend` has no use for. `uses` says which backends have one.
    fn refuse(
        &self,
        option: &str,
        value: &str,
        why: &str,
        uses: impl Fn(&Description) -> bool,
    ) -> Result<(), Usage> {
        let all = BACKENDS.iter().map(|choice| choice.description);
        let allowed: Vec<_> = all.filter(|backend| uses(backend)).map(|backend| backend.name).collect();
        let wrong = format!("not for --backend {}: {why}", self.backend.description().name);
        let remedy = format!("leave it out, or use --backend {}", allowed.join(" or "));
        Err(Usage::option(&format!("--{option}"), value, wrong, remedy))
    }

    /// Checks that the options of single backends are those of this one.
    fn check_own(&self) -> Result<(), Usage> {
        let has = |backend: &Description, name: &str| backend.options.iter().any(|own| own.name == name);
        for (_, setting) in
            own_settings().filter(|(_, setting)| !has(self.backend.description(), setting.name))
        {
            if let Some(value) = self.own.0.0.get(setting.name) {
                let value = setting.kind.show(*value);
                self.refuse(setting.name, &value, setting.elsewhere, |other| has(other, setting.name))?;
            }
        }
        Ok(())
    }

    /// Checks that the backend has a use for what most of them have.
    fn check_shared(&self) -> Result<(), Usage> {
        let backend = self.backend.description();
        if !backend.elects {
            let elects = |other: &Description| other.elects;
            if let Some(payload) = self.payload {
                let why = "its checkpoints stay where they are written";
                self.refuse("payload", &word(payload), why, elects)?;
            }
            if let Some(compression) = self.compression {
                let why = "its checkpoints stay where they are written";
                self.refuse("compression", &word(compression), why, elects)?;
            }
            if self.policy.0 != Policy::First {
                let why = "nobody takes over from its aggregator";
                self.refuse("policy", &self.policy.to_string(), why, elects)?;
            }
            if let Some(losses) = self.survive {
                self.refuse("survive", &losses.to_string(), "nobody takes over from its aggregator", elects)?;
            }
            if self.stateless {
                self.refuse("stateless", "", "it elects nobody", elects)?;
            }
        }
        if let (Some(given), false, false) =
            (self.suitability.first(), backend.ranks_nodes, self.policy.0 == Policy::Suitability)
        {
            let why = "it does not choose nodes by what they have to offer";
            self.refuse("suitability", &given.to_string(), why, |other| other.ranks_nodes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use replication::Scheme;
    use replication::backup::Backup;
    use replication::gossip::{Detector, Gossip};
    use replication::raft::Subset;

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
        assert_eq!((raft.scheme, raft.shared.payload), (Scheme::Raft, Payload::Digest));
        assert_eq!(plan(&["--workload", "kv"]).shared.payload, Payload::Inline);
        assert_eq!((raft.shared.window_hi_ns, raft.shared.heartbeat_ns), (2_000_000_000, 100_000_000));
        let subset = plan(&["--backend", "raft-subset"]);
        assert_eq!(subset.scheme, Scheme::RaftSubset(Subset { voters: 3, voter_grace_ns: 10_000_000_000 }));
        assert_eq!(subset.shared.payload, Payload::Digest);
        let gossip = plan(&["--backend", "gossip"]);
        assert_eq!(
            gossip.scheme,
            Scheme::Gossip(Gossip { holders: 6, fan_out: 2, phi_milli: 6000, detector: Detector::Phi })
        );
        assert_eq!((gossip.shared.payload, gossip.shared.heartbeat_ns), (Payload::Digest, 250_000_000));
        assert_eq!(gossip.detection_ns().0, 1_500_000_000, "the middle of the window");
        let backup = plan(&["--backend", "backup"]);
        assert_eq!(
            (backup.scheme, backup.shared.payload),
            (Scheme::Backup(Backup { backups: 1 }), Payload::Digest)
        );
        assert_eq!(plan(&["--backend", "local"]).scheme, Scheme::Local);
        for backend in ["none", "local", "raft", "raft-subset", "gossip", "backup"] {
            plan(&["--backend", backend, "--nodes", "2"]);
        }
    }

    #[test]
    fn timers_of_large_clusters_are_longer_unless_they_are_given() {
        let timers = |words: &str| {
            let words = format!("--placement simulated --engine none --nodes 400 {words}");
            let Shared { window_lo_ns, window_hi_ns, heartbeat_ns, .. } =
                plan(&words.split_whitespace().collect::<Vec<_>>()).shared;
            [window_lo_ns, window_hi_ns, heartbeat_ns].map(|ns| ns / 1_000_000)
        };
        assert_eq!(timers(""), [2000, 4000, 200]);
        assert_eq!(timers("--backend gossip"), [2000, 4000, 500]);
        assert_eq!(timers("--heartbeat 90"), [2000, 4000, 90]);
        assert_eq!(timers("--window 500-900"), [500, 900, 100]);
    }

    #[test]
    fn stores_keep_what_survives_the_losses() {
        let subset = plan(&["--backend", "raft-subset", "--survive", "2"]);
        assert!(matches!(subset.scheme, Scheme::RaftSubset(Subset { voters: 5, .. })), "{subset:?}");
        let backup = plan(&["--backend", "backup", "--survive", "3"]);
        assert_eq!(backup.scheme, Scheme::Backup(Backup { backups: 3 }));
        for (words, survived) in [
            ("--backend raft-subset --nodes 6 --survive 3", 2),
            ("--backend raft-subset --voters 3 --survive 2", 1),
            ("--backend gossip --survive 5", 4),
            ("--backend ledger --survive 4", 3),
        ] {
            let said = refused(words);
            assert!(said.contains(&format!("survives the loss of {survived}; use a lower number")), "{said}");
        }
        assert!(refused("--backend none --survive 1").contains("nobody takes over"));
    }

    /// openraft counts only answers that come within a heartbeat, so that with 100 ms each way nothing was ever acknowledged.
    #[test]
    fn timers_of_slow_links_are_longer() {
        let timers = |words: &str| {
            let words = format!("--placement netns --engine none {words}");
            let settings = plan(&words.split_whitespace().collect::<Vec<_>>());
            let Shared { window_lo_ns, window_hi_ns, heartbeat_ns, .. } = settings.shared;
            [window_lo_ns, window_hi_ns, heartbeat_ns].map(|ns| ns / 1_000_000)
        };
        assert_eq!(timers("--link lan"), [1000, 2000, 100]);
        assert_eq!(timers("--link delay_ms=100"), [1500, 3000, 300]);
        assert_eq!(timers("--link delay_ms=100 --window 2-3s"), [2000, 3000, 300]);
        assert_eq!(timers("--link delay_ms=100 --window 500-900"), [500, 900, 249]);
        assert_eq!(timers("--link wifi-pi3 --parameter-bytes 12MB"), [1000, 2000, 160]);
        assert_eq!(timers("--link wifi-pi3 --parameter-bytes 4"), [1000, 2000, 100]);
        assert_eq!(timers("--link wifi-pi3 --backend gossip"), [1000, 2000, 250]);
    }

    #[test]
    fn phi_wins_over_the_window() {
        let gossip = plan(&["--backend", "gossip", "--phi", "8.5", "--heartbeat", "100"]);
        assert_eq!(gossip.detection_ns(), (850_000_000, 850_000_000));
        let matched = plan(&["--backend", "gossip", "--window", "150-300", "--heartbeat", "30"]);
        assert_eq!((matched.shared.heartbeat_ns, matched.detection_ns().0), (30_000_000, 225_000_000));
        let shifted = plan(&["--backend", "gossip", "--window", "2-3s"]);
        assert_eq!(shifted.detection_ns().0, 2_500_000_000);
    }

    #[test]
    fn options_of_another_backend_are_refused_with_the_remedy() {
        for (words, expected) in [
            (
                "--voters 3",
                "--voters 3: not for --backend raft: it does not choose who votes; leave it out, or use --backend \
                 raft-subset",
            ),
            ("--backend gossip --voter-grace 5", "--voter-grace 5000ms: not for --backend gossip:"),
            ("--backend backup --holders 2", "--holders 2: not for --backend backup:"),
            (
                "--backend raft-subset --phi 6",
                "--phi 6: not for --backend raft-subset: it suspects within --window",
            ),
            ("--backend raft --fan-out 2", "--fan-out 2: not for --backend raft:"),
            ("--backend gossip --backups 1", "--backups 1: not for --backend gossip:"),
            (
                "--backend none --payload digest",
                "--payload digest: not for --backend none: its checkpoints stay",
            ),
            (
                "--backend local --policy latency",
                "--policy latency: not for --backend local: nobody takes over",
            ),
            (
                "--backend local --stateless",
                "--stateless: not for --backend local: it elects nobody; leave it out",
            ),
            (
                "--backend local --durability memory",
                "--durability memory: at level 1 the aggregator goes on from its own disk; use --durability disk, or",
            ),
            (
                "--backend none --durability disk",
                "--durability disk: none keeps its state in memory only; use",
            ),
            (
                "--stateless --profile workers",
                "--stateless with --profile workers: nothing is written at level 2",
            ),
            ("--suitability 1:cpu=5", "--suitability 1:cpu=5: not for --backend raft:"),
            ("--backend gossip --payload inline", "--payload inline: gossip does not carry"),
            ("--backend backup --payload inline", "--payload inline: backup does not carry"),
            ("--backend raft-subset --voters 11", "--voters 11: there are only 10 nodes; use 1 to 10"),
            ("--backend gossip --heartbeat 0", "--heartbeat 0ms: below 1ms"),
            ("--backend gossip --heartbeat 1s", "--phi 1.5: one late sign of life"),
        ] {
            let message = refused(words);
            assert!(message.starts_with(expected), "{words}: {message}");
        }
    }

    #[test]
    fn the_repeating_command_spells_out_every_backend() {
        for words in [
            "--backend raft --heartbeat 90",
            "--backend ledger --compression on",
            "--backend none --heartbeat 90",
            "--backend local",
            "--backend raft-subset --stateless",
            "--backend raft-subset --voters 5 --voter-grace 1.5s --suitability 2:cpu=5,mains=no",
            "--backend gossip --nodes 7 --holders 2 --detector eventually-perfect --phi 7.25 --suitability 1:memory=9",
            "--backend gossip --window 700-1500 --heartbeat 300",
            "--backend backup --backups 3 --payload digest --no-reuse",
        ] {
            let args = parse(&words.split(' ').collect::<Vec<_>>());
            let trial = args.to_trial(3).unwrap();
            assert_eq!(repeated(&trial), trial, "{}", trial.command());
        }
    }
}
