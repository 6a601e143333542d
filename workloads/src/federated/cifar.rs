//! CIFAR-10's file formats. The binary version has six files of 10,000 records, each with one label byte and
//! 3,072 pixel bytes, in a folder or in the official archive. In the Python version, whose files have no
//! extension, all labels come before all pixels ([`pickled`](super::pickled)). Only requested images are kept
//! in memory.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;

use super::data::{DataError, Examples, FILE_BYTES, FILE_RECORDS, PIXELS, RECORD_BYTES, Split};
use super::pickled::Head;
use super::shard::ShardId;

/// Name of the folder inside the official archive of the binary version.
pub(super) const FOLDER: &str = "cifar-10-batches-bin";
/// Name of the folder inside the official archive of the Python version.
const PYTHON_FOLDER: &str = "cifar-10-batches-py";
/// The files in the order of their examples: five for training, one for testing.
pub(super) const FILES: [&str; 6] = [
    "data_batch_1.bin",
    "data_batch_2.bin",
    "data_batch_3.bin",
    "data_batch_4.bin",
    "data_batch_5.bin",
    "test_batch.bin",
];
/// The file with the class names. It is never read.
const META: &str = "batches.meta.txt";
/// Name of the file that marks a copy of the dataset as holding only one node's share of the images (its
/// shard). The file says which shard that is. In an archive it must be the first entry.
pub const SHARD_FILE: &str = "shard.json";
/// Maximum size of [`SHARD_FILE`].
const MAX_SHARD_FILE_BYTES: u64 = 4096;
/// Minimum size of a file of the Python version.
const MIN_PYTHON_BYTES: u64 = FILE_RECORDS as u64 * (2 + PIXELS as u64);
/// Buffer size for sequential reads.
const BUFFER_BYTES: usize = 64 * 1024;

type Record = [u8; RECORD_BYTES];

fn files(split: Split) -> &'static [&'static str] {
    match split {
        Split::Train => &FILES[..5],
        Split::Test => &FILES[5..],
    }
}

/// Returns the name that a file has in the Python version.
fn python_name(name: &'static str) -> &'static str {
    name.strip_suffix(".bin").unwrap_or(name)
}

/// Returns the path of a file in `folder`, for whichever version exists.
fn file_in(folder: &Path, name: &'static str) -> PathBuf {
    let binary = folder.join(name);
    let python = folder.join(python_name(name));
    if !binary.exists() && python.exists() { python } else { binary }
}

/// The layout of the records in a file.
struct Layout {
    /// The labels. Set only for the Python version, where they precede all images.
    labels: Option<Vec<u8>>,
    first_at: u64,
    record_bytes: u64,
}

impl Layout {
    /// Reads the layout from the start of `file`, leaving `from` at the first record.
    fn read(file: &Path, from: impl Read) -> Result<Self, DataError> {
        if file.extension().is_some() {
            return Ok(Self { labels: None, first_at: 0, record_bytes: RECORD_BYTES as u64 });
        }
        let head = Head::read(from).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                DataError::Unpickled { file: file.to_owned() }
            }
            _ => DataError::io("read", file)(error),
        })?;
        Ok(Self { labels: Some(head.labels), first_at: head.bytes, record_bytes: PIXELS as u64 })
    }

    fn check_size(&self, file: &Path, bytes: u64) -> Result<(), DataError> {
        let file = file.to_owned();
        let end = self.place_of(FILE_RECORDS);
        if bytes < end {
            let record = bytes.saturating_sub(self.first_at) / self.record_bytes;
            return Err(DataError::Truncated { file, bytes, record });
        }
        // Reject extra bytes only in the binary version. In the Python version, the images' file names follow
        // the images.
        if self.labels.is_none() && bytes > end {
            return Err(DataError::TooLong { file, bytes });
        }
        Ok(())
    }

    fn place_of(&self, record: u32) -> u64 {
        self.first_at + u64::from(record) * self.record_bytes
    }

    /// Fills `bytes` with a record. Calls `read` for the whole record, or only for the pixels if the layout
    /// already has the labels.
    fn fill(
        &self,
        record: u32,
        bytes: &mut Record,
        read: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(labels) = &self.labels else { return read(bytes) };
        bytes[0] = labels[record as usize];
        read(&mut bytes[1..])
    }
}

/// The folder or archive that holds the six CIFAR-10 files.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    Folder(PathBuf),
    /// A `.tar.gz` archive.
    Archive(PathBuf),
}

impl Location {
    /// Finds the files at `path`, as [`Source::open`](super::Source::open) does.
    ///
    /// # Errors
    /// If a file is missing or has the wrong size.
    pub fn open(path: &Path) -> Result<Self, DataError> {
        let location = Self::at(path)?;
        match &location {
            Self::Folder(folder) => {
                for name in FILES {
                    let file = file_in(folder, name);
                    let bytes = size(&file)?.ok_or_else(|| DataError::Missing { file: file.clone() })?;
                    let opened = File::open(&file).map_err(DataError::io("open", &file))?;
                    Layout::read(&file, BufReader::new(opened))?.check_size(&file, bytes)?;
                }
            }
            Self::Archive(path) => {
                let broken = |source| DataError::Archive { path: path.clone(), source };
                let mut archive = archive(path)?;
                archive.entries().map_err(broken)?.next().transpose().map_err(broken)?;
            }
        }
        Ok(location)
    }

    fn at(path: &Path) -> Result<Self, DataError> {
        match path.metadata() {
            Ok(metadata) if metadata.is_dir() => {
                let inner = [FOLDER, PYTHON_FOLDER]
                    .map(|name| path.join(name))
                    .into_iter()
                    .find(|path| path.is_dir());
                Ok(Self::Folder(inner.unwrap_or_else(|| path.to_owned())))
            }
            Ok(_) => Ok(Self::Archive(path.to_owned())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(DataError::NotFound { path: path.to_owned() })
            }
            Err(error) => Err(DataError::io("open", path)(error)),
        }
    }

    /// If this copy of the dataset holds only one node's shard, returns the ID of that shard.
    ///
    /// # Errors
    /// If the shard file is unreadable or invalid.
    pub fn shard(&self) -> Result<Option<ShardId>, DataError> {
        let (path, id) = match self {
            Self::Folder(folder) => {
                let path = folder.join(SHARD_FILE);
                let id = size(&path)?.map(|_| File::open(&path).and_then(read_bounded));
                (path.clone(), id.transpose().map_err(DataError::io("read", &path))?)
            }
            Self::Archive(path) => (path.join(SHARD_FILE), shard_file_of_archive(path)?),
        };
        let parse = |id: Vec<u8>| serde_json::from_slice(&id);
        id.map(parse).transpose().map_err(|source| DataError::ShardFileInvalid { path, source })
    }

    pub(super) fn labels(&self, split: Split) -> Result<Vec<u8>, DataError> {
        let mut labels = vec![0; split.examples() as usize];
        self.scan(split, |index, record| labels[index as usize] = record[0])?;
        Ok(labels)
    }

    /// Reads the examples at `indices`, which must be in range.
    pub(super) fn read(&self, split: Split, indices: &[u32]) -> Result<Examples, DataError> {
        // Sort the indices, so that each file is opened once and read from front to back.
        let mut wanted: Vec<(u32, usize)> = indices.iter().copied().zip(0..).collect();
        wanted.sort_unstable();
        let mut labels = vec![0; indices.len()];
        let mut pixels = vec![0; indices.len() * PIXELS];
        let mut keep = |position: usize, record: &Record| {
            labels[position] = record[0];
            pixels[position * PIXELS..][..PIXELS].copy_from_slice(&record[1..]);
        };
        match self {
            Self::Folder(folder) => read_records(folder, split, &wanted, keep)?,
            Self::Archive(_) if wanted.is_empty() => {}
            Self::Archive(_) => {
                self.scan(split, |index, record| {
                    let start = wanted.partition_point(|(other, _)| *other < index);
                    let same = wanted[start..].iter().take_while(|(other, _)| *other == index);
                    same.for_each(|(_, position)| keep(*position, record));
                })?;
            }
        }
        Examples::new(labels, pixels)
    }

    /// Calls `each(index, record)` for every example of a split, and checks all labels. The files of an
    /// archive are visited in archive order. A record is the label, followed by the pixels.
    ///
    /// # Errors
    /// If a file is unreadable or a label is invalid.
    pub fn scan(&self, split: Split, mut each: impl FnMut(u32, &Record)) -> Result<(), DataError> {
        match self {
            Self::Folder(folder) => {
                for (number, name) in files(split).iter().enumerate() {
                    let path = file_in(folder, name);
                    let file = File::open(&path).map_err(DataError::io("open", &path))?;
                    let mut reader = BufReader::with_capacity(BUFFER_BYTES, file);
                    let layout = Layout::read(&path, &mut reader)?;
                    let first = number as u32 * FILE_RECORDS;
                    let fail = DataError::io("read", &path);
                    scan_records(reader, &layout, &path, fail, |record, bytes| each(first + record, bytes))?;
                }
                Ok(())
            }
            Self::Archive(path) => scan_archive(path, split, each),
        }
    }
}

fn read_bounded(from: impl Read) -> io::Result<Vec<u8>> {
    let mut id = Vec::new();
    from.take(MAX_SHARD_FILE_BYTES).read_to_end(&mut id)?;
    Ok(id)
}

fn shard_file_of_archive(path: &Path) -> Result<Option<Vec<u8>>, DataError> {
    let broken = |source| DataError::Archive { path: path.to_owned(), source };
    let mut archive = archive(path)?;
    let first = archive.entries().map_err(broken)?.next().transpose().map_err(broken)?;
    let is_id = |entry: &tar::Entry<'_, _>| {
        entry.path().is_ok_and(|path| path.file_name().is_some_and(|name| name == SHARD_FILE))
    };
    first.filter(is_id).map(read_bounded).transpose().map_err(broken)
}

/// Returns the size of a file, or `None` if it does not exist.
fn size(path: &Path) -> Result<Option<u64>, DataError> {
    match path.metadata() {
        Ok(metadata) if metadata.is_file() => Ok(Some(metadata.len())),
        Ok(_) => Ok(None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DataError::io("inspect", path)(error)),
    }
}

fn check_label(file: &Path, record: u32, bytes: &Record) -> Result<(), DataError> {
    match bytes[0] {
        0..=9 => Ok(()),
        label => Err(DataError::Label { file: file.to_owned(), record: record.into(), label }),
    }
}

/// Reads individual records from a folder. `wanted` holds (example index, position in the result) pairs,
/// sorted by index.
fn read_records(
    folder: &Path,
    split: Split,
    wanted: &[(u32, usize)],
    mut keep: impl FnMut(usize, &Record),
) -> Result<(), DataError> {
    let mut bytes = [0; RECORD_BYTES];
    for group in wanted.chunk_by(|a, b| a.0 / FILE_RECORDS == b.0 / FILE_RECORDS) {
        let path = file_in(folder, files(split)[(group[0].0 / FILE_RECORDS) as usize]);
        let file = File::open(&path).map_err(DataError::io("open", &path))?;
        let layout = Layout::read(&path, BufReader::new(&file))?;

        for (index, position) in group {
            let record = index % FILE_RECORDS;
            let place = layout.place_of(record);
            match layout.fill(record, &mut bytes, |bytes| file.read_exact_at(bytes, place)) {
                Ok(()) => check_label(&path, record, &bytes)?,
                // The file had the right size when it was opened, so it must have been truncated since.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    layout.check_size(&path, size(&path)?.unwrap_or(0))?;
                    return Err(DataError::io("read", &path)(error));
                }
                Err(error) => return Err(DataError::io("read", &path)(error)),
            }
            keep(*position, &bytes);
        }
    }
    Ok(())
}

/// Reads the 10,000 records of a file. `reader` must be positioned at the first record.
fn scan_records(
    mut reader: impl Read,
    layout: &Layout,
    file: &Path,
    fail: impl FnOnce(io::Error) -> DataError,
    mut each: impl FnMut(u32, &Record),
) -> Result<(), DataError> {
    let mut bytes = [0; RECORD_BYTES];
    for record in 0..FILE_RECORDS {
        match layout.fill(record, &mut bytes, |bytes| reader.read_exact(bytes)) {
            Ok(()) => check_label(file, record, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(DataError::Truncated {
                    file: file.to_owned(),
                    bytes: layout.place_of(record),
                    record: record.into(),
                });
            }
            Err(error) => return Err(fail(error)),
        }
        each(record, &bytes);
    }
    Ok(())
}

fn archive(path: &Path) -> Result<tar::Archive<impl Read + use<>>, DataError> {
    let file = File::open(path).map_err(DataError::io("open", path))?;
    Ok(tar::Archive::new(GzDecoder::new(BufReader::with_capacity(BUFFER_BYTES, file))))
}

/// Returns the name of an archive entry if it is a dataset file of either version.
fn entry_name<R: Read>(entry: &tar::Entry<'_, R>) -> Option<&'static str> {
    let path = entry.path().ok()?;
    let name = path.file_name()?;
    FILES.into_iter().chain(FILES.map(python_name)).chain([META]).find(|known| name == *known)
}

fn scan_archive(path: &Path, split: Split, mut each: impl FnMut(u32, &Record)) -> Result<(), DataError> {
    let broken = |source| DataError::Archive { path: path.to_owned(), source };
    let names = files(split);
    let mut missing: Vec<usize> = (0..names.len()).collect();
    for entry in archive(path)?.entries().map_err(broken)? {
        let entry = entry.map_err(broken)?;
        let Some(name) = entry_name(&entry) else { continue };
        let is_it = |number: &usize| [names[*number], python_name(names[*number])].contains(&name);
        let Some(at) = missing.iter().position(is_it) else { continue };
        let number = missing.remove(at);

        let file = path.join(name);
        let size = entry.size();
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, entry);
        let layout = Layout::read(&file, &mut reader)?;
        layout.check_size(&file, size)?;
        let first = number as u32 * FILE_RECORDS;
        scan_records(reader, &layout, &file, broken, |record, bytes| each(first + record, bytes))?;
        if missing.is_empty() {
            break;
        }
    }

    if let Some(number) = missing.first() {
        return Err(DataError::Missing { file: path.join(names[*number]) });
    }
    Ok(())
}

/// The actual and expected size of one CIFAR-10 file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileStatus {
    /// Name within the folder.
    pub name: &'static str,
    /// Size in bytes, or `None` if the file is missing.
    pub bytes: Option<u64>,
    /// Required size in bytes, or `None` if the file is optional and may have any size.
    pub expected_bytes: Option<u64>,
}

impl FileStatus {
    fn found(&mut self, is_python: bool, bytes: u64) {
        self.bytes = Some(bytes);
        if is_python {
            self.name = python_name(self.name);
            // Files of the Python version have no fixed size, because the image names in them differ in
            // length. Require only the minimum size.
            self.expected_bytes = Some(bytes.max(MIN_PYTHON_BYTES));
        }
    }

    /// Returns whether the file has the required size or is optional.
    pub fn is_complete(&self) -> bool {
        self.expected_bytes.is_none() || self.bytes == self.expected_bytes
    }
}

/// The files found in a copy of CIFAR-10, as returned by [`status`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatasetStatus {
    pub location: Location,
    /// The six files in the order of their examples, then the optional `batches.meta.txt`.
    pub files: Vec<FileStatus>,
}

impl DatasetStatus {
    /// Returns whether all required files are present and have the right size.
    pub fn is_complete(&self) -> bool {
        self.files.iter().all(FileStatus::is_complete)
    }
}

/// Checks the presence and size of the CIFAR-10 files at `path` without parsing the images. An archive is
/// decompressed once, which takes a few seconds. For a truncated archive, the readable part is reported.
///
/// # Errors
/// Returns [`DataError::NotFound`] if `path` does not exist, [`DataError::Archive`] if it is a file but not
/// an archive, or [`DataError::Io`].
pub fn status(path: &Path) -> Result<DatasetStatus, DataError> {
    let location = Location::at(path)?;
    let names = FILES.into_iter().chain([META]);
    let mut files: Vec<FileStatus> = names
        .map(|name| FileStatus { name, bytes: None, expected_bytes: (name != META).then_some(FILE_BYTES) })
        .collect();
    match &location {
        Location::Folder(folder) => {
            for file in &mut files {
                let path = file_in(folder, file.name);
                if let Some(bytes) = size(&path)? {
                    file.found(path.extension().is_none(), bytes);
                }
            }
        }
        Location::Archive(archive) => {
            Location::open(archive)?;
            status_of_archive(archive, &mut files)?;
        }
    }
    Ok(DatasetStatus { location, files })
}

/// Sets the size of each file in an archive to the number of bytes that can be read from it.
fn status_of_archive(path: &Path, files: &mut [FileStatus]) -> Result<(), DataError> {
    let mut archive = archive(path)?;
    for entry in archive.entries().map_err(|source| DataError::Archive { path: path.to_owned(), source })? {
        let Ok(mut entry) = entry else { break };
        let Some(name) = entry_name(&entry) else { continue };
        if let Some(file) = files.iter_mut().find(|file| [file.name, python_name(file.name)].contains(&name))
        {
            let mut counted = Count(0);
            let whole = io::copy(&mut entry, &mut counted);
            file.found(name != file.name, counted.0);
            if whole.is_err() {
                break;
            }
        }
    }
    Ok(())
}

/// Counts the bytes written to it.
struct Count(u64);

impl io::Write for Count {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
