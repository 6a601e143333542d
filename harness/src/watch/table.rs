//! Formats the output of `harness watch`: a summary line and a table with one row per node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use replication::NodeId;
use runtime::metrics::status::NodeStatus;
use schema::units::{show_bytes, show_ns};

use super::ask::Answer;
use super::targets::Target;
use crate::status::{COMMON_COLUMNS, NodeState, StatusView};

/// The message classes whose traffic gets a column, in column order: each class's name in a node's status,
/// and its column heading.
const CLASSES: [(&str, &str); 8] = [
    ("election", "election/s"),
    ("heartbeat", "heartbeat/s"),
    ("log", "log/s"),
    ("digest", "digest/s"),
    ("blob", "blob/s"),
    ("lifeline", "liveness/s"),
    ("learning_control", "control/s"),
    ("learning_bulk", "parameters/s"),
];
/// Headings of the columns before (`FIRST`) and after (`LAST`) the traffic columns of the message classes.
const FIRST: [&str; 4] = ["round", "checkpoint", "replicas", "sent/s"];
const LAST: [&str; 2] = ["suspicion", "last operations"];
/// Indexes of the columns `epoch` and `replicas`, which are the last to be hidden on a narrow terminal.
const SPARE: [usize; 2] = [2, 5];
/// A node's failure detector gives each peer a suspicion score. The table marks a peer as suspected of having
/// failed if its score is at least this value (1.0, in thousandths).
const SUSPECTED_MILLI: u64 = 1000;

/// One row of the table: a polled node and the results of the last two polls, from which rates are computed.
#[derive(Debug, Clone)]
pub struct Row {
    target: Target,
    before: Option<Answer>,
    now: Option<Answer>,
    has_answered: bool,
}

impl Row {
    /// Creates the row of a node that has not been polled yet.
    #[must_use]
    pub fn of(target: Target) -> Self {
        Self { target, before: None, now: None, has_answered: false }
    }

    pub fn take(&mut self, answer: Answer) {
        self.has_answered |= answer.is_ok();
        self.before = self.now.replace(answer);
    }

    fn status(&self) -> Option<&NodeStatus> {
        self.now.as_ref()?.as_ref().ok().map(|(status, _)| status)
    }

    /// Returns the bytes that the node sent per second in each message class, or `None` until the node has
    /// responded to two polls.
    fn rates(&self) -> Option<BTreeMap<String, u64>> {
        let ((now, now_at), (before, before_at)) =
            (self.now.as_ref()?.as_ref().ok()?, self.before.as_ref()?.as_ref().ok()?);
        Some(rates(now, before, now_at.duration_since(*before_at)))
    }

    fn is_shown(&self) -> bool {
        self.has_answered || !self.target.joins_later
    }

    fn name(&self) -> String {
        self.target.node.map_or_else(|| self.target.at.to_string(), |node| node.to_string())
    }
}

/// Returns the bytes per second that a node sent in each message class, from two of its statuses. `apart` is
/// the time between the statuses. If a counter decreased, the node restarted, and the counter is taken to
/// have started at 0.
fn rates(now: &NodeStatus, before: &NodeStatus, apart: Duration) -> BTreeMap<String, u64> {
    let apart_ms = apart.as_millis().max(1);
    let rate = |(class, sent): (&String, &u64)| {
        let earlier = before.sent_bytes.get(class).copied().unwrap_or(0);
        let sent = if earlier <= *sent { sent - earlier } else { *sent };
        (class.clone(), u64::try_from(u128::from(sent) * 1000 / apart_ms).unwrap_or(u64::MAX))
    };
    now.sent_bytes.iter().map(rate).collect()
}

/// Returns how many of `rows` responded to the last poll.
#[must_use]
pub fn answering(rows: &[Row]) -> usize {
    rows.iter().filter(|row| row.status().is_some()).count()
}

/// Renders `rows`, at most `width` characters wide if a width is given.
#[must_use]
pub fn render(rows: &[Row], width: Option<u16>) -> String {
    let shown: Vec<&Row> = rows.iter().filter(|row| row.is_shown()).collect();
    let carried: BTreeSet<&str> = shown
        .iter()
        .filter_map(|row| row.status())
        .flat_map(|status| status.sent_bytes.iter().filter(|(_, sent)| **sent > 0))
        .map(|(class, _)| class.as_str())
        .collect();
    let classes: Vec<(&str, &str)> =
        CLASSES.into_iter().filter(|(class, _)| carried.contains(class)).collect();
    let headings: Vec<&str> = classes.iter().map(|(_, heading)| *heading).collect();
    let mut view = StatusView::new(&[&FIRST[..], &headings, &LAST].concat());
    for row in &shown {
        match &row.now {
            Some(Ok((status, _))) => view.add(NodeState {
                node: NodeId(status.node),
                leads: status.aggregates(),
                epoch: status.epoch,
                cells: cells(row, status, &classes),
            }),
            Some(Err(error)) => view.add_unreachable(row.name(), format_args!("{}: {error}", row.target.at)),
            None => view.add_unreachable(row.name(), row.target.at),
        }
    }
    if let Some(width) = width {
        // Hide `last operations` first, then the traffic rates of the message classes.
        let start = COMMON_COLUMNS.len() + FIRST.len();
        let (rates, last) = (start..start + classes.len(), start + classes.len() + LAST.len() - 1);
        view.narrow(width.into(), [last].into_iter().chain(rates.rev()).chain(SPARE));
    }
    let about = shown.iter().find_map(|row| row.status());
    let about = about.map(|status| format!("{} over {}: ", status.workload, status.backend));
    about.unwrap_or_default() + &view.render()
}

fn cells(row: &Row, status: &NodeStatus, classes: &[(&str, &str)]) -> Vec<String> {
    let none = || "-".to_owned();
    let mut cells = vec![
        status.round.to_string(),
        status.checkpoint_age_ns.map_or_else(none, |age_ns| format!("{} old", show_ns(age_ns))),
        status.replicas.map_or_else(none, |replicas| replicas.to_string()),
    ];
    let rates = row.rates();
    cells.push(rates.as_ref().map_or_else(none, |rates| show_bytes(rates.values().sum())));
    let rate = |class: &str| rates.as_ref().map(|rates| rates.get(class).copied().unwrap_or(0));
    cells.extend(classes.iter().map(|(class, _)| rate(class).map_or_else(none, show_bytes)));
    cells.push(match status.suspicion_milli.iter().max_by_key(|(_, milli)| **milli) {
        None => none(),
        Some((peer, milli)) => {
            let level = *milli as f64 / 1000.0;
            if *milli >= SUSPECTED_MILLI {
                format!("{level:.2}: node {peer} suspected")
            } else {
                format!("{level:.2} for node {peer}")
            }
        }
    });
    let took = |(name, took_ns): (&String, &u64)| format!("{name} {}", show_ns(*took_ns));
    let operations: Vec<String> = status.last_took_ns.iter().map(took).collect();
    cells.push(if operations.is_empty() { none() } else { operations.join(", ") });
    cells
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use replication::Epoch;

    use super::*;

    fn row(node: u64, joins_later: bool) -> Row {
        Row::of(Target { at: "127.9.9.11:9464".parse().unwrap(), node: Some(NodeId(node)), joins_later })
    }

    #[test]
    fn a_row_shows_the_node_status_or_the_error() {
        let at = Instant::now();
        let status = |log| NodeStatus {
            node: 1,
            backend: "raft".into(),
            workload: "kv".into(),
            epoch: Some(Epoch { counter: 3, node: NodeId(1) }),
            round: 40,
            checkpoint_age_ns: Some(31_000_000),
            replicas: None,
            sent_bytes: [("log".into(), log), ("blob".into(), 0)].into(),
            suspicion_milli: [(2, 1250), (3, 900)].into(),
            last_took_ns: [("put".into(), 4_000_000)].into(),
        };
        let mut rows = vec![row(1, false), row(2, false), row(3, true)];
        rows[0].take(Ok((status(1000), at)));
        rows[0].take(Ok((status(5000), at + Duration::from_secs(2))));
        rows[1].take(Err("cannot connect".into()));
        rows[2].take(Err("cannot connect".into()));
        let text = render(&rows, None);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "kv over raft: 1 of 2 nodes answer; node 1 aggregates in epoch 3");
        assert!(lines[1].contains("log/s") && !text.contains("blob"), "{text}");
        for part in ["aggregator", "40", "31 ms old", "2.0 kB", "1.25: node 2 suspected", "put 4.0 ms"] {
            assert!(lines[2].contains(part), "{part}: {text}");
        }
        assert!(lines[3].starts_with(" 2     no answer "), "{text}");
        assert!(lines[3].trim_end().ends_with(" 127.9.9.11:9464: cannot connect"), "{text}");
        let rate = |earlier| rates(&status(5000), &status(earlier), Duration::from_secs(2))["log"];
        assert_eq!((rate(1000), rate(9000)), (2000, 2500), "the second one was started again");
        assert_eq!((lines.len(), answering(&rows)), (4, 1), "a node that has not joined has no row: {text}");
        rows[2].take(Ok((status(0), at)));
        let narrow = render(&rows, Some(80));
        assert_eq!(narrow.lines().next().unwrap().split(' ').nth(3), Some("2"));
        assert!(narrow.lines().all(|line| line.len() <= 80) && !narrow.contains("log/s"), "{narrow}");
        assert!(narrow.contains("sent/s") && narrow.contains("1.25: node 2 suspected"), "{narrow}");
    }
}
