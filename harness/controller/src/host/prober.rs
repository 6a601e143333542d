//! The controller's end of `harness probe` on a host.

use std::process::Stdio;
use std::time::Duration;

use node::control::codec::LineReader;
use schema::inventory::Host;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::host::probe::{Answer, Question};
use crate::host::reach::{Problem, Reach};

/// Timeout for an answer. The first one includes the login.
const TIMEOUT: Duration = Duration::from_secs(40);
/// How long `harness probe` may take to exit after the checks.
const END_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of stderr bytes kept per host.
const MAX_ERROR_BYTES: u64 = 64 * 1024;

pub(super) struct Prober {
    child: Child,
    answers: Option<LineReader<BufReader<ChildStdout>>>,
}

impl Prober {
    pub(super) fn start(host: &Host, reach: &Reach) -> Result<Self, Problem> {
        let words = reach.command(host, &["probe"]);
        let (program, arguments) = words.split_first().unwrap_or((&host.program, &[]));
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.kill_on_drop(true);

        let mut child = command.spawn().map_err(|error| reach.missing(program, &error))?;
        let answers = child.stdout.take().map(|stdout| LineReader::new(BufReader::new(stdout)));
        Ok(Self { child, answers })
    }

    /// Returns `None` if the probe has ended or does not answer in time.
    pub(super) async fn ask(&mut self, question: &Question) -> Option<Answer> {
        let exchange = async {
            let line = serde_json::to_string(question).ok()? + "\n";
            self.child.stdin.as_mut()?.write_all(line.as_bytes()).await.ok()?;
            self.answers.as_mut()?.next().await.ok()?
        };
        let answer = timeout(TIMEOUT, exchange).await;
        if answer.is_err() {
            let _ = self.child.start_kill();
        }
        answer.ok()?
    }

    /// Closes the probe's stdin, and waits for it to exit. Killing the local launcher instead could leave the probe running
    /// on the host.
    pub(super) async fn end(mut self) {
        let _ = timeout(END_TIMEOUT, self.child.wait()).await;
    }

    /// Tells from its exit code and stderr why the probe has not answered.
    pub(super) async fn diagnosis(mut self, host: &Host, reach: &Reach) -> Problem {
        drop(self.child.stdin.take());
        drop(self.answers.take());
        let exit = async {
            let mut error_output = String::new();
            if let Some(stderr) = self.child.stderr.take() {
                let _ = stderr.take(MAX_ERROR_BYTES).read_to_string(&mut error_output).await;
            }
            (self.child.wait().await.ok().and_then(|status| status.code()), error_output)
        };
        let (code, error_output) = timeout(TIMEOUT, exit).await.unwrap_or_default();
        reach.diagnosis(host, code, &error_output)
    }
}
