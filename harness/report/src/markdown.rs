//! Renders the report as Markdown, and the section that is spliced into a README.

use super::Report;
use super::answer::{Answer, overview};
use super::table::Table;

#[must_use]
pub(super) fn report(report: &Report) -> String {
    let mut text = format!("# {}\n\n{}\n", report.title, report.lead);
    for warning in &report.warnings {
        text += &format!("\n**{warning}**\n");
    }
    if let Some((map, source)) = &report.map {
        text += &format!(
            "\n{}\n`{}`, {}: `{}`. {}; {}.\n",
            map.markdown(),
            source.folder,
            source.started_utc,
            source.command,
            source.program,
            source.machine
        );
    }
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
    text += "\n## Summary\n";
    text += &tables(&report.tables);
    for (name, figures) in report.drawn.sections.iter().filter(|(_, figures)| !figures.is_empty()) {
        text += &format!("\n## {name}\n");
        for source in report.provenance(name) {
            text += &format!(
                "\n`{}`, {}: `{}`. {}; {}.\n",
                source.folder, source.started_utc, source.command, source.program, source.machine
            );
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
    let line = table.head.iter().map(|_| "---".to_owned()).collect();
    [&table.head, &line].into_iter().chain(&table.rows).map(|cells| row(cells)).collect()
}

fn row(cells: &[String]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}
