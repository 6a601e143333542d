//! File helpers. Reads have a size limit, so that an endless device or pipe cannot exhaust memory. Writes are
//! atomic.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use common::size::show_bytes;
use flate2::read::MultiGzDecoder;

/// Size limit for tables. A table of a thousand trials with a hundred nodes is well below it.
const MAX_TABLE_BYTES: u64 = 1_000_000_000;

/// Checks that nothing in the results folder `dir` leads out of it.
///
/// # Errors
/// If it contains a link, a pipe or a device, or a folder that can be entered but not listed.
pub fn check_self_contained(dir: &Path) -> Result<(), String> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        // Nothing can be reached through it.
        Err(_) if !dir.join(".").exists() => return Ok(()),
        Err(error) => {
            return Err(format!("{} cannot be listed ({error}); make it readable", dir.display()));
        }
    };

    for entry in entries.flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => check_self_contained(&entry.path())?,
            // A killed system may leave a socket, which cannot be opened.
            Ok(kind) if !kind.is_file() && !kind.is_socket() => {
                let problem = "is a link or a special file, which results must not contain";
                return Err(format!("{} {problem}; remove it", entry.path().display()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Reads a CSV table of a results folder. If `path` does not exist, reads its compressed form (`path` with
/// `.gz` appended).
///
/// # Errors
/// If the file cannot be read or exceeds the size limit.
pub fn table(path: &Path) -> io::Result<Vec<u8>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            read(MultiGzDecoder::new(File::open(compressed(path))?), MAX_TABLE_BYTES)
        }
        file => read(file?, MAX_TABLE_BYTES),
    }
}

/// Returns whether a table exists, plain or compressed.
#[must_use]
pub fn has_table(path: &Path) -> bool {
    path.exists() || compressed(path).exists()
}

fn compressed(path: &Path) -> PathBuf {
    path.with_added_extension("gz")
}

/// Decompresses a table, so that rows can be appended. Does nothing if the table is uncompressed or
/// missing.
///
/// # Errors
/// If the table cannot be read or replaced. After an error, the table is still intact.
pub fn decompress_table(dir: &Path, name: &str) -> anyhow::Result<()> {
    let path = dir.join(name);
    if path.exists() || !compressed(&path).exists() {
        return Ok(());
    }
    let text = table(&path).with_context(|| format!("cannot read {}.gz", path.display()))?;
    replace(&compressed(&path), &path, &text)
}

/// Writes `new`, and removes `old` from the same folder once `new` is on disk.
fn replace(old: &Path, new: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let (dir, name) = new.parent().zip(new.file_name()).context("the path has no file name")?;
    write_whole(dir, &name.to_string_lossy(), bytes)?;
    let remove = || File::open(new)?.sync_all().and_then(|()| fs::remove_file(old));
    remove().with_context(|| format!("cannot replace {}", old.display()))
}

fn read(from: impl io::Read, most: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The extra byte distinguishes a file of exactly the limit from a longer one.
    from.take(most + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > most {
        let problem = format!("it is longer than {}", show_bytes(most));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

/// Writes the file `name` in `dir` atomically, by renaming a temporary file.
///
/// # Errors
/// If the file cannot be written.
pub fn write_whole(dir: &Path, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
    let failed = || format!("cannot write {name}");
    let mut file = tempfile::NamedTempFile::new_in(dir).with_context(failed)?;
    file.write_all(bytes).with_context(failed)?;
    let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    file.as_file().set_permissions(readable).with_context(failed)?;
    file.persist(dir.join(name)).with_context(failed)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_rejected_and_one_at_the_limit_is_accepted() {
        assert_eq!(read(io::repeat(0), 1000).unwrap_err().kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(read(&b"12345"[..], 5).unwrap(), b"12345");
        assert!(read(&b"12345"[..], 4).is_err());
    }

    #[test]
    fn a_table_is_read_in_either_form_and_a_truncated_one_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let plain = dir.path().join("a.csv");
        let packed = dir.path().join("a.csv.gz");
        assert!(!has_table(&plain));
        assert_eq!(table(&plain).unwrap_err().kind(), io::ErrorKind::NotFound);
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(b"a\n1\n").unwrap();
        fs::write(&packed, encoder.finish().unwrap()).unwrap();
        assert!(has_table(&plain) && !plain.exists());
        assert_eq!(table(&plain).unwrap(), b"a\n1\n");
        let bytes = fs::read(&packed).unwrap();
        decompress_table(dir.path(), "a.csv").unwrap();
        assert!(fs::read(&plain).unwrap() == b"a\n1\n" && !packed.exists());
        fs::write(&packed, &bytes[..bytes.len() - 1]).unwrap();
        assert!(table(&plain).is_ok(), "the plain form takes precedence");
        fs::remove_file(&plain).unwrap();
        assert!(table(&plain).is_err());
    }
}
