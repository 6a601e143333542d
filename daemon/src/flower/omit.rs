//! Decides what in an app's folder is no part of the app.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::Path;

/// Where apps start if the daemon's own working directory holds the machine's key.
pub(crate) const WORK_DIR: &str = "work";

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
    NotBundled,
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
            Self::NotBundled => "flwr build",
            Self::Ignored => "gitignore",
            Self::Excluded => "--exclude",
        })
    }
}

/// Judges the relative `path` by its name and those of its parents.
pub(super) fn by_name(path: &Path, is_folder: bool) -> Option<Reason> {
    let mut parents = path.ancestors().skip(1);
    by_last_name(path, is_folder).or_else(|| parents.find_map(|parent| by_last_name(parent, true)))
}

fn by_last_name(path: &Path, is_folder: bool) -> Option<Reason> {
    let name = path.file_name()?.to_string_lossy();
    let (stem, extension) = name.rsplit_once('.').unwrap_or((&name, ""));

    Some(match (stem, extension) {
        _ if name.starts_with('.') => Reason::Hidden,
        _ if is_folder && path == Path::new("build") => Reason::Generated,
        ("__pycache__" | "conda-meta", "") | ("pyvenv", "cfg") | (_, "fab") => Reason::Generated,
        (_, "redb") => Reason::Store,
        (_, "chunks") if stem.starts_with("node-") => Reason::Store,
        (_, "states") if is_folder => Reason::Store,
        (_, "state") if is_folder && stem.starts_with("trainer-") => Reason::Store,
        (_, "bak" | "backup" | "old" | "orig" | "swp") => Reason::Backup,
        _ if name.ends_with(['~', '#']) => Reason::Backup,
        (_, "key" | "p12" | "pfx" | "jks" | "ppk" | "env") => Reason::Credential,
        ("credentials" | "secrets" | "kaggle", "json" | "toml" | "yaml" | "yml") => Reason::Credential,
        _ => return None,
    })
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
