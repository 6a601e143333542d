//! Serves HTTP on a TCP port or a Unix socket. Slow clients time out and the number of connections is
//! limited, so that clients cannot use up the file descriptors that the store needs. A connection of a user who has
//! no [`Access`] reaches no route, and does not count towards that limit.

pub mod peer;

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use common::user::{ROOT_UID, User, is_own_or_root, own_uid};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tower::ServiceExt as _;

/// How long a client may take to send a request's headers. An idle connection is also closed after this time.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for a request, including its body, in services with only small requests, such as the
/// benchmark's leaderboard. It exceeds that service's own timeout, so that a client whose request is slow
/// gets the service's more specific error.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after `accept` fails, for example because the process has run out of file descriptors.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of HTTP connections that the daemon serves at once. Further clients wait. Every client that
/// holds or waits for a lease occupies one connection.
pub const MAX_CONNECTIONS: usize = 512;

/// How many refused connections are told why at once. Further ones are just closed.
const MAX_REFUSALS: usize = 16;

/// Who may use a [`Listener`].
#[derive(Debug, Clone)]
pub enum Access {
    /// Everybody who can reach it.
    Public,
    /// These users of this machine. Each request carries its [`User`] as an extension.
    Users(Vec<User>),
}

impl Access {
    /// Admits this process's user, root, and `guests`.
    #[must_use]
    pub fn private(guests: &[User]) -> Self {
        let mut users = vec![User::from_uid(own_uid()), User::from_uid(ROOT_UID)];
        users.extend_from_slice(guests);
        Self::Users(users)
    }

    fn socket_mode(&self) -> u32 {
        match self {
            Self::Users(users) if users.iter().all(|user| is_own_or_root(user.uid)) => 0o600,
            _ => 0o666,
        }
    }
}

/// A TCP or Unix socket connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns the user id of the client at the other end, if it is a process of this machine.
    fn client_uid(&self) -> Option<u32>;

    /// Returns the user id of the server at the other end, if it is a process of this machine.
    fn server_uid(&self) -> Option<u32>;

    /// Returns the IP address of the other end.
    fn peer_ip(&self) -> Option<IpAddr>;
}

impl Socket for TcpStream {
    fn client_uid(&self) -> Option<u32> {
        peer::socket_uid(self.peer_addr().ok()?, self.local_addr().ok()?)
    }

    fn server_uid(&self) -> Option<u32> {
        peer::server_uid(self.peer_addr().ok()?, self.local_addr().ok()?)
    }

    fn peer_ip(&self) -> Option<IpAddr> {
        Some(self.peer_addr().ok()?.ip())
    }
}

impl Socket for UnixStream {
    fn client_uid(&self) -> Option<u32> {
        Some(self.peer_cred().ok()?.uid())
    }

    fn server_uid(&self) -> Option<u32> {
        self.client_uid()
    }

    fn peer_ip(&self) -> Option<IpAddr> {
        None
    }
}

/// Where a daemon serves its HTTP interface: `http://IP:PORT` or `unix:PATH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Endpoint {
    /// A TCP port.
    Tcp(SocketAddr),
    /// A Unix socket.
    Unix(PathBuf),
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:").filter(|path| !path.is_empty()) {
            return std::path::absolute(path).map(Self::Unix).map_err(|error| error.to_string());
        }
        let address = text.strip_prefix("http://").unwrap_or(text).trim_end_matches('/').replacen(
            "localhost:",
            "127.0.0.1:",
            1,
        );
        address
            .parse()
            .map(Self::Tcp)
            .map_err(|_| "expected http://127.0.0.1:9465 or unix:/path/to/socket".into())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "http://{address}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

impl Endpoint {
    /// Starts to listen. Replaces a stale socket file that an earlier process has left behind.
    ///
    /// # Errors
    /// The address is in use, or not available.
    pub async fn bind(&self, access: Access) -> anyhow::Result<Listener> {
        let bound = async {
            let path = match self {
                Self::Tcp(address) => return TcpListener::bind(address).await.map(Bound::Tcp),
                Self::Unix(path) => path,
            };
            let is_socket = path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
            if is_socket
                && self.connect().await.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
            {
                std::fs::remove_file(path)?;
            }

            let listener = UnixListener::bind(path)?;
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(access.socket_mode()))?;
            Ok(Bound::Unix(listener))
        };

        let socket = bound.await.map_err(|error| {
            let remedy = if error.kind() == ErrorKind::AddrInUse {
                "stop the process that uses it, or choose"
            } else {
                "choose"
            };
            anyhow::anyhow!("cannot serve HTTP at {self} ({error}); {remedy} another address")
        })?;
        Ok(Listener { socket: Arc::new(socket), access })
    }

    /// Connects to the endpoint.
    pub async fn connect(&self) -> std::io::Result<Box<dyn Socket>> {
        Ok(match self {
            Self::Tcp(address) => Box::new(without_delay(TcpStream::connect(address).await?)),
            Self::Unix(path) => Box::new(UnixStream::connect(path).await?),
        })
    }
}

/// Disables Nagle's algorithm. HTTP headers and a small body are written separately, so the algorithm would
/// delay the body by 40 ms.
fn without_delay(stream: TcpStream) -> TcpStream {
    let _ = stream.set_nodelay(true);
    stream
}

/// A socket that listens at an [`Endpoint`].
#[derive(Debug, Clone)]
pub struct Listener {
    socket: Arc<Bound>,
    access: Access,
}

#[derive(Debug)]
enum Bound {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl Bound {
    async fn accept(&self) -> std::io::Result<Box<dyn Socket>> {
        Ok(match self {
            Self::Tcp(listener) => Box::new(without_delay(listener.accept().await?.0)),
            Self::Unix(listener) => Box::new(listener.accept().await?.0),
        })
    }
}

impl Listener {
    /// Admits everybody who can reach `listener`.
    #[must_use]
    pub fn public(listener: TcpListener) -> Self {
        Self { socket: Arc::new(Bound::Tcp(listener)), access: Access::Public }
    }

    /// Serves the daemon's `routes` until the future is dropped. Requests have no time limit here, because
    /// the store itself aborts a stalled write.
    pub async fn serve(self, routes: Router) {
        self.serve_limited(routes, MAX_CONNECTIONS, Duration::MAX).await;
    }

    /// Waits for a connection that has access. Adds a task to `refusals` for the others.
    async fn accept(&self, refusals: &mut JoinSet<()>) -> (Box<dyn Socket>, Option<User>) {
        loop {
            let stream = match self.socket.accept().await {
                Ok(stream) => stream,
                Err(error) => {
                    tracing::warn!(%error, "a connection was not accepted");
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let Access::Users(users) = &self.access else { return (stream, None) };
            let uid = stream.client_uid();
            if let Some(user) = users.iter().find(|user| Some(user.uid) == uid) {
                return (stream, Some(user.clone()));
            }

            while refusals.try_join_next().is_some() {}
            if refusals.len() < MAX_REFUSALS {
                refusals.spawn(async move { drop(timeout(HEAD_TIMEOUT, refuse(stream, uid)).await) });
            }
        }
    }

    /// Serves `service` on up to `max_connections` concurrent connections, until it is dropped. Each request
    /// times out after `within`.
    pub async fn serve_limited(self, service: Router, max_connections: usize, within: Duration) {
        let places = Arc::new(Semaphore::new(max_connections));
        let mut served = JoinSet::new();
        let mut refusals = JoinSet::new();
        // The semaphore is never closed.
        while let Ok(place) = places.clone().acquire_owned().await {
            while served.try_join_next().is_some() {}
            let (stream, user) = self.accept(&mut refusals).await;
            let service = service.clone();
            served.spawn(async move {
                serve_one(stream, user, service, within).await;
                drop(place);
            });
        }
    }

    /// Serves `service` until it is dropped, and lets no client wait for a place. A connection beyond `max_connections`
    /// closes the oldest one of the address that has the most.
    pub async fn serve_displacing(self, service: Router, max_connections: usize) {
        let mut served = JoinSet::new();
        let mut refusals = JoinSet::new();
        let mut open: Vec<(Option<IpAddr>, AbortHandle)> = Vec::new();
        loop {
            let (stream, user) = self.accept(&mut refusals).await;
            while served.try_join_next().is_some() {}
            open.retain(|(_, task)| !task.is_finished());

            if open.len() >= max_connections
                && let Some(oldest) = oldest_of_busiest(open.iter().map(|(ip, _)| *ip))
            {
                let (_, task) = open.remove(oldest);
                task.abort();
            }
            open.push((
                stream.peer_ip(),
                served.spawn(serve_one(stream, user, service.clone(), Duration::MAX)),
            ));
        }
    }
}

/// Returns the first position of the address that occurs most often in `clients`.
fn oldest_of_busiest(mut clients: impl Iterator<Item = Option<IpAddr>> + Clone) -> Option<usize> {
    let mut counts = BTreeMap::<_, usize>::new();
    for ip in clients.clone() {
        *counts.entry(ip).or_default() += 1;
    }
    let most = counts.values().max();
    clients.position(|ip| counts.get(&ip) == most)
}

/// Answers the request of user `uid` with status 403, without parsing it.
async fn refuse(mut stream: Box<dyn Socket>, uid: Option<u32>) -> std::io::Result<()> {
    let reason = match uid {
        Some(uid) => format!(
            "this daemon belongs to another user; start your own with `checkpoint-store serve` and set \
             CHECKPOINT_STORE_URL, or ask its owner for `serve --allow-user {uid}`"
        ),
        None => "cannot tell which user has connected; use `serve --listen unix:PATH`".into(),
    };
    let body = format!(r#"{{"error":"forbidden","reason":"{reason}"}}"#);
    let head = "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-type: application/json";
    let response = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());

    // Clients reject a response that precedes their request, and lose it if the socket is closed with unread data.
    stream.read_u8().await?;
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
}

async fn serve_one(stream: Box<dyn Socket>, user: Option<User>, service: Router, within: Duration) {
    let answer = service_fn(move |mut request: Request<Incoming>| {
        if let Some(user) = &user {
            request.extensions_mut().insert(user.clone());
        }
        respond(service.clone(), request, within)
    });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .serve_connection(TokioIo::new(stream), answer);
    if let Err(error) = served.await {
        tracing::debug!(%error, "a connection ended");
    }
}

async fn respond(service: Router, request: Request<Incoming>, within: Duration) -> Result<Response<Body>, !> {
    match timeout(within, service.oneshot(request)).await {
        Ok(answer) => answer,
        Err(_) => {
            let mut late =
                Response::new(Body::from("{\"error\":\"timeout\",\"reason\":\"the request took too long\"}"));
            *late.status_mut() = StatusCode::REQUEST_TIMEOUT;
            Ok(late)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn serving() -> (std::net::SocketAddr, JoinSet<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let echo = |body: axum::body::Bytes| async move { body };
        let service = Router::new().route("/", axum::routing::post(echo));
        let mut task = JoinSet::new();
        task.spawn(Listener::public(listener).serve_limited(service, 1024, REQUEST_TIMEOUT));
        (at, task)
    }

    async fn response_to(at: std::net::SocketAddr, sent: &str) -> String {
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream.write_all(sent.as_bytes()).await.unwrap();
        let mut response = String::new();
        timeout(Duration::from_secs(60), stream.read_to_string(&mut response)).await.unwrap().unwrap();
        response
    }

    #[test]
    fn a_crowd_displaces_only_its_own_connections() {
        let ip = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        assert_eq!(oldest_of_busiest([1, 2, 3, 2].map(ip).into_iter()), Some(1));
        assert_eq!(oldest_of_busiest([3, 2, 1].map(ip).into_iter()), Some(0));
    }

    #[tokio::test]
    async fn clients_that_stall_in_the_head_or_body_time_out_and_others_are_served() {
        let (at, _serving) = serving().await;
        let head = "POST / HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 4\r\n";
        let half = format!("{head}\r\nab");
        let whole = format!("{head}\r\nabcd");
        let (slow, stuck, quick) =
            tokio::join!(response_to(at, head), response_to(at, &half), response_to(at, &whole),);
        assert!(!slow.contains("200"), "{slow}");
        assert!(stuck.starts_with("HTTP/1.1 408"), "{stuck}");
        assert!(quick.starts_with("HTTP/1.1 200") && quick.ends_with("abcd"), "{quick}");
    }
}
