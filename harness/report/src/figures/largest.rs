//! Helpers for figures that compare the stores at a single value of the factor that an experiment varies,
//! such as the number of workers. The largest value is used, because the stores differ most at that value.

use maud::Markup;

use super::{command, id, sweep, titled};
use crate::cell::{Facet, Series, describe_factors, facets, swept};
use crate::draw::Figure;
use crate::study::{Cell, Experiment, Trial};

/// One facet (a group of series that are drawn together), restricted to a single value of the varied factor:
/// the largest value that all of the facet's series reach.
#[derive(Debug)]
pub struct Largest<'a> {
    /// Label of the facet; empty if there is only one.
    pub facet: String,
    /// Label of the selected value, such as `10 workers`. Empty if the experiment varies no numeric factor.
    pub at: String,
    /// The facet's series, each with only its trials at the selected value.
    pub series: Vec<Series<'a>>,
}

/// The caption and drawing of one figure, which each kind of figure supplies to [`figures`].
pub(super) struct Content {
    /// One sentence that states the figure's main result.
    pub caption: String,
    /// Explains how the figure's data was measured.
    pub how: String,
    /// The drawing and its height.
    pub drawn: (Markup, f64),
}

/// Builds one figure per facet of `trials`, using `content` to draw its series.
pub(super) fn figures(
    experiment: &Experiment,
    (kind, title): (&str, &str),
    trials: &[&Trial],
    content: impl Fn(&[Series<'_>]) -> Content,
) -> Vec<Figure> {
    let found = largest(trials);
    let figures = found.iter().enumerate().map(|(index, place)| {
        let Content { caption, how, drawn: (body, height) } = content(&place.series);
        let title = titled(title, &[&place.at, &place.facet]);
        Figure {
            id: id(experiment, kind, index, found.len()),
            title,
            caption,
            how,
            command: command(experiment),
            height,
            body,
        }
    });
    figures.collect()
}

/// Groups `trials` into facets, and restricts each facet to the largest value of the factor that the
/// experiment varies. Facets in which that factor does not vary are dropped, unless it varies in none of
/// them.
#[must_use]
pub fn largest<'a>(trials: &[&'a Trial]) -> Vec<Largest<'a>> {
    let factor = sweep(trials);
    let mut facets = facets(trials, factor.as_deref().unwrap_or("workers"));
    let Some(factor) = factor else {
        let whole =
            |facet: Facet<'a>| Largest { facet: facet.label, at: String::new(), series: facet.series };
        return facets.into_iter().map(whole).collect();
    };
    let sweeps = |facet: &Facet<'_>| {
        let trials: Vec<&Trial> = facet.series.iter().flat_map(|series| series.trials.clone()).collect();
        swept(&trials, &[&factor]).is_some()
    };
    if facets.iter().any(sweeps) {
        facets.retain(sweeps);
    }
    facets.into_iter().map(|facet| at_greatest(facet, &factor)).collect()
}

fn at_greatest<'a>(facet: Facet<'a>, factor: &str) -> Largest<'a> {
    let mut series = facet.series;
    let link =
        series.first().and_then(|series| series.trials.first()).map_or("", |trial| trial.cell.get("link"));
    // If the link rate is varied, select the lowest value instead of the largest, because stores differ most
    // on the slowest link.
    let sign = if factor == "link_value" && link == "rate_mbit_per_s" { -1.0 } else { 1.0 };
    let greatest = |series: &Series<'_>| {
        let numbers = series.trials.iter().filter_map(|trial| trial.cell.number(factor));
        numbers.map(|number| sign * number).fold(f64::NEG_INFINITY, f64::max)
    };
    let shared = sign * series.iter().map(greatest).fold(f64::INFINITY, f64::min);
    for series in &mut series {
        series.trials.retain(|trial| {
            trial.cell.number(factor).is_none_or(|number| (number - shared).abs() < f64::EPSILON)
        });
    }
    series.retain(|series| !series.trials.is_empty());
    let cell = Cell([(factor.to_owned(), shared.to_string()), ("link".to_owned(), link.to_owned())].into());
    // Omit the facet's label if it only names the varied link setting. Otherwise a title would read "25 ms of
    // delay, delay".
    let is_redundant =
        factor == "link_value" && facet.label == describe_factors(&cell, &[&"link".to_owned()]);
    let label = if is_redundant { String::new() } else { facet.label };
    Largest { facet: label, at: describe_factors(&cell, &[&factor.to_owned()]), series }
}
