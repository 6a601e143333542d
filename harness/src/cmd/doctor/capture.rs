//! Judges a host's packet capture of a job without faults. No I/O.

use controller::host::doctor::offloads_remedy;
use controller::host::info::HostInfo;
use controller::host::reach::Problem;
use controller::record::TrafficSummary;
use schema::rows::{CaptureTotal, Source};

/// A capture must have at least this share of the bytes that its node has sent.
const MIN_CAPTURED_PERCENT: u64 = 95;

/// Returns what is wrong with the capture whose `totals` these are, unless `info` has already shown it.
pub(super) fn problem(info: &HostInfo, totals: &[CaptureTotal]) -> Option<Problem> {
    let traffic = TrafficSummary::of(totals);
    let interface = info.interface.as_deref()?;
    let is_known = info.missing_capabilities.is_some() || !info.offloads.is_empty();
    if is_known || traffic.source == Source::Loopback {
        return None;
    }

    let report = || "report this as a bug".to_owned();
    let captured_bytes = traffic.learning_bytes + traffic.replication_bytes;
    let captured_percent = (100 * captured_bytes).checked_div(traffic.transport_bytes).unwrap_or(100);
    let (problem, remedy) = if traffic.source == Source::Transport {
        (format!("it has not captured on {interface}"), "read its node's log for the cause".into())
    } else if !traffic.exact {
        (format!("its capture on {interface} has seen merged segments"), offloads_remedy(interface))
    } else if let Some(problem) = traffic.problem() {
        (format!("its capture on {interface} is not valid: {problem}"), report())
    } else if captured_percent < MIN_CAPTURED_PERCENT {
        let problem = format!("only {captured_percent} % of its node's bytes have left through {interface}");
        (problem, "disconnect its other interfaces to this network, or correct its routes".into())
    } else {
        return None;
    };
    Some(Problem { problem, remedy })
}

#[cfg(test)]
mod tests {
    use schema::rows::Direction;

    use super::*;

    fn found(change: fn(&mut CaptureTotal)) -> String {
        let mut total = CaptureTotal {
            source: Source::Capture,
            direction: Direction::Egress,
            learning_packets: 1000,
            learning_bytes: 1_000_000,
            interface_packets: Some(1000),
            transport_learning_bytes: Some(1_000_000),
            complete: true,
            exact: true,
            ..CaptureTotal::default()
        };
        change(&mut total);
        let info = HostInfo { interface: Some("wlan0".into()), ..HostInfo::default() };
        problem(&info, &[total]).map(|found| found.problem).unwrap_or_default()
    }

    #[test]
    fn each_flaw_of_a_capture_is_named() {
        assert_eq!(found(|_| {}), "");
        assert_eq!(found(|total| total.source = Source::Loopback), "");
        assert!(found(|total| total.source = Source::Transport).contains("has not captured"));
        assert!(found(|total| total.exact = false).contains("merged"));
        assert!(found(|total| total.dropped_packets = 1).contains("dropped 1 packets"));
        assert!(found(|total| total.interface_packets = Some(1100)).contains("differs"));
        assert!(found(|total| total.learning_bytes = 0).starts_with("only 0 %"));
    }
}
