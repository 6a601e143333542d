//! A node of `--workload flower`: the jobs of a daemon and a Flower app, followed by a controller.

use std::sync::Arc;

use anyhow::bail;
use async_trait::async_trait;
use checkpoint_store::daemon::{jobs_on, with_remedy};
use checkpoint_store::http::{self, Endpoint};
use checkpoint_store::jobs::{self, Jobs, Readiness};
use replication::transport::{Frame, Handler, Refusal};
use replication::{NodeId, Observer, StoreEvent};
use schema::plan::WorkloadPlan;
use schema::plan::workload::flower::Flower;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use workloads::federated::Event;

use super::course::Course;
use super::service::{Host, Service, loopback};
use crate::control::Start;
use crate::control::node_end::{Command, Outbox};
use crate::node::Node;

/// Answers other nodes.
struct Peer {
    jobs: Arc<Jobs>,
    service: Option<Arc<Service>>,
}

#[async_trait]
impl Handler for Peer {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match (request.tag, &self.service) {
            (jobs::REQUEST_TAG, _) => self.jobs.handle(from, request).await,
            (_, Some(service)) => service.handle(from, request).await,
            (_, None) => Err(Refusal("this node runs no Flower app".into())),
        }
    }
}

/// Makes the responses of a starting node say what it waits for.
struct Admission(Readiness, Arc<dyn Observer>);

impl Observer for Admission {
    fn observe(&self, event: StoreEvent) {
        if let StoreEvent::Admission { state } = &event {
            self.0.wait_for(with_remedy(state));
        }
        self.1.observe(event);
    }
}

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
        jobs: Endpoint::Tcp(loopback(&plan.members, start.node, flower.http_port)),
        plain_port: Flower::is_plain(plan).then_some(plan.learning_port),
    };
    let (readiness, mut tasks) = (Readiness::default(), JoinSet::new());
    tasks.spawn(host.jobs.bind().await?.serve(http::jobs(readiness.clone())));
    let service = flower.app.clone().map(|app| Service::new(host, app)).transpose()?;
    let observing = |observer| Arc::new(Admission(readiness.clone(), observer)) as _;
    let Some(node) = Node::open_observed(&start, &outbox, &mut commands, observing).await? else {
        return Ok(());
    };
    let _metrics = node.show_metrics(&start, &Handle::current(), || 0)?;
    let course = Arc::new(Course::new(node.clone(), outbox.clone(), flower.job.rounds, plan.members.len()));
    let observer = course.clone();
    let jobs = jobs_on(&node, &plan.backend, Arc::new(move |used| observer.used(used)))?;
    readiness.open(jobs.clone());
    node.planes.learning.serve(Arc::new(Peer { jobs: jobs.clone(), service: service.clone() }));
    tasks.spawn(async move { match jobs.maintain_leases().await {} });
    outbox.federated(Event::Ready {
        train_examples: 0,
        test_examples: 0,
        synthetic: false,
        engine: "flower".into(),
    });
    let own = (*node).clone();
    let app = async {
        match &service {
            Some(service) => service.run(&own, Some(course)).await,
            None => std::future::pending().await,
        }
    };
    node.work(plan, &outbox, commands, |_| {}, app).await?;
    service.map_or(Ok(()), |service| service.outcome())
}
