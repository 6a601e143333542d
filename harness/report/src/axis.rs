//! Reads the values that a sweep gives an option as numbers.

use std::collections::BTreeSet;

use schema::units::{Bare, parse_bytes, parse_ns};

/// What separates the parts of a value such as `dirichlet:0.3` or `delay_ms=5,loss=0.01`.
const SEPARATORS: [char; 4] = [':', ',', '=', ';'];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    Plain,
    Nanoseconds,
    Bytes,
}

/// An option whose values in a sweep are numbers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Axis {
    pub(crate) option: String,
    /// What figures and sentences call it.
    pub(crate) name: String,
    unit: Unit,
    /// The number at each point of the sweep.
    pub(crate) values: Vec<f64>,
}

impl Axis {
    /// Returns the axis of `option`, from its values at all points as they were `written` or else as they were
    /// `resolved`. Only the latter say what a duration without a unit means.
    pub(crate) fn of(
        option: &str,
        written: Option<Vec<String>>,
        resolved: Option<Vec<String>>,
    ) -> Option<Self> {
        let read = [written, resolved].map(|texts| numbers(&texts?));
        let (unit, values) = read.into_iter().flatten().min_by_key(|(unit, _)| *unit == Unit::Plain)?;
        let unit = if option.ends_with("-bytes") { Unit::Bytes } else { unit };
        Some(Self { option: option.into(), name: option.into(), unit, values })
    }

    /// Returns the name of its column in CSV files, such as `at_heartbeat_ns`.
    pub(crate) fn column(&self) -> String {
        let name = self.option.trim_end_matches("-bytes").replace('-', "_");
        match self.unit {
            Unit::Plain => format!("at_{name}"),
            Unit::Nanoseconds => format!("at_{name}_ns"),
            Unit::Bytes => format!("at_{name}_bytes"),
        }
    }

    /// Formats a value exactly, because it was chosen and not measured.
    pub(crate) fn show(&self, value: f64) -> String {
        let units: &[(f64, &str)] = match self.unit {
            Unit::Plain => &[],
            Unit::Nanoseconds => &[(1e9, " s"), (1e6, " ms")],
            Unit::Bytes => &[(1e9, " GB"), (1e6, " MB"), (1e3, " kB"), (1.0, " B")],
        };
        let (size, name) =
            units.iter().find(|(size, _)| value >= *size).or(units.last()).unwrap_or(&(1.0, ""));
        format!("{}{name}", value / size)
    }

    /// Returns what follows a value, as in `20 nodes`.
    pub(crate) fn noun(&self) -> &str {
        if self.option == "rate_mbit_per_s" { "Mbit/s" } else { &self.name }
    }

    /// Returns each value once, in ascending order.
    pub(crate) fn sorted_values(&self) -> Vec<f64> {
        let mut values = self.values.clone();
        values.sort_by(f64::total_cmp);
        values.dedup();
        values
    }
}

/// Returns a number for each of `texts`, if they differ only in one part, and that is a number of one unit. Different
/// texts must give different numbers, which ranges with the same lower end do not.
fn numbers(texts: &[String]) -> Option<(Unit, Vec<f64>)> {
    let parts = Vec::from_iter(texts.iter().map(|text| Vec::from_iter(text.split(SEPARATORS))));
    let longest = parts.iter().map(Vec::len).max()?;
    let mut differing = (0..longest).filter(|at| parts.iter().any(|it| it.get(*at) != parts[0].get(*at)));
    let at = differing.next().filter(|_| differing.next().is_none())?;

    let numbers: Vec<(Unit, f64)> = parts.iter().map(|it| number(it.get(at)?)).collect::<Option<_>>()?;
    let (unit, _) = numbers[0];
    let has_one_unit = numbers.iter().all(|(own, _)| *own == unit);
    let values = Vec::from_iter(numbers.iter().map(|(_, value)| *value));
    (has_one_unit && count_distinct(&values) == BTreeSet::from_iter(texts).len()).then_some((unit, values))
}

fn count_distinct(values: &[f64]) -> usize {
    BTreeSet::from_iter(values.iter().map(|value| value.to_bits())).len()
}

/// A range counts as its lower end.
fn number(text: &str) -> Option<(Unit, f64)> {
    if let Ok(plain) = text.parse::<f64>() {
        return plain.is_finite().then_some((Unit::Plain, plain));
    }

    let duration = parse_ns(text, Bare::Seconds).map(|ns| (Unit::Nanoseconds, ns as f64));
    let size = || parse_bytes(text).ok().map(|bytes| (Unit::Bytes, bytes as f64));
    duration.ok().or_else(size).or_else(|| number(text.split_once('-')?.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn axis(option: &str, written: &str, resolved: &str) -> Option<(String, Vec<f64>)> {
        let texts = |list: &str| (!list.is_empty()).then(|| list.split(' ').map(String::from).collect());
        Axis::of(option, texts(written), texts(resolved)).map(|axis| (axis.column(), axis.values))
    }

    #[test]
    fn values_become_numbers_in_their_base_unit() {
        for (option, written, resolved, column, values) in [
            ("lr", "1e-3 0.1", "", "at_lr", [0.001, 0.1]),
            ("heartbeat", "100ms 1s", "", "at_heartbeat_ns", [1e8, 1e9]),
            ("heartbeat", "100 1s", "100ms 1000ms", "at_heartbeat_ns", [1e8, 1e9]),
            ("fit-time", "1 2", "1000ms 2000ms", "at_fit_time_ns", [1e9, 2e9]),
            (
                "election-timeout",
                "1-2s 3-6s",
                "1000ms-2000ms 3000ms-6000ms",
                "at_election_timeout_ns",
                [1e9, 3e9],
            ),
            ("parameter-bytes", "4 4MB", "4 4000000", "at_parameter_bytes", [4.0, 4e6]),
            ("partition", "dirichlet:0.1 dirichlet:5", "", "at_partition", [0.1, 5.0]),
        ] {
            assert_eq!(axis(option, written, resolved), Some((column.into(), values.into())), "{written}");
        }
    }

    #[test]
    fn names_and_values_that_differ_twice_have_no_axis() {
        for written in
            ["lan wifi-pi3", "iid dirichlet:5", "delay_ms=1,loss=0 delay_ms=2,loss=0.1", "1 inf", "5 5"]
        {
            assert_eq!(axis("link", written, ""), None, "{written}");
        }
    }
}
