//! Remembers the idempotency keys of applied changes and the result of each. The table depends only on the
//! applied commands, so it is the same on every node.
//!
//! Sessions suit clients that write repeatedly. An HTTP request has no session, so its client attaches a key
//! and sends the same key with every retry.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use transport::head;

use super::message::{Change, Effect, Refused};

/// Maximum number of remembered keys. Beyond that the oldest key is evicted, and a retry of its change would
/// be applied again.
pub const MAX_IDEMPOTENCY_KEYS: usize = 16_384;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Applied {
    digest: [u8; 16],
    effect: Effect,
}

/// Idempotency keys with the change and the result of each.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKeys {
    applied: BTreeMap<String, Applied>,
    /// Keys, oldest first.
    order: VecDeque<String>,
}

fn digest(change: &Change) -> [u8; 16] {
    let mut digest = [0; 16];
    digest.copy_from_slice(&blake3::hash(&head::encode(change)).as_bytes()[..16]);
    digest
}

impl IdempotencyKeys {
    /// Returns the recorded result if `key` was already used for `change`, a refusal if it was used for a
    /// different change, or `None` if it is new.
    #[must_use]
    pub fn look_up(&self, key: &str, change: &Change) -> Option<Effect> {
        let applied = self.applied.get(key)?;
        Some(if applied.digest == digest(change) {
            applied.effect
        } else {
            Effect::Refused(Refused::KeyReused)
        })
    }

    /// Records the result of `change` for a new `key`.
    pub fn record(&mut self, key: &str, change: &Change, effect: Effect) {
        if self.order.len() >= MAX_IDEMPOTENCY_KEYS
            && let Some(oldest) = self.order.pop_front()
        {
            self.applied.remove(&oldest);
        }
        self.applied.insert(key.to_owned(), Applied { digest: digest(change), effect });
        self.order.push_back(key.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::super::machine::Machine;
    use super::super::message::Command;
    use super::*;

    fn vote(key: &str, player: &str) -> Command {
        Command::Once { key: key.into(), change: Change::Add { key: player.into(), by: 1 } }
    }

    #[test]
    fn a_change_is_applied_once_under_its_key() {
        let mut machine = Machine::default();
        for _ in 0..3 {
            assert_eq!(machine.apply(&vote("a", "ada")), Effect::Sum(1));
        }
        assert_eq!(machine.apply(&vote("b", "ada")), Effect::Sum(2));
        assert_eq!(machine.apply(&vote("a", "ada")), Effect::Sum(1), "the first result");
        assert_eq!(machine.apply(&vote("a", "bob")), Effect::Refused(Refused::KeyReused));
        assert_eq!((machine.get("ada").map(|votes| &votes[..]), machine.get("bob")), (Some(&b"2"[..]), None));
    }

    #[test]
    fn the_oldest_key_is_forgotten_first() {
        let mut machine = Machine::default();
        for key in 0..=MAX_IDEMPOTENCY_KEYS {
            machine.apply(&vote(&key.to_string(), "ada"));
        }
        let counted = MAX_IDEMPOTENCY_KEYS as i64 + 1;
        assert_eq!(machine.apply(&vote("1", "ada")), Effect::Sum(2), "remembered");
        assert_eq!(machine.apply(&vote("0", "ada")), Effect::Sum(counted + 1), "forgotten, so counted again");
        assert_eq!(machine.apply(&vote("1", "ada")), Effect::Sum(counted + 2), "forgotten in its turn");
    }
}
