//! Converts the entries of a folder to and from tar headers. Times finer than a second use the `mtime` record
//! of POSIX.1-2001 (pax).

use std::io::{self, Read};
use std::path::Path;

use replication::checkpoint::{FileEntry, FileKind};
use tar::{Builder, Entry, EntryType, Header};

use super::{Exclude, NANOS_PER_SECOND};

const BLOCK_BYTES: u64 = 512;

/// The two empty blocks that end an archive.
pub(crate) const END: &[u8] = &[0; 2 * BLOCK_BYTES as usize];

/// Returns the header blocks of `entry`, whose path must be valid.
pub(crate) fn header(entry: &FileEntry) -> Vec<u8> {
    let (kind, mode, target) = match &entry.kind {
        FileKind::File => (EntryType::Regular, 0o644, ""),
        FileKind::Executable => (EntryType::Regular, 0o755, ""),
        FileKind::Folder => (EntryType::Directory, 0o755, ""),
        FileKind::Symlink(target) => (EntryType::Symlink, 0o777, target.as_str()),
        FileKind::HardLink(target) => (EntryType::Link, 0o644, target.as_str()),
    };

    let seconds = entry.modified_ns / NANOS_PER_SECOND;
    let nanos = entry.modified_ns % NANOS_PER_SECOND;
    let mut header = Header::new_gnu();
    let mut builder = Builder::new(Vec::new());
    header.set_entry_type(kind);
    header.set_size(entry.bytes);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(seconds);

    let time = format!("{seconds}.{nanos:09}");
    let records = [
        (nanos > 0).then_some(("mtime", time.as_bytes())),
        header.set_link_name_literal(target).is_err().then_some(("linkpath", target.as_bytes())),
    ];

    // Cannot fail: the path is valid, and writing to a vector succeeds.
    let _ = builder.append_pax_extensions(records.into_iter().flatten());
    let _ = builder.append_data(&mut header, &entry.path, io::empty());
    std::mem::take(builder.get_mut())
}

/// Returns the zeros that follow the content of `entry`.
pub(crate) fn padding(entry: &FileEntry) -> &'static [u8] {
    &END[..(entry.bytes.next_multiple_of(BLOCK_BYTES) - entry.bytes) as usize]
}

/// Describes an entry of an archive, without validating its path. Returns `None` for what a checkpoint leaves
/// out: the top folder itself, FIFOs, devices, and the paths that are always excluded.
pub(crate) fn describe(entry: &mut Entry<'_, impl Read>) -> io::Result<Option<FileEntry>> {
    let text = |bytes: &[u8]| {
        String::from_utf8(bytes.to_vec()).map_err(|_| io::Error::other("a path in it is not UTF-8"))
    };
    let relative = |path: &str| path.strip_prefix("./").unwrap_or(path).to_owned();

    let mut path = relative(&text(&entry.path_bytes())?);
    let target = text(&entry.link_name_bytes().unwrap_or_default())?;

    let kind = match entry.header().entry_type() {
        EntryType::Regular | EntryType::Continuous => match entry.header().mode() {
            Ok(mode) if mode & 0o100 != 0 => FileKind::Executable,
            _ => FileKind::File,
        },
        EntryType::Directory if matches!(path.as_str(), "" | ".") => return Ok(None),
        EntryType::Directory => {
            path.truncate(path.trim_end_matches('/').len());
            FileKind::Folder
        }
        EntryType::Symlink => FileKind::Symlink(target),
        EntryType::Link => FileKind::HardLink(relative(&target)),
        EntryType::XGlobalHeader | EntryType::Fifo | EntryType::Char | EntryType::Block => return Ok(None),
        _ => return Err(io::Error::other(format!("{path} is not a regular file, a folder or a link"))),
    };

    let mut modified_ns = entry.header().mtime().ok().and_then(|time| time.checked_mul(NANOS_PER_SECOND));
    for record in entry.pax_extensions()?.into_iter().flatten().flatten() {
        if record.key() == Ok("mtime") {
            modified_ns = record.value().ok().and_then(parse_time);
        }
    }

    let bytes = if kind.has_content() { entry.size() } else { 0 };
    let is_kept = !Exclude::default().matches(Path::new(&path));
    Ok(is_kept.then(|| FileEntry { path, bytes, kind, modified_ns: modified_ns.unwrap_or(0) }))
}

/// Parses decimal seconds into nanoseconds. Returns `None` for a time before 1970.
fn parse_time(text: &str) -> Option<u64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{seconds}{fraction:0<9.9}").parse().ok()
}
