//! Small tools that every layer uses.

pub mod changes;
pub mod duration;
pub mod limit;
pub mod supervisor;
pub mod work;
