//! The keys of a link as options of their own, so that an experiment can vary one of them.

use std::path::Path;

use serde::Deserialize as _;
use toml::{Table, Value};

use super::{Link, is_file, load};
use crate::exit::Usage;

/// Returns the keys that a link's file may have.
#[must_use]
pub fn keys() -> Vec<String> {
    // serde lists them, each in backticks, when it refuses another one.
    let refusal = Link::deserialize(Table::from_iter([("?".to_owned(), Value::Boolean(true))])).err();
    let message = refusal.as_ref().map_or("", |error| error.message());
    message.split('`').skip(3).step_by(2).map(String::from).collect()
}

/// Returns whether a link's file may have the key `name`.
#[must_use]
pub fn is_key(name: &str) -> bool {
    keys().iter().any(|key| key == name)
}

/// Moves the link keys among `options` into the option `link`, where they replace those of its profile or file.
/// Relative paths start at `folder`.
///
/// # Errors
/// If the link is invalid, with or without these keys.
pub fn fold_keys(options: &mut Table, folder: &Path) -> Result<(), Usage> {
    let keys: Table = options.clone().into_iter().filter(|(name, _)| is_key(name)).collect();
    if keys.is_empty() {
        return Ok(());
    }
    options.retain(|name, _| !keys.contains_key(name));

    let base = match options.get("link").and_then(Value::as_str) {
        Some(name) if is_file(name, folder) => load(&folder.join(name).to_string_lossy())?,
        Some(name) => load(name)?,
        None => Link::default(),
    };
    let mut settings = Table::try_from(base).map_err(|error| Usage(error.to_string()))?;
    let defaults = Table::try_from(Link::default()).unwrap_or_default();
    settings.retain(|key, value| !keys.contains_key(key) && defaults.get(key) != Some(value));

    let kept = settings.iter().map(|(key, value)| format!("{key}={value}"));
    // A value from a command line is text, whatever its type.
    let given = keys.iter().map(|(key, value)| match value.as_str() {
        Some(text) => format!("{key}={text}"),
        None => format!("{key}={value}"),
    });
    options.insert("link".into(), kept.chain(given).collect::<Vec<_>>().join(",").into());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_replaces_only_its_own_setting_of_a_profile() {
        for name in ["lan", "wifi-pi3", "cellular"] {
            let mut options: Table =
                format!("link = '{name}'\ndelay_ms = '7'\nloss = 0.5\nnodes = 3").parse().unwrap();
            fold_keys(&mut options, Path::new("")).unwrap();

            assert_eq!(Vec::from_iter(options.keys()), ["link", "nodes"]);
            let expected = Link { delay_ms: 7.0, loss: 0.5, ..load(name).unwrap() };
            assert_eq!(load(options["link"].as_str().unwrap()), Ok(expected));
        }
    }
}
