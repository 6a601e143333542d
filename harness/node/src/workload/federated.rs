//! The node side of a federated job. A node trains, and aggregates when the store elects it.

use std::sync::{Arc, Once};

use anyhow::Context as _;
use bytes::Bytes;
use common::flower::default_python;
use replication::Blob;
use tokio::sync::mpsc;
use workloads::federated::{
    self, Client, Config, EngineKind, Event, Learner, LocalLearner, Participant, SizedLearner, TestSet, model,
};

use crate::client::{Clients, Interpreter, PythonLearner};
use crate::control::node_end::{Command, Outbox};
use crate::control::{Start, UNASKED};
use crate::driver::Node;
use crate::simulation::Simulation;
use crate::spool::{self, Spool};

/// Runs until the job is over or the controller tells the node to finish.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
pub(crate) async fn run(
    start: Start,
    outbox: Outbox,
    mut commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let job = start.plan.job().context("the plan is for another workload")?;
    replication::checkpoint::allow_parameter_bytes(job.parameter_bytes);
    let Some(node) = Node::open(&start, &outbox, &mut commands).await? else { return Ok(()) };
    node.await_peers(&start).await;
    let participant = participant(&node, &start, job, &outbox).await?;
    let job = async { federated::run(participant).await.map_err(anyhow::Error::from) };
    // Ignore write requests; the job writes its own checkpoints.
    node.work(&start.plan, &outbox, commands, |_| {}, job).await
}

/// What an engine provides to its node.
struct Opened {
    learner: Arc<dyn Learner>,
    initial: Bytes,
    ready: Event,
}

fn without_examples(engine: &str) -> Event {
    Event::Ready { train_examples: 0, test_examples: 0, synthetic: false, engine: engine.into() }
}

fn open_sized(start: &Start, job: &Config) -> anyhow::Result<Opened> {
    let mut learner = SizedLearner::new(job, start.entry.device(start.node));
    let mut initial = None;
    if let Some(simulation) = Simulation::current() {
        initial = simulation.models.as_ref().map(|models| models.initial());
        learner = learner.simulated(simulation.models);
    }

    let initial = initial.map_or_else(|| SizedLearner::initial(job), Ok)?;
    Ok(Opened { learner: Arc::new(learner), initial, ready: without_examples("none") })
}

async fn open_built_in(start: &Start, job: &Config) -> anyhow::Result<Opened> {
    let device = start.entry.device(start.node);
    let learner = match Simulation::current() {
        Some(_) => LocalLearner::simulated(job, device, &start.plan.devices())?,
        None => LocalLearner::open(job, device, &start.plan.devices()).await?,
    };

    let ready = Event::Ready {
        train_examples: learner.examples(),
        test_examples: job.test_examples_per_node.into(),
        synthetic: learner.is_synthetic(),
        engine: learner.engine().to_owned(),
    };
    Ok(Opened { learner: Arc::new(learner), initial: model::encode(model::initial(job.seed))?, ready })
}

async fn open_client(start: &Start, job: &Config, client: &Client) -> anyhow::Result<Opened> {
    let device = start.entry.device(start.node);
    let devices = start.plan.devices();
    let partition = devices.iter().position(|other| *other == device).context("the node has no data")?;
    let opened = |learner, clients: &Clients| Opened {
        learner: Arc::new(learner),
        initial: clients.initial(),
        ready: without_examples("python"),
    };

    if let Some(clients) = Simulation::current().and_then(|simulation| simulation.clients) {
        let learner = PythonLearner::open(&clients, job, device, partition).context("its client failed")?;
        return Ok(opened(learner.simulated(), &clients));
    }

    // Python ends with the thread that starts it, so that must not be one for blocking work.
    let python = client.python.clone().unwrap_or_else(default_python);
    let interpreter = Interpreter::start(&python)
        .with_context(|| format!("cannot start {}; name another --python", python.display()))?;
    interpreter.lower_priority().context("cannot lower the priority of Python")?;

    let source = start.client_source.clone().context("the controller has sent no client")?;
    let (job, client) = (job.clone(), client.clone());
    let opening = tokio::task::spawn_blocking(move || {
        let clients = Clients::load(interpreter, &client, &source, devices.len(), job.seed)?;
        PythonLearner::open(&clients, &job, device, partition).map(|learner| opened(learner, &clients))
    });
    opening.await?.context("its client failed")
}

/// Sends this node's part of the test set, if the controller cannot read it and does not have it yet.
async fn send_test_examples(start: &Start, job: &Config, outbox: &Outbox) -> anyhow::Result<()> {
    let place = start.plan.initial_members().iter().position(|node| *node == start.node);
    let Some(place) = place.filter(|_| start.sends_test_examples) else { return Ok(()) };

    let job = job.clone();
    let share = tokio::task::spawn_blocking(move || TestSet::share(&job, place)).await??;
    spool::pieces(&spool::test_examples_name(start.node), &share).for_each(|piece| outbox.piece(piece));
    Ok(())
}

async fn participant(
    node: &Node,
    start: &Start,
    job: &Config,
    outbox: &Outbox,
) -> anyhow::Result<Participant> {
    let Opened { learner, initial, ready } = match &job.client {
        Some(client) => open_client(start, job, client).await?,
        None if job.engine == EngineKind::None => open_sized(start, job)?,
        None => open_built_in(start, job).await?,
    };
    send_test_examples(start, job, outbox).await?;
    outbox.federated(ready);

    let spool = start.spool.clone().map(Spool);
    let models = move |model: &Blob| {
        if let Some(Err(error)) = spool.as_ref().map(|spool| spool.put(model)) {
            tracing::warn!("cannot keep a model for its evaluation: {error}");
        }
    };
    Ok(Participant {
        config: job.clone(),
        store: node.inner.store.clone(),
        learning: node.inner.planes.learning.clone(),
        exchange: start.plan.exchange(),
        learner,
        score: node.score,
        initial,
        events: events(node.clone(), outbox.clone()),
        models: Arc::new(models),
    })
}

/// Returns a callback that forwards the job's events to the controller. Before the node's first round, the
/// callback also reports the node's counters as a baseline. At the start and end of each round it reports the
/// node's status, so that an aggregator's traffic is known even if the aggregator is killed right afterwards.
fn events(node: Node, outbox: Outbox) -> federated::Events {
    let begun = Once::new();
    Arc::new(move |event| {
        // Some profiles write a checkpoint before they train.
        if matches!(
            event,
            Event::RoundStarted { .. } | Event::FitStarted { .. } | Event::CheckpointStarted { .. }
        ) {
            begun.call_once(|| node.begins_job(&outbox));
        }
        if matches!(event, Event::RoundStarted { .. } | Event::RoundFinished { .. }) {
            outbox.status(node.status(UNASKED));
        }
        outbox.federated(event);
    })
}
