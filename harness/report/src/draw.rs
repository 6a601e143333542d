//! SVG primitives for figures: scales, axes, legends and marks. Independent of what is measured.
//!
//! Colours are set through the CSS classes in `figure.css`. An embedded figure therefore follows the page's
//! light or dark theme, while a standalone SVG file always uses the light colours.

use maud::{Markup, html};

use crate::points::Datum;

/// Width of every figure, in the units of its view box (CSS pixels at full size).
pub(crate) const WIDTH: f64 = 760.0;
/// Margin around a standalone figure.
const MARGIN: f64 = 12.0;
/// Height of a line of text.
pub(crate) const LINE: f64 = 17.0;
/// Average width of a character, used to estimate the width of a label.
const LETTER: f64 = 6.6;

#[derive(Debug, Clone)]
pub struct Figure {
    /// Identifier, used in file names.
    pub id: String,
    pub title: String,
    /// The main result, as a sentence with numbers.
    pub caption: String,
    /// The caption, which explains how the data was measured and how to read the figure.
    pub how: String,
    /// Height of the figure, in the units of the SVG view box.
    pub height: f64,
    /// Contents of the `svg` element.
    pub body: Markup,
    /// The numbers that are drawn.
    pub points: Vec<Datum>,
}

impl Figure {
    /// Renders the figure for embedding in a page.
    #[must_use]
    pub(crate) fn inline(&self) -> Markup {
        self.svg(0.0, &html! {})
    }

    /// Renders the figure as a standalone file, with a margin and light colours.
    #[must_use]
    pub(crate) fn file(&self) -> String {
        let head = html! {
            style { (maud::PreEscaped(include_str!("figure.css"))) }
            rect class="paper" x=(n(-MARGIN)) y=(n(-MARGIN))
                width=(n(WIDTH + 2.0 * MARGIN)) height=(n(self.height + 2.0 * MARGIN)) {}
        };
        format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{}\n", self.svg(MARGIN, &head).into_string())
    }

    fn svg(&self, margin: f64, head: &Markup) -> Markup {
        let width = n(WIDTH + 2.0 * margin);
        let height = n(self.height + 2.0 * margin);
        html! {
            svg xmlns="http://www.w3.org/2000/svg" class="figure" role="img"
                viewBox={ (n(-margin)) " " (n(-margin)) " " (width) " " (height) } width=(width) height=(height) {
                title { (self.title) }
                desc { (self.caption) }
                (head)
                (self.body)
            }
        }
    }
}

/// Formats a coordinate or length with at most two decimals.
#[must_use]
pub(crate) fn n(value: f64) -> String {
    let text = format!("{value:.2}");
    let text = text.trim_end_matches('0').trim_end_matches('.');
    if text == "-0" { "0".to_owned() } else { text.to_owned() }
}

/// Estimates the width of a text.
#[must_use]
pub(crate) fn text_width(text: &str) -> f64 {
    text.chars().count() as f64 * LETTER
}

/// A linear or logarithmic mapping from values to coordinates.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scale {
    lo: f64,
    hi: f64,
    from: f64,
    to: f64,
    log: bool,
}

impl Scale {
    /// Creates a linear scale that maps values onto the coordinates `from` to `to`. The values range from 0
    /// to a round number that is at least `highest`.
    #[must_use]
    pub(crate) fn from_zero(highest: f64, from: f64, to: f64) -> Self {
        let highest = if highest > 0.0 { highest } else { 1.0 };
        let step = step(highest, 4.0);
        Self { lo: 0.0, hi: (highest / step - 1e-9).ceil() * step, from, to, log: false }
    }

    /// Creates a linear scale that maps the values `lo` to `hi` onto the coordinates `from` to `to`.
    #[must_use]
    pub(crate) fn between(lo: f64, hi: f64, from: f64, to: f64) -> Self {
        Self { lo, hi: if hi > lo { hi } else { lo + 1.0 }, from, to, log: false }
    }

    /// Creates a logarithmic scale from `lo` to `hi`, which must be positive.
    #[must_use]
    pub(crate) fn logarithmic(lo: f64, hi: f64, from: f64, to: f64) -> Self {
        Self { log: true, ..Self::between(lo, hi, from, to) }
    }

    #[must_use]
    pub(crate) fn at(&self, value: f64) -> f64 {
        let share = if self.log {
            (value / self.lo).ln() / (self.hi / self.lo).ln()
        } else {
            (value - self.lo) / (self.hi - self.lo)
        };
        self.from + share * (self.to - self.from)
    }

    /// Returns round values for the axis ticks.
    #[must_use]
    pub(crate) fn ticks(&self) -> Vec<f64> {
        if self.log {
            let decades = self.lo.log10().floor() as i32..=self.hi.log10().ceil() as i32;
            let ticks = decades.map(|power| 10_f64.powi(power));
            return ticks.filter(|tick| (self.lo * 0.999..=self.hi * 1.001).contains(tick)).collect();
        }
        let step = step(self.hi - self.lo, 4.0);
        let first = (self.lo / step - 1e-9).ceil() as i64;
        let last = (self.hi / step + 1e-9).floor() as i64;
        (first..=last).map(|tick| tick as f64 * step).collect()
    }
}

/// Returns a round step that divides `span` into about `count` parts.
fn step(span: f64, count: f64) -> f64 {
    let raw = span / count;
    let power = 10_f64.powf(raw.log10().floor());
    let digit = [1.0, 2.0, 2.5, 5.0, 10.0].into_iter().find(|digit| raw <= digit * power * 1.000_001);
    digit.unwrap_or(10.0) * power
}

/// Formats a tick value with at most three decimals.
#[must_use]
pub(crate) fn tick_label(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Area {
    /// Left edge.
    pub x: f64,
    /// Upper edge.
    pub y: f64,
    pub w: f64,
    pub h: f64,
}

impl Area {
    #[must_use]
    pub(crate) fn bottom(&self) -> f64 {
        self.y + self.h
    }

    #[must_use]
    pub(crate) fn right(&self) -> f64 {
        self.x + self.w
    }
}

/// Draws text. `anchor` is `start`, `middle` or `end`.
#[must_use]
pub(crate) fn text(x: f64, y: f64, anchor: &str, class: &str, words: &str) -> Markup {
    html! { text class=(class) x=(n(x)) y=(n(y)) text-anchor=(anchor) { (words) } }
}

#[must_use]
pub(crate) fn line(from: (f64, f64), to: (f64, f64), class: &str) -> Markup {
    html! { line class=(class) x1=(n(from.0)) y1=(n(from.1)) x2=(n(to.0)) y2=(n(to.1)) {} }
}

/// Draws a filled box with `hint` as its tooltip.
#[must_use]
pub(crate) fn bar(area: Area, class: &str, hint: &str) -> Markup {
    html! {
        rect class=(class) x=(n(area.x)) y=(n(area.y)) width=(n(area.w.max(0.0))) height=(n(area.h.max(0.0))) {
            title { (hint) }
        }
    }
}

#[must_use]
pub(crate) fn path(points: &[(f64, f64)], class: &str) -> Markup {
    let points: Vec<String> = points.iter().map(|(x, y)| format!("{},{}", n(*x), n(*y))).collect();
    html! { polyline class=(class) points=(points.join(" ")) {} }
}

/// Draws horizontal grid lines, their values on the left, and the axis name on top.
#[must_use]
pub(crate) fn y_axis(area: Area, scale: &Scale, name: &str) -> Markup {
    html! {
        @for tick in scale.ticks() {
            (line((area.x, scale.at(tick)), (area.right(), scale.at(tick)), if tick == 0.0 { "base" } else { "grid" }))
            (text(area.x - 7.0, scale.at(tick) + 4.0, "end", "tick", &tick_label(tick)))
        }
        (text(area.x - 28.0, area.y - 9.0, "start", "name", name))
    }
}

/// Draws vertical grid lines, with their values and the axis name below.
#[must_use]
pub(crate) fn x_axis(area: Area, scale: &Scale, name: &str) -> Markup {
    html! {
        @for tick in scale.ticks() {
            (line((scale.at(tick), area.y), (scale.at(tick), area.bottom()), if tick == 0.0 { "base" } else { "grid" }))
            (text(scale.at(tick), area.bottom() + 16.0, "middle", "tick", &tick_label(tick)))
        }
        (text(area.right(), area.bottom() + 32.0, "end", "name", name))
    }
}

/// The symbol of a legend entry.
#[derive(Debug, Clone)]
pub(crate) enum Key {
    /// A box with this CSS class.
    Box(String),
    /// A line with a dot.
    Line(LineStyle),
}

/// The CSS classes of a line and of its dots.
#[derive(Debug, Clone)]
pub(crate) struct LineStyle {
    pub stroke: String,
    pub dot: String,
}

impl LineStyle {
    /// Returns the classes of the line's confidence intervals.
    #[must_use]
    pub(crate) fn whisker(&self) -> String {
        self.stroke.replace("line ", "whisker ").replace("dashed ", "")
    }

    /// Returns the legend entry of a line with this style.
    #[must_use]
    pub(crate) fn key(&self, label: &str) -> (Key, String) {
        (Key::Line(self.clone()), label.into())
    }
}

/// Groups the marks of a series, so that clicking its legend entry on the page hides them.
#[must_use]
pub(crate) fn series(name: &str, marks: &Markup) -> Markup {
    html! { g data-series=(name) { title { (name) } (marks) } }
}

/// Draws the legend in rows starting at `top`. Returns it with its height.
#[must_use]
pub(crate) fn legend(entries: &[(Key, String)], top: f64) -> (Markup, f64) {
    let mut x = 0.0;
    let mut y = top;
    let mut places = Vec::new();
    for (_, words) in entries {
        let width = 26.0 + text_width(words) + 16.0;
        if x > 0.0 && x + width > WIDTH {
            x = 0.0;
            y = y + LINE + 2.0;
        }
        places.push((x, y));
        x += width;
    }
    let drawn = html! {
        @for ((key, words), (x, y)) in entries.iter().zip(&places) {
          @let name = if let Key::Box(class) = key { class } else { words };
          g class="key" data-series=(name) {
            @match key {
                Key::Box(class) => (bar(Area { x: *x + 5.0, y: *y + 2.0, w: 12.0, h: 12.0 }, class, words)),
                Key::Line(LineStyle { stroke, dot }) => {
                    (line((*x, *y + 8.0), (*x + 22.0, *y + 8.0), stroke))
                    circle class=(dot) cx=(n(*x + 11.0)) cy=(n(*y + 8.0)) r="3.5" {}
                }
            }
            (text(*x + 27.0, *y + 12.0, "start", "label", words))
          }
        }
    };
    let height = if entries.is_empty() { 0.0 } else { y + LINE + 8.0 - top };
    (drawn, height)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_end_at_round_numbers() {
        let scale = Scale::from_zero(4.3, 100.0, 0.0);
        assert_eq!(scale.ticks(), [0.0, 2.0, 4.0, 6.0]);
        assert!((scale.at(3.0) - 50.0).abs() < 1e-9);
        assert_eq!(Scale::from_zero(0.0, 0.0, 1.0).ticks().last(), Some(&1.0));
        let log = Scale::logarithmic(0.5, 100.0, 0.0, 10.0);
        assert_eq!(log.ticks(), [1.0, 10.0, 100.0]);
        assert!((log.at(100.0) - 10.0).abs() < 1e-9);
    }

    #[test]
    fn numbers_have_no_needless_digits() {
        assert_eq!([n(1.0), n(1.005_1), n(-0.0), n(-2.5)], ["1", "1.01", "0", "-2.5"]);
        assert_eq!([tick_label(0.25), tick_label(10.0), tick_label(0.0)], ["0.25", "10", "0"]);
    }
}
