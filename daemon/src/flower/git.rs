//! Asks git which files of an app it ignores. All functions block.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{Seek as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

/// Returns those of the relative `files` in the canonical folder `root` that git's rules ignore, even if they are
/// tracked.
///
/// # Errors
/// There are rules, but git is missing or cannot read them. Going on could reveal what they ignore.
pub(super) fn ignored(root: &Path, files: &[PathBuf]) -> anyhow::Result<BTreeSet<PathBuf>> {
    let folders: BTreeSet<&Path> = files.iter().flat_map(|file| file.ancestors().skip(1)).collect();
    let has = |folder: &Path, name: &str| root.join(folder).join(name).exists();

    let mut ignored = BTreeSet::new();
    if root.ancestors().any(|folder| has(folder, ".git")) {
        ignored.extend(check_ignore(&mut git(root), Path::new(""), files)?);
    } else if folders.iter().any(|folder| has(folder, ".gitignore")) {
        // Git reads rules only in a repository, so it gets an empty one.
        let empty = tempfile::tempdir()?;
        run(git(empty.path()).args(["init", "--quiet", "--bare", "--template="]))?;
        let mut command = git(root);
        command.env("GIT_DIR", empty.path()).env("GIT_WORK_TREE", root);
        ignored.extend(check_ignore(&mut command, Path::new(""), files)?);
    }

    // A repository inside the app has its own configuration.
    for folder in folders.into_iter().filter(|folder| folder.parent().is_some() && has(folder, ".git")) {
        ignored.extend(check_ignore(&mut git(&root.join(folder)), folder, files)?);
    }
    Ok(ignored)
}

fn git(dir: &Path) -> Command {
    let mut command = Command::new("git");
    // In a hook, these variables name the hook's repository.
    command.current_dir(dir).env_remove("GIT_DIR").env_remove("GIT_WORK_TREE");
    command
}

/// Returns the ignored ones among those `files` that are in `folder`, where `git` starts.
fn check_ignore(git: &mut Command, folder: &Path, files: &[PathBuf]) -> anyhow::Result<Vec<PathBuf>> {
    let mut input = tempfile::tempfile()?;
    for path in files.iter().filter_map(|file| file.strip_prefix(folder).ok()) {
        // Without the prefix, git would interpret a leading colon.
        input.write_all(&[b"./", path.as_os_str().as_bytes(), b"\0"].concat())?;
    }
    input.rewind()?;

    let output = run(git.args(["check-ignore", "--no-index", "--stdin", "-z"]).stdin(input))?;
    let paths = output.split(|byte| *byte == 0).filter_map(|path| path.strip_prefix(b"./"));
    Ok(paths.map(|path| folder.join(OsStr::from_bytes(path))).collect())
}

fn run(git: &mut Command) -> anyhow::Result<Vec<u8>> {
    let output = git.output().context("install git, which has to say what the app's rules ignore")?;

    // Git exits with 1 if it ignores nothing, and only warns about rules that it cannot read.
    ensure!(
        matches!(output.status.code(), Some(0 | 1)) && output.stderr.is_empty(),
        "git cannot say which files it ignores, until this is corrected: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(output.stdout)
}
