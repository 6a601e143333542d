//! Runs one node of a federated job: as the aggregator while it leads the current epoch, otherwise as a
//! worker.

use std::pin::pin;
use std::sync::Arc;

use parking_lot::Mutex;
use replication::blobs::{Blobs, Courier};
use replication::{Blob, Epoch, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::config::Policy;
use super::event::Event;
use super::initial::Initial;
use super::leadership::{Aggregator, Stopped};
use super::participant::Participant;
use super::registrations::{Failover, Predecessors, Registrations};
use super::worker::{Inbox, Worker};

/// This node can no longer act as the aggregator. Another node may still be able to.
#[derive(Debug, Clone, thiserror::Error)]
#[error("node {node} cannot aggregate: {reason}")]
pub struct JobError {
    pub node: NodeId,
    pub reason: String,
}

/// Takes part in the job until the store is closed or the future is dropped. The job ends with
/// [`Event::Completed`] or [`Event::JobFailed`]; nodes remain available afterwards.
///
/// # Errors
/// Fails if, while this node is the aggregator, the store fails permanently or the workers refuse its
/// instructions.
pub async fn run(mut participant: Participant) -> Result<(), JobError> {
    if !participant.config.stateless {
        participant.store.expect_writes(participant.initial.len() as u64);
    }

    let initial = Blob::new(std::mem::take(&mut participant.initial));
    // Without reuse, the store must not find the parameters that the courier has delivered.
    let is_shared = participant.config.reuses(participant.store.as_ref());
    let blobs = if is_shared { participant.store.blobs().clone() } else { Blobs::default() };
    let courier = Arc::new(Courier::new(participant.learning.clone(), blobs, participant.exchange));
    let worker = Arc::new(Worker::new(&participant, courier.clone()));
    worker.keep(initial.clone()).await;

    let Participant { config, store, learning, events, models, .. } = participant;
    let initial = Initial::new(&config, initial);
    let registrations = watch::Sender::new(Registrations::default());
    let predecessors = Arc::new(Mutex::new(Predecessors::default()));
    learning.serve(Arc::new(Inbox {
        worker: worker.clone(),
        registrations: registrations.clone(),
        predecessors: predecessors.clone(),
    }));

    let aggregator =
        Aggregator { config, store, learning, courier, worker, registrations, initial, events, models };

    follow_epochs(&aggregator, &predecessors).await
}

/// Acts as the aggregator or as a worker in each epoch, until the store closes or the job fails.
async fn follow_epochs(aggregator: &Aggregator, predecessors: &Mutex<Predecessors>) -> Result<(), JobError> {
    let Aggregator { store, learning, worker, events, .. } = aggregator;
    let node = learning.local();

    let measures = aggregator.config.policy == Policy::Latency;
    let mut probing = pin!(async {
        if measures {
            worker.probe().await;
        }
        std::future::pending::<()>().await;
    });

    let mut aggregating = store.aggregator();
    loop {
        let current = *aggregating.borrow_and_update();
        if let Some(epoch) = current {
            worker.observe_epoch(epoch);
        }

        let leading = async {
            match current {
                Some(epoch) if epoch.node == node => {
                    let failover = predecessors.lock().fail_over(Instant::now());
                    lead(aggregator, epoch, &failover).await
                }
                Some(epoch) => {
                    worker.join(epoch).await;
                    Ok(())
                }
                None => Ok(()),
            }
        };

        tokio::select! {
            biased;
            changed = aggregating.wait_for(|now| *now != current) => if changed.is_err() { return Ok(()) },
            failed = async { leading.await?; std::future::pending::<Result<(), String>>().await } => {
                return failed.map_err(|reason| JobError { node, reason });
            }
            () = &mut probing => {}
        }

        if let Some(epoch) = current {
            predecessors.lock().replaced(epoch.node, Instant::now());
            if epoch.node == node {
                events(Event::Deposed { epoch });
            }
        }
    }
}

async fn lead(aggregator: &Aggregator, epoch: Epoch, failover: &Failover) -> Result<(), String> {
    match aggregator.lead(epoch, failover).await {
        Ok(()) => Ok(()),
        // Another aggregator would fail as well, so this node keeps its leadership.
        Err(Stopped::JobFailed(reason)) => {
            (aggregator.events)(Event::JobFailed { epoch, reason });
            Ok(())
        }
        Err(Stopped::Deposed) => {
            tracing::info!(%epoch, "this node is not the aggregator any more");
            Ok(())
        }
        Err(Stopped::Failed(reason)) => {
            tracing::error!(%epoch, %reason, "this node cannot aggregate");
            Err(reason)
        }
    }
}
