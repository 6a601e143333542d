//! Maps of duels: each field has the ratio of two stores' costs, in the colour of the winner.

use maud::{Html, html};
use schema::experiment::{Metric, Point};

use super::format_count;
use crate::axis::Axis;
use crate::comparison::{Comparison, Sweep};
use crate::draw::{Area, Figure, Key, LINE, WIDTH, bar, heading, legend, n, text, text_width};
use crate::duel::{Duel, FLAW_MARK, Opponents};
use crate::flips::Variants;
use crate::metric::{capitalized, describe};

const ROW: f64 = 24.0;
/// The space between two panels.
const GAP: f64 = 14.0;
/// A win by this factor has the strongest colour.
const STRONGEST_RATIO: f64 = 4.0;
/// The opacities of the narrowest and of the clearest win. Text is legible on both.
const OPACITIES: (f64, f64) = (0.22, 0.65);

/// Draws a panel for each of `metrics` in each of `sweeps` that varies two numeric options.
pub(crate) fn winners<'a>(
    id: String,
    sweeps: &[&'a Sweep<'a>],
    opponents: Opponents<'a>,
    metrics: &[Metric],
) -> Option<Figure> {
    let grids = Vec::from_iter(sweeps.iter().filter_map(|sweep| Grid::of(sweep)));
    let first = grids.first()?;
    let map = Map { sweeps, opponents, metrics };
    let (legend, top) = map.legend();

    let left =
        grids.iter().flat_map(Grid::row_labels).map(|label| text_width(&label)).fold(0.0, f64::max) + 8.0;
    let has_one_axis = grids.iter().all(|grid| grid.row_labels() == first.row_labels());
    let labelled = if has_one_axis { 1 } else { grids.len() };
    let width = (WIDTH + GAP - left * labelled as f64) / grids.len() as f64;
    let rows = grids.iter().map(|grid| grid.rows.len()).max()?;
    let band = 2.0 * LINE + ROW * rows as f64;
    let area = |metric: usize, grid: usize| Area {
        x: left * (grid + 1).min(labelled) as f64 + width * grid as f64,
        y: top + 4.5 * LINE + band * metric as f64,
        w: width - GAP,
        h: ROW * rows as f64,
    };

    let body = html! {
        (legend)
        @for (column, grid) in grids.iter().enumerate() {
            @let above = Area { y: top + 2.2 * LINE, ..area(0, column) };
            (heading(&grid.sweep.setting.name, above, "strong"))
            (grid.column_labels(Area { y: above.y + 0.7 * LINE, ..above }))
        }
        @for (row, metric) in metrics.iter().enumerate() {
            (text(0.0, area(row, 0).y - 7.0, "start", "strong", &capitalized(describe(*metric).name)))
            @for (column, grid) in grids.iter().enumerate() {
                (grid.fields(&map, *metric, area(row, column), column < labelled))
            }
        }
    };
    let title = format!("Where does {} beat {}?", opponents.rival, opponents.reference);
    Some(map.figure(id, title, body, area(metrics.len(), 0).y - 2.0 * LINE))
}

/// Draws a column for each named point of `sweeps`, a row for each combination of their `vary`, and a panel for each of
/// `metrics`.
pub(crate) fn variants<'a>(
    id: String,
    sweeps: &[&'a Sweep<'a>],
    opponents: Opponents<'a>,
    metrics: &[Metric],
) -> Option<Figure> {
    let groups = Vec::from_iter(sweeps.iter().map(|sweep| (sweep.setting, Variants::all(sweep))));
    let columns = sweeps.iter().map(|sweep| sweep.setting.points.len()).max().filter(|count| *count > 1)?;
    let map = Map { sweeps, opponents, metrics };
    let (legend, top) = map.legend();

    let labels = groups.iter().flat_map(|(_, rows)| rows).map(|row| text_width(&row.label) + 8.0);
    let left = labels.fold(0.0, f64::max).min(WIDTH / 2.0);
    let width = (WIDTH + GAP - left) / metrics.len() as f64;
    let step = (width - GAP) / columns as f64;
    let area = |panel: usize, column: usize, y: f64| Area {
        x: left + width * panel as f64 + step * column as f64,
        y,
        w: step,
        h: ROW,
    };

    let mut parts = vec![legend];
    let mut y = top + LINE;
    for (panel, metric) in metrics.iter().enumerate() {
        parts.push(text(area(panel, 0, y).x, y, "start", "strong", &capitalized(describe(*metric).name)));
    }
    for (index, (setting, rows)) in groups.iter().enumerate() {
        if index == 0 || setting.points != groups[index - 1].0.points {
            y += 2.2 * LINE;
            parts.extend((0..metrics.len()).map(|panel| point_names(&setting.points, area(panel, 0, y))));
        }
        y += ROW;
        parts.push(text(0.0, y - 6.0, "start", "strong", &setting.name));

        for Variants { label, comparisons } in rows {
            parts.push(text(0.0, y + 16.0, "start", "tick", label));
            for (panel, metric) in metrics.iter().enumerate() {
                let fields = comparisons.iter().enumerate();
                parts.extend(fields.map(|(column, it)| map.field(it, *metric, area(panel, column, y))));
            }
            y += ROW;
        }
    }

    let title =
        format!("Does the verdict on {} and {} survive a change?", opponents.rival, opponents.reference);
    Some(map.figure(id, title, html! { @for part in parts { (part) } }, y))
}

/// Writes the names of `points` above columns like the `first`. These are narrow, so neighbours share an equal last word.
fn point_names(points: &[Point], first: Area) -> Html {
    let middle = |column: usize| first.x + first.w * (column as f64 + 0.5);
    let words = points.iter().map(|point| point.name.rsplit_once(' ').unwrap_or(("", &point.name)));
    let names = Vec::from_iter(words.enumerate());

    html! {
        @for (column, (upper, _)) in &names {
            (text(middle(*column), first.y - 20.0, "middle", "small", upper))
        }
        @for neighbours in names.chunk_by(|(_, (_, left)), (_, (_, right))| left == right) {
            @let (column, (_, lower)) = neighbours[0];
            @let x = middle(column).midpoint(middle(column + neighbours.len() - 1));
            (text(x, first.y - 6.0, "middle", "small", lower))
        }
    }
}

/// What both kinds of map have in common.
struct Map<'a, 'b> {
    sweeps: &'b [&'a Sweep<'a>],
    opponents: Opponents<'a>,
    metrics: &'b [Metric],
}

impl<'a> Map<'a, '_> {
    fn fill(&self, store: &str) -> String {
        self.sweeps[0].palette.fill(store)
    }

    fn legend(&self) -> (Html, f64) {
        let Opponents { rival, reference } = self.opponents;
        let keys = [
            (Key::Box(self.fill(rival)), format!("{rival} wins (below 1)")),
            (Key::Box(self.fill(reference)), format!("{reference} wins (above 1)")),
            (Key::Box("f-even".into()), "tie or undecided".into()),
        ];
        legend(&keys, 0.0)
    }

    fn field(&self, comparison: &'a Comparison<'a>, metric: Metric, area: Area) -> Html {
        let Some(duel) = self.opponents.at(comparison) else { return html! {} };
        let (class, opacity) = match duel.winner(metric).zip(duel.ratio(metric)) {
            Some((winner, ratio)) => {
                let strength = ratio.value.log(STRONGEST_RATIO).abs().min(1.0);
                (self.fill(winner), OPACITIES.0 + strength * (OPACITIES.1 - OPACITIES.0))
            }
            None => ("f-even".into(), 1.0),
        };

        let hint = [duel.rival, duel.reference].map(|cell| format!("{}: {}", cell.store, cell.show(metric)));
        let inner = Area { w: area.w - 2.0, h: area.h - 2.0, ..area };
        html! {
            g opacity=(n(opacity)) { (bar(inner, &class, &hint.join("; "))) }
            (text(inner.x + inner.w / 2.0, inner.y + 15.0, "middle", "label", &duel.show(metric)))
        }
    }

    fn figure(&self, id: String, title: String, body: Html, height: f64) -> Figure {
        let of_sweep = |sweep: &&'a Sweep<'a>| {
            let setting = sweep.setting.name.as_str();
            sweep.comparisons.iter().filter_map(move |it| Some((self.opponents.at(it)?, setting)))
        };
        let duels: Vec<(Duel, &str)> = self.sweeps.iter().flat_map(of_sweep).collect();

        let seeds = format_count(duels.iter().map(|(duel, _)| duel.rival.trials.len()), "seed");
        let mut how = format!("{} Each field has {seeds}.", self.opponents.rule());
        if self.metrics.contains(&Metric::JobTime) {
            how += " The job time leaves out an interrupted round.";
        }
        if self.metrics.contains(&Metric::BusiestNode) {
            how += " The busiest node counts only what the store sends.";
        }
        if !duels.iter().all(|(duel, _)| duel.is_flawless()) {
            how += &format!(" At a `{FLAW_MARK}`, a job failed or lost a checkpoint.");
        }
        if duels.iter().any(|(duel, _)| duel.comparison.is_unconfirmed) {
            how += " At a †, real processes do not confirm the simulator, and no store wins.";
        }

        let points = duels.iter().flat_map(|(duel, setting)| duel.data(self.metrics, setting)).collect();
        Figure { id, title, caption: String::new(), how, height, body, points }
    }
}

/// The points of a sweep, by the values of its two axes.
struct Grid<'a> {
    sweep: &'a Sweep<'a>,
    down: &'a Axis,
    across: &'a Axis,
    /// Descending, as on a vertical axis.
    rows: Vec<f64>,
    columns: Vec<f64>,
}

impl<'a> Grid<'a> {
    fn of(sweep: &'a Sweep<'a>) -> Option<Self> {
        let [down, across] = &sweep.axes[..] else { return None };
        let rows = down.sorted_values().into_iter().rev().collect();
        Some(Self { sweep, down, across, rows, columns: across.sorted_values() })
    }

    fn row_labels(&self) -> Vec<String> {
        self.rows.iter().map(|value| format!("{} {}", self.down.show(*value), self.down.noun())).collect()
    }

    fn column_labels(&self, area: Area) -> Html {
        let step = area.w / self.columns.len() as f64;
        html! {
            (text(area.x + area.w / 2.0, area.y, "middle", "name", self.across.noun()))
            @for (index, value) in self.columns.iter().enumerate() {
                (text(area.x + step * (index as f64 + 0.5), area.y + LINE, "middle", "tick", &self.across.show(*value)))
            }
        }
    }

    fn fields(&self, map: &Map<'a, '_>, metric: Metric, area: Area, has_labels: bool) -> Html {
        let step = area.w / self.columns.len() as f64;
        let position =
            |values: &[f64], value: f64| values.iter().take_while(|it| **it != value).count() as f64;
        html! {
            @for (row, label) in self.row_labels().iter().enumerate().filter(|_| has_labels) {
                (text(area.x - 8.0, area.y + ROW * row as f64 + 15.0, "end", "tick", label))
            }
            @for (index, comparison) in self.sweep.comparisons.iter().enumerate() {
                @let x = area.x + step * position(&self.columns, self.across.values[index]);
                @let y = area.y + ROW * position(&self.rows, self.down.values[index]);
                (map.field(comparison, metric, Area { x, y, w: step, h: ROW }))
            }
        }
    }
}
