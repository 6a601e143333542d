//! Gives each store of an experiment one colour, which it has in every figure.

use std::collections::BTreeMap;

use crate::study::Experiment;

/// The colours for variants of a backend, named as in figure.css. Those of Raft and gossip are never among them.
const SPARE: [&str; 6] = ["other", "local", "spare", "chitchat", "ledger", "raft-subset"];

/// The CSS classes of a line and of its dots.
#[derive(Debug, Clone)]
pub(crate) struct LineStyle {
    pub stroke: String,
    pub dot: String,
}

impl LineStyle {
    /// Returns the classes of the line's confidence intervals.
    pub(crate) fn whisker(&self) -> String {
        self.stroke.replace("line ", "whisker ").replace("dashed ", "")
    }
}

/// The colour of each store, and whether its line is dashed because another store has that colour too.
#[derive(Debug)]
pub(crate) struct Palette<'a>(BTreeMap<&'a str, (&'a str, bool)>);

impl<'a> Palette<'a> {
    /// A backend's colour goes to the store that changes the fewest of its options.
    pub(crate) fn of(experiment: &'a Experiment) -> Self {
        let mut stores = Vec::from_iter(&experiment.definition.stores);
        stores.sort_by_key(|store| store.options.len());
        let own_colours = stores.into_iter().filter_map(|store| {
            let trial = experiment.trials.iter().find(|trial| trial.row.store == store.name)?;
            Some((store.name.as_str(), colour_of(&trial.row.backend)))
        });
        let own_colours = Vec::from_iter(own_colours);
        let mut spare = SPARE.into_iter().filter(|spare| own_colours.iter().all(|(_, own)| own != spare));

        let mut colours = BTreeMap::new();
        for &(store, own) in &own_colours {
            let is_taken = colours.values().any(|(colour, _)| *colour == own);
            let free = if is_taken { spare.next() } else { Some(own) };
            colours.insert(store, (free.unwrap_or(own), free.is_none()));
        }
        Self(colours)
    }

    /// Returns the CSS class that fills an area with the colour of `store`.
    pub(crate) fn fill(&self, store: &str) -> String {
        format!("f-{}", self.0[store].0)
    }

    pub(crate) fn style(&self, store: &str) -> LineStyle {
        let (colour, is_dashed) = self.0[store];
        line_style(colour, is_dashed)
    }
}

/// Returns the suffix of the CSS classes that colour `backend`. A backend that has no colour in figure.css
/// gets a shared one.
fn colour_of(backend: &str) -> &str {
    if include_str!("figure.css").contains(&format!(".s-{backend}{{")) { backend } else { "other" }
}

/// Returns the CSS classes for a line in the colour of `backend`, and for its dots.
pub(crate) fn line_style(backend: &str, is_dashed: bool) -> LineStyle {
    let colour = colour_of(backend);
    if is_dashed {
        LineStyle { stroke: format!("line dashed s-{colour}"), dot: format!("hollow s-{colour}") }
    } else {
        LineStyle { stroke: format!("line s-{colour}"), dot: format!("f-{colour}") }
    }
}
