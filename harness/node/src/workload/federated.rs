//! The node side of a federated job. A node trains, and aggregates when the store elects it.

use std::sync::{Arc, Once};

use anyhow::Context as _;
use replication::NodeId;
use tokio::sync::mpsc;
use workloads::federated::{
    self, Config, EngineKind, Event, Learner, LocalLearner, Participant, SizedLearner, model,
};

use crate::control::node_end::{Command, Outbox};
use crate::control::{Start, UNASKED};
use crate::node::Node;
use crate::simulation::Simulation;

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

/// Returns the learner for this node's worker, and the `Ready` event that describes it.
async fn learner_of(
    job: &Config,
    node: NodeId,
    devices: &[NodeId],
) -> anyhow::Result<(Arc<dyn Learner>, Event)> {
    if job.engine == EngineKind::None {
        let engine = "none".to_owned();
        let ready = Event::Ready { train_examples: 0, test_examples: 0, synthetic: false, engine };
        let learner = SizedLearner::new(job, node);
        let learner = match Simulation::current() {
            Some(simulation) => learner.simulated(simulation.models),
            None => learner,
        };
        return Ok((Arc::new(learner), ready));
    }

    let learner = match Simulation::current() {
        Some(_) => LocalLearner::simulated(job, node, devices)?,
        None => LocalLearner::open(job, node, devices).await?,
    };
    let (train_examples, test_examples) = learner.examples();
    let synthetic = learner.is_synthetic();
    let engine = learner.engine().to_owned();
    Ok((Arc::new(learner), Event::Ready { train_examples, test_examples, synthetic, engine }))
}

async fn participant(
    node: &Node,
    start: &Start,
    job: &Config,
    outbox: &Outbox,
) -> anyhow::Result<Participant> {
    let (learner, ready) = learner_of(job, start.entry.device(start.node), &start.plan.devices()).await?;
    outbox.federated(ready);
    Ok(Participant {
        config: job.clone(),
        store: node.inner.store.clone(),
        learning: node.inner.planes.learning.clone(),
        exchange: start.plan.exchange(),
        learner,
        score: node.score,
        initial: match job.engine {
            EngineKind::None => match Simulation::current().and_then(|simulation| simulation.models) {
                Some(models) => models.initial(),
                None => SizedLearner::initial(job)?,
            },
            EngineKind::Builtin | EngineKind::Torch => model::encode(model::initial(job.seed))?,
        },
        events: events(node.clone(), outbox.clone()),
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
