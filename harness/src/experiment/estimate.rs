//! Estimates the remaining time of an experiment, corrected by how long its finished trials really took.

/// Scales `rest_ns`, the estimate for the remaining trials, by the ratio of measured to estimated time so
/// far. `over` holds the estimated and measured time of each finished trial.
#[must_use]
pub fn remaining_ns(over: &[(u64, u64)], rest_ns: u64) -> u64 {
    let (estimated, measured) = over.iter().fold((0.0, 0.0), |(estimated, measured), trial| {
        (estimated + trial.0 as f64, measured + trial.1 as f64)
    });
    let factor = if estimated > 0.0 { measured / estimated } else { 1.0 };
    (rest_ns as f64 * factor) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measured_times_calibrate_the_estimate() {
        assert_eq!(remaining_ns(&[], 100), 100);
        assert_eq!(remaining_ns(&[(10, 20), (20, 40)], 100), 200);
    }
}
