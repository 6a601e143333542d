//! Renders the report as a self-contained HTML page, with embedded styles, fonts and figures.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::Report;
use super::answer::{Answer, overview};
use super::draw::Figure;
use super::map::Part;
use super::study::Provenance;
use super::table::Table;

/// Font for figures and body text. Its licence is in fonts/OFL.txt.
const REGULAR: &[u8] = include_bytes!("fonts/Inter-Regular.otf");
/// Font for headings.
const SEMI_BOLD: &[u8] = include_bytes!("fonts/Inter-SemiBold.otf");

#[must_use]
pub(super) fn page(report: &Report) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (report.title) }
                style { (PreEscaped(fonts())) (PreEscaped(include_str!("figure.css"))) (PreEscaped(include_str!("page.css"))) }
            }
            body {
                header {
                    h1 { (report.title) }
                    @for warning in &report.warnings { p class="warn" { (warning) } }
                }
                @for map in &report.maps { (parts(&map.answer)) }
                @if let Some(table) = overview(&report.answers) { (summary(&table)) }
                @for (name, answer) in &report.answers { (answered(name, answer, report.answers.len() > 1)) }
                p class="soft" { (report.lead) }
                (contents(report))
                @for map in &report.maps { (parts(&map.details)) (provenance(&map.source)) }
                @if !report.tables.is_empty() {
                    h2 id="summary" { "Summary" }
                    @for table in &report.tables { (summary(table)) }
                }
                @for (name, figures) in report.drawn.sections.iter().filter(|(_, figures)| !figures.is_empty()) {
                    h2 id={ "section-" (name) } { (name) }
                    @for source in report.provenance(name) { (provenance(source)) }
                    @for drawn in figures { (figure(drawn)) }
                }
                (missing(report))
                script { (PreEscaped(include_str!("page.js"))) }
            }
        }
    };
    page.into_string()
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

fn parts(parts: &[Part]) -> Markup {
    html! {
        @for part in parts {
            @match part {
                Part::Heading(words) => h2 { (words) },
                Part::Sentences(sentences) => @for sentence in sentences { p class="answer" { (sentence) } },
                Part::Figure(drawn) => (figure(drawn)),
                Part::Table(table) => (summary(table)),
            }
        }
    }
}

/// Renders the findings of one experiment, which go at the top of the page.
fn answered(name: &str, answer: &Answer, one_of_several: bool) -> Markup {
    html! {
        @if one_of_several { h3 { (name) } }
        @for caption in &answer.caption { p class="answer" { (caption) } }
        (rows(&answer.stores))
        @if let Some(drawn) = &answer.figure { (figure(drawn)) }
    }
}

fn contents(report: &Report) -> Markup {
    let figures = report.drawn.sections.iter().flat_map(|(_, figures)| figures);
    html! {
        nav { ul {
            @if !report.tables.is_empty() { li { a href="#summary" { "Summary" } } }
            @for (name, _) in &report.pages { li { a href={ (name) "/index.html" } { "Experiment: " (name) } } }
            @for drawn in figures { li { a href={ "#" (drawn.id) } { (drawn.title) } } }
            @if !report.drawn.missing.is_empty() { li { a href="#missing" { "Figures without data" } } }
        } }
    }
}

fn summary(table: &Table) -> Markup {
    html! {
        h3 { (table.title) }
        (rows(table))
        p class="note" { (table.note) }
    }
}

fn rows(table: &Table) -> Markup {
    html! {
        div class="scroll" { table {
            thead { tr { @for name in &table.head { th scope="col" { (name) } } } }
            tbody { @for (row, cells) in table.rows.iter().enumerate() { tr {
                @for (column, words) in cells.iter().enumerate() {
                    td class=[table.best.contains(&(row, column)).then_some("best")] { (words) }
                }
            } } }
        } }
    }
}

fn provenance(source: &Provenance) -> Markup {
    html! {
        dl {
            dt { "folder" } dd { code { (source.folder) } }
            dt { "command" } dd { code { (source.command) } }
            dt { "started" } dd { (source.started_utc) }
            dt { "program" } dd { (source.program) }
            dt { "machine" } dd { (source.machine) }
            @if !source.setting.is_empty() { dt { "setting" } dd { (source.setting) } }
        }
    }
}

fn figure(drawn: &Figure) -> Markup {
    html! {
        section id=(drawn.id) {
            h3 { (drawn.title) }
            @if !drawn.caption.is_empty() { p { (drawn.caption) } }
            figure {
                div class="scroll" { (drawn.inline()) }
                figcaption {
                    p { (drawn.how) }
                    p { "Data: " code { (drawn.command) } }
                    button type="button" class="save" { "Save as PNG" }
                }
            }
        }
    }
}

fn missing(report: &Report) -> Markup {
    html! {
        @if !report.drawn.missing.is_empty() {
            h2 id="missing" { "Figures without data" }
            ul class="soft" {
                @for (name, needs) in &report.drawn.missing { li { (name) ": " (needs) } }
            }
        }
    }
}
