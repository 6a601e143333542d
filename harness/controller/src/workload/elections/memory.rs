//! A temporary in-memory folder for the stores of the election benchmark.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;

/// A memory-backed file system.
const MEMORY_FOLDER: &str = "/dev/shm";

/// Shell script that removes the folder in its argument when its standard input closes.
const KEEPER: &str = r#"cat; rm -rf -- "$1""#;

/// A temporary folder, in memory if possible. A separate process removes it, because this process may be
/// killed.
pub(crate) struct MemoryFolder {
    pub(crate) path: PathBuf,
    keeper: Child,
}

impl MemoryFolder {
    pub(crate) fn make() -> anyhow::Result<Self> {
        let mut folder = tempfile::Builder::new();
        let folder = folder.prefix("harness-election-");
        let made = folder.tempdir_in(Path::new(MEMORY_FOLDER)).or_else(|_| folder.tempdir());
        let made = made.context("cannot create a folder for the stores; specify one with --store")?;
        let mut keeper = Command::new("sh");
        keeper.args(["-c", KEEPER, "sh"]).arg(made.path()).stdin(Stdio::piped()).stdout(Stdio::null());
        // A separate process group keeps Ctrl-C from killing the cleanup process.
        let keeper = keeper.process_group(0).spawn().context("cannot start sh")?;
        Ok(Self { path: made.keep(), keeper })
    }
}

impl Drop for MemoryFolder {
    fn drop(&mut self) {
        drop(self.keeper.stdin.take());
        if let Err(error) = self.keeper.wait() {
            tracing::warn!("{} may not have been removed: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_is_removed_even_if_the_process_is_killed() {
        let mut folder = MemoryFolder::make().unwrap();
        std::fs::write(folder.path.join("node-1.redb"), "").unwrap();
        // Close the cleanup process's stdin, as the kernel would if this process were killed.
        drop(folder.keeper.stdin.take());
        assert!(folder.keeper.wait().unwrap().success());
        assert!(!folder.path.exists());
    }
}
