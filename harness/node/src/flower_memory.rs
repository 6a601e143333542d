//! Measures the peak memory of the Python processes that a node has started.
//!
//! The kernel keeps each process's peak (`VmHWM`), but only while the process lives, and stock Flower starts
//! one for every message. So the node reads the peaks of all its descendants periodically.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::meter;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// For each kind of process, the largest peak resident memory of one such process, including mapped pages.
/// `None` if there was none. The last three kinds exist only in stock Flower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowerMemory {
    /// The process that runs the ServerApp.
    pub server_app_peak_bytes: Option<u64>,
    /// A process that runs the ClientApp.
    pub client_app_peak_bytes: Option<u64>,
    /// The SuperLink, which holds the messages to and from the ServerApp.
    pub superlink_peak_bytes: Option<u64>,
    /// A SuperNode, which holds the messages to and from its ClientApp.
    pub supernode_peak_bytes: Option<u64>,
    /// A SuperExec. The SuperLink and each SuperNode have one, which starts their apps.
    pub superexec_peak_bytes: Option<u64>,
}

impl FlowerMemory {
    /// Returns the larger peak of each kind.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            server_app_peak_bytes: self.server_app_peak_bytes.max(other.server_app_peak_bytes),
            client_app_peak_bytes: self.client_app_peak_bytes.max(other.client_app_peak_bytes),
            superlink_peak_bytes: self.superlink_peak_bytes.max(other.superlink_peak_bytes),
            supernode_peak_bytes: self.supernode_peak_bytes.max(other.supernode_peak_bytes),
            superexec_peak_bytes: self.superexec_peak_bytes.max(other.superexec_peak_bytes),
        }
    }

    /// Returns the peak for a process with `command_line`, whose words are separated by zero bytes.
    fn peak_of(&mut self, command_line: &str) -> Option<&mut Option<u64>> {
        // A process is Python with either a script, or `-c` with code and its arguments.
        let mut words = command_line.split('\0').skip(1).skip_while(|word| word.starts_with('-'));
        let program = words.next()?;
        let role = words.next();
        let is_runtime = program.contains("checkpoint_store.flower");
        if program.ends_with("flwr-serverapp") || is_runtime && role == Some("server") {
            Some(&mut self.server_app_peak_bytes)
        } else if program.ends_with("flwr-clientapp") || is_runtime && role == Some("client") {
            Some(&mut self.client_app_peak_bytes)
        } else if program.ends_with("flower_superlink()") {
            Some(&mut self.superlink_peak_bytes)
        } else if program.ends_with("flower_supernode()") {
            Some(&mut self.supernode_peak_bytes)
        } else {
            program.ends_with("flower-superexec").then_some(&mut self.superexec_peak_bytes)
        }
    }

    /// Returns the peaks of the living descendants of the process `ancestor`.
    fn below(ancestor: u32) -> Self {
        let mut peaks = Self::default();
        for pid in meter::descendants(ancestor) {
            // Read the command line first. A new child has its parent's memory until it executes its program,
            // and must not be charged with that.
            let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            if let Some(peak) = peaks.peak_of(&command_line) {
                *peak = (*peak).max(meter::usage_of(pid).map(|usage| usage.rss_peak_bytes));
            }
        }
        peaks
    }
}

/// Raises `peaks` to those of this process's descendants, until the future is dropped.
pub async fn sample(peaks: Arc<Mutex<FlowerMemory>>) {
    while let Ok(now) = tokio::task::spawn_blocking(|| FlowerMemory::below(std::process::id())).await {
        {
            let mut peaks = peaks.lock();
            *peaks = peaks.max(now);
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}
