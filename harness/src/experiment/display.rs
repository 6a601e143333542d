//! Progress output of an experiment: a live line on a terminal, plain lines otherwise.

use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use schema::units::show_ns;

/// Shows an experiment's progress on standard error.
#[derive(Debug)]
pub(super) struct Display {
    bar: Option<ProgressBar>,
    quiet: bool,
}

impl Display {
    /// Creates a display for an experiment with `trials` trials. `over` is the number that have already
    /// finished.
    pub(super) fn new(trials: u64, over: u64, quiet: bool) -> Self {
        let live = !quiet && std::io::stderr().is_terminal();
        Self { bar: live.then(|| live_line(trials, over)), quiet }
    }

    /// Prints a line, unless quiet.
    pub(super) fn note(&self, text: &str) {
        if !self.quiet {
            self.line(text);
        }
    }

    /// Prints a warning, even if quiet.
    pub(super) fn warn(&self, text: &str) {
        self.line(&format!("warning: {text}"));
    }

    fn line(&self, text: &str) {
        let write = || {
            let _ = writeln!(std::io::stderr(), "{text}");
        };
        match &self.bar {
            Some(bar) => bar.suspend(write),
            None => write(),
        }
    }

    /// Shows the current trial and the estimated time left.
    pub(super) fn running(&self, label: &str, remaining_ns: u64) {
        if let Some(bar) = &self.bar {
            bar.set_prefix(format!("about {} left", show_ns(remaining_ns)));
            bar.set_message(label.to_owned());
        }
    }

    pub(super) fn over(&self, line: &str) {
        self.note(line);
        if let Some(bar) = &self.bar {
            bar.inc(1);
        }
    }

    /// Removes the progress bar from the terminal.
    pub(super) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn live_line(trials: u64, over: u64) -> ProgressBar {
    let bar = ProgressBar::new(trials).with_position(over);
    if let Ok(style) =
        ProgressStyle::with_template("{spinner} {bar:20} {pos}/{len} trials, {prefix}\n  {wide_msg}")
    {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}
