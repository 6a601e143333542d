//! Loads a user's client (`--client`) on this machine. Its model's size is part of the plan, its test data scores
//! the models, and in a simulation it also trains.

use std::fmt::Display;

use common::flower::default_python;
use node::client::{Clients, Interpreter};
use schema::exit::Usage;
use schema::plan::{PlacementKind, Plan};
use workloads::federated::{Client, Evaluator as _};

/// The file travels to the nodes in one line of the control protocol.
const MAX_SOURCE_BYTES: usize = 100_000;

/// What decides which clients a job has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSpec {
    pub client: Client,
    pub placement: PlacementKind,
    /// The number of nodes, including those that join later.
    pub partitions: usize,
    pub seed: u64,
}

impl ClientSpec {
    /// Starts Python, and runs the client's file in it. Blocks meanwhile.
    ///
    /// # Errors
    /// If the file cannot be read, Python cannot be started, or the user's code fails.
    pub fn load(&self) -> Result<Clients, Usage> {
        let source = self.read_source()?;

        // The Python of remote hosts need not exist here.
        let python = self.client.python.clone().filter(|path| !self.placement.is_remote() || path.exists());
        let python = python.unwrap_or_else(default_python);
        let interpreter = Interpreter::start(&python).map_err(|error| {
            Usage::option("--python", python.display(), error, "name a Python that has NumPy")
        })?;

        let clients = Clients::load(interpreter, &self.client, &source, self.partitions, self.seed);
        clients.map_err(|error| failure(&self.client, &error))
    }

    fn read_source(&self) -> Result<String, Usage> {
        let file = &self.client.file;
        let refuse =
            |problem: &dyn Display, remedy| Usage::option("--client", file.display(), problem, remedy);
        let source =
            common::text::read(file).map_err(|error| refuse(&error, "name a Python file in UTF-8"))?;
        if source.len() > MAX_SOURCE_BYTES {
            let problem = format!("it has more than {MAX_SOURCE_BYTES} bytes");
            return Err(refuse(&problem, "move some of it into a module, and import that"));
        }
        Ok(source)
    }
}

/// Returns the clients of `plan`, if its job has any. `loaded` are these clients, if planning has loaded them.
///
/// # Errors
/// If they cannot be loaded, do not fit the plan, or cannot evaluate a model.
pub fn prepare(plan: &Plan, loaded: Option<Clients>) -> Result<Option<Clients>, Usage> {
    let Some((job, client)) = plan.job().and_then(|job| Some((job, job.client.as_ref()?))) else {
        return Ok(None);
    };
    let spec = ClientSpec {
        client: client.clone(),
        placement: plan.placement,
        partitions: plan.devices().len(),
        seed: job.seed,
    };
    let mut clients = loaded.map_or_else(|| spec.load(), Ok)?;
    clients.check_size(job).map_err(|error| failure(client, &error))?;

    // With real nodes, a mistake in `evaluate` would otherwise show only after the whole job.
    if plan.placement != PlacementKind::Simulated {
        clients.evaluate(&clients.initial()).map_err(|error| failure(client, &error))?;
    }
    Ok(Some(clients))
}

fn failure(client: &Client, error: &dyn Display) -> Usage {
    Usage(format!("--client {}: {error}", client.file.display()))
}
