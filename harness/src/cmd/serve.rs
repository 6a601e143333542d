//! `harness serve`: a node of a store beside the jobs of this host. `harness cluster`: the file that such nodes share.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

use anyhow::Context as _;
use schema::cluster_file::{ClusterFile, Secret};
use schema::exit::{Exit, Usage};
use tracing_subscriber::EnvFilter;

use super::print;
use super::run::stop_signals;
use crate::cli::{ClusterArgs, ServeArgs};
use crate::preflight;

/// What is logged beside the lines for people, where `RUST_LOG` does not say otherwise.
const DEFAULT_LOG: &str =
    "warn,openraft=error,openraft::raft::raft_inner=off,arc_malachitebft=error,workloads::jobs=info";
const IO_THREADS: usize = 2;

pub(super) fn write_cluster(args: &ClusterArgs) -> anyhow::Result<Exit> {
    let cluster = ClusterFile::new(args.nodes.clone(), Secret(replication::transport::identity::secret()?))?;
    let file = args.out.display();
    let mut options = OpenOptions::new();
    let written = options.write(true).create_new(true).mode(0o600).open(&args.out);
    let mut written = written.map_err(|error| {
        Usage::option("--out", &file, format_args!("cannot be written ({error})"), "name another file")
    })?;
    written.write_all(cluster.text().as_bytes()).with_context(|| format!("cannot write {file}"))?;
    let text =
        format!("{file}: copy it to every host, then start `harness serve --cluster {file}` on each\n");
    print(text.as_bytes())?;
    Ok(Exit::Success)
}

pub(super) fn serve(args: &ServeArgs) -> anyhow::Result<Exit> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(DEFAULT_LOG));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr).init();
    let daemon = args.to_daemon(ClusterFile::read(&args.cluster)?)?;
    let disk = &daemon.disk;
    if args.recover && !disk.file(daemon.node).exists() {
        let wrong = format!("there is no store in {}", disk.dir.display());
        return Err(Usage::option("--recover", "", wrong, "use it on a host with an intact store").into());
    }
    std::fs::create_dir_all(&disk.dir).map_err(|error| {
        let wrong = format!("cannot be made ({error})");
        Usage::option("--store", disk.dir.display(), wrong, "name a folder that can be written")
    })?;
    if let Some(app) = &daemon.app {
        preflight::check_flower(app, "--flower")?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(IO_THREADS).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    runtime.block_on(async { daemon.serve(stop_signals()?, tell).await })?;
    Ok(Exit::Success)
}

/// A line for people; a service manager adds the time.
fn tell(line: String) {
    // Whoever reads them may be gone, which is no reason to stop.
    let _ = print(format!("{line}\n").as_bytes());
}
