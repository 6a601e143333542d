//! Asks the kernel which user owns a TCP socket of this machine, as `SO_PEERCRED` does for a Unix socket.
//!
//! A query of `sock_diag(7)` takes microseconds. Kernels without it offer only `/proc/net/tcp`, which takes
//! milliseconds. The Python client does the same in `peer.py`.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::FromRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The size of `nlmsghdr` and `inet_diag_msg`, in which the following fields are.
const REPLY_BYTES: usize = 88;
const TYPE_OFFSET: usize = 4;
const REMOTE_PORT_OFFSET: usize = 22;
const UID_OFFSET: usize = 80;
const INODE_OFFSET: usize = 84;

/// Whether `sock_diag` has ever answered. It reports its own absence like that of a socket.
static HAS_SOCK_DIAG: AtomicBool = AtomicBool::new(false);

/// Returns the user id of whoever listens at `address`.
#[must_use]
pub fn listener_uid(address: SocketAddr) -> Option<u32> {
    let any: IpAddr =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    socket_uid(address, SocketAddr::new(any, 0))
}

/// Returns the user id of the server to which `client` is connected.
pub(crate) fn server_uid(server: SocketAddr, client: SocketAddr) -> Option<u32> {
    // A connection has no owner until it is accepted. Ask for the listener first, which may be replaced after that.
    let listener = listener_uid(server).filter(|_| server.ip().is_loopback());
    socket_uid(server, client).or(listener)
}

/// Returns the user id of the socket at `local` that is connected to `remote`, if a process has it open. Any other
/// socket has no inode, and may be listed as root's.
pub(crate) fn socket_uid(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    match query(local, remote) {
        Ok(reply) => {
            HAS_SOCK_DIAG.store(true, Ordering::Relaxed);
            uid_in_reply(&reply, remote)
        }
        Err(_) if HAS_SOCK_DIAG.load(Ordering::Relaxed) => None,
        Err(_) => uid_in_proc(local, remote),
    }
}

fn query(local: SocketAddr, remote: SocketAddr) -> io::Result<[u8; REPLY_BYTES]> {
    let kind = libc::SOCK_DGRAM | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
    // SAFETY: the call takes no pointers.
    let descriptor = unsafe { libc::socket(libc::AF_NETLINK, kind, libc::NETLINK_SOCK_DIAG) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is open, and nothing else owns it.
    let mut kernel = unsafe { File::from_raw_fd(descriptor) };

    // The kernel answers before the write returns.
    kernel.write_all(&request(local, remote))?;
    let mut reply = [0; REPLY_BYTES];
    kernel.read_exact(&mut reply)?;
    if u16::from_ne_bytes(field(&reply, TYPE_OFFSET)) != SOCK_DIAG_BY_FAMILY {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(reply)
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut request = Vec::new();
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend([0; 8]); // No sequence number or sender.

    request.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    request.extend([0xff; 4]); // Any state.
    request.extend(local.port().to_be_bytes());
    request.extend(remote.port().to_be_bytes());
    for address in [local, remote] {
        let mut padded = octets(address);
        padded.resize(16, 0);
        request.extend(padded);
    }
    request.extend([0; 4]); // No interface.
    request.extend([0xff; 8]); // No cookie.
    request
}

fn uid_in_reply(reply: &[u8; REPLY_BYTES], remote: SocketAddr) -> Option<u32> {
    // If there is no such connection, the kernel describes the port's listener instead.
    let is_wanted = u16::from_be_bytes(field(reply, REMOTE_PORT_OFFSET)) == remote.port();
    let is_open = u32::from_ne_bytes(field(reply, INODE_OFFSET)) != 0;
    (is_wanted && is_open).then(|| u32::from_ne_bytes(field(reply, UID_OFFSET)))
}

fn field<const N: usize>(reply: &[u8; REPLY_BYTES], offset: usize) -> [u8; N] {
    std::array::from_fn(|index| reply[offset + index])
}

fn octets(address: SocketAddr) -> Vec<u8> {
    match address.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Like [`socket_uid`], from the table of `proc_net(5)`.
fn uid_in_proc(local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    let table =
        std::fs::read_to_string(if local.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" }).ok()?;
    let wanted = [local, remote].map(|address| {
        let octets = octets(address);
        let words = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
        format!("{}:{:04X}", words.collect::<String>(), address.port())
    });

    table.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, local, remote, _, _, _, _, uid, _, inode, ..] if [local, remote] == wanted && inode != "0" => {
            uid.parse().ok()
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use common::user::own_uid;

    use super::*;

    #[test]
    fn an_open_connection_has_its_user_and_a_closed_one_has_none() {
        for uid_of in [socket_uid, uid_in_proc] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let server = listener.local_addr().unwrap();
            let stream = TcpStream::connect(server).unwrap();
            let client = stream.local_addr().unwrap();
            assert_eq!(uid_of(client, server), Some(own_uid()));
            assert_eq!(server_uid(server, client), Some(own_uid()));
            assert_eq!(uid_of(server, server), None, "a listener is no connection");

            drop(stream);
            assert_eq!(uid_of(client, server), None);
        }
    }
}
