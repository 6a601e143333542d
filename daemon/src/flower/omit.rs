//! Decides what in an app's folder is no part of the app.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{fmt, fs};

use anyhow::{Context as _, bail};
use ignore::WalkBuilder;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::folder::Exclude;

/// Where apps start if the daemon's own working directory holds the machine's key.
pub(crate) const WORK_DIR: &str = "work";

/// Patterns as in `.gitignore`, separated by spaces.
const NAMES: [(Reason, &str); 5] = [
    (Reason::Hidden, ".*"),
    (Reason::Generated, "__pycache__/ /build/ pyvenv.cfg conda-meta/ *.fab"),
    (Reason::Store, "*.redb node-*.chunks *.states/ trainer-*.state/"),
    (Reason::Backup, r"*~ \#*# *.{bak,backup,old,orig,swp}"),
    (Reason::Credential, "*.{key,p12,pfx,jks,ppk,env} {credentials,secrets,kaggle}.{json,toml,yaml,yml}"),
];
/// How the line with the key begins in the file of a host or a trainer, and in those of other programs.
const KEY_LINES: [&str; 3] = ["private_key = ", "private_key=", "aws_secret_access_key"];
/// The labels of private keys in PEM (RFC 7468), OpenPGP (RFC 9580) and JSON.
const KEY_LABELS: [&str; 4] =
    ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----", "\"private_key\":\"", "\"private_key\": \""];

/// Why a file or a folder is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    Hidden,
    Generated,
    Store,
    LocalData,
    Backup,
    Credential,
    Unreadable,
    Ignored,
    Excluded,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Hidden => "hidden",
            Self::Generated => "generated",
            Self::Store => "store",
            Self::LocalData => "local data",
            Self::Backup => "backup",
            Self::Credential => "credential",
            Self::Unreadable => "unreadable",
            Self::Ignored => "gitignore",
            Self::Excluded => "--exclude",
        })
    }
}

/// Judges the relative `path` by its name and those of its parents.
pub(super) fn by_name(path: &Path, is_folder: bool) -> Option<Reason> {
    static RULES: LazyLock<[(Reason, Gitignore); NAMES.len()]> =
        LazyLock::new(|| NAMES.map(|(reason, patterns)| (reason, compile(patterns))));

    let matches = |rules: &Gitignore| rules.matched_path_or_any_parents(path, is_folder).is_ignore();
    RULES.iter().find(|(_, rules)| matches(rules)).map(|(reason, _)| *reason)
}

fn compile(patterns: &str) -> Gitignore {
    let mut builder = GitignoreBuilder::new(".");
    for pattern in patterns.split(' ') {
        builder.add_line(None, pattern).expect("the built-in patterns are valid");
    }
    builder.build().expect("the built-in patterns are valid")
}

/// Judges a folder by the `names` in it.
pub(super) fn by_entries(names: &[OsString]) -> Option<Reason> {
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    if has("pyvenv.cfg") || has("conda-meta") {
        Some(Reason::Generated)
    } else if has("backup.json") && has("jobs") {
        Some(Reason::Backup)
    } else {
        names.iter().any(|name| name.as_encoded_bytes().ends_with(b".redb")).then_some(Reason::Store)
    }
}

/// Judges the entry `name` by the `names` next to it. A daemon's working folder holds that machine's data.
pub(super) fn by_neighbours(name: &OsStr, names: &[OsString]) -> Option<Reason> {
    let is_key = |name: &OsString| {
        let name = name.to_string_lossy();
        let patterns = [("node-", ".key"), ("trainer-", ".toml")];
        patterns.into_iter().any(|(start, end)| name.starts_with(start) && name.ends_with(end))
    };
    (name == WORK_DIR && names.iter().any(is_key)).then_some(Reason::LocalData)
}

/// Returns whether `text` holds a private key. Code may mention keys, so a file that is named like code counts
/// only if it is really TOML or PEM.
pub(super) fn has_key(text: &str, is_code: bool) -> bool {
    let has_line = text.lines().any(|line| KEY_LINES.iter().any(|start| line.starts_with(start)));
    let has_label = KEY_LABELS.iter().any(|label| text.contains(label));

    (has_line || has_label) && (!is_code || text.starts_with("-----") || text.parse::<toml::Table>().is_ok())
}

/// Returns the relative paths in the canonical folder `root` that git's rules do not ignore. Blocks.
///
/// # Errors
/// A rule cannot be read. Going on without it could reveal what it ignores.
pub(super) fn not_ignored(root: &Path, exclude: &Exclude) -> anyhow::Result<BTreeSet<PathBuf>> {
    let repository = root.ancestors().find(|folder| folder.join(".git").exists());
    let top = repository.unwrap_or(root);
    root.ancestors().take_while(|folder| folder.starts_with(top)).try_for_each(check_rules)?;

    let mut walk = WalkBuilder::new(root);
    walk.ignore(false).require_git(repository.is_some()).current_dir(top);
    if let Some(error) = repository.and_then(configured_rules).and_then(|file| walk.add_ignore(file)) {
        bail!("{error}; correct that rule");
    }

    let exclude = exclude.clone();
    let prefix = root.to_owned();
    walk.filter_entry(move |entry| {
        entry.path().strip_prefix(&prefix).is_ok_and(|path| !exclude.matches(path))
    });

    let mut paths = BTreeSet::new();
    for entry in walk.build() {
        let entry = match entry {
            // Nothing is sent from a folder that cannot be read.
            Err(error) if error.is_io() => continue,
            Err(error) => bail!("{error}; correct that rule"),
            Ok(entry) => entry,
        };
        if let Some(error) = entry.error() {
            bail!("{error}; correct that rule");
        }
        if entry.file_type().is_some_and(|kind| kind.is_dir()) {
            check_rules(entry.path())?;
        }
        paths.insert(entry.path().strip_prefix(root)?.to_owned());
    }
    Ok(paths)
}

/// Returns the file that `core.excludesFile` names, if git is installed. The crate `ignore` does not read the
/// configuration of a repository.
fn configured_rules(repository: &Path) -> Option<PathBuf> {
    let output = Command::new("git")
        .args(["config", "--path", "core.excludesFile"])
        .current_dir(repository)
        .output()
        .ok()?;
    let file = repository.join(OsStr::from_bytes(output.stdout.trim_ascii_end()));
    file.is_file().then_some(file)
}

/// Checks that the rules of `folder` can be read, which the walk does not report.
fn check_rules(folder: &Path) -> anyhow::Result<()> {
    for file in [".gitignore", ".git/info/exclude"].map(|name| folder.join(name)) {
        if file.is_file() {
            fs::read_to_string(&file)
                .with_context(|| format!("{} must be readable UTF-8", file.display()))?;
        }
    }
    Ok(())
}
