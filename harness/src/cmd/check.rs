//! `harness check`: tests the adapter of an external system.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use external::System;
use external::check::{self, Verdict};
use schema::exit::{Exit, Usage};

use super::print;
use crate::signals::{block_on, stop_signals};

/// How many lines of each node's log are shown after a failed check.
const LOG_LINES: usize = 5;

pub(super) fn run(source: &Path) -> anyhow::Result<Exit> {
    let built_in = source.to_str().and_then(System::built_in).filter(|_| !source.is_dir());
    let system = built_in.map_or_else(|| System::read(source), Ok);
    let system = system.and_then(|system| system.check_installed().map(|()| system));
    let system = system.map_err(|error| Usage(error.to_string()))?;
    let dir = tempfile::tempdir().context("cannot create a temporary folder")?;
    let report = |property: &str, verdict: &Verdict| {
        let line = match verdict {
            Verdict::Holds => format!("ok       {property}\n"),
            Verdict::NotPromised => format!("skipped  {property} (not promised)\n"),
            Verdict::Violated(observed) => format!("FAILED   {property}\n         {observed}\n"),
        };
        let _ = print(line.as_bytes());
    };
    let exit = block_on(async {
        let mut stops = stop_signals()?;
        Ok(tokio::select! {
            biased;
            Some(stop) = stops.recv() => stop.outcome().exit(),
            holds = check::run(&system, dir.path(), report) => if holds { Exit::Success } else { Exit::Failed },
        })
    })?;
    if exit == Exit::Failed {
        print(log_tails(dir.path()).as_bytes())?;
    }
    Ok(exit)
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
