//! What the readers of traces and topologies share: lines, times and JSON objects. Errors name the line.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;

use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

/// A spreadsheet writes a number from here on with an exponent, and drops its last digits.
const MIN_ROUNDED_NUMBER: f64 = 1e11;
/// How much of a faulty value an error shows.
const MAX_QUOTED_CHARS: usize = 40;

/// Reads a user's text file. The error is the problem for a [`Usage`](crate::exit::Usage).
pub(crate) fn read(path: &Path) -> Result<String, String> {
    let text = common::text::read(path).map_err(|error| format!("cannot be read ({error})"))?;
    if text.trim().is_empty() { Err("the file is empty".into()) } else { Ok(text) }
}

/// Returns the trimmed lines with their numbers, except for empty lines and comments.
pub(crate) fn numbered_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Like [`numbered_lines`], but keeps a spreadsheet's errors such as `#N/A`, which would pass for comments.
pub(crate) fn table_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_comment =
        |line: &str| line.strip_prefix('#').is_some_and(|rest| !rest.starts_with(char::is_uppercase));
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(move |(_, line)| !line.is_empty() && !is_comment(line))
}

/// Returns whether a line of `text` begins with `bracket`. So JSON below a comment gets the error of a JSON file.
pub(crate) fn opens_with(text: &str, bracket: char) -> bool {
    text.lines().any(|line| line.trim_start().starts_with(bracket))
}

/// Quotes the beginning of a faulty value, so that invisible characters show.
pub(crate) fn quoted(value: &str) -> String {
    let shown: String = value.chars().take(MAX_QUOTED_CHARS).collect();
    format!("{shown:?}{}", if shown.len() < value.len() { "..." } else { "" })
}

/// Parses whole milliseconds, which may be written as `12000.0`, `12000,0` or `1.2e4`.
pub(crate) fn parse_ms(text: &str) -> Result<u64, String> {
    if let Ok(ms) = text.parse() {
        return Ok(ms);
    }

    let refuse = |problem: &str| Err(format!("the time {} {problem}", quoted(text)));
    let may_be_grouped = text.split_once(['.', ',']).is_some_and(|(thousands, rest)| {
        matches!(thousands.parse(), Ok(1..=999_u16)) && rest.len() == 3 && rest.parse::<u16>().is_ok()
    });
    match text.replace(',', ".").parse::<f64>() {
        _ if may_be_grouped => refuse("may have a thousands separator; write whole milliseconds without one"),
        Ok(ms) if ms >= MIN_ROUNDED_NUMBER && text.contains(['e', 'E']) => {
            refuse("may have been rounded by a spreadsheet; write all its digits")
        }
        Ok(ms) if ms >= 0.0 && ms.fract() == 0.0 => Ok(ms as u64),
        _ => refuse("is not a whole number of milliseconds, such as 12000"),
    }
}

/// Parses a JSON file.
pub(crate) fn parse_json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| {
        if error.is_data() {
            return error.to_string();
        }
        let line = text.lines().nth(error.line().saturating_sub(1)).unwrap_or_default();
        match line.get(error.column().saturating_sub(1)..) {
            Some(found) if error.is_syntax() => {
                format!("it is not valid JSON: {error}, at {}", quoted(found))
            }
            _ => format!("it is not valid JSON: {error}"),
        }
    })
}

/// An object in a list of a JSON file. A key whose value is null counts as absent.
pub(crate) struct Object<'a> {
    file: &'a str,
    offset: usize,
    pub(crate) fields: BTreeMap<String, Value>,
}

impl<'a> Object<'a> {
    /// Parses `raw`, which must be borrowed from `file`.
    pub(crate) fn parse(file: &'a str, raw: &RawValue) -> Result<Self, String> {
        let offset = raw.get().as_ptr().addr() - file.as_ptr().addr();
        let mut object = Self { file, offset, fields: BTreeMap::new() };
        object.fields = serde_json::from_str(raw.get())
            .map_err(|_| object.locate(format_args!("{} is not an object with keys", quoted(raw.get()))))?;
        Ok(object)
    }

    /// Returns `problem` with the line on which this object starts.
    pub(crate) fn locate(&self, problem: impl Display) -> String {
        format!("line {}: {problem}", common::text::line_at(self.file, self.offset))
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.fields.get(key).filter(|value| !value.is_null())
    }

    /// Returns the required name at `key`. `1`, `1.0` and `"1"` are the same name.
    pub(crate) fn name(&self, key: &str) -> Result<String, String> {
        match self.fields.get(key) {
            Some(Value::String(text)) if !text.trim().is_empty() => Ok(text.trim().into()),
            Some(Value::Number(number)) => Ok(number.to_string().trim_end_matches(".0").into()),
            None | Some(Value::Null | Value::String(_)) => {
                Err(self.locate(format_args!("{key} is missing, null or empty")))
            }
            Some(_) => Err(self.locate(format_args!("{key} must be a number or a string"))),
        }
    }

    /// Returns the number at `key`, which may be in quotes, and must lie from `least` to `most`.
    pub(crate) fn number(&self, key: &str, least: f64, most: f64) -> Result<Option<f64>, String> {
        let Some(value) = self.get(key) else { return Ok(None) };
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match text.trim().parse() {
            Ok(number) if (least..=most).contains(&number) => Ok(Some(number)),
            _ => Err(self.locate(format_args!(
                "{key} is {}, but must be a number from {least} to {most}",
                quoted(&text)
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_in_any_exact_form_and_a_doubtful_one_is_refused() {
        for text in ["12000", "12000.0", "12000,0", "12000.000", "1.2E+04", "1.200000000000000000e+04"] {
            assert_eq!(parse_ms(text), Ok(12_000), "{text}");
        }
        assert_eq!(parse_ms("0.000"), Ok(0));
        assert_eq!(parse_ms("1700000000123.0"), Ok(1_700_000_000_123));

        for (text, cause) in [
            ("12.000", "thousands separator"),
            ("12,000", "thousands separator"),
            ("1.7E+12", "rounded"),
            ("2.5", "not a whole number"),
            ("-1", "not a whole number"),
            ("inf", "not a whole number"),
            ("12 s", "not a whole number"),
        ] {
            let error = parse_ms(text).unwrap_err();
            assert!(error.contains(text) && error.contains(cause), "{error}");
        }
    }
}
