//! A Flower app's run config, as `flwr run --run-config` builds it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use common::flower::is_config_file;
use common::text;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use crate::BadInput;

/// Keys with their values. A value is JSON text, with `NaN` and `Infinity` as Python's `json` reads them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunConfig(BTreeMap<String, String>);

impl RunConfig {
    /// Parses the values of `--run-config`: lists of `KEY=VALUE`, or the path of one TOML file.
    ///
    /// # Errors
    /// A value is not a boolean, a number or a quoted string, or the file cannot be read.
    pub fn parse(options: &[String]) -> Result<Self, BadInput> {
        let mut config = Self::default();
        for option in options {
            let table = if is_config_file(option) { read_toml(Path::new(option)) } else { pairs(option) };
            table
                .and_then(|table| config.add("", &table))
                .map_err(|problem| BadInput(format!("--run-config: {problem}")))?;
        }
        Ok(config)
    }

    /// Adds the values of `table`, and joins the keys of nested tables with dots.
    pub(super) fn add(&mut self, prefix: &str, table: &Table) -> Result<(), String> {
        for (key, value) in table {
            let key = format!("{prefix}{key}");
            let text = match value {
                Value::Table(nested) => {
                    self.add(&format!("{key}."), nested)?;
                    continue;
                }
                Value::String(text) => serde_json::Value::from(text.as_str()).to_string(),
                Value::Float(number) => format!("{number:?}").replace("inf", "Infinity"),
                Value::Integer(number) => number.to_string(),
                Value::Boolean(flag) => flag.to_string(),
                _ => return Err(format!("{key} must be a boolean, a number or a string")),
            };
            self.0.insert(key, text);
        }
        Ok(())
    }

    /// Returns this config with the values of `overrides`, which may not add keys.
    pub(super) fn overridden(mut self, overrides: &Self) -> Result<Self, BadInput> {
        if let Some(key) = overrides.0.keys().find(|key| !self.0.contains_key(*key)) {
            let known: Vec<&str> = self.0.keys().map(String::as_str).collect();
            return Err(BadInput(format!(
                "--run-config: the app has no key {key}; its pyproject.toml has {}",
                if known.is_empty() { "none".into() } else { known.join(", ") }
            )));
        }
        self.0.extend(overrides.0.clone());
        Ok(self)
    }

    /// Describes each key whose value differs from that in `old`. Strings may be secrets, and are not shown.
    pub(super) fn changes_from(&self, old: &Self) -> Vec<String> {
        let describe = |key: &String| {
            let [was, now] = [old, self].map(|config| config.0.get(key).map_or("unset", String::as_str));
            if was == now {
                None
            } else if was.starts_with('"') || now.starts_with('"') {
                Some(format!("{key} has another value"))
            } else {
                Some(format!("{key} is {now} instead of {was}"))
            }
        };
        BTreeSet::from_iter(self.0.keys().chain(old.0.keys())).into_iter().filter_map(describe).collect()
    }

    /// Returns a JSON object for Python.
    pub(super) fn to_json(&self) -> String {
        let member =
            |(key, value): (&String, _)| format!("{}:{value}", serde_json::Value::from(key.as_str()));
        format!("{{{}}}", self.0.iter().map(member).collect::<Vec<_>>().join(","))
    }
}

/// Reads an app's `pyproject.toml`, which Flower must be able to read too.
pub(super) fn read_project(path: &Path) -> Result<Table, String> {
    if text::read_verbatim(path).is_ok_and(|text| text.starts_with('\u{feff}')) {
        let shown = path.display();
        return Err(format!(
            "Flower cannot read the byte order mark of {shown}; save it as UTF-8 without a BOM"
        ));
    }
    read_toml(path)
}

fn read_toml(path: &Path) -> Result<Table, String> {
    let shown = path.display();
    let text = text::read(path).map_err(|error| format!("{shown} cannot be read ({error})"))?;
    text::parse_toml(&text).map_err(|problem| format!("{shown} is not valid TOML ({problem})"))
}

/// Parses `KEY=VALUE` pairs that are separated by spaces. The values are written as in TOML.
fn pairs(mut text: &str) -> Result<Table, String> {
    let mut lines = String::new();
    while let Some((key, rest)) = text.split_once('=') {
        let quote = rest.chars().next().filter(|first| matches!(first, '"' | '\''));
        let closed = quote.and_then(|quote| Some(rest[1..].find(quote)? + 2));
        let (value, rest) = rest.split_at(closed.or(rest.find(char::is_whitespace)).unwrap_or(rest.len()));
        let line = format!("{}={value}", key.trim());
        if line.parse::<Table>().is_err() {
            return Err(format!(
                "{line} is invalid; write a string in quotes, as in \"name='text' rate=0.1\""
            ));
        }
        lines = format!("{lines}{line}\n");
        text = rest;
    }
    if !text.trim().is_empty() {
        return Err(format!(
            "{} has no value; use KEY=VALUE, or a file whose name ends in .toml",
            text.trim()
        ));
    }
    lines.parse().map_err(|error: toml::de::Error| error.message().to_owned())
}

/// How many changes a message names.
const MAX_NAMED: usize = 8;

/// Joins descriptions of changes into one phrase. Returns `None` if there are none.
pub(super) fn summarize(mut changes: Vec<String>) -> Option<String> {
    if changes.len() > MAX_NAMED {
        let others = changes.split_off(MAX_NAMED).len();
        changes.push(format!("and {others} more"));
    }
    (!changes.is_empty()).then(|| changes.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<RunConfig, BadInput> {
        RunConfig::parse(&[text.into()])
    }

    #[test]
    fn values_keep_their_types_and_nested_keys_are_joined() {
        let config = parse(r#"a=1 b=1.0 c='x = "y"' d.e=true  f=-inf g=1e-5 h="a.toml""#).unwrap();
        let json = r#"{"a":1,"b":1.0,"c":"x = \"y\"","d.e":true,"f":-Infinity,"g":1e-5,"h":"a.toml"}"#;
        assert_eq!(config.to_json(), json);
    }

    #[test]
    fn what_flower_would_skip_or_reject_is_refused() {
        for text in ["a=b", "a", "a=1 b", "a b=1", "a=[1]", "a=1 a=2", "a=", "a='é", "absent.toml"] {
            assert!(parse(text).is_err(), "{text}");
        }
        let unknown = parse("a=1").unwrap().overridden(&parse("b=1").unwrap()).unwrap_err();
        assert!(unknown.0.ends_with("no key b; its pyproject.toml has a"), "{unknown}");
    }

    #[test]
    fn a_file_from_windows_is_read_and_an_error_in_it_has_its_line() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("RUN.TOML").display().to_string();
        std::fs::write(&file, "\u{feff}a = 1\r\n").unwrap();
        assert_eq!(parse(&file), parse("a=1"));
        assert!(read_project(Path::new(&file)).unwrap_err().contains("byte order mark"));

        std::fs::write(&file, "a = 1\r\nb = 0,5\r\n").unwrap();
        let error = parse(&file).unwrap_err();
        assert!(error.0.contains("RUN.TOML is not valid TOML (line 2: "), "{error}");
    }

    #[test]
    fn changes_name_their_keys_and_all_values_but_strings() {
        let changes = parse("a=1 b=2 c=3").unwrap().changes_from(&parse("a=1 b=2.0 d=''").unwrap());
        assert_eq!(changes, ["b is 2 instead of 2.0", "c is 3 instead of unset", "d has another value"]);
    }
}
