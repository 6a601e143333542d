//! A heat map of one metric, with a row for each point of an experiment and a column for each store.

use maud::{Html, html};
use schema::experiment::{Definition, Metric};

use crate::comparison::{Cell, Comparison, Sweep};
use crate::draw::{Area, Figure, LINE, WIDTH, bar, heading, n, text, text_width};
use crate::metric::describe;
use crate::points::Datum;
use crate::ranking::Ranking;

const ROW: f64 = 20.0;
/// What a second line of text adds to a row.
const FURTHER_LINE: f64 = 14.0;
const FRAME_INSET: f64 = 6.0;
/// The height of the stores' names.
const HEAD: f64 = 2.0 * LINE + 4.0;
/// The opacity of the highest value, on which text is still legible.
const DARKEST: f64 = 0.55;

pub(crate) fn draw(definition: &Definition, sweeps: &[Sweep], metric: Metric) -> Figure {
    let cells = || sweeps.iter().flat_map(Sweep::cells);
    let mut stores = Vec::from_iter(definition.stores.iter().map(|store| store.name.as_str()));
    stores.retain(|store| cells().any(|cell| cell.store == *store));
    let highest = cells().filter_map(|cell| cell.value(metric)).fold(f64::MIN_POSITIVE, f64::max);

    let mut rows: Vec<(String, &Comparison)> = Vec::new();
    let mut points = Vec::new();
    for sweep in sweeps {
        rows.extend(sweep.comparisons.iter().map(|it| (sweep.setting.label(&it.point) + it.mark(), it)));
        points.extend(
            sweep.cells().flat_map(|cell| Datum::with_failures(cell, &[metric], &sweep.setting.name)),
        );
    }

    let left = rows.iter().map(|(label, _)| text_width(label) + 8.0).fold(0.0, f64::max).min(WIDTH / 2.0);
    let width = (WIDTH - left) / stores.len() as f64;
    let mut tops = vec![HEAD];
    for (row, (_, comparison)) in rows.iter().enumerate() {
        let lines = comparison.shown().map(|cell| words(cell, metric).len()).max().unwrap_or(1);
        tops.push(tops[row] + ROW + FURTHER_LINE * (lines - 1) as f64);
    }
    let area = |row: usize, column: usize| Area {
        x: left + width * column as f64,
        y: tops[row],
        w: width - 2.0,
        h: tops[row + 1] - tops[row] - 2.0,
    };
    let body = html! {
        @for (column, store) in stores.iter().enumerate() { (heading(store, area(0, column), "strong")) }
        @for (row, (label, comparison)) in rows.iter().enumerate() {
            @let best = Ranking::at(comparison, definition.rank).best;
            (text(0.0, area(row, 0).y + 13.0, "start", "label", label))
            @for (column, store) in stores.iter().enumerate() {
                @if let Some(cell) = comparison.cell(store) {
                    @let is_best = best.iter().any(|it| it.store == *store);
                    (field(cell, metric, highest, is_best, area(row, column)))
                }
            }
        }
    };

    let description = describe(metric);
    let frames = if definition.rank { " No store beats a framed one." } else { "" };
    Figure {
        id: format!("{}-{}", definition.name, description.name.replace([' ', '/'], "-")),
        title: format!("Where does a store fail, and what is its {} elsewhere?", description.name),
        caption: String::new(),
        how: format!(
            "Blue: {}. Orange: the jobs that finished, and the checkpoints that were lost.{frames}",
            description.meaning
        ),
        height: tops[rows.len()],
        body,
        points,
    }
}

/// A cost says little about a store that has failed, so the failure takes its place.
fn words(cell: &Cell, metric: Metric) -> Vec<String> {
    if cell.is_flawless() {
        return vec![cell.show(metric)];
    }

    let finished = (!cell.always_finishes()).then(|| cell.show_finished());
    let lost = (cell.checkpoints_lost() > 0).then(|| format!("{} lost", cell.checkpoints_lost()));
    finished.into_iter().chain(lost).collect()
}

fn field(cell: &Cell, metric: Metric, highest: f64, is_best: bool, area: Area) -> Html {
    let (class, intensity) = match cell.checkpoints_lost() {
        0 if cell.always_finishes() => ("f-cost", cell.value(metric).unwrap_or(0.0).max(0.0) / highest),
        0 => ("f-failure", 1.0 - cell.value(Metric::Finished).unwrap_or(0.0)),
        _ => ("f-failure", 1.0),
    };
    let hint =
        format!("{}; {} finish; {} lost", cell.show(metric), cell.show_finished(), cell.checkpoints_lost());
    // At its edges, the frames of two neighbours would seem to frame the field between them.
    let frame = Area { x: area.x + FRAME_INSET, w: area.w - 2.0 * FRAME_INSET, ..area };
    html! {
        g opacity=(n(DARKEST * intensity.sqrt())) { (bar(area, class, &hint)) }
        @if is_best { (bar(frame, "base none", &hint)) }
        @for (line, words) in words(cell, metric).iter().enumerate() {
            (text(area.x + area.w / 2.0, area.y + 13.0 + FURTHER_LINE * line as f64, "middle", "label", words))
        }
    }
}
