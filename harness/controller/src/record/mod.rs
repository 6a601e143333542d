//! Writes the results folder of a run. Rows are written as they occur, so a controller that dies loses at
//! most the last row. All other files are written under a temporary name and then renamed, so they are never
//! incomplete.
//!
//! docs/RESULTS.md explains every file and column.

mod capture;
pub(crate) mod cost;
mod event;
mod failover;
mod manifest;
mod manifest_file;
mod rows;
mod sudo;
mod summary;
mod traffic;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
pub use capture::{CaptureBook, Ports, TrafficSummary};
pub use event::ControllerEvent;
pub use failover::{FailoverSummary, Failovers, UNCERTAIN_SHARE_PERCENT};
use files::write_whole;
pub use manifest::{ClockOffset, Manifest, Outcome, Timers, Versions};
pub use manifest_file::ManifestFile;
use node::clock;
use node::control::{Captured, NodeEvent};
use replication::NodeId;
pub use rows::node_of;
use schema::exit::Usage;
use schema::rows::{
    Capture, CaptureTotal, Checkpoint, Clock, Failover, Node, RareEvent, Round, Row, Traffic,
};
use serde::Serialize;
pub use sudo::OwnerGuard;
pub use summary::{AnySummary, FinalCheckpoint, RunSummary, Summary};
use time::OffsetDateTime;
pub use traffic::{Sent, traffic_of};

pub use self::cost::Cost;

/// Maximum number of results folders with the same time and host in their name. A numeric suffix
/// distinguishes them.
const MAX_SUFFIX: u32 = 1000;

/// One line of events.jsonl. `node` is null for the controller's own events.
#[derive(Serialize)]
struct Line<'a, E> {
    at_ns: u64,
    /// The timestamp on the node's own clock, if that differs from the controller's.
    #[serde(skip_serializing_if = "Option::is_none")]
    node_at_ns: Option<u64>,
    node: Option<NodeId>,
    #[serde(flatten)]
    event: &'a E,
}

/// Adds a `source` field to controller events, like that of node events.
#[derive(Serialize)]
struct Sourced<'a> {
    source: &'static str,
    #[serde(flatten)]
    event: &'a ControllerEvent,
}

/// Writes a results folder.
#[derive(Debug)]
pub struct Recorder {
    dir: PathBuf,
    manifest: ManifestFile,
    rounds: csv::Writer<File>,
    /// The rows of `rounds`, which the workload completes at the end.
    pub(crate) round_rows: Vec<Round>,
    checkpoints: csv::Writer<File>,
    store_events: csv::Writer<File>,
    /// The table of packet counts. The file is created when the first counts arrive.
    captures: Option<csv::Writer<File>>,
    /// The table of clock offsets. The file is created when the first offset is measured.
    clocks: Option<csv::Writer<File>>,
    events: File,
    /// When the run began, on the controller's clock.
    started_ns: u64,
}

/// The tables that are written at the end of a run.
#[derive(Debug)]
pub struct Last<'a> {
    /// nodes.csv.
    pub nodes: &'a [Node],
    /// traffic.csv.
    pub traffic: &'a [Traffic],
    /// failovers.csv.
    pub failovers: &'a [Failover],
}

impl Recorder {
    /// Creates the results folder in `out`, with its manifest.
    ///
    /// # Errors
    /// [`Usage`] if the folder cannot be created.
    pub fn create(out: &Path, started: OffsetDateTime, manifest: &Manifest) -> anyhow::Result<Self> {
        Self::create_in(&make_folder(out, started, &manifest.machine.host)?, manifest)
    }

    /// Creates the results files in the empty folder `dir`.
    ///
    /// # Errors
    /// If something cannot be written.
    pub fn create_in(dir: &Path, manifest: &Manifest) -> anyhow::Result<Self> {
        let open =
            |name: &str| File::create_new(dir.join(name)).with_context(|| format!("cannot write {name}"));
        fs::create_dir(dir.join("nodes")).context("cannot create the folder for node logs")?;
        let table = |name: &str| -> anyhow::Result<csv::Writer<File>> {
            Ok(csv::WriterBuilder::new().has_headers(false).from_writer(open(name)?))
        };

        let mut recorder = Self {
            manifest: ManifestFile::create(dir, manifest)?,
            rounds: table("rounds.csv")?,
            round_rows: Vec::new(),
            checkpoints: table("checkpoints.csv")?,
            store_events: table("events.csv")?,
            captures: None,
            clocks: None,
            events: open("events.jsonl")?,
            started_ns: manifest.started_ns,
            dir: dir.to_owned(),
        };

        // Write the headers explicitly, so that tables without rows have them too.
        write_row(&mut recorder.rounds, Round::header())?;
        write_row(&mut recorder.checkpoints, Checkpoint::header())?;
        write_row(&mut recorder.store_events, RareEvent::header())?;
        Ok(recorder)
    }

    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the stderr log of `node`.
    #[must_use]
    pub fn node_log(&self, node: NodeId) -> PathBuf {
        self.dir.join("nodes").join(format!("{node}.log"))
    }

    /// Replaces the manifest, even if the disk is full.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn manifest(&self, manifest: &Manifest) -> anyhow::Result<()> {
        self.manifest.replace(manifest)
    }

    /// Writes an event of `node` to events.jsonl and to any CSV table that has a row for it. `at_ns` is the
    /// event's time on the controller's clock, and `node_ns` its time on the node's clock.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn node_event(
        &mut self,
        node: NodeId,
        at_ns: u64,
        node_ns: u64,
        event: &NodeEvent,
    ) -> anyhow::Result<()> {
        let node_at_ns = Some(node_ns).filter(|node_ns| *node_ns != at_ns);
        self.line(&Line { at_ns, node_at_ns, node: Some(node), event })?;
        if let Some(row) = rows::rare_event_of(node, at_ns, self.started_ns, event) {
            write_row(&mut self.store_events, row)?;
        }

        let NodeEvent::Federated(event) = event else { return Ok(()) };
        if let Some(row) = rows::round_of(node, at_ns, event) {
            write_row(&mut self.rounds, &row)?;
            self.round_rows.push(row);
        }
        if let Some(row) = rows::checkpoint_of(node, at_ns, event) {
            write_row(&mut self.checkpoints, row)?;
        }
        Ok(())
    }

    /// Records one capture interval of `node`.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn captured(&mut self, node: NodeId, captured: &Captured) -> anyhow::Result<()> {
        let table = opened(&mut self.captures, &self.dir, "capture.csv", Capture::header())?;
        for row in capture::capture_of(node, captured) {
            table.serialize(row).context("cannot write a row")?;
        }
        table.flush().context("cannot write a row")
    }

    /// Writes the measured offset between a node's clock and the controller's to clocks.csv.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn clock(&mut self, row: Clock) -> anyhow::Result<()> {
        write_row(opened(&mut self.clocks, &self.dir, "clocks.csv", Clock::header())?, row)
    }

    /// Writes capture_totals.csv.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn capture_totals(&self, rows: &[CaptureTotal]) -> anyhow::Result<()> {
        self.table("capture_totals.csv", rows)
    }

    /// Writes an event of the controller to events.jsonl, with the current time.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn controller_event(&mut self, event: &ControllerEvent) -> anyhow::Result<()> {
        self.controller_event_at(clock::monotonic_ns(), event)
    }

    /// Adds an event of the controller that happened at `at_ns`.
    ///
    /// # Errors
    /// If it cannot be written.
    pub fn controller_event_at(&mut self, at_ns: u64, event: &ControllerEvent) -> anyhow::Result<()> {
        self.line(&Line {
            at_ns,
            node_at_ns: None,
            node: None,
            event: &Sourced { source: "controller", event },
        })
    }

    /// Writes the final tables: nodes.csv, traffic.csv and failovers.csv.
    ///
    /// # Errors
    /// If something cannot be written.
    pub fn finish(&mut self, last: &Last<'_>) -> anyhow::Result<()> {
        self.table("nodes.csv", last.nodes)?;
        self.table("traffic.csv", last.traffic)?;
        self.table("failovers.csv", last.failovers)
    }

    /// Creates a workload-specific CSV file and writes its header. The caller appends rows during the run.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn growing(&self, name: &str, columns: impl Serialize) -> anyhow::Result<csv::Writer<File>> {
        growing(&self.dir, name, columns)
    }

    /// Writes the CSV file `name` with all its `rows` at once.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn table<T: Row>(&self, name: &str, rows: &[T]) -> anyhow::Result<()> {
        let mut table = csv::WriterBuilder::new().has_headers(false).from_writer(Vec::new());
        table.serialize(T::header())?;
        for row in rows {
            table.serialize(row)?;
        }
        self.write_whole(name, &table.into_inner().with_context(|| format!("cannot write {name}"))?)
    }

    /// Writes a workload-specific value as JSON.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn whole(&self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        self.write_whole(name, &pretty(value)?)
    }

    fn line(&mut self, line: &impl Serialize) -> anyhow::Result<()> {
        let mut text = serde_json::to_vec(line)?;
        text.push(b'\n');
        self.events.write_all(&text).context("cannot write events.jsonl")
    }

    fn write_whole(&self, name: &str, bytes: &[u8]) -> anyhow::Result<()> {
        write_whole(&self.dir, name, bytes)
    }
}

/// Creates the table `name` in `dir`, with its header.
fn growing(dir: &Path, name: &str, columns: impl Serialize) -> anyhow::Result<csv::Writer<File>> {
    let file = File::create_new(dir.join(name)).with_context(|| format!("cannot write {name}"))?;
    let mut table = csv::WriterBuilder::new().has_headers(false).from_writer(file);
    write_row(&mut table, columns)?;
    Ok(table)
}

/// Returns the table `name` in `dir`, creating it on first use.
fn opened<'a>(
    table: &'a mut Option<csv::Writer<File>>,
    dir: &Path,
    name: &str,
    columns: impl Serialize,
) -> anyhow::Result<&'a mut csv::Writer<File>> {
    if table.is_none() {
        *table = Some(growing(dir, name, columns)?);
    }
    table.as_mut().with_context(|| format!("cannot write {name}"))
}

/// Writes a row and flushes it.
pub(crate) fn write_row(table: &mut csv::Writer<File>, row: impl Serialize) -> anyhow::Result<()> {
    table.serialize(row).context("cannot write a row")?;
    table.flush().context("cannot write a row")
}

pub(crate) fn pretty(value: &impl Serialize) -> anyhow::Result<Vec<u8>> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    Ok(text)
}

/// Creates a folder in `out`, named after the time and the host.
///
/// # Errors
/// [`Usage`] if it cannot be created.
pub fn make_folder(out: &Path, started: OffsetDateTime, host: &str) -> anyhow::Result<PathBuf> {
    let name = format!("{}-{host}", clock::utc_compact(started));
    let refuse = |error: std::io::Error| {
        let remedy = "name a folder that can be written";
        Usage::option(
            "--out",
            out.display(),
            format_args!("cannot create the results folder ({error})"),
            remedy,
        )
    };
    sudo::create_dir_all(out).map_err(refuse)?;
    for suffix in 1..MAX_SUFFIX {
        let name = if suffix == 1 { name.clone() } else { format!("{name}-{suffix}") };
        match sudo::create_dir(&out.join(&name)) {
            Ok(()) => return Ok(out.join(name)),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(refuse(error).into()),
        }
    }
    anyhow::bail!("{} has {MAX_SUFFIX} folders named {name}", out.display())
}

#[cfg(test)]
mod tests {
    use node::control::Status;
    use replication::event::StoreEvent;
    use replication::{CheckpointId, Digest, Epoch, Guarantee, Phase, Slot};
    use workloads::federated::Event;

    use super::*;

    fn finished(round: u64) -> NodeEvent {
        NodeEvent::Federated(Event::RoundFinished {
            epoch: Epoch { counter: 4, node: NodeId(2) },
            round,
            round_ns: 5_000_000_000,
            fit_ns: 4_000_000_000,
            unsafe_ns: None,
            fit_workers: 9,
            fit_examples: 9000,
            train_loss: Some(2.25),
            evaluate_workers: 9,
            digest: Digest::of(b"x"),
        })
    }

    fn put() -> NodeEvent {
        NodeEvent::Federated(Event::CheckpointPut {
            id: CheckpointId {
                epoch: Epoch { counter: 4, node: NodeId(2) },
                round: 1,
                phase: Phase::AggregateFit,
                slot: Slot::Worker { node: NodeId(7), part: 3 },
            },
            digest: Digest::of(b"x"),
            bytes: 248_024,
            put_ns: 31_000_000,
            guarantee: Guarantee::Majority { of: 10 },
            replicas: vec![NodeId(1), NodeId(2)],
        })
    }

    #[test]
    fn rows_are_on_disk_as_soon_as_they_happen() {
        let out = tempfile::tempdir().unwrap();
        let manifest = manifest::tests::manifest();
        let mut recorder = Recorder::create(&out.path().join("a/b"), clock::utc_now(), &manifest).unwrap();
        let read = |recorder: &Recorder, name: &str| fs::read_to_string(recorder.dir().join(name)).unwrap();
        assert!(
            read(&recorder, "rounds.csv").starts_with("round,epoch_counter,epoch_node,"),
            "a header without rows"
        );
        recorder.node_event(NodeId(2), 77, 77, &finished(1)).unwrap();
        recorder.node_event(NodeId(2), 78, 78, &put()).unwrap();
        recorder.controller_event(&ControllerEvent::AllReady { start_ns: 5 }).unwrap();
        recorder
            .controller_event(&ControllerEvent::NodeStarted { target: NodeId(9), incarnation: 1 })
            .unwrap();
        let rounds = read(&recorder, "rounds.csv");
        let row = rounds.lines().nth(1).unwrap();
        assert!(row.starts_with("1,4,2,2,77,5000000000,4000000000,9,9000,2.25,9,0,,,"), "{row}");
        let checkpoints = read(&recorder, "checkpoints.csv");
        let row = checkpoints.lines().nth(1).unwrap();
        assert!(row.starts_with("1,4,2,aggregate_fit,worker,7,3,2,78,acknowledged,"), "{row}");
        assert!(row.contains(",248024,31000000,majority_of_10,2,1 2,"), "{row}");
        for line in [rounds.lines().collect::<Vec<_>>(), checkpoints.lines().collect()] {
            assert_eq!(line[0].split(',').count(), line[1].split(',').count(), "{line:?}");
        }
        let events: Vec<serde_json::Value> =
            read(&recorder, "events.jsonl").lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(events[0]["node"], 2);
        assert_eq!(
            (&events[0]["source"], &events[0]["event"]),
            (&"federated".into(), &"round_finished".into())
        );
        assert_eq!((&events[2]["source"], &events[2]["event"]), (&"controller".into(), &"all_ready".into()));
        assert!(events[2]["node"].is_null());
        assert!(events[3]["node"].is_null() && events[3]["target"] == 9);
        assert!(
            read(&recorder, "events.jsonl")
                .lines()
                .skip(2)
                .all(|line| line.matches("\"node\":").count() == 1)
        );
    }

    #[test]
    fn rare_store_events_are_written_to_a_table() {
        let out = tempfile::tempdir().unwrap();
        let manifest = manifest::tests::manifest();
        let mut recorder = Recorder::create(out.path(), clock::utc_now(), &manifest).unwrap();
        let at_ns = manifest.started_ns + 9;
        let digest = Digest::of(b"x");
        let epoch = |counter, node| Epoch { counter, node: NodeId(node) };
        let replaced = StoreEvent::VotersChanged {
            lost: Some(NodeId(1)),
            joined: Some(NodeId(4)),
            voters: vec![NodeId(2), NodeId(3), NodeId(4)],
        };
        for event in [
            replaced,
            StoreEvent::RivalAggregators { stays: epoch(3, 2), yields: epoch(3, 1) },
            StoreEvent::CorruptBlob { from: NodeId(5), digest },
            StoreEvent::FalseClaim { from: NodeId(6), digest },
            StoreEvent::Suspected { epoch: None, silence_ns: None, connection_closed: false },
        ] {
            recorder.node_event(NodeId(2), at_ns, at_ns, &NodeEvent::Store(event)).unwrap();
        }
        let transferring_leadership = Event::TransferringLeadership { epoch: epoch(3, 2), to: NodeId(4) };
        recorder.node_event(NodeId(2), at_ns, at_ns, &NodeEvent::Federated(transferring_leadership)).unwrap();
        let text = fs::read_to_string(recorder.dir().join("events.csv")).unwrap();
        let hex = digest.to_hex();
        let expected = format!(
            "at_ns,since_start_ns,node,event,detail\n\
             {at_ns},9,2,voters_changed,lost=1 joined=4 voters=2+3+4\n\
             {at_ns},9,2,rival_aggregators,stays=3@2 yields=3@1\n\
             {at_ns},9,2,corrupt_blob,from=5 digest={hex}\n\
             {at_ns},9,2,false_claim,from=6 digest={hex}\n\
             {at_ns},9,2,transferring_leadership,epoch=3@2 to=4\n"
        );
        assert_eq!(text, expected);
    }

    #[test]
    fn a_folder_that_exists_gets_a_suffix() {
        let out = tempfile::tempdir().unwrap();
        let manifest = manifest::tests::manifest();
        let now = clock::utc_now();
        let first = Recorder::create(out.path(), now, &manifest).unwrap();
        let second = Recorder::create(out.path(), now, &manifest).unwrap();
        assert_eq!(second.dir().to_string_lossy(), format!("{}-2", first.dir().display()));
        assert!(first.node_log(NodeId(3)).ends_with("nodes/3.log"));
    }

    #[test]
    fn a_folder_that_cannot_be_made_is_bad_input() {
        let out = tempfile::tempdir().unwrap();
        let file = out.path().join("file");
        fs::write(&file, "").unwrap();
        let error = Recorder::create(&file, clock::utc_now(), &manifest::tests::manifest()).unwrap_err();
        assert!(error.is::<Usage>() && error.to_string().starts_with("--out "), "{error}");
    }

    #[test]
    fn the_end_writes_whole_files() {
        let out = tempfile::tempdir().unwrap();
        let mut manifest = manifest::tests::manifest();
        let mut recorder = Recorder::create(out.path(), clock::utc_now(), &manifest).unwrap();
        manifest.outcome = Outcome::Completed;
        let traffic = traffic_of(NodeId(1), None, Some(&Status::default()));
        let nodes = [Node::default()];
        let last = Last { nodes: &nodes, traffic: &traffic, failovers: &[] };
        recorder.finish(&last).unwrap();
        recorder.whole("summary.json", &Summary::default()).unwrap();
        recorder.manifest(&manifest).unwrap();
        let read = |name: &str| fs::read_to_string(recorder.dir().join(name)).unwrap();
        assert!(read("manifest.json").contains("\"outcome\": \"completed\""));
        assert!(read("summary.json").ends_with("}\n"));
        let nodes = read("nodes.csv");
        let counts: Vec<usize> = nodes.lines().map(|line| line.split(',').count()).collect();
        assert_eq!((counts.len(), counts[0]), (2, counts[1]), "{nodes}");
        assert_eq!(read("failovers.csv").trim_end(), Failover::header().join(","));
        let traffic = read("traffic.csv");
        let counts: Vec<usize> = traffic.lines().map(|line| line.split(',').count()).collect();
        assert!(counts.len() > 1 && counts.iter().all(|count| *count == counts[0]), "{traffic}");
        let names = fs::read_dir(recorder.dir()).unwrap().count();
        assert_eq!(names, 10, "no temporary file is left");
    }
}
