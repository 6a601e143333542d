//! `recover`: forms a single-host cluster from the store of a surviving host.

use anyhow::{Context as _, bail};
use clap::Args;
use replication::{Storage, StorageError, Survivor};

use super::serve::HostArgs;
use super::{say, say_table};
use crate::BadInput;
use crate::cluster::ClusterFile;
use crate::cluster::network::running_peers;
use crate::daemon::store_file;
use crate::http::size;
use crate::jobs::{Catalog, Stored};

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
        let file_path = self.host.file_path();
        let mut file = ClusterFile::read(&file_path)?;
        let node = self.host.own_host(&file.roster)?.node;
        let path = store_file(&self.host.store_dir(), node);
        if !path.exists() {
            bail!(BadInput(format!(
                "{} does not exist; run this on a host whose store is intact",
                path.display()
            )));
        }
        let stopped = |opened| match opened {
            Err(StorageError::InUse { .. }) => {
                Err(BadInput("this host's daemon is running; stop it first".into()).into())
            }
            opened => anyhow::Ok(opened?),
        };
        let inspected = stopped(Storage::inspect(&path))?;
        let running: Vec<String> =
            running_peers(&file, node).await?.iter().map(ToString::to_string).collect();
        if 2 * (running.len() + 1) > file.roster.hosts.iter().filter(|host| !host.joining).count()
            && !running.is_empty()
        {
            bail!(BadInput(format!(
                "other hosts are running (nodes: {}), and are a majority with this one; start this host again. If they have lost their \
                 stores, use `serve --recover`",
                running.join(", ")
            )));
        }
        let survivor = Survivor::read_verified(&inspected)
            .await?
            .with_context(|| format!("{} is empty; use another host", path.display()))?;
        inspected.close().await;
        if self.accept_loss {
            let storage = stopped(Storage::open(&path))?;
            storage.identify(node, &file.id).await?;
            // Check that the cluster file is writable before changing the store.
            file.write(&file_path, true).with_context(|| format!("cannot write {}", file_path.display()))?;
            if !Survivor::continue_alone(&storage, node).await? {
                bail!(BadInput(format!("{} has no Raft log; use another host", path.display())));
            }
            storage.close().await;
            file.roster = file.roster.recovered(node);
            file.write(&file_path, true).with_context(|| format!("cannot write {}", file_path.display()))?;
        }
        let row = |catalog: Catalog| {
            let newest = catalog.newest()?;
            Some([catalog.job.to_string(), newest.round.to_string(), size(newest.content.bytes)])
        };
        let (term, index) = survivor.position();
        say(format_args!("node {node} has the log up to term {term}, index {index}"));
        say_table(["JOB", "ROUND", "SIZE"], Catalog::all(survivor.records()).into_iter().filter_map(row));
        for catalog in Catalog::all(survivor.lacking()) {
            if let Some(Stored { round, .. }) = catalog.newest() {
                say(format_args!("job {} loses round {round}: this host has no intact copy", catalog.job));
            }
        }
        say(if self.accept_loss {
            "This host is now a cluster of its own, and the other hosts are fenced.\n\
             Start it with `checkpoint-store serve`, then add hosts with `member add`."
        } else {
            "Nothing was changed. If the other hosts are permanently lost, repeat this with\n\
             --accept-loss on the survivor with the highest rounds."
        });
        Ok(())
    }
}
