//! Downloads, checks and unpacks CIFAR-10 for `harness data`. Only `workloads::federated` knows the batch
//! file format; [`status`], [`check`] and [`synthesize`] wrap its functions.

mod dataset;
mod download;
mod proxy;
pub mod shards;
#[cfg(test)]
mod tests;

use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead as _, Read, Seek as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use ring::digest::{self, Digest, SHA256};
use schema::exit::Usage;
use workloads::federated::shard::ShardId;
use workloads::federated::{self, DataError, DatasetStatus, Location, Source};
pub use workloads::federated::{ARCHIVE_SHA256 as OFFICIAL_SHA256, ARCHIVE_URL as OFFICIAL_URL};

pub use self::dataset::Dataset;
pub use self::download::{Download, Progress};

/// Folder of the batch files, inside the archive and on disk.
pub const BATCHES_DIR: &str = "cifar-10-batches-bin";
/// Maximum unpacked size, in bytes. The official archive unpacks to 184 MB.
pub const MAX_UNPACKED_BYTES: u64 = 1024 * 1024 * 1024;

/// Seed of the synthetic dataset on disk.
const SYNTHETIC_SEED: u64 = 0;
/// Number of examples in a batch file.
const FILE_RECORDS: usize = 10_000;

/// Reports which CIFAR-10 files are at `path`, a folder or an archive.
///
/// # Errors
/// If `path` contains no CIFAR-10 data.
pub fn status(path: &Path) -> Result<DatasetStatus, Usage> {
    federated::status(path).map_err(|error| Usage(format!("{error}; name a folder or archive with CIFAR-10")))
}

/// Checks that a run can use the dataset at `path`: every file is complete and every label is valid. `pieces`
/// lists the shards that the run will read. If `path` holds only one node's shard, the run must read no
/// other. Returns what the files are.
///
/// # Errors
/// One line that names the first problem and a remedy.
pub fn check(path: &Path, pieces: &[ShardId]) -> Result<Dataset, Usage> {
    let usage = |error: DataError| {
        let remedy = match error {
            DataError::OtherShard { .. } | DataError::ShardFileInvalid { .. } => {
                "see `harness data shards --help`"
            }
            _ => "see `harness data status`, or get the data with `harness data fetch DIR`",
        };
        Usage(format!("--data {}: {error}; {remedy}", path.display()))
    };
    let files = Location::open(path).map_err(usage)?;
    let source = Source::Cifar(files.clone());
    pieces.iter().try_for_each(|piece| source.check_shard(*piece)).map_err(usage)?;
    Dataset::of(&files).map_err(usage)
}

/// Reads the complete files of `status`, and returns what they are.
///
/// # Errors
/// If a file is unreadable or has an invalid label.
pub fn identify(status: &DatasetStatus) -> anyhow::Result<Dataset> {
    Dataset::of(&status.location).context("the dataset is damaged")
}

/// Writes the synthetic dataset in the CIFAR-10 layout. Returns the folder of the batch files.
///
/// # Errors
/// If the dataset already exists or cannot be written.
pub fn synthesize(dir: &Path) -> anyhow::Result<PathBuf> {
    match federated::write_synthetic(dir, SYNTHETIC_SEED, false) {
        Err(DataError::Exists { file }) => {
            let words = format!(
                "{} exists and would be overwritten; remove it or name another folder",
                file.display()
            );
            Err(Usage(words).into())
        }
        written => Ok(written?),
    }
}

/// Downloads the archive and unpacks it into `dir`. Returns the folder of the batch files.
///
/// An incomplete archive stays in `dir`, and the next call continues it.
///
/// # Errors
/// Bad input, a failed download, a wrong checksum, or an archive without batch files.
pub fn fetch(download: &Download, dir: &Path, progress: &mut dyn FnMut(Progress)) -> anyhow::Result<PathBuf> {
    let agent = download.agent()?;
    let target = free_target(dir)?;
    let created = !dir.exists();
    fs::create_dir_all(dir)
        .map_err(|error| Usage(format!("{}: {error}; name a folder that can be written", dir.display())))?;
    let part = part_path(download, dir);
    let archive = open_part(&part)?;

    let url = &download.url;
    let outcome = match download.complete(&agent, &archive, progress) {
        Ok(()) => verify(download, &archive).and_then(|()| install(dir, &target, |to| unpack(&archive, to))),
        Err(error) if archive.metadata()?.len() > 0 => {
            let kept = part.display();
            bail!(
                "cannot download {url}: {error:#}; run this again to continue {kept}, perhaps with another --url"
            );
        }
        Err(error) => Err(error.context(format!(
            "cannot download {url} (if offline, copy the archive here and run with --data ARCHIVE)"
        ))),
    };

    // An hour's download must not be lost because the disk has no room to unpack it.
    let is_full =
        |cause: &io::Error| matches!(cause.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    if !outcome.as_ref().is_err_and(|error| error.downcast_ref().is_some_and(is_full)) {
        let _ = fs::remove_file(&part);
    }
    if outcome.is_err() && created {
        // Remove the folder that was created above. This fails if it is not empty, so no files are lost.
        let _ = fs::remove_dir(dir);
    }
    outcome.map(|()| target)
}

/// Returns where an incomplete archive is kept. Its checksum names it, so any mirror can continue it.
fn part_path(download: &Download, dir: &Path) -> PathBuf {
    dir.join(format!("cifar-10-{}.part", download.sha256[..16].to_ascii_lowercase()))
}

fn open_part(path: &Path) -> Result<File, Usage> {
    let refuse = |error| Usage(format!("{}: {error}; name a folder that can be written", path.display()));
    let mut options = File::options();
    options.read(true).append(true).create(true).custom_flags(libc::O_NOFOLLOW);
    let file = options.open(path).map_err(refuse)?;

    // Where the file system has no locks, the checksum still catches two downloads that were mixed.
    if let Err(TryLockError::WouldBlock) = file.try_lock() {
        return Err(Usage(format!("another process is downloading {}; wait for it", path.display())));
    }
    Ok(file)
}

/// Checks the checksum of `archive`, and leaves it at its start.
fn verify(download: &Download, mut archive: &File) -> anyhow::Result<()> {
    let mut hash = digest::Context::new(&SHA256);
    archive.rewind()?;
    let mut reader = io::BufReader::new(archive);
    while let bytes @ [_, ..] = reader.fill_buf().context("cannot read the download")? {
        hash.update(bytes);
        let read = bytes.len();
        reader.consume(read);
    }

    let Download { url, sha256: expected, .. } = download;
    let actual = hex(hash.finish());
    if !actual.eq_ignore_ascii_case(expected) {
        bail!("{url} has the wrong checksum: SHA-256 expected {expected}, actual {actual}; nothing was kept");
    }
    Ok(archive.rewind()?)
}

fn hex(digest: Digest) -> String {
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the folder for the batch files, which must not exist yet.
fn free_target(dir: &Path) -> Result<PathBuf, Usage> {
    let target = dir.join(BATCHES_DIR);
    match fs::symlink_metadata(&target) {
        Ok(_) => Err(Usage(format!("{} already exists; remove it or name another folder", target.display()))),
        Err(_) => Ok(target),
    }
}

/// Creates the folder `target` atomically: `fill` writes the files into a temporary folder, which is renamed
/// if `fill` succeeds.
fn install(dir: &Path, target: &Path, fill: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let writing = || format!("cannot write to {}", dir.display());
    fs::create_dir_all(dir).with_context(writing)?;
    let temporary = tempfile::Builder::new().prefix(".unpacking-").tempdir_in(dir).with_context(writing)?;
    let folder = temporary.path().join(BATCHES_DIR);
    fs::create_dir(&folder).with_context(writing)?;
    fill(&folder)?;
    fs::rename(&folder, target).with_context(|| format!("cannot create {}", target.display()))
}

/// Unpacks the batch files of `archive` (.tar.gz) into the empty `folder`; everything else in it is ignored.
///
/// # Errors
/// If the archive is invalid, has no batch file, or unpacks to over [`MAX_UNPACKED_BYTES`]. Files unpacked so
/// far remain.
pub fn unpack(archive: impl Read, folder: &Path) -> anyhow::Result<()> {
    let unreadable = "the archive has the right checksum, but cannot be unpacked";
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(io::BufReader::new(archive)));
    let mut files = 0;
    let mut left = MAX_UNPACKED_BYTES;
    for entry in archive.entries().context(unreadable)? {
        let mut entry = entry.context(unreadable)?;
        let path = entry.path().context(unreadable)?.into_owned();
        let plain = path.parent() == Some(Path::new(BATCHES_DIR)) && entry.header().entry_type().is_file();
        let Some(name) = path.file_name().filter(|_| plain) else { continue };
        let mut file = File::create(folder.join(name)).context("cannot write a batch file")?;
        let copied = io::copy(&mut (&mut entry).take(left + 1), &mut file).context(unreadable)?;
        left = left
            .checked_sub(copied)
            .with_context(|| format!("the archive unpacks to over {MAX_UNPACKED_BYTES} bytes"))?;
        files += 1;
    }
    if files == 0 {
        bail!("the archive has the right checksum, but no files in {BATCHES_DIR}");
    }
    Ok(())
}
