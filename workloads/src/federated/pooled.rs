//! Large models for simulations, which take neither time nor memory of their own.
//!
//! Every model of a run is a window of one [`Pool`] of random parameters, and each new model starts one
//! parameter later than the previous one. So no two models have a chunk in common, and they are unrelated at
//! every index: neither deduplication nor sending differences saves anything.
//!
//! Training and averaging compute nothing. They return a new model for new inputs, and the same model for the
//! same inputs.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use replication::{Digest, NodeId};
use support::pool::Pool;

use super::average::Accumulator;

/// Number of different models. Chunks have 64 KiB, so a window that started this many parameters later would
/// have the chunks of the first. After that many models, the windows are used again, oldest first.
pub(super) const MODELS: usize = 16 * 1024;

/// What a model was computed from. Other models are named by their offset in the pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Update {
        node: NodeId,
        round: u64,
        start: usize,
    },
    /// The updates with their numbers of examples, sorted.
    Average(Vec<(usize, u64)>),
}

/// The offsets of the most recent models. Offset 0 is reserved for the initial model.
#[derive(Debug, Default)]
struct Offsets {
    by_origin: BTreeMap<Origin, usize>,
    oldest_first: VecDeque<Origin>,
}

impl Offsets {
    fn of(&mut self, origin: Origin) -> usize {
        if let Some(offset) = self.by_origin.get(&origin) {
            return *offset;
        }
        let next = self.oldest_first.len() + 1;
        let oldest = self.oldest_first.pop_front_if(|_| next == MODELS);
        let offset =
            oldest.and_then(|oldest| self.by_origin.remove(&oldest)).unwrap_or(next * size_of::<f32>());
        self.oldest_first.push_back(origin.clone());
        self.by_origin.insert(origin, offset);
        offset
    }
}

/// The models of one simulated job. Clones share them.
#[derive(Debug, Clone)]
pub struct PooledModels {
    pool: Arc<Pool>,
    model_bytes: usize,
    offsets: Arc<Mutex<Offsets>>,
}

impl PooledModels {
    /// Installs `parameters` as the pool of this thread. They are [`MODELS`] more than those of one model.
    pub(super) fn new(parameters: Bytes) -> Self {
        let model_bytes = parameters.len() - MODELS * size_of::<f32>();
        Self { pool: Pool::install(parameters), model_bytes, offsets: Arc::default() }
    }

    /// Returns the encoded initial parameters.
    #[must_use]
    pub fn initial(&self) -> Bytes {
        self.pool.bytes().slice(..self.model_bytes)
    }

    fn model(&self, origin: Origin) -> Bytes {
        let offset = self.offsets.lock().of(origin);
        self.pool.bytes().slice(offset..offset + self.model_bytes)
    }

    /// Returns the offset of the model of which `bytes` are the byte range `part`.
    fn find(&self, bytes: &[u8], part: &Range<usize>) -> Result<usize, String> {
        let found = self.pool.find(bytes).filter(|_| bytes.len() == part.len());
        let offset = found.and_then(|found| found.checked_sub(part.start));
        offset.ok_or_else(|| "the bytes are not parameters of this job".to_owned())
    }

    /// Returns the offset of `model`, or fails if it is not a model of this job.
    pub(super) fn check(&self, model: &[u8]) -> Result<usize, String> {
        self.find(model, &(0..self.model_bytes))
    }

    /// Returns what `node` trains from the model `start` in `round`.
    pub(super) fn update(&self, node: NodeId, round: u64, start: &[u8]) -> Result<Bytes, String> {
        Ok(self.model(Origin::Update { node, round, start: self.check(start)? }))
    }

    /// Starts an average of the parameters with the indices `slice`.
    pub(super) fn average(&self, slice: Range<usize>) -> Box<dyn Accumulator> {
        let part = slice.start * size_of::<f32>()..slice.end * size_of::<f32>();
        Box::new(PooledAverage { models: self.clone(), part, updates: Vec::new() })
    }
}

struct PooledAverage {
    models: PooledModels,
    /// The byte range of the model that is averaged.
    part: Range<usize>,
    updates: Vec<(usize, u64)>,
}

impl Accumulator for PooledAverage {
    fn add_encoded(&mut self, update: Bytes, _: Digest, examples: u64) -> Result<(), String> {
        self.updates.push((self.models.find(&update, &self.part)?, examples));
        Ok(())
    }

    fn finish_encoded(self: Box<Self>) -> Option<Bytes> {
        let Self { models, part, mut updates } = *self;
        updates.sort_unstable();
        (!updates.is_empty()).then(|| models.model(Origin::Average(updates)).slice(part))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::Rng as _;

    use super::*;
    use crate::federated::seed::generator;

    const CHUNK_BYTES: usize = 64 * 1024;

    fn models() -> PooledModels {
        let mut bytes = vec![0; 6 * CHUNK_BYTES];
        generator(1, "test", &[]).fill_bytes(&mut bytes);
        PooledModels::new(bytes.into())
    }

    #[test]
    fn no_chunk_repeats_until_all_windows_are_used() {
        let models = models();
        let update = |round| models.update(NodeId(1), round as u64, &models.initial()).unwrap();
        let all: Vec<Bytes> = (1..MODELS).map(update).chain([models.initial()]).collect();
        let chunks = all.iter().flat_map(|model| model.chunks(CHUNK_BYTES));
        assert_eq!(chunks.map(Digest::of).collect::<BTreeSet<_>>().len(), 5 * MODELS);
        assert_eq!([update(2), update(MODELS), update(MODELS + 1)], [1, 0, 1].map(|at| all[at].clone()));
    }

    #[test]
    fn an_average_depends_on_its_updates_but_not_on_their_order_or_on_slices() {
        let models = models();
        let average = |nodes: &[u64], slice: Range<usize>| {
            let mut average = models.average(slice.clone());
            for node in nodes {
                let update = models.update(NodeId(*node), 1, &models.initial()).unwrap();
                average
                    .add_encoded(update.slice(4 * slice.start..4 * slice.end), Digest::of(b"unused"), 1)
                    .unwrap();
            }
            average.finish_encoded().unwrap()
        };
        let all = 5 * CHUNK_BYTES / 4;
        let whole = average(&[1, 2, 3], 0..all);
        assert!([average(&[3, 1, 2], 0..7), average(&[2, 3, 1], 7..all)].concat() == whole);
        assert!(average(&[1, 2], 0..all) != whole);
    }

    #[test]
    fn changed_parameters_are_refused() {
        let models = models();
        let mut copy = models.initial().to_vec();
        assert_eq!(models.check(&copy), Ok(0));
        assert!(models.check(&copy[4..]).is_err());
        copy[200_000] ^= 1;
        assert!(models.check(&copy).is_err());
        assert!(
            models.average(0..copy.len() / 4).add_encoded(copy.into(), Digest::of(b"unused"), 1).is_err()
        );
    }
}
