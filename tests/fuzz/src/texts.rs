//! Targets for user input: cluster files, experiments, links and options.

use std::fmt::Display;
use std::str::FromStr;

use harness::kv::Action;
use replication::Settings;
use replication::backend::Backend;
use replication::config::Conditions;
use report::Document;
use schema::experiment::Definition;
use schema::fault::replay::Replay;
use schema::fault::{Change, Fault};
use schema::link::{self, Link};
use schema::shell;
use schema::units::{Bare, exact_ms, nanoseconds, parse_bytes, parse_duration};
use support::options::OptionValues;

use super::selected;

fn text(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes).ok()
}

/// Fuzzes the parser of cluster files. An accepted file must be unchanged after it is written and parsed
/// again.
pub(crate) fn cluster_file(bytes: &[u8]) -> bool {
    use checkpoint_store::cluster::ClusterFile;
    let Some(Ok(file)) = text(bytes).map(ClusterFile::parse) else { return false };
    assert_eq!(ClusterFile::parse(&file.text()).map(|again| again.text()), Ok(file.text()));
    true
}

pub(crate) fn experiment(bytes: &[u8]) -> bool {
    let Some(text) = text(bytes) else { return false };
    let definition = match Definition::parse(text, "file.toml") {
        Ok(definition) => definition,
        Err(error) => {
            assert!(error.to_string().starts_with("file.toml: "), "{error}");
            return false;
        }
    };
    let written = toml::to_string(&definition).unwrap_or_else(|error| panic!("{definition:?}: {error}"));
    let read = Definition::parse(&written, "written.toml");
    let read = read.unwrap_or_else(|error| panic!("{error}: {written}"));
    // Compare the text, because NaN is not equal to itself.
    assert_eq!(toml::to_string(&read).ok().as_ref(), Some(&written));
    assert_eq!(read.cells().len(), definition.cells().len());
    true
}

pub(crate) fn link(bytes: &[u8]) -> bool {
    let Some(text) = text(bytes) else { return false };
    let _ = (link::parse_trace(text), link::parse_topology(text), Replay::parse(text, None, 1.0));
    let link = match link::parse("x.toml", text) {
        Ok(link) => link,
        Err(error) => {
            let error = error.to_string();
            assert!(error.starts_with("--link x.toml: ") && error.lines().count() == 1, "{error:?}");
            return false;
        }
    };
    let written = toml::to_string(&link).expect("a link is TOML");
    assert_eq!(link::parse("written.toml", &written).as_ref(), Ok::<&Link, _>(&link), "{written}");
    let _ = (link.rate_bits_per_s(), link.impairment(), link.netem_arguments());
    true
}

/// Fuzzes the parsers of command-line values. The first byte selects the type of value; the rest is its text.
pub(crate) fn words(bytes: &[u8]) -> bool {
    let Some((selector, rest)) = selected(bytes) else { return false };
    let Some(text) = text(rest) else { return false };
    match selector {
        b'f' => same::<Fault>(text),
        b'c' => same::<Change>(text),
        b'p' => same::<workloads::federated::Partition>(text),
        b'o' => same::<workloads::federated::Policy>(text),
        b'w' => store_option("election-timeout", text),
        b's' => parse_bytes(text).is_ok_and(|bytes| {
            assert_eq!(parse_bytes(&bytes.to_string()), Ok(bytes));
            true
        }),
        b't' => store_option("heartbeat", text),
        b'd' => parse_duration(text, Bare::Seconds).is_ok_and(|duration| {
            let written = exact_ms(nanoseconds(duration));
            assert_eq!(parse_duration(&written, Bare::Seconds), Ok(duration), "{written}");
            true
        }),
        b'k' => Action::parse(text).is_ok_and(|action| action.is_some_and(|action| action.check().is_ok())),
        b'l' => shell::words(text).is_some_and(|words| {
            assert_eq!(shell::words(&shell::line(&words)), Some(words));
            true
        }),
        b'r' => document(text),
        _ => false,
    }
}

/// Parses `text` and asserts that the value round-trips.
fn same<T: FromStr<Err = String> + Display>(text: &str) -> bool {
    let value: T = match text.parse() {
        Ok(value) => value,
        Err(reason) => {
            assert!(!reason.is_empty());
            return false;
        }
    };
    let written = value.to_string();
    let read: T = written.parse().unwrap_or_else(|reason| panic!("{text:?} is written {written}: {reason}"));
    assert_eq!(read.to_string(), written);
    true
}

/// Replacing the report section of a README must leave the rest unchanged.
fn document(text: &str) -> bool {
    let Ok(document) = Document::parse(text) else { return false };
    let Ok(spliced) = document.with(&document.dirs, "a table\n") else { return false };
    let read = Document::parse(&spliced).unwrap_or_else(|reason| panic!("{spliced:?} {reason}"));
    assert_eq!(read.section, "a table\n");
    assert_eq!(read.with(&read.dirs, &read.section), Ok(spliced));
    true
}

/// Checks that settings with an accepted value of the option `name` are printed as options that reproduce them.
fn store_option(name: &str, text: &str) -> bool {
    let gossip = Backend::named("gossip").expect("gossip is linked");
    let conditions = Conditions { nodes: 5, ..Conditions::default() };
    let mut given = OptionValues::default();
    given.push(name, text);
    let Ok(settings) = Settings::from_options(gossip, &conditions, &given) else { return false };

    let mut printed = OptionValues::default();
    for (name, value) in settings.to_options() {
        printed.push(name, value.as_deref().unwrap_or("true"));
    }
    assert_eq!(Settings::from_options(gossip, &conditions, &printed), Ok(settings), "{text}");
    true
}
