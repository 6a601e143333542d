//! The paper's figure 3: the recovery time after an aggregator failure, by the number of workers or by another factor
//! that the experiment varies. Beside it are the bound that Dautov and Husom (2024) report, and our measurements of their
//! prototype.

use schema::rows::Failover;

use super::curves::{Curve, Panel, body, points};
use super::format_count;
use super::series::{Axis, Series};
use crate::comparison::Sweep;
use crate::draw::Figure;
use crate::metric::Unit;
use crate::palette::line_style;
use crate::reference::Reference;
use crate::study::Trial;

/// The upper bound on the re-election time that Dautov and Husom (2024) report, in nanoseconds, and the label of
/// its line in the figure.
const PAPER: (f64, &str) = (4e9, "paper: within 4 s");

/// A panel's title, and the failover stage that it shows.
type Stage = (&'static str, fn(&Failover) -> Option<u64>);

const STAGES: [Stage; 3] = [
    ("All survivors agree", |row| row.agreed_ns),
    ("First worker accepted", |row| row.serving_ns),
    ("Next checkpoint", |row| row.resumed_ns),
];

pub(super) fn draw(sweep: &Sweep, reference: &Reference) -> Option<Figure> {
    let axis = Axis::of(sweep)?;
    let series = Series::all(sweep, Trial::has_failover);
    let mut curves: Vec<Curve> = series.iter().map(|series| measured(series, axis)).collect();
    if curves.iter().all(|curve| curve.points.len() < 2) {
        return None;
    }

    let how = how(&curves, axis);
    if axis == Axis::Workers {
        curves.push(prototype(reference));
    }

    let panels = STAGES.iter().enumerate().map(|(stage, (title, _))| Panel {
        title,
        unit: Unit::Nanoseconds,
        is_logarithmic: false,
        mark: (axis == Axis::Workers && stage < 2).then_some(PAPER),
    });
    let panels: Vec<Panel> = panels.collect();
    let points = points(&curves, &panels);
    let (body, height) = body(&curves, &panels, axis.name());
    let title = format!("How does the recovery time change with the {}?", axis.phrase());
    Some(Figure { id: "reelection".into(), title, caption: String::new(), how, height, body, points })
}

fn measured(series: &Series<'_>, axis: Axis) -> Curve {
    let points = series.along(axis).map(|(number, trials)| {
        let samples = STAGES.map(|(_, stage)| {
            trials
                .iter()
                .flat_map(|trial| trial.aggregator_failovers())
                .filter_map(stage)
                .collect::<Vec<u64>>()
        });
        (number, samples.into())
    });
    Curve { label: series.label.into(), style: series.style.clone(), points: points.collect() }
}

fn prototype(reference: &Reference) -> Curve {
    let points = reference.recoveries.iter().map(|(workers, runs)| {
        let samples = [0, 1, 2].map(|stage| runs.iter().filter_map(|run| run[stage]).collect());
        (*workers as f64, samples.into())
    });
    Curve {
        label: "prototype, re-measured".into(),
        style: line_style("prototype", true),
        points: points.collect(),
    }
}

fn how(curves: &[Curve], axis: Axis) -> String {
    let counts = curves.iter().flat_map(|curve| curve.points.iter().map(|(_, samples)| samples[0].len()));
    let reference = if axis == Axis::Workers {
        " The paper reports re-election within 4 s. The published prototype was re-measured on one host (7 \
         kills per size, results/reference/). The third panel shows the end of the next round for the \
         prototype, and the first acknowledged checkpoint for the other series."
    } else {
        ""
    };
    format!(
        "Time from an aggregator fault to each stage, measured with the nodes' own clocks. Dots are \
         samples, lines join medians, whiskers are 95 % bootstrap intervals; {} per \
         point.{reference}",
        format_count(counts, "failover")
    )
}
