//! Starts Python for a user's client (`--client`) on this machine.

use std::fmt::Display;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use common::child::tie_to_parent;
use common::flower::default_python;
use parking_lot::Mutex;
use rustix::process::Signal;
use workloads::federated::{Client, Interpreter};

use crate::exit::Usage;
use crate::plan::PlacementKind;

/// The file travels to the nodes in one line of the control protocol.
const MAX_SOURCE_BYTES: usize = 100_000;

/// Importing a library such as PyTorch takes seconds. So planning a run, all nodes of a simulation and the
/// evaluation share one interpreter.
static STARTED: Mutex<Vec<(Client, Arc<Interpreter>)>> = Mutex::new(Vec::new());

/// Returns this process's interpreter for `client`, and starts it on the first call.
///
/// # Errors
/// If the file cannot be read, or Python cannot be started.
pub fn interpreter(client: &Client, placement: PlacementKind) -> Result<Arc<Interpreter>, Usage> {
    let mut started = STARTED.lock();
    if let Some((_, interpreter)) = started.iter().find(|(other, _)| other == client) {
        return Ok(interpreter.clone());
    }

    let refuse =
        |problem: &dyn Display, remedy| Usage::option("--client", client.file.display(), problem, remedy);
    let source =
        common::text::read(&client.file).map_err(|error| refuse(&error, "name a Python file in UTF-8"))?;
    if source.len() > MAX_SOURCE_BYTES {
        let problem = format!("it has more than {MAX_SOURCE_BYTES} bytes");
        return Err(refuse(&problem, "move some of it into a module, and import that"));
    }

    // The path of Python on remote hosts need not exist here.
    let python = client.python.clone().filter(|python| !placement.is_remote() || python.exists());
    let python = python.unwrap_or_else(default_python);
    let interpreter = start(&python, client, source, false).map_err(|error| {
        Usage::option("--python", python.display(), error, "name a Python that has NumPy")
    })?;

    let interpreter = Arc::new(interpreter);
    started.push((client.clone(), interpreter.clone()));
    Ok(interpreter)
}

/// Starts an interpreter of its own for `client`, whose file has the text `source`. It dies with this thread.
///
/// # Errors
/// If `python` cannot be started.
pub fn start(python: &Path, client: &Client, source: String, yields: bool) -> io::Result<Interpreter> {
    let mut command = Command::new(python);
    tie_to_parent(&mut command, Signal::KILL);
    Interpreter::start(command, &client.file, source, yields)
}

/// Returns the error for a `client` whose code has failed before a run.
#[must_use]
pub fn refusal(client: &Client, error: &dyn Display) -> Usage {
    Usage(format!("--client {}: {error}", client.file.display()))
}
