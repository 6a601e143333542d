//! The TOML format of experiment files. An experiment file sets long options of `harness run`. This module
//! knows only the name of each option and how many values it takes, not what the option means.

use std::collections::BTreeMap;
use std::fmt;

use schema::exit::Usage;
use serde::{Deserialize, Serialize};

use crate::cli::options::{Level, Options, Scalar};
use crate::cli::{Arity, RunOption};

/// Options that an experiment file cannot set, with the reason.
const RESERVED: [(&str, &str); 9] = [
    ("seed", "each trial's seed is derived from the experiment's `seed`"),
    ("out", "it is an option of `harness experiment run`"),
    ("json", "trials print nothing"),
    ("quiet", "trials print nothing"),
    ("resume", "each trial is a new run"),
    ("accept-loss", "each trial is a new run"),
    ("from", "each trial is a new run"),
    ("dry-run", "each trial is a new run"),
    ("store", "each trial has stores of its own"),
];

/// Keys of an experiment file.
const KEYS: [&str; 8] = ["name", "about", "seed", "repetitions", "fixed", "factors", "cases", "exclude"];

/// The contents of an experiment file: which options of `harness run` are fixed, which vary, and how often
/// each combination is run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    /// Name of the experiment and its results folder: letters, digits, `-` and `_`.
    pub name: String,
    #[serde(default)]
    pub about: String,
    /// The seed from which the seed of every trial is derived.
    #[serde(default = "one")]
    pub seed: u64,
    /// How many times each cell (combination of settings) is run.
    #[serde(default = "one")]
    pub repetitions: u64,
    /// Options that have the same value in every trial.
    #[serde(default)]
    pub fixed: Options,
    /// Options that vary independently: every combination of their values is run.
    #[serde(default)]
    pub factors: BTreeMap<String, Levels>,
    /// Options that vary together, in named groups. A group lists alternatives (cases), such as "raft with an
    /// inline payload" and "gossip with two replicas". Each combination of settings takes one case from every
    /// group. If a case gives a list of values for an option, the case is run with each value.
    #[serde(default)]
    pub cases: BTreeMap<String, Vec<BTreeMap<String, Levels>>>,
    /// Rules for skipping combinations of settings. A rule lists values for one or more options. A
    /// combination is skipped if each of these options has one of its listed values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<BTreeMap<String, Levels>>,
}

const fn one() -> u64 {
    1
}

/// All values that an experiment tries for one option.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Levels {
    /// The option has the same value in every trial.
    One(Scalar),
    /// The option varies: the experiment is run with each of these values.
    Each(Vec<Level>),
}

impl Levels {
    #[must_use]
    pub fn list(&self) -> Vec<Level> {
        match self {
            Self::One(value) => vec![Level::One(value.clone())],
            Self::Each(levels) => levels.clone(),
        }
    }
}

impl Definition {
    /// Parses an experiment file. `origin` names the file in errors; `known` lists the valid options.
    ///
    /// # Errors
    /// Returns [`Usage`] for the first problem: an unknown key (with the closest valid one), a value of the
    /// wrong type, or an option set in two places.
    pub fn parse(text: &str, origin: &str, known: &[RunOption]) -> Result<Self, Usage> {
        let problem = |error: &dyn fmt::Display| Usage(format!("{origin}: {}", error.to_string().trim_end()));
        let table: toml::Table = toml::from_str(text).map_err(|error| problem(&error))?;
        if let Some(key) = table.keys().find(|key| !KEYS.contains(&key.as_str())) {
            return Err(problem(&unknown(key, "key", KEYS.into_iter())));
        }
        let definition: Self = table.try_into().map_err(|error| problem(&error))?;
        definition.check(known).map_err(|error| problem(&error))?;
        Ok(definition)
    }

    /// Sets `option` to `levels` for the whole experiment, replacing any values that the experiment file gave
    /// it.
    pub fn set(&mut self, option: &str, levels: Levels) {
        self.fixed.remove(option);
        self.factors.remove(option);
        for case in self.cases.values_mut().flatten() {
            case.remove(option);
        }
        match levels {
            Levels::One(value) => drop(self.fixed.insert(option.to_owned(), Level::One(value))),
            each @ Levels::Each(_) => drop(self.factors.insert(option.to_owned(), each)),
        }
    }

    /// Removes every case that sets `option` to exactly `value`. Returns whether any case was removed.
    pub fn leave_out(&mut self, option: &str, value: &str) -> bool {
        let has = |case: &BTreeMap<String, Levels>| matches!(case.get(option), Some(Levels::One(Scalar::Text(text))) if text == value);
        let mut found = false;
        for cases in self.cases.values_mut() {
            let before = cases.len();
            cases.retain(|case| !has(case));
            found |= cases.len() < before;
        }
        found
    }

    #[must_use]
    pub fn mentions(&self, option: &str) -> bool {
        let in_a_case = self.cases.values().flatten().any(|case| case.contains_key(option));
        self.fixed.contains_key(option) || self.factors.contains_key(option) || in_a_case
    }

    /// Returns the options that may differ between trials, in alphabetical order.
    #[must_use]
    pub fn varied(&self) -> Vec<&str> {
        let in_cases = self.cases.values().flatten().flat_map(BTreeMap::keys);
        let mut names: Vec<&str> = self.factors.keys().chain(in_cases).map(String::as_str).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// Checks that every option exists, is set in only one place, and has the right kind of value (a flag, a
    /// single value or a list).
    ///
    /// # Errors
    /// Returns the first problem. The message does not include the file name.
    pub fn check(&self, known: &[RunOption]) -> Result<(), Usage> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if self.name.is_empty() || !self.name.chars().all(allowed) {
            let problem = "not a valid folder name";
            return Err(Usage::option("name", &self.name, problem, "use letters, digits, - and _"));
        }
        if self.repetitions == 0 {
            return Err(Usage::option("repetitions", 0, "nothing would be run", "use 1 or more"));
        }
        for (option, level) in &self.fixed {
            check_level(option, level, known)?;
        }
        let varied = self.factors.iter().chain(self.cases.values().flatten().flatten());
        for (option, levels) in varied.chain(self.exclude.iter().flatten()) {
            let levels = levels.list();
            if levels.is_empty() {
                return Err(Usage(format!("{option}: an empty list; name a value, or leave it out")));
            }
            for level in &levels {
                check_level(option, level, known)?;
            }
        }
        self.check_places()
    }

    /// Checks that each option is set in only one place: `[fixed]`, `[factors]` or one group of cases.
    fn check_places(&self) -> Result<(), Usage> {
        let mut places: Vec<(&str, String)> = Vec::new();
        places.extend(self.fixed.keys().map(|option| (option.as_str(), "[fixed]".to_owned())));
        places.extend(self.factors.keys().map(|option| (option.as_str(), "[factors]".to_owned())));
        for (group, cases) in &self.cases {
            if cases.is_empty() {
                return Err(Usage(format!("cases.{group}: it has no case; add one, or leave it out")));
            }
            let mut options: Vec<&str> = cases.iter().flatten().map(|(option, _)| option.as_str()).collect();
            options.sort_unstable();
            options.dedup();
            places.extend(options.into_iter().map(|option| (option, format!("[[cases.{group}]]"))));
        }
        places.sort_unstable();
        match places.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            None => Ok(()),
            Some(pair) => Err(Usage(format!(
                "{}: given in {} and in {}; give it in one of them",
                pair[0].0, pair[0].1, pair[1].1
            ))),
        }
    }
}

fn check_level(option: &str, level: &Level, known: &[RunOption]) -> Result<(), Usage> {
    if let Some((_, why)) = RESERVED.iter().find(|(name, _)| *name == option) {
        return Err(Usage(format!("{option}: not allowed in an experiment, because {why}; leave it out")));
    }
    let Some(found) = known.iter().find(|known| known.name == option) else {
        let names = known.iter().map(|known| known.name.as_str());
        let names = names.filter(|name| RESERVED.iter().all(|(reserved, _)| reserved != name));
        return Err(unknown(option, "option of `harness run`", names));
    };
    let remedy = match (found.arity, level) {
        (Arity::Flag, Level::One(Scalar::Flag(_))) => return Ok(()),
        (Arity::Flag, _) => "it is a flag: use true or false",
        (_, Level::One(Scalar::Flag(_))) => "it takes a value, not true or false",
        (Arity::Once, Level::All(_)) => "it can be given once: use a single value, not a list",
        _ => return Ok(()),
    };
    Err(Usage(format!("{option} = {level}: {remedy}")))
}

/// Returns the error for an unknown `name`. The message suggests the most similar name in `valid`.
fn unknown<'a>(name: &str, what: &str, valid: impl Iterator<Item = &'a str>) -> Usage {
    let distance = |valid: &&str| strsim::damerau_levenshtein(name, valid);
    let nearest = valid.min_by_key(distance).unwrap_or_default();
    Usage(format!("{name}: unknown {what}; did you mean {nearest}?"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::cli::run_options;

    pub(in crate::experiment) fn parse(text: &str) -> Result<Definition, Usage> {
        Definition::parse(text, "file.toml", &run_options())
    }

    fn refused(text: &str) -> String {
        parse(&format!("name = \"x\"\n{text}")).unwrap_err().to_string()
    }

    #[test]
    fn a_definition_is_read_back_as_written() {
        let text = r#"
            name = "both"
            seed = 5
            repetitions = 2
            [fixed]
            lr = 0.01
            no-reuse = true
            fault = ["kill@aggregator,round:1", "stop@worker,round:2"]
            [factors]
            nodes = [3, 5]
            [[cases.store]]
            backend = "raft"
            payload = ["inline", "digest"]
            [[cases.store]]
            backend = "gossip"
        "#;
        let definition = parse(text).unwrap();
        assert_eq!(definition.varied(), ["backend", "nodes", "payload"]);
        assert!(
            definition.mentions("payload") && definition.mentions("lr") && !definition.mentions("rounds")
        );
        let written = toml::to_string(&definition).unwrap();
        assert_eq!(parse(&written).unwrap(), definition);
    }

    #[test]
    fn set_overrides_the_file() {
        let mut definition = parse("name = \"x\"\n[factors]\nnodes = [3, 5]\n").unwrap();
        definition.set("nodes", Levels::One(Scalar::Text("4".into())));
        assert_eq!(definition.varied(), [""; 0]);
        assert_eq!(definition.fixed["nodes"].values(), ["4"]);
        definition
            .set("nodes", Levels::Each(vec![Level::One(Scalar::Integer(4)), Level::One(Scalar::Integer(5))]));
        assert!(definition.varied() == ["nodes"] && definition.fixed.is_empty());
    }

    #[test]
    fn cases_are_removed_by_option_value() {
        let text = "name = \"x\"\n[[cases.store]]\npeer = \"etcd\"\n[[cases.store]]\nbackend = \"raft\"\n";
        let mut definition = parse(text).unwrap();
        assert!(!definition.leave_out("peer", "other") && definition.leave_out("peer", "etcd"));
        assert_eq!(definition.varied(), ["backend"]);
    }

    #[test]
    fn unknown_keys_are_named_with_the_nearest_valid_one() {
        for (text, expected) in [
            ("repetition = 3", "file.toml: repetition: unknown key; did you mean repetitions?"),
            (
                "[factors]\nnode = [3]",
                "file.toml: node: unknown option of `harness run`; did you mean nodes?",
            ),
            (
                "[fixed]\npayloads = \"inline\"",
                "file.toml: payloads: unknown option of `harness run`; did you mean payload?",
            ),
            (
                "[[cases.store]]\nbackends = \"raft\"",
                "file.toml: backends: unknown option of `harness run`; did you mean backend",
            ),
        ] {
            let message = refused(text);
            assert!(message.starts_with(expected), "{message}");
        }
    }

    #[test]
    fn wrong_shapes_and_places_are_refused_with_the_remedy() {
        for (text, expected) in [
            ("[fixed]\nseed = 5", "seed: not allowed in an experiment"),
            ("[fixed]\nno-reuse = 1", "no-reuse = 1: it is a flag"),
            ("[fixed]\nnodes = true", "nodes = true: it takes a value"),
            ("[fixed]\nnodes = [3, 4]", "nodes = 3; 4: it can be given once"),
            ("[factors]\nnodes = []", "nodes: an empty list"),
            ("[fixed]\nnodes = 3\n[factors]\nnodes = [4]", "nodes: given in [factors] and in [fixed]"),
            ("repetitions = 0", "repetitions 0: nothing would be run"),
            ("seed = \"a\"", "invalid type"),
            ("[factors", "TOML parse error"),
        ] {
            let message = refused(text);
            assert!(message.starts_with("file.toml: ") && message.contains(expected), "{message}");
        }
        assert!(parse("name = \"a/b\"").unwrap_err().to_string().contains("not a valid folder name"));
    }
    proptest::proptest! {
        #[test]
        fn any_text_is_a_definition_or_refused(
            lines in "((\\[(fixed|factors)\\]|\\[\\[cases.a\\]\\]|(nodes|lr|fault|no-reuse|seed|x)=(3|0.5|true|\"a\"|\\[1,2\\]|\\[\\]))\n){0,8}",
        ) {
            match parse(&format!("name = \"x\"\n{lines}")) {
                Ok(definition) => {
                    proptest::prop_assert_eq!(parse(&toml::to_string(&definition).unwrap()).unwrap(), definition);
                }
                Err(error) => proptest::prop_assert!(error.to_string().starts_with("file.toml: "), "{}", error),
            }
        }
    }
}
