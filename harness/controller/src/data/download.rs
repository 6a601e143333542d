//! Downloads a file from a slow and unreliable server: it resumes after a reset or a stall, and in a later run.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use schema::exit::Usage;
use ureq::http::{Response, StatusCode, Uri, header};
use ureq::tls::TlsConfig;
use ureq::{Agent, Body};

use super::proxy;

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
    /// The server has sent the file up to here.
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
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(transport::identity::provider());
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .proxy(proxy::for_url(&url, std::env::var_os)?)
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
        let mut failures = 0;
        loop {
            let kept_bytes = size(file)?;
            let cause = match self.request_rest(agent, file, progress) {
                Ok(()) => return Ok(()),
                Err(Failure::Lasting(error)) => return Err(error),
                Err(Failure::Passing(cause)) => cause,
            };

            let bytes = size(file)?;
            failures = if bytes > kept_bytes { 1 } else { failures + 1 };
            let max_failures = if bytes == 0 { MAX_FIRST_FAILURES } else { MAX_FAILURES };
            if failures >= max_failures {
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
        if total_bytes.is_some_and(|total| total > self.max_bytes) {
            return Err(self.too_large());
        }

        progress(Progress::Started { from_bytes, total_bytes });
        let bytes = self.append(response.into_body(), from_bytes, file, progress)?;
        if bytes < kept_bytes {
            // The login page of a network, for example.
            Err(Failure::Passing("the server has sent another, shorter file".into()))
        } else if total_bytes.is_some_and(|total| bytes < total) {
            Err(Failure::Passing("the server has sent only a part".into()))
        } else {
            Ok(())
        }
    }

    /// Appends to `file` what it lacks of `body`, which starts at `from_bytes`. Returns where `body` ends.
    fn append(
        &self,
        body: Body,
        from_bytes: u64,
        mut file: &File,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<u64, Failure> {
        let kept_bytes = size(file)?;
        let mut body = body.into_reader();
        let mut bytes = from_bytes;
        let mut chunk = vec![0; CHUNK_BYTES];
        while let read @ 1.. = body.read(&mut chunk).map_err(|error| self.failure(error.into()))? {
            // A server that cannot resume sends the kept bytes again.
            let repeated = kept_bytes.saturating_sub(bytes).min(read as u64) as usize;
            bytes += read as u64;
            if bytes > self.max_bytes {
                // What has arrived of such a file is of no use to a later run.
                file.set_len(0).context("cannot save it")?;
                return Err(self.too_large());
            }

            file.write_all(&chunk[repeated..read]).context("cannot save it")?;
            progress(Progress::Received { bytes });
        }
        Ok(bytes)
    }

    fn too_large(&self) -> Failure {
        Failure::Lasting(anyhow!("it is larger than the limit of {} bytes", self.max_bytes))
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
    if is_busy || status.is_server_error() {
        Failure::Passing(cause)
    } else {
        Failure::Lasting(anyhow!(cause))
    }
}

/// Returns the first byte of a partial response, and the size of the whole file if the server knows it.
fn content_range(response: &Response<Body>) -> Option<(u64, Option<u64>)> {
    let range = response.headers().get(header::CONTENT_RANGE)?.to_str().ok()?;
    let (first, rest) = range.strip_prefix("bytes ")?.split_once('-')?;
    let (_, total) = rest.split_once('/')?;
    Some((first.parse().ok()?, total.parse().ok()))
}
