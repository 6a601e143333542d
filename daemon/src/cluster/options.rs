//! The options of the store that all hosts must share: the table `[store]` of the cluster file.

use std::collections::BTreeMap;

use replication::settings::{
    Conditions, GivenOptions, Setting, Shared, ValueKind, current_name, current_word,
};
use replication::{BACKENDS, Compression, Exchange, Payload, Settings};
use serde::{Deserialize, Serialize};

const NS_PER_MS: u64 = 1_000_000;

/// The `[store]` table of the cluster file. Omitted options take the backend's default values.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct StoreOptions {
    /// The name of the backend; `raft` by default.
    pub backend: Option<String>,
    /// The minimum and maximum election timeout. By default the range is 1 to 2 s, and grows with the
    /// measured round-trip times.
    pub election_timeout_ms: Option<[u64; 2]>,
    /// The interval between heartbeats, or between rounds of gossip.
    pub heartbeat_ms: Option<u64>,
    /// Whether a changed chunk is sent as a compressed difference from its previous version. The default,
    /// `auto`, does so on slow links only.
    pub compression: Option<Compression>,
    /// Whether hosts keep a TCP connection to the leader, to detect a leader crash before the election
    /// timeout.
    pub fast_failover: Option<bool>,
    /// The options that only this backend has, such as `replicas`.
    #[serde(flatten)]
    pub of_backend: BTreeMap<String, toml::Value>,
}

fn key(setting: &Setting) -> String {
    setting.name.replace('-', "_") + if setting.kind == ValueKind::Duration { "_ms" } else { "" }
}

fn number(kind: ValueKind, value: &toml::Value) -> Option<u64> {
    let integer = value.as_integer().and_then(|integer| u32::try_from(integer).ok());
    match kind {
        ValueKind::Count => integer.map(u64::from),
        ValueKind::Duration => integer.map(|ms| u64::from(ms) * NS_PER_MS),
        ValueKind::Thousandths => {
            value.as_float().or(integer.map(f64::from)).map(|float| (float * 1000.0).round().max(0.0) as u64)
        }
        ValueKind::Word(words) => (0..)
            .zip(words)
            .find(|(_, word)| value.as_str().map(current_word) == Some(word))
            .map(|(place, _)| place),
    }
}

impl StoreOptions {
    /// The names of the backends that a cluster can use.
    pub fn backends() -> impl Iterator<Item = &'static str> {
        BACKENDS.iter().filter(|choice| choice.description.elects).map(|choice| choice.description.name)
    }

    /// Validates the options and fills in the defaults for a cluster of `hosts` hosts.
    ///
    /// # Errors
    /// Returns a message that names the first invalid option and says how to fix it.
    pub fn settings(&self, hosts: usize) -> Result<Settings, String> {
        let name = self.backend.as_deref().unwrap_or("raft");
        let choice =
            BACKENDS.iter().find(|choice| choice.description.name == name && choice.description.elects);
        let choice = choice.ok_or_else(|| {
            format!("backend = {name:?}: use one of {}", Self::backends().collect::<Vec<_>>().join(", "))
        })?;
        let mut given = GivenOptions::default();
        for (option, value) in &self.of_backend {
            let settings = choice.description.options;
            let setting = settings.iter().find(|setting| key(setting) == current_name(option)).ok_or_else(|| {
                let own: String = settings.iter().map(|setting| format!(", {}", key(setting))).collect();
                format!("{name} has no option {option}; it has election_timeout_ms, heartbeat_ms, compression, fast_failover{own}")
            })?;
            let number = number(setting.kind, value)
                .ok_or_else(|| format!("{option} = {value} is invalid. {}", setting.about))?;
            given.0.insert(setting.name, number);
        }
        let conditions = Conditions { nodes: hosts as u64, losses: 1, answer_ns: 0 };
        let defaults = Shared::of(choice.description, &conditions);
        let ns = |ms: u64| ms.saturating_mul(NS_PER_MS);
        let election_timeout = self.election_timeout_ms.map(|election_timeout| election_timeout.map(ns));
        let [election_timeout_lo_ns, election_timeout_hi_ns] =
            election_timeout.unwrap_or([defaults.election_timeout_lo_ns, defaults.election_timeout_hi_ns]);
        let shared = Shared {
            payload: Payload::Digest,
            exchange: Exchange::Swarm,
            compression: self.compression.unwrap_or(Compression::Auto),
            election_timeout_lo_ns,
            election_timeout_hi_ns,
            heartbeat_ns: self.heartbeat_ms.map_or(defaults.heartbeat_ns, ns),
            fast_failover: self.fast_failover.unwrap_or(false),
            adaptive: election_timeout.is_none() && !given.0.contains_key("suspicion"),
        };
        let settings = Settings { scheme: (choice.with)(&given, &shared, &conditions), shared };
        // The library's errors use the option names of the benchmark's command line. Replace those names by
        // the keys of the cluster file.
        let renamed = |invalid: replication::settings::InvalidSetting| {
            let names = [
                ("--election-timeout", "election_timeout_ms"),
                ("--heartbeat", "heartbeat_ms"),
                ("--fan-out", "fan_out"),
                ("--voter-grace", "voter_grace_ms"),
                ("--", ""),
            ];
            names.iter().fold(invalid.to_string(), |text, (option, key)| text.replace(option, key))
        };
        settings.check(hosts as u64).map_err(renamed)?;
        Ok(settings)
    }
}
