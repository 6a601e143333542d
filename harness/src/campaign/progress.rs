//! Shows the progress of a campaign on standard error: a live line on a terminal, plain lines otherwise.

use std::io::Write as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use schema::units::{nanoseconds, show_ns};

#[derive(Debug)]
pub(super) struct Progress {
    bar: ProgressBar,
    quiet: bool,
    started: Instant,
    /// The sum of the estimates of the trials that this process has finished.
    finished_ns: u64,
    /// The sum of the estimates of the trials that have not finished.
    pending_ns: u64,
}

impl Progress {
    /// Starts the display for `total` trials. `pending` holds the estimates of those that have yet to run.
    pub(super) fn new(total: usize, pending: &[u64], quiet: bool) -> Self {
        let target = if quiet { ProgressDrawTarget::hidden() } else { ProgressDrawTarget::stderr() };
        let template = "{spinner} {bar:20} {pos}/{len} trials{prefix}\n  {wide_msg}";
        let bar = ProgressBar::with_draw_target(Some(total as u64), target)
            .with_style(ProgressStyle::with_template(template).expect("the template is valid"))
            .with_position((total - pending.len()) as u64);
        if !bar.is_hidden() {
            bar.enable_steady_tick(Duration::from_millis(200));
        }
        Self { bar, quiet, started: Instant::now(), finished_ns: 0, pending_ns: pending.iter().sum() }
    }

    pub(super) fn started(&self, label: String) {
        self.bar.set_message(label);
    }

    /// Counts a finished trial, and prints a line if it has an `outcome`. Without outcomes and without a
    /// terminal, prints a line after each tenth of the trials.
    pub(super) fn finished(
        &mut self,
        label: &str,
        estimate_ns: u64,
        took: Duration,
        outcome: Option<String>,
    ) {
        self.finished_ns += estimate_ns;
        self.pending_ns -= estimate_ns;
        let left = match remaining_ns(self.finished_ns, nanoseconds(self.started.elapsed()), self.pending_ns)
        {
            0 => String::new(),
            remaining_ns => format!("; about {} left", show_ns(remaining_ns)),
        };
        self.bar.inc(1);
        self.bar.set_prefix(left.clone());
        let (done, total) = (self.bar.position(), self.bar.length().unwrap_or(1));
        let line = match outcome {
            Some(outcome) => {
                format!("trial {done}/{total} ({label}): {outcome} in {}", show_ns(nanoseconds(took)))
            }
            None if self.bar.is_hidden() && done * 10 / total > (done - 1) * 10 / total => {
                format!("{done} of {total} trials")
            }
            None => return,
        };
        if !self.quiet {
            let _ = self.bar.suspend(|| writeln!(std::io::stderr(), "{line}{left}"));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Scales `pending_ns`, the estimate for the remaining trials, by the ratio of the measured to the estimated
/// time of the finished trials.
fn remaining_ns(estimated_ns: u64, measured_ns: u64, pending_ns: u64) -> u64 {
    let factor = if estimated_ns > 0 { measured_ns as f64 / estimated_ns as f64 } else { 1.0 };
    (pending_ns as f64 * factor) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_times_calibrate_the_estimate() {
        assert_eq!(remaining_ns(0, 0, 100), 100);
        assert_eq!(remaining_ns(30, 60, 100), 200);
    }
}
