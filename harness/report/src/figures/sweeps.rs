//! The figures of a sweep. Lines are labelled where they end, so no figure needs a legend.

use maud::{Markup, html};
use schema::experiment::Metric;
use schema::units::show_bytes;
use stats::Interval;

use crate::comparison::Sweep;
use crate::draw::{Area, Figure, Scale, WIDTH, line, n, path, spread, text, tick_label};
use crate::points::Datum;

/// The colour of each store of the sweeps, by its position. The names are classes of figure.css.
const COLOURS: [&str; 6] = ["raft", "gossip", "other", "local", "ledger", "raft-subset"];
const PANEL_HEIGHT: f64 = 260.0;
const INTERVALS: &str = "Points are means over the seeds, and vertical bars are 95 % confidence intervals.";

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

    fn metric(self) -> Metric {
        match self {
            Self::Traffic => Metric::BytesPerRound,
            Self::Time => Metric::TimeAdded,
            Self::Finished => Metric::Finished,
        }
    }

    /// Returns the bounds of `mean`, within the values that the axis can show.
    fn interval(self, mean: Interval) -> (f64, f64) {
        let (low, high) = mean.bounds().unwrap_or((mean.value, mean.value));
        match self {
            Self::Traffic => (low.max(mean.value / 10.0).max(1.0), high.max(1.0)),
            Self::Time | Self::Finished => (low, high),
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
            Self::Finished => Scale::between(0.0, 1.0, area.bottom(), area.y),
        }
    }

    fn show(self, value: f64) -> String {
        match self {
            Self::Traffic => show_bytes(value.round() as u64).replace(".00 ", " ").replace(".0 ", " "),
            Self::Time | Self::Finished => format!("{} %", tick_label((value * 1000.0).round() / 10.0)),
        }
    }
}

/// The values of one store.
struct Curve<'a> {
    /// The store's position, which decides its style.
    index: usize,
    store: &'a str,
    /// The index of each point that has a value, with that value.
    means: Vec<(usize, Interval)>,
}

fn curves<'a>(sweep: &Sweep<'a>, quantity: Quantity) -> Vec<Curve<'a>> {
    let curves = sweep.stores().into_iter().enumerate().map(|(index, store)| {
        let points = sweep.comparisons.iter().enumerate();
        let means = points
            .filter_map(|(point, it)| Some((point, it.cell(store)?.estimate(quantity.metric())?)))
            .collect();
        Curve { index, store, means }
    });
    curves.filter(|curve| !curve.means.is_empty()).collect()
}

/// One quantity over the points of a sweep.
struct Panel<'a> {
    sweep: &'a Sweep<'a>,
    quantity: Quantity,
    area: Area,
    scale: Scale,
}

impl Panel<'_> {
    fn x(&self, point: usize) -> f64 {
        self.area.x + self.area.w * (point as f64 + 0.5) / self.sweep.comparisons.len() as f64
    }

    fn y(&self, value: f64) -> f64 {
        self.scale.at(value).clamp(self.area.y, self.area.bottom())
    }

    fn axes(&self) -> Markup {
        let area = self.area;
        html! {
            @for tick in self.scale.ticks() {
                @let y = self.y(tick);
                (line((area.x, y), (area.right(), y), if tick == 0.0 { "base" } else { "grid" }))
                (text(area.x - 6.0, y + 4.0, "end", "tick", &self.quantity.show(tick)))
            }
            @for (index, comparison) in self.sweep.comparisons.iter().enumerate() {
                // The unit goes on a second line, so that long names fit.
                @for (row, word) in (comparison.point.name.clone() + comparison.mark()).splitn(2, ' ').enumerate() {
                    (text(self.x(index), area.bottom() + 17.0 + 12.0 * row as f64, "middle", "tick", word))
                }
            }
            (text(area.x + area.w / 2.0, area.bottom() + 46.0, "middle", "name", &self.sweep.setting.name))
        }
    }

    fn curve(&self, Curve { index, store, means }: &Curve, label_y: f64) -> Markup {
        let colour = COLOURS[index % COLOURS.len()];
        // The first two stores often coincide, so the second is drawn to leave the first visible.
        let stroke = if *index == 1 { "line dashed" } else { "line" };
        let radius = if *index == 1 { 2.2 } else { 3.8 };
        let places: Vec<_> = means.iter().map(|(point, mean)| (self.x(*point), self.y(mean.value))).collect();

        html! {
            (path(&places, &format!("{stroke} s-{colour}")))
            @for ((_, mean), &(x, y)) in means.iter().zip(&places) {
                @let (low, high) = self.quantity.interval(*mean);
                (line((x, self.y(low)), (x, self.y(high)), &format!("whisker s-{colour}")))
                circle class={ "f-" (colour) } cx=(n(x)) cy=(n(y)) r=(n(radius)) {
                    title { (store) ": " (self.quantity.show(mean.value)) }
                }
            }
            (text(self.area.right() - 12.0, label_y + 4.0, "start", &format!("strong halo f-{colour}"), store))
        }
    }
}

/// Draws `quantity` over the points of `sweep`, in the half of a figure that starts at `left`.
fn panel(sweep: &Sweep, quantity: Quantity, left: f64) -> Markup {
    let curves = curves(sweep, quantity);
    let intervals = curves.iter().flat_map(|curve| &curve.means).map(|(_, mean)| quantity.interval(*mean));
    let range = intervals.reduce(|(lowest, highest), (low, high)| (lowest.min(low), highest.max(high)));
    let area = Area { x: left + 50.0, y: 30.0, w: 240.0, h: PANEL_HEIGHT - 80.0 };
    let panel = Panel { sweep, quantity, area, scale: quantity.scale(range.unwrap_or((1.0, 1.0)), area) };

    let ends = curves.iter().filter_map(|curve| curve.means.last()).map(|(_, mean)| panel.y(mean.value));
    let labels = spread(&ends.collect::<Vec<_>>(), area.y, area.bottom());
    html! {
        (text(left, 12.0, "start", "strong", quantity.title()))
        (panel.axes())
        @for (curve, label_y) in curves.iter().zip(labels) { (panel.curve(curve, label_y)) }
    }
}

/// Draws the traffic of each store at the points of `sweep`, beside its added time. If jobs fail, their share
/// takes the place of the time.
pub(super) fn costs(sweep: &Sweep) -> Option<Figure> {
    let left =
        if sweep.cells().all(|cell| cell.always_finishes()) { Quantity::Time } else { Quantity::Finished };
    let has_line = curves(sweep, left).iter().any(|curve| curve.means.len() > 1);
    let points = [left, Quantity::Traffic].into_iter().flat_map(|quantity| {
        sweep.cells().filter_map(move |cell| Datum::of_cell(cell, quantity.metric(), &sweep.setting.name))
    });

    has_line.then(|| Figure {
        id: "sweep".into(),
        title: format!("Costs by {}", sweep.setting.name.to_lowercase()),
        caption: String::new(),
        how: format!("{INTERVALS} Time and traffic are those of finished jobs."),
        height: PANEL_HEIGHT,
        body: html! { (panel(sweep, left, 0.0)) (panel(sweep, Quantity::Traffic, WIDTH / 2.0)) },
        points: points.collect(),
    })
}
