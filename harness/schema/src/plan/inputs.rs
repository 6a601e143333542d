//! Digests of the files that a trial reads, so that results from different inputs are never pooled.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// Hexadecimal digits of a digest. They only have to reveal an accidental change.
const DIGITS: usize = 12;
/// Levels of subfolders that are searched for a folder's files.
const MAX_DEPTH: u32 = 8;

/// Names input files by their contents. Reads each only once.
#[derive(Debug, Default)]
pub struct Inputs(BTreeMap<(String, PathBuf), Option<String>>);

impl Inputs {
    /// Returns a name such as `site.trace (digest 0123456789ab)` for `path`, the value of `option`. It is the same on
    /// every machine. Returns `None` if this machine cannot read `path`.
    pub(super) fn name(&mut self, option: &str, path: &Path) -> Option<String> {
        let name = || {
            let digest = digest(option, path).ok()?.to_hex();
            Some(format!("{} (digest {})", path.file_name().unwrap_or_default().display(), &digest[..DIGITS]))
        };
        self.0.entry((option.into(), path.into())).or_insert_with(name).clone()
    }
}

fn digest(option: &str, path: &Path) -> io::Result<blake3::Hash> {
    if !path.is_dir() {
        return digest_of_file(path);
    }

    let mut files = Vec::new();
    let is_wanted = match option {
        "data" => is_batch,
        "app" | "backend" => is_source,
        _ => |_: &str| true,
    };
    collect(path, is_wanted, MAX_DEPTH, &mut files);
    files.sort();

    let mut hasher = blake3::Hasher::new();
    for file in files {
        hasher.update(file.strip_prefix(path).unwrap_or(&file).as_os_str().as_encoded_bytes());
        hasher.update(digest_of_file(&file)?.as_bytes());
    }
    Ok(hasher.finalize())
}

fn digest_of_file(path: &Path) -> io::Result<blake3::Hash> {
    // A pipe can be read only once, and a device may never end.
    if !path.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    Ok(blake3::Hasher::new().update_reader(File::open(path)?)?.finalize())
}

fn is_batch(name: &str) -> bool {
    name.starts_with("data_batch_") || name.starts_with("test_batch")
}

/// The other files of an app or an adapter do not count, because its runs may write some.
fn is_source(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "py")
        || ["pyproject.toml", "store.toml"].contains(&name)
}

/// Adds the wanted files below `dir` to `files`, except those of hidden folders, virtual environments and results.
fn collect(dir: &Path, is_wanted: fn(&str) -> bool, depth: u32, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        let is_foreign = || ["pyvenv.cfg", "manifest.json"].iter().any(|mark| path.join(mark).exists());

        if path.is_file() && is_wanted(&name) {
            files.push(path);
        } else if depth > 0 && path.is_dir() && !name.starts_with('.') && !is_foreign() {
            // A link may lead in a circle, so only the files directly behind it count.
            collect(&path, is_wanted, if path.is_symlink() { 0 } else { depth - 1 }, files);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_changes_only_with_the_files_that_a_trial_reads() {
        for (option, file, is_read) in [
            ("app", "pkg/client.py", true),
            ("app", "pyproject.toml", true),
            ("app", "final_model.pt", false),
            ("app", ".cache/generated.py", false),
            ("app", "venv/lib/site.py", false),
            ("data", "cifar-10-batches-bin/data_batch_1.bin", true),
            ("data", "plot.py", false),
            ("topology", "frankfurt.dat", true),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let write = |name: &str, text: &str| {
                let file = dir.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, text).unwrap();
                Inputs::default().name(option, dir.path()).unwrap()
            };

            write("venv/pyvenv.cfg", "");
            assert_eq!(write(file, "old") != write(file, "new"), is_read, "{file}");
        }
    }

    #[test]
    fn a_device_is_not_read() {
        assert_eq!(Inputs::default().name("data", Path::new("/dev/zero")), None);
    }
}
