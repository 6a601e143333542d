//! A host's proof to itself that it once knew a later member. This module does no I/O.
//!
//! The roster keeps each host's reminder, and its peers show it whenever they dial that host. Only the host's own key
//! can make or check it. It is not secret: whoever repeats it says something true.

use std::fmt;

use replication::NodeId;
use serde::{Deserialize, Serialize};
use transport::identity::PrivateKey;

/// Its text form is a DNS label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Reminder {
    /// The highest node id in the host's roster.
    pub(super) node: NodeId,
    mac: u128,
}

impl Reminder {
    pub(super) fn new(key: &PrivateKey, node: NodeId) -> Self {
        let key = blake3::derive_key("checkpoint-store reminder", String::from(key.clone()).as_bytes());
        let hash = blake3::keyed_hash(&key, &node.0.to_le_bytes());
        Self { node, mac: u128::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index])) }
    }

    pub(super) fn is_made_with(self, key: &PrivateKey) -> bool {
        self == Self::new(key, self.node)
    }
}

impl fmt::Display for Reminder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:032x}", self.node, self.mac)
    }
}

impl From<Reminder> for String {
    fn from(reminder: Reminder) -> Self {
        reminder.to_string()
    }
}

impl TryFrom<String> for Reminder {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let parse = |(node, mac): (&str, &str)| {
            Some(Self { node: NodeId(node.parse().ok()?), mac: u128::from_str_radix(mac, 16).ok()? })
        };
        text.split_once('-').and_then(parse).ok_or("this reminder is damaged; delete its line")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reminder_holds_only_for_its_key_and_its_node() {
        let [own, other] = [1, 2].map(|seed| PrivateKey::from_seed([seed; 32]));
        let reminder = Reminder::try_from(Reminder::new(&own, NodeId(3)).to_string()).unwrap();

        assert!(reminder.is_made_with(&own));
        assert!(!reminder.is_made_with(&other));
        assert!(!Reminder { node: NodeId(4), ..reminder }.is_made_with(&own));
    }
}
