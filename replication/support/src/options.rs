//! Options that are declared once, for command lines, experiment files and configuration files alike.
//!
//! Each source of options produces [`OptionValues`]: names, and values as text. An [`OptionTable`] parses them
//! into a settings type, prints such settings as options again, and has their help.

use std::fmt::Display;
use std::str::FromStr;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::duration::{Bare, exact_ms, parse_ns};

/// How an option is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syntax {
    /// It has no value on a command line. Elsewhere its value is `true` or `false`.
    Switch,
    /// It has one value, which the help shows as this placeholder.
    Value(&'static str),
    /// Like `Value`, but it may be given several times.
    Repeatable(&'static str),
    /// Its value is one of these words.
    OneOf(&'static [&'static str]),
}

/// The declaration of one option of the settings type `T`.
#[derive(Debug)]
pub struct OptionSpec<T> {
    /// The name on a command line, without the leading dashes.
    pub name: &'static str,
    /// The form of the value.
    pub syntax: Syntax,
    /// What the option does. A default that depends on other options is explained here as `[default: ...]`.
    pub about: &'static str,
    /// Parses a value into the settings. It checks only the syntax: ranges are left to the validator of `T`,
    /// which also sees settings that were deserialized or built in code.
    pub set: fn(&mut T, &str) -> Result<(), String>,
    /// Returns the values that `set` needs to reproduce the settings.
    pub get: fn(&T) -> Vec<String>,
}

/// All options of the settings type `T`.
#[derive(Debug)]
pub struct OptionTable<T: 'static> {
    /// Returns the settings that apply if no option is given.
    pub defaults: fn() -> T,
    /// The options, in the order in which they are shown and applied.
    pub options: &'static [OptionSpec<T>],
}

impl<T> OptionTable<T> {
    /// Returns the defaults, changed by those of the `given` options that this table declares.
    ///
    /// # Errors
    /// A value cannot be parsed.
    pub fn parse(&self, given: &OptionValues) -> Result<T, InvalidSetting> {
        self.apply((self.defaults)(), given)
    }

    /// Like [`parse`](Self::parse), but starts from `settings`.
    pub fn apply(&self, mut settings: T, given: &OptionValues) -> Result<T, InvalidSetting> {
        for option in self.options {
            for (_, value) in given.iter().filter(|(name, _)| *name == option.name) {
                (option.set)(&mut settings, value)
                    .map_err(|problem| InvalidSetting::new(option.name, value, problem, "correct it"))?;
            }
        }
        Ok(settings)
    }

    /// Returns the options that reproduce `settings`, including those at their defaults.
    pub fn print(&self, settings: &T) -> Vec<Argument> {
        let mut arguments = Vec::new();
        for option in self.options {
            for value in (option.get)(settings) {
                if option.syntax != Syntax::Switch {
                    arguments.push((option.name, Some(value)));
                } else if value == "true" {
                    arguments.push((option.name, None));
                }
            }
        }
        arguments
    }
}

/// Declares a settings struct, its [`Default`] and its [`OptionTable`] together.
///
/// A field has a type, a default, and the options that set it: their name, [`Syntax`], [`Format`] and help.
#[macro_export]
macro_rules! declare_options {
    (
        $(#[$struct_attribute:meta])*
        pub struct $settings:ident {$(
            $(#[$attribute:meta])*
            pub $field:ident: $type:ty = $default:expr => $({ $name:literal, $syntax:expr, $format:ty, $about:literal })+
        )*}

        $(#[$table_attribute:meta])*
        pub static $table:ident;
    ) => {
        $(#[$struct_attribute])*
        pub struct $settings {$(
            $(#[doc = concat!("`--", $name, "`: ", $about, "\n\n")])+
            $(#[$attribute])*
            pub $field: $type,
        )*}

        impl Default for $settings {
            fn default() -> Self {
                Self { $($field: $default),* }
            }
        }

        $(#[$table_attribute])*
        pub static $table: $crate::options::OptionTable<$settings> = $crate::options::OptionTable {
            defaults: $settings::default,
            options: &[$($(
                $crate::options::OptionSpec {
                    name: $name,
                    syntax: $syntax,
                    about: $about,
                    set: |settings, text| <$format as $crate::options::Format<$type>>::set(&mut settings.$field, text),
                    get: |settings| <$format as $crate::options::Format<$type>>::get(&settings.$field),
                },
            )+)*],
        };
    };
}

/// How a value of type `V` is written as an option.
pub trait Format<V> {
    /// As [`OptionSpec::set`].
    ///
    /// # Errors
    /// Says why `text` cannot be parsed.
    fn set(value: &mut V, text: &str) -> Result<(), String>;

    /// As [`OptionSpec::get`].
    fn get(value: &V) -> Vec<String>;
}

/// The format of [`FromStr`] and [`Display`].
#[derive(Debug)]
pub struct Plain;

impl<V: FromStr<Err: Display> + Display> Format<V> for Plain {
    fn set(value: &mut V, text: &str) -> Result<(), String> {
        parse(text).map(|parsed| *value = parsed)
    }

    fn get(value: &V) -> Vec<String> {
        one(value)
    }
}

/// Like [`Plain`], for an option that may be absent.
#[derive(Debug)]
pub struct Optional;

impl<V: FromStr<Err: Display> + Display> Format<Option<V>> for Optional {
    fn set(value: &mut Option<V>, text: &str) -> Result<(), String> {
        parse(text).map(|parsed| *value = Some(parsed))
    }

    fn get(value: &Option<V>) -> Vec<String> {
        optional(value.as_ref())
    }
}

/// The serialized name of an enum variant.
#[derive(Debug)]
pub struct Word;

impl<V: Serialize + DeserializeOwned> Format<V> for Word {
    fn set(value: &mut V, text: &str) -> Result<(), String> {
        parse_word(text).map(|parsed| *value = parsed)
    }

    fn get(value: &V) -> Vec<String> {
        one(word(value))
    }
}

/// Nanoseconds, written as a duration whose default unit is the millisecond.
#[derive(Debug)]
pub struct Milliseconds;

impl Format<u64> for Milliseconds {
    fn set(ns: &mut u64, text: &str) -> Result<(), String> {
        parse_ns(text, Bare::Milliseconds).map(|parsed| *ns = parsed)
    }

    fn get(ns: &u64) -> Vec<String> {
        one(exact_ms(*ns))
    }
}

/// An option on a command line: its name without the dashes, and its value unless it is a switch.
pub type Argument = (&'static str, Option<String>);

/// The options that a user gave: their names without dashes, and their unparsed values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OptionValues(Vec<(String, String)>);

impl OptionValues {
    /// Adds a value of the option `name`.
    pub fn push(&mut self, name: &str, value: &str) {
        self.0.push((name.to_owned(), value.to_owned()));
    }

    /// Adds a value of the option `name`, unless it has one.
    pub fn set_default(&mut self, name: &str, value: &str) {
        if !self.contains(name) {
            self.push(name, value);
        }
    }

    /// Returns the first value of the option `name`.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find_map(|(given, value)| (given == name).then_some(value))
    }

    /// Returns whether the option `name` was given.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns all names and values, in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

/// Parses `text` with [`FromStr`].
///
/// # Errors
/// The parser's message.
pub fn parse<V: FromStr<Err: Display>>(text: &str) -> Result<V, String> {
    text.parse().map_err(|error: V::Err| error.to_string())
}

/// Parses the serialized name of an enum variant.
///
/// # Errors
/// There is no such variant. The message lists the valid ones.
pub fn parse_word<V: DeserializeOwned>(text: &str) -> Result<V, String> {
    serde_json::from_value(text.into()).map_err(|error| error.to_string())
}

/// Returns the serialized name of an enum variant without fields.
pub fn word(variant: impl Serialize) -> String {
    let name = serde_json::to_value(variant).unwrap_or_default();
    name.as_str().unwrap_or_default().to_owned()
}

/// Prints an option that always has a value, for [`OptionSpec::get`].
pub fn one(value: impl ToString) -> Vec<String> {
    vec![value.to_string()]
}

/// Prints an option that may be absent, for [`OptionSpec::get`].
pub fn optional(value: Option<impl ToString>) -> Vec<String> {
    value.map_or_else(Vec::new, one)
}

/// An invalid setting. Displayed as `--option value: problem; remedy`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("--{option} {value}: {problem}; {remedy}")]
pub struct InvalidSetting {
    /// The option's long name, without the leading dashes.
    pub option: &'static str,
    /// The rejected value.
    pub value: String,
    /// Why the value is invalid.
    pub problem: String,
    /// How to fix it.
    pub remedy: String,
}

impl InvalidSetting {
    /// Creates the error from its fields.
    pub fn new(
        option: &'static str,
        value: impl ToString,
        problem: impl ToString,
        remedy: impl ToString,
    ) -> Self {
        Self { option, value: value.to_string(), problem: problem.to_string(), remedy: remedy.to_string() }
    }

    /// Checks that `count`, the value of `option` in a cluster of `nodes` nodes, is between 1 and `most`.
    ///
    /// # Errors
    /// The count is out of range. `if_zero` says why it must not be 0.
    pub fn check_count(
        option: &'static str,
        count: u32,
        most: u64,
        nodes: u64,
        if_zero: &str,
    ) -> Result<(), Self> {
        if (1..=most).contains(&u64::from(count)) {
            return Ok(());
        }
        let problem = if count == 0 { if_zero.into() } else { format!("there are only {nodes} nodes") };
        Err(Self::new(option, count, problem, format_args!("use 1 to {most}")))
    }
}
