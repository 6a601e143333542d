//! Figure of the distribution of election times. It also shows their lower bound (the floor): the earliest
//! time at which the election timer of an eligible node could expire.

use maud::{Html, html};
use schema::rows::Election;
use schema::units::{exact_ms, show_ns};
use stats::{estimate, quantile};

use super::{CONFIDENCE, format_count};
use crate::draw::{Area, Figure, Key, Scale, WIDTH, legend, line, n, path, series, text, x_axis};
use crate::palette::{LineStyle, line_style};
use crate::points::Datum;
use crate::study::Elections;

/// Times in ms that are marked on the figure's time axis. For each of them, the figure's summary gives the
/// share of elections that took less time.
const MARKS_MS: [u64; 4] = [80, 100, 150, 300];
/// Maximum points per curve; more would not be visible.
const POINTS: usize = 400;

struct Curve {
    label: String,
    style: LineStyle,
    agreed: Vec<u64>,
    floor: Vec<u64>,
}

pub(crate) fn draw(folders: &[Elections]) -> Option<Figure> {
    let curves: Vec<Curve> =
        folders.iter().flat_map(curves).filter(|curve| !curve.agreed.is_empty()).collect();
    let all_ns: Vec<u64> = curves.iter().flat_map(|curve| curve.agreed.clone()).collect();
    let last = quantile(&all_ns, 0.995)?;

    let (body, height) = body(&curves, last as f64 / 1e6);
    Some(Figure {
        id: "elections".into(),
        title: "How long does an election take?".into(),
        caption: caption(&curves),
        how: format!(
            "Share of elections in which all survivors agreed within a given time after the fault; {} \
             per curve. Thin lines show the lower bound: the earliest time at which an eligible \
             survivor's timer could expire. The axis ends at the 99.5th percentile.",
            format_count(curves.iter().map(|curve| curve.agreed.len()), "election")
        ),
        height,
        body,
        points: curves.iter().flat_map(points).collect(),
    })
}

/// Returns each percentile of both distributions.
fn points(curve: &Curve) -> Vec<Datum> {
    let mut points = Vec::new();
    for (quantity, times_ns) in [("survivors agree", &curve.agreed), ("lower bound", &curve.floor)] {
        for percent in 1..=100 {
            points.extend(times_ns.get((percent * times_ns.len()).div_ceil(100) - 1).map(|ns| Datum {
                value: *ns as f64,
                samples: times_ns.len(),
                ..Datum::new(&curve.label, percent, quantity, "ns")
            }));
        }
    }
    points
}

/// Groups a folder's elections by setting, in order of first occurrence.
pub(crate) fn settings_of(elections: &Elections) -> Vec<(String, Vec<&Election>)> {
    let mut settings: Vec<(String, Vec<&Election>)> = Vec::new();
    for row in &elections.rows {
        let label = setting(row);
        match settings.iter_mut().find(|(known, _)| *known == label) {
            Some((_, rows)) => rows.push(row),
            None => settings.push((label, vec![row])),
        }
    }
    settings
}

/// Returns one curve for each combination of settings in a folder of election results.
fn curves(elections: &Elections) -> Vec<Curve> {
    let curves = settings_of(elections).into_iter().map(|(label, rows)| {
        let fast = rows[0].fast_failover;
        let backend = rows[0].backend.replace('_', "-");
        let sorted = |pick: fn(&Election) -> u64| {
            let mut values: Vec<u64> = rows.iter().map(|row| pick(row)).collect();
            values.sort_unstable();
            values
        };
        Curve {
            label,
            style: line_style(&backend, fast),
            agreed: sorted(|row| row.agreed_ns),
            floor: sorted(|row| row.floor_ns),
        }
    });
    curves.collect()
}

fn setting(row: &Election) -> String {
    let fast = if row.fast_failover { ", fast failover" } else { "" };
    let fault = if row.fault == "kill" { String::new() } else { format!(", {}", row.fault) };
    let logs = if !row.equal_logs { ", unequal logs" } else { "" };
    let lo = exact_ms(row.election_timeout_lo_ns);
    let hi = exact_ms(row.election_timeout_hi_ns);
    format!(
        "{}, {} nodes, {}–{} ms{fast}{logs}{fault}",
        row.backend,
        row.nodes,
        lo.trim_end_matches("ms"),
        hi.trim_end_matches("ms")
    )
}

fn caption(curves: &[Curve]) -> String {
    let words = curves.iter().filter_map(|curve| {
        let agreed = estimate(&curve.agreed, CONFIDENCE)?;
        let shares = MARKS_MS.into_iter().filter_map(|ms| {
            let below = curve.agreed.partition_point(|ns| *ns < ms * 1_000_000);
            // Skip 0 % and 100 %, which add no information.
            (1..curve.agreed.len())
                .contains(&below)
                .then(|| format!("; {:.1} % below {ms} ms", 100.0 * below as f64 / curve.agreed.len() as f64))
        });
        let shares: String = shares.collect();
        // The election time is also given as a multiple of its lower bound, unless the bound is 0. It is 0
        // with `--fast-failover`, which detects a crash without waiting for a timeout.
        let floor = estimate(&curve.floor, CONFIDENCE).filter(|floor| floor.median > 0);
        let floor = floor.map(|floor| {
            format!(", {:.2} times the lower bound", agreed.median as f64 / floor.median as f64)
        });
        Some(format!(
            "{}: median {} ({} to {}){}, 99th percentile {}{shares}",
            curve.label,
            show_ns(agreed.median),
            show_ns(agreed.lo),
            show_ns(agreed.hi),
            floor.unwrap_or_default(),
            show_ns(quantile(&curve.agreed, 0.99)?)
        ))
    });
    format!("{}.", words.collect::<Vec<_>>().join(". "))
}

fn body(curves: &[Curve], last_ms: f64) -> (Html, f64) {
    let mut keys: Vec<(Key, String)> = curves.iter().map(|curve| curve.style.key(&curve.label)).collect();
    if curves.iter().any(|curve| !curve.floor.is_empty()) {
        keys.push(
            LineStyle { stroke: "thin s-prototype".into(), dot: "none".into() }.key("thin: lower bound"),
        );
    }
    let (legend, top) = legend(&keys, 0.0);
    let area = Area { x: 36.0, y: top + 28.0, w: WIDTH - 50.0, h: 260.0 };
    let x = Scale::from_zero(last_ms, area.x, area.right());
    let y = Scale::between(0.0, 100.0, area.bottom(), area.y);
    let drawn = html! {
        (legend)
        (x_axis(area, &x, "milliseconds after the fault", n))
        @for share in [0.0, 25.0, 50.0, 75.0, 100.0] {
            (line((area.x, y.at(share)), (area.right(), y.at(share)), if share == 0.0 { "base" } else { "grid" }))
            (text(area.x - 7.0, y.at(share) + 4.0, "end", "tick", &n(share)))
        }
        (text(area.x - 28.0, area.y - 9.0, "start", "name", "% of elections"))
        @for ms in MARKS_MS.into_iter().map(|ms| ms as f64).filter(|ms| x.at(*ms) < area.right() && last_ms < 2_000.0) {
            (line((x.at(ms), area.y), (x.at(ms), area.bottom()), "mark"))
            (text(x.at(ms) + 3.0, area.bottom() - 6.0, "start", "small halo", &format!("{ms} ms")))
        }
        @for curve in curves {
            @let floor = path(&steps(&curve.floor, &x, &y, area), &curve.style.stroke.replace("line", "line thin"));
            (series(&curve.label, &html! { (floor) (path(&steps(&curve.agreed, &x, &y, area), &curve.style.stroke)) }))
        }
    };
    (drawn, area.bottom() + 40.0)
}

/// Returns the points of the cumulative distribution, downsampled and clipped to the axis.
fn steps(sorted: &[u64], x: &Scale, y: &Scale, area: Area) -> Vec<(f64, f64)> {
    let every = sorted.len().div_ceil(POINTS).max(1);
    let last = sorted.len().saturating_sub(1);
    let kept = sorted.iter().enumerate().filter(|(index, _)| index % every == 0 || *index == last);
    let points = kept.map(|(index, ns)| {
        let share = 100.0 * (index + 1) as f64 / sorted.len() as f64;
        (x.at(*ns as f64 / 1e6), y.at(share))
    });
    points.filter(|(at, _)| *at <= area.right() + 0.5).collect()
}
