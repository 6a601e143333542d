//! Network conditions between nodes, from a named profile or a file. The runtime combines them with a
//! [`Topology`] into the link model of a run.
//!
//! ```toml
//! rate_mbit_per_s = 20       # per node and direction, or in total with shared_air; default: no limit
//! uplink_mbit_per_s = 5      # replaces the rate for what a node sends
//! downlink_mbit_per_s = 50   # and for what it receives
//! shared_air = false         # whether all nodes share one medium
//! access_ms = 0.35           # with shared_air: airtime of each transmission, besides that of its bytes
//! slow_nodes = 0             # number of nodes (drawn from the seed) with a slower link
//! slow_rate_mbit_per_s = 2   # rate of the slow nodes
//! known_rate = false         # whether each node reports its rate as the bandwidth of its hardware
//! uplink_trace = "lte.up"    # Mahimahi traces instead of a rate; simulation only
//! downlink_trace = "lte.down"
//! queue_ms = 50              # how long a packet may be queued before it is dropped
//! delay_ms = 2               # one-way delay of every datagram
//! jitter_ms = 1              # maximum extra delay, uniformly distributed; preserves order
//! loss = 0.001               # fraction of datagrams that are lost
//! reorder = 0.0              # fraction of datagrams that overtake delayed ones
//! netem = false              # whether the kernel's netem applies the last four instead of the nodes
//! ```
//!
//! With real processes, the kernel enforces the rate, so a rate needs `--placement netns`. The nodes
//! themselves apply delay, jitter, loss and reordering to their outgoing datagrams, with a seeded random
//! generator. This works in every placement, but a packet capture does not see the lost datagrams. With
//! `netem = true`, the kernel applies these four settings instead, to every packet and without a seed. That
//! needs `--placement netns` and a kernel with netem.

mod keys;
mod kind;
mod mesh;
mod topology;
mod trace;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use common::text::{has_extension, parse_toml};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use transport::quic::impair::Impairment;
use transport::route::Trace;

pub use self::keys::{fold_keys, is_key, keys};
pub use self::kind::LinkKind;
pub use self::mesh::{Hop, RadioLink, neighbours};
pub use self::topology::{Shape, Topology, parse as parse_topology};
pub use self::trace::parse_trace;
use crate::exit::Usage;
use crate::input;

/// Built-in profiles.
const BUILT_IN: [(&str, &str); 3] = [
    ("lan", include_str!("../../profiles/lan.toml")),
    ("wifi-pi3", include_str!("../../profiles/wifi-pi3.toml")),
    ("cellular", include_str!("../../profiles/cellular.toml")),
];

/// Maximum queueing time, in milliseconds.
const MAX_QUEUE_MS: f64 = 10_000.0;
/// Maximum airtime of a channel access, in milliseconds.
const MAX_ACCESS_MS: f64 = 10.0;
/// The kernel cannot aggregate packets, so it charges each as if this many shared a channel access.
const PACKETS_PER_ACCESS: f64 = 8.0;
/// Maximum round-trip time, in milliseconds. On slower paths, requests time out before they are answered.
const MAX_ROUND_TRIP_MS: f64 = 8000.0;
/// Size of netem's queue at each node: the number of delayed packets that it can hold before it drops any.
const NETEM_QUEUE_PACKETS: u32 = 16_384;
/// The lowest rate of a link.
const MIN_MBIT_PER_S: f64 = 0.001;
/// The highest rate that `--link` accepts, which is more than any single host can send.
const MAX_MBIT_PER_S: f64 = 100_000.0;
/// Minimum size of the token bucket that limits a link's rate. A smaller bucket would run empty between two
/// timer ticks of the kernel, and the link would not reach its rate.
const MIN_BURST_BYTES: u64 = 4_000;
/// The token bucket holds this many milliseconds of traffic at the link's rate, which limits the size of a
/// burst.
const BURST_MS: u64 = 2;
/// The random stream that picks the slow nodes, so that they are independent of other draws from the same seed.
const SLOW_NODES_STREAM: u64 = 0x736c_6f77;

/// The network conditions of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Link {
    /// The rate limit in Mbit/s, counting Ethernet headers; `None` means no limit.
    pub rate_mbit_per_s: Option<f64>,
    /// The limit on what each node sends, instead of the rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uplink_mbit_per_s: Option<f64>,
    /// The limit on what each node receives, instead of the rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downlink_mbit_per_s: Option<f64>,
    /// Whether the rate is the total for all nodes, as on one Wi-Fi channel, rather than the rate of each
    /// node.
    pub shared_air: bool,
    /// The airtime of each access to the shared channel, in milliseconds: contention, preamble and link-layer
    /// acknowledgement. Packets between the same nodes that wait together share one access.
    pub access_ms: f64,
    /// Number of nodes with a slower link. They are drawn from the run's seed.
    pub slow_nodes: usize,
    pub slow_rate_mbit_per_s: Option<f64>,
    /// Whether each node reports its uplink's rate as the bandwidth of its hardware. Otherwise the limit lies
    /// beyond its network interface, and only a measurement reveals it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub known_rate: bool,
    /// The file of a Mahimahi trace that limits what each node sends, instead of the rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uplink_trace: Option<String>,
    /// The file of a Mahimahi trace that limits what each node receives, instead of the rate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub downlink_trace: Option<String>,
    /// How long a packet may be queued by the rate limit, in milliseconds.
    pub queue_ms: u32,
    /// One-way delay in milliseconds.
    pub delay_ms: f64,
    /// Maximum extra delay in milliseconds.
    pub jitter_ms: f64,
    /// Fraction of datagrams that are lost.
    pub loss: f64,
    /// Fraction of datagrams that overtake delayed ones.
    pub reorder: f64,
    /// Whether the kernel's netem applies delay, jitter, loss and reordering.
    pub netem: bool,
}

impl Default for Link {
    /// No limit and no impairment.
    fn default() -> Self {
        Self {
            rate_mbit_per_s: None,
            uplink_mbit_per_s: None,
            downlink_mbit_per_s: None,
            shared_air: false,
            access_ms: 0.0,
            slow_nodes: 0,
            slow_rate_mbit_per_s: None,
            known_rate: false,
            uplink_trace: None,
            downlink_trace: None,
            queue_ms: 50,
            delay_ms: 0.0,
            jitter_ms: 0.0,
            loss: 0.0,
            reorder: 0.0,
            netem: false,
        }
    }
}

impl Link {
    /// Returns the paths of the traces that are not built in.
    pub fn trace_files(&self) -> impl Iterator<Item = &String> {
        self.uplink_trace.iter().chain(&self.downlink_trace).filter(|name| !trace::is_built_in_trace(name))
    }

    /// Returns the `--link` value that reproduces these settings: a profile name, or the settings that differ
    /// from the default. Returns `None` for the default link.
    #[must_use]
    pub fn to_option(&self) -> Option<String> {
        if let Some((name, _)) = BUILT_IN.iter().find(|(name, text)| parse(name, text).as_ref() == Ok(self)) {
            return Some((*name).to_owned());
        }
        let fields = |link: &Self| serde_json::to_value(link).ok()?.as_object().cloned();
        let none = fields(&Self::default())?;
        let fields = fields(self)?;
        let given = fields.iter().filter(|(name, value)| none.get(*name) != Some(value));
        let words = given.map(|(name, value)| match value.as_f64() {
            Some(number) => format!("{name}={number}"),
            None => format!("{name}={value}"),
        });
        Some(words.collect::<Vec<_>>().join(",")).filter(|words| !words.is_empty())
    }

    /// Returns the settings for one node, with the lower rate if it is one of the slow nodes. `place` is the
    /// node's index, in the order of ids, in a cluster of `nodes` nodes. `seed` decides which nodes are slow, because
    /// a fixed choice would favour protocols that elect by id.
    #[must_use]
    pub fn at(&self, place: usize, nodes: usize, seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(SLOW_NODES_STREAM);
        let slow_places = rand::seq::index::sample(&mut rng, nodes, self.slow_nodes.min(nodes));

        let slow = slow_places.iter().any(|slow_place| slow_place == place);
        let Some(slow_rate) = self.slow_rate_mbit_per_s.filter(|_| slow) else { return self.clone() };
        Self {
            rate_mbit_per_s: Some(slow_rate),
            uplink_mbit_per_s: self.uplink_mbit_per_s.map(|rate| rate.min(slow_rate)),
            downlink_mbit_per_s: self.downlink_mbit_per_s.map(|rate| rate.min(slow_rate)),
            ..self.clone()
        }
    }

    /// Returns the settings for what a node sends.
    #[must_use]
    pub fn uplink(&self) -> Self {
        self.with_rate(self.uplink_mbit_per_s.or(self.rate_mbit_per_s))
    }

    /// Returns the settings for what a node receives.
    #[must_use]
    pub fn downlink(&self) -> Self {
        self.with_rate(self.downlink_mbit_per_s.or(self.rate_mbit_per_s))
    }

    fn with_rate(&self, rate_mbit_per_s: Option<f64>) -> Self {
        Self { rate_mbit_per_s, uplink_mbit_per_s: None, downlink_mbit_per_s: None, ..self.clone() }
    }

    /// Returns whether a direction has a rate of its own.
    #[must_use]
    pub fn is_asymmetric(&self) -> bool {
        self.uplink_mbit_per_s.is_some() || self.downlink_mbit_per_s.is_some()
    }

    #[must_use]
    pub fn has_rate(&self) -> bool {
        self.slowest_bits_per_s().is_finite()
    }

    #[must_use]
    pub fn has_trace(&self) -> bool {
        self.uplink_trace.is_some() || self.downlink_trace.is_some()
    }

    /// Reads the bandwidth traces of the uplink and the downlink, in this order.
    ///
    /// # Errors
    /// If a trace is unreadable or invalid.
    pub fn traces(&self) -> Result<[Option<Arc<Trace>>; 2], Usage> {
        let load = |name: &Option<String>| name.as_deref().map(trace::load_trace).transpose();
        Ok([load(&self.uplink_trace)?, load(&self.downlink_trace)?])
    }

    #[must_use]
    pub fn rate_bits_per_s(&self) -> Option<u64> {
        self.rate_mbit_per_s.map(|rate| (rate * 1e6).round() as u64)
    }

    /// Returns the size of the token bucket that enforces the rate, if there is a rate.
    #[must_use]
    pub fn burst_bytes(&self) -> Option<u64> {
        Some(burst_bytes(self.rate_bits_per_s()? / 8) + u64::from(self.packet_overhead_bytes()))
    }

    /// Returns how many bytes a bottleneck of `bytes_per_s` queues before it drops packets, as the kernel
    /// computes it.
    #[must_use]
    pub fn buffer_bytes(&self, bytes_per_s: u64) -> u64 {
        bytes_per_s * u64::from(self.queue_ms) / 1000 + burst_bytes(bytes_per_s)
    }

    /// Returns the bytes that the kernel adds to the size of each packet, to approximate `access_ms`.
    #[must_use]
    pub fn packet_overhead_bytes(&self) -> u16 {
        let bytes_per_ms = self.rate_bits_per_s().unwrap_or(0) as f64 / 8e3;
        (bytes_per_ms * self.access_ms / PACKETS_PER_ACCESS) as u16
    }

    /// Returns the lowest rate of any node, or infinity if there is no limit.
    #[must_use]
    pub fn slowest_bits_per_s(&self) -> f64 {
        let rates =
            [self.uplink().rate_mbit_per_s, self.downlink().rate_mbit_per_s, self.slow_rate_mbit_per_s];
        rates.into_iter().flatten().fold(f64::INFINITY, f64::min) * 1e6
    }

    /// Estimates the round-trip time, in nanoseconds, of a small message that is sent during a transfer of
    /// `bytes`. It includes the time that the message is queued behind that transfer.
    #[must_use]
    pub fn answer_ns(&self, bytes: u64) -> u64 {
        let queued_ms = (bytes as f64 * 8e3 / self.slowest_bits_per_s()).min(self.queue_ms.into());
        ((2.0 * (self.delay_ms + self.jitter_ms) + queued_ms) * 1e6) as u64
    }

    /// Returns the delay, jitter, loss and reordering that nodes apply to their outgoing datagrams. Returns
    /// `None` if there are none, or if netem applies them.
    #[must_use]
    pub fn impairment(&self) -> Option<Impairment> {
        if self.netem { None } else { self.wanted_impairment() }
    }

    /// Returns the netem arguments for a node's outgoing packets, or `None` if netem is not used.
    #[must_use]
    pub fn netem_arguments(&self) -> Option<String> {
        self.wanted_impairment().filter(|_| self.netem)?;
        let us = |ms: f64| (ms * 1000.0).round() as u64;
        // netem varies the delay in both directions, whereas `jitter_ms` only adds to it. To get the same
        // range, add half of the jitter to the delay and pass the other half as netem's jitter.
        let delay = us(self.delay_ms + self.jitter_ms / 2.0);
        let jitter = us(self.jitter_ms / 2.0);
        let mut words = format!("limit {NETEM_QUEUE_PACKETS} delay {delay}us {jitter}us");
        for (name, share) in [("loss", self.loss), ("reorder", self.reorder)] {
            if share > 0.0 {
                words += &format!(" {name} {}%", share * 100.0);
            }
        }
        Some(words)
    }

    fn wanted_impairment(&self) -> Option<Impairment> {
        let milliseconds = |value: f64| Duration::from_secs_f64(value / 1000.0);
        let impairment = Impairment {
            delay: milliseconds(self.delay_ms),
            jitter: milliseconds(self.jitter_ms),
            loss: self.loss,
            reorder: self.reorder,
        };
        (impairment != Impairment::default()).then_some(impairment)
    }

    /// Returns a description of the first invalid setting.
    pub fn contradiction(&self) -> Option<String> {
        let rates = [
            ("rate_mbit_per_s", self.rate_mbit_per_s),
            ("uplink_mbit_per_s", self.uplink_mbit_per_s),
            ("downlink_mbit_per_s", self.downlink_mbit_per_s),
            ("slow_rate_mbit_per_s", self.slow_rate_mbit_per_s),
        ];
        for (name, rate) in rates {
            if let Some(rate) = rate
                && !(rate > MIN_MBIT_PER_S && rate <= MAX_MBIT_PER_S)
            {
                return Some(format!("{name} must be above {MIN_MBIT_PER_S} and at most {MAX_MBIT_PER_S}"));
            }
        }

        if (self.slow_nodes > 0) != self.slow_rate_mbit_per_s.is_some() {
            return Some("slow_nodes and slow_rate_mbit_per_s must be set together".into());
        }
        if self.has_trace() && (self.shared_air || self.slow_nodes > 0) {
            return Some("a trace cannot be combined with shared_air or slow_nodes".into());
        }
        if self.is_asymmetric() && (self.shared_air || self.has_trace()) {
            return Some("a rate for one direction cannot be combined with shared_air or a trace".into());
        }
        if self.known_rate && self.uplink().rate_mbit_per_s.is_none() {
            return Some("known_rate needs a rate_mbit_per_s".into());
        }
        if self.access_ms > 0.0 && !self.shared_air {
            return Some("access_ms needs shared_air".into());
        }
        if self.shared_air && self.rate_mbit_per_s.is_none() {
            return Some("shared_air without a rate_mbit_per_s has no effect".into());
        }

        let spans = [
            ("queue_ms", f64::from(self.queue_ms), MAX_QUEUE_MS),
            ("access_ms", self.access_ms, MAX_ACCESS_MS),
            ("delay_ms", self.delay_ms, MAX_ROUND_TRIP_MS / 2.0),
            ("jitter_ms", self.jitter_ms, MAX_ROUND_TRIP_MS / 2.0),
        ];
        if let Some((name, _, max)) = spans.into_iter().find(|(_, value, max)| !(0.0..=*max).contains(value))
        {
            return Some(format!("{name} must be between 0 and {max}"));
        }
        if self.queue_ms == 0 {
            return Some("queue_ms 0 would drop everything".into());
        }

        let shares = [("loss", self.loss), ("reorder", self.reorder)];
        if let Some((name, value)) = shares.into_iter().find(|(_, value)| !(0.0..1.0).contains(value)) {
            return Some(format!("{name} {value} is outside of [0, 1)"));
        }
        if self.netem && self.wanted_impairment().is_none() {
            return Some("netem needs delay_ms, jitter_ms, loss or reorder".into());
        }
        (self.reorder > 0.0 && self.delay_ms == 0.0).then(|| "reorder needs a delay_ms above 0".into())
    }
}

fn burst_bytes(bytes_per_s: u64) -> u64 {
    (bytes_per_s * BURST_MS / 1000).max(MIN_BURST_BYTES)
}

/// Parses the text of a profile. `name` is used in error messages.
///
/// # Errors
/// If the text is malformed (the error names the line) or a setting is invalid.
pub fn parse(name: &str, text: &str) -> Result<Link, Usage> {
    let link: Link = parse_toml(text)
        .map_err(|problem| Usage::option("--link", name, problem, "see `harness docs networks`"))?;
    let Some(problem) = link.contradiction() else { return Ok(link) };
    // Find the line to name in the error. Most error messages start with the name of the invalid setting, so
    // look for the line that assigns it.
    let sets_it = |line: &str| line.split('=').next().map(str::trim) == problem.split(' ').next();
    let line = text.lines().position(sets_it).map(|index| format!("line {}: ", index + 1));
    Err(Usage::option("--link", name, line.unwrap_or_default() + &problem, "correct it"))
}

/// Parses `KEY=VALUE,...`. Its errors name no line, because there is no file.
fn parse_settings(text: &str) -> Result<Link, Usage> {
    let refuse = |problem: &str, remedy| Usage::option("--link", text, problem, remedy);
    let mut lines = Vec::new();
    for setting in text.split(',') {
        let line = match setting.split_once("_trace=") {
            Some((key, file)) if !file.starts_with('"') => format!("{key}_trace={}", toml::Value::from(file)),
            _ => setting.to_owned(),
        };
        if line.parse::<toml::Table>().is_err() {
            let remedy = if setting.contains('=') {
                "give each key a number without a unit, or true or false, as in delay_ms=5"
            } else {
                "give either one profile, or only keys with values, as in rate_mbit_per_s=9,shared_air=true"
            };
            return Err(refuse(&format!("cannot read {}", input::quoted(setting)), remedy));
        }
        lines.push(line);
    }

    let link: Link = parse_toml(&lines.join("\n")).map_err(|located| {
        let problem = located.split_once(": ").map_or(&*located, |(_line, problem)| problem);
        refuse(problem, "see `harness docs networks`")
    })?;
    link.contradiction().map_or(Ok(link), |problem| Err(refuse(&problem, "correct it")))
}

/// Returns whether `name` is the path of a profile or a trace, relative to `folder`.
#[must_use]
pub fn is_file(name: &str, folder: &Path) -> bool {
    let is_built_in = BUILT_IN.iter().any(|(built_in, _)| *built_in == name);
    is_profile(name) || !is_built_in && folder.join(name).is_file()
}

fn is_profile(name: &str) -> bool {
    has_extension(name, "toml")
}

/// Returns the link settings for the Mahimahi trace at `path`. If the file is one of a pair `NAME.up` and
/// `NAME.down`, both files are used, one per direction.
fn of_trace(path: &Path) -> Link {
    let is_half = has_extension(path, "up") || has_extension(path, "down");
    let [uplink_trace, downlink_trace] = ["up", "down"].map(|direction| {
        let half = if is_half && !has_extension(path, direction) { sibling(path, direction) } else { None };
        Some(half.as_deref().unwrap_or(path).display().to_string())
    });
    Link { uplink_trace, downlink_trace, ..Link::default() }
}

/// Returns the file beside `path` that differs from it only in having `extension`, in upper or lower case.
fn sibling(path: &Path, extension: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(path.with_file_name(".")).ok()?;
    let files = entries.filter_map(|entry| Some(path.with_file_name(entry.ok()?.file_name())));
    files
        .filter(|file| {
            file.file_stem() == path.file_stem() && has_extension(file, extension) && file.is_file()
        })
        .max()
}

/// Loads a built-in profile, a TOML file, a trace, or `KEY=VALUE,...` with the keys of a TOML file.
///
/// # Errors
/// If the name is unknown, or the profile is unreadable or invalid.
pub fn load(name: &str) -> Result<Link, Usage> {
    if let Some((name, text)) = BUILT_IN.iter().find(|(built_in, _)| *built_in == name) {
        return parse(name, text);
    }

    let names = BUILT_IN.map(|(name, _)| name).join(", ");
    let refuse = |problem: String| {
        Usage::option(
            "--link",
            name,
            problem,
            format_args!("use {names}, a trace, a .toml file or KEY=VALUE,..."),
        )
    };
    let path = Path::new(name);
    if is_profile(name) {
        let text = input::read(path).map_err(refuse)?;
        if input::numbered_lines(&text).next().is_none() {
            let remedy = "add one, such as rate_mbit_per_s = 20, or leave --link out for an unlimited link";
            return Err(Usage::option("--link", name, "it has only comments", remedy));
        }

        let mut link = parse(name, &text)?;
        let traces = [&mut link.uplink_trace, &mut link.downlink_trace].into_iter().flatten();
        for trace in traces.filter(|trace| !trace::is_built_in_trace(trace)) {
            *trace = path.with_file_name("").join(&*trace).display().to_string();
        }
        Ok(link)
    } else if path.is_file() {
        Ok(of_trace(path))
    } else if name.contains('=') {
        parse_settings(name)
    } else {
        Err(refuse("no such profile or file".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a link from TOML.
    fn link(text: &str) -> Link {
        parse("test", text).unwrap()
    }

    #[test]
    fn a_slow_node_keeps_a_direction_that_is_even_slower() {
        let link =
            load("uplink_mbit_per_s=1,downlink_mbit_per_s=50,slow_nodes=1,slow_rate_mbit_per_s=5").unwrap();
        let slow = link.at(0, 1, 1);
        assert_eq!((slow.uplink().rate_mbit_per_s, slow.downlink().rate_mbit_per_s), (Some(1.0), Some(5.0)));
    }

    #[test]
    fn the_round_trip_includes_queueing_time() {
        let answer_ms = |text: &str, bytes| link(text).answer_ns(bytes) / 1_000_000;
        assert_eq!(answer_ms("", 1 << 40), 0);
        assert_eq!(answer_ms("delay_ms = 50\njitter_ms = 5", 1 << 40), 110);
        assert_eq!(answer_ms("rate_mbit_per_s = 8", 20_000), 20);
        assert_eq!(answer_ms("rate_mbit_per_s = 8", 1_000_000), 50);
        assert_eq!(answer_ms("rate_mbit_per_s = 80\nslow_nodes = 1\nslow_rate_mbit_per_s = 8", 20_000), 20);
    }

    #[test]
    fn built_in_profiles_are_valid() {
        for (name, _) in BUILT_IN {
            let link = load(name).unwrap();
            assert!(link.rate_bits_per_s().is_some() || link.has_trace(), "{name}");
        }
        assert!(load("wifi-pi3").unwrap().shared_air);
        assert_eq!(link(""), Link::default());
        assert_eq!(load("delay_ms=25,loss=0.01").unwrap(), link("delay_ms = 25\nloss = 0.01"));
        assert!(load("delay=25").unwrap_err().to_string().contains("unknown field `delay`"));
        assert_eq!(Link::default().impairment(), None);
        for name in [
            "lan",
            "rate_mbit_per_s=100,slow_nodes=2,slow_rate_mbit_per_s=10",
            "delay_ms=25,loss=0.01",
            "uplink_trace=traces/lte.up,delay_ms=20",
            "netem=true,rate_mbit_per_s=0.5,reorder=0.1,delay_ms=2",
        ] {
            let link = load(name).unwrap();
            assert_eq!(load(&link.to_option().unwrap()), Ok(link), "{name}");
        }
        assert_eq!(Link::default().to_option(), None);
    }

    #[test]
    fn the_seed_decides_which_nodes_are_slow() {
        let link = link("rate_mbit_per_s = 100\nslow_nodes = 2\nslow_rate_mbit_per_s = 10");
        let slow_places = |seed| -> Vec<usize> {
            (0..4).filter(|place| link.at(*place, 4, seed).rate_bits_per_s() == Some(10_000_000)).collect()
        };
        let drawn: std::collections::BTreeSet<_> = (0..100).map(slow_places).collect();
        assert_eq!(Vec::from_iter(drawn), [[0, 1], [0, 2], [0, 3], [1, 2], [1, 3], [2, 3]]);
        assert_eq!(Link::default().at(3, 4, 1), Link::default());
    }

    #[test]
    fn errors_name_the_line_or_setting() {
        for (text, expected) in [
            ("delay_ms = 1\ndelai_ms = 2\n", "--link x.toml: line 2: unknown field `delai_ms`"),
            ("\n\nloss = \"no\"", "--link x.toml: line 3: invalid type: string \"no\", expected a number"),
            ("loss = ", "--link x.toml: line 1:"),
            ("delay_ms = 1\nloss = 1.0", "line 2: loss 1 is outside of [0, 1)"),
            ("loss = nan", "loss NaN is outside of [0, 1)"),
            ("rate_mbit_per_s = 0", "rate_mbit_per_s must be above 0.001"),
            ("delay_ms = -1", "delay_ms must be between 0 and 4000"),
            ("delay_ms = 5000", "delay_ms must be between 0 and 4000"),
            ("shared_air = true", "has no effect"),
            ("slow_nodes = 1", "must be set together"),
            ("slow_nodes = 1\nslow_rate_mbit_per_s = 0", "slow_rate_mbit_per_s must be above 0.001"),
            ("access_ms = 0.3", "needs shared_air"),
            ("known_rate = true", "needs a rate"),
            ("access_ms = -1", "access_ms must be between 0 and 10"),
            ("reorder = 0.1", "needs a delay_ms"),
            ("netem = true", "netem needs"),
        ] {
            let message = parse("x.toml", text).unwrap_err().to_string();
            assert!(message.contains(expected) && message.lines().count() == 1, "{text:?}: {message}");
        }
    }

    #[test]
    fn netem_replaces_the_impairment_by_nodes() {
        let text = "delay_ms = 2\njitter_ms = 1\nloss = 0.01\nreorder = 0.25";
        assert_eq!(link(text).netem_arguments(), None);
        let netem = link(&format!("{text}\nnetem = true"));
        assert_eq!(netem.impairment(), None);
        let expected = "limit 16384 delay 2500us 500us loss 1% reorder 25%";
        assert_eq!(netem.netem_arguments().as_deref(), Some(expected));
    }

    #[test]
    fn an_unknown_profile_is_rejected() {
        let message = load("wlan").unwrap_err().to_string();
        assert_eq!(
            message,
            "--link wlan: no such profile or file; use lan, wifi-pi3, cellular, a trace, a .toml file or KEY=VALUE,..."
        );
        assert!(load("/nowhere/x.toml").unwrap_err().to_string().contains("cannot be read"));
    }

    #[test]
    fn a_file_is_recognised_in_upper_case_and_must_not_be_empty() {
        let folder = tempfile::tempdir().unwrap();
        let saved = |name: &str, text: &str| {
            let path = folder.path().join(name).display().to_string();
            fs::write(&path, text).unwrap();
            path
        };
        assert_eq!(load(&saved("A.TOML", "\u{feff}delay_ms = 5\r\n")), Ok(link("delay_ms = 5")));

        let up = saved("LTE.UP", "1");
        let down = saved("LTE.Down", "2");
        let pair = load(&up).unwrap();
        assert_eq!((pair.uplink_trace, pair.downlink_trace), (Some(up), Some(down)));

        for (text, cause) in [("", "is empty"), ("\n# delay_ms = 5\n", "only comments")] {
            assert!(load(&saved("b.toml", text)).unwrap_err().0.contains(cause));
        }
    }

    proptest::proptest! {
        #[test]
        fn any_text_round_trips_or_gives_a_one_line_error(
            text in "((rate_mbit_per_s|shared_air|slow_nodes|slow_rate_mbit_per_s|delay_ms|loss|reorder|netem|[a-z]{3})( = |=)(-?[0-9.]{1,4}|true|nan|\"x\")\n){0,5}",
        ) {
            match parse("x.toml", &text) {
                Ok(link) => proptest::prop_assert_eq!(parse("x", &toml::to_string(&link).unwrap()).unwrap(), link),
                Err(error) => proptest::prop_assert_eq!(error.to_string().lines().count(), 1),
            }
        }
    }
}
