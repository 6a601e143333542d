//! Opens the TCP connection of a [tunnel](super::tunnel), directly or through an HTTP proxy.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::select_ok;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use super::target::{ConnectFailure, Proxy, Target, Via, authority};

/// How long a server or a proxy may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The head start of one address before the next is dialled (RFC 8305, section 5).
pub(super) const STAGGER: Duration = Duration::from_millis(100);
const MAX_ADDRESSES_PER_NAME: usize = 8;
const MAX_RESPONSE_BYTES: usize = 16 * 1024;

/// Returns at least one address of `host`.
pub(super) async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, ConnectFailure> {
    let found = lookup_host((host, port)).await.into_iter().flatten();
    let found: Vec<SocketAddr> = found.take(MAX_ADDRESSES_PER_NAME).collect();
    if found.is_empty() { Err(ConnectFailure::NoSuchName) } else { Ok(found) }
}

/// A proxy resolves the name of `target` itself, because its site may have no other name service.
pub(super) async fn open(target: &Target) -> Result<TcpStream, ConnectFailure> {
    let Via::Tcp(Some(proxy)) = &target.via else { return connect(&target.host, target.port).await };
    let of_proxy = |failure| ConnectFailure::NoProxy(Box::new(failure));

    let mut stream = connect(&proxy.host, proxy.port).await.map_err(of_proxy)?;
    match timeout(ANSWER_TIMEOUT, ask_proxy(&mut stream, proxy, target)).await {
        Ok(Ok(200..300)) => Ok(stream),
        Ok(Ok(status)) => Err(ConnectFailure::ProxyStatus(status)),
        Ok(Err(_)) => Err(of_proxy(ConnectFailure::Protocol)),
        Err(_) => Err(ConnectFailure::NoAnswer),
    }
}

async fn connect(host: &str, port: u16) -> Result<TcpStream, ConnectFailure> {
    let attempts = resolve(host, port).await?.into_iter().zip(0..).map(|(address, place)| {
        Box::pin(async move {
            sleep(STAGGER * place).await;
            TcpStream::connect(address).await
        })
    });

    match timeout(ANSWER_TIMEOUT, select_ok(attempts)).await {
        Ok(Ok((stream, _))) => Ok(stream),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Err(ConnectFailure::PortClosed),
        _ => Err(ConnectFailure::NoAnswer),
    }
}

/// Asks `proxy` to connect `stream` to `target`, and returns the status of its response.
async fn ask_proxy(stream: &mut TcpStream, proxy: &Proxy, target: &Target) -> io::Result<u16> {
    let place = authority(&target.host, target.port);
    let credentials = proxy.authorization.as_ref().map(|value| format!("Proxy-Authorization: {value}\r\n"));
    let request =
        format!("CONNECT {place} HTTP/1.1\r\nHost: {place}\r\n{}\r\n", credentials.unwrap_or_default());
    stream.write_all(request.as_bytes()).await?;

    // Whatever follows the response belongs to the tunnel, and must stay in the socket.
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        if response.len() == MAX_RESPONSE_BYTES {
            return Err(ErrorKind::InvalidData.into());
        }
        response.push(stream.read_u8().await?);
    }

    let response = String::from_utf8_lossy(&response);
    let status = response.strip_prefix("HTTP/").and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok());
    status.ok_or_else(|| ErrorKind::InvalidData.into())
}
