//! Our measurements of the prototype that Dautov and Husom (2024) published with their paper. They are
//! embedded in the binary, so that reports can show them next to new results. See the README in
//! results/reference/ for the method.

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde::Deserialize;

const TRAFFIC: &str = include_str!("../../../results/reference/raft_flower_traffic.csv");
const ELECTION: &str = include_str!("../../../results/reference/raft_flower_election.csv");

/// Size in bytes of the model parameters in our measurements of the prototype by Dautov and Husom (2024).
pub(crate) const PARAMETER_BYTES: u64 = 248_024;

/// A row of raft_flower_traffic.csv: the bytes sent in one round, counted at the IP level.
#[derive(Debug, Clone, Deserialize)]
struct TrafficRow {
    variant: String,
    workers: u64,
    #[serde(rename = "l3_bytes_5000_total")]
    replication_total: u64,
    #[serde(rename = "l3_bytes_5000_idle")]
    replication_idle: u64,
    #[serde(rename = "l3_bytes_8080_total")]
    learning_total: u64,
}

/// A row of raft_flower_election.csv.
#[derive(Debug, Clone, Deserialize)]
struct ElectionRow {
    scenario: String,
    nodes: u64,
    #[serde(rename = "a_all_survivors_agree_s")]
    agreed_s: Option<f64>,
    #[serde(rename = "b_first_client_accepted_s")]
    serving_s: Option<f64>,
    #[serde(rename = "c_next_round_done_s")]
    resumed_s: Option<f64>,
}

/// The measured traffic of one round for one reference system: plain Flower, or a version of the prototype by
/// Dautov and Husom (2024).
#[derive(Debug, Clone, Default)]
pub(crate) struct Version {
    pub label: &'static str,
    /// CSS class for its colour.
    pub class: &'static str,
    /// For each number of workers, the bytes that each run sent on the learning plane and on the replication
    /// plane.
    pub bytes: BTreeMap<u64, Vec<(u64, u64)>>,
}

/// Our traffic and recovery measurements of the prototype by Dautov and Husom (2024).
#[derive(Debug, Clone, Default)]
pub(crate) struct Reference {
    /// The traffic of plain Flower (without replication) and of two versions of the prototype.
    pub versions: Vec<Version>,
    /// The prototype's recovery times in ns after the aggregator is killed, by number of workers before the
    /// kill. Each run has three times: until all surviving nodes agree on a new aggregator, until that
    /// aggregator accepts its first worker, and until the next round is done.
    pub recoveries: BTreeMap<u64, Vec<[Option<u64>; 3]>>,
}

impl Reference {
    /// Parses the embedded data.
    ///
    /// # Errors
    /// Fails if the embedded files are invalid, which a test rules out.
    pub(crate) fn load() -> anyhow::Result<Self> {
        let rows: Vec<TrafficRow> = csv::Reader::from_reader(TRAFFIC.as_bytes())
            .deserialize()
            .collect::<Result<_, _>>()
            .context("raft_flower_traffic.csv")?;
        let versions = [
            ("flower_fedavg", "plain Flower", "none"),
            ("raft_feb2024", "prototype, Feb 2024", "prototype-old"),
            ("raft_head", "prototype, newest", "prototype"),
        ];
        let versions = versions.map(|(variant, label, class)| {
            let mut version = Version { label, class, bytes: BTreeMap::new() };
            for row in rows.iter().filter(|row| row.variant == variant) {
                let replication = row.replication_total.saturating_sub(row.replication_idle);
                version.bytes.entry(row.workers).or_default().push((row.learning_total, replication));
            }
            version
        });
        let rows: Vec<ElectionRow> = csv::Reader::from_reader(ELECTION.as_bytes())
            .deserialize()
            .collect::<Result<_, _>>()
            .context("raft_flower_election.csv")?;
        let mut recoveries: BTreeMap<u64, Vec<[Option<u64>; 3]>> = BTreeMap::new();
        for row in rows.iter().filter(|row| row.scenario == "kill_during_round") {
            let stages = [row.agreed_s, row.serving_s, row.resumed_s];
            let ns = stages.map(|seconds| seconds.map(|seconds| (seconds * 1e9).round() as u64));
            recoveries.entry(row.nodes.saturating_sub(1)).or_default().push(ns);
        }
        Ok(Self { versions: versions.into(), recoveries })
    }
}

#[cfg(test)]
mod tests {
    use stats::median;

    use super::*;

    #[test]
    fn the_reference_gives_the_medians_that_its_readme_states() {
        let reference = Reference::load().unwrap();
        let replication = |version: usize, workers: u64| {
            let runs: Vec<u64> =
                reference.versions[version].bytes[&workers].iter().map(|run| run.1).collect();
            median(&runs).unwrap() as f64 / 1e6
        };
        assert!((replication(2, 10) - 50.61).abs() < 0.01, "{}", replication(2, 10));
        assert!((replication(1, 10) - 7.88).abs() < 0.01, "{}", replication(1, 10));
        assert_eq!(replication(0, 10), 0.0);
        let agreed: Vec<u64> = reference.recoveries[&10].iter().filter_map(|run| run[0]).collect();
        assert_eq!(agreed.len(), 7);
        assert!((median(&agreed).unwrap() as f64 / 1e9 - 1.40).abs() < 0.01);
    }
}
