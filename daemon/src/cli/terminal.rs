//! All that the subcommands print passes through here, so that no file name or error can control the terminal.
//!
//! A closed stream is ignored, because it must not stop a daemon or a training program.

use std::fmt::Display;
use std::io::{self, Write};

use crate::view::printable;

/// Hides the standard macro from the subcommands, which thus cannot print an unescaped warning by mistake.
macro_rules! eprintln {
    ($($arguments:tt)*) => {
        $crate::cli::terminal::print_error_line(format_args!($($arguments)*))
    };
}

/// Prints a line on standard output.
pub(super) fn print_line(line: impl Display) {
    print_verbatim(printable(&line.to_string()));
}

/// Prints a line on standard error.
pub(super) fn print_error_line(line: impl Display) {
    let _ = Stderr.write_all(format!("{line}\n").as_bytes());
}

/// Prints a line of the user's own command, with its colours.
pub(super) fn print_verbatim(line: impl Display) {
    let _ = writeln!(io::stdout(), "{line}");
}

pub(super) fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    print_verbatim(serde_json::to_string_pretty(value)?);
    Ok(())
}

/// Standard error, with escapes. Each write must consist of whole characters.
pub(super) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(printable(&String::from_utf8_lossy(bytes)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
