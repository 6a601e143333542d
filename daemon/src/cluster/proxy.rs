//! The HTTP proxy through which a trainer opens its TCP connections.
//!
//! Usual parsers ignore a value that they do not understand, or take a part of its password for the proxy's name. A
//! trainer would then connect past its site's proxy, or log that part. So only a plain URL is accepted here.

use std::ffi::OsString;

use axum::http::Uri;
use common::proxy::{EXCEPTIONS, HTTPS, first_set};
use hyper_util::client::proxy::matcher::Matcher;
use transport::quic::Proxy;

use crate::BadInput;

const DEFAULT_PORT: u16 = 80;

/// What the environment says about proxies.
pub(crate) struct ProxySettings {
    proxy: Option<Result<Proxy, BadInput>>,
    /// The hosts and subnets that are reached directly, separated by commas.
    exceptions: String,
}

impl ProxySettings {
    /// Reads the settings with `variable`, which returns the value of an environment variable.
    pub(crate) fn read(variable: impl Fn(&'static str) -> Option<OsString>) -> Self {
        let proxy = first_set(&HTTPS, &variable)
            .map(|(name, url)| url.to_str().and_then(parse).ok_or_else(|| refusal(name)));
        let exceptions =
            first_set(&EXCEPTIONS, &variable).map(|(_, list)| list.to_string_lossy().into_owned());
        Self { proxy, exceptions: exceptions.unwrap_or_default() }
    }

    /// Returns the proxy for a connection to `host`, or `None` if the connection is direct.
    ///
    /// # Errors
    /// `host` needs a proxy, but its variable is invalid. The message does not quote the value.
    pub(super) fn proxy_for(&self, host: &str) -> Result<Option<Proxy>, BadInput> {
        self.proxy.clone().filter(|_| !self.is_exception(host)).transpose()
    }

    fn is_exception(&self, host: &str) -> bool {
        let url = if host.contains(':') { format!("https://[{host}]") } else { format!("https://{host}") };
        let matcher = Matcher::builder().https("proxy.invalid").no(&self.exceptions).build_lossy();

        // The matcher applies an asterisk only to names.
        self.exceptions.split(',').any(|entry| entry.trim() == "*")
            || url.parse::<Uri>().is_ok_and(|url| matcher.intercept(&url).is_none())
    }
}

fn refusal(variable: &str) -> BadInput {
    BadInput(format!(
        "{variable} is not the URL of an HTTP proxy; write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, and \
         percent-encode special characters in the password (@ as %40, # as %23, / as %2F). If the hosts need no proxy, \
         list them in no_proxy"
    ))
}

/// Parses `[http://][USER:PASSWORD@]HOST[:PORT][/]`.
fn parse(url: &str) -> Option<Proxy> {
    let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
    let authority = rest.strip_suffix('/').unwrap_or(rest);
    let is_ambiguous = authority.contains(['/', '?', '#']) || authority.matches('@').count() > 1;
    if is_ambiguous || !scheme.eq_ignore_ascii_case("http") {
        return None;
    }

    let matcher = Matcher::builder().https(format!("http://{authority}")).build_strict().ok()?;
    let parsed = matcher.intercept(&Uri::from_static("https://host.invalid"))?;
    let place = parsed.uri().authority()?;
    let host = Some(place.host()).filter(|host| !host.is_empty())?;
    // What follows a colon and is no port may be a password without a host.
    let port = if place.as_str() == host { DEFAULT_PORT } else { place.port_u16()? };

    Some(Proxy {
        host: host.trim_matches(['[', ']']).into(),
        port,
        authorization: parsed.basic_auth().and_then(|value| Some(value.to_str().ok()?.into())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxy_for(host: &str, variables: &[(&str, &str)]) -> Result<Option<Proxy>, BadInput> {
        let value =
            |wanted| variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.into());
        ProxySettings::read(value).proxy_for(host)
    }

    #[test]
    fn the_usual_forms_of_a_url_are_accepted() {
        for (url, host, port, authorization) in [
            ("proxy", "proxy", 80, None),
            ("proxy:3128", "proxy", 3128, None),
            ("HTTP://[fd00::1]:3128/", "fd00::1", 3128, None),
            ("me:secret@10.0.0.1:3128", "10.0.0.1", 3128, Some("Basic bWU6c2VjcmV0")),
            ("http://me:%40%23%2F@proxy", "proxy", 80, Some("Basic bWU6QCMv")),
        ] {
            let expected = Proxy { host: host.into(), port, authorization: authorization.map(String::from) };
            assert_eq!(proxy_for("a", &[("https_proxy", url)]), Ok(Some(expected)), "{url}");
        }
    }

    #[test]
    fn a_doubtful_value_is_refused_and_does_not_give_way_to_another_variable() {
        for url in [
            "http://me:a@secret@proxy:3128",
            "http://me:12#secret@proxy:3128",
            "http://me:12/secret@proxy:3128",
            "http://me:12?secret@proxy:3128",
            "http://me:a secret@proxy:3128",
            "me:a://secret@proxy:3128",
            "http://me:secret",
            "http://me:secret@:3128",
            "http://proxy:99999",
            "https://proxy",
            "socks5://proxy:1080",
            "http://",
        ] {
            let variables = [("https_proxy", url), ("all_proxy", "other")];
            assert_eq!(proxy_for("a", &variables), Err(refusal("https_proxy")), "{url}");
        }
    }

    #[test]
    fn a_variable_in_lower_case_wins() {
        for names in [["HTTPS_PROXY", "https_proxy"], ["ALL_PROXY", "all_proxy"]] {
            let proxy = proxy_for("a", &[(names[0], "upper"), (names[1], "lower")]);
            assert_eq!(proxy.unwrap().unwrap().host, "lower");
        }
        let exceptions = [("https_proxy", "proxy"), ("NO_PROXY", "localhost"), ("no_proxy", "*")];
        assert_eq!(proxy_for("10.0.0.1", &exceptions), Ok(None));
    }

    #[test]
    fn only_no_proxy_makes_a_connection_direct() {
        let unrelated = [("https_proxy", ""), ("REQUEST_METHOD", "GET"), ("HTTPS_PROXY", "proxy")];
        assert!(proxy_for("a", &unrelated).unwrap().is_some());

        for (host, exceptions) in
            [("10.0.0.1", "10.0.0.0/8"), ("fd00::1", "*"), ("a.example.org", "b, example.org")]
        {
            assert_eq!(
                proxy_for(host, &[("all_proxy", "socks5://proxy"), ("no_proxy", exceptions)]),
                Ok(None)
            );
        }
    }
}
