//! Expands an experiment definition into its cells (combinations of option values) and the ordered list of
//! trials that run them. Does no I/O.

use std::collections::BTreeMap;

use rand::SeedableRng as _;
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;
use sha2::{Digest as _, Sha256};

use super::definition::{Definition, Levels};
use crate::cli::RunOption;
use crate::cli::options::{Level, Options};

/// One scheduled trial of an experiment: which cell (combination of settings) to run, and with which seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scheduled {
    /// The trial's position in the run order, starting at 1.
    pub trial: u64,
    /// Index of the trial's cell in the experiment's list of cells.
    pub cell: usize,
    /// Which repetition of the cell this trial is, starting at 1.
    pub repetition: u64,
    pub seed: u64,
}

/// Returns the cells of an experiment. Each cell combines the fixed options, one value of each option in
/// `factors`, and one case from each group in `cases`. Excluded cells and duplicates are removed. The last
/// factor varies fastest.
#[must_use]
pub fn cells(definition: &Definition) -> Vec<Options> {
    let mut cells = vec![definition.fixed.clone()];
    for cases in definition.cases.values() {
        let alternatives: Vec<Options> =
            cases.iter().flat_map(|case| vary(vec![Options::new()], case)).collect();
        cells = cross(&cells, &alternatives);
    }
    let mut cells = vary(cells, &definition.factors);
    cells.retain(|cell| !definition.exclude.iter().any(|entry| matches(cell, entry)));
    let mut seen = Vec::new();
    cells.retain(|cell| {
        let new = !seen.contains(cell);
        if new {
            seen.push(cell.clone());
        }
        new
    });
    cells
}

/// Returns whether `cell` matches the exclusion rule `entry`: for every option in `entry`, the cell has one
/// of the listed values. Values are compared as text, because `--set` values are untyped.
fn matches(cell: &Options, entry: &BTreeMap<String, Levels>) -> bool {
    entry.iter().all(|(option, levels)| {
        let has = |level: &Level| cell.get(option).is_some_and(|has| has.values() == level.values());
        levels.list().iter().any(has)
    })
}

fn vary(mut cells: Vec<Options>, factors: &BTreeMap<String, Levels>) -> Vec<Options> {
    for (option, levels) in factors {
        let levels: Vec<Options> =
            levels.list().into_iter().map(|level| Options::from([(option.clone(), level)])).collect();
        cells = cross(&cells, &levels);
    }
    cells
}

fn cross(cells: &[Options], alternatives: &[Options]) -> Vec<Options> {
    let joined = |cell: &Options, more: &Options| cell.clone().into_iter().chain(more.clone()).collect();
    cells.iter().flat_map(|cell| alternatives.iter().map(move |more| joined(cell, more))).collect()
}

/// Returns an upper bound on the number of cells without building them, or `None` on overflow.
#[must_use]
pub fn count(definition: &Definition) -> Option<u64> {
    let levels = |factors: &BTreeMap<String, Levels>| {
        factors.values().try_fold(1u64, |product, levels| product.checked_mul(levels.list().len() as u64))
    };
    let groups = definition.cases.values().try_fold(1u64, |product, cases| {
        let sum = cases.iter().try_fold(0u64, |sum, case| sum.checked_add(levels(case)?))?;
        product.checked_mul(sum)
    })?;
    levels(&definition.factors)?.checked_mul(groups)
}

/// Returns the trials in run order. Each repetition runs every cell once, in a seeded random order, so that
/// gradual changes in the machine's speed affect all cells equally.
#[must_use]
pub fn order(definition: &Definition, cells: &[Options], known: &[RunOption]) -> Vec<Scheduled> {
    let mut schedule = Vec::new();
    for repetition in 1..=definition.repetitions {
        let mut block: Vec<usize> = (0..cells.len()).collect();
        let mut rng =
            ChaCha8Rng::from_seed(hash(&["order", &definition.seed.to_string(), &repetition.to_string()]));
        block.shuffle(&mut rng);
        for cell in block {
            let trial = schedule.len() as u64 + 1;
            let seed = seed(definition.seed, repetition, &cells[cell], known);
            schedule.push(Scheduled { trial, cell, repetition, seed });
        }
    }
    schedule
}

/// Returns the seed for one repetition of a cell. Cells that differ only in their store or network get the
/// same seed, so that backends are compared on the same data and faults. The seed is below 2^53, so that JSON
/// readers that parse numbers as `f64` do not round it.
fn seed(experiment: u64, repetition: u64, cell: &Options, known: &[RunOption]) -> u64 {
    let left_out = |option: &str| known.iter().any(|known| known.name == option && known.is_store_or_network);
    let mut parts = vec!["seed".to_owned(), experiment.to_string(), repetition.to_string()];
    for (option, level) in cell.iter().filter(|(option, _)| !left_out(option)) {
        parts.push(format!("{option}={level}"));
    }
    let hash = hash(&parts);
    let first = hash.first_chunk().copied().unwrap_or_default();
    u64::from_le_bytes(first) >> 11
}

fn hash(parts: &[impl AsRef<str>]) -> [u8; 32] {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.as_ref().len() as u64).to_le_bytes());
        hasher.update(part.as_ref());
    }
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::super::definition::tests::parse;
    use super::*;
    use crate::cli::options::arguments;
    use crate::cli::run_options;

    const TEXT: &str = r#"
        name = "x"
        repetitions = 3
        [fixed]
        rounds = 2
        [factors]
        nodes = [3, 5]
        fault = [[], ["kill@aggregator,round:1", "stop@worker,round:2"]]
        [[cases.store]]
        backend = "raft"
        payload = ["inline", "digest"]
        [[cases.store]]
        backend = "gossip"
        no-reuse = true
    "#;

    #[test]
    fn cells_are_the_product_of_factors_and_cases() {
        let definition = parse(TEXT).unwrap();
        let cells = cells(&definition);
        assert_eq!((cells.len(), count(&definition)), (12, Some(12)));
        let lines: Vec<String> = cells.iter().map(|cell| arguments(cell).join(" ")).collect();
        assert_eq!(lines[0], "--backend=raft --nodes=3 --payload=inline --rounds=2");
        assert_eq!(
            lines[11],
            "--backend=gossip --fault=kill@aggregator,round:1 --fault=stop@worker,round:2 --no-reuse --nodes=5 --rounds=2"
        );
    }

    #[test]
    fn a_combination_that_occurs_twice_is_one_cell() {
        let text = "name = \"x\"\n[[cases.sweep]]\nnodes = [3, 4]\nrounds = 1\n[[cases.sweep]]\nnodes = 4\nrounds = [1, 2]\n";
        assert_eq!(cells(&parse(text).unwrap()).len(), 3);
    }

    #[test]
    fn every_repetition_runs_every_cell_in_another_order() {
        let definition = parse(TEXT).unwrap();
        let cells = cells(&definition);
        let schedule = order(&definition, &cells, &run_options());
        assert_eq!(schedule, order(&definition, &cells, &run_options()));
        assert_eq!(
            schedule.iter().map(|scheduled| scheduled.trial).collect::<Vec<_>>(),
            (1..=36).collect::<Vec<_>>()
        );
        let blocks: Vec<Vec<usize>> =
            schedule.chunks(12).map(|block| block.iter().map(|scheduled| scheduled.cell).collect()).collect();
        for block in &blocks {
            let mut sorted = block.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, (0..12).collect::<Vec<_>>());
        }
        assert!(blocks[0] != blocks[1] && blocks[1] != blocks[2], "{blocks:?}");
    }

    #[test]
    fn only_cells_that_differ_just_in_their_store_share_a_seed() {
        let definition = parse(TEXT).unwrap();
        let cells = cells(&definition);
        let schedule = order(&definition, &cells, &run_options());
        let mut seeds: BTreeMap<u64, Vec<&Options>> = BTreeMap::new();
        for scheduled in &schedule {
            assert!(scheduled.seed < 1 << 53);
            seeds.entry(scheduled.seed).or_default().push(&cells[scheduled.cell]);
        }
        assert_eq!(seeds.len(), 3 * 4, "repetitions, and nodes with faults");
        for cells in seeds.values() {
            assert_eq!(cells.len(), 3);
            assert!(
                cells
                    .iter()
                    .all(|cell| cell["nodes"] == cells[0]["nodes"] && cell["fault"] == cells[0]["fault"])
            );
        }
    }
}
