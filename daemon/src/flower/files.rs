//! Lists and fingerprints the files of a Flower app. All functions block.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use replication::checkpoint::FileEntry;

use super::omit::{self, Reason};
use crate::cluster::ClusterFile;
use crate::folder::modified_ns;

/// The file that describes an app.
pub(crate) const PROJECT_FILE: &str = "pyproject.toml";

const CONFIG_EXTENSIONS: &str = "toml yaml yml ini cfg";
/// Files that do not affect a resumed job: documentation, logs, the daemon's own files, and saved models.
/// Libraries write models from native code, so that Python cannot report them as the app's output.
const UNTRACKED_EXTENSIONS: &str =
    "md rst ipynb log out err redb wal chunks context outputs pt pth ckpt safetensors h5 keras onnx ubj";
/// How many files a fingerprint has. Code comes first, then configuration, then the least nested files.
pub(super) const MAX_FINGERPRINTED: usize = 1000;
/// A larger file is identified by its size and modification time, so that a data set need not be read.
const MAX_HASHED_BYTES: u64 = 1 << 20;

/// For each relative path, a short text that changes with the file's content.
pub(super) type Fingerprints = BTreeMap<String, String>;

fn has_extension(path: &Path, extensions: &str) -> bool {
    path.extension().is_some_and(|own| extensions.split(' ').any(|extension| own == extension))
}

pub(super) fn is_code(path: impl AsRef<Path>) -> bool {
    has_extension(path.as_ref(), "py") || path.as_ref() == Path::new(PROJECT_FILE)
}

/// Returns whether the file is code or configuration, as opposed to data, which may differ between machines.
pub(super) fn is_source(path: impl AsRef<Path>) -> bool {
    is_code(&path) || has_extension(path.as_ref(), CONFIG_EXTENSIONS)
}

/// The relative paths in an app's folder.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) files: Vec<PathBuf>,
    /// The files and folders that are no part of the app.
    pub(super) left_out: BTreeMap<PathBuf, Reason>,
}

/// Lists the app in `dir`, without reading its files. `omits` may leave out further paths. Links to folders are
/// listed, but not followed.
pub(super) fn list(dir: &Path, omits: impl Fn(&Path) -> Option<Reason>) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let mut folders = VecDeque::from([PathBuf::new()]);
    while let Some(folder) = folders.pop_front() {
        let is_top = folder.as_os_str().is_empty();
        let entries = match dir.join(&folder).read_dir() {
            Err(_) if !is_top => {
                listing.left_out.insert(folder, Reason::Unreadable);
                continue;
            }
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };

        let names: Vec<_> = entries.iter().map(fs::DirEntry::file_name).collect();
        if !is_top && let Some(reason) = omit::by_entries(&names) {
            listing.left_out.insert(folder, reason);
            continue;
        }

        for entry in entries {
            let path = folder.join(entry.file_name());
            let kind = entry.file_type()?;
            let reason = omit::by_name(&path, kind.is_dir())
                .or_else(|| omit::by_neighbours(&entry.file_name(), &names))
                .or_else(|| omits(&path));
            if let Some(reason) = reason {
                listing.left_out.insert(path, reason);
            } else if kind.is_dir() {
                folders.push_back(path);
            } else if kind.is_file() || kind.is_symlink() {
                listing.files.push(path);
            }
        }
    }

    listing.files.sort();
    Ok(listing)
}

/// Reads as much of a file as [`fingerprint`] needs.
pub(super) fn read_head(entry: &FileEntry, content: impl Read) -> io::Result<Vec<u8>> {
    let limit_bytes = if is_source(&entry.path) { entry.bytes } else { MAX_HASHED_BYTES };
    let mut head = Vec::new();
    content.take(limit_bytes).read_to_end(&mut head)?;
    Ok(head)
}

/// Returns whether the file that begins with `head` holds a private key, or is a cluster file.
pub(super) fn is_credential(entry: &FileEntry, head: &[u8]) -> bool {
    let text = String::from_utf8_lossy(head);
    entry.path != PROJECT_FILE
        && (omit::has_key(&text, is_code(&entry.path)) || is_cluster_file(&entry.path, &text))
}

fn is_cluster_file(path: &str, text: &str) -> bool {
    path.contains(".toml") && ClusterFile::parse(text).is_ok()
}

fn is_hashed(entry: &FileEntry) -> bool {
    is_source(&entry.path) || entry.bytes <= MAX_HASHED_BYTES
}

/// Returns the fingerprint of the file that begins with `head`.
pub(super) fn fingerprint(entry: &FileEntry, head: &[u8]) -> String {
    let hash = if entry.path == PROJECT_FILE
        && let Some(project) = normalized_project(head)
    {
        blake3::hash(project.as_bytes())
    } else if is_source(&entry.path) {
        // Line endings depend on the checkout.
        blake3::hash(&head.iter().copied().filter(|byte| *byte != b'\r').collect::<Vec<_>>())
    } else if is_hashed(entry) {
        blake3::hash(head)
    } else {
        blake3::hash(format!("{} {}", entry.bytes, entry.modified_ns).as_bytes())
    };
    hash.to_hex()[..16].into()
}

/// Returns the same text for a `pyproject.toml` and for the copy that `flwr build` makes of it.
fn normalized_project(content: &[u8]) -> Option<String> {
    let mut project: toml::Table = toml::from_slice(content).ok()?;
    project.get_mut("tool")?.get_mut("flwr")?.as_table_mut()?.remove("federations");
    serde_json::to_string(&project).ok()
}

/// Where the fingerprints of an app's files come from.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    Folder(&'a Path),
    Known(&'a Fingerprints),
}

impl Origin<'_> {
    /// Returns `None` for a credential, and for anything but a readable file.
    fn fingerprint(self, path: &str) -> Option<String> {
        let file = match self {
            Self::Known(known) => return known.get(path).cloned(),
            Self::Folder(dir) => dir.join(path),
        };
        let metadata = file.metadata().ok().filter(fs::Metadata::is_file)?;
        let entry = FileEntry {
            path: path.into(),
            bytes: metadata.len(),
            modified_ns: modified_ns(&metadata),
            ..FileEntry::default()
        };

        let head =
            if is_hashed(&entry) { read_head(&entry, File::open(file).ok()?).ok()? } else { Vec::new() };
        (!is_credential(&entry, &head)).then(|| fingerprint(&entry, &head))
    }

    fn fingerprints<'p>(self, paths: impl Iterator<Item = &'p PathBuf>) -> Fingerprints {
        let entry = |path: &str| Some((path.to_owned(), self.fingerprint(path)?));
        paths.filter_map(|path| entry(path.to_str()?)).collect()
    }
}

/// Returns a hash of the code among the `listed` files.
pub(super) fn code_digest(origin: Origin<'_>, listed: &[PathBuf]) -> String {
    let code = origin.fingerprints(listed.iter().filter(|path| is_code(path)));
    blake3::hash(format!("{code:?}").as_bytes()).to_hex()[..16].into()
}

/// Returns the fingerprints of the `listed` files that may affect the app's results. `outputs` are the files
/// that the app has written itself.
pub(super) fn inputs(origin: Origin<'_>, mut listed: Vec<PathBuf>, outputs: &str) -> Fingerprints {
    let outputs: std::collections::BTreeSet<&Path> = outputs.lines().map(Path::new).collect();
    listed.retain(|path| !has_extension(path, UNTRACKED_EXTENSIONS) && !outputs.contains(path.as_path()));
    listed.sort_by_cached_key(|path| (!is_code(path), !is_source(path), path.iter().count(), path.clone()));
    origin.fingerprints(listed.iter().take(MAX_FINGERPRINTED))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_stores_and_environments_are_no_part_of_an_app() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ".env app/a.py app/__pycache__/a.pyc app/build/b.py build/a.py data/x.csv env/pyvenv.cfg env/c.py \
                     store/node-1.redb store/j.context z.toml";
        for path in paths.split_whitespace().map(|path| dir.path().join(path)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        fs::write(dir.path().join("pi.toml"), "private_key = \"00\"").unwrap();

        let listed = list(dir.path(), |_| None).unwrap().files;
        let paths: Vec<_> = inputs(Origin::Folder(dir.path()), listed, "").into_keys().collect();
        assert_eq!(paths, ["app/a.py", "app/build/b.py", "data/x.csv", "z.toml"]);
    }
}
