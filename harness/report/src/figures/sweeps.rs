//! The figure of a scan: each quantity as a curve for each store.

use maud::{Html, html};
use schema::experiment::Metric;
use stats::Interval;

use crate::comparison::Sweep;
use crate::draw::{Area, Figure, Scale, Turn, WIDTH, legend, line, n, series, text, text_width};
use crate::metric::{capitalized, describe};
use crate::palette::{LineStyle, Palette};
use crate::points::Datum;
use crate::scan::Scan;

const COLUMNS: usize = 2;
const PANEL_HEIGHT: f64 = 250.0;
/// The horizontal axis is logarithmic from this ratio of its ends on.
const WIDE_VALUES: f64 = 10.0;
/// The same for the vertical axis.
const WIDE_RESULTS: f64 = 100.0;
/// The distance between the stores' marks, so that equal results do not hide each other.
const OFFSET: f64 = 3.0;

/// Draws `metrics` along `scan`, which is a part of `sweep`.
pub(super) fn draw(sweep: &Sweep, scan: &Scan, metrics: &[Metric]) -> Option<Figure> {
    let cells = || scan.stops.iter().flat_map(|(_, it)| it.shown());
    let mut metrics = metrics.to_vec();
    if !cells().all(|cell| cell.always_finishes()) && !metrics.contains(&Metric::Finished) {
        metrics.insert(0, Metric::Finished);
    }
    if cells().any(|cell| cell.checkpoints_lost() > 0) && !metrics.contains(&Metric::CheckpointsLost) {
        metrics.push(Metric::CheckpointsLost);
    }
    metrics.retain(|metric| cells().any(|cell| cell.value(*metric).is_some_and(|value| value != 0.0)));
    if metrics.is_empty() {
        return None;
    }

    let stores = sweep.stores();
    let keys = Vec::from_iter(stores.iter().map(|store| sweep.palette.style(store).key(store)));
    let (legend, top) = legend(&keys, 0.0);
    let panels = metrics.iter().enumerate().map(|(index, metric)| {
        let left = WIDTH / COLUMNS as f64 * (index % COLUMNS) as f64;
        let y = top + 30.0 + PANEL_HEIGHT * (index / COLUMNS) as f64;
        Panel::new(scan, *metric, Area { x: left + 68.0, y, w: 290.0, h: PANEL_HEIGHT - 85.0 })
            .draw(&stores, &sweep.palette)
    });

    Some(Figure {
        id: "sweep".into(),
        title: format!("How do the stores compare by {}?", scan.title()),
        caption: String::new(),
        how: "Durations are medians of the finished trials, and other values are means. Vertical bars are 95 % \
              confidence intervals, or the range for a median of fewer than six samples."
            .into(),
        height: top + PANEL_HEIGHT * metrics.len().div_ceil(COLUMNS) as f64,
        body: html! { (legend) @for panel in panels { (panel) } },
        points: cells().flat_map(|cell| Datum::with_failures(cell, &metrics, &sweep.setting.name)).collect(),
    })
}

fn bounds(estimate: Interval) -> (f64, f64) {
    estimate.bounds().unwrap_or((estimate.value, estimate.value))
}

/// One metric along a scan.
struct Panel<'a> {
    scan: &'a Scan<'a>,
    metric: Metric,
    area: Area,
    x: Scale,
    y: Scale,
}

impl<'a> Panel<'a> {
    fn new(scan: &'a Scan<'a>, metric: Metric, area: Area) -> Self {
        let first = scan.stops[0].0;
        let last = scan.stops[scan.stops.len() - 1].0;
        let is_wide = first > 0.0 && last / first >= WIDE_VALUES;
        let horizontal = if is_wide { Scale::logarithmic } else { Scale::between };
        let x = horizontal(first, last, area.x + 20.0, area.right() - 20.0);

        let estimates = scan.stops.iter().flat_map(|(_, it)| it.shown()).filter_map(|it| it.estimate(metric));
        let estimates = Vec::from_iter(estimates);
        let least = estimates.iter().map(|it| it.value).fold(f64::INFINITY, f64::min);
        let lowest = estimates.iter().map(|it| bounds(*it).0).fold(0.0, f64::min);
        let highest = estimates.iter().map(|it| bounds(*it).1).fold(0.0, f64::max);
        let y = if lowest < 0.0 {
            Scale::between(lowest, highest, area.bottom(), area.y)
        } else if least > 0.0 && highest / least >= WIDE_RESULTS {
            let [low, high] = [least.log10().floor(), highest.log10().ceil()].map(|power| 10_f64.powf(power));
            Scale::logarithmic(low, high, area.bottom(), area.y)
        } else {
            Scale::from_zero(highest, area.bottom(), area.y)
        };
        Self { scan, metric, area, x, y }
    }

    /// An interval may reach below a logarithmic axis.
    fn height_of(&self, value: f64) -> f64 {
        self.y.at(value).clamp(self.area.y, self.area.bottom())
    }

    fn draw(&self, stores: &[&str], palette: &Palette) -> Html {
        let area = self.area;
        let cells = self.scan.stops.iter().flat_map(|(_, it)| it.shown());
        let mark = cells.map(|cell| cell.data_mark(self.metric)).max().unwrap_or_default();
        let title = capitalized(describe(self.metric).name) + mark;
        let lines = Vec::from_iter(stores.iter().map(|store| self.places(store, 0.0)));
        html! {
            (text(area.x - 68.0, area.y - 16.0, "start", "strong", &title))
            @for tick in self.y.ticks() {
                @let y = self.height_of(tick);
                (line((area.x, y), (area.right(), y), if tick == 0.0 { "base" } else { "grid" }))
                (text(area.x - 6.0, y + 4.0, "end", "tick", &describe(self.metric).unit.show_tick(tick)))
            }
            @for (x, name) in self.stop_labels() { (text(x, area.bottom() + 17.0, "middle", "tick", &name)) }
            (text(area.x + area.w / 2.0, area.bottom() + 34.0, "middle", "name", &self.scan.along))
            @for (index, store) in stores.iter().enumerate() {
                @let offset = OFFSET * (index as f64 - (stores.len() - 1) as f64 / 2.0);
                (series(store, &self.curve(store, &palette.style(store), offset, Turn::among(&lines, index))))
            }
        }
    }

    /// Returns the names of the stops with their places, except those that would overlap an earlier one.
    fn stop_labels(&self) -> Vec<(f64, String)> {
        let mut labels = Vec::new();
        let mut free_from = f64::NEG_INFINITY;
        for &stop in &self.scan.stops {
            let name = self.scan.name(stop) + stop.1.mark();
            let x = self.x.at(stop.0);
            if x - text_width(&name) / 2.0 >= free_from {
                free_from = x + text_width(&name) / 2.0 + 4.0;
                labels.push((x, name));
            }
        }
        labels
    }

    /// Returns the results of `store` with their horizontal places.
    fn marks(&self, store: &str, offset: f64) -> Vec<(f64, Interval)> {
        let marks = self.scan.stops.iter().filter_map(|(value, comparison)| {
            Some((self.x.at(*value) + offset, comparison.cell(store)?.estimate(self.metric)?))
        });
        marks.collect()
    }

    fn places(&self, store: &str, offset: f64) -> Vec<(f64, f64)> {
        self.marks(store, offset).into_iter().map(|(x, it)| (x, self.height_of(it.value))).collect()
    }

    fn curve(&self, store: &str, style: &LineStyle, offset: f64, turn: Turn) -> Html {
        html! {
            (turn.path(&self.places(store, offset), &style.stroke))
            @for (x, estimate) in self.marks(store, offset) {
                @let (low, high) = bounds(estimate);
                (line((x, self.height_of(low)), (x, self.height_of(high)), &style.whisker()))
                circle class=(style.dot) cx=(n(x)) cy=(n(self.height_of(estimate.value))) r="3.2" {
                    title { (store) ": " (describe(self.metric).unit.show_estimate(estimate)) }
                }
            }
        }
    }
}
