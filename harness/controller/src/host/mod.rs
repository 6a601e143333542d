//! The machines that nodes run on: how to reach them, what they offer, and whether they are ready for a run.

pub mod capability;
pub mod doctor;
pub mod greeting;
pub mod info;
pub mod machine;
pub mod pairs;
pub mod probe;
mod prober;
pub mod reach;
