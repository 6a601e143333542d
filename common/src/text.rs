//! Reads the text files that people write or edit, in the same way in both programs.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use serde::de::DeserializeOwned;

/// The size limit, so that an endless device or pipe cannot exhaust memory.
const MAX_MEGABYTES: u64 = 16;
const MAX_BYTES: u64 = MAX_MEGABYTES * 1_000_000;

/// Reads a text file. The result has no byte order mark, and its lines end in `\n`.
///
/// # Errors
/// If the file cannot be read, exceeds the size limit, or is not UTF-8.
pub fn read(path: &Path) -> io::Result<String> {
    decode(&bytes(path)?)
}

/// Like [`read`], but keeps every byte, for a file that will be written back.
///
/// # Errors
/// As [`read`].
pub fn read_verbatim(path: &Path) -> io::Result<String> {
    utf8(&bytes(path)?).map(str::to_owned)
}

/// Like [`read`], from the content of a file.
///
/// # Errors
/// If `bytes` is not UTF-8.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    Ok(utf8(bytes)?.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n"))
}

fn bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The extra byte distinguishes a file of exactly the limit from a longer one.
    File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_BYTES {
        let problem = format!("it is longer than {MAX_MEGABYTES} MB");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

fn utf8(bytes: &[u8]) -> io::Result<&str> {
    let refuse = |offset: usize| {
        let line = bytes[..offset].split(|byte| *byte == b'\n').count();
        let problem = format!("line {line} is not UTF-8 text; save the file as plain text in UTF-8");
        io::Error::new(io::ErrorKind::InvalidData, problem)
    };
    let text = str::from_utf8(bytes).map_err(|error| refuse(error.valid_up_to()))?;
    text.find('\0').map_or(Ok(text), |offset| Err(refuse(offset)))
}

/// Returns the number of the line that has the byte at `offset`, counted from 1.
#[must_use]
pub fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

/// Parses TOML.
///
/// # Errors
/// One line, with the number of the faulty line. It does not quote that line, which may have a secret.
pub fn parse_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| describe(text, &error))
}

fn describe(text: &str, error: &toml::de::Error) -> String {
    let line = line_at(text, error.span().map_or(0, |span| span.start));
    let problem = error.message().trim_end().replace('\n', " ");
    let problem = match problem.rsplit_once("expected ") {
        Some((found, "f32" | "f64")) => format!("{found}expected a number"),
        Some((found, "u32" | "u64" | "usize")) => format!("{found}expected a whole number, 0 or more"),
        _ => problem,
    };
    match text.lines().nth(line - 1).and_then(likely_cause) {
        Some(cause) => format!("line {line}: {problem} ({cause})"),
        None => format!("line {line}: {problem}"),
    }
}

/// Explains the mistakes in a line of TOML about which the parser's own message misleads.
fn likely_cause(line: &str) -> Option<&'static str> {
    if line.parse::<toml::Table>().is_ok() {
        return None;
    }

    let value = line.split_once('=').map_or("", |(_, value)| value.trim_start());
    if line.contains(['\u{a0}', '\u{202f}', '\u{200b}']) {
        Some("the line has a no-break or zero-width space; type it again")
    } else if line.contains(['“', '”', '„', '‘', '’']) {
        Some("the line has a curly quote; use straight ones")
    } else if value.starts_with(|c: char| c.is_ascii_digit()) {
        Some("write a number like 1200.5, without a unit, and put any other value in quotes")
    } else {
        None
    }
}

/// Returns whether the name of `path` ends in `.extension`, in upper or lower case.
pub fn has_extension(path: impl AsRef<Path>, extension: &str) -> bool {
    path.as_ref().extension().is_some_and(|own| own.eq_ignore_ascii_case(extension))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn every_system_gives_the_same_text() {
        for saved in ["a\né\n", "\u{feff}a\r\né\r\n", "a\ré\r"] {
            assert_eq!(decode(saved.as_bytes()).unwrap(), "a\né\n", "{saved:?}");
        }
    }

    #[test]
    fn what_is_not_text_is_refused_with_its_line() {
        for (saved, line) in [(&b"a\n\xe9\n"[..], 2), (b"\xff\xfea\0\n\0", 1), (b"a\0\n\0", 1)] {
            let error = decode(saved).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line} is not UTF-8")), "{error}");
        }
        assert_eq!(read(Path::new("/dev/zero")).unwrap_err().to_string(), "it is longer than 16 MB");
    }

    #[test]
    fn an_error_in_toml_has_its_line_but_does_not_quote_it() {
        let error = |text| parse_toml::<BTreeMap<String, u64>>(text).unwrap_err();
        assert!(error("a = 1\n\nb = 1.5").ends_with("`1.5`, expected a whole number, 0 or more"));

        assert!(error("a\u{a0}= 1").contains("a no-break"));
        assert!(error("a = 0,5").contains("like 1200.5"));
        assert!(error("a = \u{201c}1\u{201d}").contains("a curly quote"));

        let unquoted = error("a = 1\n\nb = secret");
        assert!(unquoted.starts_with("line 3: ") && !unquoted.contains("secret"), "{unquoted}");
    }
}
