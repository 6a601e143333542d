//! `harness check`: tests the adapter of an external system.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use controller::check::{self, Verdict};
use external::System;
use schema::exit::{Exit, Usage};

use super::print;
use crate::signals::{block_on, stop_signals};

/// How many lines of each node's log are shown after a failed check.
const LOG_LINES: usize = 5;

pub(super) fn run(source: &Path) -> anyhow::Result<Exit> {
    let built_in = source.to_str().and_then(System::built_in).filter(|_| !source.join("store.toml").exists());
    let system = built_in.map_or_else(|| System::read(source), Ok);
    let system = system.and_then(|system| system.check_installed().map(|()| system));
    let system = system.map_err(|error| Usage(error.to_string()))?;
    let scratch = Scratch::create().context("cannot create a temporary folder")?;

    let mut untested = 0;
    let report = |property: &str, verdict: &Verdict| {
        let line = match verdict {
            Verdict::Holds => format!("ok       {property}\n"),
            Verdict::NotPromised => format!("skipped  {property} (not promised)\n"),
            Verdict::Untested(reason) => {
                untested += 1;
                format!("UNTESTED {property} ({reason})\n")
            }
            Verdict::Violated(observed) => format!("FAILED   {property}\n         {observed}\n"),
        };
        let _ = print(line.as_bytes());
    };
    let exit = block_on(async {
        let mut stops = stop_signals()?;
        Ok(tokio::select! {
            biased;
            Some(stop) = stops.recv() => stop.outcome().exit(),
            holds = check::run(&system, &scratch.dir, report) => if holds? { Exit::Success } else { Exit::Failed },
        })
    })?;
    if exit == Exit::Failed {
        print(log_tails(&scratch.dir).as_bytes())?;
    } else if exit == Exit::Success && untested > 0 {
        print(
            format!("\nThe check is incomplete: it could not test {untested} of the promised properties.\n")
                .as_bytes(),
        )?;
        return Ok(Exit::Failed);
    }
    Ok(exit)
}

/// A temporary folder that is deleted even if this process is killed.
struct Scratch {
    dir: PathBuf,
    /// Deletes the folder when its input ends.
    cleaner: Child,
}

impl Scratch {
    fn create() -> std::io::Result<Self> {
        // The first attempt can race with servers that are still dying.
        const SCRIPT: &str = r#"read -r _; rm -rf -- "$1" || { sleep 1; rm -rf -- "$1"; }"#;

        let dir = tempfile::tempdir()?;
        let mut command = Command::new("sh");
        command.args(["-c", SCRIPT, "sh"]).arg(dir.path()).process_group(0);
        let cleaner = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Self { dir: dir.keep(), cleaner })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Waiting closes the input first.
        let _ = self.cleaner.wait();
    }
}

/// Returns the last lines of the nodes' logs in `dir`.
fn log_tails(dir: &Path) -> String {
    let logs = (1..).map_while(|node| Some((node, fs::read(dir.join(format!("node-{node}.log"))).ok()?)));
    let tail = |(node, log): (u64, Vec<u8>)| {
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
        (!last.is_empty()).then(|| format!("\nThe log of node {node} ends with:\n  {}\n", last.join("\n  ")))
    };
    logs.filter_map(tail).collect()
}
