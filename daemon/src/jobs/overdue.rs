//! Reports the overdue puts of this host that have no lease. Those of a lease holder are part of its [`Lag`](super::Lag).
//!
//! Only this host shows them, because the link that holds up a put would also hold up a report to the leader.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use replication::NodeId;
use tokio::time::Instant;

use super::backlog::copy_allowance_s;
use super::lease::Lease;
use super::{JobName, JobStatus};
use crate::Error;
use crate::error::error_line;

#[derive(Debug)]
struct Put {
    job: JobName,
    since: Instant,
}

/// The overdue puts, oldest first. Each ends with its request, even if that is cancelled.
#[derive(Debug, Default)]
pub(super) struct OverduePuts(Mutex<Vec<Weak<Put>>>);

impl OverduePuts {
    /// Awaits the `replication` of `bytes`, and reports it once it is overdue.
    pub(super) async fn watch<T>(
        &self,
        job: &JobName,
        bytes: u64,
        replication: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let since = Instant::now();
        let allowance_s = copy_allowance_s(bytes);
        let mut replication = Box::pin(replication);
        tokio::select! {
            // A small put's deadline is as long as its allowance, so the two may end at the same moment.
            biased;
            () = tokio::time::sleep(Duration::from_secs(allowance_s)) => {}
            answer = &mut replication => return answer,
        }

        let _listed = self.list(Put { job: job.clone(), since });
        tracing::warn!(%job, "the replication is overdue: a put has waited for {allowance_s} s; check the links");
        let answer = replication.await;
        match &answer {
            Ok(_) => tracing::info!(%job, "the replication has caught up"),
            Err(error) => {
                tracing::warn!(%job, "the overdue put has failed: {}", error_line(&error.to_string()))
            }
        }
        answer
    }

    /// Lists `put` until the result is dropped.
    fn list(&self, put: Put) -> Arc<Put> {
        let put = Arc::new(put);
        let mut puts = self.0.lock();
        puts.retain(|put| put.strong_count() > 0);
        puts.push(Arc::downgrade(&put));
        put
    }

    /// Names each job's oldest put in `statuses`, which are sorted by job. A job whose first put waits is added.
    pub(super) fn add_to(&self, statuses: &mut Vec<JobStatus>, node: NodeId) {
        for put in self.0.lock().iter().rev().filter_map(Weak::upgrade) {
            let index =
                statuses.binary_search_by(|status| status.job.cmp(&put.job)).unwrap_or_else(|index| {
                    statuses.insert(index, Lease::default().describe(put.job.clone(), false, &[], &[], None));
                    index
                });
            let waited_s = put.since.elapsed().as_secs();
            statuses[index].last_error = Some(format!(
                "a put on node {node} has waited for {waited_s} s for the replicas; check the links"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_put_is_listed_from_when_it_is_overdue_until_it_is_cancelled() {
        let puts = OverduePuts::default();
        let errors = || {
            let mut statuses = Vec::new();
            puts.add_to(&mut statuses, NodeId(2));
            Vec::from_iter(statuses.into_iter().filter_map(|status| status.last_error))
        };
        let job = "plates".parse().unwrap();
        let mut put = Box::pin(puts.watch(&job, 4_000_000, std::future::pending::<Result<(), Error>>()));

        tokio::time::timeout(Duration::from_secs(13), &mut put).await.unwrap_err();
        assert!(errors().is_empty());
        tokio::time::timeout(Duration::from_secs(7), &mut put).await.unwrap_err();
        assert_eq!(errors(), ["a put on node 2 has waited for 20 s for the replicas; check the links"]);

        drop(put);
        assert!(errors().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_put_that_ends_just_as_it_becomes_overdue_is_reported() {
        let puts = OverduePuts::default();
        let replication = async {
            tokio::time::sleep(Duration::from_secs(copy_allowance_s(0))).await;
            Ok(puts.0.lock().len())
        };
        assert_eq!(puts.watch(&"plates".parse().unwrap(), 0, replication).await.unwrap(), 1);
    }
}
