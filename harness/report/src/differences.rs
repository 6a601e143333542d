//! Names how the stores of a comparison differ, by what they really ran with.

use std::collections::{BTreeMap, BTreeSet};

use schema::plan::options::{Scope, scope_of};
use schema::plan::{ON, abbreviated};

use crate::block::Block;
use crate::comparison::{Cell, Comparison, Sweep};
use crate::verdict::listed;

/// A sentence names at most so many values of one store. So many stores with the usual value are "the others".
const MAX_NAMED: usize = 3;

/// Returns what a reader must know before comparing the stores of `sweeps`. The values of their own options are left
/// to [`details`], unless there is only one point.
pub(crate) fn summary(sweeps: &[Sweep]) -> Vec<Block> {
    let mut blocks = inequalities(sweeps);
    blocks.extend(equalities(sweeps).filter(|_| sweeps.len() == 1).map(Block::Paragraph));
    if comparisons(sweeps).count() == 1 {
        blocks.extend(own_options(sweeps).map(Block::Paragraph));
        return blocks;
    }

    let own = Vec::from_iter(differences(sweeps, Scope::Store).map(|it| format!("`--{}`", it.option)));
    if !own.is_empty() {
        let text = format!(
            "By design, the stores differ in {}. The report's details have the values.",
            listed(&own)
        );
        blocks.push(Block::Paragraph(text));
    }
    blocks
}

/// Returns all that is equal and all that differs in one setting.
pub(crate) fn details(sweep: &Sweep) -> Vec<Block> {
    let sweeps = std::slice::from_ref(sweep);
    let mut blocks = inequalities(sweeps);
    blocks.extend(equalities(sweeps).into_iter().chain(own_options(sweeps)).map(Block::Note));
    blocks
}

fn comparisons<'a>(sweeps: &'a [Sweep<'a>]) -> impl Iterator<Item = &'a Comparison<'a>> + Clone {
    sweeps.iter().flat_map(|sweep| &sweep.comparisons).filter(|it| !it.cells.is_empty())
}

fn options<'a>(sweeps: &'a [Sweep<'a>], scope: Scope) -> BTreeSet<&'a str> {
    let resolved = comparisons(sweeps).flat_map(|it| &it.cells).filter_map(|cell| cell.resolved);
    let all: BTreeSet<&str> = resolved.flat_map(|it| it.options.keys()).map(String::as_str).collect();
    all.into_iter().filter(|option| *option != "backend" && scope_of(option) == scope).collect()
}

fn inequalities(sweeps: &[Sweep]) -> Vec<Block> {
    let mut blocks = Vec::new();
    let is_unknown =
        |it: &Comparison| it.cells.len() > 1 && it.cells.iter().any(|cell| cell.resolved.is_none());
    if comparisons(sweeps).any(is_unknown) {
        let text = "These results do not record what each store ran with, so its timers and other conditions may differ.";
        blocks.push(Block::Warning(text.into()));
    }

    let unequal = differences(sweeps, Scope::Job).chain(differences(sweeps, Scope::Shared));
    let unequal = Vec::from_iter(unequal.map(|difference| format!("{}.", difference.describe(sweeps))));
    if !unequal.is_empty() {
        blocks.extend([Block::Warning("Not equal for all stores:".into()), Block::List(unequal)]);
    }

    let mut remarks = BTreeSet::new();
    for cell in comparisons(sweeps).flat_map(|it| &it.cells) {
        let own = cell.resolved.map(|it| it.remarks.join("; it ")).filter(|text| !text.is_empty());
        remarks.extend(own.map(|text| format!("{} {text}.", cell.store)));
    }
    blocks.extend(remarks.into_iter().map(Block::Warning));
    blocks
}

fn equalities(sweeps: &[Sweep]) -> Option<String> {
    let describe = |option: &str| {
        let mut values = Vec::new();
        for Comparison { cells, .. } in comparisons(sweeps) {
            let value = cells[0].resolved?.get(option);
            if cells.iter().any(|cell| cell.resolved.map(|it| it.get(option)) != Some(value)) {
                return None;
            }
            push_new(&mut values, value.unwrap_or("off").to_owned());
        }
        Some(if values == [ON] {
            format!("`--{option}`")
        } else {
            format!("`--{option} {}`", alternatives(&values))
        })
    };

    let equal = Vec::from_iter(options(sweeps, Scope::Shared).into_iter().filter_map(describe));
    let has_rivals = comparisons(sweeps).any(|it| it.cells.len() > 1);
    (has_rivals && !equal.is_empty()).then(|| format!("Equal for all stores: {}.", equal.join(", ")))
}

fn own_options(sweeps: &[Sweep]) -> Option<String> {
    let own = Vec::from_iter(differences(sweeps, Scope::Store).map(|difference| difference.describe(sweeps)));
    (!own.is_empty()).then(|| format!("Each store's own: {}.", own.join(". ")))
}

fn differences<'a>(sweeps: &'a [Sweep<'a>], scope: Scope) -> impl Iterator<Item = Difference<'a>> {
    options(sweeps, scope).into_iter().filter_map(move |option| Difference::find(sweeps, option, scope))
}

/// An option in which the stores differ at some points.
struct Difference<'a> {
    option: &'a str,
    /// Each store's values at those points. `None` stands for an option that it did not have.
    stores: Vec<(&'a str, Vec<Option<&'a str>>)>,
    /// The names of those points, by their settings.
    places: BTreeMap<usize, Vec<&'a str>>,
}

impl<'a> Difference<'a> {
    fn find(sweeps: &'a [Sweep<'a>], option: &'a str, scope: Scope) -> Option<Self> {
        let mut difference = Self { option, stores: Vec::new(), places: BTreeMap::new() };
        for (index, sweep) in sweeps.iter().enumerate() {
            for comparison in &sweep.comparisons {
                let values = values(comparison, option, scope);
                if values.iter().any(|(_, value)| *value != values[0].1) {
                    difference.places.entry(index).or_default().push(&comparison.point.name);
                    values.into_iter().for_each(|(store, value)| difference.add(store, value));
                }
            }
        }
        (!difference.places.is_empty()).then_some(difference)
    }

    fn add(&mut self, store: &'a str, value: Option<&'a str>) {
        match self.stores.iter_mut().find(|(known, _)| *known == store) {
            Some((_, values)) => push_new(values, value),
            None => self.stores.push((store, vec![value])),
        }
    }

    /// Returns a sentence such as "`--heartbeat` is 120ms for A and B, but 250ms for C", without its full stop.
    fn describe(&self, sweeps: &[Sweep]) -> String {
        let is_switch = self.stores.iter().any(|(_, values)| values.contains(&Some(ON)));
        let absent = if is_switch { "off" } else { "unset" };

        let mut groups: Vec<(String, Vec<&str>)> = Vec::new();
        for (store, values) in &self.stores {
            let text =
                alternatives(&Vec::from_iter(values.iter().map(|it| abbreviated(it.unwrap_or(absent)))));
            match groups.iter_mut().find(|(known, _)| *known == text) {
                Some((_, stores)) => stores.push(store),
                None => groups.push((text, vec![store])),
            }
        }
        groups.sort_by_key(|(_, stores)| stores.len());

        let is_own = scope_of(self.option) == Scope::Store;
        let parts = groups.iter().enumerate().filter(|(_, (text, _))| !is_own || text != absent);
        let parts = parts.map(|(index, (text, stores))| {
            let is_rest = index + 1 == groups.len() && stores.len() >= MAX_NAMED;
            let is_complete = !is_own || groups.iter().all(|(text, _)| text != absent);
            format!(
                "{text} for {}",
                if is_rest && is_complete { "the others".into() } else { listed(stores) }
            )
        });
        let parts = Vec::from_iter(parts);
        let separator = if parts.len() == 2 { ", but " } else { "; " };
        format!("`--{}` is {}{}", self.option, parts.join(separator), self.place(sweeps))
    }

    /// Says where the difference is, unless that is wherever its stores run.
    fn place(&self, sweeps: &[Sweep]) -> String {
        let has_all = |it: &&Comparison| self.stores.iter().all(|(store, _)| it.cell(store).is_some());
        let covers = |index: usize, prefix: &str| {
            let places = self.places.get(&index).map_or(&[][..], Vec::as_slice);
            let points = sweeps[index].comparisons.iter().filter(has_all).map(|it| it.point.name.as_str());
            points.filter(|point| point.starts_with(prefix)).all(|point| places.contains(&point))
        };
        if (0..sweeps.len()).all(|index| covers(index, "")) {
            return String::new();
        }

        let names = self.places.iter().map(|(&index, points)| {
            let setting = &sweeps[index].setting.name;
            if covers(index, "") {
                return setting.clone();
            }

            // A point's name lists its values, so the first one may stand for many points.
            let mut groups = Vec::new();
            for &point in points {
                let first = point.split_once(", ").map(|(first, _)| first);
                let group = first.filter(|first| covers(index, &format!("{first}, ")));
                push_new(&mut groups, group.unwrap_or(point));
            }
            format!("{setting}: {}", groups.join(" and "))
        });
        format!(" (in {})", Vec::from_iter(names).join("; "))
    }
}

/// Returns each store's value of `option`. The references count only where they run another job, because they are
/// meant to lack the stores' costs, or the faults.
fn values<'a>(comparison: &'a Comparison<'a>, option: &str, scope: Scope) -> Vec<(&'a str, Option<&'a str>)> {
    let value = |cell: &Cell<'a>| Some((cell.store, cell.resolved?.get(option)));
    let references = comparison.references().filter_map(value);
    let references = references.filter(|(_, value)| scope == Scope::Job && value.is_some());
    comparison.cells.iter().filter_map(value).chain(references).collect()
}

fn alternatives(values: &[String]) -> String {
    let shown = values[..values.len().min(MAX_NAMED)].join(" or ");
    if values.len() > MAX_NAMED { format!("{shown} or …") } else { shown }
}

fn push_new<T: PartialEq>(list: &mut Vec<T>, item: T) {
    if !list.contains(&item) {
        list.push(item);
    }
}
