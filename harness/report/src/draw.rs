//! SVG primitives for figures: scales, axes, legends and marks. Independent of what is measured.
//!
//! Colours are set through the CSS classes in `figure.css`. An embedded figure therefore follows the page's
//! light or dark theme, while a standalone SVG file always uses the light colours.

use maud::{Html, html};
use schema::exit::printable;

use crate::palette::LineStyle;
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
    /// The question that the figure answers.
    pub title: String,
    /// The job that was measured, or the main result. May be empty.
    pub caption: String,
    /// The caption, which explains how the data was measured and how to read the figure.
    pub how: String,
    /// Height of the figure, in the units of the SVG view box.
    pub height: f64,
    /// Contents of the `svg` element.
    pub body: Html,
    /// The numbers that are drawn.
    pub points: Vec<Datum>,
}

impl Figure {
    /// Renders the figure for embedding in a page.
    #[must_use]
    pub(crate) fn inline(&self) -> Html {
        self.svg(0.0, &html! {})
    }

    /// Renders the figure as a standalone file, with a margin and light colours.
    #[must_use]
    pub(crate) fn file(&self) -> String {
        let head = html! {
            style { (Html::from_already_escaped_const(include_str!("figure.css"))) }
            rect class="paper" x=(n(-MARGIN)) y=(n(-MARGIN))
                width=(n(WIDTH + 2.0 * MARGIN)) height=(n(self.height + 2.0 * MARGIN)) {}
        };
        // XML cannot hold control characters, not even escaped.
        let svg = printable(&self.svg(MARGIN, &head).into_string());
        format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n{svg}\n")
    }

    fn svg(&self, margin: f64, head: &Html) -> Html {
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

    /// Creates a logarithmic scale with some room around the positive ones of `values`.
    #[must_use]
    pub(crate) fn around(values: impl Iterator<Item = f64>, from: f64, to: f64) -> Self {
        const ROOM: f64 = 1.6;
        let positive = values.filter(|value| *value > 0.0).map(|value| (value, value));
        let (least, most) = positive.reduce(|a, b| (a.0.min(b.0), a.1.max(b.1))).unwrap_or((1.0, 1.0));
        Self::logarithmic(least / ROOM, most * ROOM, from, to)
    }

    /// Returns whether `value` has a place on this scale.
    #[must_use]
    pub(crate) fn has(&self, value: f64) -> bool {
        !self.log || value > 0.0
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
            let digits: &[f64] = if self.hi / self.lo < 200.0 { &[1.0, 2.0, 5.0] } else { &[1.0] };
            let ticks = decades.flat_map(|power| digits.iter().map(move |digit| digit * 10_f64.powi(power)));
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
pub(crate) fn text(x: f64, y: f64, anchor: &str, class: &str, words: &str) -> Html {
    html! { text class=(class) x=(n(x)) y=(n(y)) text-anchor=(anchor) { (words) } }
}

/// Writes `name` above `area`, in two lines if it is too wide.
#[must_use]
pub(crate) fn heading(name: &str, area: Area, class: &str) -> Html {
    let gap = name.find(", ").map(|comma| comma + 1).or_else(|| name.find(' '));
    let (upper, lower) = name.split_at(gap.filter(|_| text_width(name) > area.w).unwrap_or(0));
    let middle = area.x + area.w / 2.0;
    html! {
        (text(middle, area.y - 20.0, "middle", class, upper))
        (text(middle, area.y - 6.0, "middle", class, lower.trim_start()))
    }
}

#[must_use]
pub(crate) fn line(from: (f64, f64), to: (f64, f64), class: &str) -> Html {
    html! { line class=(class) x1=(n(from.0)) y1=(n(from.1)) x2=(n(to.0)) y2=(n(to.1)) {} }
}

/// Draws a filled box with `hint` as its tooltip.
#[must_use]
pub(crate) fn bar(area: Area, class: &str, hint: &str) -> Html {
    html! {
        rect class=(class) x=(n(area.x)) y=(n(area.y)) width=(n(area.w.max(0.0))) height=(n(area.h.max(0.0))) {
            title { (hint) }
        }
    }
}

#[must_use]
pub(crate) fn path(points: &[(f64, f64)], class: &str) -> Html {
    Turn::ALONE.path(points, class)
}

/// A line's place among those that coincide with it. They take turns in dashes, so that none hides another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Turn {
    index: usize,
    count: usize,
}

impl Turn {
    const ALONE: Self = Self { index: 0, count: 1 };
    /// Lines coincide if most of their points are closer than this.
    const NEAR: f64 = 4.0;
    const DASH: f64 = 7.0;

    /// Returns the turn of `lines[own]`.
    #[must_use]
    pub(crate) fn among(lines: &[Vec<(f64, f64)>], own: usize) -> Self {
        let coincides = |other: &&Vec<(f64, f64)>| {
            let near =
                other.iter().zip(&lines[own]).filter(|(a, b)| (a.0 - b.0).hypot(a.1 - b.1) < Self::NEAR);
            4 * near.count() > 3 * lines[own].len()
        };
        let index = lines[..own].iter().filter(coincides).count();
        Self { index, count: index + 1 + lines[own + 1..].iter().filter(coincides).count() }
    }

    /// Returns whether this line draws its dot at the point with this `number`.
    #[must_use]
    pub(crate) fn has_dot(self, number: usize) -> bool {
        number % self.count == self.index
    }

    /// The lowest line is solid, and shows wherever the others have a gap.
    #[must_use]
    pub(crate) fn path(self, points: &[(f64, f64)], class: &str) -> Html {
        let points = Vec::from_iter(points.iter().map(|(x, y)| format!("{},{}", n(*x), n(*y))));
        let gap = Self::DASH * (self.count - 1) as f64;
        let offset = Self::DASH * (self.count - self.index) as f64;
        let dashes = format!("stroke-dasharray:{} {gap};stroke-dashoffset:{offset}", Self::DASH);
        html! { polyline class=(class) style=[(self.index > 0).then_some(dashes)] points=(points.join(" ")) {} }
    }
}

/// Width reserved for the values of a vertical axis.
pub(crate) const Y_LABELS: f64 = 60.0;

/// Draws horizontal grid lines, their values on the left, and the panel's `title` on top.
#[must_use]
pub(crate) fn y_axis(area: Area, scale: &Scale, title: &str, show: impl Fn(f64) -> String) -> Html {
    html! {
        @for tick in scale.ticks() {
            (line((area.x, scale.at(tick)), (area.right(), scale.at(tick)), if tick == 0.0 { "base" } else { "grid" }))
            (text(area.x - 7.0, scale.at(tick) + 4.0, "end", "tick", &show(tick)))
        }
        (text(area.x - Y_LABELS, area.y - 14.0, "start", "strong", title))
    }
}

/// Draws vertical grid lines, with their values and the axis name below.
#[must_use]
pub(crate) fn x_axis(area: Area, scale: &Scale, name: &str, show: impl Fn(f64) -> String) -> Html {
    html! {
        @for tick in scale.ticks() {
            (line((scale.at(tick), area.y), (scale.at(tick), area.bottom()), if tick == 0.0 { "base" } else { "grid" }))
            (text(scale.at(tick), area.bottom() + 16.0, "middle", "tick", &show(tick)))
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

impl LineStyle {
    /// Returns the legend entry of a line with this style.
    #[must_use]
    pub(crate) fn key(&self, label: &str) -> (Key, String) {
        (Key::Line(self.clone()), label.into())
    }
}

/// Groups the marks of a series, so that clicking its legend entry on the page hides them.
#[must_use]
pub(crate) fn series(name: &str, marks: &Html) -> Html {
    html! { g data-series=(name) { title { (name) } (marks) } }
}

/// Draws the legend in rows starting at `top`. Returns it with its height.
#[must_use]
pub(crate) fn legend(entries: &[(Key, String)], top: f64) -> (Html, f64) {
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
    use crate::metric::Unit;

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
    fn a_file_holds_no_control_characters() {
        let figure = Figure {
            id: String::new(),
            title: "a\x1b[2Jb".into(),
            caption: String::new(),
            how: String::new(),
            height: 1.0,
            body: html! {},
            points: Vec::new(),
        };
        assert!(figure.file().contains("<title>a[2Jb</title>"));
    }

    #[test]
    fn only_lines_that_coincide_take_turns() {
        let lines = [0.0, 50.0, 1.0].map(|y| vec![(0.0, y), (100.0, y)]);
        let turns = [0, 1, 2].map(|own| Turn::among(&lines, own));
        assert_eq!(turns, [Turn { index: 0, count: 2 }, Turn::ALONE, Turn { index: 1, count: 2 }]);

        let is_dashed = turns.map(|turn| turn.path(&lines[0], "line").into_string().contains("dasharray"));
        assert_eq!(is_dashed, [false, false, true]);
    }

    #[test]
    fn numbers_have_no_needless_digits() {
        assert_eq!([n(1.0), n(1.005_1), n(-0.0), n(-2.5)], ["1", "1.01", "0", "-2.5"]);
        assert_eq!([0.25, 10.0, 0.0].map(|tick| Unit::Count.show_tick(tick)), ["0.25", "10", "0"]);
    }
}
