//! Chooses the proxy of a download. The HTTP library's own choice would prefer `ALL_PROXY` and upper case.

use std::ffi::OsString;
use std::net::IpAddr;

use common::proxy::{EXCEPTIONS, HTTP, HTTPS, first_set};
use schema::exit::Usage;
use ureq::http::Uri;
use ureq::{Proxy, ProxyProtocol};

/// Returns the proxy for `url`. `variable` reads the environment.
pub(super) fn for_url(
    url: &Uri,
    variable: impl Fn(&'static str) -> Option<OsString>,
) -> Result<Option<Proxy>, Usage> {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase();
    let (_, exceptions) = first_set(&EXCEPTIONS, &variable).unwrap_or_default();
    if is_local(&host) || exceptions.to_string_lossy().split(',').any(|entry| covers(entry, &host)) {
        return Ok(None);
    }

    let names = if url.scheme_str() == Some("https") { [&HTTPS[..], &HTTP] } else { [&HTTP[..], &HTTPS] };
    let Some((name, value)) = first_set(&names.concat(), &variable) else { return Ok(None) };
    match Proxy::new(&value.to_string_lossy()) {
        Ok(proxy) if matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https) => {
            Ok(Some(proxy))
        }
        // The value may have a password, so it is not quoted.
        _ => {
            Err(Usage(format!("{name} is not the URL of an HTTP proxy; write http://HOST:PORT, or unset it")))
        }
    }
}

fn is_local(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns whether an entry of `no_proxy` names `host`, its domain, or all hosts.
fn covers(entry: &str, host: &str) -> bool {
    let entry = entry.trim().to_ascii_lowercase();
    let domain = entry.trim_start_matches(['*', '.']);
    entry == "*" || host == domain || host.ends_with(&format!(".{domain}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the host of the proxy for `url`.
    fn chosen(url: &'static str, variables: &[(&str, &str)]) -> Result<Option<String>, Usage> {
        let value =
            |wanted| variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.into());
        Ok(for_url(&Uri::from_static(url), value)?.map(|proxy| proxy.host().into()))
    }

    #[test]
    fn the_proxy_of_the_scheme_in_lower_case_wins() {
        let all = [("ALL_PROXY", "all:1"), ("HTTPS_PROXY", "upper:1"), ("https_proxy", "http://lower:2")];
        assert_eq!(chosen("https://a.example", &all), Ok(Some("lower".into())));
    }

    #[test]
    fn no_proxy_covers_hosts_domains_and_addresses() {
        for (url, exceptions, is_direct) in [
            ("https://192.0.2.1", "a, *", true),
            ("https://192.0.2.1", "192.0.2.1", true),
            ("https://www.a.example", "A.example", true),
            ("https://www.a.example", "*.a.example", true),
            ("https://data.example", "a.example,", false),
        ] {
            let proxy =
                chosen(url, &[("https_proxy", "proxy:1"), ("NO_PROXY", "b"), ("no_proxy", exceptions)]);
            assert_eq!(proxy.unwrap().is_none(), is_direct, "{url}, {exceptions}");
        }
    }

    #[test]
    fn a_socks_proxy_is_refused_only_if_it_would_be_used() {
        let socks = ("all_proxy", "socks5://me:secret@proxy:1080");
        let Usage(error) = chosen("https://a.example", &[socks]).unwrap_err();
        assert!(error.starts_with("all_proxy is not") && !error.contains("secret"), "{error}");
        assert_eq!(chosen("https://a.example", &[socks, ("no_proxy", "*")]), Ok(None));
    }
}
