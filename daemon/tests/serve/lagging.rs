//! A transport that can hold back the log for chosen hosts, while heartbeats and checkpoint data still reach
//! them. Such a host has the bytes of a checkpoint long before its record.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use replication::NodeId;
use replication::transport::signer::Signer;
use replication::transport::{Class, Frame, Handler, Traffic, Transport, TransportError};
use tokio::sync::watch;

#[derive(Debug)]
pub(crate) struct Lagging {
    pub(crate) inner: Arc<dyn Transport>,
    /// The hosts that currently receive no records.
    pub(crate) hosts: watch::Receiver<BTreeSet<NodeId>>,
}

#[async_trait]
impl Transport for Lagging {
    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        if matches!(class, Class::Log | Class::Digest) {
            let _ = self.hosts.clone().wait_for(|hosts| !hosts.contains(&to)).await;
        }
        self.inner.request(to, class, request).await
    }

    fn local(&self) -> NodeId {
        self.inner.local()
    }

    fn peers(&self) -> Vec<NodeId> {
        self.inner.peers()
    }

    fn serve(&self, handler: Arc<dyn Handler>) {
        self.inner.serve(handler);
    }

    fn connected(&self) -> watch::Receiver<Vec<NodeId>> {
        self.inner.connected()
    }

    fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.inner.round_trips()
    }

    fn progress(&self, peer: Option<NodeId>) -> u64 {
        self.inner.progress(peer)
    }

    fn signer(&self) -> Arc<dyn Signer> {
        self.inner.signer()
    }

    fn traffic(&self) -> Traffic {
        self.inner.traffic()
    }

    fn disconnect(&self, peer: NodeId) {
        self.inner.disconnect(peer);
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
