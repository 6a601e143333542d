//! Plots how the stores scale from ten nodes to hundreds. The panels show replication traffic per node and
//! round, memory, and failure detection time.

use schema::stats::median;
use schema::units::{show_bytes, show_ns};

use super::curves::{Curve, Panel, at_greatest, body, greatest};
use super::{by_number, command, format_count, id, line_style, titled};
use crate::cell::{Series, facets};
use crate::draw::Figure;
use crate::reference::Reference;
use crate::study::{Experiment, Trial};

/// The figure is drawn only if the largest cluster has at least this many workers.
const LEAST: f64 = 50.0;

/// A panel, and a function that extracts its samples from a trial.
type Quantity = (Panel, fn(&Trial) -> Vec<u64>);

static QUANTITIES: [Quantity; 3] = [
    (
        Panel {
            title: "replication per node and round",
            counts: "kB sent",
            unit: 1e3,
            show: show_bytes,
            doubles: true,
            mark: None,
        },
        |trial| {
            let nodes = trial.cell.number("workers").unwrap_or(0.0) as u64 + 1;
            let sent = trial.figure("replication_sent_bytes").filter(|bytes| *bytes > 0);
            sent.map(|bytes| bytes / nodes / trial.rounds_finished().max(1)).into_iter().collect()
        },
    ),
    (
        Panel {
            title: "peak memory of a node",
            counts: "MB, median of the nodes",
            unit: 1e6,
            show: show_bytes,
            doubles: false,
            mark: None,
        },
        |trial| {
            let memory = trial.survivors().filter_map(|node| node.rss_peak_bytes.filter(|bytes| *bytes > 0));
            median(&memory.collect::<Vec<_>>()).into_iter().collect()
        },
    ),
    (
        Panel {
            title: "failure detection time",
            counts: "seconds after the fault",
            unit: 1e9,
            show: show_ns,
            doubles: false,
            mark: None,
        },
        |trial| trial.aggregator_failovers().filter_map(|row| row.suspected_ns).collect(),
    ),
];

pub(super) fn draw(experiment: &Experiment, _: &Reference) -> Vec<Figure> {
    let trials: Vec<&Trial> = experiment.trials.iter().filter(|trial| trial.completed()).collect();
    let facets = facets(&trials, "workers");
    let grows = |series: &Series<'_>| {
        let numbers = by_number(&series.trials, "workers");
        numbers.len() > 1 && numbers.last().is_some_and(|(most, _)| *most >= LEAST)
    };
    let found: Vec<_> = facets.into_iter().filter(|facet| facet.series.iter().any(grows)).collect();
    let figures = found.iter().enumerate().map(|(index, facet)| {
        let mut curves: Vec<Curve> = facet.series.iter().map(curve).collect();
        let has_samples = |quantity: usize| {
            let mut points = curves.iter().flat_map(|curve| &curve.points);
            points.any(|(_, samples)| !samples[quantity].is_empty())
        };
        let used: Vec<usize> = (0..QUANTITIES.len()).filter(|quantity| has_samples(*quantity)).collect();
        for (_, samples) in curves.iter_mut().flat_map(|curve| &mut curve.points) {
            *samples = used.iter().map(|quantity| std::mem::take(&mut samples[*quantity])).collect();
        }
        let panels: Vec<&Panel> = used.iter().map(|quantity| &QUANTITIES[*quantity].0).collect();
        let (body, height) = body(&curves, &panels, "workers");
        let counts = facet.series.iter().flat_map(|series| by_number(&series.trials, "workers"));
        Figure {
            id: id(experiment, "growth", index, found.len()),
            title: titled("Scaling with cluster size", &[&facet.label]),
            caption: caption(&curves, &panels),
            how: format!(
                "Dots are trials, lines join medians; {} per point.",
                format_count(counts.map(|(_, trials)| trials.len()).collect::<Vec<_>>().into_iter(), "trial")
            ),
            command: command(experiment),
            height,
            body,
        }
    });
    figures.collect()
}

fn curve(series: &Series<'_>) -> Curve {
    let points = by_number(&series.trials, "workers").into_iter().map(|(workers, trials)| {
        let samples =
            QUANTITIES.iter().map(|(_, pick)| trials.iter().flat_map(|trial| pick(trial)).collect());
        (workers, samples.collect())
    });
    Curve {
        label: series.label.clone(),
        style: line_style(&series.backend, series.digest),
        points: points.collect(),
    }
}

fn caption(curves: &[Curve], panels: &[&Panel]) -> String {
    let of_panel = panels.iter().enumerate();
    let of_panel =
        of_panel.map(|(index, panel)| format!("{}: {}", panel.title, at_greatest(curves, index, panel.show)));
    format!("With {} workers, {}.", greatest(curves), of_panel.collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::study::Cell;

    /// Returns a trial in which each node sent 1 kB.
    fn trial(backend: &str, workers: u64) -> Trial {
        let cell = [("backend", backend.to_owned()), ("workers", workers.to_string())];
        let sent = (1000 * (workers + 1)).to_string();
        Trial {
            cell: Cell(cell.map(|(name, value)| (name.to_owned(), value)).into()),
            outcome: "completed".into(),
            figures: BTreeMap::from([("replication_sent_bytes".to_owned(), sent)]),
            ..Trial::default()
        }
    }

    fn drawn(trials: Vec<Trial>) -> Vec<Figure> {
        draw(&Experiment { name: "scale".into(), trials, ..Experiment::default() }, &Reference::default())
    }

    #[test]
    fn growth_is_drawn_where_clusters_grow_to_many_nodes() {
        assert!(drawn(vec![trial("raft", 2), trial("raft", 10)]).is_empty());
        let figures = drawn(vec![trial("raft", 9), trial("raft", 99), trial("gossip", 9)]);
        assert_eq!(figures.iter().map(|figure| figure.id.as_str()).collect::<Vec<_>>(), ["scale-growth"]);
        assert_eq!(figures[0].caption, "With 99 workers, replication per node and round: 1.0 kB (raft).");
    }
}
