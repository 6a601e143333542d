//! `harness export`: writes a checkpoint's parameters in a format that other programs read.

use std::collections::BTreeMap;
use std::fs;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use common::flower::MODEL_FILE;
use futures_util::TryStreamExt as _;
use replication::{CheckpointId, PinnedBlob, Slot, StorageError, Survivor};
use runtime::http_client as client;
use schema::exit::{Exit, Usage};
use schema::results::MODEL;
use schema::units::show_bytes;
use serde_json::Value;
use workloads::federated;
use workloads::tensors::{self, Tensor};

use super::print;
use crate::cli::ExportArgs;
use crate::signals::block_on;

/// Timeout for requests to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(args: &ExportArgs) -> anyhow::Result<Exit> {
    let (name, arrays) = block_on(async {
        if let Some(host) = args.from.strip_prefix("http://") {
            let (name, bytes) = served(args, host.trim_end_matches('/')).await?;
            return Ok((name, tensors::of_checkpoint(&bytes)));
        }
        let stores = stores(Path::new(&args.from));
        if stores.is_empty() {
            return learned(args);
        }
        stored(args, stores).await
    })?;
    tensors::write(&args.file, &arrays)
        .map_err(|error| Usage(format!("{}: {error}; name another file", args.file.display())))?;
    let size: usize = arrays.iter().map(|array| array.bytes.len()).sum();
    let (arrays, size) = (arrays.len(), show_bytes(size as u64));
    print(format!("{name}: {arrays} arrays, {size}, in {}\n", args.file.display()).as_bytes())?;
    Ok(Exit::Success)
}

/// Returns the model parameters in the checkpoint `blob`. With `--profile prototype`, `blob` is only an index
/// of arrays that are stored separately, and the arrays are read from the store `survivor`.
async fn parameters(blob: &PinnedBlob, survivor: &Survivor) -> anyhow::Result<Bytes> {
    if let Some(model) = blob.range_of(MODEL_FILE) {
        return Ok(blob.read(model).try_collect::<Vec<_>>().await?.concat().into());
    }
    ensure!(
        blob.files().is_none(),
        Usage("the checkpoint is a folder; copy it with `checkpoint-store backup --store`".into())
    );
    let (bytes, mut parts) = (blob.load().await?.bytes().clone(), BTreeMap::new());
    for record in survivor.records() {
        if let (Slot::Part(_), Some(part)) = (record.id.slot, survivor.bytes(record.digest)) {
            parts.insert(record.id, part.load().await?.bytes().clone());
        }
    }
    Ok(federated::assembled(&bytes, |id: CheckpointId| parts.get(&id).cloned()).unwrap_or(bytes))
}

fn refuse(args: &ExportArgs, problem: impl std::fmt::Display, remedy: &str) -> anyhow::Error {
    Usage(format!("{}: {problem}; {remedy}", args.from)).into()
}

/// Returns an error if `--job` was given. Called when exporting from a benchmark run, whose job has no name.
fn refuse_name(args: &ExportArgs) -> Result<(), Usage> {
    let refusal = |job| Usage::option("--job", job, "this source has no named jobs", "leave it out");
    args.job.as_ref().map_or(Ok(()), |job| Err(refusal(job)))
}

/// Reads the final model that an in-memory run saved in its results folder.
fn learned(args: &ExportArgs) -> anyhow::Result<(String, Vec<Tensor>)> {
    refuse_name(args)?;
    let file = Path::new(&args.from).join(MODEL);
    if !file.is_file() {
        let problem = format!("there is neither a store (node-N.redb) nor {MODEL}");
        return Err(refuse(args, problem, "name the folder of a run that trained a model on this machine"));
    }
    let arrays = tensors::read(&file).map_err(|error| refuse(args, error, "name another folder"))?;
    Ok(("the last round".into(), arrays))
}

/// Returns a job's newest checkpoint from the most up-to-date store.
async fn stored(args: &ExportArgs, files: Vec<PathBuf>) -> anyhow::Result<(String, Vec<Tensor>)> {
    let mut newest = None;
    let mut unread = None;
    for file in files {
        match Survivor::inspect(&file).await {
            Ok(Some(survivor)) if newest.as_ref().is_none_or(|(seen, _)| survivor.position() > *seen) => {
                newest = Some((survivor.position(), survivor));
            }
            Ok(_) => {}
            Err(error) => unread = Some(error),
        }
    }
    let Some((_, survivor)) = newest else {
        return Err(match unread {
            Some(StorageError::InUse { .. }) => {
                refuse(args, "the stores are in use", "stop the nodes, or give the URL of a daemon")
            }
            Some(error) => refuse(args, error, "name another store"),
            None => refuse(args, "it has no checkpoint yet", "name another store"),
        });
    };
    let jobs = jobs_in(args, &survivor)?;
    let (name, slot) = if jobs.is_empty() {
        refuse_name(args)?;
        (survivor.newest().map(|held| held.id.to_string()).unwrap_or_default(), Slot::Global)
    } else {
        let names = || jobs.keys().map(String::as_str);
        let job = args.job.as_deref().map_or_else(|| only_one_of(args, names()), Ok)?;
        let unknown = || {
            Usage::option(
                "--job",
                job,
                "not in this store",
                format!("use one of {}", names().collect::<Vec<_>>().join(", ")),
            )
        };
        let (slot, round) = jobs.get(job).ok_or_else(unknown)?;
        (format!("round {round} of job {job}"), *slot)
    };
    let blob = survivor.newest_of(slot).and_then(|held| survivor.bytes(held.digest));
    let blob = blob.ok_or_else(|| refuse(args, "it has no checkpoint yet", "name another store"))?;
    Ok((name, tensors::of_checkpoint(&parameters(blob, &survivor).await?)))
}

/// Returns the named jobs in a store, each with the slot that holds its checkpoints and its newest round.
/// Returns an empty map for the store of a benchmark run, which has no named jobs.
#[cfg(feature = "flower")]
fn jobs_in(_args: &ExportArgs, survivor: &Survivor) -> anyhow::Result<BTreeMap<String, (Slot, u64)>> {
    use checkpoint_store::jobs::Catalog;
    let newest =
        |catalog: Catalog| Some((catalog.job.to_string(), (catalog.job.slot(), catalog.newest()?.round)));
    Ok(Catalog::all(survivor.records()).into_iter().filter_map(newest).collect())
}

/// Refuses a store with named jobs, because only the daemon's code can read their catalogs.
#[cfg(not(feature = "flower"))]
fn jobs_in(args: &ExportArgs, survivor: &Survivor) -> anyhow::Result<BTreeMap<String, (Slot, u64)>> {
    if survivor.records().iter().any(|record| matches!(record.id.slot, Slot::Named(_))) {
        let problem = "it has named jobs, which this binary cannot read";
        return Err(refuse(args, problem, runtime::workload::FLOWER_REMEDY));
    }
    Ok(BTreeMap::new())
}

/// Returns the only job in `jobs`, or an error if there is not exactly one.
fn only_one_of<'a>(args: &ExportArgs, jobs: impl Iterator<Item = &'a str>) -> anyhow::Result<&'a str> {
    match jobs.collect::<Vec<_>>()[..] {
        [] => Err(refuse(args, "it has no job yet", "name another one")),
        [job] => Ok(job),
        ref several => {
            Err(refuse(args, format_args!("it has the jobs {}", several.join(", ")), "name one with --job"))
        }
    }
}

/// Returns `from` if it is a file, or else the stores in that folder and its `store` subfolder.
fn stores(from: &Path) -> Vec<PathBuf> {
    if from.is_file() {
        return vec![from.into()];
    }
    let is_store = |path: &PathBuf| path.extension().is_some_and(|end| end == "redb");
    let files =
        |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> = files(from).chain(files(&from.join("store"))).filter(is_store).collect();
    found.sort();
    found
}

/// Downloads a job's newest checkpoint from a daemon.
async fn served(args: &ExportArgs, host: &str) -> anyhow::Result<(String, Bytes)> {
    let address = host.to_socket_addrs().ok().and_then(|mut found| found.find(SocketAddr::is_ipv4));
    let Some(address) = address else {
        return Err(refuse(args, "no such address", "use one such as http://127.0.0.1:9465"));
    };
    let job = match &args.job {
        Some(job) => job.clone(),
        None => only_job(args, address).await?,
    };
    let history = format!("/v1/jobs/{job}/checkpoints");
    let retained: Value = serde_json::from_slice(&get(args, address, &history).await?.body)?;
    let file = if retained[0]["folder"] == true { format!("/files/{MODEL_FILE}") } else { String::new() };
    let checkpoint = get(args, address, &format!("{history}/latest{file}")).await?;
    let round =
        checkpoint.headers.get("checkpoint-round").and_then(|round| round.to_str().ok()).unwrap_or("?");
    Ok((format!("round {round} of job {job}"), checkpoint.body))
}

async fn only_job(args: &ExportArgs, address: SocketAddr) -> anyhow::Result<String> {
    let jobs: Vec<Value> = serde_json::from_slice(&get(args, address, "/v1/jobs").await?.body)?;
    only_one_of(args, jobs.iter().filter_map(|job| job["job"].as_str())).map(str::to_owned)
}

async fn get(args: &ExportArgs, address: SocketAddr, path: &str) -> anyhow::Result<client::Answer> {
    let answer = client::ask(address, client::get(address, path)?, ANSWER_TIMEOUT).await;
    let answer = answer.map_err(|error| {
        refuse(args, format_args!("{error:#}"), "is `checkpoint-store serve` running there?")
    })?;
    let body: Option<Value> = serde_json::from_slice(&answer.body).ok();
    let reason = body.as_ref().and_then(|body| body["reason"].as_str()).unwrap_or("not found");
    ensure!(answer.status.is_success(), Usage(format!("{}{path}: {reason}", args.from)));
    Ok(answer)
}
