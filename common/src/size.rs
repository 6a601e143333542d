//! Parses and formats numbers of bytes. No I/O.

const UNITS: [(&str, u64); 10] = [
    ("", 1),
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];
/// Up to this number, a float represents every integer.
const MAX_EXACT_FLOAT: f64 = (1u64 << 53) as f64;

/// Parses `248024`, `64kB`, `1.5GB` (powers of 1000), `64KiB` or `4MiB` (powers of 1024). Units go up to `TB` and
/// `TiB`, and their case does not matter.
///
/// # Errors
/// If the text is not a whole number of bytes. The error lists the valid forms.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(&text[number.len()..]));

    let bytes = unit.and_then(|(_, unit_bytes)| whole_product(number.trim(), *unit_bytes));
    bytes.ok_or_else(|| "not a number of bytes; write for example 248024, 64kB, 45MB or 4MiB".into())
}

/// Multiplies a written number by `factor`. Returns `None` unless the product is a `u64`.
fn whole_product(number: &str, factor: u64) -> Option<u64> {
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor);
    }

    let product = number.parse::<f64>().ok()? * factor as f64;
    let nearest = product.round();
    // No float is exactly 4.1, so 4.1MB misses its integer by a rounding error.
    let is_whole = (product - nearest).abs() <= nearest * f64::EPSILON;
    (is_whole && (0.0..=MAX_EXACT_FLOAT).contains(&nearest)).then_some(nearest as u64)
}

/// Formats a size for display, in powers of 1000: `248.0 kB`.
#[must_use]
pub fn show_bytes(bytes: u64) -> String {
    match bytes {
        0..1_000 => format!("{bytes} B"),
        1_000..1_000_000 => format!("{:.1} kB", bytes as f64 / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.2} GB", bytes as f64 / 1e9),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        for (text, bytes) in [
            ("0", 0),
            ("248024", 248_024),
            ("7B", 7),
            ("64kB", 64_000),
            (" 64 KB ", 64_000),
            ("1.5MB", 1_500_000),
            ("4gb", 4_000_000_000),
            ("2TB", 2_000_000_000_000),
            (".5KiB", 512),
            ("4MiB", 4_194_304),
            ("1GiB", 1 << 30),
            ("1TiB", 1 << 40),
            ("1e6", 1_000_000),
            ("+2.5e1kB", 25_000),
            ("18446744073709551615", u64::MAX),
            ("18446744TB", 18_446_744_000_000_000_000),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn every_decimal_fraction_that_is_a_whole_number_of_bytes_is_exact() {
        for thousandths in 0..20_000u64 {
            for (unit, factor) in [("kB", 1), ("MB", 1_000), ("GB", 1_000_000), ("TB", 1_000_000_000)] {
                let text = format!("{}.{:03}{unit}", thousandths / 1000, thousandths % 1000);
                assert_eq!(parse_bytes(&text), Ok(thousandths * factor), "{text}");
            }
        }
    }

    #[test]
    fn anything_else_is_refused_with_examples() {
        let too_large = ["1e400", "99999999999TB", "18446744073709551616"];
        let fractions = ["1.5", "0.1", "1.0001kB", "0.1KiB"];
        let others = ["", "MB", "-1", "-0.4", "nan", "inf B", "4M", "1,5MB", "3 apples", "4é"];
        for text in [&too_large[..], &fractions, &others].concat() {
            assert!(parse_bytes(text).unwrap_err().contains("45MB"), "{text}");
        }
    }
}
