//! `recover`: rebuilds the cluster from the store of a surviving host.

use std::cell::Cell;

use anyhow::{Context as _, bail};
use axum::http::Method;
use clap::Args;
use futures_util::FutureExt as _;
use replication::NodeId;
use replication::node::recover::preview;
use replication::store::Survivor;
use serde_json::json;
use storage::StorageError;
use tokio::time::sleep;

use super::host::HostArgs;
use super::{Connection, print_line, stop_signal};
use crate::BadInput;
use crate::client::{Client, NoAnswer, RETRY_INTERVAL, RETRY_TIMEOUT};
use crate::cluster::{Discovery, Health, Recovery, RecoveryPlan, Salvage, Status};
use crate::daemon::{Daemon, Exit, Running};
use crate::http::ClusterInfo;
use crate::view::{Table, size};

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
    #[command(flatten)]
    connection: Connection,
}

impl RecoverArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let has_store = !self.host.stored_nodes().is_empty();
        let is_hosts_folder = has_store && self.host.file_path().exists();
        if self.host == HostArgs::default() && !is_hosts_folder {
            return self.ask_daemon(None).await;
        } else if !has_store {
            let dir = self.host.store_dir();
            bail!(BadInput(format!(
                "{} has no store; run this on a host whose store is intact",
                dir.display()
            )));
        }

        let daemon = self.host.load(None).await?;
        let store = daemon.store_file();
        match preview(&store).await {
            Err(StorageError::InUse { .. }) => self.ask_daemon(Some(&daemon)).await,
            found => {
                let survivor =
                    found?.with_context(|| format!("{} is empty; use another host", store.path.display()))?;
                self.recover_stopped(daemon, survivor).await
            }
        }
    }

    /// Has the running daemon recover. It must be the `expected` one, if a store was named.
    async fn ask_daemon(&self, expected: Option<&Daemon>) -> anyhow::Result<()> {
        let client = self.connection.client().retrying(RETRY_TIMEOUT);
        let status: Status = client.get("/v1/status").await?;
        let ClusterInfo { id, .. } = client.get("/v1/cluster").await?;
        if let Some(expected) = expected.filter(|daemon| daemon.node != status.node || daemon.file.id != id) {
            bail!(BadInput(format!(
                "the daemon at {} is not the one that uses {}; correct --url",
                client.endpoint,
                expected.store_dir.display()
            )));
        }

        let request = json!({ "accept_loss": self.accept_loss });
        let RecoveryPlan { recovery, salvage } = client.call(Method::POST, "/v1/recover", &request).await?;
        show(status.node, &salvage);
        if self.accept_loss {
            until_available(&self.connection.client()).await?;
        }
        self.conclude(recovery, status.node, !status.trainers.is_empty());
        Ok(())
    }

    async fn recover_stopped(&self, mut daemon: Daemon, survivor: Survivor) -> anyhow::Result<()> {
        let log = survivor.log().unwrap_or_default();
        show(daemon.node, &survivor.into());

        print_line("Looking for running hosts.");
        let roster = daemon.file.roster.clone();
        let identity = roster.identity(daemon.node, daemon.key.clone());
        let discovery = Discovery::bind(&roster, &daemon.seed, identity, daemon.own_addresses()?)?;
        let decision = discovery.decide(&log, roster.hosts.len(), self.accept_loss).await;
        discovery.close().await;
        let recovery = decision.map_err(BadInput)?;

        if self.accept_loss {
            daemon.follow(Exit::Recovering(roster, recovery)).await?;
            if recovery == Recovery::Refill {
                refill_peers(&daemon).await?;
            }
        }
        self.conclude(recovery, daemon.node, !daemon.file.roster.trainers.public_keys.is_empty());
        if self.accept_loss {
            print_line("Start this host with `checkpoint-store serve`.");
        }
        Ok(())
    }

    fn conclude(&self, recovery: Recovery, node: NodeId, has_trainers: bool) {
        print_line(match (self.accept_loss, recovery) {
            (false, Recovery::Alone) => {
                "Nothing was changed. If the other hosts are permanently lost, repeat this with\n\
                 --accept-loss on the survivor with the highest rounds."
            }
            (false, Recovery::Refill) => {
                "Nothing was changed. Repeat this with --accept-loss to refill the running hosts\n\
                 that have lost their stores."
            }
            (true, Recovery::Alone) => {
                "This host is now a cluster of its own, and the other hosts are fenced.\n\
                 `checkpoint-store member add` grows it again."
            }
            (true, Recovery::Refill) => "The cluster is recovered.",
        });
        if self.accept_loss && recovery == Recovery::Alone && has_trainers {
            print_line(format_args!(
                "Trainers do not take one host's word for this. Copy node-{node}.roster from the\n\
                 store's folder to each, and restart it with --cluster and that copy."
            ));
        }
    }
}

/// Prints the checkpoints that a recovery keeps, and those that it is known to lose.
fn show(node: NodeId, Salvage { term, index, newest, lost }: &Salvage) {
    print_line(format_args!("node {node} has the log up to term {term}, index {index}"));
    let rows = newest.iter().map(|kept| [kept.job.to_string(), kept.round.to_string(), size(kept.bytes)]);
    print_line(Table::new(["JOB", "ROUND", "SIZE"], rows));
    for lost in lost {
        print_line(format_args!("job {} loses round {}: this host has no intact copy", lost.job, lost.round));
    }
}

async fn until_available(client: &Client) -> anyhow::Result<()> {
    print_line("The daemon is recovering. Its log shows the progress.");
    loop {
        match client.get::<Status>("/v1/status").await {
            Ok(status) if status.health != Health::Unavailable => return Ok(()),
            Ok(_) => {}
            // The daemon answers nothing while it reads its store, but keeps listening.
            Err(error) if error.is::<NoAnswer>() => {
                client
                    .endpoint
                    .connect()
                    .await
                    .ok()
                    .context("the daemon has exited during the recovery; its log says why")?;
            }
            Err(error) => return Err(error),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Forms a new cluster with the running hosts, from the newest state of their stores and this host's. Runs the
/// daemon until they are refilled, because they may need this host's checkpoints.
async fn refill_peers(daemon: &Daemon) -> anyhow::Result<()> {
    let is_refilled = Cell::new(false);
    let wait = async |Running { cluster, .. }| {
        while cluster.status().await.health == Health::Unavailable {
            sleep(RETRY_INTERVAL).await;
        }
        is_refilled.set(true);
        Ok(())
    };
    let stop = stop_signal()?.map(drop);
    daemon.run(stop.boxed(), print_line, Box::new(|running| Box::pin(wait(running)))).await?;
    if !is_refilled.get() {
        bail!("stopped before a majority of the hosts was refilled; repeat the command");
    }
    Ok(())
}
