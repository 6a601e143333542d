//! Reads examples from CIFAR-10 in its binary or Python version (Krizhevsky 2009), or from a built-in synthetic
//! dataset of the same shape.
//!
//! A node reads only its own share of the examples, called its *shard*. This module does not download data,
//! keep the whole dataset in memory, or assign examples to nodes (see `shard`). All functions block; call
//! them outside of an async runtime.

use std::path::Path;

use super::cifar::Location;
use super::config::Config;
use super::data::{DataError, Examples, PIXELS, Split};
use super::shard::ShardId;
use super::synthetic;

/// A source of examples.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// CIFAR-10, in a folder or an archive, made with [`Source::open`].
    Cifar(Location),
    /// The built-in dataset, generated on demand. [`write_synthetic`](super::write_synthetic) writes it to
    /// files.
    Synthetic {
        /// The random seed for generating the images. The labels do not depend on it.
        seed: u64,
    },
}

impl Source {
    /// Opens CIFAR-10 at `path`, in its binary or Python version. `path` is a folder with the six files, a
    /// folder that contains `cifar-10-batches-bin/` or `cifar-10-batches-py/`, or the `.tar.gz` archive.
    ///
    /// Validation is cheap. For a folder, it checks the presence and size of the files. For an archive, it
    /// checks only the first entry; the rest is checked while it is read.
    ///
    /// # Errors
    /// Returns a [`DataError`] that names the faulty file and a remedy.
    pub fn open(path: &Path) -> Result<Self, DataError> {
        Location::open(path).map(Self::Cifar)
    }

    /// Opens the examples of the job `config`.
    pub(super) fn of(config: &Config) -> Result<Self, DataError> {
        config.data.as_deref().map_or(Ok(Self::Synthetic { seed: config.seed }), Self::open)
    }

    /// If the source holds only one node's share of the images (its shard), returns the ID of that shard. All
    /// other images in such a source are black.
    ///
    /// # Errors
    /// Fails if the shard file is unreadable or invalid.
    pub fn shard(&self) -> Result<Option<ShardId>, DataError> {
        match self {
            Self::Cifar(location) => location.shard(),
            Self::Synthetic { .. } => Ok(None),
        }
    }

    /// Checks that the source contains the shard `wanted`. A complete dataset contains every shard.
    ///
    /// # Errors
    /// Returns [`DataError::OtherShard`] if the source holds a different shard.
    pub fn check_shard(&self, wanted: ShardId) -> Result<(), DataError> {
        match (self, self.shard()?) {
            (Self::Cifar(Location::Folder(path) | Location::Archive(path)), Some(has)) if has != wanted => {
                Err(DataError::OtherShard { path: path.clone(), has: Box::new(has), wants: Box::new(wanted) })
            }
            _ => Ok(()),
        }
    }

    pub fn is_synthetic(&self) -> bool {
        matches!(self, Self::Synthetic { .. })
    }

    /// Returns the class of every example of `split`, by index. Reads the whole split in bounded memory.
    ///
    /// # Errors
    /// Fails if a file is unreadable or any label is invalid.
    pub fn labels(&self, split: Split) -> Result<Vec<u8>, DataError> {
        match self {
            Self::Cifar(location) => location.labels(split),
            Self::Synthetic { .. } => Ok((0..split.examples()).map(synthetic::label).collect()),
        }
    }

    /// Reads the examples of `split` at `indices`, in that order. Indices may repeat. From a folder, only
    /// these records are read; an archive is scanned once from start to end.
    ///
    /// # Errors
    /// Fails if an index is out of range, a file is unreadable or a label that was read is invalid.
    pub fn read(&self, split: Split, indices: &[u32]) -> Result<Examples, DataError> {
        if let Some(index) = indices.iter().find(|index| **index >= split.examples()) {
            return Err(DataError::Index { split, index: *index });
        }
        match self {
            Self::Cifar(location) => location.read(split, indices),
            Self::Synthetic { seed } => {
                let mut pixels = vec![0; indices.len() * PIXELS];
                for (index, pixels) in indices.iter().zip(pixels.as_chunks_mut().0) {
                    synthetic::render(*seed, split, *index, pixels);
                }
                Examples::new(indices.iter().map(|index| synthetic::label(*index)).collect(), pixels)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn examples_have_the_right_shape() {
        assert_eq!(Examples::new(vec![9], vec![0; PIXELS]).unwrap().len(), 1);
        for (labels, pixels) in [(vec![10], PIXELS), (vec![1], PIXELS - 1), (vec![], 1)] {
            assert!(matches!(Examples::new(labels, vec![0; pixels]), Err(DataError::Shape { .. })));
        }
    }

    #[test]
    fn an_index_out_of_range_is_an_error() {
        let source = Source::Synthetic { seed: 1 };
        let error = source.read(Split::Test, &[9_999, 10_000]).unwrap_err();
        assert!(matches!(error, DataError::Index { index: 10_000, .. }), "{error}");
    }
}
