//! Plots idle traffic and needless elections against the recovery time that they buy.

use maud::{Html, html};
use schema::experiment::Metric;

use super::format_count;
use crate::draw::{Area, Figure, Scale, WIDTH, Y_LABELS, legend, line, n, path, series, x_axis, y_axis};
use crate::metric::{Unit, describe};
use crate::points::Datum;
use crate::price::{Curve, PRICES};

pub(crate) fn draw(experiment: &str, curves: &[Curve]) -> Option<Figure> {
    let keys = Vec::from_iter(curves.iter().map(|it| it.sweep.palette.style(it.store).key(it.store)));
    let (legend, top) = legend(&keys, 0.0);
    let left = Area { x: Y_LABELS, y: top + 32.0, w: WIDTH / 2.0 - Y_LABELS - 16.0, h: 230.0 };
    let right = Area { x: left.x + WIDTH / 2.0, ..left };

    let values = |price| curves.iter().flat_map(move |curve| curve.points(price)).map(|(_, value)| value);
    let idle = Scale::around(values(Metric::IdleBytes), left.bottom(), left.y);
    let most_needless = values(Metric::NeedlessElections).fold(0.0, f64::max);
    let needless = Scale::from_zero(most_needless, right.bottom(), right.y);
    let body = html! {
        (legend)
        (panel(curves, Metric::IdleBytes, "Idle traffic of all nodes, per second", left, idle))
        (panel(curves, Metric::NeedlessElections, "Needless elections per job", right, needless))
    };

    let metrics = [&[Metric::Recovery][..], &PRICES].concat();
    let cells =
        curves.iter().flat_map(|curve| curve.cells.iter().map(|cell| (cell, &curve.sweep.setting.name)));
    Some(Figure {
        id: format!("{experiment}-price"),
        title: "What does a fast failover cost?".into(),
        caption: curves.first()?.sweep.setting.about.clone(),
        how: format!(
            "Each dot is one choice of timers, with {}. A curve turns back where shorter timers slow the recovery \
             down. Recovery runs from the fault until a new aggregator serves; horizontal lines are the 95 % \
             confidence intervals of its median. A needless election replaces a healthy aggregator.",
            format_count(cells.clone().map(|(cell, _)| cell.trials.len()), "trial")
        ),
        height: left.bottom() + 40.0,
        body,
        points: cells.flat_map(|(cell, setting)| Datum::with_failures(cell, &metrics, setting)).collect(),
    })
}

fn panel(curves: &[Curve], price: Metric, title: &str, area: Area, y: Scale) -> Html {
    let times_ns = curves.iter().flat_map(|curve| curve.points(Metric::IdleBytes)).map(|(ns, _)| ns);
    let x = Scale::around(times_ns, area.x, area.right());
    html! {
        (y_axis(area, &y, title, |tick| describe(price).unit.show_tick(tick)))
        (x_axis(area, &x, "recovery time", |tick| Unit::Nanoseconds.show_tick(tick)))
        @for curve in curves { (series(curve.store, &marks(curve, price, area, &x, &y))) }
    }
}

fn marks(curve: &Curve, price: Metric, area: Area, x: &Scale, y: &Scale) -> Html {
    let style = curve.sweep.palette.style(curve.store);
    let dots = curve.cells.iter().filter_map(|cell| {
        let recovery = cell.estimate(Metric::Recovery).filter(|it| x.has(it.value))?;
        let value = cell.value(price).filter(|value| y.has(*value))?;
        Some((cell, recovery, y.at(value)))
    });
    let dots = Vec::from_iter(dots);
    let places = Vec::from_iter(dots.iter().map(|(_, recovery, height)| (x.at(recovery.value), *height)));
    let across = |ns: f64| x.at(ns).clamp(area.x, area.right());

    html! {
        (path(&places, &style.stroke))
        @for (cell, recovery, height) in dots {
            @if let Some((low, high)) = recovery.bounds() {
                (line((across(low), height), (across(high), height), &style.whisker()))
            }
            circle class=(style.dot) cx=(n(x.at(recovery.value))) cy=(n(height)) r="3.2" {
                title { (cell.name()) ": " (cell.show(price)) " at " (cell.show(Metric::Recovery)) }
            }
        }
    }
}
