//! Checks that every acknowledged vote was counted exactly once.

use std::collections::BTreeMap;

use super::board::RankingEntry;

/// The votes cast for one player, as observed by the voters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VotesCast {
    pub acknowledged: u64,
    /// Votes of unknown outcome.
    pub unknown: u64,
}

/// A mismatch between the ranking and the votes cast.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RankingMismatch {
    #[error(
        "{lost} acknowledged votes for {player} are lost: {acknowledged} were acknowledged, the board has {votes}"
    )]
    Lost {
        player: String,
        lost: u64,
        acknowledged: u64,
        /// Votes in the ranking.
        votes: u64,
    },
    #[error("{more} votes for {player} were counted but never cast: {cast} were cast, the board has {votes}")]
    Doubled {
        player: String,
        /// Number of surplus votes.
        more: u64,
        cast: u64,
        /// Votes in the ranking.
        votes: u64,
    },
}

/// Compares the ranking with the votes cast. Votes with an unknown outcome may or may not be counted.
///
/// # Errors
/// Returns the first player whose count is too low or too high.
pub fn check(ranking: &[RankingEntry], cast: &BTreeMap<String, VotesCast>) -> Result<(), RankingMismatch> {
    let counted: BTreeMap<&str, u64> =
        ranking.iter().map(|entry| (entry.player.as_str(), entry.votes)).collect();
    let players = cast.keys().map(String::as_str).chain(counted.keys().copied());
    for player in players {
        let votes = counted.get(player).copied().unwrap_or(0);
        let VotesCast { acknowledged, unknown } = cast.get(player).copied().unwrap_or_default();
        if votes < acknowledged {
            let lost = acknowledged - votes;
            return Err(RankingMismatch::Lost { player: player.to_owned(), lost, acknowledged, votes });
        }

        let cast = acknowledged + unknown;
        if votes > cast {
            return Err(RankingMismatch::Doubled {
                player: player.to_owned(),
                more: votes - cast,
                cast,
                votes,
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_doubled_and_invented_votes_are_found() {
        let cast: BTreeMap<String, VotesCast> = [
            ("ada".to_owned(), VotesCast { acknowledged: 3, unknown: 1 }),
            ("bob".to_owned(), VotesCast { acknowledged: 1, unknown: 0 }),
        ]
        .into();
        let board = |ada, bob, more: Option<&str>| {
            let entry = |player: &str, votes| RankingEntry { rank: 1, player: player.into(), votes };
            let mut board = vec![entry("ada", ada), entry("bob", bob)];
            board.extend(more.map(|player| entry(player, 1)));
            check(&board, &cast).map_err(|wrong| wrong.to_string())
        };
        assert_eq!((board(3, 1, None), board(4, 1, None)), (Ok(()), Ok(())));
        assert!(board(2, 1, None).unwrap_err().starts_with("1 acknowledged votes for ada are lost"));
        assert!(board(3, 0, None).unwrap_err().starts_with("1 acknowledged votes for bob are lost"));
        assert!(board(5, 1, None).unwrap_err().starts_with("1 votes for ada were counted but never cast"));
        assert!(board(3, 1, Some("eve")).unwrap_err().contains("for eve"));
    }
}
