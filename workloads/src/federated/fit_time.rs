//! How long workers take to train when the training is only emulated. Real clients differ, and a round waits
//! for the slowest of them, so the time can be random or differ between nodes.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use parking_lot::Mutex;
use rand::{Rng, RngExt as _};
use replication::NodeId;
use serde::{Deserialize, Serialize};
use support::duration::{Bare, MAX_DURATION, parse_duration};

use super::seed::{generator, standard_normal};

/// A log-normal distribution is cut off this many standard deviations from its median, so that it has a
/// longest time from which deadlines can be derived. This affects 0.3 % of the samples.
const MAX_DEVIATIONS: f64 = 3.0;
const PER_NODE: &str = "per-node:";
const FORMS: &str = "write for example 30s, uniform:20s:40s, lognormal:30s:0.5 or per-node:10s,10s,1m";

/// A distribution of training times.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Distribution {
    Constant {
        ms: u64,
    },
    Uniform {
        low_ms: u64,
        high_ms: u64,
    },
    /// `sigma` is the standard deviation of the time's natural logarithm.
    LogNormal {
        median_ms: u64,
        sigma: f64,
    },
}

impl Distribution {
    fn sample_ms(self, rng: &mut impl Rng) -> u64 {
        match self {
            Self::Constant { ms } => ms,
            Self::Uniform { low_ms, high_ms } => rng.random_range(low_ms..=high_ms),
            Self::LogNormal { median_ms, sigma } => log_normal_ms(median_ms, sigma, standard_normal(rng)),
        }
    }

    fn shortest_ms(self) -> u64 {
        match self {
            Self::Constant { ms } | Self::Uniform { low_ms: ms, .. } => ms,
            Self::LogNormal { median_ms, sigma } => log_normal_ms(median_ms, sigma, -MAX_DEVIATIONS),
        }
    }

    fn longest_ms(self) -> u64 {
        match self {
            Self::Constant { ms } | Self::Uniform { high_ms: ms, .. } => ms,
            Self::LogNormal { median_ms, sigma } => log_normal_ms(median_ms, sigma, MAX_DEVIATIONS),
        }
    }
}

fn log_normal_ms(median_ms: u64, sigma: f64, deviations: f64) -> u64 {
    (median_ms as f64 * (sigma * deviations.clamp(-MAX_DEVIATIONS, MAX_DEVIATIONS)).exp()).round() as u64
}

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ms = |time: &str| {
            let parsed = parse_duration(time, Bare::Seconds);
            parsed.map(|time| time.as_millis() as u64).map_err(|problem| format!("'{time}' is {problem}"))
        };

        match text.trim().split(':').collect::<Vec<_>>()[..] {
            [time] if time.starts_with(|c: char| !c.is_alphabetic()) => Ok(Self::Constant { ms: ms(time)? }),
            ["uniform", low, high] => match (ms(low)?, ms(high)?) {
                (low_ms, high_ms) if low_ms <= high_ms => Ok(Self::Uniform { low_ms, high_ms }),
                _ => Err(format!("{low} is longer than {high}; write the shorter time first")),
            },
            ["lognormal", median, sigma] => {
                let valid = sigma.parse().ok().filter(|sigma: &f64| sigma.is_finite() && *sigma >= 0.0);
                let sigma =
                    valid.ok_or_else(|| format!("sigma '{sigma}' is not 0 or more; use for example 0.5"))?;
                let distribution = Self::LogNormal { median_ms: ms(median)?, sigma };
                if u128::from(distribution.longest_ms()) > MAX_DURATION.as_millis() {
                    return Err("its longest times exceed a day; use a smaller sigma, such as 0.5".into());
                }
                Ok(distribution)
            }
            _ => Err(format!("'{text}' is neither a duration nor a distribution; {FORMS}")),
        }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Constant { ms } => write!(f, "{ms}ms"),
            Self::Uniform { low_ms, high_ms } => write!(f, "uniform:{low_ms}ms:{high_ms}ms"),
            Self::LogNormal { median_ms, sigma } => write!(f, "lognormal:{median_ms}ms:{sigma}"),
        }
    }
}

/// The emulated training time of each node in each round.
///
/// It is written as a time `T`, as `uniform:LOW:HIGH` or as `lognormal:MEDIAN:SIGMA`, which are sampled for each
/// node in each round. After `per-node:` follows a list of these, which is dealt to the nodes in order and
/// repeats if there are more nodes. Each node then keeps its time for the whole job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct FitTime {
    /// Never empty, and has one entry unless `is_per_node`.
    distributions: Vec<Distribution>,
    is_per_node: bool,
}

impl FitTime {
    /// Returns the same time for all nodes and rounds.
    #[must_use]
    pub fn from_ms(ms: u64) -> Self {
        Self { distributions: vec![Distribution::Constant { ms }], is_per_node: false }
    }

    /// Returns the time of `node` in `round`, which it has begun `repeats` times before. The time depends on
    /// nothing but the arguments, so all backends meet the same stragglers.
    #[must_use]
    pub fn sample_ms(&self, seed: u64, node: NodeId, round: u64, repeats: u64) -> u64 {
        let coordinates = if self.is_per_node { [node.0, 0, 0] } else { [node.0, round, repeats] };
        let place = node.0.saturating_sub(1) % self.distributions.len() as u64;
        self.distributions[place as usize].sample_ms(&mut generator(seed, "fit time", &coordinates))
    }

    /// Returns a lower bound of all times.
    #[must_use]
    pub fn shortest_ms(&self) -> u64 {
        self.distributions.iter().map(|it| it.shortest_ms()).min().unwrap_or(0)
    }

    /// Returns an upper bound of all times.
    #[must_use]
    pub fn longest_ms(&self) -> u64 {
        self.distributions.iter().map(|it| it.longest_ms()).max().unwrap_or(0)
    }

    /// Returns the number of entries in the list, which is 1 without `per-node:`.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.distributions.len()
    }
}

/// The training times of one node. A round that is repeated gets a new sample, or a round in which too many
/// workers missed the deadline could never finish.
#[derive(Debug, Default)]
pub struct FitTimeSampler {
    time: FitTime,
    last: Mutex<Option<Attempt>>,
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    round: u64,
    repeats: u64,
}

impl FitTimeSampler {
    #[must_use]
    pub fn new(time: FitTime) -> Self {
        Self { time, last: Mutex::default() }
    }

    /// Returns how long `node` takes for its next attempt at `round`.
    pub fn next(&self, seed: u64, node: NodeId, round: u64) -> Duration {
        let mut last = self.last.lock();
        let repeats = last.filter(|last| last.round == round).map_or(0, |last| last.repeats + 1);
        *last = Some(Attempt { round, repeats });
        Duration::from_millis(self.time.sample_ms(seed, node, round, repeats))
    }
}

impl Default for FitTime {
    fn default() -> Self {
        Self::from_ms(0)
    }
}

impl FromStr for FitTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let list = text.strip_prefix(PER_NODE);
        let distributions: Vec<Distribution> =
            list.unwrap_or(text).split(',').map(str::parse).collect::<Result<_, _>>()?;
        // The prefix is required, because an experiment reads a bare list as several levels of a factor.
        if list.is_none() && distributions.len() > 1 {
            return Err(format!("for a time per node, write {PER_NODE}{text}"));
        }
        Ok(Self { distributions, is_per_node: list.is_some() })
    }
}

impl fmt::Display for FitTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self.distributions.iter().map(ToString::to_string).collect();
        write!(f, "{}{}", if self.is_per_node { PER_NODE } else { "" }, entries.join(","))
    }
}

impl TryFrom<String> for FitTime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<FitTime> for String {
    fn from(time: FitTime) -> Self {
        time.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(text: &str) -> FitTime {
        text.parse().unwrap()
    }

    fn over_rounds(text: &str, seed: u64, node: u64) -> Vec<u64> {
        let time = time(text);
        (1..=2000).map(|round| time.sample_ms(seed, NodeId(node), round, 0)).collect()
    }

    #[test]
    fn every_form_survives_the_command_line_and_the_manifest() {
        for text in ["0", "1.5", "uniform:1s:2m", "lognormal:30:0.25", "per-node:5", "per-node:1,uniform:2:3"]
        {
            let time = time(text);
            assert_eq!(time.to_string().parse(), Ok(time.clone()));
            assert_eq!(serde_json::from_value::<FitTime>(serde_json::json!(time)).unwrap(), time);
        }
    }

    #[test]
    fn samples_follow_their_distribution() {
        for (text, quartiles_ms) in
            [("uniform:10s:30s", [15_000, 20_000, 25_000]), ("lognormal:10s:1", [5094, 10_000, 19_630])]
        {
            let mut samples = over_rounds(text, 1, 1);
            samples.sort_unstable();
            for (quartile, expected) in (1..).zip(quartiles_ms) {
                let found = samples[quartile * 500];
                assert!(found.abs_diff(expected) < expected / 10, "{text}: {found}, not {expected}");
            }
            assert!(samples[0] >= time(text).shortest_ms() && samples[1999] <= time(text).longest_ms());
        }
    }

    #[test]
    fn samples_depend_on_the_seed_and_the_node() {
        let samples = |seed, node| over_rounds("uniform:1s:1h", seed, node);
        assert_eq!(samples(1, 1), samples(1, 1));
        assert!(samples(1, 1) != samples(2, 1) && samples(1, 1) != samples(1, 2));
    }

    #[test]
    fn a_repeated_round_is_sampled_again_without_affecting_the_next() {
        let times = |rounds: [u64; 3]| {
            let sampler = FitTimeSampler::new(time("uniform:1s:1h"));
            rounds.map(|round| sampler.next(7, NodeId(1), round))
        };
        let repeated = times([1, 1, 2]);
        let plain = times([1, 2, 3]);
        assert!(repeated[0] != repeated[1] && repeated[2] == plain[1]);
    }

    #[test]
    fn a_node_keeps_its_own_time_and_the_list_repeats() {
        let listed = time("per-node:1s,2s,1m");
        let times = [1, 2, 3, 4, 6].map(|node| listed.sample_ms(7, NodeId(node), node, node));
        assert_eq!(times, [1000, 2000, 60_000, 1000, 60_000]);
        let [one, other] = [1, 2].map(|node| over_rounds("per-node:uniform:1s:1h", 7, node));
        assert!(one.iter().all(|ms| *ms == one[0]) && one[0] != other[0]);
    }

    #[test]
    fn mistakes_are_explained() {
        for (text, expected) in [
            ("1s,2s", "write per-node:1s,2s"),
            ("normal:1s:2s", FORMS),
            ("uniform:1s-2s", FORMS),
            ("per-node:", FORMS),
            ("per-node:1s,,2s", FORMS),
            ("per-node:1s,2x", "'2x' is not a duration"),
            ("uniform:2s:1s", "the shorter time first"),
            ("lognormal:1s:nan", "sigma 'nan'"),
            ("lognormal:30s:10", "a smaller sigma"),
        ] {
            let error = text.parse::<FitTime>().unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
