//! A node of `--workload flower`: the [`Service`] of `harness serve`, followed by a controller.

use std::sync::Arc;

use anyhow::bail;
use schema::plan::WorkloadPlan;
use schema::plan::workload::flower::Flower;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use workloads::federated::Event;

use super::course::Course;
use super::service::{Host, Service};
use crate::control::Start;
use crate::control::node_end::{Command, Outbox};
use crate::node::Node;

/// Serves until the node is told to finish.
///
/// # Errors
/// What keeps it from running, in words for the controller's user; nothing secret.
pub(crate) async fn run(
    start: Start,
    outbox: Outbox,
    mut commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let plan = &start.plan;
    let WorkloadPlan::Flower(flower) = &plan.workload else { bail!("the plan is of another workload") };
    let host = Host {
        node: start.node,
        members: plan.members.clone(),
        partitions: plan.founders,
        http_port: flower.http_port,
        app: flower.app.clone(),
        plain_port: Flower::is_plain(plan).then_some(plan.learning_port),
    };
    let mut service = Service::listen(host).await?;
    let observing = |observer| service.observing(observer);
    let Some(node) = Node::open_observed(&start, &outbox, &mut commands, observing).await? else {
        return Ok(());
    };
    let _metrics = node.show_metrics(&start, &Handle::current(), || 0)?;
    let course = Course::new(node.clone(), outbox.clone(), flower.job.rounds, plan.members.len());
    service.attach(&node, Some(Arc::new(course))).await?;
    outbox.federated(Event::Ready {
        train_examples: 0,
        test_examples: 0,
        synthetic: false,
        engine: "flower".into(),
    });
    node.work(plan, &outbox, commands, |_| {}, service.run()).await?;
    service.outcome()
}
