//! The network: the [`transport`] between nodes, the encoding of messages, and their timeouts.

mod pace;
pub(crate) mod timers;
pub mod wire;

#[doc(no_inline)]
pub use transport;

pub use self::timers::{TimedOut, Timers};
