//! Writes HDR histograms: percentile distributions (.hgrm, for the public HdrHistogram plotters) and an
//! interval log (.hlog). They have three significant digits; the raw samples are recorded elsewhere.

use std::fmt::Write as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use files::write_whole;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

/// Precision of the histograms. Three digits keep the relative error of a value below 0.1 %.
const SIGNIFICANT_DIGITS: u8 = 3;
/// Number of sub-buckets that HdrHistogram uses for three significant digits. It is needed only for the last
/// line of a .hgrm file.
const SUB_BUCKETS: u32 = 2048;
/// Resolution of a percentile distribution: the number of lines printed from 0 % to 50 %, again from 50 % to
/// 75 %, and so on.
const TICKS_PER_HALF_DISTANCE: u32 = 5;
/// Converts samples to milliseconds, the unit that HdrHistogram's tools expect.
const NS_PER_MS: f64 = 1e6;

/// Returns a histogram of `samples_ns`, in nanoseconds.
///
/// # Errors
/// If a sample is outside of the histogram's range.
pub fn of(samples_ns: &[u64]) -> anyhow::Result<Histogram<u64>> {
    let mut histogram = Histogram::new(SIGNIFICANT_DIGITS).context("cannot make a histogram")?;
    for sample in samples_ns {
        histogram.record(*sample).context("cannot record a sample")?;
    }
    Ok(histogram)
}

/// Formats the percentile distribution, with values in milliseconds.
fn percentiles(histogram: &Histogram<u64>) -> String {
    let mut text =
        format!("{:>12} {:>14} {:>10} {:>14}\n\n", "Value", "Percentile", "TotalCount", "1/(1-Percentile)");
    for Step { value, share, counted } in steps(histogram) {
        let value = value as f64 / NS_PER_MS;
        let _ = if share < 1.0 {
            writeln!(text, "{value:12.3} {share:14.12} {counted:10} {:14.2}", 1.0 / (1.0 - share))
        } else {
            writeln!(text, "{value:12.3} {share:14.12} {counted:10}")
        };
    }
    let mean = histogram.mean() / NS_PER_MS;
    let deviation = histogram.stdev() / NS_PER_MS;
    let max = histogram.max() as f64 / NS_PER_MS;
    let _ = writeln!(text, "#[Mean    = {mean:12.3}, StdDeviation   = {deviation:12.3}]");
    let _ = writeln!(text, "#[Max     = {max:12.3}, Total count    = {:12}]", histogram.len());
    let _ = writeln!(text, "#[Buckets = {:12}, SubBuckets     = {SUB_BUCKETS:12}]", histogram.buckets());
    text
}

/// A line of a percentile distribution.
struct Step {
    /// The value at the quantile `share`.
    value: u64,
    share: f64,
    /// Number of samples up to this value.
    counted: u64,
}

/// Computes the lines of a percentile distribution, exactly as HdrHistogram's Java implementation does. The
/// crate's `iter_quantiles` is not used because it accumulates rounding errors: it counts 30 % of ten samples
/// as four.
fn steps(histogram: &Histogram<u64>) -> Vec<Step> {
    let total = histogram.len();
    let ticks = u64::from(TICKS_PER_HALF_DISTANCE);
    let mut steps = Vec::new();
    let mut step = 0_u64;
    let mut counted = 0;
    for bucket in histogram.iter_recorded() {
        let value = bucket.value_iterated_to();
        counted += bucket.count_at_value();
        loop {
            // The percentile of this step is 1 - `left` / `whole`. Its distance to 100 % halves every `ticks`
            // steps, and falls linearly in between.
            let halvings = step / ticks;
            let left = 2 * ticks - step % ticks;
            let whole = u128::from(2 * ticks) << halvings;
            if u128::from(total - counted) * whole > u128::from(left) * u128::from(total) {
                break;
            }
            steps.push(Step { value, share: 1.0 - left as f64 / whole as f64, counted });
            step += 1;
            if counted == total {
                steps.push(Step { value, share: 1.0, counted });
                break;
            }
        }
    }
    steps
}

/// Writes histogram files into `dir`: a percentile distribution `<name>.hgrm` for each named set of samples,
/// and one interval log `<log>.hlog` with all sets. The log covers the period that begins at `started` and
/// has the length `lasted`. `tags` explains the names of the sets, in a comment in the log.
///
/// # Errors
/// If the files cannot be written.
pub fn write(
    dir: &Path,
    log: &str,
    tags: &str,
    samples_ns: &[(&str, Vec<u64>)],
    started: SystemTime,
    lasted: Duration,
) -> anyhow::Result<()> {
    let mut histograms = Vec::new();
    for (name, samples) in samples_ns {
        let histogram = of(samples)?;
        write_whole(dir, &format!("{name}.hgrm"), percentiles(&histogram).as_bytes())?;
        histograms.push((*name, histogram));
    }
    write_whole(dir, &format!("{log}.hlog"), &interval_log(&histograms, tags, started, lasted)?)
}

/// Returns an interval log with one interval per named histogram, each covering the whole run.
fn interval_log(
    histograms: &[(&str, Histogram<u64>)],
    tags: &str,
    started: SystemTime,
    lasted: Duration,
) -> anyhow::Result<Vec<u8>> {
    let mut log = Vec::new();
    let mut serializer = V2DeflateSerializer::new();

    let mut writer = IntervalLogWriterBuilder::new()
        .add_comment(&format!("durations in ns; a tag names {tags}"))
        .with_start_time(started)
        .with_base_time(started)
        .with_max_value_divisor(NS_PER_MS)
        .begin_log_with(&mut log, &mut serializer)
        .context("cannot start an interval log")?;
    for (name, histogram) in histograms {
        let written = writer.write_histogram(histogram, Duration::ZERO, lasted, Tag::new(name));
        written.map_err(|error| anyhow::anyhow!("cannot write an interval: {error}"))?;
    }
    drop(writer);
    Ok(log)
}

#[cfg(test)]
mod tests {
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;

    #[test]
    fn a_percentile_distribution_has_the_plotters_columns() {
        let samples: Vec<u64> = (1..=1000).map(|ms| ms * 1_000_000).collect();
        let text = percentiles(&of(&samples).unwrap());
        let rows: Vec<Vec<f64>> = text
            .lines()
            .skip(2)
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.split_whitespace().map(|word| word.parse().unwrap()).collect())
            .collect();
        let median = rows.iter().find(|row| row[1] == 0.5).unwrap();
        assert!(
            (499.0..=501.0).contains(&median[0]) && (499.0..=501.0).contains(&median[2]) && median[3] == 2.0
        );
        let last = rows.last().unwrap();
        assert_eq!((last.len(), last[1], last[2]), (3, 1.0, 1000.0), "100 % has no fourth column");
        assert!(rows.is_sorted_by(|one, other| one[0] <= other[0] && one[1] <= other[1]));
        assert!(
            text.lines().next().unwrap().contains("Value     Percentile TotalCount 1/(1-Percentile)"),
            "{text}"
        );
        assert!(text.contains("Total count    =         1000]"), "{text}");
    }

    /// Output of HdrHistogram 2.1.11 for the same values: `outputPercentileDistribution(out, 5, 1e6)`.
    const OF_JAVA: &str = "       Value     Percentile TotalCount 1/(1-Percentile)

       1.000 0.000000000000          1           1.00
       1.000 0.100000000000          1           1.11
       2.001 0.200000000000          2           1.25
       3.000 0.300000000000          3           1.43
       4.002 0.400000000000          4           1.67
       5.001 0.500000000000          5           2.00
       6.001 0.550000000000          6           2.22
       6.001 0.600000000000          6           2.50
       7.000 0.650000000000          7           2.86
       7.000 0.700000000000          7           3.33
       8.004 0.750000000000          8           4.00
       8.004 0.775000000000          8           4.44
       8.004 0.800000000000          8           5.00
       9.003 0.825000000000          9           5.71
       9.003 0.850000000000          9           6.67
       9.003 0.875000000000          9           8.00
       9.003 0.887500000000          9           8.89
       9.003 0.900000000000          9          10.00
      10.002 0.912500000000         10          11.43
      10.002 1.000000000000         10
#[Mean    =        5.500, StdDeviation   =        2.872]
#[Max     =       10.002, Total count    =           10]
#[Buckets =           14, SubBuckets     =         2048]
";

    #[test]
    fn a_percentile_distribution_matches_the_java_reference() {
        let samples: Vec<u64> = (1..=10).map(|ms| ms * 1_000_000).collect();
        assert_eq!(percentiles(&of(&samples).unwrap()), OF_JAVA);
    }

    #[test]
    fn an_interval_log_is_read_back() {
        let agreed = of(&[160_000_000, 170_000_000]).unwrap();
        let log = interval_log(
            &[("agreed", agreed.clone())],
            "the stage",
            SystemTime::UNIX_EPOCH,
            Duration::from_secs(9),
        )
        .unwrap();
        let entry = IntervalLogIterator::new(&log).filter_map(Result::ok).find_map(|entry| match entry {
            LogEntry::Interval(interval) => Some(interval),
            _ => None,
        });
        let interval = entry.unwrap();
        assert_eq!(interval.tag().map(|tag| tag.as_str().to_owned()).as_deref(), Some("agreed"));
        assert_eq!(interval.duration(), Duration::from_secs(9));
        let bytes = decode_base64(interval.encoded_histogram());
        let read: Histogram<u64> = Deserializer::new().deserialize(&mut bytes.as_slice()).unwrap();
        assert_eq!((read.len(), read.max()), (2, agreed.max()));
    }

    fn decode_base64(text: &str) -> Vec<u8> {
        const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        let bits = text.bytes().filter_map(|letter| LETTERS.iter().position(|known| *known == letter));
        let bits: Vec<u32> = bits.map(|value| value as u32).collect();
        let triple = |four: &[u32]| {
            let word = four.iter().fold(0, |word, six| (word << 6) | six) << (6 * (4 - four.len()));
            word.to_be_bytes()[1..four.len()].to_vec()
        };
        bits.chunks(4).flat_map(triple).collect()
    }
}
