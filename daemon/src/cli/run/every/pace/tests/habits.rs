//! Runs [`Pace`] on drawn programs that combine the habits of real ones. All times are numbers of looks.

use rand::seq::IndexedRandom as _;

use super::*;

const SEEDS: Range<u64> = 0..100;
const EPOCHS: u32 = 10;
/// The longest pause inside a checkpoint that needs no precedent.
const PATIENCE: u32 = 590;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Names {
    Overwritten,
    NewFiles,
    NewFolders,
    Hashes,
}

#[derive(Debug, Clone, Copy)]
enum Writing {
    AtOnce,
    InPlace(u32),
    Renamed(u32),
}

#[derive(Debug, Clone, Copy)]
struct Program {
    start: u32,
    training: u32,
    files: usize,
    file_bytes: u64,
    names: Names,
    writing: Writing,
    /// The usual pause between two files of a checkpoint.
    gap: u32,
    /// Every this many epochs, an evaluation of this length precedes the last file.
    evaluation: Option<(u32, u32)>,
    /// While it trains, it rewrites a small file at this interval.
    metrics: Option<u32>,
    /// It writes one file at its start, and never again.
    has_settings: bool,
    /// It writes the first file of a checkpoint at its start too.
    has_initial_model: bool,
    /// It writes a further file after some checkpoints, and after fewer as it goes on.
    has_best: bool,
    keeps_only_last: bool,
}

impl Program {
    fn draw(rng: &mut ChaCha8Rng) -> Self {
        let training = rng.random_range(60..=300) * [1, 2, 8].choose(rng).unwrap();
        let gap = rng.random_range(0..PATIENCE.min(training / 2));
        let evaluation = (rng.random_range(2..6), rng.random_range(gap..PATIENCE.max(training * 2 / 3)));
        let metrics = rng.random_range(1..=training / 4);
        let write = rng.random_range(2..40);
        Self {
            start: rng.random_range(0..200),
            training,
            files: rng.random_range(2..=4),
            file_bytes: *[1000, LARGE].choose(rng).unwrap(),
            names: *[Names::Overwritten, Names::NewFiles, Names::NewFolders, Names::Hashes]
                .choose(rng)
                .unwrap(),
            writing: *[Writing::AtOnce, Writing::InPlace(write), Writing::Renamed(write)]
                .choose(rng)
                .unwrap(),
            gap: *[0, gap].choose(rng).unwrap(),
            evaluation: rng.random_bool(0.5).then_some(evaluation),
            metrics: rng.random_bool(0.5).then_some(metrics),
            has_settings: rng.random(),
            has_initial_model: rng.random(),
            has_best: rng.random(),
            keeps_only_last: rng.random(),
        }
    }

    fn path(self, file: usize, epoch: u32) -> String {
        match self.names {
            Names::Overwritten => format!("rank{file}.pt"),
            Names::NewFiles => format!("{}-{epoch}.pt", ["model", "optimizer", "scheduler", "state"][file]),
            Names::NewFolders => format!("epoch-{epoch}/shard{file}.pt"),
            Names::Hashes => format!("{:08x}/shard{file}.pt", epoch.wrapping_mul(0x9e37_79b9)),
        }
    }

    fn train(self, epoch: u32, rng: &mut ChaCha8Rng) -> Vec<Look> {
        let length = self.training + rng.random_range(0..=self.training / 5);
        let mut looks = vec![Look { changes: Vec::new(), epoch: Some(epoch) }; length as usize];
        if let Some(period) = self.metrics {
            for look in looks.iter_mut().skip(period as usize).step_by(period as usize) {
                look.changes.push(change("metrics.json", ChangeKind::Written, 10));
            }
        }
        looks
    }

    fn write(self, path: &str) -> Vec<Look> {
        let look = |path, kind| Look { changes: vec![change(path, kind, self.file_bytes)], epoch: None };
        let grow = |path, length| {
            let pieces = if self.file_bytes == LARGE { length as usize } else { 1 };
            [vec![look(path, ChangeKind::Written)], vec![look(path, ChangeKind::Grown); pieces]].concat()
        };

        match self.writing {
            Writing::AtOnce => vec![look(path, ChangeKind::Written)],
            Writing::InPlace(length) => grow(path, length),
            Writing::Renamed(length) => {
                let mut renamed = look(path, ChangeKind::Written);
                renamed.changes.push(change("part", ChangeKind::Removed, self.file_bytes));
                [grow("part", length), vec![renamed]].concat()
            }
        }
    }

    fn looks(self, rng: &mut ChaCha8Rng) -> Vec<Look> {
        let mut looks = vec![Look { changes: Vec::new(), epoch: Some(0) }; self.start as usize];
        let settings =
            Look { changes: vec![change("settings.json", ChangeKind::Written, 10)], epoch: Some(0) };
        looks.extend(self.has_settings.then_some(settings));
        if self.has_initial_model {
            looks.extend(self.write(&self.path(0, 0)));
        }
        looks.extend(self.train(0, rng));

        for epoch in 1..=EPOCHS {
            let evaluation = self.evaluation.filter(|(every, _)| epoch % every == 0);
            for file in 0..self.files {
                let gap = match evaluation {
                    _ if file == 0 => 0,
                    Some((_, length)) if file + 1 == self.files => length,
                    _ => self.gap,
                };
                looks.extend(vec![Look::default(); gap as usize]);
                looks.extend(self.write(&self.path(file, epoch)));
            }
            if self.has_best && rng.random_ratio(3, epoch + 2) {
                looks.extend(self.write("best.pt"));
            }
            if self.keeps_only_last && self.names != Names::Overwritten && epoch > 1 {
                let old = |file| change(&self.path(file, epoch - 1), ChangeKind::Removed, self.file_bytes);
                looks.push(Look { changes: (0..self.files).map(old).collect(), epoch: Some(epoch) });
            }
            looks.extend(self.train(epoch, rng));
        }
        looks
    }
}

/// Returns a program, what the looks at its folder find, and a generator for further choices.
fn draw(seed: u64) -> (Program, Vec<Look>, ChaCha8Rng) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let program = Program::draw(&mut rng);
    (program, program.looks(&mut rng), rng)
}

#[test]
fn every_save_is_whole_and_none_is_long_overdue() {
    for seed in SEEDS {
        let (program, looks, mut rng) = draw(seed);
        let run = Run::of(&looks, rng.random_range(10..50), 1);
        let cycle = looks.len() as u32 / EPOCHS;

        assert!(run.saves.iter().all(|(_, epoch)| epoch.is_some()), "seed {seed}: {program:?}");
        assert!(run.longest_wait(looks.len()) <= 2 * PATIENCE + 3 * cycle, "seed {seed}: {program:?}");
    }
}

#[test]
fn a_stop_between_two_files_saves_nothing() {
    for seed in SEEDS {
        let (program, looks, mut rng) = draw(seed);
        let is_late_in_pause = |at: &usize| {
            let [pause, write] = [&looks[*at], &looks[at + 1]];
            pause.epoch.is_none() && pause.changes.is_empty() && !write.changes.is_empty()
        };
        let inside: Vec<usize> = (0..looks.len() - 1).filter(is_late_in_pause).collect();
        let Some(at) = inside.choose(&mut rng) else { continue };

        let saves = Run::of(&looks[..=*at], 100, 1).stop(&[], Exit::Obeyed);
        assert!(!saves, "seed {seed}, look {at}: {program:?}");
    }
}
