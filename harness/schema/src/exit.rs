//! Exit codes, and the printing of errors and warnings.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::ExitCode;

use replication::config::InvalidSetting;

/// The exit status of the program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// 0: success.
    Success,
    /// 1: the command failed while running.
    Failed,
    /// 2: bad input; nothing was started or written.
    BadInput,
    /// 3: the run stopped because too few nodes are alive to acknowledge a write.
    NoMajority,
    /// 130: stopped by SIGINT.
    Interrupted,
    /// 143: stopped by SIGTERM.
    Terminated,
}

impl Exit {
    #[must_use]
    pub const fn code(self) -> u8 {
        match self {
            Self::Success => 0,
            Self::Failed => 1,
            Self::BadInput => 2,
            Self::NoMajority => 3,
            Self::Interrupted => 130,
            Self::Terminated => 143,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

/// An input error: one line that names the option or file, its value, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Usage(pub String);

impl Usage {
    /// Creates an error about a command-line option, such as `--rounds 0: out of range; use 1 to 1000000`.
    /// `problem` states the problem and `remedy` the fix. Pass an empty `value` for a flag.
    #[must_use]
    pub fn option(
        option: &str,
        value: impl std::fmt::Display,
        problem: impl std::fmt::Display,
        remedy: impl std::fmt::Display,
    ) -> Self {
        let given = format!("{option} {value}");
        Self(format!("{}: {problem}; {remedy}", given.trim_end()))
    }
}

impl From<InvalidSetting> for Usage {
    fn from(invalid: InvalidSetting) -> Self {
        Self(invalid.to_string())
    }
}

/// Returns the exit status for the result of a command.
#[must_use]
pub fn code_of(outcome: &anyhow::Result<Exit>) -> Exit {
    match outcome {
        Ok(exit) => *exit,
        Err(error) if error.chain().any(|cause| cause.is::<Usage>()) => Exit::BadInput,
        Err(_) => Exit::Failed,
    }
}

/// Removes the control characters with which text from a file could command a terminal.
#[must_use]
pub fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n' && c != '\t', "")
}

/// Prints `error` and its causes as one line on standard error. Does not panic if standard error is closed.
pub fn print_error(error: &anyhow::Error) {
    let _ = writeln!(std::io::stderr(), "error: {}", printable(&format!("{error:#}")));
}

/// Prints a warning on standard error.
pub fn print_warning(text: &str) {
    let _ = writeln!(std::io::stderr(), "warning: {}", printable(text));
}

/// Prints each distinct one of `warnings` once.
pub fn print_warnings<'a>(warnings: impl IntoIterator<Item = &'a String>) {
    BTreeSet::from_iter(warnings).into_iter().for_each(|warning| print_warning(warning));
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn a_usage_error_keeps_its_exit_code_under_added_context() {
        let usage: anyhow::Result<Exit> = Err(Usage("--nodes 0".into())).context("while checking");
        assert_eq!(code_of(&usage), Exit::BadInput);
        assert_eq!(code_of(&Err(anyhow::anyhow!("no"))), Exit::Failed);
        assert_eq!(code_of(&Ok(Exit::NoMajority)).code(), 3);
        assert_eq!(code_of(&Ok(Exit::Terminated)).code(), 143);
    }
}
