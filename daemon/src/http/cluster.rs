//! The routes for operators and monitoring systems.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse};
use futures_util::future::join_all;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::extract::{Empty, Json, Path, Problem, Query};
use super::page::{self, Overview};
use crate::cluster::{
    Address, Cluster, Health, Host, HostStatus, Operation, Role, Status, TrainerStatus, Trainers,
};
use crate::jobs::{Catalog, JobName, JobState, JobStatus, MachineState, Metrics};

/// The page plots this many jobs: those that have stored a checkpoint most recently.
const PLOTTED_JOBS: usize = 3;
/// How long the page waits for a job's metrics, which may be on other hosts.
const PLOT_TIMEOUT: Duration = Duration::from_secs(5);

type Shared = State<Arc<Cluster>>;

pub(super) fn read_only_routes() -> OpenApiRouter<Arc<Cluster>> {
    OpenApiRouter::default()
        .routes(routes!(status))
        .routes(routes!(identity))
        .routes(routes!(members))
        .routes(routes!(trainers))
        .routes(routes!(health))
        .routes(routes!(metrics))
        .routes(routes!(status_page))
}

pub(super) fn changing_routes() -> OpenApiRouter<Arc<Cluster>> {
    OpenApiRouter::default()
        .routes(routes!(add_member))
        .routes(routes!(remove_member))
        .routes(routes!(add_trainer, remove_trainer))
        .routes(routes!(rotate_secret))
}

/// Get the status of every host, and the overall health of the cluster.
#[utoipa::path(get, path = "/v1/status", responses((status = 200, body = Status)))]
async fn status(State(cluster): Shared) -> Json<Status> {
    Json(cluster.status().await)
}

/// Check whether this host can store checkpoints now. If it cannot, the status is 503 and the body gives the
/// reason.
#[utoipa::path(get, path = "/health", responses((status = 200, body = String), (status = 503, body = String)))]
async fn health(State(cluster): Shared) -> (StatusCode, String) {
    let status = cluster.status().await;
    match status.obstacle() {
        Some(obstacle) => (StatusCode::SERVICE_UNAVAILABLE, format!("{obstacle}\n")),
        None => (StatusCode::OK, status.verdict + "\n"),
    }
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ClusterInfo {
    /// The `id` in the cluster file. It never changes, and is not secret.
    pub(crate) id: String,
}

/// Get the id of the cluster that this host belongs to.
#[utoipa::path(get, path = "/v1/cluster", responses((status = 200, body = ClusterInfo)))]
async fn identity(State(cluster): Shared) -> Json<ClusterInfo> {
    Json(ClusterInfo { id: cluster.id() })
}

/// List the hosts of the cluster.
#[utoipa::path(get, path = "/v1/members", responses((status = 200, body = [Host])))]
async fn members(State(cluster): Shared) -> Json<Vec<Host>> {
    Json(cluster.roster().hosts)
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewMember {
    #[schema(value_type = String)]
    pub(crate) address: Address,
    /// The node id of an old host to remove once the new host is a voter.
    pub(crate) replaces: Option<u64>,
}

/// Add a host. It becomes a voter once it is running and has caught up.
#[utoipa::path(post, path = "/v1/members", request_body = NewMember, responses((status = 200, body = [Host])))]
async fn add_member(
    State(cluster): Shared,
    Json(NewMember { address, replaces }): Json<NewMember>,
) -> Result<Json<Vec<Host>>, Problem> {
    Ok(Json(cluster.operate(Operation::Add { address, replaces: replaces.map(NodeId) }).await?.hosts))
}

/// Remove a host, unless the remaining hosts would have no quorum.
#[utoipa::path(delete, path = "/v1/members/{node}", params(("node" = u64, Path)), responses((status = 200, body = [Host])))]
async fn remove_member(State(cluster): Shared, Path(node): Path<NodeId>) -> Result<Json<Vec<Host>>, Problem> {
    Ok(Json(cluster.operate(Operation::Remove(node)).await?.hosts))
}

/// List the trainers: machines that only train a Flower app.
#[utoipa::path(get, path = "/v1/trainers", responses((status = 200, body = Trainers)))]
async fn trainers(State(cluster): Shared) -> Json<Trainers> {
    Json(cluster.roster().trainers)
}

/// Add a trainer: a machine that only trains a Flower app.
///
/// `number` must be one more than the field `last` of `GET /v1/trainers`. This route does not issue the
/// trainer's credential. The command `checkpoint-store trainer` does that, from the cluster file.
#[utoipa::path(put, path = "/v1/trainers/{number}", params(("number" = u32, Path)), responses((status = 200, body = Trainers)))]
async fn add_trainer(State(cluster): Shared, Path(number): Path<u32>) -> Result<Json<Trainers>, Problem> {
    Ok(Json(cluster.operate(Operation::AddTrainer(number)).await?.trainers))
}

/// Disconnect a trainer, and refuse its credential from now on.
#[utoipa::path(delete, path = "/v1/trainers/{number}", params(("number" = u32, Path)), responses((status = 200, body = Trainers)))]
async fn remove_trainer(State(cluster): Shared, Path(number): Path<u32>) -> Result<Json<Trainers>, Problem> {
    Ok(Json(cluster.operate(Operation::RemoveTrainer(number)).await?.trainers))
}

/// Replace the cluster's secret on all hosts. Every host must be reachable.
#[utoipa::path(post, path = "/v1/secret/rotate", request_body = Empty, responses((status = 204)))]
async fn rotate_secret(State(cluster): Shared, _: Json<Empty>) -> Result<StatusCode, Problem> {
    cluster.operate(Operation::RotateSecret).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn overview(cluster: &Cluster) -> Overview {
    let (jobs, catalogs) =
        (async { cluster.jobs()?.statuses().await }, async { cluster.jobs()?.list().await });
    let (status, jobs, catalogs) = tokio::join!(cluster.status(), jobs, catalogs);
    Overview { status, jobs, catalogs }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PageQuery {
    /// The job whose metrics are plotted. By default, the three with the newest checkpoints are.
    job: Option<JobName>,
}

/// Returns the metrics that the page plots.
async fn plotted(
    cluster: &Cluster,
    catalogs: &[Catalog],
    wanted: Option<JobName>,
) -> Vec<(JobName, Metrics)> {
    let mut catalogs = Vec::from_iter(catalogs);
    catalogs.retain(|catalog| wanted.as_ref().is_none_or(|job| *job == catalog.job));
    catalogs.sort_by_key(|catalog| std::cmp::Reverse(catalog.put_unix_s));
    let read = async |catalog: &Catalog| {
        let mut metrics =
            timeout(PLOT_TIMEOUT, cluster.jobs().ok()?.metrics(&catalog.job)).await.ok()?.ok()?;
        // After a rollback, the history has later rounds until the job runs again.
        metrics.rewind(catalog.newest()?.round);
        (!metrics.series.is_empty()).then(|| (catalog.job.clone(), metrics))
    };
    join_all(catalogs.into_iter().take(PLOTTED_JOBS).map(read)).await.into_iter().flatten().collect()
}

/// A read-only page with hosts, jobs, their metrics and checkpoints.
#[utoipa::path(get, path = "/", params(PageQuery), responses((status = 200, content(("text/html")))))]
async fn status_page(
    State(cluster): Shared,
    Query(PageQuery { job }): Query<PageQuery>,
) -> impl IntoResponse {
    let overview = overview(&cluster).await;
    let plotted = plotted(&cluster, overview.catalogs.as_deref().unwrap_or_default(), job).await;
    let policy = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";
    ([(header::CONTENT_SECURITY_POLICY, policy)], Html(page::render(&overview, &plotted)))
}

/// One sample of a metric: its label, and its value if the value is known.
type Sample = ([(&'static str, String); 1], Option<u64>);

/// Metrics in the OpenMetrics text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, content(("application/openmetrics-text")))))]
async fn metrics(State(cluster): Shared) -> impl IntoResponse {
    let Overview { status, jobs, catalogs } = overview(&cluster).await;
    let (states, jobs) = (jobs.unwrap_or_default(), catalogs.unwrap_or_default());
    let mut registry = Registry::with_prefix("checkpoint_store");
    let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    for (name, help, value) in [
        ("available", "Whether this host can store checkpoints", status.obstacle().is_none().into()),
        ("healthy", "Whether every host works", (status.health == Health::Healthy).into()),
        ("tolerated_failures", "How many more hosts may fail", status.tolerates as u64),
    ] {
        registry.register(name, help, prometheus_client::metrics::gauge::ConstGauge::new(gauge(value)));
    }
    let mut family = |name, help, values: Vec<Sample>| {
        let family = Family::<_, Gauge>::default();
        for (labels, value) in values {
            value.inspect(|value| _ = family.get_or_create(&labels).set(gauge(*value)));
        }
        registry.register(name, help, family);
    };
    let per_host = |value: fn(&HostStatus) -> Option<u64>| {
        status.hosts.iter().map(|host| ([("node", host.node.to_string())], value(host))).collect()
    };
    family(
        "host_up",
        "Whether the host is a working replica",
        per_host(|host| Some(host.problem.is_none().into())),
    );
    family(
        "host_leader",
        "Whether the host is the leader",
        per_host(|host| Some((host.role == Role::Leader).into())),
    );
    family(
        "host_round_trip_microseconds",
        "Round-trip time to the host",
        per_host(|host| host.round_trip_us),
    );
    family(
        "host_free_disk_bytes",
        "Free space on the disk of its store",
        per_host(|host| host.free_disk_bytes),
    );
    let online =
        |trainer: &TrainerStatus| ([("trainer", trainer.number.to_string())], Some(trainer.online.into()));
    family(
        "trainer_up",
        "Whether the trainer is connected to a host",
        status.trainers.iter().map(online).collect(),
    );
    let per_job = |value: fn(&Catalog) -> Option<u64>| {
        jobs.iter().map(|catalog| ([("name", catalog.job.to_string())], value(catalog))).collect()
    };
    family("job_round", "The job's newest round", per_job(|catalog| Some(catalog.newest()?.round)));
    family(
        "job_checkpoint_bytes",
        "Size of the job's newest checkpoint",
        per_job(|catalog| Some(catalog.newest()?.content.bytes)),
    );
    family(
        "job_checkpoints",
        "Number of retained checkpoints",
        per_job(|catalog| Some(catalog.checkpoints.len() as u64)),
    );
    let per_state = |value: fn(&JobStatus) -> Option<u64>| {
        states.iter().map(|job| ([("name", job.job.to_string())], value(job))).collect()
    };
    family("job_node", "The node on which the job's trainer runs", per_state(|job| Some(job.host?.0)));
    family("job_standbys", "Number of trainers that wait", per_state(|job| Some(job.standbys.len() as u64)));
    family("job_restarts", "Number of trainers after the first", per_state(|job| Some(job.restarts)));
    family(
        "job_checkpoint_age_seconds",
        "Time since the job's last checkpoint",
        per_state(|job| job.checkpoint_age_s),
    );
    let (current, errors) = (Family::<_, Gauge>::default(), Family::<_, Gauge>::default());
    let (counts, problems) = (Family::<_, Gauge>::default(), Family::<_, Gauge>::default());
    for JobStatus { job, state: actual, last_error, machines, .. } in &states {
        let name = || ("name", job.to_string());
        for state in MachineState::ALL {
            let count = machines.iter().filter(|machine| machine.state == state).count();
            counts.get_or_create(&[name(), ("state", state.to_string())]).set(gauge(count as u64));
        }
        for (machine, reason) in
            machines.iter().filter_map(|machine| Some((machine, machine.reason.as_ref()?)))
        {
            let (machine, state) = (("machine", machine.name.clone()), ("state", machine.state.to_string()));
            problems.get_or_create(&[name(), machine, state, ("reason", reason.clone())]).set(1);
        }
        for state in JobState::ALL {
            current.get_or_create(&[name(), ("state", state.to_string())]).set((state == *actual).into());
        }
        if let Some(error) = last_error {
            errors.get_or_create(&[name(), ("error", error.clone())]).set(1);
        }
    }
    registry.register("job_state", "Whether the job is in this state", current);
    registry.register("job_last_error", "The job's most recent error, as a label", errors);
    registry.register("job_machines", "Number of a Flower app's machines in this state", counts);
    registry.register("job_machine_problem", "Why a machine does not train, as a label", problems);
    let mut text = String::new();
    // Writing into a string does not fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
    ([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}
