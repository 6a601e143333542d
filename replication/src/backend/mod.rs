//! Backends: protocols with their options, which a program selects by name.
//!
//! A protocol's crate implements [`Options`] and [`Rules`], and calls [`register!`](crate::register). Users combine the
//! options with the [shared ones](crate::config::CommonOptions) in [`Settings`].

mod byzantine;
mod options;
mod parse;
mod registry;
mod rules;
mod settings;
mod store_config;

/// For [`register!`](crate::register), whose callers need not depend on `inventory`.
#[doc(no_inline)]
pub use inventory::submit;

pub use self::byzantine::falsify;
pub use self::options::{Contradict, Options};
pub use self::registry::{AnyOptions, Backend, backends, described};
pub use self::rules::Rules;
pub use self::settings::Settings;
pub use self::store_config::{PUT_TIMEOUT_MS, StoreConfig};
