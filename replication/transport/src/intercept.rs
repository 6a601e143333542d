//! Lets a test observe, delay or drop the requests that a node sends.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use support::NodeId;
use tokio::sync::watch;

use super::signer::Signer;
use super::{Class, Frame, Handler, Traffic, Transport, TransportError};

/// Handles the outgoing requests of an [`Intercepted`] transport.
#[async_trait]
pub trait Interceptor: fmt::Debug + Send + Sync + 'static {
    /// Replaces [`Transport::request`]. To send the request, pass it to `inner`.
    async fn request(
        &self,
        inner: &dyn Transport,
        to: NodeId,
        class: Class,
        request: Frame,
    ) -> Result<Frame, TransportError>;
}

/// A transport whose outgoing requests pass through an [`Interceptor`].
#[derive(Debug)]
pub struct Intercepted {
    inner: Arc<dyn Transport>,
    interceptor: Box<dyn Interceptor>,
}

impl Intercepted {
    pub fn new(inner: Arc<dyn Transport>, interceptor: impl Interceptor) -> Arc<Self> {
        Arc::new(Self { inner, interceptor: Box::new(interceptor) })
    }
}

#[async_trait]
impl Transport for Intercepted {
    async fn request(&self, to: NodeId, class: Class, request: Frame) -> Result<Frame, TransportError> {
        self.interceptor.request(&*self.inner, to, class, request).await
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

    fn shortest_round_trip(&self) -> Option<Duration> {
        self.inner.shortest_round_trip()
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

    fn incarnation(&self, peer: NodeId) -> Option<u64> {
        self.inner.incarnation(peer)
    }

    fn is_simulated(&self) -> bool {
        self.inner.is_simulated()
    }

    fn has_exited(&self, peer: NodeId) -> bool {
        self.inner.has_exited(peer)
    }

    fn disconnect(&self, peer: NodeId) {
        self.inner.disconnect(peer);
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
