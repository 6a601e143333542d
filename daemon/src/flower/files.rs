//! Lists and fingerprints the files of a Flower app. All functions block.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::cluster::{ClusterFile, TrainerFile};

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

/// Returns whether `path` is a cluster file or a trainer's credential, or a copy of one.
fn is_credential(path: &Path) -> bool {
    let is_toml = path.file_name().is_some_and(|name| name.to_string_lossy().contains(".toml"));
    let parses = |text: String| ClusterFile::parse(&text).is_ok() || TrainerFile::parse(&text).is_ok();
    is_toml && fs::read_to_string(path).is_ok_and(parses)
}

/// Returns the relative paths of the files of the app in `dir`, least nested first.
///
/// Leaves out hidden files, caches, Python environments, stores, credentials, and the paths for which `skips`
/// holds. Links to folders are listed, but not followed.
pub(crate) fn list(dir: &Path, skips: impl Fn(&Path) -> bool) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut folders = VecDeque::from([PathBuf::new()]);
    while let Some(folder) = folders.pop_front() {
        let is_top = folder.as_os_str().is_empty();
        let mut entries = match dir.join(&folder).read_dir() {
            // The app cannot read such a folder either.
            Err(_) if !is_top => continue,
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };

        let is_foreign = |entry: &fs::DirEntry| {
            let name = entry.file_name();
            name == "pyvenv.cfg" || name == "conda-meta" || has_extension(name.as_ref(), "redb")
        };
        if !is_top && entries.iter().any(is_foreign) {
            continue;
        }

        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            let name = entry.file_name();
            let path = folder.join(entry.file_name());
            if name.as_encoded_bytes().starts_with(b".") || is_foreign(&entry) || skips(&path) {
                continue;
            }

            let kind = entry.file_type()?;
            if kind.is_dir() && name != "__pycache__" && path != Path::new("build") {
                folders.push_back(path);
            } else if (kind.is_file() || kind.is_symlink()) && !is_credential(&entry.path()) {
                files.push(path);
            }
        }
    }
    Ok(files)
}

/// Returns the fingerprint of a file, or `None` if it is not a readable file.
fn fingerprint(path: &Path) -> Option<String> {
    let metadata = path.metadata().ok().filter(fs::Metadata::is_file)?;
    let mut hasher = blake3::Hasher::new();
    if is_source(path) {
        // Line endings depend on the checkout.
        hasher.update(&fs::read(path).ok()?.into_iter().filter(|byte| *byte != b'\r').collect::<Vec<_>>());
    } else if metadata.len() <= MAX_HASHED_BYTES {
        hasher.update_reader(File::open(path).ok()?).ok()?;
    } else {
        hasher
            .update(format!("{} {} {}", metadata.len(), metadata.mtime(), metadata.mtime_nsec()).as_bytes());
    }
    Some(hasher.finalize().to_hex()[..16].into())
}

/// Returns the fingerprints of those of `paths` that exist in `dir`.
pub(super) fn fingerprints<P: AsRef<Path>>(dir: &Path, paths: impl IntoIterator<Item = P>) -> Fingerprints {
    let entry = |path: P| Some((path.as_ref().to_str()?.into(), fingerprint(&dir.join(&path))?));
    paths.into_iter().filter_map(entry).collect()
}

/// Returns a hash of the code among the `listed` files of `dir`.
pub(super) fn code_digest(dir: &Path, listed: &[PathBuf]) -> String {
    let code = fingerprints(dir, listed.iter().filter(|path| is_code(path)));
    blake3::hash(format!("{code:?}").as_bytes()).to_hex()[..16].into()
}

/// Returns the fingerprints of the `listed` files that may affect the app's results. `outputs` are the files
/// that the app has written itself.
pub(super) fn inputs(dir: &Path, mut listed: Vec<PathBuf>, outputs: &str) -> Fingerprints {
    let outputs: std::collections::BTreeSet<&Path> = outputs.lines().map(Path::new).collect();
    listed.retain(|path| !has_extension(path, UNTRACKED_EXTENSIONS) && !outputs.contains(path.as_path()));
    listed.sort_by_key(|path| (!is_code(path), !is_source(path)));
    fingerprints(dir, listed.into_iter().take(MAX_FINGERPRINTED))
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
        let cluster = ClusterFile::new(vec!["10.0.0.1".parse().unwrap()]).unwrap();
        cluster.write(&dir.path().join("data/cluster.toml.old"), false).unwrap();
        TrainerFile::issue(&cluster, 1).unwrap().write(&dir.path().join("pi.toml"), false).unwrap();
        let listed = list(dir.path(), |_| false).unwrap();
        assert_eq!(listed, ["z.toml", "app/a.py", "data/x.csv", "app/build/b.py"].map(PathBuf::from));
    }
}
