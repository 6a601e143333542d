//! The options of the store that all hosts must share: the table `[store]` of the cluster file.
//!
//! The store declares and validates its options. This module only translates their spelling.

use std::fmt;

use replication::Settings;
use replication::backend::Backend;
use replication::config::{Conditions, Delivery, InvalidSetting};
use serde::{Deserialize, Serialize};
use support::duration::exact_ms;
use support::options::OptionValues;
use toml::{Table, Value};

/// The keys of the table. Each is the name of a store option with underscores, followed by the unit of its
/// numbers, if they have one.
pub(super) const KEYS: [&str; 10] = [
    "election_timeout_ms",
    "heartbeat_ms",
    "compression",
    "fast_failover",
    "voter_grace_s",
    "min_voters",
    "ignore_links",
    "delivery",
    "fan_out",
    "replicas",
];

/// The options whose default differs from the library's.
const DEFAULTS: [(&str, &str); 4] =
    [("payload", "digest"), ("exchange", "swarm"), ("compression", "auto"), ("voter-grace", "never")];

/// A valid `[store]` table. It is serialized as the user wrote it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Table", into = "Table")]
pub struct StoreOptions {
    table: Table,
    settings: Settings,
}

impl StoreOptions {
    /// Returns the settings of the daemon's Raft store.
    pub(crate) fn settings(&self) -> Settings {
        self.settings.clone()
    }

    /// Returns whether the user has chosen a delivery.
    pub(crate) fn sets_delivery(&self) -> bool {
        self.table.contains_key("delivery")
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self::try_from(Table::new()).expect("the defaults are valid")
    }
}

impl From<StoreOptions> for Table {
    fn from(options: StoreOptions) -> Self {
        options.table
    }
}

impl TryFrom<Table> for StoreOptions {
    type Error = String;

    fn try_from(table: Table) -> Result<Self, String> {
        let mut given = OptionValues::default();
        for (key, value) in &table {
            if !KEYS.contains(&key.as_str()) {
                // Do not show the value: it could be a misplaced secret.
                return Err(format!("[store] has the unknown key {key:?}; use {}", KEYS.join(", ")));
            }
            let (option, unit) = option_and_unit(key);
            let text =
                option_text(key, value, unit).map_err(|form| format!("{key} = {value}: write {form}"))?;
            given.push(&option, &text);
        }
        for (option, value) in DEFAULTS {
            given.set_default(option, value);
        }

        let settings = Settings::from_options(&Backend::of::<raft::Raft>(), &Conditions::default(), &given)
            .map_err(|invalid| explain(&invalid, &table))?;
        Ok(Self { table, settings })
    }
}

/// Splits a key such as `voter_grace_s` into the option `voter-grace` and the unit `s`.
fn option_and_unit(key: &str) -> (String, &str) {
    match key.rsplit_once('_') {
        Some((name, unit @ ("ms" | "s"))) => (name.replace('_', "-"), unit),
        _ => (key.replace('_', "-"), ""),
    }
}

/// Returns `value` as the store's parser expects it, or else the TOML type that `key` needs.
fn option_text(key: &str, value: &Value, unit: &str) -> Result<String, &'static str> {
    let duration = |value: &Value| Some(format!("{}{unit}", u64::try_from(value.as_integer()?).ok()?));
    let range = || match value.as_array()?.as_slice() {
        [low, high] => Some(format!("{}-{}", duration(low)?, duration(high)?)),
        _ => None,
    };

    if key == "election_timeout_ms" {
        range().ok_or("two positive whole numbers, such as [1000, 2000]")
    } else if unit.is_empty() {
        Ok(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    } else {
        duration(value).ok_or("a positive whole number")
    }
}

/// Words an error of the store in terms of the key that caused it.
fn explain(invalid: &InvalidSetting, table: &Table) -> String {
    let InvalidSetting { option, problem, remedy, .. } = invalid;
    for (key, value) in table {
        let (name, _) = option_and_unit(key);
        if name == *option {
            return format!("{key} = {value}: {problem}; {remedy}");
        }
    }
    format!("[store]: the default {option} does not fit: {problem}; {remedy}")
}

impl fmt::Display for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let common = &self.settings.common;
        write!(f, "{}, compression {}", common.timers(), common.compression)?;
        match common.delivery {
            Delivery::Relay => {}
            Delivery::Direct => f.write_str(", direct delivery")?,
            Delivery::Epidemic => match common.fan_out {
                Some(fan_out) => write!(f, ", epidemic delivery, fan-out {fan_out}")?,
                None => f.write_str(", epidemic delivery")?,
            },
        }
        if let Some(replicas) = common.replicas {
            write!(f, ", replicas {replicas}")?;
        }
        if common.fast_failover {
            f.write_str(", fast failover")?;
        }
        if common.ignore_links {
            f.write_str(", links ignored")?;
        }
        if let Some(autopilot) = common.autopilot {
            let grace = exact_ms(autopilot.voter_grace_ns);
            write!(f, ", voter grace {grace}, at least {} voters", autopilot.min_voters)?;
        }
        Ok(())
    }
}
