//! Finds out which user of this host has sent a request.

use std::net::{IpAddr, SocketAddr};

/// The client of a connection. Every request carries it as an extension.
#[derive(Debug, Clone, Copy)]
pub enum Peer {
    /// A process with this user id, on a Unix socket.
    User(u32),
    /// A process at the other end of a TCP connection.
    Tcp { client: SocketAddr, server: SocketAddr },
}

impl Peer {
    /// Returns whether the client runs as root or as this process's user.
    pub fn is_trusted(self) -> bool {
        let user = match self {
            Self::User(user) => Some(user),
            Self::Tcp { client, server } => {
                let table = if client.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" };
                std::fs::read_to_string(table).ok().and_then(|table| owner(&table, client, server))
            }
        };
        user.is_some_and(|user| user == 0 || user == rustix::process::geteuid().as_raw())
    }
}

/// Returns the user who owns the client's socket, given the kernel's `table` of sockets (see proc_net(5)).
fn owner(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let wanted = [client, server].map(|address| {
        let octets = match address.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        let words = octets.as_chunks().0.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
        format!("{}:{:04X}", words.collect::<String>(), address.port())
    });
    table.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        // A socket that its process has closed has no inode, and is listed as root's.
        [_, local, remote, _, _, _, _, user, _, inode, ..] if [local, remote] == wanted && inode != "0" => {
            user.parse().ok()
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_open_connection_has_its_user_and_a_closed_one_has_none() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert!(Peer::Tcp { client, server }.is_trusted());
        drop(stream);
        assert!(!Peer::Tcp { client, server }.is_trusted());
    }
}
