//! Tells the official CIFAR-10 from other files of the same shape.

use ring::digest::{self, SHA256};
use serde::{Deserialize, Serialize};
use workloads::federated::{DataError, Location, Split};

use super::{FILE_RECORDS, hex};

/// What `sha256sum` prints for the official `data_batch_1.bin` to `data_batch_5.bin`, and `test_batch.bin`.
const OFFICIAL_SHA256: [&str; 6] = [
    "cee916563c9f80d84e3cc88e17fdc0941787f1244f00a67874d45b261883ada5",
    "a591ca11fa1708a91ee40f54b3da4784ccd871ecf2137de63f51ada8b3fa57ed",
    "bbe8596564c0f86427f876058170b84dac6670ddf06d79402899d93ceea26f67",
    "014e562d6e23c72197cc727519169a60359f5eccd8945ad5a09d710285ff4e48",
    "755304fc0b379caeae8c14f0dac912fbc7d6cd469eb67a1029a08a39453a9add",
    "8e2eb146ae340b09e24670f29cabc6326dba54da8789dab6768acf480273f65b",
];

/// What the files of `--data` are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Dataset {
    /// Every label and pixel is that of the official CIFAR-10.
    Official,
    /// Other or damaged images.
    Unofficial,
    /// One node's part, from `harness data shards`, which the official checksums cannot verify.
    Shard,
}

impl Dataset {
    /// Reads all of `source`, which also checks its labels.
    pub(super) fn of(source: &Location) -> Result<Self, DataError> {
        let checksums = checksums(source)?;
        Ok(if source.shard()?.is_some() {
            Self::Shard
        } else if checksums == OFFICIAL_SHA256 {
            Self::Official
        } else {
            Self::Unofficial
        })
    }

    /// Says in a sentence what the files are.
    #[must_use]
    pub const fn describe(self) -> &'static str {
        match self {
            Self::Official => "the files are the official CIFAR-10",
            Self::Unofficial => "the files are not the official CIFAR-10: their images or labels differ",
            Self::Shard => "the files are one node's shard, which the official checksums cannot verify",
        }
    }
}

/// Returns the SHA-256 that each file has in the binary version, so that the Python version gives the same.
fn checksums(source: &Location) -> Result<Vec<String>, DataError> {
    let mut checksums = Vec::new();
    for split in [Split::Train, Split::Test] {
        let mut files = vec![digest::Context::new(&SHA256); split.examples() as usize / FILE_RECORDS];
        source.scan(split, |index, record| files[index as usize / FILE_RECORDS].update(record))?;
        checksums.extend(files.into_iter().map(|file| hex(file.finish())));
    }
    Ok(checksums)
}
