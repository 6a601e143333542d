//! The paper's figure 4: the bytes on the training's port and on the store's, by the number of workers or rounds.

use std::collections::BTreeSet;

use schema::rows::Source;

use super::curves::{Curve, Panel, body, points};
use super::format_count;
use super::series::{Axis, Series};
use crate::comparison::Sweep;
use crate::draw::Figure;
use crate::metric::Unit;
use crate::palette::line_style;
use crate::reference::{Reference, Version};
use crate::study::Trial;

const PORTS: [&str; 2] = ["Learning port (8080 in the paper)", "Replication port (5000 in the paper)"];

pub(super) fn draw(sweep: &Sweep, reference: &Reference) -> Option<Figure> {
    let axis = Axis::of(sweep)?;
    let series = Series::all(sweep, Trial::has_traffic);
    let mut curves = Vec::from_iter(series.iter().map(|series| measured(series, axis)));
    if curves.iter().all(|curve| curve.points.len() < 2) {
        return None;
    }

    let trials = Vec::from_iter(series.into_iter().flat_map(|series| series.trials));
    let mut how = how(&curves, &trials);
    if axis == Axis::Workers && trials.iter().all(|trial| trial.matches_reference()) {
        curves.extend(reference.versions.iter().map(prototype));
        how += " Dashed black and grey lines are our measurements of Flower and of the paper's prototype.";
    }

    let panels = PORTS.map(|title| Panel { title, unit: Unit::Bytes, is_logarithmic: true, mark: None });
    let points = points(&curves, &panels);
    let (body, height) = body(&curves, &panels, axis.name());
    let title = format!("How does the traffic on each port grow with the {}?", axis.phrase());
    Some(Figure { id: "traffic".into(), title, caption: String::new(), how, height, body, points })
}

fn measured(series: &Series<'_>, axis: Axis) -> Curve {
    let points = series.along(axis).map(|(number, trials)| {
        let bytes = trials.iter().filter_map(|trial| trial.plane_bytes());
        let (learning, replication) = bytes.map(|it| (it.learning, it.replication)).unzip();
        (number, vec![learning, replication])
    });
    Curve { label: series.label.into(), style: series.style.clone(), points: points.collect() }
}

fn prototype(version: &Version) -> Curve {
    let points = version.bytes.iter().map(|(workers, runs)| {
        let (learning, replication) = runs.iter().copied().unzip();
        (*workers as f64, vec![learning, replication])
    });
    Curve { label: version.label.into(), style: line_style(version.class, true), points: points.collect() }
}

fn how(curves: &[Curve], trials: &[&Trial]) -> String {
    let counts = curves.iter().flat_map(|curve| curve.points.iter().map(|(_, samples)| samples[0].len()));
    let sources = BTreeSet::from_iter(trials.iter().filter_map(|trial| Some(trial.plane_bytes()?.source)));
    let source = match Vec::from_iter(sources)[..] {
        [Source::Capture] => "Packets captured at the sender, at the IP level",
        [Source::Transport] => {
            "Counted by the transports (no capture), plus 28 bytes of headers per datagram"
        }
        [Source::Loopback] => {
            "Captured on loopback (packets of up to 64 KB, not representative of a real network)"
        }
        _ => "Counted with different methods in different trials (see capture_totals.csv)",
    };
    let has_faults = trials.iter().any(|trial| trial.has_faults());
    let faults = if has_faults { " Includes traffic caused by faults." } else { "" };

    format!(
        "{source}, summed over all nodes, from the first round on. The vertical axes are logarithmic, so a port without \
         traffic has no line. Medians; {} per point; trials with invalid counts are excluded.{faults}",
        format_count(counts, "trial")
    )
}
