//! Constants and defaults of the Flower runtime.

use std::path::PathBuf;

use crate::text::has_extension;

/// The name of the file that holds the global model, inside the checkpoint folder of a Flower app.
pub const MODEL_FILE: &str = "model.safetensors";
/// The maximum number of trainers (machines that only train) in a cluster.
pub const MAX_TRAINERS: usize = 1000;
/// Trainer node ids start after this value, which is above all host ids.
pub const TRAINER_BASE: u64 = 10_000_000_000;

/// Returns the Python of the virtual environment in which this program is installed, or else `python3`.
///
/// `PATH` alone would not find the former, because neither `sudo` nor a system service activates an environment.
#[must_use]
pub fn default_python() -> PathBuf {
    match std::env::current_exe() {
        Ok(program) if program.with_file_name("../pyvenv.cfg").is_file() => program.with_file_name("python3"),
        _ => "python3".into(),
    }
}

/// Returns whether a value of `--run-config` names a file.
#[must_use]
pub fn is_config_file(option: &str) -> bool {
    has_extension(option, "toml") && !option.contains('=')
}
