//! A bar for each store, in a column for each metric and a group for each setting.

use maud::{Html, html};
use schema::experiment::{Definition, Metric};

use super::format_count;
use crate::comparison::{Cell, Sweep};
use crate::draw::{Area, Figure, Scale, WIDTH, bar, line, text, text_width};
use crate::metric::{MAIN_METRICS, describe};
use crate::palette::Palette;
use crate::points::Datum;

/// Vertical distance between bars.
const ROW: f64 = 22.0;
/// Width reserved for the value behind a bar.
const VALUE_WIDTH: f64 = 62.0;

/// One line of the figure.
enum Row<'a> {
    Heading(&'a str),
    Store { setting: &'a str, label: String, cell: &'a Cell<'a> },
}

/// Draws the metrics that `definition` shows, for every cell of `sweeps`.
pub(crate) fn draw<'a>(definition: &Definition, sweeps: &[&'a Sweep<'a>]) -> Option<Figure> {
    let cells = || sweeps.iter().flat_map(|sweep| sweep.cells());
    let mut metrics = definition.show.clone();
    metrics.retain(|metric| cells().any(|cell| cell.value(*metric).is_some()));
    metrics.truncate(MAIN_METRICS);
    if metrics.is_empty() {
        return None;
    }

    let rows = rows(sweeps);
    let widths = rows.iter().map(|row| match row {
        Row::Heading(name) => text_width(name),
        Row::Store { label, .. } => text_width(label),
    });
    let left = (widths.fold(0.0, f64::max) + 20.0).min(WIDTH / 2.0);
    let width = (WIDTH - left) / metrics.len() as f64;
    let body = html! {
        @for (index, row) in rows.iter().enumerate() { (label(row, top_of(index))) }
        @for (index, metric) in metrics.iter().enumerate() {
            (column(&rows, &sweeps[0].palette, *metric, left + width * index as f64, width))
        }
    };

    let counts: Vec<usize> = cells().map(|cell| cell.trials.len()).collect();
    let mut how: Vec<String> = sweeps.iter().map(|sweep| sweep.setting.about.clone()).collect();
    how.push(format!(
        "Lines are 95 % confidence intervals; {} per bar.",
        format_count(counts.into_iter(), "trial")
    ));
    Some(Figure {
        id: format!("{}-stores", definition.name),
        title: "What does each choice cost?".into(),
        caption: String::new(),
        how: how.join(" "),
        height: top_of(rows.len()),
        points: metrics.iter().flat_map(|metric| rows.iter().filter_map(|row| datum(row, *metric))).collect(),
        body,
    })
}

fn rows<'a>(sweeps: &[&'a Sweep<'a>]) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    for sweep in sweeps {
        let setting = sweep.setting.name.as_str();
        rows.extend((sweeps.len() > 1).then_some(Row::Heading(setting)));
        for comparison in &sweep.comparisons {
            let row = |cell| Row::Store { setting, label: Cell::name(cell) + comparison.mark(), cell };
            rows.extend(comparison.cells.iter().map(row));
        }
    }
    rows
}

fn top_of(row: usize) -> f64 {
    ROW * (row + 1) as f64
}

fn datum(row: &Row, metric: Metric) -> Option<Datum> {
    let Row::Store { setting, cell, .. } = row else { return None };
    Datum::of_cell(cell, metric, setting)
}

fn label(row: &Row, y: f64) -> Html {
    match row {
        Row::Heading(name) => html! {
            (line((0.0, y + 2.0), (WIDTH, y + 2.0), "grid"))
            (text(0.0, y + 18.0, "start", "strong", name))
        },
        Row::Store { label, .. } => text(8.0, y + 15.0, "start", "label", label),
    }
}

fn column(rows: &[Row], palette: &Palette, metric: Metric, left: f64, width: f64) -> Html {
    let bars = rows.iter().enumerate().filter_map(|(index, row)| match row {
        Row::Heading(_) => None,
        Row::Store { cell, .. } => Some((top_of(index), cell, cell.estimate(metric)?)),
    });
    let bars: Vec<_> = bars.collect();
    let highest =
        bars.iter().map(|(.., it)| it.bounds().map_or(it.value, |(_, high)| high)).fold(0.0, f64::max);
    let scale = Scale::between(0.0, highest, left, left + width - VALUE_WIDTH);
    let x = |value: f64| scale.at(value).max(left);

    html! {
        (text(left, 12.0, "start", "strong", describe(metric).name))
        @for (y, cell, estimate) in bars {
            @let (low, high) = estimate.bounds().unwrap_or((estimate.value, estimate.value));
            @let area = Area { x: left, y: y + 4.0, w: x(estimate.value) - left, h: ROW - 8.0 };
            @let class = palette.fill(cell.store);
            (bar(area, &class, &describe(metric).unit.show_estimate(estimate)))
            (line((x(low), y + ROW / 2.0), (x(high), y + ROW / 2.0), "floor"))
            (text(x(high) + 5.0, y + 15.0, "start", "small", &cell.show(metric)))
        }
    }
}
