//! The on-disk stores of a run: their folder, resuming from them, and recovery after some were lost.

pub mod disk;
pub mod recovery;
pub mod resume;
