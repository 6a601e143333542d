//! `harness data`: checks, shards, generates and downloads the dataset.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use comfy_table::{Table, presets};
use controller::data::shards;
use controller::data::{self, Download, Progress};
use indicatif::{HumanDuration, ProgressBar, ProgressStyle};
use schema::exit::{Exit, printable};
use schema::inventory;
use schema::shell::program;
use schema::units::show_bytes;
use workloads::federated::shard::ShardPlan;
use workloads::federated::{DatasetStatus, FileStatus, Location};

use super::print;
use crate::cli::DataCommand;

/// How often a download reports its progress where no bar can be shown.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn run(command: &DataCommand) -> anyhow::Result<Exit> {
    match command {
        DataCommand::Status { dir } => {
            let status = data::status(dir)?;
            print(table(&status).as_bytes())?;
            if !status.is_complete() {
                return Ok(Exit::Failed);
            }
            print(format!("{}\n", data::identify(&status)?.describe()).as_bytes())?;
            Ok(Exit::Success)
        }
        DataCommand::Shards {
            dir,
            from,
            inventory,
            group,
            nodes,
            seed,
            partition,
            examples_per_node,
            test_examples_per_node,
        } => {
            let load = |file| inventory::load(file, group.as_deref());
            let hosts = inventory.as_deref().map(load).transpose()?.unwrap_or_default();
            let cut = ShardPlan {
                nodes: nodes.unwrap_or(hosts.len() as u64),
                partition: *partition,
                examples_per_node: *examples_per_node,
                test_examples_per_node: *test_examples_per_node,
                seed: *seed,
            };
            let files = shards::write(from, &cut, &hosts, dir)?;
            print(format!("{} archives in {}\n", files.len(), dir.display()).as_bytes())?;
            Ok(Exit::Success)
        }
        DataCommand::Synthesize { dir } => installed(&data::synthesize(dir)?, dir),
        DataCommand::Fetch { dir, url, sha256, quiet } => {
            let download = Download::new(url.clone(), sha256.clone());
            if *quiet {
                return installed(&data::fetch(&download, dir, &mut |_| {})?, dir);
            }

            let mut meter = Meter { bar: ProgressBar::new_spinner(), logged_at: Instant::now() };
            let folder = data::fetch(&download, dir, &mut |progress| meter.show(progress));
            meter.bar.finish_and_clear();
            installed(&folder?, dir)
        }
    }
}

/// Shows a download as a bar on a terminal, and elsewhere as a line now and then.
struct Meter {
    bar: ProgressBar,
    logged_at: Instant,
}

impl Meter {
    fn show(&mut self, progress: Progress) {
        match progress {
            Progress::Started { from_bytes, total_bytes } => self.start(from_bytes, total_bytes),
            Progress::Received { bytes } => {
                self.bar.set_position(bytes);
                self.bar.set_message(self.describe());
                if self.bar.is_hidden() && self.logged_at.elapsed() >= LOG_INTERVAL {
                    self.logged_at = Instant::now();
                    eprintln!("{}", self.describe());
                }
            }
            Progress::Retrying { cause, pause } => {
                let at = show_bytes(self.bar.position());
                self.bar.suspend(|| eprintln!("at {at}: {}; trying again in {pause:?}", printable(&cause)));
            }
        }
    }

    fn start(&self, from_bytes: u64, total_bytes: Option<u64>) {
        let template = if total_bytes.is_some() { "{bar:30} {msg}" } else { "{spinner} {msg}" };
        if let Ok(style) = ProgressStyle::with_template(template) {
            self.bar.set_style(style);
        }
        if let Some(total_bytes) = total_bytes {
            self.bar.set_length(total_bytes);
        }

        // The bytes of an earlier run must not count towards the rate.
        if self.bar.position() != from_bytes {
            self.bar.update(|state| state.set_pos(from_bytes));
            self.bar.reset_eta();
        }
    }

    fn describe(&self) -> String {
        let received = show_bytes(self.bar.position());
        let rate = show_bytes(self.bar.per_sec() as u64);
        match self.bar.length().map(show_bytes) {
            Some(total) => format!("{received} of {total}, {rate}/s, {} left", HumanDuration(self.bar.eta())),
            None => format!("{received}, {rate}/s"),
        }
    }
}

fn installed(folder: &Path, dir: &Path) -> anyhow::Result<Exit> {
    print(
        format!("{}\nUse it with: {} run --data {}\n", folder.display(), program(), dir.display()).as_bytes(),
    )?;
    Ok(Exit::Success)
}

fn state(file: &FileStatus) -> String {
    match (file.bytes, file.expected_bytes) {
        (None, None) => "missing (optional)".into(),
        (None, Some(_)) => "missing".into(),
        (Some(bytes), Some(expected)) if bytes != expected => format!("{bytes} bytes instead of {expected}"),
        (Some(_), _) => "complete".into(),
    }
}

fn table(status: &DatasetStatus) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["file", "size", "state"]);
    for file in &status.files {
        let size = file.bytes.map_or_else(|| "-".into(), show_bytes);
        table.add_row([file.name, &size, &state(file)]);
    }
    let place = match &status.location {
        Location::Folder(path) | Location::Archive(path) => path.display().to_string(),
        other => format!("{other:?}"),
    };
    let mut text = format!("{place}\n{table}\n");
    if !status.is_complete() {
        let _ = writeln!(
            text,
            "Incomplete. Download it with `harness data fetch DIR`, or omit --data to use synthetic data."
        );
    }
    text
}
