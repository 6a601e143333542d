//! Selects the paths that are left out when a folder is stored.

use std::path::Path;
use std::str::FromStr;

use glob::MatchOptions;

use crate::BadInput;

/// The name prefix of the marker and temporary files that this program creates in a checkpoint folder.
pub(crate) const OWN_FILES: &str = ".checkpoint-";

/// A pattern as in `.gitignore`, without negation.
#[derive(Debug, Clone)]
pub(super) struct Pattern(glob::Pattern);

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim_end_matches('/');
        if text.is_empty() || text.starts_with('!') || text.contains('\n') {
            return Err("use a pattern such as '*.log' or 'logs/debug'; negation is not supported".into());
        }
        let from_top = match text.strip_prefix("./").or(text.strip_prefix('/')) {
            Some(anchored) => anchored.to_owned(),
            None if text.contains('/') => text.to_owned(),
            None => format!("**/{text}"),
        };
        glob::Pattern::new(&from_top).map(Self).map_err(|error| error.msg.to_owned())
    }
}

impl Pattern {
    pub(super) fn matches(&self, relative: &Path) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        self.0.matches_with(&relative.to_string_lossy(), options)
    }
}

// The paths that are left out when a folder is stored. Not a doc comment, which clap would show as help.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Exclude {
    /// Leave out the files and folders that match this pattern. May be repeated.
    ///
    /// As in .gitignore, a pattern without a slash matches a name at any depth, and one with a slash matches
    /// a path from the top of the folder. The lines of CHECKPOINT_STORE_EXCLUDE are further patterns.
    #[arg(long = "exclude", value_name = "GLOB")]
    patterns: Vec<Pattern>,
}

impl Exclude {
    /// The environment variable that holds further patterns, one per line.
    pub(crate) const VARIABLE: &str = "CHECKPOINT_STORE_EXCLUDE";

    /// Adds the patterns in [`Self::VARIABLE`].
    pub(crate) fn with_environment(self) -> Result<Self, BadInput> {
        self.with_lines(&std::env::var_os(Self::VARIABLE).unwrap_or_default().to_string_lossy())
    }

    /// Adds the patterns in a value of [`Self::VARIABLE`].
    pub(crate) fn with_lines(mut self, lines: &str) -> Result<Self, BadInput> {
        for line in lines.lines().filter(|line| !line.is_empty()) {
            let invalid = |reason| BadInput(format!("{} has the line {line:?}: {reason}", Self::VARIABLE));
            self.patterns.push(line.parse().map_err(invalid)?);
        }
        Ok(self)
    }

    /// Returns the patterns as command-line options, each with a space before it.
    pub(crate) fn as_options(&self) -> String {
        self.patterns.iter().map(|pattern| format!(" --exclude '/{}'", pattern.0)).collect()
    }

    /// Returns whether `relative`, a path from the top of the folder, or one of its parents is left out. At
    /// the top, `lost+found` and this program's own files always are.
    pub(crate) fn matches(&self, relative: &Path) -> bool {
        let top = relative.iter().next().unwrap_or_default().to_string_lossy();
        let mut paths = relative.ancestors().filter(|path| !path.as_os_str().is_empty());
        top == "lost+found"
            || top.starts_with(OWN_FILES)
            || paths.any(|path| self.patterns.iter().any(|pattern| pattern.matches(path)))
    }
}

/// Formats the patterns as the value of [`Exclude::VARIABLE`].
impl std::fmt::Display for Exclude {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.patterns.iter().try_for_each(|pattern| writeln!(f, "/{}", pattern.0))
    }
}
