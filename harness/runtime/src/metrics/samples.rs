//! A Prometheus text format parser for tests. Supports neither escapes nor timestamps, which this program
//! never emits.

use std::collections::BTreeMap;

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Sample {
    /// The metric's name, including a suffix such as `_total`, `_bucket`, `_sum` or `_count`.
    pub(super) name: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) value: f64,
}

/// Parses all samples. Panics on an invalid line.
pub(super) fn parse(page: &str) -> Vec<Sample> {
    let samples = page.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    samples.map(|line| sample(line).unwrap_or_else(|| panic!("no sample: {line}"))).collect()
}

fn sample(line: &str) -> Option<Sample> {
    let (what, value) = line.rsplit_once(' ')?;
    let (name, labels) = what.strip_suffix('}').map_or(Some((what, "")), |what| what.split_once('{'))?;
    let label = |label: &str| {
        let (key, value) = label.split_once("=\"")?;
        Some((key.to_owned(), value.strip_suffix('"')?.to_owned()))
    };
    let labels = labels.split(',').filter(|text| !text.is_empty()).map(label).collect::<Option<_>>()?;
    Some(Sample { name: name.to_owned(), labels, value: value.parse().ok()? })
}
