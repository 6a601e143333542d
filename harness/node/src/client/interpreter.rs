//! A Python process that runs `host.py`, and with it the user's file.
//!
//! The process has a socket as its standard input. A request and its reply are each a line of JSON, followed by as
//! many `bytes` of parameters as that line says. Whatever the user's code prints goes to standard error.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

use bytes::Bytes;
use common::child::tie_to_parent;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, setpriority_process};
use serde::de::DeserializeOwned;
use serde_json::Value;
use workloads::federated::LearnerError;

const HOST: &str = include_str!("host.py");
/// With these defaults, a result depends neither on the order of a set nor on the number of cores.
const DEFAULT_ENVIRONMENT: [(&str, &str); 2] = [("PYTHONHASHSEED", "0"), ("OMP_NUM_THREADS", "1")];
const LOWEST_PRIORITY: i32 = 19;

/// A running Python. It is killed when it is dropped, or when the thread that has started it ends.
#[derive(Debug)]
pub struct Interpreter(Mutex<Process>);

#[derive(Debug)]
struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
}

impl Interpreter {
    /// Starts the program `python`, without waiting for it.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    pub fn start(python: &Path) -> io::Result<Self> {
        let (socket, far_end) = UnixStream::pair()?;
        let mut command = Command::new(python);
        command.args(["-uBc", HOST]).stdin(OwnedFd::from(far_end)).stdout(io::stderr());
        command.envs(DEFAULT_ENVIRONMENT.into_iter().filter(|(name, _)| std::env::var_os(name).is_none()));
        tie_to_parent(&mut command, Signal::KILL);

        Ok(Self(Mutex::new(Process { child: command.spawn()?, socket: BufReader::new(socket) })))
    }

    /// Keeps training from delaying heartbeats, as the thread of the other engines does.
    pub(crate) fn lower_priority(&self) -> io::Result<()> {
        Ok(setpriority_process(Some(Pid::from_child(&self.0.lock().child)), LOWEST_PRIORITY)?)
    }

    /// Sends `request`, and blocks until the reply has arrived.
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        request: Value,
        parameters: &[u8],
    ) -> Result<(T, Bytes), LearnerError> {
        let mut process = self.0.lock();
        // If Python has exited, it may have said why.
        let _ = process.send(request, parameters);
        let Ok((reply, parameters)) = process.receive() else {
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
    fn send(&mut self, mut request: Value, parameters: &[u8]) -> io::Result<()> {
        request["bytes"] = parameters.len().into();
        let socket = self.socket.get_mut();
        socket.write_all(format!("{request}\n").as_bytes())?;
        socket.write_all(parameters)
    }

    fn receive(&mut self) -> io::Result<(Value, Bytes)> {
        let mut line = String::new();
        self.socket.read_line(&mut line)?;
        let reply: Value = serde_json::from_str(&line)?;

        let mut parameters = vec![0; reply["bytes"].as_u64().unwrap_or(0) as usize];
        self.socket.read_exact(&mut parameters)?;
        Ok((reply, parameters.into()))
    }

    /// A process that is exiting already keeps its own status.
    fn end(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        self.child.wait()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.end();
    }
}
