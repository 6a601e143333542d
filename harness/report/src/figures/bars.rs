//! Stacked horizontal bars with a legend, used for recovery stages and byte counts.

use maud::{Markup, html};

use crate::draw::{Area, Key, Scale, WIDTH, bar, legend, text, x_axis};

/// Vertical distance between bars.
const ROW: f64 = 30.0;
/// Width reserved for the labels to the left of the bars.
const NAMES: f64 = 170.0;

#[derive(Debug)]
pub(super) struct Part {
    /// CSS class that sets the colour of this part of the bar.
    pub class: String,
    /// Tooltip text.
    pub hint: String,
    /// Length of this part of the bar, in the unit of the axis.
    pub length: f64,
}

#[derive(Debug)]
pub(super) struct Bar {
    pub label: String,
    /// The bar's parts, from left to right.
    pub parts: Vec<Part>,
    /// Label at the end of the bar.
    pub end: String,
}

impl Bar {
    fn length(&self) -> f64 {
        self.parts.iter().map(|part| part.length).sum()
    }
}

/// Draws `bars` over an axis called `name`. Returns the drawing and its height.
pub(super) fn stacked(bars: &[Bar], keys: &[(Key, String)], name: &str) -> (Markup, f64) {
    let (legend, top) = legend(keys, 0.0);
    let area = Area { x: NAMES, y: top + 6.0, w: WIDTH - NAMES - 70.0, h: ROW * bars.len() as f64 };
    let longest = bars.iter().map(Bar::length).fold(0.0, f64::max);
    let x = Scale::from_zero(longest, area.x, area.right());
    let drawn = html! {
        (legend)
        (x_axis(area, &x, name))
        @for (index, drawn) in bars.iter().enumerate() { (one(drawn, area.y + ROW * index as f64, &x)) }
    };
    (drawn, area.bottom() + 40.0)
}

fn one(drawn: &Bar, y: f64, x: &Scale) -> Markup {
    let ends = drawn.parts.iter().scan(0.0, |end, part| {
        *end += part.length;
        Some((part, *end - part.length, *end))
    });
    html! {
        (text(NAMES - 10.0, y + 19.0, "end", "label", &drawn.label))
        @for (part, from, until) in ends {
            (bar(
                Area { x: x.at(from), y: y + 5.0, w: x.at(until) - x.at(from), h: ROW - 10.0 },
                &format!("seam {}", part.class),
                &part.hint,
            ))
        }
        (text(x.at(drawn.length()) + 6.0, y + 19.0, "start", "small", &drawn.end))
    }
}
