//! A linearizability checker for histories of single-key operations. Each key is checked separately
//! (locality, Herlihy and Wing 1990), using the search of Wing and Gong (1993) with the memoisation of Lowe
//! (2017).
//!
//! A configuration is the set of operations that have taken effect, plus the resulting value. An operation
//! may take effect next if all operations that finished before it started have taken effect. Reads that match
//! the current value are applied immediately; this is safe because they do not change the value. An operation
//! with an unknown outcome may take effect at any time after its start, or never.
//!
//! The search is pruned using the fact that each value is written only once, so all reads of a value must
//! come between its write and the next write. Suppose that all reads of the current value have been applied,
//! and some write can be applied together with all its reads. Then it is safe to apply that write next
//! without trying the alternatives. A history without deletes therefore needs no backtracking (Gibbons and
//! Korach 1997 show that this case is easy).

use std::collections::{HashMap, HashSet};

use super::super::history::{Ended, Kind, Operation};
use super::by_key;

/// Maximum number of search states (configurations) that are tried for one key before the search gives up.
const MAX_CONFIGURATIONS: usize = 2_000_000;
/// Maximum number of search states for the second search, which runs after a violation was found in order to
/// identify the offending operation.
const MAX_EXPLAINING: usize = 20_000;

/// The result of [`linearizable`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// There is a valid order of the operations.
    Linearizable,
    Violation {
        key: u32,
        /// An operation that cannot be appended to any valid order of the earlier ones.
        operation: Operation,
    },
    /// The search reached its limit for this key without a result.
    Undecided { key: u32 },
}

/// Checks whether some order of the operations explains every response, with each operation taking effect
/// between its start and its end.
#[must_use]
pub fn linearizable(history: &[Operation]) -> Verdict {
    let mut undecided = None;
    for (key, operations) in by_key(history) {
        let search = Search::new(&operations);
        match search.run(Mode::Pruned) {
            Found::Order => {}
            Found::None { stuck_at } => {
                // The pruned search gives up on an order early. Run the exhaustive search too: it gets
                // further into the history, so the operation that it reports is closer to the actual
                // violation.
                let explained = search.run(Mode::Exhaustive);
                let operation = if let Found::None { stuck_at } = explained { stuck_at } else { stuck_at };
                return Verdict::Violation { key, operation };
            }
            Found::GivenUp => undecided = undecided.or(Some(key)),
        }
    }
    undecided.map_or(Verdict::Linearizable, |key| Verdict::Undecided { key })
}

enum Found {
    Order,
    None { stuck_at: Operation },
    GivenUp,
}

/// How the search continues from a configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// Skips writes that cannot lead to a valid order. If one write is provably safe to apply next, tries
    /// only that write.
    Pruned,
    Exhaustive,
}

/// Operations of one key.
struct Search<'a> {
    /// Acknowledged operations, sorted by start time.
    certain: Vec<&'a Operation>,
    /// Writes of unknown outcome.
    uncertain: Vec<&'a Operation>,
    /// For each value, the reads that returned it, as ascending indices into `certain`.
    readers: HashMap<Option<u64>, Vec<usize>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Configuration {
    /// Index of the first acknowledged operation that has not taken effect. All operations before it have.
    low: usize,
    /// Indices above `low` of the acknowledged operations that have taken effect, in ascending order.
    beyond: Vec<usize>,
    /// Indices of the writes with an unknown outcome that have taken effect, in ascending order.
    happened: Vec<usize>,
    value: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
enum Candidate {
    Certain(usize),
    Uncertain(usize),
}

impl<'a> Search<'a> {
    fn new(operations: &[&'a Operation]) -> Self {
        let certain: Vec<&Operation> =
            operations.iter().copied().filter(|operation| operation.ended == Ended::Ok).collect();
        let mut readers: HashMap<Option<u64>, Vec<usize>> = HashMap::new();
        for (at, operation) in certain.iter().enumerate().filter(|(_, operation)| operation.kind == Kind::Get)
        {
            readers.entry(operation.value).or_default().push(at);
        }
        // A write with an unknown outcome can be ignored if no read returned its value.
        let matters = |operation: &Operation| match operation.kind {
            Kind::Get => false,
            Kind::Set => operation.value.is_some() && readers.contains_key(&operation.value),
            Kind::Delete => true,
        };
        let uncertain = operations
            .iter()
            .copied()
            .filter(|operation| operation.ended == Ended::Unknown && matters(operation))
            .collect();
        Self { certain, uncertain, readers }
    }

    fn run(&self, mode: Mode) -> Found {
        let mut start = Configuration { low: 0, beyond: vec![], happened: vec![], value: None };
        self.take_reads(&mut start);
        let most = if mode == Mode::Pruned { MAX_CONFIGURATIONS } else { MAX_EXPLAINING };

        let mut furthest = start.low;
        let mut tried = HashSet::from([start.clone()]);
        let mut stack = vec![(self.candidates(&start, mode), start)];

        while let Some((candidates, configuration)) = stack.last_mut() {
            if configuration.low >= self.certain.len() {
                return Found::Order;
            }
            let Some(candidate) = candidates.pop() else {
                stack.pop();
                continue;
            };

            let next = self.after(configuration, candidate);
            furthest = furthest.max(next.low);
            if tried.len() >= most {
                return Found::GivenUp;
            }
            if tried.insert(next.clone()) {
                stack.push((self.candidates(&next, mode), next));
            }
        }

        match self.certain.get(furthest) {
            Some(stuck_at) => Found::None { stuck_at: **stuck_at },
            None => Found::Order,
        }
    }

    /// Returns the acknowledged operations that may take effect next.
    fn open(&self, configuration: &Configuration) -> Vec<usize> {
        let mut first_end = u64::MAX;
        let mut open = Vec::new();
        for (at, operation) in (configuration.low..).zip(&self.certain[configuration.low..]) {
            if operation.start_ns > first_end {
                break;
            }
            if configuration.beyond.binary_search(&at).is_err() {
                first_end = first_end.min(operation.end_ns);
                open.push(at);
            }
        }
        open.retain(|at| self.certain[*at].start_ns <= first_end);
        open
    }

    /// Returns the writes that may take effect next. The search tries them in reverse order.
    fn candidates(&self, configuration: &Configuration, mode: Mode) -> Vec<Candidate> {
        let open = self.open(configuration);
        let first_end = open.iter().map(|at| self.certain[*at].end_ns).min().unwrap_or(u64::MAX);
        let uncertain = (0..self.uncertain.len())
            .filter(|at| self.uncertain[*at].start_ns <= first_end)
            .filter(|at| configuration.happened.binary_search(at).is_err())
            .map(Candidate::Uncertain);
        let mut certain: Vec<usize> =
            open.into_iter().filter(|at| self.certain[*at].kind != Kind::Get).collect();
        certain.sort_by_key(|at| std::cmp::Reverse(self.certain[*at].end_ns));
        let all = uncertain.chain(certain.into_iter().map(Candidate::Certain)).collect();
        if mode == Mode::Exhaustive { all } else { self.worth_trying(configuration, all) }
    }

    /// Prunes the candidates. Deletes are kept, but a set is kept only if all reads of its value can follow
    /// it immediately. If there is such a set and no read of the current value is pending, that set is a safe
    /// choice and becomes the only candidate.
    fn worth_trying(&self, configuration: &Configuration, all: Vec<Candidate>) -> Vec<Candidate> {
        let may_overwrite = !self.has_pending_read(configuration);
        let mut worth = Vec::new();
        for candidate in all.into_iter().rev() {
            let next = self.after(configuration, candidate);
            let complete = next.value.is_some() && !self.has_pending_read(&next);
            if complete && may_overwrite {
                return vec![candidate];
            }
            if complete || next.value.is_none() {
                worth.push(candidate);
            }
        }
        worth.reverse();
        worth
    }

    /// Returns whether a read of the current value is pending.
    fn has_pending_read(&self, configuration: &Configuration) -> bool {
        let Some(readers) = self.readers.get(&configuration.value) else { return false };
        let rest = &readers[readers.partition_point(|at| *at < configuration.low)..];
        rest.iter().any(|at| configuration.beyond.binary_search(at).is_err())
    }

    fn after(&self, before: &Configuration, candidate: Candidate) -> Configuration {
        let mut next = before.clone();
        let operation = match candidate {
            Candidate::Certain(at) => {
                self.take(&mut next, at);
                self.certain[at]
            }
            Candidate::Uncertain(at) => {
                let place = next.happened.partition_point(|other| *other < at);
                next.happened.insert(place, at);
                self.uncertain[at]
            }
        };
        next.value = if operation.kind == Kind::Set { operation.value } else { None };
        self.take_reads(&mut next);
        next
    }

    fn take(&self, configuration: &mut Configuration, at: usize) {
        let place = configuration.beyond.partition_point(|other| *other < at);
        configuration.beyond.insert(place, at);
        while configuration.beyond.first() == Some(&configuration.low) {
            configuration.beyond.remove(0);
            configuration.low += 1;
        }
    }

    /// Applies every read that may take effect next and that returned the configuration's current value.
    fn take_reads(&self, configuration: &mut Configuration) {
        loop {
            let fits = |at: &usize| {
                let operation = self.certain[*at];
                operation.kind == Kind::Get && operation.value == configuration.value
            };
            let Some(at) = self.open(configuration).into_iter().find(fits) else { return };
            self.take(configuration, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::tests::{get, operation, set};
    use super::*;

    fn violated(history: &[Operation]) -> Option<Operation> {
        match linearizable(history) {
            Verdict::Linearizable => None,
            Verdict::Violation { operation, .. } => Some(operation),
            Verdict::Undecided { key } => panic!("undecided on key {key}"),
        }
    }

    fn unknown(mut operation: Operation) -> Operation {
        operation.ended = Ended::Unknown;
        operation
    }

    #[test]
    fn concurrent_operations_may_take_effect_in_any_order() {
        let history =
            [set(1, 0, 10), set(2, 5, 20), get(1, 6, 15), get(2, 16, 30), operation(Kind::Get, None, 0, 9)];
        assert_eq!(violated(&history), None);
        // Two clients disagree about the order of the writes.
        let history = [set(1, 0, 10), set(2, 0, 10), get(1, 11, 12), get(2, 13, 14), get(1, 15, 16)];
        assert!(violated(&history).is_some());
    }

    #[test]
    fn a_stale_read_and_a_lost_write_are_rejected() {
        assert_eq!(violated(&[set(1, 0, 1), set(2, 2, 3), get(1, 4, 5)]), Some(get(1, 4, 5)));
        let nothing = operation(Kind::Get, None, 4, 5);
        assert_eq!(violated(&[set(1, 0, 1), nothing]), Some(nothing));
        let delete = operation(Kind::Delete, None, 2, 3);
        assert_eq!(violated(&[set(1, 0, 1), delete, nothing]), None);
        assert_eq!(violated(&[set(1, 0, 1), delete, get(1, 4, 5)]), Some(get(1, 4, 5)));
        assert!(violated(&[set(1, 0, 1), get(9, 2, 3)]).is_some(), "a value that no client wrote");
    }

    #[test]
    fn a_write_of_unknown_outcome_may_take_effect_late_or_never() {
        let late = unknown(set(2, 0, 1));
        assert_eq!(violated(&[set(1, 0, 1), late, get(1, 5, 6), get(2, 7, 8), get(2, 9, 10)]), None);
        assert_eq!(violated(&[set(1, 0, 1), late, get(1, 5, 6)]), None);
        assert!(
            violated(&[set(1, 0, 1), late, get(2, 5, 6), get(1, 7, 8)]).is_some(),
            "a write takes effect once"
        );
        let failed = Operation { ended: Ended::Failed, ..set(2, 0, 1) };
        assert!(violated(&[set(1, 0, 1), failed, get(2, 5, 6)]).is_some());
    }

    /// Each round has 40 concurrent writes followed by one read. The writes have many possible orders, and
    /// few of these are valid.
    #[test]
    fn many_concurrent_writes_need_no_backtracking() {
        let mut history = Vec::new();
        for round in 0..200_u64 {
            let from = 100 * round;
            let to = 100 * round + 90;
            history
                .extend((0..40).map(|writer| set(100 * round + writer, from + writer % 7, to - writer % 5)));
            history.push(get(100 * round + (17 * round) % 40, to + 2, to + 4));
        }
        assert_eq!(violated(&history), None);
        // Add a stale read, which returns a value from the previous round.
        history.push(get(100 * 198, 100 * 199 + 95, 100 * 199 + 96));
        assert!(violated(&history).is_some());
    }

    #[test]
    fn keys_are_independent() {
        let other = |mut operation: Operation| {
            operation.key = 1;
            operation
        };
        assert_eq!(violated(&[set(1, 0, 1), other(set(2, 2, 3)), get(1, 4, 5), other(get(2, 4, 5))]), None);
    }

    /// Checks linearizability by trying every order of the operations. This is the reference for the real
    /// checker, and is feasible only for short histories.
    fn by_brute_force(history: &[Operation]) -> bool {
        fn search(left: &[Operation], value: Option<u64>) -> bool {
            if left.iter().all(|operation| operation.ended == Ended::Unknown) {
                return true;
            }
            let first_end = left.iter().filter(|o| o.ended == Ended::Ok).map(|o| o.end_ns).min();
            left.iter().enumerate().any(|(at, operation)| {
                if Some(operation.start_ns) > first_end {
                    return false;
                }
                let after = match operation.kind {
                    Kind::Get if operation.value != value => return false,
                    Kind::Get => value,
                    Kind::Set => operation.value,
                    Kind::Delete => None,
                };
                let mut rest = left.to_vec();
                rest.remove(at);
                search(&rest, after)
            })
        }
        let relevant = |operation: &&Operation| {
            operation.ended != Ended::Failed && (operation.kind != Kind::Get || operation.ended == Ended::Ok)
        };
        search(&history.iter().filter(relevant).copied().collect::<Vec<_>>(), None)
    }

    fn few_operations() -> impl Strategy<Value = Vec<Operation>> {
        let one = (0..3_u8, 0..3_u64, 0..12_u64, 0..6_u64, 0..6_u8);
        proptest::collection::vec(one, 0..7).prop_map(|drawn| {
            let mut history = Vec::new();
            for (number, (kind, value, start, length, ended)) in drawn.into_iter().enumerate() {
                // Give every write a unique value, as the checker requires.
                let (kind, value) = match kind {
                    0 => (Kind::Get, value.checked_sub(1)),
                    1 => (Kind::Set, Some(number as u64)),
                    _ => (Kind::Delete, None),
                };
                let mut operation = operation(kind, value, start, start + length);
                operation.ended =
                    [Ended::Unknown, Ended::Failed].get(ended as usize).copied().unwrap_or(Ended::Ok);
                history.push(operation);
            }
            history
        })
    }

    proptest! {
        #[test]
        fn the_search_agrees_with_brute_force(history in few_operations()) {
            prop_assert_eq!(violated(&history).is_none(), by_brute_force(&history), "{:?}", history);
        }
    }
}
