//! Selects one of the training engines that are compiled into this build.

use super::config::EngineKind;
use super::engine_builtin::BuiltinEngine;
use super::train::{Engine, EngineError};

/// Creates an engine.
///
/// # Errors
/// Returns [`EngineError::Unavailable`] for an engine that does not train the built-in model, and for
/// [`EngineKind::Torch`] in a build without the feature `torch`.
pub fn open_engine(kind: EngineKind) -> Result<Box<dyn Engine>, EngineError> {
    match kind {
        EngineKind::Builtin => Ok(Box::new(BuiltinEngine::new())),
        EngineKind::None => Err(EngineError::Unavailable {
            engine: "none",
            remedy: "it does not train; choose the engine 'builtin' for training",
        }),
        EngineKind::Python => Err(EngineError::Unavailable {
            engine: "python",
            remedy: "it trains only a client's model; choose the engine 'builtin' for the built-in one",
        }),
        #[cfg(feature = "torch")]
        EngineKind::Torch => Ok(Box::new(super::engine_torch::TorchEngine::new())),
        #[cfg(not(feature = "torch"))]
        EngineKind::Torch => Err(EngineError::Unavailable {
            engine: "torch",
            remedy: "in the source folder, run scripts/install-libtorch and build with --features torch, or choose the engine 'builtin'",
        }),
    }
}

#[cfg(test)]
#[path = "engine_tests.rs"]
mod tests;
