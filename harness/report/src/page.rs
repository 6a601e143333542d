//! Renders the report as a self-contained HTML page, with embedded styles, fonts and figures.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{DOCTYPE, Html, html};
use schema::exit::printable;

use crate::block::{Block, Table};
use crate::draw::Figure;
use crate::{Part, Report, TITLE};

/// Font for figures and body text. Its licence is in fonts/OFL.txt.
const REGULAR: &[u8] = include_bytes!("fonts/Inter-Regular.otf");
/// Font for headings.
const SEMI_BOLD: &[u8] = include_bytes!("fonts/Inter-SemiBold.otf");

#[must_use]
pub(super) fn page(report: &Report, part: Part) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (TITLE) }
                style {
                    (Html::from_already_escaped(fonts()))
                    (Html::from_already_escaped_const(include_str!("figure.css")))
                    (Html::from_already_escaped_const(include_str!("page.css")))
                }
            }
            body {
                h1 { (TITLE) }
                (blocks(&report.preface))
                nav { ul {
                    @for (index, (title, _)) in report.chapters(part).enumerate() {
                        li { a href={ "#chapter-" (index) } { (title) } }
                    }
                    @match part {
                        Part::Main => li { a href="details.html" { "All tables and figures" } },
                        Part::Details => li { a href="index.html" { "Main results" } },
                    }
                    li { a href="summary.csv" { "All numbers (CSV)" } }
                } }
                @for (index, (title, content)) in report.chapters(part).enumerate() {
                    h2 id={ "chapter-" (index) } { (title) }
                    (blocks(content))
                }
                script { (Html::from_already_escaped_const(include_str!("page.js"))) }
            }
        }
    };
    printable(&page.into_string())
}

fn fonts() -> String {
    let face = |bytes: &[u8], weight: u32| {
        format!(
            "@font-face{{font-family:Inter;font-weight:{weight};src:url(data:font/otf;base64,{})}}\n",
            STANDARD.encode(bytes)
        )
    };
    face(REGULAR, 400) + &face(SEMI_BOLD, 600)
}

fn blocks<'a>(blocks: impl IntoIterator<Item = &'a Block>) -> Html {
    html! {
        @for block in blocks {
            @match block {
                Block::Heading(text) => h3 { (text) },
                Block::Paragraph(text) => p { (with_code(text)) },
                Block::Note(text) => p class="note" { (with_code(text)) },
                Block::Warning(text) => p class="warn" { (with_code(text)) },
                Block::List(items) => ul class="note" { @for item in items { li { (with_code(item)) } } },
                Block::Answers(answers) => ul { @for (ask, answer) in answers { li { b { (ask) } " " (answer) } } },
                Block::Table(content) => (table(content)),
                Block::Figure(content) => (figure(content)),
            }
        }
    }
}

/// Renders `text`, in which backticks enclose code.
fn with_code(text: &str) -> Html {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

fn table(table: &Table) -> Html {
    html! {
        @if !table.title.is_empty() { h4 { (table.title) } }
        div class="scroll" { table {
            thead { tr { @for name in &table.head { th scope="col" { (name.replace(" %", "\u{a0}%")) } } } }
            tbody { @for (row, cells) in table.rows.iter().enumerate() { tr {
                @for (column, words) in cells.iter().enumerate() {
                    td class=[table.best.contains(&(row, column)).then_some("best")] { (words) }
                }
            } } }
        } }
    }
}

fn figure(drawn: &Figure) -> Html {
    html! {
        section id=(drawn.id) {
            h4 { (drawn.title) }
            @if !drawn.caption.is_empty() { p { (drawn.caption) } }
            figure {
                div class="scroll" { (drawn.inline()) }
                figcaption {
                    p { (drawn.how) " " a href={ "figures/" (drawn.id) ".csv" } { "CSV" } ", " a href={ "figures/" (drawn.id) ".svg" } { "SVG" } }
                    button type="button" class="save" { "Save as PNG" }
                }
            }
        }
    }
}
