//! `harness report`: from recorded files to a page, figures and tables. The same files give the same bytes: there is no clock
//! and no order of hashing in it.
//!
//! ```text
//!   load     folders -> Study            the only part that knows files; refuses what cannot be reported
//!   cell     settings of trials          grouped into facets and series
//!   answer                       which store sends least, in sentences and one drawing, pure
//!   figures, tables, keyvalue, safety    Study -> drawings and words, pure
//!   page, markdown, splice               the same as files
//!   compare  two studies -> differences
//!   package  a folder -> what is in it, for other people's programs
//! ```
//!
//! It deliberately does not know how results are recorded: it reads what docs/RESULTS.md says.

mod answer;
pub mod cell;
pub mod compare;
pub mod draw;
pub mod figures;
mod keyvalue;
pub mod load;
mod markdown;
pub mod package;
mod page;
mod publish;
pub mod reference;
pub mod safety;
mod splice;
pub mod study;
pub mod table;
mod tables;

use std::collections::{BTreeMap, BTreeSet};

use answer::Answer;
use figures::Drawn;
pub use publish::{check, publish};
use reference::Reference;
use schema::rows::Source;
use schema::shell;
pub use splice::Document;
use study::{Provenance, Study, Trial};
use table::Table;

/// What every report begins with.
const LEAD: &str = "Made by `harness report` from recorded files alone. Medians are lower medians; intervals are 95 % bootstrap \
intervals. What the figures count is explained in docs/METHODOLOGY.md, the files in docs/RESULTS.md.";

/// A report before it is written.
#[derive(Debug)]
pub struct Report {
    title: String,
    /// What a reader has to know before the numbers.
    warnings: Vec<String>,
    /// What it was made of, and what may explain the numbers.
    lead: String,
    /// By experiment.
    answers: Vec<(String, Answer)>,
    tables: Vec<Table>,
    drawn: Drawn,
    sources: Vec<(String, Vec<Provenance>)>,
}

/// A file of a report: its path inside the report's folder, and its bytes.
pub type File = (String, Vec<u8>);

impl Report {
    /// The report of a study.
    ///
    /// # Errors
    /// If the program's own reference cannot be read.
    pub fn of(study: &Study) -> anyhow::Result<Self> {
        let reference = Reference::load()?;
        let mut sources: Vec<(String, Vec<Provenance>)> = study
            .experiments
            .iter()
            .chain(&study.key_value)
            .map(|experiment| (experiment.name.clone(), experiment.provenance.clone()))
            .collect();
        let elections = study.elections.iter().map(|elections| elections.provenance.clone()).collect();
        sources.push(("elections".into(), elections));
        Ok(Self {
            title: "Gossip versus Raft for federated-learning checkpoints".into(),
            warnings: warnings(study, &sources),
            lead: format!("{LEAD}{}", notes(study, &sources)),
            answers: study.experiments.iter().flat_map(answer::of).collect(),
            tables: tables::tables(study, &reference),
            drawn: figures::draw(study, &reference),
            sources,
        })
    }

    fn provenance(&self, section: &str) -> impl Iterator<Item = &Provenance> {
        self.sources.iter().filter(move |(name, _)| name == section).flat_map(|(_, sources)| sources)
    }

    /// Figures that were left out for want of data, and what each needs.
    #[must_use]
    pub fn missing(&self) -> &[(String, String)] {
        &self.drawn.missing
    }

    #[must_use]
    pub fn files(&self) -> Vec<File> {
        let mut files = vec![
            ("index.html".to_owned(), page::page(self).into_bytes()),
            ("report.md".to_owned(), markdown::report(self).into_bytes()),
        ];
        let answers = self.answers.iter().filter_map(|(_, answer)| answer.figure.as_ref());
        for figure in answers.chain(self.drawn.sections.iter().flat_map(|(_, figures)| figures)) {
            files.push((format!("figures/{}.svg", figure.id), figure.file().into_bytes()));
        }
        files
    }

    #[must_use]
    pub fn answers(&self) -> String {
        format!("{}\n", markdown::answers(&self.answers, false).trim_start_matches('\n'))
    }

    /// The tables of the summary.
    #[must_use]
    pub fn tables(&self) -> &[Table] {
        &self.tables
    }

    /// What each experiment answers, and its stores.
    pub fn findings(&self) -> impl Iterator<Item = (String, &Table)> {
        let words = |name: &str, answer: &Answer| format!("{name}. {}", answer.says.join(" "));
        self.answers.iter().map(move |(name, answer)| (words(name, answer), &answer.stores))
    }

    /// The answers and the tables of the summary.
    #[must_use]
    pub fn section(&self) -> String {
        let warnings: String = self.warnings.iter().map(|warning| format!("\n**{warning}**\n")).collect();
        let section = markdown::answers(&self.answers, false) + &markdown::tables(&self.tables);
        format!("{}{warnings}\n{}\n\n", section.trim_start_matches('\n'), self.lead)
    }
}

/// The value of an option that stores have to share, so that a comparison tells stores apart; none if the trial does not tell.
fn shared_option(trial: &Trial, option: &str) -> Option<String> {
    if option == "payload" {
        return Some(trial.cell.get(option).to_owned()).filter(|value| !value.is_empty());
    }
    // As `harness run` takes it, with its default.
    let mut words = shell::words(trial.figures.get("repeat")?)?.into_iter();
    let given = words.find(|word| word.strip_prefix("--") == Some(option)).and_then(|_| words.next());
    // Results from before the option existed were measured without compression.
    given.or_else(|| (option == "compression").then(|| "off".to_owned()))
}

/// Says so if there is no value of an option that all stores of these trials were measured with.
fn unlike<'a>(name: &str, trials: impl IntoIterator<Item = &'a Trial>, option: &str) -> Option<String> {
    let mut values: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for trial in trials {
        let backend = trial.cell.get("backend");
        let replicates = replication::described(backend).is_some_and(|backend| backend.elects);
        if let Some(value) = shared_option(trial, option).filter(|_| replicates) {
            values.entry(backend).or_default().insert(value);
        }
    }
    let mut of_each = values.values();
    let first = of_each.next()?;
    let common = of_each.fold(first.clone(), |common, other| &common & other);
    let each = values.iter().map(|(backend, values)| {
        let values: Vec<&str> = values.iter().map(String::as_str).collect();
        format!("{backend} {}", values.join(" and "))
    });
    common.is_empty().then(|| {
        let each: Vec<String> = each.collect();
        format!(
            "{name}: this does not compare like with like ({}): measure all stores with the same --{option}.",
            each.join(", ")
        )
    })
}

fn notes(study: &Study, sources: &[(String, Vec<Provenance>)]) -> String {
    let mut notes = String::new();
    let all = || sources.iter().flat_map(|(_, sources)| sources);
    let programs: BTreeSet<&str> = all().map(|source| source.program.as_str()).collect();
    let machines: BTreeSet<&str> = all().map(|source| source.machine.as_str()).collect();
    if programs.len() > 1 || machines.len() > 1 {
        notes += &format!(
            " These folders are of {} programs and {} machines: compare figures of different folders with care.",
            programs.len(),
            machines.len()
        );
    }
    let trials = study.experiments.iter().flat_map(|experiment| &experiment.trials);
    let compression: BTreeSet<String> =
        trials.filter_map(|trial| shared_option(trial, "compression")).collect();
    if !compression.is_empty() {
        notes += &format!(" Compression: {}.", Vec::from_iter(compression).join(" and "));
    }
    for experiment in study.experiments.iter().chain(&study.key_value) {
        let failed = experiment.trials.iter().filter(|trial| !trial.completed()).count();
        if failed > 0 {
            let of = experiment.trials.len();
            notes += &format!(" {}: {failed} of {of} trials did not complete.", experiment.name);
        }
    }
    notes
}

fn warnings(study: &Study, sources: &[(String, Vec<Provenance>)]) -> Vec<String> {
    let mut warnings = Vec::new();
    for option in ["payload", "window", "compression"] {
        let of_each = study.experiments.iter();
        let mut unlike_ones: Vec<String> =
            of_each.filter_map(|experiment| unlike(&experiment.name, &experiment.trials, option)).collect();
        if unlike_ones.is_empty() {
            let all = study.experiments.iter().flat_map(|experiment| &experiment.trials);
            unlike_ones.extend(unlike("Together", all, option));
        }
        warnings.extend(unlike_ones);
    }
    let left_out = study.left_out.iter().map(|(folder, wrong)| format!("Left out: {folder} {wrong}."));
    warnings.extend(left_out);
    let all = || sources.iter().flat_map(|(_, sources)| sources);
    if all().any(|source| source.debug_build) {
        warnings.push("Some of these data are of a debug build: their times mean little.".into());
    }
    for experiment in study.experiments.iter().chain(&study.key_value) {
        let inexact = experiment
            .trials
            .iter()
            .filter(|trial| trial.captures.iter().any(|row| row.source == Source::Capture && !row.exact));
        let inexact = inexact.count();
        if inexact > 0 {
            warnings.push(format!(
                "{}: packets were counted with offloads on in {inexact} trials; those counts lack headers.",
                experiment.name
            ));
        }
        let invalid = experiment
            .trials
            .iter()
            .filter(|trial| !trial.valid && trial.captures.iter().any(|row| row.source == Source::Capture));
        let invalid = invalid.count();
        if invalid > 0 {
            warnings.push(format!(
                "{}: the packet counts of {invalid} trials are not valid and are left out.",
                experiment.name
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::study::Cell;

    #[test]
    fn stores_without_a_payload_or_a_window_in_common_are_not_compared_silently() {
        let trial = |backend: &str, payload: &str| {
            let settings = [("backend", backend), ("payload", payload)];
            let cell = Cell(settings.map(|(name, value)| (name.into(), value.into())).into());
            Trial { cell, ..Trial::default() }
        };
        let mixed = [trial("raft", "inline"), trial("gossip", "digest"), trial("none", "inline")];
        let said = unlike("own", &mixed, "payload").unwrap();
        assert!(said.contains("(gossip digest, raft inline)"), "{said}");
        let alike = [trial("raft", "inline"), trial("raft", "digest"), trial("gossip", "digest")];
        assert_eq!(unlike("own", &alike, "payload"), None);
        let within = |backend: &str, window: &str| {
            let repeat = format!("harness run --backend {backend} --window {window} --payload digest");
            Trial { figures: [("repeat".into(), repeat)].into(), ..trial(backend, "digest") }
        };
        let said = unlike("own", &[within("raft", "1-2s"), within("gossip", "2-4s")], "window").unwrap();
        assert!(
            said.contains("(gossip 2-4s, raft 1-2s): measure all stores with the same --window."),
            "{said}"
        );
    }
}
