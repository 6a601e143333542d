//! Computes the availability, MTTF, MTTR and MTBF of a service from its outages. No I/O.

use schema::units::show_ns;
use serde::{Deserialize, Serialize};

/// Minimum time without a response that counts as an outage.
pub const LEAST_OUTAGE_NS: u64 = 500_000_000;

/// Dependability measures of a service over a time span.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Availability {
    pub outages: u64,
    /// Total duration of the outages.
    pub outage_ns: u64,
    /// Share of the time span in which the service was up, in parts per million, rounded down; `None` if the
    /// span is empty.
    pub available_ppm: Option<u64>,
    /// Mean time to failure: uptime per outage. `None` if there was no outage.
    pub mttf_ns: Option<u64>,
    /// Mean time to repair: the mean length of an outage.
    pub mttr_ns: Option<u64>,
    /// Mean time between failures: MTTF plus MTTR.
    pub mtbf_ns: Option<u64>,
}

impl Availability {
    /// Computes the measures over `span_ns` from the durations of non-overlapping outages.
    #[must_use]
    pub fn of(span_ns: u64, outages_ns: &[u64]) -> Self {
        let count = outages_ns.len() as u64;
        let down = outages_ns.iter().sum::<u64>().min(span_ns);
        let up = span_ns - down;
        let per_outage = |ns: u64| (count > 0).then(|| ns / count.max(1));
        let ppm = (u128::from(up) * 1_000_000).checked_div(u128::from(span_ns));
        Self {
            outages: count,
            outage_ns: down,
            available_ppm: ppm.map(|ppm| ppm as u64),
            mttf_ns: per_outage(up),
            mttr_ns: per_outage(down),
            mtbf_ns: per_outage(up + down),
        }
    }
}

impl std::fmt::Display for Availability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some(ppm) = self.available_ppm else { return f.write_str("-") };
        write!(f, "{:.4} %", ppm as f64 / 1e4)?;
        if let (Some(mttf), Some(mttr), Some(mtbf)) = (self.mttf_ns, self.mttr_ns, self.mtbf_ns) {
            let outages = self.outages;
            write!(
                f,
                ", {outages} outages, MTTF {}, MTTR {}, MTBF {}",
                show_ns(mttf),
                show_ns(mttr),
                show_ns(mtbf)
            )?;
        }
        Ok(())
    }
}

/// The timing of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Asked {
    pub due_ns: u64,
    /// When the response arrived, or `None` if it never did.
    pub answered_ns: Option<u64>,
}

/// Returns the lengths of the gaps in which requests were due but none was answered. A gap lasts from the
/// first request due after a response until the next response, or until `end_ns`.
#[must_use]
pub fn gaps(requests: &[Asked], begin_ns: u64, end_ns: u64) -> Vec<u64> {
    let mut due: Vec<u64> = requests.iter().map(|asked| asked.due_ns.max(begin_ns)).collect();
    let mut answers: Vec<u64> = requests.iter().filter_map(|asked| asked.answered_ns).collect();
    due.sort_unstable();
    answers.sort_unstable();
    let waiting = requests.iter().any(|asked| asked.answered_ns.is_none());
    let ends = answers.iter().copied().chain(waiting.then_some(end_ns));
    let mut last = begin_ns;
    let mut gaps = Vec::new();
    for end in ends {
        let first_due = due.get(due.partition_point(|due| *due < last));
        gaps.extend(first_due.filter(|due| **due < end).map(|due| end - due));
        last = last.max(end);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measures_follow_from_the_outages() {
        let found = Availability::of(10_000, &[1000, 3000]);
        assert_eq!((found.outages, found.outage_ns, found.available_ppm), (2, 4000, Some(600_000)));
        assert_eq!((found.mttf_ns, found.mttr_ns, found.mtbf_ns), (Some(3000), Some(2000), Some(5000)));
        let none = Availability::of(10_000, &[]);
        assert_eq!((none.available_ppm, none.mttf_ns, none.mttr_ns), (Some(1_000_000), None, None));
        assert_eq!(Availability::of(0, &[]).available_ppm, None);
        assert_eq!(Availability::of(100, &[300]).available_ppm, Some(0), "down throughout");
    }

    #[test]
    fn a_gap_needs_a_pending_request() {
        let asked = |due_ns, answered_ns| Asked { due_ns, answered_ns };
        // Responses arrive at 10, 20 and 100; no request is pending between 20 and 90.
        let requests = [asked(0, Some(10)), asked(12, Some(20)), asked(90, Some(100))];
        assert_eq!(gaps(&requests, 0, 200), [10, 8, 10]);
        // The request due at 30 is never answered; another one waits from 40 to 100.
        let requests = [asked(0, Some(10)), asked(30, None), asked(40, Some(100))];
        assert_eq!(gaps(&requests, 0, 150), [10, 70], "nothing was due after the last answer");
        let requests = [asked(0, Some(10)), asked(30, None)];
        assert_eq!(gaps(&requests, 0, 150), [10, 120]);
        assert_eq!(gaps(&[], 0, 150), [] as [u64; 0]);
    }
}
