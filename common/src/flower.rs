//! Constants of the Flower runtime.

/// The name of the file that holds the global model, inside the checkpoint folder of a Flower app.
pub const MODEL_FILE: &str = "model.safetensors";
/// The maximum number of trainers (machines that only train) in a cluster.
pub const MAX_TRAINERS: usize = 1000;
/// Trainer node ids start after this value, which is above all host ids.
pub const TRAINER_BASE: u64 = 10_000_000_000;
