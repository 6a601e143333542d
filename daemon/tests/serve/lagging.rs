//! Holds back the log for chosen hosts, while heartbeats and checkpoint data still reach them. Such a host has
//! the bytes of a checkpoint long before its record.

use std::collections::BTreeSet;

use async_trait::async_trait;
use replication::NodeId;
use tokio::sync::watch;
use transport::intercept::Interceptor;
use transport::{Class, Frame, Transport, TransportError};

/// The hosts that currently receive no records.
#[derive(Debug)]
pub(crate) struct Lagging(pub(crate) watch::Receiver<BTreeSet<NodeId>>);

#[async_trait]
impl Interceptor for Lagging {
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError> {
        if matches!(class, Class::Log | Class::Digest) {
            let _ = self.0.clone().wait_for(|hosts| !hosts.contains(&to)).await;
        }
        inner.request(to, class, request).await
    }
}
