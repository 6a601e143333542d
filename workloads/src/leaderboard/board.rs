//! The leaderboard's logic: validates votes, converts them to commands, and computes the ranking.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keyvalue::machine::Machine;
use crate::keyvalue::message::{Change, Command};

/// Maximum length of a player's name, in Unicode code points as in JSON Schema.
pub const MAX_NAME_CHARS: usize = 64;
/// Longest idempotency key, in bytes.
pub const MAX_KEY_BYTES: usize = 128;
/// Maximum number of players. It is limited because every ranking request sorts all of them.
pub const MAX_PLAYERS: usize = 10_000;

/// One row of the ranking.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankingEntry {
    /// Rank, from 1. Players with equal votes share a rank, and leave a gap after it, as in 1, 1, 3.
    pub rank: u64,
    pub player: String,
    pub votes: u64,
}

/// Why a vote is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("the player's name is empty")]
    EmptyName,
    #[error("the player's name has {0} characters, the limit is {MAX_NAME_CHARS}")]
    LongName(usize),
    #[error("the player's name has a control character")]
    ControlCharacter,
    #[error("an Idempotency-Key must have 1 to {MAX_KEY_BYTES} visible ASCII characters")]
    Key,
}

/// Returns the command that adds one vote for `player`, with `key` as its idempotency key.
///
/// # Errors
/// Fails if the name or the key is invalid.
pub fn vote(player: &str, key: &str) -> Result<Command, Invalid> {
    if player.trim().is_empty() {
        return Err(Invalid::EmptyName);
    }
    let characters = player.chars().count();
    if characters > MAX_NAME_CHARS {
        return Err(Invalid::LongName(characters));
    }
    if player.chars().any(char::is_control) {
        return Err(Invalid::ControlCharacter);
    }
    if key.is_empty() || key.len() > MAX_KEY_BYTES || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(Invalid::Key);
    }
    Ok(Command::Once { key: key.to_owned(), change: Change::Add { key: player.to_owned(), by: 1 } })
}

/// Returns whether the board is full and `player` is not on it.
#[must_use]
pub fn is_full_for(machine: &Machine, player: &str) -> bool {
    machine.len() >= MAX_PLAYERS && machine.get(player).is_none()
}

/// Copies all players and their raw values, sorted by name. The caller holds a lock that blocks writes, so
/// parsing and sorting by votes are left to [`ranking`].
#[must_use]
pub fn players(machine: &Machine) -> Vec<(String, Bytes)> {
    machine.entries_after(None).map(|(player, value)| (player.clone(), value.clone())).collect()
}

/// Ranks `players` by descending votes, then by name.
#[must_use]
pub fn ranking(players: Vec<(String, Bytes)>) -> Vec<RankingEntry> {
    let votes = |value: &[u8]| std::str::from_utf8(value).ok()?.parse().ok();
    let mut all: Vec<RankingEntry> = players
        .into_iter()
        .filter_map(|(player, value)| Some(RankingEntry { rank: 0, votes: votes(&value)?, player }))
        .collect();
    // The players arrive sorted by name and the sort is stable, so ties stay in name order.
    all.sort_by_key(|entry| std::cmp::Reverse(entry.votes));
    let mut before = None;
    for (position, entry) in (1..).zip(&mut all) {
        entry.rank = match before {
            Some((rank, votes)) if votes == entry.votes => rank,
            _ => position,
        };
        before = Some((entry.rank, entry.votes));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn players_with_equal_votes_share_a_rank() {
        let mut machine = Machine::default();
        for (number, player) in ["cy", "ada", "bob", "ada", "bob", "dan"].iter().enumerate() {
            machine.apply(&vote(player, &number.to_string()).unwrap());
        }
        let ranks: Vec<(u64, String, u64)> = ranking(players(&machine))
            .into_iter()
            .map(|RankingEntry { rank, player, votes }| (rank, player, votes))
            .collect();
        let expected = [(1, "ada", 2), (1, "bob", 2), (3, "cy", 1), (3, "dan", 1)];
        assert_eq!(ranks, expected.map(|(rank, player, votes)| (rank, player.to_owned(), votes)));
        assert_eq!(ranking(players(&Machine::default())), []);
    }

    #[test]
    fn a_full_board_takes_votes_for_its_players_only() {
        let mut machine = Machine::default();
        let mut vote_for = |number: usize| {
            machine.apply(&vote(&format!("player-{number}"), &number.to_string()).unwrap());
            (is_full_for(&machine, "player-0"), is_full_for(&machine, "somebody"))
        };
        let last = (0..MAX_PLAYERS - 1).map(&mut vote_for).last();
        assert_eq!(last, Some((false, false)));
        assert_eq!(vote_for(MAX_PLAYERS - 1), (false, true));
    }

    #[test]
    fn invalid_names_and_keys_are_refused() {
        for (player, key, expected) in [
            ("", "k", Invalid::EmptyName),
            (" \t", "k", Invalid::EmptyName),
            (&"é".repeat(MAX_NAME_CHARS + 1), "k", Invalid::LongName(MAX_NAME_CHARS + 1)),
            ("a\nb", "k", Invalid::ControlCharacter),
            ("a", "", Invalid::Key),
            ("a", "k k", Invalid::Key),
            ("a", &"k".repeat(MAX_KEY_BYTES + 1), Invalid::Key),
        ] {
            assert_eq!(vote(player, key), Err(expected), "{player:?} {key:?}");
        }
        assert!(vote(&"é".repeat(MAX_NAME_CHARS), &"k".repeat(MAX_KEY_BYTES)).is_ok());
    }
}
