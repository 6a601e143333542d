//! Starts the Python process of a ServerApp or ClientApp, and exchanges messages with it over a socket.
//!
//! Each frame on the socket is a line of JSON, `[message, [[path, size], ...]]`, followed by the bytes of the
//! listed files. A large file for Python is [lent](super::lender) instead, as `[path, size, loan]`.
//!
//! The socket is passed as the process's standard input, so no other program can connect to it.
//! The Python process exits when the socket is closed.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::TryStreamExt as _;
use replication::blobs::{Blobs, PinnedBlob};
use replication::checkpoint::FileEntry;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::app::{App, Environment};
use super::config::RunConfig;
use super::lender::Lender;
use super::output::Output;
use super::protocol::{Bundle, FromPython, ToPython, VERSION};
use crate::BadInput;

/// Maximum size of the JSON line of a frame. One line can contain the headers of all messages of a broadcast.
const MAX_LINE_BYTES: u64 = 256 << 20;
const READ_BUFFER_BYTES: usize = 256 * 1024;
/// How long a process that has closed its socket may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The exit code of [`BOOTSTRAP`] if the packages are missing.
const NOT_INSTALLED: i32 = 86;
/// The Python code that every process begins with. It removes the working directory from `sys.path`, and exits with
/// `NOT_INSTALLED` instead of a traceback if a required package is missing.
const BOOTSTRAP: &str = "\
import sys
sys.path[:] = filter(None, sys.path)
from importlib.util import find_spec
if not all(map(find_spec, ('checkpoint_store', 'flwr'))): sys.exit(86)";
const LACKS_PACKAGES: &str = "it lacks checkpoint_store or flwr";

/// Returns the Python code that runs a module of the runtime.
fn entry_point(module: &str) -> String {
    format!("{BOOTSTRAP}\nfrom checkpoint_store.flower.{module} import main\nmain()")
}

fn unusable(python: &Path, problem: &dyn Display) -> BadInput {
    let remedy = "install the package checkpoint-store[flower] there, or name another one";
    BadInput(format!("--python {}: {problem}; {remedy}", python.display()))
}

/// Asks the Flower in `python` what it packs of the app in `dir`. Blocks.
pub(super) fn bundle(python: &Path, dir: &Path) -> anyhow::Result<Bundle> {
    let mut command = std::process::Command::new(python);
    command.args(["-c", &entry_point("bundle")]).arg(dir).env("FLWR_TELEMETRY_ENABLED", "0");
    let output = command.output().map_err(|error| unusable(python, &error))?;

    ensure!(output.status.code() != Some(NOT_INSTALLED), unusable(python, &LACKS_PACKAGES));
    ensure!(
        output.status.success(),
        "`flwr build` cannot pack it ({}): {}",
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );

    // A start-up script of the interpreter may have printed something first.
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(serde_json::from_str(text.lines().last().unwrap_or_default())
        .map_err(|error| unusable(python, &error))?)
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Role {
    Server,
    Client,
    /// Imports only the runtime.
    Check,
}

impl Role {
    /// Returns the size from which a file is lent. A ServerApp holds the replies of all machines, and a ClientApp
    /// only one message.
    pub(super) fn min_lent_bytes(self) -> u64 {
        match self {
            Self::Server => 256 * 1024,
            Self::Client | Self::Check => 16 << 20,
        }
    }
}

/// The process group of a Python process and its descendants. Dropping this value kills them all.
#[derive(Debug)]
pub(super) struct Group {
    child: Child,
    id: Option<Pid>,
}

impl Drop for Group {
    fn drop(&mut self) {
        // Ignore the error that occurs if all processes of the group have already exited.
        self.id.inspect(|id| _ = kill_process_group(*id, Signal::KILL));
    }
}

impl Group {
    /// Waits briefly for the exit status, for example "signal: 11 (SIGSEGV)". Returns `None` if the process
    /// is still running.
    pub(super) async fn exit(&mut self) -> Option<std::process::ExitStatus> {
        timeout(EXIT_TIMEOUT, self.child.wait()).await.ok()?.ok()
    }
}

#[derive(Debug)]
pub(super) struct Process {
    pub(super) group: Group,
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    pub(super) output: Output,
    /// Which of the app's dependencies this machine does not meet.
    pub(super) warning: Option<String>,
}

impl Process {
    /// Like [`start`](Self::start), but refuses code that has changed since the app was read.
    pub(super) async fn restart(app: &App, role: Role) -> Result<Self, BadInput> {
        let process = Self::start(app, role).await?;
        let changed = || BadInput("the app's code has changed since this machine started; restart it".into());
        app.has_same_code().await.then_some(process).ok_or_else(changed)
    }

    /// Starts Python, and waits until it has imported the app.
    pub(super) async fn start(app: &App, role: Role) -> Result<Self, BadInput> {
        let dir = std::path::absolute(&app.dir).unwrap_or_else(|_| app.dir.clone());
        let arguments = [dir.into(), app.job().to_string().into()];
        Self::launch(&app.environment, role, &arguments, &app.options.overrides).await
    }

    /// `app` is the app's folder and its job.
    async fn launch(
        environment: &Environment,
        role: Role,
        app: &[OsString],
        overrides: &RunConfig,
    ) -> Result<Self, BadInput> {
        let refuse = |problem: &dyn Display| unusable(&environment.python, problem);

        let (mut group, socket, output) = spawn(environment, role, app).map_err(|error| refuse(&error))?;
        let lender = Lender::bind()
            .map_err(|error| BadInput(format!("cannot open a Unix socket for Python: {error}")))?;
        let (reader, mut writer) = socket.into_split();
        // If Python has exited, the read below finds out why.
        let _ = writer.write_all(config_frame(environment, overrides, &lender).as_bytes()).await;

        let mut reader = Reader(BufReader::with_capacity(READ_BUFFER_BYTES, reader));
        let first = reader.read(&Blobs::default()).await;
        output.catch_up().await;

        match first {
            Ok((FromPython::Ready { protocol: VERSION, warning }, _)) => {
                Ok(Self { group, reader, writer: Writer { socket: writer, lender, role }, output, warning })
            }
            Ok((FromPython::Failed { reason, details, .. }, _)) => {
                Err(BadInput(format!("{reason}\n{details}").trim_end().into()))
            }
            Err(error) if is_closed(&error) => Err(match group.exit().await {
                Some(status) if status.code() != Some(NOT_INSTALLED) => BadInput(format!(
                    "Python exited while importing the app ({status}); any output is in this machine's log"
                )),
                _ => refuse(&LACKS_PACKAGES),
            }),
            _ => Err(refuse(&"its checkpoint_store version differs from that of this program")),
        }
    }
}

impl Environment {
    /// Checks that the interpreter has the runtime's packages, and that the node config is valid.
    pub(super) async fn checked(self) -> Result<Self, BadInput> {
        Process::launch(&self, Role::Check, &[], &RunConfig::default()).await.map(|_| self)
    }
}

/// Returns the first frame. The configs may hold secrets, and every user can read a process's arguments.
fn config_frame(environment: &Environment, overrides: &RunConfig, lender: &Lender) -> String {
    let configs = serde_json::json!({
        "overrides": overrides.to_json(),
        "node_config": environment.node_config,
        "lender": lender.address,
    });
    format!("[{configs},[]]\n")
}

/// Whether an environment variable names a proxy with credentials. They are the site's, and the app may be
/// somebody else's code. The value is not parsed, because a password may have any character.
fn has_proxy_password(name: &OsStr, value: &OsStr) -> bool {
    name.as_encoded_bytes().to_ascii_lowercase().ends_with(b"_proxy")
        && value.as_encoded_bytes().contains(&b'@')
}

fn spawn(environment: &Environment, role: Role, app: &[OsString]) -> io::Result<(Group, UnixStream, Output)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;

    let mut command = Command::new(&environment.python);
    // Python's output goes to standard error: under `harness run`, this node's standard output carries messages
    // to the controller.
    let (output, pipe) = Output::new()?;
    match role {
        Role::Server => command.stdout(pipe.try_clone()?).stderr(pipe),
        Role::Client | Role::Check => command.stdout(io::stderr()),
    };

    let role = match role {
        Role::Server => "server",
        Role::Client => "client",
        Role::Check => "check",
    };
    command
        .args(["-u", "-c", &entry_point("main"), role])
        .arg(std::path::absolute(&environment.state_dir)?)
        .args(app);
    if let Some(dir) = &environment.work_dir {
        command.arg("--work-dir").arg(dir);
    }
    command.env("FLWR_TELEMETRY_ENABLED", "0");
    for (name, _) in std::env::vars_os().filter(|(name, value)| has_proxy_password(name, value)) {
        command.env_remove(name);
    }

    let child = command.stdin(OwnedFd::from(theirs)).process_group(0).spawn()?;
    let id = child.id().and_then(|id| Pid::from_raw(id as i32));
    Ok((Group { child, id }, UnixStream::from_std(ours)?, output))
}

/// Whether `error` says that the process has closed its socket, as opposed to a failure of the chunk store.
pub(super) fn is_closed(error: &anyhow::Error) -> bool {
    error.chain().next().is_some_and(|first| first.is::<io::Error>())
}

/// Reads frames from a Python process. After an error or a cancelled read, the caller must drop the process.
#[derive(Debug)]
pub(super) struct Reader(BufReader<OwnedReadHalf>);

impl Reader {
    /// Reads the next message from Python. Any files that follow the message are stored in `blobs` as one
    /// folder.
    pub(super) async fn read(&mut self, blobs: &Blobs) -> anyhow::Result<(FromPython, Option<PinnedBlob>)> {
        let mut line = Vec::new();
        (&mut self.0).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
        ensure!(
            (line.len() as u64) < MAX_LINE_BYTES,
            "the records of a message are too large; send arrays instead"
        );
        ensure!(line.ends_with(b"\n"), io::Error::from(io::ErrorKind::UnexpectedEof));

        let (message, files): (FromPython, Vec<(String, u64)>) =
            serde_json::from_slice(&line).context("Python sent a malformed message")?;
        if files.is_empty() {
            return Ok((message, None));
        }

        let mut upload = blobs.upload_folder();
        for (path, size) in files {
            upload.next_file(&path).await?;
            let mut file = (&mut self.0).take(size);
            while file.limit() > 0 {
                let bytes = file.fill_buf().await?;
                let length = bytes.len();
                ensure!(length > 0, io::Error::from(io::ErrorKind::UnexpectedEof));
                upload.write(bytes).await?;
                file.consume(length);
            }
        }
        Ok((message, Some(upload.finish().await?)))
    }
}

/// Writes frames to a Python process. After an error or a cancelled write, the caller must drop the process.
#[derive(Debug)]
pub(super) struct Writer {
    socket: OwnedWriteHalf,
    lender: Lender,
    role: Role,
}

impl Writer {
    /// Sends `message`, with the files of `folder`, which is in `blobs`.
    pub(super) async fn write(
        &mut self,
        message: &ToPython,
        folder: Option<&PinnedBlob>,
        blobs: &Blobs,
    ) -> anyhow::Result<()> {
        let mut listed = Vec::new();
        let mut attached = Vec::new();
        if let Some(folder) = folder {
            let mut range = 0..0;
            for FileEntry { path, bytes, .. } in folder.files().unwrap_or_default() {
                range = range.end..range.end + bytes;
                if *bytes >= self.role.min_lent_bytes()
                    && let Some(loan) =
                        self.lender.lend(folder, range.clone(), |bytes| blobs.has_room_for(bytes))
                {
                    listed.push(serde_json::json!([path, bytes, loan]));
                } else {
                    listed.push(serde_json::json!([path, bytes]));
                    attached.push(folder.read(range.clone()));
                }
            }
        }

        let mut line = serde_json::to_vec(&(message, listed))?;
        line.push(b'\n');
        self.socket.write_all(&line).await?;

        for file in attached {
            let mut chunks = pin!(file);
            while let Some(bytes) = chunks.try_next().await? {
                self.socket.write_all(&bytes).await?;
            }
        }
        Ok(())
    }
}
