//! Decides how large a trainer's reply may be, before it is downloaded.
//!
//! The limit follows the largest message that the ServerApp has sent. Some apps get much more back than they send,
//! such as an initial model or the first trees of XGBoost. So a larger reply is accepted too if most of the machines
//! that were asked announce a similar size. A minority cannot raise the limit.

use std::collections::BTreeMap;
use std::time::Duration;

use replication::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::protocol::MAX_ARRAY_BYTES;

/// A reply may be this many times as large as the model, plus the spare bytes. Wider numbers or control variates
/// double a model.
const GROWTH: u64 = 3;
const SPARE_BYTES: u64 = 2_000_000;
/// Python needs about this many bytes for each byte of JSON that it parses.
const JSON_EXPANSION: u64 = 16;
/// Flower's legacy API sends each message of a round separately. A reply is compared with the others only this
/// long after its message, so that a fast machine is not the only one that was asked.
const BROADCAST_TIME: Duration = Duration::from_millis(250);

/// Returns the size in memory of a message, to which the limit applies.
pub(super) fn message_bytes(header_bytes: u64, array_bytes: u64) -> u64 {
    header_bytes.saturating_mul(JSON_EXPANSION).saturating_add(array_bytes)
}

fn limit_for(model_bytes: u64) -> u64 {
    model_bytes.saturating_mul(GROWTH).saturating_add(SPARE_BYTES).min(MAX_ARRAY_BYTES)
}

/// One machine's replies to one kind of message.
#[derive(Debug, Default)]
struct Replies {
    awaited: usize,
    largest_bytes: Option<u64>,
}

#[derive(Debug, Default)]
struct Sizes {
    largest_sent_bytes: u64,
    /// By machine, and by whether the messages were for training. The two kinds sample different machines.
    replies: BTreeMap<(NodeId, bool), Replies>,
}

impl Sizes {
    /// Returns whether most machines have replies that justify one of `bytes`, or `None` if that depends on
    /// replies that are still awaited.
    fn is_usual(&self, trains: bool, bytes: u64) -> Option<bool> {
        let mut similar = 0;
        let mut smaller = 0;
        let mut unknown = 0;
        for (_, replies) in self.replies.iter().filter(|((_, kind), _)| *kind == trains) {
            match replies.largest_bytes {
                Some(largest) if bytes <= limit_for(largest) => similar += 1,
                _ if replies.awaited > 0 => unknown += 1,
                Some(_) => smaller += 1,
                None => {}
            }
        }

        if similar > smaller + unknown { Some(true) } else { (similar + unknown <= smaller).then_some(false) }
    }
}

/// The limit on the replies in one session.
#[derive(Debug, Clone)]
pub(super) struct ReplyLimit {
    /// The limit that the user has set instead.
    fixed_bytes: Option<u64>,
    sizes: watch::Sender<Sizes>,
}

impl ReplyLimit {
    pub(super) fn new(fixed_bytes: Option<u64>) -> Self {
        Self { fixed_bytes, sizes: watch::Sender::default() }
    }

    /// Records that a message of `bytes` is sent to `node`.
    pub(super) fn sent(&self, node: NodeId, trains: bool, bytes: u64) -> ExpectedReply {
        self.sizes.send_modify(|sizes| {
            sizes.largest_sent_bytes = sizes.largest_sent_bytes.max(bytes);
            sizes.replies.entry((node, trains)).or_default().awaited += 1;
        });
        ExpectedReply { limit: self.clone(), node, trains, sent_at: Instant::now() }
    }

    /// Returns the size up to which a reply is accepted whatever the others are.
    pub(super) fn bytes(&self) -> u64 {
        self.fixed_bytes.unwrap_or_else(|| limit_for(self.sizes.borrow().largest_sent_bytes))
    }

    /// Returns the size up to which the header of a reply can be read at once.
    pub(super) fn header_bytes(&self) -> u64 {
        self.bytes() / JSON_EXPANSION
    }
}

/// A reply that counts as awaited until this value is dropped.
#[derive(Debug)]
pub(super) struct ExpectedReply {
    limit: ReplyLimit,
    node: NodeId,
    trains: bool,
    sent_at: Instant,
}

impl ExpectedReply {
    /// Records that the machine has announced a result of `bytes`.
    pub(super) fn announce(&self, bytes: u64) {
        self.update(|replies| replies.largest_bytes = replies.largest_bytes.max(Some(bytes)));
    }

    /// Returns whether the reply may have `bytes`. A large one waits until enough others are announced.
    pub(super) async fn admits(&self, bytes: u64) -> bool {
        if bytes <= self.limit.bytes() {
            return true;
        }
        if self.limit.fixed_bytes.is_some() || bytes > MAX_ARRAY_BYTES {
            return false;
        }

        // Of the replies that wait here, the smallest has the support of all. So they cannot deadlock.
        self.announce(bytes);
        sleep_until(self.sent_at + BROADCAST_TIME).await;
        let mut sizes = self.limit.sizes.subscribe();
        let decided = sizes.wait_for(|sizes| sizes.is_usual(self.trains, bytes).is_some()).await;
        decided.is_ok_and(|sizes| sizes.is_usual(self.trains, bytes) == Some(true))
    }

    fn update(&self, change: impl FnOnce(&mut Replies)) {
        self.limit
            .sizes
            .send_modify(|sizes| change(sizes.replies.entry((self.node, self.trains)).or_default()));
    }
}

impl Drop for ExpectedReply {
    fn drop(&mut self) {
        self.update(|replies| replies.awaited -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const MB: u64 = 1_000_000;

    /// Sends a model to some machines, which reply in turn with the given sizes, or fail if that is 0. Returns
    /// the sizes that are refused.
    async fn refused_mb(limit: &ReplyLimit, trains: bool, model_mb: u64, replies_mb: &[u64]) -> Vec<u64> {
        let replies = (0..).zip(replies_mb).map(|(node, &mb)| {
            let expected = limit.sent(NodeId(node), trains, model_mb * MB);
            async move {
                sleep(Duration::from_secs(node)).await;
                if mb > 0 {
                    expected.announce(mb * MB);
                }
                (!expected.admits(mb * MB).await).then_some(mb)
            }
        });
        join_all(replies).await.into_iter().flatten().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_the_model_or_most_replies() {
        let cases: [(u64, &[u64], &[u64]); 7] = [
            (100, &[303, 302, 100, 1, 1], &[303]),
            (0, &[400, 400, 1, 1, 1], &[400, 400]),
            (0, &[400, 1], &[400]),
            (0, &[400], &[]),
            (0, &[400, 0, 0], &[]),
            (0, &[4000, 400, 200, 300, 1], &[4000]),
            (0, &[20_000, 20_000], &[20_000, 20_000]),
        ];
        for (model_mb, replies_mb, refused) in cases {
            assert_eq!(refused_mb(&ReplyLimit::new(None), true, model_mb, replies_mb).await, refused);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_sample_is_compared_with_earlier_replies_of_its_kind() {
        let limit = ReplyLimit::new(None);
        refused_mb(&limit, false, 1, &[1; 5]).await;
        assert_eq!(refused_mb(&limit, false, 1, &[400, 400]).await, [400, 400]);
        assert!(refused_mb(&limit, true, 1, &[400, 400]).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_fixed_limit_replaces_the_rule() {
        let limit = ReplyLimit::new(Some(400 * MB));
        assert!(refused_mb(&limit, true, 1, &[400, 1, 1]).await.is_empty());
        assert_eq!(refused_mb(&limit, true, 500, &[401; 3]).await, [401; 3]);
    }
}
