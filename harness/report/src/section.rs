//! Arranges what a report says about one experiment, or about the elections.

use std::collections::BTreeSet;

use schema::experiment::{Definition, Metric, TrialOutcome, show_value};
use schema::rows::Source;

use crate::block::Block;
use crate::comparison::{Cell, Comparison, Sweep};
use crate::draw::Figure;
use crate::metric::{PERFORMANCE, RESOURCES, capitalized, describe};
use crate::ranking::{MIN_SEEDS, Ranking};
use crate::reference::Reference;
use crate::scan::Scan;
use crate::study::{Elections, Experiment, Provenance, Trial};
use crate::{differences, figures, headline, tables, validation, verdict};

/// Unless the experiment chooses, its overview shows the first two of these that each point measured, and the accuracy.
const OVERVIEW_METRICS: [Metric; 5] =
    [Metric::TimeAdded, Metric::BytesPerRound, Metric::Put, Metric::Requests, Metric::LatencyP99];
/// The reason for a failure can list the state of every node. trials.csv has all of it.
const MAX_REASON_CHARS: usize = 240;
/// Stores count as unlike if the median detection time of one is this many times that of another.
const MAX_DETECTION_RATIO: f64 = 1.25;
const INTERVALS: &str =
    "Below each value is its 95 % confidence interval, or the range for a median of fewer than six samples.";

#[derive(Debug, Default)]
pub(crate) struct Section {
    pub(crate) title: String,
    pub(crate) background: Vec<Block>,
    /// The main results, which a README shows too.
    pub(crate) summary: Vec<Block>,
    pub(crate) discussion: Vec<Block>,
    pub(crate) details: Vec<Block>,
    /// The results folders, and how they were measured.
    pub(crate) sources: Vec<Block>,
}

impl Section {
    pub(crate) fn of_experiment(experiment: &Experiment, reference: &Reference) -> Self {
        let sweeps = Sweep::all(experiment);
        let mut summary = source_warnings(&experiment.provenance);
        let mut details = Vec::new();
        let verdict = validation::verdict(&sweeps).map(|verdict| vec![verdict]);
        let headline = headline::blocks(experiment, &sweeps).or(verdict);
        let headline =
            headline.map(|blocks| blocks.into_iter().chain(differences::summary(&sweeps)).collect());
        match headline.or_else(|| pictures(experiment, &sweeps, reference)) {
            Some(headline) => {
                summary.extend(unconfirmed(&sweeps));
                summary.extend(headline);
                details.extend(overview(experiment));
            }
            None => {
                summary.extend(overview(experiment));
                summary.extend(
                    sweeps.iter().filter_map(|it| figures::accuracy(experiment, it)).map(Block::Figure),
                );
            }
        }

        details.extend(stores(&experiment.definition));
        let measured = tables::measured(&[&PERFORMANCE[..], &RESOURCES].concat(), &sweeps);
        details.push(Block::Note(format!("{} {INTERVALS}", legend(&measured))));
        for sweep in &sweeps {
            details.extend(setting(experiment, sweep, reference));
        }
        details.retain(|block| !summary.iter().any(|shown| shown.is_same_figure(block)));
        details.extend(tables::safety(experiment, &sweeps));

        let definition = &experiment.definition;
        let paragraphs = |texts: &[String]| texts.iter().cloned().map(Block::Paragraph).collect();
        Self {
            title: definition.title.as_ref().unwrap_or(&definition.name).clone(),
            background: paragraphs(&definition.background),
            summary,
            discussion: paragraphs(&definition.discussion),
            details,
            sources: experiment.provenance.iter().map(source).collect(),
        }
    }

    pub(crate) fn of_elections(folders: &[Elections]) -> Option<Self> {
        let figure = figures::elections(folders)?;
        let sources: Vec<Provenance> = folders.iter().map(|folder| folder.provenance.clone()).collect();

        let mut summary = source_warnings(&sources);
        summary.extend(tables::elections(folders));
        let sources = sources.iter().map(source).collect();
        let details = vec![Block::Figure(figure)];
        Some(Self { title: "Elections".into(), summary, details, sources, ..Self::default() })
    }
}

/// Shows an experiment with several points as curves and, unless it is a single scan, as a map of each main metric.
fn pictures(experiment: &Experiment, sweeps: &[Sweep], reference: &Reference) -> Option<Vec<Block>> {
    let definition = &experiment.definition;
    let metrics = main_metrics(definition, sweeps);
    if metrics.is_empty() || sweeps.iter().map(|sweep| sweep.comparisons.len()).sum::<usize>() < 2 {
        return None;
    }

    if let Some(charts) = paper_charts(experiment, sweeps, reference) {
        return Some(
            introduction(definition, sweeps)
                .into_iter()
                .chain(trial_warnings(experiment))
                .chain(charts)
                .collect(),
        );
    }

    let curves = sweeps.iter().flat_map(|sweep| {
        let figures = figures::curves(experiment, sweep, &Scan::numeric(sweep), &metrics);
        figures.into_iter().map(|figure| under_its_job(figure, sweep))
    });
    let curves = Vec::from_iter(curves);
    if sweeps.len() == 1 && !curves.is_empty() {
        return Some(overview(experiment).into_iter().chain(curves).collect());
    }

    let mut blocks = introduction(definition, sweeps);
    blocks.extend(trial_warnings(experiment));
    blocks.extend(metrics.into_iter().map(|metric| Block::Figure(figures::map(definition, sweeps, metric))));
    blocks.extend(definition.rank.then(|| Block::Note(verdict::rule())));
    blocks.extend(unconfirmed(sweeps));
    blocks.extend(curves);
    blocks.extend(winners(definition, sweeps));
    Some(blocks)
}

/// Returns the paper's own kind of chart for every setting, if the experiment is about one of its quantities and such a
/// chart hides no failure.
fn paper_charts(experiment: &Experiment, sweeps: &[Sweep], reference: &Reference) -> Option<Vec<Block>> {
    let [metric] = experiment.definition.show[..] else { return None };
    let chart = |sweep: &Sweep| {
        let figure = figures::as_in_paper(experiment, sweep, metric, reference)?;
        sweep.cells().all(Cell::is_flawless).then(|| under_its_job(figure, sweep))
    };
    sweeps.iter().map(chart).collect()
}

/// A setting may change the job that the experiment has described.
fn under_its_job(figure: Figure, sweep: &Sweep) -> Block {
    Block::Figure(Figure { caption: sweep.setting.about.clone(), ..figure })
}

fn introduction(definition: &Definition, sweeps: &[Sweep]) -> Vec<Block> {
    let caveats = definition.caveats.iter().cloned().map(Block::Warning);
    description(definition).into_iter().chain(differences::summary(sweeps)).chain(caveats).collect()
}

/// Says where the winner changes in each sweep, if the stores are ranked.
fn winners(definition: &Definition, sweeps: &[Sweep]) -> Vec<Block> {
    let mut paragraphs = Vec::new();
    for sweep in sweeps.iter().filter(|_| definition.rank) {
        for scan in Scan::all(sweep) {
            let name = &sweep.setting.name;
            let is_clear = sweeps.len() == 1 || name.eq_ignore_ascii_case(&scan.along);
            let setting = if is_clear { String::new() } else { format!("{name}. ") };
            paragraphs.extend(verdict::winners(&scan).map(|text| Block::Paragraph(setting + &text)));
        }
    }
    paragraphs
}

fn main_metrics(definition: &Definition, sweeps: &[Sweep]) -> Vec<Metric> {
    let chosen = tables::measured(&definition.show, sweeps);
    if chosen.is_empty() { default_metrics(sweeps) } else { chosen }
}

/// Returns the table of all stores at all points, with what a reader must know about it.
pub(crate) fn overview(experiment: &Experiment) -> Vec<Block> {
    let definition = &experiment.definition;
    let sweeps = Sweep::all(experiment);
    let metrics = main_metrics(definition, &sweeps);

    let mut blocks = introduction(definition, &sweeps);
    if experiment.definition.rank {
        blocks.extend(unequal_detection(&sweeps));
    }
    blocks.extend(trial_warnings(experiment));

    let validation = validation::tables(&sweeps);
    if !validation.is_empty() {
        blocks.extend(validation);
    } else if let [sweep] = &sweeps[..]
        && let [only] = &sweep.comparisons[..]
        && experiment.definition.rank
        && !only.is_unconfirmed
    {
        blocks.extend(standings(only, &metrics));
        blocks.extend(
            figures::stores(definition, &[sweep])
                .filter(|_| definition.headline.is_none())
                .map(Block::Figure),
        );
    } else if let [sweep] = &sweeps[..]
        && !sweep.setting.scans.is_empty()
        && definition.rank
    {
        let measured = sweep.comparisons.iter().filter(|it| !it.cells.is_empty());
        blocks.extend(measured.flat_map(|it| tables::ranked(it, &metrics)).map(Block::Table));
        let failures = Vec::from_iter(sweep.cells().filter_map(first_failure));
        blocks.extend((!failures.is_empty()).then_some(Block::List(failures)));
        blocks.extend(winners(definition, &sweeps));
        if sweep.cells().all(|cell| cell.trials.len() < MIN_SEEDS) {
            blocks.push(Block::Paragraph(too_few_seeds()));
        }
        blocks.extend([Block::Note(verdict::rule()), Block::Note(ranked_legend(&metrics))]);
        blocks.extend(unconfirmed(&sweeps));
    } else if !sweeps.is_empty() {
        let table = tables::overview(experiment, &sweeps, &metrics);
        let mut note = legend(&metrics) + " Lost: acknowledged checkpoints, in all trials.";
        if !table.best.is_empty() {
            note += &format!(" No store beats the marked ones. {}", verdict::rule());
        }
        let is_simulated =
            sweeps.iter().flat_map(|it| &it.comparisons).any(|it| it.simulated_link().is_some());
        if is_simulated && experiment.confirmed_links.is_none() {
            note += " To mark where the simulator is unreliable, report these results together with those of \
                     the experiment `validation`.";
        }
        blocks.extend([Block::Table(table), Block::Note(note)]);
        blocks.extend(winners(definition, &sweeps));
        blocks.extend(unconfirmed(&sweeps));
    }
    blocks
}

/// Ranks the stores of an experiment with a single point.
fn standings(comparison: &Comparison, metrics: &[Metric]) -> Vec<Block> {
    let mut blocks = Vec::from_iter(tables::ranked(comparison, metrics).into_iter().map(Block::Table));

    let ranking = Ranking::of(&comparison.cells);
    let mut remarks = verdict::hidden_reasons(&ranking);
    if comparison.cells.iter().flat_map(|cell| &cell.trials).all(|trial| !trial.has_faults()) {
        remarks.push("No fault struck, so these results say nothing about failures.".into());
    }
    for cell in comparison.cells.iter().filter(|cell| cell.value(Metric::ConfiguredWait) > Some(0.0)) {
        let wait = cell.show(Metric::ConfiguredWait);
        remarks.push(format!("The recovery of {} includes a configured wait of {wait}.", cell.store));
    }
    if comparison.cells.iter().all(|cell| cell.trials.len() < MIN_SEEDS) {
        remarks.push(too_few_seeds());
    }
    remarks.extend(comparison.cells.iter().filter_map(first_failure));
    blocks.extend((!remarks.is_empty()).then_some(Block::List(remarks)));

    if comparison.cells.len() > 1 {
        blocks.push(Block::Paragraph(verdict::conclusion(&ranking)));
        blocks.push(Block::Note([vec![verdict::rule()], verdict::reasons(&ranking)].concat().join(" ")));
    }
    blocks.push(Block::Note(ranked_legend(metrics)));
    blocks
}

fn too_few_seeds() -> String {
    format!("Time and traffic decide no rank with fewer than {MIN_SEEDS} repetitions.")
}

fn ranked_legend(metrics: &[Metric]) -> String {
    format!("May fail: the nodes whose loss at once the store survives by design. {}", legend(metrics))
}

/// Names the points at which the stores did not detect failures equally fast.
fn unequal_detection(sweeps: &[Sweep]) -> Option<Block> {
    let spread = |comparison: &Comparison| {
        let times = comparison.cells.iter().filter_map(|cell| Some((cell, cell.value(Metric::Detection)?)));
        let (fastest, least_ns) = times.clone().min_by(|(_, a), (_, b)| a.total_cmp(b))?;
        let (slowest, most_ns) = times.max_by(|(_, a), (_, b)| a.total_cmp(b))?;
        let shown =
            [fastest, slowest].map(|cell| format!("{} for {}", cell.show(Metric::Detection), cell.store));
        (most_ns > MAX_DETECTION_RATIO * least_ns).then(|| shown.join(" against "))
    };

    let mut points = Vec::new();
    for sweep in sweeps {
        for comparison in &sweep.comparisons {
            let label = sweep.setting.label(&comparison.point);
            let is_only = sweeps.len() == 1 && sweep.comparisons.len() == 1;
            points.extend(spread(comparison).map(|it| if is_only { it } else { format!("{it} ({label})") }));
        }
    }
    (!points.is_empty())
        .then(|| Block::Warning(format!("Measured detection times differ: {}.", points.join("; "))))
}

/// Explains the marks of the unconfirmed points in `sweeps`, if there are any.
fn unconfirmed(sweeps: &[Sweep]) -> Option<Block> {
    let marked = sweeps.iter().flat_map(|sweep| &sweep.comparisons).filter(|it| it.is_unconfirmed);
    let kinds: BTreeSet<&str> = marked.filter_map(|it| Some(it.simulated_link()?.name())).collect();
    if kinds.is_empty() {
        return None;
    }

    Some(Block::Warning(format!(
        "† No conclusion: on these kinds of link the simulator misses real processes, or was not compared with \
         them: {}.",
        Vec::from_iter(kinds).join(", ")
    )))
}

/// Points with different workloads have no metric in common, so each contributes its own.
fn default_metrics(sweeps: &[Sweep]) -> Vec<Metric> {
    let mut chosen = Vec::new();
    for comparison in sweeps.iter().flat_map(|sweep| &sweep.comparisons) {
        let measured = OVERVIEW_METRICS.into_iter().filter(|metric| comparison.has(*metric));
        chosen.extend(measured.take(2));
    }
    let accuracy = tables::measured(&[Metric::Accuracy], sweeps);
    OVERVIEW_METRICS.into_iter().filter(|metric| chosen.contains(metric)).chain(accuracy).collect()
}

fn description(definition: &Definition) -> Option<Block> {
    let mut text = definition.about.clone();
    for (option, value) in &definition.overrides {
        text += &format!(" Changed: `--{option} {}`.", show_value(value));
    }
    (!text.is_empty()).then(|| Block::Paragraph(text.trim().into()))
}

fn legend(metrics: &[Metric]) -> String {
    let mut text = String::new();
    for description in metrics.iter().copied().map(describe) {
        text += &format!("{}: {}. ", capitalized(description.name), description.meaning);
    }
    text + "Durations are medians of the finished trials, and other values are means."
}

fn stores(definition: &Definition) -> Option<Block> {
    let described = definition.stores.iter().filter(|store| !store.about.is_empty());
    let items: Vec<String> = described.map(|store| format!("{}: {}", store.name, store.about)).collect();
    (!items.is_empty()).then_some(Block::List(items))
}

fn setting(experiment: &Experiment, sweep: &Sweep, reference: &Reference) -> Vec<Block> {
    let mut blocks = vec![Block::Heading(sweep.setting.name.clone())];
    if !sweep.setting.about.is_empty() {
        blocks.push(Block::Paragraph(sweep.setting.about.clone()));
    }
    blocks.extend(differences::details(sweep));
    blocks.extend(unconfirmed(std::slice::from_ref(sweep)));

    blocks.extend(figures_of(experiment, sweep, reference).into_iter().map(Block::Figure));
    blocks.extend(tables::details(sweep).into_iter().map(Block::Table));

    let failures: Vec<String> = sweep.cells().filter_map(first_failure).collect();
    blocks.extend((!failures.is_empty()).then_some(Block::List(failures)));
    blocks
}

/// Returns the figures of one setting, unless the headline draws it as a whole.
fn figures_of(experiment: &Experiment, sweep: &Sweep, reference: &Reference) -> Vec<Figure> {
    let definition = &experiment.definition;
    let mut whole = definition.headline.iter().flat_map(|it| [&it.winners, &it.flips, &it.failover]);
    if whole.any(|names| names.contains(&sweep.setting.name)) {
        return Vec::new();
    }

    let sweeps = std::slice::from_ref(sweep);
    let mut drawn = Vec::new();
    if paper_charts(experiment, sweeps, reference).is_none() {
        // In a single scan, points that only have names are joined by lines to show where their ranking changes.
        let is_single_scan = definition.rank && definition.settings.len() == 1;
        let scans = if is_single_scan { Scan::all(sweep) } else { Scan::numeric(sweep) };
        drawn = figures::curves(experiment, sweep, &scans, &main_metrics(definition, sweeps));
    }

    let chart = |metric| figures::as_in_paper(experiment, sweep, metric, reference);
    drawn.extend(figures::PAPER_METRICS.into_iter().filter_map(chart));
    drawn.extend(figures::accuracy(experiment, sweep));
    drawn
}

fn first_failure(cell: &Cell) -> Option<String> {
    let row = cell.rows().find(|row| !row.is_completed())?;
    let mut reason: String = row.reason.chars().take(MAX_REASON_CHARS).collect();
    if reason.len() < row.reason.len() {
        reason.truncate(reason.rfind(' ').unwrap_or(reason.len()));
        reason.push_str(" …");
    }
    Some(format!("{} failed with seed {}: {reason}", cell.name(), row.seed))
}

fn trial_warnings(experiment: &Experiment) -> Vec<Block> {
    let mut warnings = Vec::new();
    let mut count = |is_affected: fn(&Trial) -> bool, problem: &str| {
        let affected = experiment.trials.iter().filter(|trial| is_affected(trial)).count();
        if affected > 0 {
            warnings.push(format!("{affected} of {} trials {problem}.", experiment.trials.len()));
        }
    };

    count(|trial| trial.row.outcome == TrialOutcome::Error, "could not run; see `reason` in trials.csv");
    count(
        |trial| trial.row.is_completed() && trial.row.valid == Some(false),
        "completed but are not `valid`, for example because a node died without a fault; they still count, except \
         for captured packets",
    );
    count(
        |trial| trial.captures.iter().any(|row| row.source == Source::Capture && !row.exact),
        "counted packets with offloads on; those counts lack headers",
    );
    warnings.into_iter().map(Block::Warning).collect()
}

fn source_warnings(sources: &[Provenance]) -> Vec<Block> {
    let mut warnings = Vec::new();
    for Provenance { folder, is_outdated, is_incomplete, .. } in sources {
        if *is_outdated {
            warnings
                .push(format!("Outdated: {folder} measured another version of the protocols. Run it again."));
        }
        if *is_incomplete {
            warnings.push(format!("Incomplete: {folder} lacks trials. Pass it to `harness experiment run`."));
        }
    }
    if sources.iter().any(|source| source.debug_build) {
        warnings.push("These results come from a debug build; their timings are not representative.".into());
    }
    warnings.into_iter().map(Block::Warning).collect()
}

fn source(Provenance { folder, started_utc, command, program, machine, .. }: &Provenance) -> Block {
    let date = started_utc.as_ref().map(|date| format!(", {date}")).unwrap_or_default();
    Block::Note(format!("`{folder}`{date}: `{command}`. {program}; {machine}."))
}
