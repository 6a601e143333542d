//! The environment variables that name a proxy. As in curl, a name in lower case wins over one in upper case.

use std::ffi::OsString;

/// The proxy for HTTPS and other encrypted connections.
pub const HTTPS: [&str; 4] = ["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"];
/// The proxy for plain HTTP.
pub const HTTP: [&str; 2] = ["http_proxy", "HTTP_PROXY"];
/// The hosts that are reached directly, separated by commas.
pub const EXCEPTIONS: [&str; 2] = ["no_proxy", "NO_PROXY"];

/// Returns the first of `names` that is set and not empty, with its value. `variable` reads the environment.
pub fn first_set(
    names: &[&'static str],
    variable: impl Fn(&'static str) -> Option<OsString>,
) -> Option<(&'static str, OsString)> {
    names.iter().find_map(|name| Some((*name, variable(name).filter(|value| !value.is_empty())?)))
}
