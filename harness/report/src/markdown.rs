//! Renders the report as Markdown, and the section that is spliced into a README.

use super::Report;
use super::answer::{Answer, overview};
use super::map::Part;
use super::study::Provenance;
use super::table::Table;

#[must_use]
pub(super) fn report(report: &Report) -> String {
    let mut text = format!("# {}\n", report.title);
    for warning in &report.warnings {
        text += &format!("\n**{warning}**\n");
    }
    text.extend(report.maps.iter().map(|map| parts(&map.answer, "")));
    text += &format!("\n{}\n", report.lead);
    if !report.pages.is_empty() {
        let links: Vec<String> =
            report.pages.iter().map(|(name, _)| format!("[{name}]({name}/report.md)")).collect();
        text += &format!("\nExperiments: {}.\n", links.join(", "));
    }
    if !report.answers.is_empty() {
        text += "\n## Answer\n";
        text += &tables(&overview(&report.answers).into_iter().collect::<Vec<_>>());
        text += &answers(&report.answers, true);
    }
    text.extend(report.maps.iter().map(|map| parts(&map.details, "") + &provenance(&map.source)));
    if report.maps.is_empty() {
        text += "\n## Summary\n";
        text += &tables(&report.tables);
    }
    for (name, figures) in report.drawn.sections.iter().filter(|(_, figures)| !figures.is_empty()) {
        text += &format!("\n## {name}\n");
        for source in report.provenance(name) {
            text += &provenance(source);
            if !source.setting.is_empty() {
                text += &format!("Setting: {}.\n", source.setting);
            }
        }
        for figure in figures {
            text += &format!(
                "\n### {}\n\n{}\n\n![{}](figures/{}.svg)\n\n{}\n",
                figure.title, figure.caption, figure.title, figure.id, figure.how
            );
        }
    }
    if !report.drawn.missing.is_empty() {
        text += "\n## Figures without data\n\n";
        for (name, needs) in &report.drawn.missing {
            text += &format!("- {name}: {needs}\n");
        }
    }
    text
}

fn provenance(source: &Provenance) -> String {
    let Provenance { folder, started_utc, command, program, machine, .. } = source;
    format!("\n`{folder}`, {started_utc}: `{command}`. {program}; {machine}.\n")
}

/// Renders parts of the front page. `prefix` is the path of the report's folder, with a final slash.
#[must_use]
pub(super) fn parts(parts: &[Part], prefix: &str) -> String {
    let render = |part: &Part| match part {
        Part::Heading(words) => format!("\n## {words}\n"),
        Part::Sentences(sentences) => format!("\n{}\n", sentences.join("\n")),
        Part::Figure(figure) => {
            format!("\n![{}]({prefix}figures/{}.svg)\n\n{}\n", figure.title, figure.id, figure.how)
        }
        Part::Table(table) => tables(std::slice::from_ref(table)),
    };
    parts.iter().map(render).collect()
}

/// Renders each experiment's findings. `with_figures` adds links to the files in `figures/`.
#[must_use]
pub(super) fn answers(answers: &[(String, Answer)], with_figures: bool) -> String {
    let mut text = String::new();
    for (name, Answer { caption, stores, figure, .. }) in answers {
        text += &format!("\n**{name}.** {}\n\n{}", caption.join(" "), rows(stores));
        if let Some(figure) = figure.as_ref().filter(|_| with_figures) {
            text += &format!("\n![{}](figures/{}.svg)\n\n{}\n", figure.title, figure.id, figure.how);
        }
    }
    text
}

#[must_use]
pub(super) fn tables(tables: &[Table]) -> String {
    let mut text = String::new();
    for table in tables {
        text += &format!("\n**{}**\n\n{}\n{}\n", table.title, rows(table), table.note);
    }
    text
}

fn rows(table: &Table) -> String {
    let line = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
    let escaped = |words: &String| words.replace('|', "\\|").replace('\n', "<br>");
    let cell = |row, (column, words)| match table.best.contains(&(row, column)) {
        true => format!("**{}**", escaped(words)),
        false => escaped(words),
    };
    let head = [table.head.iter().map(escaped).collect(), vec!["---".to_owned(); table.head.len()]];
    let rows = table.rows.iter().enumerate();
    let rows = rows.map(|(row, cells)| cells.iter().enumerate().map(|at| cell(row, at)).collect());
    head.into_iter().chain(rows).map(line).collect()
}
