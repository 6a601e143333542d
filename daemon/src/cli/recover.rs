//! `recover`: rebuilds the cluster from the store of a surviving host.

use std::cell::Cell;

use anyhow::{Context as _, bail};
use clap::Args;
use futures_util::FutureExt as _;
use replication::node::recover::{StoreFile, preview, recover};
use replication::{Bootstrap, StorageError, Survivor};
use tokio::time::sleep;

use super::serve::HostArgs;
use super::{print_line, stop_signal};
use crate::BadInput;
use crate::client::RETRY_INTERVAL;
use crate::cluster::{ClusterFile, Discovery, Health, Recovery};
use crate::daemon::{Daemon, Running, store_file};
use crate::jobs::{Catalog, Stored, surviving_catalogs};
use crate::view::{Table, list, size};

#[derive(Debug, Args)]
pub(super) struct RecoverArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Perform the recovery, and accept the loss of any checkpoints that this host does not have.
    ///
    /// Without this flag, the command only lists this host's checkpoints, so that you can compare the
    /// surviving hosts.
    #[arg(long)]
    accept_loss: bool,
}

impl RecoverArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let file = ClusterFile::read(&self.host.file_path())?;
        let own = self.host.own_host(&file.roster)?.clone();
        let node = own.node;
        let key = self.host.read_key(&own)?;
        let daemon = self.host.daemon(file, node, key)?;
        let file = &daemon.file;
        let path = store_file(&daemon.store_dir, node);
        if !path.exists() {
            bail!(BadInput(format!(
                "{} does not exist; run this on a host whose store is intact",
                path.display()
            )));
        }

        let store = StoreFile { path, node, cluster: file.id.clone() };
        let survivor = match preview(&store).await {
            Err(StorageError::InUse { .. }) => {
                bail!(BadInput("this host's daemon is running; stop it first".into()))
            }
            found => {
                found?.with_context(|| format!("{} is empty; use another host", store.path.display()))?
            }
        };

        let log = survivor.log().unwrap_or_default();
        show(&store, survivor);

        let discovery =
            Discovery::start(&file.roster, &own, daemon.key.clone(), daemon.bind.as_ref()).await?;
        if self.accept_loss && discovery.is_alone() {
            let seconds = Discovery::LISTEN_TIME.as_secs();
            print_line(format_args!(
                "No host answers. Listening for {seconds} s for hosts that have joined since."
            ));
            discovery.listen().await;
        }

        let peers = discovery.finish().await.map_err(|refused| BadInput(refused.to_string()))?;
        let recovery = Recovery::decide(node, &log, &peers, file.roster.hosts.len()).map_err(|refused| {
            BadInput(format!("other hosts are running (nodes: {}): {refused}", list(peers.keys())))
        })?;

        match (self.accept_loss, recovery) {
            (false, Recovery::Alone) => print_line(
                "Nothing was changed. If the other hosts are permanently lost, repeat this with\n\
                                   --accept-loss on the survivor with the highest rounds.",
            ),
            (false, Recovery::Refill) => print_line(
                "Nothing was changed. Repeat this with --accept-loss to refill the running hosts\n\
                                  that have lost their stores.",
            ),
            (true, Recovery::Alone) => continue_alone(daemon, store).await?,
            (true, Recovery::Refill) => refill_peers(daemon).await?,
        }
        Ok(())
    }
}

/// Prints the checkpoints that a recovery keeps, and those that it is known to lose.
fn show(store: &StoreFile, survivor: Survivor) {
    let row = |catalog: Catalog| {
        let newest = catalog.newest()?;
        Some([catalog.job.to_string(), newest.round.to_string(), size(newest.content.bytes)])
    };
    let (term, index) = survivor.position();
    print_line(format_args!("node {} has the log up to term {term}, index {index}", store.node));
    print_line(Table::new(
        ["JOB", "ROUND", "SIZE"],
        surviving_catalogs(&survivor).into_values().filter_map(row),
    ));

    let mut records = survivor.records();
    records.extend(survivor.lacking());
    records.sort_by_key(|record| record.id);
    for Catalog { job, mut checkpoints, .. } in Catalog::all(records) {
        checkpoints.retain(|stored| survivor.bytes(stored.content.digest).is_none());
        for Stored { round, .. } in checkpoints {
            print_line(format_args!("job {job} loses round {round}: this host has no intact copy"));
        }
    }
}

/// Makes this host a cluster of its own.
async fn continue_alone(Daemon { mut file, file_path, .. }: Daemon, store: StoreFile) -> anyhow::Result<()> {
    let context = || format!("cannot write {}", file_path.display());
    // Check that the cluster file is writable before changing the store.
    file.write(&file_path, true).with_context(context)?;
    recover(&store).await?;
    file.roster = file.roster.recovered(store.node);
    file.write(&file_path, true).with_context(context)?;
    print_line(
        "This host is now a cluster of its own, and the other hosts are fenced.\n\
         Start it with `checkpoint-store serve`, then add hosts with `member add`.",
    );
    if !file.roster.trainers.public_keys.is_empty() {
        print_line(format_args!(
            "Trainers do not take one host's word for this. Copy {} to each,\nand restart it with --cluster and that copy.",
            file_path.display()
        ));
    }
    Ok(())
}

/// Forms a new cluster with the running hosts, from the newest state of their stores and this host's. Runs the
/// daemon until they are refilled, because they may need this host's checkpoints.
async fn refill_peers(daemon: Daemon) -> anyhow::Result<()> {
    let is_refilled = Cell::new(false);
    let wait = async |Running { cluster, .. }| {
        while cluster.status().await.health == Health::Unavailable {
            sleep(RETRY_INTERVAL).await;
        }
        is_refilled.set(true);
        Ok(())
    };
    let daemon = Daemon { bootstrap: Bootstrap::Recover, ..daemon };
    let stop = stop_signal()?.map(drop);
    daemon.run(stop.boxed(), print_line, Box::new(|running| Box::pin(wait(running)))).await?;
    if !is_refilled.get() {
        bail!("stopped before a majority of the hosts was refilled; repeat the command");
    }
    print_line("The cluster is recovered. Start this host with `checkpoint-store serve`.");
    Ok(())
}
