//! Stores the ServerApp's checkpoints together with the files of earlier rounds, which a replay needs.
//!
//! Python decides which files of a checkpoint to keep when it writes the next one. They move into the folder
//! [`REPLAY_FOLDER`] by reference to their chunks, so no data is written or sent twice.
//!
//! A checkpoint's manifest is sent with every put, and would grow with every round. So only some checkpoints, the
//! *bases*, list all kept files. The others list those that were added since the last base, which the job's
//! catalog retains for them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use replication::blobs::{Blobs, PinnedBlob};

use crate::Error;
use crate::jobs::{BASE_FILE, REPLAY_FOLDER};

/// Up to this number of kept files, every checkpoint is a base.
const FEW_FILES: usize = 32;
/// The free space that is left for this many checkpoints, for the messages of a round and the retained checkpoints.
const RESERVED_CHECKPOINTS: u64 = 8;
/// The kept files must leave room for the model within the store's limit on one checkpoint.
const MAX_KEPT_BYTES: u64 = replication::checkpoint::MAX_CHECKPOINT_BYTES / 2;
/// The limit in a store without a disk, where each checkpoint has its own copy of the kept files.
const MAX_KEPT_BYTES_IN_MEMORY: u64 = 8 << 20;

#[derive(Debug, Clone)]
struct Place {
    folder: PinnedBlob,
    range: Range<u64>,
}

/// The files of the newest checkpoint, including those in its base.
#[derive(Debug, Clone, Default)]
pub(super) struct Archive {
    files: BTreeMap<String, Place>,
    /// The kept files that the last base lacks. `None` if the next checkpoint must be a base.
    recent: Option<BTreeSet<String>>,
}

fn places(folder: &PinnedBlob) -> impl Iterator<Item = (String, Place)> {
    let mut end = 0;
    folder.files().unwrap_or_default().iter().filter(|file| file.path != BASE_FILE).map(move |file| {
        end += file.bytes;
        (file.path.clone(), Place { folder: folder.clone(), range: end - file.bytes..end })
    })
}

fn is_kept(path: &str) -> bool {
    path.starts_with(REPLAY_FOLDER)
}

/// Returns whether to write a base, when `recent` of `all` kept files were added since the last one. At this
/// point, repeating the recent files has cost as much as a base does.
fn is_base_due(recent: usize, all: usize) -> bool {
    all <= FEW_FILES || recent * recent >= 4 * all
}

impl Archive {
    pub(super) fn new(newest: &PinnedBlob, base: Option<&PinnedBlob>) -> Self {
        let older = base.into_iter().flat_map(places).filter(|(path, _)| is_kept(path));
        Self { files: older.chain(places(newest)).collect(), recent: None }
    }

    /// Returns the size in bytes of each file.
    pub(super) fn sizes(&self) -> BTreeMap<String, u64> {
        self.files.iter().map(|(path, place)| (path.clone(), place.range.end - place.range.start)).collect()
    }

    /// Returns the files `paths` as a folder.
    pub(super) async fn select(&self, blobs: &Blobs, paths: &[String]) -> Result<PinnedBlob, Error> {
        let mut upload = blobs.upload_folder();
        for path in paths {
            let Place { folder, range } = self.find(path)?;
            upload.copy_file(path, folder, range.clone()).await?;
        }
        Ok(upload.finish().await?)
    }

    fn find(&self, path: &str) -> Result<&Place, Error> {
        self.files.get(path).ok_or_else(|| Error::Invalid(format!("the checkpoint has no file {path:?}")))
    }

    /// Returns the next checkpoint, and the archive after it is committed. It has the files of `new`, and the kept
    /// files except `forget`. `keep` maps files of the current checkpoint to the paths under which to keep them.
    pub(super) async fn extend(
        &self,
        blobs: &Blobs,
        new: &PinnedBlob,
        keep: &BTreeMap<String, String>,
        forget: &[String],
    ) -> Result<(PinnedBlob, Self), Error> {
        let Self { mut files, mut recent } = self.clone();
        files.retain(|path, _| is_kept(path));
        for path in forget {
            files.remove(path);
            // Only a new base frees the space of a file in the old one.
            recent.take_if(|recent| !recent.remove(path));
        }
        for (from, to) in keep {
            files.insert(to.clone(), self.find(from)?.clone());
            recent.iter_mut().for_each(|recent| _ = recent.insert(to.clone()));
        }
        recent.take_if(|recent| is_base_due(recent.len(), files.len()));

        let mut upload = blobs.upload_folder();
        let is_listed = |path: &String| recent.as_ref().is_none_or(|recent| recent.contains(path));
        let kept = files.iter().filter(|(path, _)| is_listed(path));
        for (path, Place { folder, range }) in
            places(new).chain(kept.map(|(path, place)| (path.clone(), place.clone())))
        {
            upload.copy_file(&path, &folder, range).await?;
        }
        if recent.is_none() {
            upload.next_file(BASE_FILE).await?;
        }
        let checkpoint = upload.finish().await?;
        files.extend(places(&checkpoint));
        Ok((checkpoint, Self { files, recent: Some(recent.unwrap_or_default()) }))
    }

    /// Returns how many bytes the kept files may take: half of the space that they could, so that they give way
    /// as other data fills a disk. `free_bytes` is the free space on the fullest disk, if the store has disks.
    pub(super) fn room_bytes(&self, free_bytes: Option<u64>) -> u64 {
        let total = |kept: bool| -> u64 {
            let files = self.files.iter().filter(|(path, _)| is_kept(path) == kept);
            files.map(|(_, place)| place.range.end - place.range.start).sum()
        };
        free_bytes.map_or(MAX_KEPT_BYTES_IN_MEMORY, |free_bytes| {
            let usable = free_bytes.saturating_add(total(true));
            (usable.saturating_sub(RESERVED_CHECKPOINTS * total(false)) / 2).min(MAX_KEPT_BYTES)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn model(blobs: &Blobs, round: u64) -> PinnedBlob {
        let mut upload = blobs.upload_folder();
        upload.next_file("model").await.unwrap();
        upload.write(&round.to_le_bytes()).await.unwrap();
        upload.finish().await.unwrap()
    }

    fn kept(round: u64) -> String {
        format!("{REPLAY_FOLDER}{round}")
    }

    #[tokio::test]
    async fn a_checkpoint_and_its_base_have_every_kept_round_and_list_few() {
        let blobs = Blobs::default();
        let mut archive = Archive::default();
        let mut base = None;
        let mut listed = 0;
        for round in 1..=400 {
            let keep = (round > 1).then(|| ("model".into(), kept(round - 1))).into_iter().collect();
            let forget = if round == 300 { vec![kept(1), kept(298)] } else { Vec::new() };
            let checkpoint;
            (checkpoint, archive) =
                archive.extend(&blobs, &model(&blobs, round).await, &keep, &forget).await.unwrap();
            listed += checkpoint.files().unwrap().len();
            if checkpoint.range_of(BASE_FILE).is_some() {
                base = Some(checkpoint.clone());
            }
            assert_eq!(Archive::new(&checkpoint, base.as_ref()).sizes(), archive.sizes(), "round {round}");
        }
        assert!(listed < 400 * 25, "{listed} files were listed, and 80,000 would be without bases");
        assert_eq!(archive.sizes().len(), 398);
        let selected = archive.select(&blobs, &[kept(2), kept(399)]).await.unwrap();
        assert_eq!(selected.load().await.unwrap().bytes(), &[2_u64, 399].map(u64::to_le_bytes).concat());
        assert!(archive.select(&blobs, &[kept(1)]).await.is_err());
    }

    #[tokio::test]
    async fn kept_files_take_half_of_the_space_that_checkpoints_leave() {
        let blobs = Blobs::default();
        let first = Archive::new(&model(&blobs, 1).await, None);
        let keep = [("model".into(), kept(1))].into();
        let (_, second) = first.extend(&blobs, &model(&blobs, 2).await, &keep, &[]).await.unwrap();
        assert_eq!([first.room_bytes(Some(264)), second.room_bytes(Some(256))], [100, 100]);
        assert_eq!(second.room_bytes(Some(50)), 0);
    }
}
