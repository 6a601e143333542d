//! What a store pays for its recovery time, so that stores can be compared where they recover equally fast.

use schema::experiment::Metric;

use crate::block::{Block, Table};
use crate::comparison::{Cell, Sweep};
use crate::metric::{Unit, describe};

pub(crate) const PRICES: [Metric; 2] = [Metric::IdleBytes, Metric::NeedlessElections];
/// The recovery times at which stores are compared, as far as their curves reach.
const RECOVERIES_NS: [f64; 8] = [1e8, 2.5e8, 5e8, 1e9, 2e9, 4e9, 8e9, 16e9];

/// The results of one store with ever longer timers.
pub(crate) struct Curve<'a> {
    pub(crate) store: &'a str,
    pub(crate) sweep: &'a Sweep<'a>,
    /// In the order of the points.
    pub(crate) cells: Vec<&'a Cell<'a>>,
}

impl<'a> Curve<'a> {
    pub(crate) fn all(sweeps: &[&'a Sweep<'a>]) -> Vec<Self> {
        let mut curves = Vec::new();
        for &sweep in sweeps {
            for store in sweep.stores() {
                let cells = sweep.comparisons.iter().filter_map(|it| it.cell(store)).collect();
                curves.push(Self { store, sweep, cells });
            }
        }
        curves.retain(|curve| curve.points(Metric::IdleBytes).len() > 1);
        curves
    }

    /// Returns the recovery time in nanoseconds and the `price`, wherever both were measured.
    pub(crate) fn points(&self, price: Metric) -> Vec<(f64, f64)> {
        self.cells.iter().filter_map(|cell| cell.value(Metric::Recovery).zip(cell.value(price))).collect()
    }

    /// Interpolates the `price` of a recovery time. Timers that are too short slow the recovery down again, so the
    /// curve may pass that time twice. The lower price counts.
    fn at(&self, recovery_ns: f64, price: Metric) -> Option<f64> {
        let points = self.points(price);
        let prices = points.windows(2).filter_map(|pair| {
            let [(from_ns, from), (to_ns, to)] = [pair[0], pair[1]];
            let share = Some((recovery_ns / from_ns).ln() / (to_ns / from_ns).ln());
            let share = share.filter(|share| (0.0..=1.0).contains(share))?;
            // Traffic is inversely proportional to the interval, which is a straight line between logarithms.
            let is_logarithmic = price == Metric::IdleBytes && from > 0.0;
            Some(if is_logarithmic { from * (to / from).powf(share) } else { from + share * (to - from) })
        });
        prices.reduce(f64::min)
    }
}

/// Returns the table of the prices at equal recovery times with its note, if any two curves overlap.
pub(crate) fn table(curves: &[Curve]) -> Vec<Block> {
    // Unlike the curves themselves, this table draws a conclusion.
    let is_confirmed = |curve: &&Curve| !curve.sweep.comparisons.iter().any(|it| it.is_unconfirmed);
    let curves = Vec::from_iter(curves.iter().filter(is_confirmed));

    let head = ["recovery time"].into_iter().chain(curves.iter().map(|curve| curve.store));
    let mut table = Table::new("Who pays less for the same recovery time?", head);
    for recovery_ns in RECOVERIES_NS {
        let prices = curves.iter().map(|curve| {
            let [idle, needless] = PRICES.map(|it| Some(describe(it).unit.show(curve.at(recovery_ns, it)?)));
            Some(format!("{}/s\n{} needless", idle?, needless.unwrap_or_else(|| "-".into())))
        });
        let prices = Vec::from_iter(prices);
        if prices.iter().flatten().count() > 1 {
            let cells = prices.into_iter().map(|price| price.unwrap_or_else(|| "-".into()));
            table.rows.push([Unit::Nanoseconds.show_tick(recovery_ns)].into_iter().chain(cells).collect());
        }
    }
    if table.rows.is_empty() {
        return Vec::new();
    }

    let note = "The idle traffic of all nodes, and the needless elections per job. Both are interpolated on the curves \
        above. A dash marks a time outside of a store's curve.";
    vec![Block::Table(table), Block::Note(note.into())]
}
