//! The on-disk stores of a run: their folder, resuming from them, and disks that can lose power.

pub mod disk;
pub mod resume;
pub mod volume;
