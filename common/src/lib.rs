//! What the programs `checkpoint-store` and `harness` share, so that `harness` can be built without the daemon.

#[cfg(target_pointer_width = "64")]
pub mod allocator;
pub mod flower;
pub mod peer;
pub mod server;
