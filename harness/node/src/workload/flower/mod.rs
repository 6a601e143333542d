//! The node side of `--workload flower`: runs the daemon's job service and a Flower app, and reports to the
//! controller.

mod reporter;
mod stock;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use checkpoint_store::cluster::{Contact, Directory, Ports};
use checkpoint_store::daemon::jobs_on;
use checkpoint_store::flower::{self, App, Environment, Options, Participants, RunConfig, Runtime};
use checkpoint_store::http::{self, Endpoint};
use checkpoint_store::jobs::{self, Jobs, Readiness};
use http_server::Access;
use replication::NodeId;
use schema::plan::workload::flower::Flower;
use schema::plan::{Plan, WorkloadPlan};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use transport::identity::PublicKeys;
use transport::{Frame, Handler, Refusal};
use workloads::federated::Event;

use self::reporter::Reporter;
use crate::control::Start;
use crate::control::node_end::{Command, Outbox};
use crate::driver::Node;
use crate::flower_memory;

macro_rules! example {
    ($($path:literal),*) => {
        [$(($path, include_str!(concat!("../../../../../python/examples/flower_app/", $path)))),*]
    };
}

/// The files of the built-in example Flower app, as (path, contents).
const BUILT_IN: [(&str, &str); 5] = example!(
    "pyproject.toml",
    "flower_app/__init__.py",
    "flower_app/client_app.py",
    "flower_app/server_app.py",
    "flower_app/task.py"
);

/// Writes the built-in example app to `dir`. If it will run on unmodified Flower (`is_stock`), adds a wrapper
/// around its ServerApp that reports each round, so that the rounds can be timed.
fn write_built_in(dir: PathBuf, is_stock: bool) -> std::io::Result<PathBuf> {
    fs::create_dir_all(dir.join("flower_app"))?;
    for (path, text) in BUILT_IN {
        let server = if is_stock { "observed:app" } else { "server_app:app" };
        fs::write(dir.join(path), text.replace("server_app:app", server))?;
    }
    if is_stock {
        fs::write(dir.join("flower_app/observed.py"), include_str!("observed.py"))?;
    }
    Ok(dir)
}

/// Returns the app that `flower` names. The built-in app is written to `home` first.
pub fn app_in(home: &Path, flower: &Flower, is_stock: bool) -> anyhow::Result<App> {
    let app = &flower.app;
    let dir =
        if app.is_built_in() { write_built_in(home.join("built-in"), is_stock)? } else { app.dir.clone() };
    let environment = Environment {
        python: app.python.clone(),
        node_config: Vec::new(),
        trains: flower.trainers == 0,
        state_dir: home.into(),
        work_dir: None,
    };
    let options = Options { overrides: RunConfig::parse(&flower.run_config())?, ..Options::default() };
    Ok(App::read(environment, dir, None, options)?)
}

/// Returns the hosts of `plan` as its training-only machines know them.
///
/// # Errors
/// If `keys` lacks one of the hosts.
pub fn directory_of(plan: &Plan, keys: &PublicKeys) -> anyhow::Result<Directory> {
    let mut hosts = Vec::new();
    for member in &plan.members {
        hosts.push(Contact {
            node: member.node,
            address: member.ip.to_string().parse().map_err(anyhow::Error::msg)?,
            public_key: *keys.get(&member.node).context("a node has no key")?,
        });
    }

    Ok(Directory {
        position: (0, 0),
        voters: hosts.iter().take(plan.initial_members as usize).map(|host| host.node).collect(),
        ports: Ports { replication: plan.replication_port, learning: plan.learning_port },
        hosts,
    })
}

/// Handles requests from other nodes.
struct Peer {
    directory: Directory,
    jobs: Arc<Jobs>,
    runtime: Arc<Runtime>,
}

#[async_trait]
impl Handler for Peer {
    async fn handle(&self, from: NodeId, request: Frame) -> Result<Frame, Refusal> {
        match request.tag {
            jobs::REQUEST_TAG => self.jobs.handle(from, request).await,
            Directory::TAG => Ok(self.directory.response()),
            _ => self.runtime.handle(from, request).await,
        }
    }
}

/// Serves until the controller tells the node to finish.
///
/// # Errors
/// If the node fails. The message is shown to the user and contains no secrets.
pub(crate) async fn run(
    start: Start,
    outbox: Outbox,
    mut commands: mpsc::Receiver<Command>,
) -> anyhow::Result<()> {
    let plan = &start.plan;
    let WorkloadPlan::Flower(flower) = &plan.workload else { bail!("the plan is for another workload") };
    let home = tempfile::tempdir().context("cannot create a temporary folder")?;
    let is_stock = Flower::is_stock(plan);
    let app = app_in(home.path(), flower, is_stock)?;
    let loaded = if is_stock { None } else { Some(app.clone().load().await?) };

    let Some(node) = Node::open(&start, &outbox, &mut commands).await? else { return Ok(()) };
    node.await_peers(&start).await;

    let reporter = Arc::new(Reporter::new(node.clone(), outbox.clone(), flower, plan.members.len()));
    let observer = reporter.clone();
    let mut tasks = JoinSet::new();
    let jobs = jobs_on(&node.inner, &plan.backend, Arc::new(move |used| observer.used(used)))?;
    tasks.spawn(flower_memory::sample(node.flower_memory.clone()));
    let leases = jobs.clone();
    tasks.spawn(async move { match leases.maintain_leases().await {} });

    outbox.federated(Event::Ready {
        train_examples: 0,
        test_examples: 0,
        synthetic: false,
        engine: "flower".into(),
    });

    let job = async {
        let Some(loaded) = loaded else {
            let http = stock::loopback(plan, start.node, flower.http_port);
            let readiness = Readiness::default();
            readiness.open(jobs);
            tasks.spawn(Endpoint::Tcp(http).bind(Access::private(&[])).await?.serve(http::jobs(readiness)));
            return stock::run(plan, start.node, &app, &flower.run_config(), http).await;
        };
        let nodes = plan
            .members
            .iter()
            .map(|member| member.node)
            .chain(schema::identity::trainers_of(plan))
            .collect();
        // A host relays the first model before it trains, and some hosts never train.
        reporter.begin();
        let (_participants, watched) = watch::channel(Participants { nodes });
        let log = Arc::new(|line: String| tracing::info!("{line}"));
        let gave_up = Arc::new(Notify::new());
        let giving_up = gave_up.clone();
        let observer = Arc::new(move |event| match event {
            flower::Event::Sent { to, trains } => reporter.sent(to, trains),
            flower::Event::Training => reporter.trains(),
            flower::Event::Metrics { round, source, values } => reporter.measured(round, source, &values),
            flower::Event::GaveUp => giving_up.notify_one(),
        });
        let (runtime, running) = loaded.start(jobs.clone(), watched, log, observer);
        let directory = directory_of(plan, &start.identity.decode()?.public_keys)?;
        let peer = Peer { directory, jobs, runtime: runtime.clone() };
        node.inner.planes.learning.serve(flower::Gate::new(Arc::new(peer)));
        let report = async {
            gave_up.notified().await;
            let epoch = node.inner.store.aggregator().borrow().unwrap_or_default();
            let reason =
                format!("the ServerApp failed permanently: {}", runtime.failure().unwrap_or_default());
            outbox.federated(Event::JobFailed { epoch, reason });
        };
        match tokio::join!(running, report).0 {}
    };
    node.clone().work(plan, &outbox, commands, |_| {}, Box::pin(job)).await
}
