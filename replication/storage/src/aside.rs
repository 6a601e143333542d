//! Moves a damaged store out of the way, so that its node can start with an empty one. Nothing is deleted.
//!
//! The files of `node-1.redb` go into the folder `node-1.damaged/1` beside it, those of the next damaged store
//! into `node-1.damaged/2`, and so on.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::{Storage, StorageError, sync_parent};

impl Storage {
    /// Returns the folder for the damaged predecessors of the database at `path`. It exists only if there was one.
    pub fn damaged_folder(path: &Path) -> PathBuf {
        path.with_extension("damaged")
    }

    /// Moves the files of the closed store at `path` into a new folder, and returns that folder. Blocks.
    pub fn set_aside(path: &Path) -> Result<PathBuf, StorageError> {
        move_files(path).map_err(|error| StorageError::Io {
            file: path.display().to_string(),
            reason: format!("it is damaged, and cannot be set aside: {error}"),
        })
    }
}

fn move_files(database: &Path) -> io::Result<PathBuf> {
    let parent = Storage::damaged_folder(database);
    // The database moves last, so that the next start completes a move that was interrupted.
    let mut files = vec![Storage::chunk_file(database), database.into()];
    files.retain(|file| file.exists());
    let target =
        |number: u64, file: &Path| parent.join(number.to_string()).join(file.file_name().unwrap_or_default());

    let mut number = 1;
    while files.iter().any(|file| target(number, file).exists()) {
        number += 1;
    }
    let folder = parent.join(number.to_string());
    fs::create_dir_all(&folder)?;
    sync_parent(&folder)?;
    sync_parent(&parent)?;

    for file in &files {
        let moved = target(number, file);
        fs::rename(file, &moved)?;
        sync_parent(&moved)?;
        sync_parent(file)?;
    }
    Ok(folder)
}
