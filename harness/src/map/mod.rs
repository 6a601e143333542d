//! Runs the same job with several stores and the same seeds, so that the stores can be compared by `harness
//! map` and `harness advise`.

mod definition;
mod run;

pub use definition::{BUILT_IN, Definition};
pub use run::Run;
pub(crate) use run::batch;
