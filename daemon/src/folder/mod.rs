//! Checkpoints as files and folders on a local disk, and as the tar streams that carry folders over HTTP.
//!
//! ```text
//!   exclude   which paths are left out     source   reads a file or folder that may be in use
//!   tar       the archive format           unpack   writes a file or folder
//! ```

mod exclude;
mod source;
pub(crate) mod tar;
mod unpack;

pub(crate) use self::exclude::{Exclude, OWN_FILES};
pub(crate) use self::source::Source;
pub(crate) use self::unpack::{unpack, write_file};

/// Size of the buffer for reading and writing checkpoint files.
pub(crate) const PIECE_BYTES: usize = 256 * 1024;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
