//! A host's side of the [check of all pairs](super::pairs): it greets the other hosts over UDP, and notes who has greeted it.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};

use serde::{Deserialize, Serialize};

/// Tells a host whom to greet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Greeting {
    /// The host's own address.
    pub address: Ipv4Addr,
    pub ports: Vec<u16>,
    pub peers: Vec<Ipv4Addr>,
}

/// Sends greetings, and listens for those of others until it is dropped.
#[derive(Debug)]
pub(super) struct Greeter {
    /// It has a port of its own. Otherwise a stateful firewall would let the peers' greetings in as replies.
    sender: UdpSocket,
    listeners: Vec<(u16, UdpSocket)>,
    heard: BTreeSet<SocketAddrV4>,
}

impl Greeter {
    pub(super) fn bind(greeting: &Greeting) -> io::Result<Self> {
        let bind = |port| {
            let socket = UdpSocket::bind((greeting.address, port))?;
            socket.set_nonblocking(true)?;
            io::Result::Ok(socket)
        };
        let listeners = greeting.ports.iter().map(|&port| Ok((port, bind(port)?)));
        let listeners = listeners.collect::<io::Result<_>>()?;
        Ok(Self { sender: bind(0)?, listeners, heard: BTreeSet::new() })
    }

    /// Greets each peer once on each port. Returns the peers that have been heard so far, each with the port that it has reached.
    pub(super) fn greet(&mut self, greeting: &Greeting) -> BTreeSet<SocketAddrV4> {
        for (port, listener) in &self.listeners {
            // A greeting names its sender, because a NAT may change the source address.
            let mut octets = [0; 4];
            while listener.recv(&mut octets).is_ok() {
                if greeting.peers.contains(&octets.into()) {
                    self.heard.insert(SocketAddrV4::new(octets.into(), *port));
                }
            }

            for &peer in &greeting.peers {
                // The peer reports what has not arrived.
                let _ = self.sender.send_to(&greeting.address.octets(), (peer, *port));
            }
        }
        self.heard.clone()
    }
}
