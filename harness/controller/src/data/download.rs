//! Downloads a file from a slow and unreliable server: it resumes after a reset or a stall, and in a later run.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use common::proxy::{EXCEPTIONS, HTTP, HTTPS, first_set};
use schema::exit::Usage;
use ureq::http::{Response, StatusCode, Uri, header};
use ureq::{Agent, Body, Proxy};

/// Maximum size of a downloaded archive, in bytes. The official one is 170 MB.
const MAX_ARCHIVE_BYTES: u64 = 512 * 1024 * 1024;
const CHUNK_BYTES: usize = 64 * 1024;
/// How many requests in a row may fail without bringing a new byte.
const MAX_FAILURES: u32 = 10;
/// The same while there is no byte at all, which usually means that this machine is offline.
const MAX_FIRST_FAILURES: u32 = 3;
/// The pause between requests doubles at most this often.
const MAX_DOUBLINGS: u32 = 5;

/// An archive to download.
#[derive(Debug, Clone)]
pub struct Download {
    pub url: String,
    /// The expected SHA-256 of the archive, as 64 hexadecimal digits.
    pub sha256: String,
    pub max_bytes: u64,
    /// How long the server may be silent before the request is made again.
    pub stall_timeout: Duration,
    /// The pause after a failed request. It doubles while requests keep failing.
    pub first_pause: Duration,
}

/// What happens during a download.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The server has begun to send the file from `from_bytes` on.
    Started { from_bytes: u64, total_bytes: Option<u64> },
    /// This much of the file is on disk.
    Received { bytes: u64 },
    /// A request has failed, and the next one follows after `pause`.
    Retrying { cause: String, pause: Duration },
}

/// Why a request has not completed the file.
enum Failure {
    /// Another request may succeed.
    Passing(String),
    Lasting(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Lasting(error)
    }
}

impl Download {
    /// Returns the download of `url` with the usual limits.
    #[must_use]
    pub fn new(url: String, sha256: String) -> Self {
        Self {
            url,
            sha256,
            max_bytes: MAX_ARCHIVE_BYTES,
            stall_timeout: Duration::from_secs(30),
            first_pause: Duration::from_secs(1),
        }
    }

    /// Checks the options and the proxy variables, and returns the HTTP client.
    pub(super) fn agent(&self) -> Result<Agent, Usage> {
        let is_http = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
        let Some(url) = self.url.parse().ok().filter(is_http) else {
            let remedy = "use for example the default";
            return Err(Usage::option("--url", &self.url, "not an http or https address", remedy));
        };
        if self.sha256.len() != 64 || !self.sha256.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Usage::option(
                "--sha256",
                &self.sha256,
                "not a SHA-256",
                "use 64 hexadecimal digits",
            ));
        }

        let timeout = Some(self.stall_timeout);
        let config = Agent::config_builder()
            .proxy(proxy_for(&url, std::env::var_os)?)
            .http_status_as_error(false)
            .timeout_resolve(timeout)
            .timeout_connect(timeout)
            .timeout_per_write(timeout)
            .timeout_per_read(timeout);
        Ok(config.build().new_agent())
    }

    /// Appends to `file` what it lacks of the archive. It must be open for appending.
    pub(super) fn complete(
        &self,
        agent: &Agent,
        file: &File,
        progress: &mut dyn FnMut(Progress),
    ) -> anyhow::Result<()> {
        let mut most_bytes = size(file)?;
        let mut failures = 0;
        loop {
            let cause = match self.request_rest(agent, file, progress) {
                Ok(()) => return Ok(()),
                Err(Failure::Lasting(error)) => return Err(error),
                Err(Failure::Passing(cause)) => cause,
            };

            // A server that cannot resume sends the same bytes again, which is no progress.
            let bytes = size(file)?;
            failures = if bytes > most_bytes { 1 } else { failures + 1 };
            most_bytes = most_bytes.max(bytes);
            if failures >= if most_bytes == 0 { MAX_FIRST_FAILURES } else { MAX_FAILURES } {
                return Err(anyhow!("{cause}, in {failures} attempts"));
            }

            let pause = self.first_pause * (1 << (failures - 1).min(MAX_DOUBLINGS));
            progress(Progress::Retrying { cause, pause });
            std::thread::sleep(pause);
        }
    }

    fn request_rest(
        &self,
        agent: &Agent,
        file: &File,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<(), Failure> {
        let kept_bytes = size(file)?;
        let mut request = agent.get(&self.url);
        if kept_bytes > 0 {
            request = request.header(header::RANGE, format!("bytes={kept_bytes}-"));
        }
        let response = request.call().map_err(|error| self.failure(error))?;

        let (from_bytes, total_bytes) = match response.status() {
            StatusCode::OK => (0, response.body().content_length()),
            StatusCode::PARTIAL_CONTENT => content_range(&response)
                .filter(|(from_bytes, _)| *from_bytes <= kept_bytes)
                .context("the server has sent another part than was asked for")?,
            // Nothing is missing. The checksum shows whether that is true.
            StatusCode::RANGE_NOT_SATISFIABLE if kept_bytes > 0 => return Ok(()),
            status => return Err(refusal(status)),
        };
        self.check_size(file, total_bytes.unwrap_or(0))?;
        file.set_len(from_bytes).context("cannot save it")?;

        progress(Progress::Started { from_bytes, total_bytes });
        let bytes = self.append(response.into_body(), file, progress)?;
        match total_bytes {
            Some(total) if bytes < total => Err(Failure::Passing("the server has sent only a part".into())),
            _ => Ok(()),
        }
    }

    /// Appends `body` to `file`, and returns the file's new size.
    fn append(
        &self,
        body: Body,
        mut file: &File,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<u64, Failure> {
        let mut body = body.into_reader();
        let mut bytes = size(file)?;
        let mut chunk = vec![0; CHUNK_BYTES];
        while let read @ 1.. = body.read(&mut chunk).map_err(|error| self.failure(error.into()))? {
            bytes += read as u64;
            self.check_size(file, bytes)?;
            file.write_all(&chunk[..read]).context("cannot save it")?;
            progress(Progress::Received { bytes });
        }
        Ok(bytes)
    }

    fn check_size(&self, file: &File, bytes: u64) -> anyhow::Result<()> {
        if bytes <= self.max_bytes {
            return Ok(());
        }
        // What has arrived of such a file is of no use to a later run.
        file.set_len(0).context("cannot save it")?;
        Err(anyhow!("it is larger than the limit of {} bytes", self.max_bytes))
    }

    fn failure(&self, error: ureq::Error) -> Failure {
        Failure::Passing(match error {
            ureq::Error::Timeout(_) => format!("the server was silent for {:?}", self.stall_timeout),
            ureq::Error::Io(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the server has closed the connection".into()
            }
            ureq::Error::Io(error) => error.to_string(),
            error => error.to_string(),
        })
    }
}

fn size(file: &File) -> anyhow::Result<u64> {
    Ok(file.metadata().context("cannot save it")?.len())
}

fn refusal(status: StatusCode) -> Failure {
    let cause = format!("the server has answered {status}");
    let is_busy = matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
    if is_busy || status.is_server_error() { Failure::Passing(cause) } else { anyhow!(cause).into() }
}

/// Returns the first byte of a partial response, and the size of the whole file if the server knows it.
fn content_range(response: &Response<Body>) -> Option<(u64, Option<u64>)> {
    let range = response.headers().get(header::CONTENT_RANGE)?.to_str().ok()?;
    let (first, rest) = range.strip_prefix("bytes ")?.split_once('-')?;
    let (_, total) = rest.split_once('/')?;
    Some((first.parse().ok()?, total.parse().ok()))
}

/// Returns the proxy for `url`. The library's own choice would prefer `ALL_PROXY` and upper case.
fn proxy_for(url: &Uri, variable: impl Fn(&'static str) -> Option<OsString>) -> Result<Option<Proxy>, Usage> {
    let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
    if host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        return Ok(None);
    }

    let names = if url.scheme_str() == Some("https") { [&HTTPS[..], &HTTP] } else { [&HTTP[..], &HTTPS] };
    let Some((name, value)) = first_set(&names.concat(), &variable) else { return Ok(None) };
    // The value may have a password, so it is not quoted.
    let invalid = |_| Usage(format!("{name} is not the URL of a proxy; write http://HOST:PORT, or unset it"));
    let given = Proxy::new(&value.to_string_lossy()).map_err(invalid)?;

    let mut proxy = Proxy::builder(given.protocol()).host(given.host()).port(given.port());
    if let Some(user) = given.username() {
        proxy = proxy.username(user).password(given.password().unwrap_or_default());
    }
    let (_, exceptions) = first_set(&EXCEPTIONS, &variable).unwrap_or_default();
    for exception in exceptions.to_string_lossy().split(',') {
        proxy = proxy.no_proxy(exception.trim());
    }
    proxy.build().map(Some).map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_of_the_scheme_in_lower_case_wins() {
        let url = Uri::from_static("https://192.0.2.1/a");
        let chosen = |variables: &[(&str, &str)]| {
            let value =
                |wanted| variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.into());
            proxy_for(&url, value).unwrap().filter(|proxy| !proxy.is_no_proxy(&url))
        };

        let all =
            [("ALL_PROXY", "all:1"), ("HTTPS_PROXY", "upper:1"), ("https_proxy", "http://me:%40@lower:2")];
        let proxy = chosen(&all).unwrap();
        assert_eq!((proxy.host(), proxy.port(), proxy.password()), ("lower", 2, Some("@")));
        assert!(chosen(&[("https_proxy", "lower:2"), ("NO_PROXY", "a"), ("no_proxy", "a, *")]).is_none());
    }
}
