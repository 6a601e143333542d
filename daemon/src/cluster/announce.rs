//! Keeps the trainers informed of the hosts, whether or not an app is running.
//!
//! There is one message, without content. From a trainer it asks for the [`Directory`]. From a host it says that the
//! directory has changed, and the trainer then asks all hosts.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use replication::NodeId;
use tokio::time::timeout;
use transport::{Class, Frame};

use super::{Cluster, Directory, Trainers};
use crate::rpc;

/// How often a host looks whether the voters have changed. That causes no traffic.
const VOTERS_INTERVAL: Duration = Duration::from_secs(1);

impl Directory {
    /// The tag of the message on the learning plane.
    pub const TAG: u8 = 0x74;

    pub(crate) fn message() -> Frame {
        Frame::new(Self::TAG, Bytes::new())
    }

    /// Returns the response to a trainer that has asked for the directory.
    #[must_use]
    pub fn response(&self) -> Frame {
        rpc::encode(Self::TAG, &rpc::reply(self))
    }
}

impl Cluster {
    pub(crate) fn directory(&self) -> Directory {
        let log = self.jobs().map(|jobs| jobs.log_end()).unwrap_or_default();
        let roster = self.applied.lock();
        let listed = Directory::from(&*roster);

        // A host that was replaced never hears that its successor has finished joining, except from the log.
        let voters: BTreeSet<NodeId> =
            roster.hosts.iter().map(|host| host.node).filter(|node| log.votes(*node)).collect();
        // The log is empty until the store has joined the cluster.
        if voters.is_empty() { listed } else { Directory { voters, ..listed } }
    }

    /// Waits until no trainer is connected.
    pub(crate) async fn until_trainers_left(&self) {
        let mut connected = self.planes.learning.connected();
        let _ = connected.wait_for(|nodes| nodes.iter().all(|node| Trainers::number(*node).is_none())).await;
    }

    /// Tells the connected trainers of each change of the directory. The others ask when they connect.
    pub(crate) async fn announce_changes(&self) -> ! {
        let transport = &self.planes.learning;
        let announce = |node| transport.request_within(node, Class::LearningControl, Directory::message(), 0);
        let mut file = self.file.subscribe();

        loop {
            let announced = self.directory();
            let connected = transport.connected().borrow().clone();
            let trainers = connected.into_iter().filter(|node| Trainers::number(*node).is_some());

            let announcing = async {
                join_all(trainers.map(announce)).await;
                std::future::pending::<!>().await
            };
            let changed = async {
                while self.directory() == announced {
                    let _ = timeout(VOTERS_INTERVAL, file.changed()).await;
                }
            };

            tokio::select! {
                () = changed => {}
                never = announcing => match never {},
            }
        }
    }
}
