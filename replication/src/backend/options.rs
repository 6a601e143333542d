//! The trait that makes a protocol selectable as a backend.

use std::any::Any;
use std::sync::Arc;

use rand_chacha::ChaCha8Rng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use transport::Frame;
use transport::signer::Signer;

use crate::backend::rules::Rules;
use crate::config::{CommonOptions, Conditions, Config, Description};
use crate::protocol::{Context, Opening, Protocol};
use crate::store::ReadLog;
use crate::store::refill::Refill;

/// Falsifies one of a protocol's own messages for Byzantine faults, or returns `None` for any other frame.
pub type Contradict = fn(&Frame, &dyn Signer, &mut ChaCha8Rng) -> Option<Frame>;

/// The options of one backend: a struct that flags, experiments and manifests all deserialize into. A field
/// that users may set needs an entry in [`Description::flags`]. Add the type to the registry with [`register!`](crate::register).
pub trait Options: Rules + Serialize + DeserializeOwned + Any + Send + Sync {
    /// The backend's name and static properties.
    const DESCRIPTION: Description;
    /// For a protocol that signs its messages: how a Byzantine node contradicts itself.
    const CONTRADICT: Option<Contradict> = None;
    /// For a protocol that keeps its records in a log: how a disaster recovery reads that log.
    const READ_LOG: Option<ReadLog> = None;

    /// Returns the options that apply if the user gives none.
    fn defaults(common: &CommonOptions, conditions: &Conditions) -> Self;

    /// Starts the protocol on one node. The settings have passed [`Rules::check`].
    fn start(&self, context: Context) -> Opening<Arc<dyn Protocol>>;

    /// Returns how a node rebuilds a lost disk from its peers before it starts. Without this, a node with a wiped
    /// disk takes part as if it had never stored anything.
    fn refill(&self, config: Config) -> Option<Box<dyn Refill>>;
}
