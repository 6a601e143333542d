//! Plots the bytes sent on the learning port and on the replication port against the number of workers or
//! rounds, with one panel per store. Each bar also shows the ratio of replication to learning traffic, and
//! the minimum traffic needed to send the parameters to the workers.

use maud::{Markup, html};
use schema::rows::Source;
use schema::units::show_bytes;
use stats::median;

use super::series::{Axis, Series};
use super::{format_count, range_with};
use crate::comparison::Sweep;
use crate::draw::{Area, Figure, Key, LineStyle, Scale, bar, legend, line, n, text, tick_label, y_axis};
use crate::points::Datum;
use crate::reference::{PARAMETER_BYTES, Reference};
use crate::study::{PlaneBytes, Trial};

/// Panels per row.
const COLUMNS: usize = 3;
const PANEL: Area = Area { x: 32.0, y: 48.0, w: 205.0, h: 130.0 };
/// Vertical distance between rows of panels.
const ROW: f64 = 228.0;
/// Panels whose bars are this many times as high as those of the lowest panel get a scale of their own.
const TALL_FACTOR: u64 = 3;

/// One bar: the median learning traffic and replication traffic at one value of the horizontal axis.
#[derive(Debug, Clone, Copy)]
struct Bar {
    number: f64,
    learning: u64,
    replication: u64,
    /// Handshakes and the first election, on both ports. The other two counts exclude them.
    setup: u64,
    /// Lower bound of the traffic: the bytes needed to send the parameters to every worker in every round.
    floor: Option<u64>,
    n: usize,
}

struct Panel {
    label: String,
    class: String,
    bars: Vec<Bar>,
}

impl Panel {
    fn highest_bytes(&self) -> u64 {
        self.bars.iter().map(|bar| bar.learning + bar.replication + bar.setup).max().unwrap_or(0)
    }

    fn points(&self) -> impl Iterator<Item = Datum> {
        self.bars.iter().flat_map(|bar| {
            let parts = [("learning", bar.learning), ("replication", bar.replication), ("set-up", bar.setup)];
            parts.map(|(part, bytes)| Datum {
                value: bytes as f64,
                samples: bar.n,
                ..Datum::new(&self.label, bar.number, part, "bytes")
            })
        })
    }
}

pub(super) fn draw(sweep: &Sweep, reference: &Reference) -> Option<Figure> {
    let axis = Axis::of(sweep)?;
    let series = Series::all(&sweep.comparisons, Trial::has_traffic);
    let mut panels: Vec<Panel> = series.iter().map(|series| panel(series, axis)).collect();
    if panels.iter().all(|panel| panel.bars.is_empty()) {
        return None;
    }

    let trials: Vec<&Trial> = series.into_iter().flat_map(|series| series.trials).collect();
    let caption = caption(&panels, axis);
    let how = how(&panels, &trials);
    if axis == Axis::Workers && trials.iter().all(|trial| trial.matches_reference()) {
        panels.extend(prototype(reference));
    }

    let (body, height) = body(&panels, axis);
    let points = panels.iter().flat_map(Panel::points).collect();
    Some(Figure { id: "traffic".into(), title: "Bytes per port".into(), caption, how, height, body, points })
}

fn panel(series: &Series<'_>, axis: Axis) -> Panel {
    let bars = series.along(axis).filter_map(|(number, trials)| {
        let bytes: Vec<PlaneBytes> = trials.iter().filter_map(|trial| trial.plane_bytes()).collect();
        let median_of = |part: fn(&PlaneBytes) -> u64| median(&bytes.iter().map(part).collect::<Vec<_>>());
        Some(Bar {
            number,
            learning: median_of(|bytes| bytes.learning)?,
            replication: median_of(|bytes| bytes.replication)?,
            setup: median_of(|bytes| bytes.setup)?,
            floor: floor_bytes(trials[0]),
            n: bytes.len(),
        })
    });
    Panel {
        label: series.label.clone(),
        class: super::colour_of(series.backend).into(),
        bars: bars.collect(),
    }
}

fn floor_bytes(Trial { row, .. }: &Trial) -> Option<u64> {
    let workers = row.nodes.checked_sub(1)?;
    workers.checked_mul(row.parameter_bytes?)?.checked_mul(row.rounds?)
}

fn medians(bytes: &[(u64, u64)]) -> Option<(u64, u64)> {
    let learning: Vec<u64> = bytes.iter().map(|bytes| bytes.0).collect();
    let replication: Vec<u64> = bytes.iter().map(|bytes| bytes.1).collect();
    Some((median(&learning)?, median(&replication)?))
}

fn prototype(reference: &Reference) -> impl Iterator<Item = Panel> {
    reference.versions.iter().map(|version| {
        let bars = version.bytes.iter().filter_map(|(workers, runs)| {
            let (learning, replication) = medians(runs)?;
            let floor = Some(workers * PARAMETER_BYTES);
            Some(Bar { number: *workers as f64, learning, replication, setup: 0, floor, n: runs.len() })
        });
        Panel { label: version.label.to_owned(), class: version.class.to_owned(), bars: bars.collect() }
    })
}

/// Formats the ratio of replication to learning traffic.
fn format_factor(bar: &Bar) -> String {
    if bar.replication == 0 || bar.learning == 0 {
        return "0".into();
    }
    let factor = bar.replication as f64 / bar.learning as f64;
    if factor < 0.1 { format!("{factor:.2}") } else { format!("{factor:.1}") }
}

fn caption(panels: &[Panel], axis: Axis) -> String {
    let largest =
        panels.iter().filter_map(|panel| panel.bars.last()).map(|bar| bar.number).fold(0.0, f64::max);
    let added: Vec<(&str, u64)> = panels
        .iter()
        .filter_map(|panel| {
            let bar = panel.bars.last()?;
            Some((panel.label.as_str(), bar.replication))
                .filter(|_| (bar.number - largest).abs() < f64::EPSILON)
        })
        .collect();
    let learning =
        panels.iter().filter_map(|panel| panel.bars.last()).map(|bar| bar.learning).max().unwrap_or(0);
    format!(
        "With {} {}, the replication port carries {}, without connection set-up; learning traffic is at most {}.",
        n(largest),
        axis.name(),
        range_with(&added, show_bytes, |least, greatest| format!("between {least} and {greatest}")),
        show_bytes(learning)
    )
}

fn how(panels: &[Panel], trials: &[&Trial]) -> String {
    let counts = panels.iter().flat_map(|panel| panel.bars.iter().map(|bar| bar.n));
    let sources: std::collections::BTreeSet<Source> =
        trials.iter().filter_map(|trial| trial.plane_bytes()).map(|bytes| bytes.source).collect();
    let source = match sources.into_iter().collect::<Vec<_>>()[..] {
        [Source::Capture] => "Packets captured at the sender, at the IP level",
        [Source::Transport] => {
            "Counted by the transports (no capture), plus 28 bytes of headers per datagram"
        }
        [Source::Loopback] => {
            "Captured on loopback (packets of up to 64 KB, not representative of a real network)"
        }
        _ => "Counted with different methods in different trials (see capture_totals.csv)",
    };
    let faults = if trials.iter().all(|trial| !trial.has_faults()) {
        ""
    } else {
        " Includes traffic caused by faults."
    };
    format!(
        "{source}, summed over all nodes. Grey: learning port; colour: replication port; yellow: connection \
         set-up, which is all traffic before the first round and is not part of the ratio. The black tick \
         marks one copy of the model per worker and round. Panels with much more traffic have a scale of \
         their own. Medians; {} per bar; trials with invalid counts are excluded.{faults}",
        format_count(counts, "trial")
    )
}

fn body(panels: &[Panel], axis: Axis) -> (Markup, f64) {
    let keys = [
        (Key::Box("f-learning".into()), "learning port".to_owned()),
        (Key::Box("f-setup".into()), "set-up".to_owned()),
        (
            Key::Line(LineStyle { stroke: "floor".into(), dot: "none".into() }),
            "workers x model size per round".to_owned(),
        ),
        (Key::Box("none".into()), "above each bar: replication / learning".to_owned()),
    ];
    let (legend, top) = legend(&keys, 0.0);
    // On a shared scale, the prototype's 50 MB would make all other bars too small to read.
    let lowest = panels.iter().map(Panel::highest_bytes).min().unwrap_or(0);
    let is_tall = |panel: &Panel| panel.highest_bytes() / TALL_FACTOR > lowest;
    let highest = |like: &Panel| {
        let alike = panels.iter().filter(|panel| is_tall(panel) == is_tall(like));
        alike.map(Panel::highest_bytes).max().unwrap_or(1) as f64 / 1e6
    };
    let numbers: std::collections::BTreeSet<u64> =
        panels.iter().flat_map(|panel| &panel.bars).map(|bar| bar.number.to_bits()).collect();
    let numbers: Vec<f64> = numbers.into_iter().map(f64::from_bits).collect();
    let drawn = html! {
        (legend)
        @for (index, panel) in panels.iter().enumerate() {
            @let area = Area {
                x: PANEL.x + 255.0 * (index % COLUMNS) as f64,
                y: top + PANEL.y + ROW * (index / COLUMNS) as f64,
                ..PANEL
            };
            (bars(panel, area, highest(panel), &numbers, axis))
        }
    };
    (drawn, top + ROW * panels.len().div_ceil(COLUMNS) as f64)
}

fn bars(panel: &Panel, area: Area, highest: f64, numbers: &[f64], axis: Axis) -> Markup {
    let y = Scale::from_zero(highest * 1.08, area.bottom(), area.y);
    let slot = area.w / numbers.len() as f64;
    let width = (slot * 0.72).min(34.0);
    let mb = |bytes: u64| bytes as f64 / 1e6;
    html! {
        (text(area.x - 28.0, area.y - 26.0, "start", "strong", &panel.label))
        (y_axis(area, &y, "MB"))
        @for (index, number) in numbers.iter().enumerate() {
            (text(area.x + slot * (index as f64 + 0.5), area.bottom() + 16.0, "middle", "tick", &tick_label(*number)))
        }
        (text(area.right(), area.bottom() + 31.0, "end", "name", axis.name()))
        @for drawn in &panel.bars {
            @let place = numbers.iter().position(|number| (number - drawn.number).abs() < f64::EPSILON).unwrap_or(0);
            @let x = area.x + slot * (place as f64 + 0.5) - width / 2.0;
            @let low = y.at(mb(drawn.learning));
            @let high = y.at(mb(drawn.learning + drawn.replication));
            @let hint = format!("{}, {}: learning {}, replication {}", panel.label, n(drawn.number), show_bytes(drawn.learning), show_bytes(drawn.replication));
            (bar(Area { x, y: low, w: width, h: area.bottom() - low }, "f-learning", &hint))
            (bar(Area { x, y: high, w: width, h: low - high }, &format!("f-{}", panel.class), &hint))
            @let top = y.at(mb(drawn.learning + drawn.replication + drawn.setup));
            (bar(Area { x, y: top, w: width, h: high - top }, "f-setup", &format!("set-up {}", show_bytes(drawn.setup))))
            @if let Some(floor) = drawn.floor {
                (line((x - 1.5, y.at(mb(floor))), (x + width + 1.5, y.at(mb(floor))), "floor"))
            }
            (text(x + width / 2.0, top - 4.0, "middle", "factor", &format_factor(drawn)))
        }
    }
}
