//! The registry of [`Backend`]s, and their options with the type erased.
//!
//! This crate names no protocol. A program has the backends of the protocol crates that it links.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, LazyLock};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

use crate::backend::options::{Contradict, Options};
use crate::backend::rules::Rules;
use crate::config::{CommonOptions, Conditions, Config, Description, InvalidSetting};
use crate::protocol::{Context, Opening, Protocol};
use crate::store::ReadLog;
use crate::store::refill::Refill;

/// An entry of the registry.
pub struct Backend {
    /// The backend's name, flags and capabilities.
    pub description: &'static Description,
    /// See [`Options::defaults`].
    pub defaults: fn(&CommonOptions, &Conditions) -> AnyOptions,
    parse: fn(Value) -> serde_json::Result<AnyOptions>,
    pub(super) contradict: Option<Contradict>,
    pub(crate) read_log: Option<ReadLog>,
}

impl Backend {
    /// Returns the registered backend called `name`.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        backends().iter().copied().find(|backend| backend.description.name == name)
    }

    /// Returns the entry for `O`.
    #[must_use]
    pub const fn of<O: Options>() -> Self {
        Self {
            description: const { &O::DESCRIPTION },
            defaults: |common, conditions| O::defaults(common, conditions).into(),
            parse: |fields| O::deserialize(fields).map(AnyOptions::from),
            contradict: O::CONTRADICT,
            read_log: O::READ_LOG,
        }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.description.name)
    }
}

inventory::collect!(Backend);

/// Adds the backend with the [`Options`] type `$options` to the registry of every program that links this crate.
#[macro_export]
macro_rules! register {
    ($options:ty) => {
        $crate::backend::submit!($crate::backend::Backend::of::<$options>());
    };
}

/// Returns the backends of this program, in display order.
#[must_use]
pub fn backends() -> &'static [&'static Backend] {
    static SORTED: LazyLock<Vec<&Backend>> = LazyLock::new(|| {
        let mut backends: Vec<&Backend> = inventory::iter::<Backend>.into_iter().collect();
        backends.sort_by_key(|backend| (backend.description.position, backend.description.name));
        backends
    });
    &SORTED
}

/// Returns the description of the backend called `name`.
#[must_use]
pub fn described(name: &str) -> Option<&'static Description> {
    Backend::named(name).map(|backend| backend.description)
}

/// The object-safe part of [`Options`].
trait ErasedOptions: Rules + Any + Send + Sync {
    fn description(&self) -> &'static Description;
    fn to_json(&self) -> Value;
    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>>;
    fn refill(&self, config: Config) -> Option<Box<dyn Refill>>;
}

impl<O: Options> ErasedOptions for O {
    fn description(&self) -> &'static Description {
        const { &O::DESCRIPTION }
    }

    fn to_json(&self) -> Value {
        serde_json::to_value(self).expect("options are plain data")
    }

    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        Options::start(self, context)
    }

    fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        Options::refill(self, config)
    }
}

/// A backend that is chosen at run time, with its [`Options`]. Serialized as the options' fields and `backend`,
/// the backend's name.
#[derive(Debug, Clone)]
pub struct AnyOptions(Arc<dyn ErasedOptions>);

impl<O: Options> From<O> for AnyOptions {
    fn from(options: O) -> Self {
        Self(Arc::new(options))
    }
}

impl AnyOptions {
    /// Returns the options if they have the type `O`.
    #[must_use]
    pub fn downcast<O: Options>(&self) -> Option<&O> {
        (&*self.0 as &dyn Any).downcast_ref()
    }

    /// Returns each flag's name and its value as written on the command line.
    pub(super) fn flags(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let fields = self.fields();
        self.0.description().flags.iter().map(move |flag| match &fields[&field_name(flag.name)] {
            Value::String(text) => (flag.name, text.clone()),
            value => {
                (flag.name, value.as_f64().map_or_else(|| value.to_string(), |number| number.to_string()))
            }
        })
    }

    /// Returns these options with `flag` set to `value`, as written on the command line.
    ///
    /// # Errors
    /// The backend has no such flag, or the value does not have its type.
    pub fn with_flag(&self, flag: &'static str, value: &str) -> Result<Self, InvalidSetting> {
        let name = self.0.description().name;
        let mut fields = self.fields();
        let Some(field) = fields.get_mut(&field_name(flag)) else {
            let has_flag = |other: &&&Backend| other.description.flags.iter().any(|known| known.name == flag);
            let others: Vec<_> =
                backends().iter().filter(has_flag).map(|other| other.description.name).collect();
            let remedy = format!("leave it out, or use --backend {}", others.join(" or "));
            return Err(InvalidSetting::new(
                flag,
                value,
                format!("not supported by --backend {name}"),
                remedy,
            ));
        };

        let example = field.as_f64().map_or_else(|| field.to_string(), |number| number.to_string());
        let invalid =
            |problem: &str| InvalidSetting::new(flag, value, problem, format!("use for example {example}"));
        *field = parse_like(field, value).map_err(invalid)?;
        Self::parse(name, fields).map_err(|error| invalid(&error.to_string()))
    }

    fn fields(&self) -> Map<String, Value> {
        match self.0.to_json() {
            Value::Object(fields) => fields,
            _ => Map::new(),
        }
    }

    fn parse(name: &str, fields: Map<String, Value>) -> serde_json::Result<Self> {
        let backend =
            backends().iter().find(|backend| field_name(backend.description.name) == field_name(name));
        let backend = backend.ok_or_else(|| {
            serde_json::Error::custom(format!(
                "this program lacks the backend `{name}`: use the one that ran it"
            ))
        })?;
        // Options without fields may be a unit struct.
        (backend.parse)(Value::Null).or_else(|_| (backend.parse)(fields.into()))
    }

    pub(super) fn description(&self) -> &'static Description {
        self.0.description()
    }

    pub(super) fn rules(&self) -> &dyn Rules {
        &*self.0
    }

    pub(super) fn refill(&self, config: Config) -> Option<Box<dyn Refill>> {
        self.0.refill(config)
    }

    pub(super) fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>> {
        self.0.start(context)
    }
}

/// Parses `text` as a value of the same JSON type as `current`.
fn parse_like(current: &Value, text: &str) -> Result<Value, &'static str> {
    let parsed = serde_json::from_str::<Value>(text).ok();
    match current {
        Value::String(_) => Ok(text.into()),
        Value::Number(number) if number.is_f64() => parsed.filter(Value::is_number).ok_or("not a number"),
        Value::Number(_) => parsed.filter(Value::is_i64).ok_or("not a whole number"),
        _ => Ok(parsed.unwrap_or_else(|| text.into())),
    }
}

fn field_name(flag: &str) -> String {
    flag.replace('-', "_")
}

impl PartialEq for AnyOptions {
    fn eq(&self, other: &Self) -> bool {
        self.0.description().name == other.0.description().name && self.fields() == other.fields()
    }
}

impl Eq for AnyOptions {}

impl Serialize for AnyOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let name = ("backend".to_owned(), field_name(self.0.description().name).into());
        serializer.collect_map(std::iter::once(name).chain(self.fields()))
    }
}

impl<'de> Deserialize<'de> for AnyOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut fields = Map::deserialize(deserializer)?;
        let Some(Value::String(name)) = fields.remove("backend") else {
            return Err(D::Error::missing_field("backend"));
        };
        Self::parse(&name, fields).map_err(D::Error::custom)
    }
}
