//! A Python process that runs `host.py`, and with it the user's file.
//!
//! The process has a socket as its standard input. A request and its reply are each a line of JSON, followed by as
//! many `bytes` of parameters as that line says. Whatever the user's code prints goes to standard error.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::federated::learner::LearnerError;
use crate::federated::trainer::lower_priority;

const HOST: &str = include_str!("host.py");

/// A running Python. It is killed when it is dropped.
#[derive(Debug)]
pub struct Interpreter {
    /// The name of the user's file, which tracebacks show and beside which its modules are found.
    file: String,
    pub(super) source: String,
    process: Mutex<Process>,
    /// The initial parameters, with the number of partitions and the seed that they are for.
    initial: Mutex<Option<(usize, u64, Bytes)>>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
}

impl Interpreter {
    /// Starts the interpreter `command` for the user's `file`, whose text is `source`. A real node's Python
    /// `yields` the processor to everything else, like the thread of the other engines.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn start(mut command: Command, file: &Path, source: String, yields: bool) -> io::Result<Self> {
        let (socket, far_end) = UnixStream::pair()?;
        command.args(["-uBc", HOST]).stdin(OwnedFd::from(far_end)).stdout(io::stderr());
        // With these defaults, a result depends neither on the order of a set nor on the number of cores.
        for (name, value) in [("PYTHONHASHSEED", "0"), ("OMP_NUM_THREADS", "1")] {
            command.env(name, std::env::var_os(name).unwrap_or_else(|| value.into()));
        }

        if yields {
            // SAFETY: between fork and exec only async-signal-safe calls are allowed. setpriority is a plain system
            // call.
            unsafe { command.pre_exec(lower_priority) };
        }

        let process = Mutex::new(Process { child: command.spawn()?, socket: BufReader::new(socket) });
        Ok(Self { file: file.display().to_string(), source, process, initial: Mutex::default() })
    }

    /// Begins a job, unless it is the current one, and returns its initial parameters. Precedes all other calls.
    pub(super) fn initial(&self, partitions: usize, seed: u64) -> Result<Bytes, LearnerError> {
        let mut initial = self.initial.lock();
        if let Some((.., known)) = initial.as_ref().filter(|it| (it.0, it.1) == (partitions, seed)) {
            return Ok(known.clone());
        }

        let Self { file, source, .. } = self;
        let request =
            json!({"call": "begin", "file": file, "source": source, "partitions": partitions, "seed": seed});
        let (_, parameters) = self.call::<Value>(&request, &[])?;
        *initial = Some((partitions, seed, parameters.clone()));
        Ok(parameters)
    }

    /// Sends `request`, and blocks until the reply has arrived.
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        request: &Value,
        parameters: &[u8],
    ) -> Result<(T, Bytes), LearnerError> {
        let mut process = self.process.lock();
        let Ok((reply, parameters)) = process.exchange(request.clone(), parameters) else {
            let status = process.end().map_err(LearnerError::of)?;
            return Err(LearnerError(format!("Python has exited without an exception ({status})")));
        };

        if let Some(error) = reply["error"].as_str() {
            return Err(LearnerError(error.into()));
        }
        Ok((serde_json::from_value(reply).map_err(LearnerError::of)?, parameters))
    }
}

impl Process {
    fn exchange(&mut self, mut request: Value, parameters: &[u8]) -> io::Result<(Value, Bytes)> {
        request["bytes"] = parameters.len().into();
        let socket = self.socket.get_mut();
        // If Python has exited, it may have said why.
        let _ =
            socket.write_all(format!("{request}\n").as_bytes()).and_then(|()| socket.write_all(parameters));

        let mut line = String::new();
        self.socket.read_line(&mut line)?;
        let reply: Value = serde_json::from_str(&line)?;
        let mut parameters = vec![0; reply["bytes"].as_u64().unwrap_or(0) as usize];
        self.socket.read_exact(&mut parameters)?;
        Ok((reply, parameters.into()))
    }

    /// A process that is exiting already keeps its own status.
    fn end(&mut self) -> io::Result<std::process::ExitStatus> {
        self.child.kill()?;
        self.child.wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.end();
    }
}
