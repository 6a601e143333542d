//! The on-disk stores of a run: their folder, and resuming from them.

pub mod disk;
pub mod resume;
