//! Renders a report as Markdown.

use schema::exit::printable;

use crate::block::{Block, Table};
use crate::draw::Figure;
use crate::{Part, Report, TITLE};

pub(crate) fn report(report: &Report, part: Part) -> String {
    let mut text = format!("# {TITLE}\n\n{}", blocks(&report.preface, ""));
    for (title, content) in report.chapters(part) {
        text += &format!("## {}\n\n{}", escape(&title), blocks(content, ""));
    }
    format!("{}\n", text.trim_end())
}

/// Renders `blocks`, each followed by a blank line. `prefix` is the path of the report's folder, with a final
/// slash.
pub(crate) fn blocks<'a>(blocks: impl IntoIterator<Item = &'a Block>, prefix: &str) -> String {
    let render = |block: &Block| match block {
        Block::Heading(text) => format!("### {}", escape(text)),
        Block::Paragraph(text) | Block::Note(text) => escape(text),
        Block::Warning(text) => format!("> {}", escape(text)),
        Block::List(items) => {
            items.iter().map(|item| format!("- {}", escape(item))).collect::<Vec<_>>().join("\n")
        }
        Block::Answers(answers) => {
            let items =
                answers.iter().map(|(ask, answer)| format!("- **{}** {}", escape(ask), escape(answer)));
            items.collect::<Vec<_>>().join("\n")
        }
        Block::Table(content) => table(content),
        Block::Figure(Figure { id, title, caption, how, .. }) => {
            let title = escape(title);
            let caption = if caption.is_empty() { String::new() } else { escape(caption) + "\n\n" };
            let file = format!("{prefix}figures/{id}");
            format!("**{title}**\n\n{caption}![{title}]({file}.svg)\n\n{} [CSV]({file}.csv)", escape(how))
        }
    };
    blocks.into_iter().map(|block| render(block) + "\n\n").collect()
}

/// Keeps text from a results folder from becoming HTML, a link, an image or a further block.
fn escape(text: &str) -> String {
    printable(text).replace('\n', " ").replace('<', "&lt;").replace('[', "&#91;").replace(']', "&#93;")
}

fn table(table: &Table) -> String {
    let mut rows = table.rows.clone();
    for &(row, column) in &table.best {
        rows[row][column] = format!("**{}**", rows[row][column]);
    }

    let mut lines = Vec::new();
    if !table.title.is_empty() {
        lines.push(format!("**{}**\n", escape(&table.title)));
    }
    lines.push(line(&table.head));
    lines.push(line(&vec!["---".to_owned(); table.head.len()]));
    lines.extend(rows.iter().map(|row| line(row)));
    lines.join("\n")
}

fn line(cells: &[String]) -> String {
    let escape_cell =
        |cell: &String| cell.split('\n').map(escape).collect::<Vec<_>>().join("<br>").replace('|', "\\|");
    let escaped: Vec<String> = cells.iter().map(escape_cell).collect();
    format!("| {} |", escaped.join(" | "))
}
