//! Keeps the text in a cell of a CSV file from becoming a formula in a spreadsheet.
//!
//! Such a text is written with a leading apostrophe. Use `#[serde(with = "common::cell")]` on a column.

use serde::{Deserialize as _, Deserializer, Serializer};

/// Skips apostrophes, so that a text that looks escaped is escaped once more, and is read back unchanged.
fn looks_like_formula(text: &str) -> bool {
    text.trim_start_matches(|c: char| c == '\'' || c.is_whitespace()).starts_with(['=', '+', '-', '@'])
}

/// Returns `text` as it must be written to a cell.
#[must_use]
pub fn escape(text: &str) -> String {
    if looks_like_formula(text) { format!("'{text}") } else { text.to_owned() }
}

fn unescape(cell: &str) -> &str {
    cell.strip_prefix('\'').filter(|text| looks_like_formula(text)).unwrap_or(cell)
}

/// Writes `text` to a cell.
///
/// # Errors
/// If the serializer fails.
pub fn serialize<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&escape(text))
}

/// Reads the text of a cell.
///
/// # Errors
/// If the cell is not text.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(unescape(&String::deserialize(deserializer)?).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_formula_is_escaped_and_every_text_is_read_back() {
        for text in ["=1+1", "+a", "-a", "@SUM(1)", "\t=1", "'=1"] {
            assert_eq!(escape(text), format!("'{text}"));
            assert_eq!(unescape(&escape(text)), text);
        }
        for text in ["", "raft", "'quoted'", "a=1"] {
            assert_eq!((escape(text).as_str(), unescape(text)), (text, text));
        }
        assert_eq!(unescape("=1+1"), "=1+1", "as older results have it");
    }
}
