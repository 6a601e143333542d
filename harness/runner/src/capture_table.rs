//! Formats the packet counts of a capture as a terminal table or as CSV rows.

use std::collections::{BTreeMap, VecDeque};

use comfy_table::{CellAlignment, Table, presets};
use runtime::capture::{Direction, Interval};
use schema::row;
use schema::units::show_bytes;

/// The table shows three average rates, over the last 2, 10 and 40 capture intervals. An interval lasts about
/// a second.
const SPANS: [usize; 3] = [2, 10, 40];

/// The packet counts that the table shows: totals, and the recent intervals from which rates are computed.
#[derive(Debug, Default)]
pub struct Counts {
    rows: BTreeMap<(u16, Direction), Row>,
    dropped_packets: u64,
    inexact: bool,
    /// Durations of the most recent capture intervals in ns, newest first.
    spans_ns: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct Row {
    packets: u64,
    bytes: u64,
    /// Bytes counted in each of the most recent capture intervals, newest first.
    last_bytes: VecDeque<u64>,
}

row! {
/// A row of the file that `harness capture --csv` writes. It is like a row of a run's capture.csv, but names
/// no node.
pub struct PortRow {
    /// The captured interface.
    pub interface: String,
    /// Start of the interval, on CLOCK_MONOTONIC.
    pub from_ns: u64,
    /// End of the interval.
    pub until_ns: u64,
    /// The port.
    pub port: u16,
    /// `egress` or `ingress`.
    pub direction: Direction,
    /// Number of packets. Each fragment of a datagram counts as one packet.
    pub packets: u64,
    /// Bytes at IP level.
    pub bytes: u64,
    /// Packets that the kernel dropped in this second, of all ports and directions.
    pub dropped_packets: u64,
    /// Whether the counts match the packets on the wire. They may not if the interface merges or splits
    /// packets (offloads), or if it is loopback.
    pub exact: bool,
}
}

impl PortRow {
    pub fn of(interface: &str, interval: &Interval) -> impl Iterator<Item = Self> {
        interval.counts.iter().map(move |count| Self {
            interface: interface.into(),
            from_ns: interval.from_ns,
            until_ns: interval.until_ns,
            port: count.port,
            direction: count.direction,
            packets: count.packets,
            bytes: count.bytes,
            dropped_packets: interval.dropped_packets,
            exact: interval.exact,
        })
    }
}

impl Counts {
    /// Creates a table with a row for each of `ports` in each direction, with all counts at zero.
    #[must_use]
    pub fn new(ports: &[u16]) -> Self {
        let keys =
            ports.iter().flat_map(|port| [Direction::Egress, Direction::Ingress].map(|to| (*port, to)));
        Self { rows: keys.map(|key| (key, Row::default())).collect(), ..Self::default() }
    }

    pub fn add(&mut self, interval: &Interval) {
        push(&mut self.spans_ns, interval.until_ns.saturating_sub(interval.from_ns));
        self.dropped_packets += interval.dropped_packets;
        self.inexact |= !interval.exact;
        for row in self.rows.values_mut() {
            push(&mut row.last_bytes, 0);
        }
        for count in &interval.counts {
            let row = self.rows.entry((count.port, count.direction)).or_default();
            row.packets += count.packets;
            row.bytes += count.bytes;
            match row.last_bytes.front_mut() {
                Some(bytes) => *bytes = count.bytes,
                None => push(&mut row.last_bytes, count.bytes),
            }
        }
    }

    /// Returns the number of packets that the kernel dropped before they were counted.
    #[must_use]
    pub const fn dropped_packets(&self) -> u64 {
        self.dropped_packets
    }

    /// Returns whether the counts may differ from the packets on the wire, because they come from loopback or
    /// because an offload merged packets.
    #[must_use]
    pub const fn is_inexact(&self) -> bool {
        self.inexact
    }

    /// Renders the table, with one row per port and direction.
    #[must_use]
    pub fn render(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        let rates = SPANS.map(|span| format!("B/s, {span} s"));
        let header = ["port", "direction"].map(str::to_owned).into_iter().chain(rates);
        table.set_header(header.chain(["packets", "bytes", "total"].map(str::to_owned)));
        for ((port, direction), row) in &self.rows {
            let rates = SPANS.map(|span| show_bytes(self.rate(row, span)));
            let begin = [port.to_string(), direction.name().to_owned()];
            let end = [row.packets.to_string(), row.bytes.to_string(), show_bytes(row.bytes)];
            table.add_row(begin.into_iter().chain(rates).chain(end));
        }
        for column in table.column_iter_mut().skip(2) {
            column.set_cell_alignment(CellAlignment::Right);
        }
        format!("{table}\n")
    }

    /// Returns the bytes per second of `row` over up to `span` recent intervals.
    fn rate(&self, row: &Row, span: usize) -> u64 {
        let bytes: u64 = row.last_bytes.iter().take(span).sum();
        let span_ns: u64 = self.spans_ns.iter().take(span).sum();
        let per_s = u128::from(bytes) * 1_000_000_000 / u128::from(span_ns.max(1));
        u64::try_from(per_s).unwrap_or(u64::MAX)
    }
}

/// Prepends `value` and drops values that are too old for any displayed rate.
fn push(values: &mut VecDeque<u64>, value: u64) {
    values.push_front(value);
    values.truncate(SPANS[SPANS.len() - 1]);
}

#[cfg(test)]
mod tests {
    use runtime::capture::Count;

    use super::*;

    #[test]
    fn ports_without_packets_have_rows_and_rates_are_of_the_last_interval() {
        let mut counts = Counts::new(&[8080, 5000]);
        let mut interval = Interval {
            from_ns: 0,
            until_ns: 500_000_000,
            counts: vec![Count { port: 8080, direction: Direction::Egress, packets: 2, bytes: 3000 }],
            dropped_packets: 1,
            ..Interval::default()
        };
        counts.add(&interval);
        let first = counts.render();
        assert_eq!(first.lines().count(), 5, "{first}");
        assert_eq!(
            first.matches("6.0 kB").count(),
            3,
            "the only interval is all there is to each rate: {first}"
        );
        assert!(first.contains("3.0 kB"), "{first}");
        interval.counts.clear();
        interval.until_ns = 1_000_000_000;
        counts.add(&interval);
        let second = counts.render();
        assert_eq!(second.matches("2.0 kB").count(), 3, "{second}");
        counts.add(&interval);
        let third = counts.render();
        assert_eq!(third.matches("1.2 kB").count(), 2, "not in the last two any more: {third}");
        assert_eq!(counts.dropped_packets(), 3);
        assert!(counts.is_inexact());
    }

    #[test]
    fn a_row_that_appears_later_has_a_rate_of_its_own_intervals() {
        let mut counts = Counts::default();
        let mut interval = Interval { until_ns: 1_000_000_000, exact: true, ..Interval::default() };
        counts.add(&interval);
        interval.counts = vec![Count { port: 0, direction: Direction::Ingress, packets: 1, bytes: 500 }];
        counts.add(&interval);
        let shown = counts.render();
        assert!(shown.contains("250 B") && !counts.is_inexact(), "{shown}");
    }
}
