//! Compares folders by the content of their files. A checkpoint's digest cannot do that, because it also covers
//! times. All functions block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use blake3::{Hash, Hasher};

use super::tar;

/// The BLAKE3 hash of each regular file of a folder, by its path from the top of the folder.
#[derive(Debug, Default)]
pub(crate) struct Checksums(BTreeMap<PathBuf, Hash>);

fn hash(content: impl Read) -> io::Result<Hash> {
    Ok(Hasher::new().update_reader(content)?.finalize())
}

impl Checksums {
    pub(crate) fn of_archive(archive: impl Read) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for content in ::tar::Archive::new(archive).entries()? {
            let mut content = content?;
            if let Some(entry) = tar::describe(&mut content)?.filter(|entry| entry.kind.has_content()) {
                files.insert(entry.path.into(), hash(content)?);
            }
        }
        Ok(Self(files))
    }

    /// Returns whether the folder has the file `relative` with the same content as the folder `other`.
    pub(crate) fn includes(&self, other: &Path, relative: &Path) -> bool {
        let Some(own) = self.0.get(relative) else { return false };
        File::open(other.join(relative)).and_then(hash).is_ok_and(|found| found == *own)
    }
}
