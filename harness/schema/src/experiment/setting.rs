//! The two dimensions of an experiment: stores and settings.

use std::collections::BTreeMap;
use std::ops::Not;

use serde::{Deserialize, Serialize};
use toml::Value;

/// Options of `harness run`, by their names without the dashes. A flag is a boolean, and a list repeats its
/// option.
pub type Options = toml::Table;

/// Returns the values of an option as they are written on a command line.
#[must_use]
pub fn values_of(value: &Value) -> Vec<String> {
    match value {
        Value::String(text) => vec![text.clone()],
        Value::Array(values) => values.iter().flat_map(values_of).collect(),
        other => vec![other.to_string()],
    }
}

/// Formats the value of an option for a label.
#[must_use]
pub fn show_value(value: &Value) -> String {
    let values = values_of(value);
    if values.is_empty() { "none".into() } else { values.join("; ") }
}

/// One of the alternatives that an experiment compares.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Store {
    pub name: String,
    /// Its name in the tables, if it was renamed after it was measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recorded_as: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// Whether the other stores' added time is relative to this one. It runs in every setting.
    #[serde(skip_serializing_if = "Not::not")]
    pub baseline: bool,
    /// Whether it runs without the faults. It is shown beside the other stores, but not ranked.
    #[serde(skip_serializing_if = "Not::not")]
    pub fault_free: bool,
    pub options: Options,
    /// The store does not run where one of these options has the given value.
    #[serde(skip_serializing_if = "Options::is_empty")]
    pub skip: Options,
}

impl Store {
    /// Returns the store that runs `backend` with its default options.
    #[must_use]
    pub fn of_backend(backend: &str) -> Self {
        let options = Options::from_iter([("backend".to_owned(), backend.into())]);
        Self { name: backend.into(), options, ..Self::default() }
    }

    /// Returns whether this is one of the alternatives, and not only a reference for them.
    #[must_use]
    pub fn is_compared(&self) -> bool {
        !self.baseline && !self.fault_free
    }
}

/// A job, a network and faults, under which the stores are compared.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Setting {
    pub name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// An earlier setting whose `options` and `stores` are the defaults of this one. Parsing resolves it.
    #[serde(skip_serializing)]
    pub like: Option<String>,
    /// Names of the stores that run here; all if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stores: Vec<String>,
    /// Replaces the `repetitions` of the experiment.
    pub repetitions: Option<u64>,
    /// Whether trials in network namespaces may run at the same time, because they mostly wait.
    #[serde(skip_serializing_if = "Not::not")]
    pub parallel: bool,
    #[serde(skip_serializing_if = "Options::is_empty")]
    pub options: Options,
    /// Options with several values. Each combination is a point.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub vary: BTreeMap<String, Vec<Value>>,
    /// Replaces the combinations by so many that are drawn at random. They depend on no seed.
    pub draws: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub points: Vec<Point>,
    /// The options that `points` scan, if they also set others that only follow from these.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub scans: Vec<String>,
}

/// One variant of a setting.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Point {
    /// Empty for the only point of a setting that is not a sweep.
    pub name: String,
    #[serde(skip_serializing_if = "Options::is_empty")]
    pub options: Options,
}

impl Setting {
    /// Returns each of `points` with each combination of the values in `vary`, or the [drawn](Self::draws) ones.
    #[must_use]
    pub fn all_points(&self) -> Vec<Point> {
        let mut points = self.points.clone();
        if points.is_empty() {
            points.push(Point::default());
        }
        if let Some(draws) = self.draws {
            return (1..=draws).map(|number| self.draw(number, &points)).collect();
        }

        for (option, values) in &self.vary {
            let variants = |point| values.iter().map(move |value| self.variant(point, option, value));
            points = points.iter().flat_map(variants).collect();
        }
        points
    }

    /// Returns one of `points` with one value of each option in `vary`. Its name begins with `number`, because a
    /// combination can be drawn twice.
    fn draw(&self, number: u64, points: &[Point]) -> Point {
        let mut point = pick(points, number, "").clone();
        point.name = format!("draw {number} {}", point.name).trim_end().into();

        for (option, values) in &self.vary {
            point = self.variant(&point, option, pick(values, number, option));
        }
        point
    }

    fn variant(&self, point: &Point, option: &str, value: &Value) -> Point {
        let mut variant = point.clone();
        variant.options.insert(option.into(), value.clone());

        if !variant.name.is_empty() {
            variant.name += ", ";
        }
        // Avoid labels such as "Nodes: nodes 5".
        if !self.name.eq_ignore_ascii_case(option) {
            variant.name += &format!("{option} ");
        }
        variant.name += &show_value(value);
        variant
    }

    /// Removes `option` from `vary` and from the points. Points that differed in nothing else are removed too,
    /// because their names would be wrong.
    pub(super) fn stop_varying(&mut self, option: &str) {
        self.vary.remove(option);
        self.scans.retain(|scanned| scanned != option);
        if !self.points.iter().any(|point| point.options.contains_key(option)) {
            return;
        }

        for point in &mut self.points {
            point.options.remove(option);
        }
        if self.points.iter().all(|point| point.options.is_empty()) {
            self.points.clear();
        }
    }

    /// Returns the length of [`all_points`](Self::all_points) without building them. Saturates.
    pub(super) fn point_count(&self) -> u64 {
        let counts = self.vary.values().map(|values| values.len() as u64);
        self.draws.unwrap_or_else(|| counts.fold(self.points.len().max(1) as u64, u64::saturating_mul))
    }

    /// Returns whether `option`, which a point sets, is one of those that the sweep is about.
    #[must_use]
    pub fn is_scanned(&self, option: &str) -> bool {
        self.scans.is_empty() || self.vary.contains_key(option) || self.scans.iter().any(|it| it == option)
    }

    /// Returns the full name of `point`, such as `Nodes: 30`.
    #[must_use]
    pub fn label(&self, point: &Point) -> String {
        if point.name.is_empty() { self.name.clone() } else { format!("{}: {}", self.name, point.name) }
    }
}

/// Picks one of `values` for `option` in the draw `number`. A report repeats the draws of stored results, so this uses
/// a hash: a generator's sequence may change with its version.
fn pick<'a, T>(values: &'a [T], number: u64, option: &str) -> &'a T {
    let hash = blake3::hash(format!("{number} {option}").as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    &values[u32::from_le_bytes([a, b, c, d]) as usize % values.len()]
}
