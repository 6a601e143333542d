//! The daemon's HTTP interface. The routes and the OpenAPI document are generated from the same handlers.
//!
//! ```text
//!   jobs      checkpoints, leases and leadership     cluster   status, members, metrics
//!   extract   request parsing and error responses    archive   folders as tar streams
//!   audit     who has changed what                   page      the status page
//!   plot      the page's plots of metrics            runs      submitted Flower apps
//!   metrics   the OpenMetrics text
//! ```
//!
//! The listener refuses other users (see [`http_server::Access`]). The interface must not be usable by websites that are open in
//! a local browser. A request is therefore refused if the browser says that another origin has caused it, or if
//! its `Host` header is not local (which prevents DNS rebinding).

pub(crate) mod archive;
mod audit;
mod cluster;
mod extract;
mod jobs;
mod metrics;
mod page;
mod plot;
mod runs;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_extractor, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use futures_util::{StreamExt as _, stream};
pub use http_server::Endpoint;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tower::ServiceExt as _;
use utoipa::openapi::{ComponentsBuilder, Info, OpenApi, Paths};
use utoipa::{PartialSchema as _, ToSchema as _};

pub(crate) use self::cluster::{ClusterInfo, NewMember, TrainerKey};
use self::extract::OwnerOnly;
pub(crate) use self::extract::{Code, Problem};
pub(crate) use self::jobs::{CatalogInfo, CheckpointInfo, FileInfo};
use crate::cluster::{Cluster, Log};
use crate::jobs::Readiness;

/// The default TCP port of the HTTP interface.
pub const DEFAULT_PORT: u16 = 9465;
pub(crate) const JSON: &str = "application/json";
pub(crate) const TAR: &str = "application/x-tar";
/// How long the daemon waits for more data of a request body before it fails the request.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// How many requests `--monitor` works on at once, apart from probes. Most of them poll every host.
const MAX_PUBLIC_REQUESTS: usize = 8;
/// Headers that make a browser withhold a response from other origins. Refusing requests is not enough: without
/// TLS, browsers send Fetch Metadata only to loopback addresses.
const NO_EMBEDDING: [(&str, &str); 3] = [
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
];

/// The OpenAPI document of the whole interface.
#[must_use]
pub fn openapi() -> serde_json::Value {
    let mut info = Info::new("checkpoint-store", env!("CARGO_PKG_VERSION"));
    info.description =
        Some("Replicated checkpoints of training jobs. Every host serves this to its own processes.".into());
    let mut document = OpenApi::new(info, Paths::new());

    let mut schemas = vec![(Problem::name().into(), Problem::schema())];
    Problem::schemas(&mut schemas);
    document.components = Some(ComponentsBuilder::new().schemas_from_iter(schemas).build());

    document.merge(jobs::routes().into_openapi());
    document.merge(runs::routes().into_openapi());
    document.merge(cluster::read_only_routes().into_openapi());
    document.merge(cluster::changing_routes().into_openapi());

    // Rewrite the wildcard `{*path}` as `{path}`: OpenAPI has no syntax for a path parameter that contains
    // slashes.
    let paths = std::mem::take(&mut document.paths.paths).into_iter();
    document.paths.paths = paths.map(|(path, item)| (path.replace("{*", "{"), item)).collect();

    let mut document = serde_json::json!(document);
    for (_, operation) in members(&mut document["paths"]).flat_map(|(_, item)| members(item)) {
        // Every route answers errors in the same format.
        operation["responses"]["default"]["content"][JSON]["schema"]["$ref"] =
            "#/components/schemas/Problem".into();
        // Add a default description to each response that has none. OpenAPI 3.1 requires one, but utoipa 6.0.0
        // does not supply it.
        for (status, response) in members(&mut operation["responses"]) {
            if response.get("description").is_none() {
                let status = status.parse().ok().and_then(|status: StatusCode| status.canonical_reason());
                response["description"] = status.unwrap_or("The request failed.").into();
            }
        }
    }
    document
}

fn members(object: &mut serde_json::Value) -> impl Iterator<Item = (&String, &mut serde_json::Value)> {
    object.as_object_mut().into_iter().flatten()
}

/// Returns a router with only the job routes, for a node that does not run as a daemon and so has no cluster
/// routes.
pub fn jobs(readiness: Readiness) -> Router {
    let document = || async { extract::Json(openapi()) };
    local_only(Router::from(jobs::routes().with_state(readiness)).route("/v1/openapi.json", get(document)))
}

/// Returns the daemon's router, with both the job routes and the cluster routes.
pub(crate) fn daemon(readiness: Readiness, cluster: Arc<Cluster>, log: Log) -> Router {
    let changing = cluster::changing_routes().route_layer(from_extractor::<OwnerOnly>());
    let own: utoipa_axum::router::OpenApiRouter =
        cluster::read_only_routes().merge(changing).with_state(cluster);
    let own = own.merge(runs::routes().with_state(readiness.clone()));
    let all = local_only(own.into()).reset_fallback().merge(jobs(readiness));
    all.route_layer(from_fn_with_state(log, audit::log_changes))
}

/// What `--monitor` shows. It answers during the whole life of the process, also while the node starts or restarts.
#[derive(Debug, Clone, Default)]
pub(crate) struct Monitor(Arc<Mutex<Option<Router>>>);

impl Monitor {
    pub(crate) fn show(&self, cluster: Option<Arc<Cluster>>) {
        *self.0.lock() = cluster.map(monitoring);
    }

    pub(crate) fn router(&self) -> Router {
        Router::new().route("/livez", get(cluster::liveness)).fallback(Self::forward).with_state(self.clone())
    }

    async fn forward(State(monitor): State<Self>, request: Request) -> Result<Response, Problem> {
        let routes =
            monitor.0.lock().clone().ok_or_else(|| Problem::new(Code::NotReady, "the node is starting"))?;
        let Ok(response) = routes.oneshot(request).await;
        Ok(response)
    }
}

/// Returns a router with the read-only status routes. They expose no checkpoint data, so clients on any host
/// may use them.
fn monitoring(cluster: Arc<Cluster>) -> Router {
    let routes = Router::from(cluster::read_only_routes().with_state(cluster.clone()));
    routes
        .layer(from_fn_with_state(Arc::new(Semaphore::new(MAX_PUBLIC_REQUESTS)), take_turn))
        .layer(Extension(cluster::Public))
        .layer(from_fn(guard_origin))
        .layer(from_fn_with_state(cluster, guard_monitoring))
}

/// Keeps a crowd of clients from taking the processor and the links from the probes and the jobs.
async fn take_turn(State(turns): State<Arc<Semaphore>>, request: Request, next: Next) -> Response {
    let _turn = if request.uri().path() == "/readyz" { None } else { turns.acquire().await.ok() };
    next.run(request).await
}

/// Refuses a name that a website may have pointed at this host. Health checks often send none, but browsers do.
async fn guard_monitoring(
    State(cluster): State<Arc<Cluster>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let is_known =
        |host: &HeaderValue| host.to_str().is_ok_and(|host| is_known_name(name_in(host), &cluster));
    if !request.headers().get(header::HOST).is_none_or(is_known) {
        let reason =
            "unknown host name; use this host's IP address, its hostname, or its name in the cluster file";
        return Err(Problem::new(Code::Forbidden, reason));
    }
    Ok(next.run(request).await)
}

fn is_known_name(name: &str, cluster: &Cluster) -> bool {
    let system = rustix::system::uname();
    let hostname = system.nodename().to_string_lossy();
    let is_name = |known: &str| name.eq_ignore_ascii_case(known);

    name.parse::<IpAddr>().is_ok()
        || ["localhost", &hostname, &format!("{hostname}.local")].into_iter().any(is_name)
        || cluster
            .roster()
            .hosts
            .iter()
            .flat_map(|host| host.address.all())
            .any(|address| is_name(address.host()))
}

fn local_only(router: Router) -> Router {
    let refuse = |status, what: &'static str| {
        move || async move {
            Problem::new(Code::NotFound, format!("{what}; see /v1/openapi.json")).with_status(status)
        }
    };
    router
        .fallback(refuse(StatusCode::NOT_FOUND, "there is no such route"))
        .method_not_allowed_fallback(refuse(
            StatusCode::METHOD_NOT_ALLOWED,
            "the route does not take this method",
        ))
        .layer(from_fn(guard_origin))
        .layer(from_fn(guard))
}

/// Returns whether a page of another origin has caused `request`, other than by a link to the status page.
///
/// Browsers send no `Origin` for scripts, images and frames, but they do send W3C's Fetch Metadata headers.
fn is_cross_origin(request: &Request) -> bool {
    let value_of = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    let own_origin = format!("http://{}", value_of("host").unwrap_or_default());

    let names_other_origin = value_of("origin").is_some_and(|origin| origin != own_origin);
    let is_from_other_page = !matches!(value_of("sec-fetch-site"), None | Some("none" | "same-origin"));
    let opens_status_page = request.uri().path() == "/" && value_of("sec-fetch-dest") == Some("document");
    names_other_origin || (is_from_other_page && !opens_status_page)
}

async fn guard_origin(request: Request, next: Next) -> Result<Response, Problem> {
    if is_cross_origin(&request) {
        return Err(Problem::new(Code::Forbidden, "not for web pages of other origins"));
    }

    let mut response = next.run(request).await;
    for (name, value) in NO_EMBEDDING {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

/// Returns the name or IP address in the value of a `Host` header.
fn name_in(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name.trim_start_matches('[').trim_end_matches(']')
}

/// Returns whether the value of a request's `Host` header is `localhost` or a loopback address.
fn is_this_host(host: &str) -> bool {
    let name = name_in(host);
    let address = name.parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

async fn guard(request: Request, next: Next) -> Result<Response, Problem> {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    if !is_this_host(host) {
        return Err(Problem::new(Code::Forbidden, "only for processes of this host; use http://127.0.0.1"));
    }

    // Time out a stalled request body, so that a client that stops sending cannot hold its connection for
    // ever.
    let next_chunk = |mut chunks: BodyDataStream| async {
        let chunk = timeout(BODY_TIMEOUT, chunks.next())
            .await
            .unwrap_or_else(|late| Some(Err(axum::Error::new(late))));
        chunk.map(|chunk| (chunk, chunks))
    };
    let request =
        request.map(|body| Body::from_stream(stream::unfold(body.into_data_stream(), next_chunk).fuse()));
    let mut response = next.run(request).await;
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_names_are_this_host() {
        for host in ["127.0.0.1", "127.0.0.12:80", "localhost:9465", "[::1]:9465"] {
            assert!(is_this_host(host), "{host}");
        }
        for host in ["10.0.0.1", "127.0.0.1.example.org", ""] {
            assert!(!is_this_host(host), "{host}");
        }
    }
}
