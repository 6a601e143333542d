//! Federated learning on CIFAR-10, or with a user's client. An aggregator sends *fit* (train) and *evaluate*
//! instructions, and workers respond with results. The aggregator averages the trained parameters (FedAvg, McMahan
//! et al. 2017) and writes checkpoints to a store. The terms are those of the Flower framework.

mod aggregator;
mod array_average;
mod average;
mod checkpoint;
mod cifar;
mod config;
mod data;
mod dispatch;
mod engine;
mod engine_builtin;
#[cfg(feature = "torch")]
mod engine_torch;
mod evaluator;
mod event;
mod fit_time;
#[cfg(feature = "fuzz")]
pub mod fuzz;
mod initial;
mod kernels;
mod leadership;
mod learner;
mod local;
pub mod model;
mod node;
mod participant;
mod pickled;
mod policy;
mod pooled;
mod probe;
mod protocol;
mod registrations;
mod resume;
mod seed;
pub mod shard;
mod sized;
mod slices;
mod source;
mod synthetic;
mod train;
mod trainer;
mod worker;

pub use array_average::{ArrayAverage, ArrayLayout};
pub use average::{Accumulator, Average, AverageError};
pub use checkpoint::assemble;
pub use cifar::{DatasetStatus, FileStatus, Location, SHARD_FILE, status};
pub use config::{Client, Config, EngineKind, Partition, Policy, Profile, Training};
pub use data::{ARCHIVE_BYTES, ARCHIVE_MD5, ARCHIVE_SHA256, ARCHIVE_URL, DataError, Examples, PIXELS, Split};
pub use engine::open_engine;
pub use engine_builtin::BuiltinEngine;
#[cfg(feature = "torch")]
pub use engine_torch::TorchEngine;
pub use evaluator::{Evaluator, Score, TestSet};
pub use event::{Event, Events, MISSED_DEADLINE};
pub use fit_time::{FitTime, FitTimeSampler};
pub use learner::{Learner, LearnerError, Update};
pub use local::{LocalError, LocalLearner};
pub use model::ModelError;
pub use node::{JobError, run};
pub use participant::{Models, Participant};
pub use pooled::PooledModels;
pub use shard::ShardError;
pub use sized::SizedLearner;
pub use source::Source;
pub use synthetic::write_synthetic;
pub use train::{BatchOrder, Cancel, Engine, EngineError, Evaluation, FitOutcome};
pub use trainer::Trainer;
