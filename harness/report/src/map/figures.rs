//! The figures of a map's sweeps. Lines are labelled where they end, so no figure needs a legend.

use maud::{Markup, html};
use schema::units::show_bytes;

use super::tables::finished;
use super::{Cell, Map, Mean, Point, Sweep, rank};
use crate::draw::{Area, Figure, LINE, Scale, WIDTH, bar, line, n, path, spread, text, tick_label};

/// The colour of each store of the sweeps, by its position. The names are classes of figure.css.
const COLOURS: [&str; 6] = ["raft", "gossip", "backup", "local", "ledger", "raft-subset"];
const PANEL_HEIGHT: f64 = 260.0;
const INTERVALS: &str =
    "Points are means over the seeds, and vertical bars span two standard errors each way.";

/// What a panel shows on its vertical axis.
#[derive(Debug, Clone, Copy)]
enum Quantity {
    Traffic,
    Time,
    Finished,
}

impl Quantity {
    const fn title(self) -> &'static str {
        match self {
            Self::Traffic => "Traffic that the store adds per round",
            Self::Time => "Time that the store adds to the job",
            Self::Finished => "Jobs that finish",
        }
    }

    fn of(self, cell: &Cell) -> Option<Mean> {
        match self {
            Self::Traffic => cell.bytes_per_round(),
            Self::Time => Mean::of(cell.slowdowns().map(|(_, slowdown)| 100.0 * slowdown)),
            Self::Finished => Mean::of(cell.runs.iter().map(|run| if run.finished { 100.0 } else { 0.0 })),
        }
    }

    /// Returns the range of `mean`, within the values that this quantity can have.
    fn interval(self, Mean { value, standard_error }: Mean) -> (f64, f64) {
        let (low, high) = (value - 2.0 * standard_error, value + 2.0 * standard_error);
        match self {
            Self::Traffic => (low.max(1.0), high.max(1.0)),
            Self::Time => (low, high),
            Self::Finished => (low.max(0.0), high.min(100.0)),
        }
    }

    fn scale(self, (low, high): (f64, f64), area: Area) -> Scale {
        match self {
            Self::Traffic => {
                let [low, high] = [low.log10().floor(), high.log10().ceil()].map(|power| 10_f64.powf(power));
                Scale::logarithmic(low, high, area.bottom(), area.y)
            }
            Self::Time if low < 0.0 => Scale::between(low, high.max(0.0), area.bottom(), area.y),
            Self::Time => Scale::from_zero(high, area.bottom(), area.y),
            Self::Finished => Scale::between(0.0, 100.0, area.bottom(), area.y),
        }
    }

    fn show(self, value: f64) -> String {
        match self {
            Self::Traffic => show_bytes(value.round() as u64).replace(".00 ", " ").replace(".0 ", " "),
            Self::Time | Self::Finished => format!("{} %", tick_label((value * 10.0).round() / 10.0)),
        }
    }
}

/// Draws `quantity` over the points of `sweep`, in the half of a figure that starts at `left`.
fn panel(map: &Map, sweep: &Sweep, quantity: Quantity, left: f64) -> Markup {
    let area = Area { x: left + 50.0, y: 30.0, w: 240.0, h: PANEL_HEIGHT - 80.0 };
    let points = map.points(sweep);
    let x = |point: usize| area.x + area.w * (point as f64 + 0.5) / points.len() as f64;
    let means = |store: usize| -> Vec<(usize, Mean)> {
        let mean = |point: &Point| quantity.of(point.cells.get(store)?);
        points.iter().enumerate().filter_map(|(index, point)| Some((index, mean(point)?))).collect()
    };
    let stores = map.centre.stores.iter().enumerate().map(|(index, name)| (index, name, means(index)));
    let stores: Vec<_> = stores.filter(|(_, _, means)| !means.is_empty()).collect();
    let intervals = stores.iter().flat_map(|(_, _, means)| means).map(|(_, mean)| quantity.interval(*mean));
    let range = intervals.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or((1.0, 1.0));
    let scale = quantity.scale(range, area);
    let y = |value: f64| scale.at(value).clamp(area.y, area.bottom());
    let ends: Vec<f64> = stores.iter().filter_map(|(_, _, means)| Some(y(means.last()?.1.value))).collect();
    let labels = spread(&ends, area.y, area.bottom());
    html! {
        (text(left, 12.0, "start", "strong", quantity.title()))
        @for tick in scale.ticks() {
            (line((area.x, y(tick)), (area.right(), y(tick)), if tick == 0.0 { "base" } else { "grid" }))
            (text(area.x - 6.0, y(tick) + 4.0, "end", "tick", &quantity.show(tick)))
        }
        @for (index, point) in points.iter().enumerate() {
            // The unit goes on a second line, so that long names fit.
            @for (row, word) in point.name.splitn(2, ' ').enumerate() {
                (text(x(index), area.bottom() + 17.0 + 12.0 * row as f64, "middle", "tick", word))
            }
        }
        (text(area.x + area.w / 2.0, area.bottom() + 46.0, "middle", "name", &sweep.name))
        @for ((store, name, means), label_y) in stores.iter().zip(labels) {
            @let colour = COLOURS[store % COLOURS.len()];
            // The first two stores often coincide, so the second is drawn to leave the first visible.
            @let (stroke, radius) = if *store == 1 { ("line dashed", 2.2) } else { ("line", 3.8) };
            @let places: Vec<(f64, f64)> = means.iter().map(|(point, mean)| (x(*point), y(mean.value))).collect();
            (path(&places, &format!("{stroke} s-{colour}")))
            @for ((_, mean), (at_x, at_y)) in means.iter().zip(&places) {
                @let (low, high) = quantity.interval(*mean);
                (line((*at_x, y(low)), (*at_x, y(high)), &format!("whisker s-{colour}")))
                circle class={ "f-" (colour) } cx=(n(*at_x)) cy=(n(*at_y)) r=(n(radius)) {
                    title { (name) ": " (quantity.show(mean.value)) }
                }
            }
            (text(area.right() - 12.0, label_y + 4.0, "start", &format!("strong halo f-{colour}"), name))
        }
    }
}

fn two_panels(left: &Markup, right: &Markup, command: &str) -> Figure {
    let (id, title, caption, how) = Default::default();
    Figure {
        id,
        title,
        caption,
        how,
        command: command.into(),
        height: PANEL_HEIGHT,
        body: html! { (left) (right) },
    }
}

/// Draws what fewer copies save over the sweep `saving`, and what they risk over the sweep `risk`.
pub(super) fn headline(map: &Map, saving: &Sweep, risk: &Sweep, command: &str) -> Figure {
    let (left, right) =
        (panel(map, saving, Quantity::Traffic, 0.0), panel(map, risk, Quantity::Finished, WIDTH / 2.0));
    Figure {
        id: "answer".into(),
        title: "Traffic and reliability, by the number of copies".into(),
        how: format!("{} {}: {}", map.centre.about, risk.name, risk.about),
        ..two_panels(&left, &right, command)
    }
}

/// Draws the time and the traffic that each store adds at the points of the sweep with this `index`.
pub(super) fn costs(map: &Map, index: usize, command: &str) -> Figure {
    let sweep = &map.sweeps[index];
    let (left, right) =
        (panel(map, sweep, Quantity::Time, 0.0), panel(map, sweep, Quantity::Traffic, WIDTH / 2.0));
    Figure {
        id: format!("sweep-{}", index + 1),
        title: sweep.name.clone(),
        how: format!("{}: {} {INTERVALS} Only finished jobs count.", sweep.name, sweep.about),
        ..two_panels(&left, &right, command)
    }
}

/// Draws a grid of stores by points for each sweep, in which the best stores are marked.
pub(super) fn winners(map: &Map, command: &str) -> Figure {
    const LEFT: f64 = 150.0;
    let block_height = LINE * (map.centre.stores.len() as f64 + 2.0);
    let body = html! {
        @for (block, sweep) in map.sweeps.iter().enumerate() {
            @let top = block as f64 * block_height;
            @let width = (WIDTH - LEFT) / sweep.points.len() as f64;
            (text(0.0, top + 12.0, "start", "strong", &sweep.name))
            @for (row, store) in map.centre.stores.iter().enumerate() {
                (text(0.0, top + LINE * (row + 1) as f64 + 12.0, "start", "tick", store))
            }
            @for (column, point) in map.points(sweep).iter().enumerate() {
                @let x = LEFT + column as f64 * width;
                @let best = rank(&point.cells).best;
                (text(x + width / 2.0, top + 12.0, "middle", "strong", point.name))
                @for (row, cell) in point.cells.iter().enumerate() {
                    @let area = Area { x: x + 1.0, y: top + LINE * (row + 1) as f64, w: width - 2.0, h: LINE - 1.0 };
                    @let is_best = best.iter().any(|it| it.store == cell.store);
                    @let rank = is_best.then(|| if best.len() == 1 { "best" } else { "tie" }.to_owned());
                    @let failures = (cell.finished() < cell.runs.len()).then(|| format!("{} finish", finished(cell)));
                    @let losses = (cell.checkpoints_lost() > 0).then(|| format!("{} lost", cell.checkpoints_lost()));
                    @let words = [rank, failures, losses].into_iter().flatten().collect::<Vec<_>>().join(", ");
                    @if is_best { (bar(area, &format!("sample f-{}", COLOURS[row % COLOURS.len()]), cell.store)) }
                    (text(x + width / 2.0, area.y + 12.0, "middle", if is_best { "label" } else { "tick" }, &words))
                }
            }
        }
    };
    Figure {
        id: "winners".into(),
        title: "Which store wins where".into(),
        caption: String::new(),
        how: format!(
            "Each sweep changes one property of this job: {} Stores are ranked by the jobs that they finish, then by lost \
             checkpoints, then by time, and then by traffic. \"Lost\" counts acknowledged checkpoints.",
            map.centre.about
        ),
        command: command.into(),
        height: block_height * map.sweeps.len() as f64 - LINE,
        body,
    }
}
