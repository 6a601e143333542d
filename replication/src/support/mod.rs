//! Small tools that every layer uses.

pub mod changes;
pub mod duration;
pub(crate) mod hash;
pub mod limit;
pub mod options;
pub mod private;
pub mod supervisor;
pub mod work;
