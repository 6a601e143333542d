//! Reads bandwidth traces.

use std::path::Path;
use std::sync::Arc;

use transport::route::Trace;

use crate::exit::Usage;
use crate::input::{self, parse_ms, table_lines};

/// The largest timestamp accepted in a Mahimahi trace: one week.
const MAX_TRACE_MS: u64 = 7 * 24 * 3600 * 1000;

/// The built-in example traces, which are synthetic, as (name, contents).
const BUILT_IN: [(&str, &str); 2] = [
    ("cellular-up", include_str!("../../profiles/cellular.up")),
    ("cellular-down", include_str!("../../profiles/cellular.down")),
];

/// Parses a bandwidth trace in the format of the Mahimahi network emulator: each line is a time in
/// milliseconds at which the link can deliver one packet.
///
/// # Errors
/// If the input is invalid. The error gives the line number and the problem.
pub fn parse_trace(text: &str) -> Result<Trace, String> {
    let mut times_ms: Vec<u64> = Vec::new();
    for (number, line) in table_lines(text) {
        let time_ms = parse_ms(line).map_err(|problem| format!("line {number}: {problem}"))?;
        if time_ms > MAX_TRACE_MS {
            return Err(format!(
                "line {number}: {time_ms} ms is more than a week; count from the trace's start"
            ));
        }
        if times_ms.last() > Some(&time_ms) {
            return Err(format!("line {number}: times must not decrease"));
        }
        times_ms.push(time_ms);
    }
    Trace::new(times_ms).ok_or_else(|| "it has no time above 0".into())
}

pub(super) fn is_built_in_trace(name: &str) -> bool {
    BUILT_IN.iter().any(|(built_in, _)| *built_in == name)
}

pub(super) fn load_trace(name: &str) -> Result<Arc<Trace>, Usage> {
    let trace = match BUILT_IN.iter().find(|(built_in, _)| *built_in == name) {
        Some((_, text)) => parse_trace(text),
        None => input::read(Path::new(name)).and_then(|text| parse_trace(&text)),
    };
    let remedy =
        "use a Mahimahi trace, or settings in a file whose name ends in .toml; see `harness docs networks`";
    trace.map(Arc::new).map_err(|problem| Usage::option("--link", name, problem, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_trace_is_refused_with_its_line() {
        assert_eq!(parse_trace("# lte\n3\r\n3.0\n\n9\n"), Ok(Trace::new(vec![3, 3, 9]).unwrap()));
        for (text, expected) in [
            ("1\n2.5\n", "line 2: the time \"2.5\""),
            ("5\n\n4", "line 3: times"),
            ("0\n", "no time"),
            ("1\n#REF!", "line 2"),
        ] {
            assert!(parse_trace(text).unwrap_err().contains(expected), "{text}");
        }
    }
}
