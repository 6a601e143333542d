//! The routes for operators and monitoring systems.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse};
use futures_util::future::join_all;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tokio::time::timeout;
use transport::identity::PublicKey;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::extract::{Json, Path, Problem, Query};
use super::page::{self, Histories, Overview};
use crate::cluster::{AddressList, Cluster, Directory, Host, Operation, RecoveryPlan, Status, Trainers};
use crate::jobs::{Catalog, JobName, JobState, JobStatus, Metrics};
use crate::view::{self, JobsAttendance};

/// The page plots this many jobs: those that have stored a checkpoint most recently.
const PLOTTED_JOBS: usize = 3;
/// Enough for the output of a failed command and the events around it.
const SHOWN_LOG_LINES: usize = 60;
/// How long the page waits for a job's metrics, which may be on other hosts.
const PLOT_TIMEOUT: Duration = Duration::from_secs(5);

type Shared = State<Arc<Cluster>>;

/// Marks a request that anyone on the network may have sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Public;

pub(super) fn read_only_routes() -> OpenApiRouter<Arc<Cluster>> {
    OpenApiRouter::default()
        .routes(routes!(status))
        .routes(routes!(identity))
        .routes(routes!(members))
        .routes(routes!(trainers))
        .routes(routes!(directory))
        .routes(routes!(health))
        .routes(routes!(liveness))
        .routes(routes!(readiness))
        .routes(routes!(metrics))
        .routes(routes!(status_page))
        .routes(routes!(page_script))
}

pub(super) fn changing_routes() -> OpenApiRouter<Arc<Cluster>> {
    OpenApiRouter::default()
        .routes(routes!(add_member))
        .routes(routes!(remove_member))
        .routes(routes!(set_address))
        .routes(routes!(recover))
        .routes(routes!(add_trainer, remove_trainer))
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

/// Check that the daemon answers. It exits by itself whenever a restart could help.
#[utoipa::path(get, path = "/livez", responses((status = 200, body = String)))]
pub(super) async fn liveness() -> &'static str {
    "ok\n"
}

/// Check at once, from local state, whether this host has joined and is connected to a quorum with a leader.
#[utoipa::path(get, path = "/readyz", responses((status = 200, body = String), (status = 503, body = String)))]
async fn readiness(State(cluster): Shared) -> (StatusCode, String) {
    match cluster.unreadiness() {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
        None => (StatusCode::OK, "ok\n".into()),
    }
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RecoveryRequest {
    /// Whether to recover, and lose the checkpoints that this host lacks. Otherwise nothing changes.
    #[serde(default)]
    accept_loss: bool,
}

/// Rebuild the cluster from this host, after most hosts or their disks are lost.
///
/// After its response, the daemon closes all connections and opens its store again.
#[utoipa::path(post, path = "/v1/recover", request_body = RecoveryRequest, responses((status = 200, body = RecoveryPlan)))]
async fn recover(
    State(cluster): Shared,
    Json(request): Json<RecoveryRequest>,
) -> Result<Json<RecoveryPlan>, Problem> {
    Ok(Json(cluster.recover(request.accept_loss).await?))
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ClusterInfo {
    /// The `id` in the cluster file. It never changes, and is not secret.
    pub(crate) id: String,
    /// Changes when the cluster starts again from empty stores, or is recovered. It begins with the number of
    /// recoveries and a hyphen. Null until this host has joined.
    pub(crate) incarnation: Option<String>,
}

/// Get the id of the cluster that this host belongs to.
#[utoipa::path(get, path = "/v1/cluster", responses((status = 200, body = ClusterInfo)))]
async fn identity(State(cluster): Shared) -> Json<ClusterInfo> {
    Json(ClusterInfo { id: cluster.id(), incarnation: cluster.cluster_id().map(|id| id.to_string()) })
}

/// List the hosts of the cluster.
#[utoipa::path(get, path = "/v1/members", responses((status = 200, body = [Host])))]
async fn members(State(cluster): Shared) -> Json<Vec<Host>> {
    Json(cluster.roster().hosts)
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewMember {
    /// Its addresses, separated by commas.
    #[schema(value_type = String)]
    pub(crate) address: AddressList,
    /// The new host's Ed25519 key, in Base64.
    #[schema(value_type = String)]
    pub(crate) public_key: PublicKey,
    /// The node id of an old host to remove once the new host is a voter.
    pub(crate) replaces: Option<u64>,
}

/// Add a host. It becomes a voter once it is running and has caught up.
#[utoipa::path(post, path = "/v1/members", request_body = NewMember, responses((status = 200, body = [Host])))]
async fn add_member(
    State(cluster): Shared,
    Json(NewMember { address, public_key, replaces }): Json<NewMember>,
) -> Result<Json<Vec<Host>>, Problem> {
    Ok(Json(
        cluster.operate(Operation::Add { address, public_key, replaces: replaces.map(NodeId) }).await?.hosts,
    ))
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewAddress {
    /// The addresses, separated by commas.
    #[schema(value_type = String)]
    address: AddressList,
}

/// Replace the addresses of a host.
#[utoipa::path(put, path = "/v1/members/{node}/address", params(("node" = u64, Path)), request_body = NewAddress, responses((status = 200, body = [Host])))]
async fn set_address(
    State(cluster): Shared,
    Path(node): Path<NodeId>,
    Json(NewAddress { address }): Json<NewAddress>,
) -> Result<Json<Vec<Host>>, Problem> {
    Ok(Json(cluster.set_address(node, address).await?.hosts))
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

/// Get the hosts as a trainer's file lists them.
#[utoipa::path(get, path = "/v1/directory", responses((status = 200, body = Object)))]
async fn directory(State(cluster): Shared) -> Json<Directory> {
    Json(cluster.directory())
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TrainerKey {
    /// The trainer's Ed25519 key, in Base64.
    #[schema(value_type = String)]
    pub(crate) public_key: PublicKey,
    /// Whether the trainer exists. Its old key is then revoked.
    #[serde(default)]
    pub(crate) renews: bool,
}

/// Add a trainer, a machine that only trains a Flower app, or replace its key.
///
/// The `number` of a new trainer must be one more than the field `last` of `GET /v1/trainers`.
#[utoipa::path(put, path = "/v1/trainers/{number}", params(("number" = u32, Path)), request_body = TrainerKey, responses((status = 200, body = Trainers)))]
async fn add_trainer(
    State(cluster): Shared,
    Path(number): Path<u32>,
    Json(TrainerKey { public_key, renews }): Json<TrainerKey>,
) -> Result<Json<Trainers>, Problem> {
    let operation = if renews {
        Operation::RenewTrainer(number, public_key)
    } else {
        Operation::AddTrainer(number, public_key)
    };
    Ok(Json(cluster.operate(operation).await?.trainers))
}

/// Disconnect a trainer, and refuse its credential from now on.
#[utoipa::path(delete, path = "/v1/trainers/{number}", params(("number" = u32, Path)), responses((status = 200, body = Trainers)))]
async fn remove_trainer(State(cluster): Shared, Path(number): Path<u32>) -> Result<Json<Trainers>, Problem> {
    Ok(Json(cluster.operate(Operation::RemoveTrainer(number)).await?.trainers))
}

async fn overview(cluster: &Cluster) -> Overview {
    let jobs = async { cluster.jobs().ok()?.statuses().await.ok() };
    let catalogs = async { Some(cluster.jobs().ok()?.list_or_local().await) };
    let (status, jobs, catalogs) = tokio::join!(cluster.status(), jobs, catalogs);
    Overview { status, jobs, catalogs: catalogs.unwrap_or_default() }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PageQuery {
    /// The job whose events, log and metrics are shown. By default, those of up to three jobs are.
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

/// Returns who has answered in the rounds of the `wanted` job, or else of the most recent ones.
async fn attendance(cluster: &Cluster, jobs: &[JobStatus], wanted: Option<&JobName>) -> JobsAttendance {
    let read = async |job: &JobName| {
        let metrics = timeout(PLOT_TIMEOUT, cluster.jobs().ok()?.metrics(job)).await.ok()?.ok()?;
        Some((job.clone(), metrics.attendance))
    };
    join_all(view::attended_jobs(jobs, wanted).into_iter().map(read)).await.into_iter().flatten().collect()
}

/// Returns the end of the log of the `wanted` job, or else of those that have an error and are not finished.
async fn log_ends(cluster: &Cluster, jobs: &[JobStatus], wanted: Option<&JobName>) -> Vec<(JobName, String)> {
    let is_shown = |status: &&JobStatus| match wanted {
        Some(job) => *job == status.job,
        None => status.last_error.is_some() && status.state != JobState::Finished,
    };
    let read = async |status: &JobStatus| {
        let lines = timeout(PLOT_TIMEOUT, cluster.jobs().ok()?.log(&status.job, 0)).await.ok()?.ok()?.lines;
        let end = &lines[lines.len().saturating_sub(SHOWN_LOG_LINES)..];
        (!end.is_empty()).then(|| (status.job.clone(), end.join("\n")))
    };
    join_all(jobs.iter().filter(is_shown).take(PLOTTED_JOBS).map(read)).await.into_iter().flatten().collect()
}

/// A read-only page with hosts, jobs, their metrics and checkpoints.
#[utoipa::path(get, path = "/", params(PageQuery), responses((status = 200, content(("text/html")))))]
async fn status_page(
    State(cluster): Shared,
    public: Option<Extension<Public>>,
    Query(PageQuery { job }): Query<PageQuery>,
) -> impl IntoResponse {
    let mut overview = overview(&cluster).await;
    if public.is_some() {
        overview.hide_private_text();
    }

    let jobs = overview.jobs.as_deref().unwrap_or_default();
    let histories = Histories {
        events: view::events(jobs, job.as_ref()),
        logs: if public.is_some() { Vec::new() } else { log_ends(&cluster, jobs, job.as_ref()).await },
        attendance: attendance(&cluster, jobs, job.as_ref()).await,
        plotted: plotted(&cluster, &overview.catalogs, job).await,
    };
    let page = page::render(&overview, &histories, OffsetDateTime::now_utc());
    ([(header::CONTENT_SECURITY_POLICY, page::POLICY)], Html(page))
}

/// The script that keeps the page up to date.
#[utoipa::path(get, path = "/page.js", responses((status = 200, content(("text/javascript")))))]
async fn page_script() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/javascript")], page::SCRIPT)
}

/// Metrics in the OpenMetrics text format.
#[utoipa::path(get, path = "/metrics", responses((status = 200, content(("application/openmetrics-text")))))]
async fn metrics(State(cluster): Shared) -> impl IntoResponse {
    let Overview { status, jobs, catalogs } = overview(&cluster).await;
    let jobs = jobs.unwrap_or_default();
    let attendance = attendance(&cluster, &jobs, None).await;
    let put_seconds = cluster.jobs().ok().map(|jobs| jobs.put_seconds.clone());
    let text = super::metrics::render(&status, &jobs, &attendance, &catalogs, put_seconds);
    ([(header::CONTENT_TYPE, "application/openmetrics-text; version=1.0.0; charset=utf-8")], text)
}
