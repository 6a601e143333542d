//! Formats tables to fit the terminal width.

use std::io::stdout;

use comfy_table::{ColumnConstraint, ContentArrangement, Table, Width, presets};
use report::Block;
use rustix::termios::tcgetwinsize;

/// Spaces around the content of a column.
const PADDING: u16 = 2;
const NO_BREAK: char = '\u{a0}';
const UNITS: [&str; 7] = ["%", "s", "ms", "B", "kB", "MB", "GB"];

/// Returns the terminal width, or `None` if standard output is not a terminal.
pub(super) fn width() -> Option<u16> {
    tcgetwinsize(stdout()).map(|size| size.ws_col).ok().filter(|width| *width > 0)
}

/// Renders `table`, wrapping between words at `width`. Without a width, each row is one line.
pub(super) fn fit(mut table: Table, width: Option<u16>) -> String {
    if let Some(width) = width {
        let widest = |column| {
            let cells = table.column_cells_with_header_iter(column).flatten();
            let widths = cells.map(|cell| {
                let content = cell.content();
                content.split_ascii_whitespace().map(|word| word.chars().count()).max().unwrap_or(0)
            });
            widths.max().unwrap_or(0) as u16
        };
        let least = |column| ColumnConstraint::LowerBoundary(Width::Fixed(widest(column) + PADDING));
        let least: Vec<_> = (0..table.column_iter().count()).map(least).collect();
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width).set_constraints(least);
    }
    table.trim_fmt()
}

/// Wraps `words` at `width`, with the same indentation as a table.
pub(super) fn paragraph(words: &str, width: Option<u16>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).add_row([bind_units(words)]);
    fit(table, width).replace(NO_BREAK, " ")
}

/// Renders the rows of a report's table. An asterisk marks the best cells.
pub(super) fn table(source: &report::Table, width: Option<u16>) -> String {
    let mut rows = source.rows.clone();
    for &(row, column) in &source.best {
        rows[row][column].insert(0, '*');
    }

    let rows = rows.iter().map(|row| row.iter().map(|cell| bind_units(cell)));
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(&source.head).add_rows(rows.map(Vec::from_iter));
    fit(table, width).replace(NO_BREAK, " ")
}

/// Keeps each unit in `text` on the line of its number.
fn bind_units(text: &str) -> String {
    let mut bound = String::new();
    for (index, word) in text.split(' ').enumerate() {
        let start = word.split(['\n', '–', ',', '.']).next().unwrap_or_default();
        if index > 0 {
            bound.push(if UNITS.contains(&start) { NO_BREAK } else { ' ' });
        }
        bound.push_str(word);
    }
    bound
}

/// Renders the text and the tables of a report, each followed by a blank line.
pub(super) fn blocks(blocks: &[Block], width: Option<u16>) -> String {
    let mut parts = Vec::new();
    for block in blocks {
        match block {
            Block::Heading(text) | Block::Paragraph(text) | Block::Note(text) | Block::Warning(text) => {
                parts.push(paragraph(text, width))
            }
            Block::List(items) => parts.push(paragraph(&items.join("\n"), width)),
            Block::Answers(answers) => {
                parts
                    .extend(answers.iter().map(|(ask, answer)| paragraph(&format!("{ask} {answer}"), width)));
            }
            Block::Table(source) => {
                parts.extend((!source.title.is_empty()).then(|| paragraph(&source.title, width)));
                parts.push(table(source, width));
            }
            Block::Figure(_) => {}
        }
    }
    parts.into_iter().map(|part| part + "\n\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_stays_with_its_number() {
        let cells = ["a store with a long name", "10.02 s\n9.98–10.31 s", "12 % or a little more"];
        let rows = vec![cells.map(String::from).into()];
        let source = report::Table { head: vec![String::new(); 3], rows, ..report::Table::default() };

        let text = table(&source, Some(32));

        assert!(["10.02 s", "9.98–10.31 s", "12 %"].iter().all(|quantity| text.contains(quantity)), "{text}");
    }

    #[test]
    fn an_interval_with_two_units_stays_on_one_line() {
        let text = paragraph("between 986 ms–1.24 s.", Some(18));
        assert!(text.contains("986 ms–1.24 s."), "{text}");
    }

    #[test]
    fn no_word_is_broken_and_no_line_is_too_long() {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header(["name", "for", "two aggregators"]);
        let about =
            "a sentence that is far too long to fit on a single line of the narrow terminal used here";
        table.add_row(["replication_bytes_per_round", about, "acknowledged"]);
        let text = fit(table.clone(), Some(60));
        assert!(text.lines().all(|line| line.chars().count() <= 60 && line.trim_end() == line), "{text}");
        for word in about.split(' ').chain(["replication_bytes_per_round", "aggregators", "acknowledged"]) {
            assert!(text.split_whitespace().any(|shown| shown == word), "{word} in {text}");
        }
        assert_eq!(fit(table, None).lines().count(), 2);
    }
}
