//! Reads the rows of a CSV table of a results folder, and says what a spreadsheet has done to one that is invalid.

use csv::{ErrorKind, StringRecord};
use serde::de::DeserializeOwned;

use crate::input::quoted;

const SPREADSHEET: &str = "a spreadsheet may have saved it";

/// Parses a table with a header. Empty rows are skipped.
///
/// # Errors
/// The first problem, with its row and column.
pub fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<Vec<T>, String> {
    let mut reader = csv::Reader::from_reader(bytes);
    let header = reader.headers().map_err(|error| describe("its first line", &error))?;
    // A column that is not recognised would be read as empty.
    let header: StringRecord =
        header.iter().map(|name| name.trim().to_lowercase().replace(' ', "_")).collect();
    if header.len() == 1 {
        return Err(format!("its first line does not name columns, separated by commas ({SPREADSHEET})"));
    }

    let mut rows = Vec::new();
    for (record, number) in reader.records().zip(1_u64..) {
        let record = record.map_err(|error| describe(&format!("row {number}"), &error))?;
        if !record.as_slice().is_empty() {
            let row = record.deserialize(Some(&header));
            rows.push(row.map_err(|error| describe_cell(number, &header, &record, &error))?);
        }
    }
    Ok(rows)
}

fn describe(place: &str, error: &csv::Error) -> String {
    let problem = match error.kind() {
        ErrorKind::Utf8 { .. } => format!("it is not UTF-8 text; {SPREADSHEET}"),
        ErrorKind::UnequalLengths { expected_len, len, .. } => {
            format!("it has {len} cells, not {expected_len}")
        }
        ErrorKind::Deserialize { err, .. } => err.kind().to_string(),
        _ => error.to_string(),
    };
    format!("{place} cannot be read ({problem})")
}

fn describe_cell(number: u64, header: &StringRecord, record: &StringRecord, error: &csv::Error) -> String {
    let column = match error.kind() {
        ErrorKind::Deserialize { err, .. } => err.field().map(|column| column as usize),
        _ => None,
    };
    match column.and_then(|column| header.get(column).zip(record.get(column))) {
        Some((name, cell)) => {
            format!("row {number} cannot be read ({name} is {}; {SPREADSHEET})", quoted(cell))
        }
        None => describe(&format!("row {number}"), error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_that_a_spreadsheet_has_saved_is_read_or_its_fault_is_named() {
        let rows = |text: &[u8]| parse::<(u64, bool)>(text);
        assert_eq!(rows("\u{feff}a,b\r\n\"1\",true\r\n,\r\n".as_bytes()), Ok(vec![(1, true)]));

        let named = parse::<std::collections::BTreeMap<String, u64>>(b"Job Ns, seed\n1,2\n").unwrap();
        assert_eq!(named, [[("job_ns".into(), 1), ("seed".into(), 2)].into()]);

        for (text, cause) in [
            (&b"a;b\n1;true\n"[..], "separated by commas"),
            (b"a,b\n1,true\n1.2E+11,true\n", "row 2 cannot be read (a is \"1.2E+11\""),
            (b"a,b\n1\n", "it has 1 cells, not 2"),
            (b"\xff\xfea\0,\0", "not UTF-8"),
        ] {
            let error = rows(text).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
