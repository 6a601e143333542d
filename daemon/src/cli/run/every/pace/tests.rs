//! Runs [`Pace`] on drawn schedules of writes. All times are numbers of looks, which are [`SHORT_REST`] apart.

mod exits;
mod habits;
mod order;

use std::ops::Range;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::*;

const SEEDS: Range<u64> = 0..30;
const LARGE: u64 = 1 << 30;

/// What one look finds.
#[derive(Clone, Default)]
struct Look {
    changes: Vec<Change>,
    /// The checkpoint that the folder has, unless one is being written.
    epoch: Option<u32>,
}

fn change(path: &str, kind: ChangeKind, bytes: u64) -> Change {
    Change { path: path.into(), kind, file_bytes: Some(bytes) }
}

/// A program that trains, and then overwrites its files one after the other.
#[derive(Debug, Clone, Copy)]
struct Program {
    training: u32,
    files: u32,
    write: u32,
    gap: u32,
}

impl Program {
    /// A pause inside a checkpoint is at most half as long as one between two.
    fn draw(rng: &mut ChaCha8Rng) -> Self {
        let training = rng.random_range(20..600);
        let gap = rng.random_range(0..=training / 2).min(45);
        Self { training, files: rng.random_range(1..=4), write: rng.random_range(1..30), gap }
    }

    fn cycle(self) -> u32 {
        self.training + self.training / 5 + self.files * (self.write + self.gap)
    }

    fn looks(self, epochs: u32, rng: &mut ChaCha8Rng) -> Vec<Look> {
        let mut looks = Vec::new();
        let idle = |epoch, count| vec![Look { changes: Vec::new(), epoch }; count as usize];
        looks.extend(idle(Some(0), self.training));

        for epoch in 1..=epochs {
            for file in 0..self.files {
                looks.extend(idle(None, if file > 0 { self.gap } else { 0 }));
                for piece in 0..self.write {
                    let kind = if piece == 0 { ChangeKind::Shrunk } else { ChangeKind::Grown };
                    let bytes = LARGE * u64::from(piece + 1) / u64::from(self.write);
                    looks.push(Look { changes: vec![change(&file.to_string(), kind, bytes)], epoch: None });
                }
            }
            looks.extend(idle(Some(epoch), self.training + rng.random_range(0..=self.training / 5)));
        }
        looks
    }
}

/// Adds a change of a small file to every `period`th look.
fn add_busy_file(looks: &mut [Look], kind: ChangeKind, period: usize) {
    for look in looks.iter_mut().step_by(period) {
        look.changes.push(change("progress", kind, 10));
    }
}

struct Run {
    pace: Pace,
    now: Instant,
    /// The look at which each save has ended, and its checkpoint.
    saves: Vec<(u32, Option<u32>)>,
}

impl Run {
    /// A save reads for `read` looks.
    fn of(looks: &[Look], every: u32, read: u32) -> Self {
        Self::resumed(&[], looks, every, read)
    }

    fn resumed(restored: &[&str], looks: &[Look], every: u32, read: u32) -> Self {
        let now = Instant::now();
        let pace = Pace::new(every * SHORT_REST, restored.iter().map(PathBuf::from).collect(), now);
        let mut run = Self { pace, now, saves: Vec::new() };
        let mut reading: Option<(Instant, Option<u32>, BTreeSet<PathBuf>)> = None;

        for (Look { changes, epoch }, at) in looks.iter().zip(0..) {
            run.look(changes);
            let Self { pace, now, saves } = &mut run;
            if let Some((begun, epoch, restless)) = reading.take() {
                if let Some(change) = changes.iter().find(|change| !restless.contains(&change.path)) {
                    pace.on_interrupted(&change.path, change.file_bytes, *now - begun);
                } else if *now >= begun + read * SHORT_REST {
                    pace.on_saved(begun, *now);
                    saves.push((at, epoch));
                } else {
                    reading = Some((begun, epoch, restless));
                }
            } else if pace.wants_save() {
                reading = Some((*now, *epoch, pace.restless().clone()));
            }
        }
        run
    }

    fn look(&mut self, changes: &[Change]) {
        self.now += SHORT_REST;
        self.pace.observe(changes, changes.is_empty(), self.now);
    }

    fn stop(mut self, afterwards: &[Look], exit: Exit) -> bool {
        self.pace.on_stop(self.now);
        for look in afterwards {
            self.look(&look.changes);
        }
        self.pace.wants_last_save(exit)
    }

    /// Returns the longest time without a save of a new checkpoint, up to the look `end`.
    fn longest_wait(&self, end: usize) -> u32 {
        let mut saves = self.saves.clone();
        saves.dedup_by_key(|(_, epoch)| *epoch);
        let times: Vec<u32> =
            [0].into_iter().chain(saves.iter().map(|(at, _)| *at)).chain([end as u32]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }
}

fn draw(seed: u64, epochs: u32) -> (Program, Vec<Look>, ChaCha8Rng) {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let program = Program::draw(&mut rng);
    (program, program.looks(epochs, &mut rng), rng)
}

#[test]
fn no_save_falls_inside_a_checkpoint_and_none_is_long_overdue() {
    for seed in SEEDS {
        let (program, looks, mut rng) = draw(seed, 12);
        let every = rng.random_range(1..1000);
        let run = Run::of(&looks, every, 1);

        assert!(run.saves.iter().all(|(_, epoch)| epoch.is_some()), "seed {seed}: {program:?}");
        assert!(run.longest_wait(looks.len()) <= every + 3 * program.cycle(), "seed {seed}: {program:?}");
    }
}

#[test]
fn a_busy_file_neither_prevents_saves_nor_hides_the_pauses() {
    for seed in SEEDS {
        let (program, mut looks, mut rng) = draw(seed, 15);
        let kind = if seed % 2 == 0 { ChangeKind::Written } else { ChangeKind::Grown };
        add_busy_file(&mut looks, kind, rng.random_range(1..15));
        let every = rng.random_range(1..300);
        let run = Run::of(&looks, every, 1);

        // A file that only grows may be a checkpoint until it has outlasted three.
        let known = 5 * program.cycle() + 100;
        let mut later = run.saves.iter().filter(|(at, _)| *at > known).peekable();
        assert!(later.peek().is_some(), "seed {seed}: {program:?}");
        assert!(later.all(|(_, epoch)| epoch.is_some()), "seed {seed}: {program:?}");
        assert!(run.longest_wait(looks.len()) <= every + known + program.cycle(), "seed {seed}: {program:?}");
    }
}

#[test]
fn a_busy_file_that_misses_one_look_holds_up_no_save() {
    let mut looks = vec![Look::default(); 300];
    add_busy_file(&mut looks, ChangeKind::Written, 1);
    looks[0].changes.push(change("settings", ChangeKind::Written, 10));
    looks[100].changes.clear();
    // The pause itself is expected again for 5 s.
    assert!(Run::of(&looks, 10, 1).saves.iter().any(|(at, _)| (150..170).contains(at)));
}

#[test]
fn metrics_every_few_seconds_do_not_draw_the_saves_into_a_checkpoint() {
    for (training, period, gap) in [(400, 50, 70), (150, 30, 50), (400, 50, 120), (400, 100, 150)] {
        let program = Program { training, files: 2, write: 1, gap };
        let mut looks = program.looks(8, &mut ChaCha8Rng::seed_from_u64(0));
        for look in looks.iter_mut().step_by(period).filter(|look| look.epoch.is_some()) {
            look.changes.push(change("metrics", ChangeKind::Written, 10));
        }

        let run = Run::of(&looks, 50, 1);
        let case = format!("{program:?}, {period}: {:?}", run.saves);
        assert!(run.saves.iter().all(|(_, epoch)| epoch.is_some()), "{case}");
        assert!(run.longest_wait(looks.len()) <= 2 * program.cycle(), "{case}");

        let last_inside = looks.iter().rposition(|look| look.epoch.is_none()).unwrap() - 1;
        assert!(!Run::of(&looks[..last_inside], 50, 1).stop(&[], Exit::Obeyed), "{case}");
    }
}

#[test]
fn the_small_files_of_a_quick_program_are_saved_together_with_or_without_a_progress_report() {
    for training in [12, 15, 17, 20, 30, 100] {
        for (write, gap, progress_period) in
            [(1, 3, 1), (1, 3, 2), (1, 5, 2), (1, 3, 0), (3, 3, 0), (3, 3, 2)]
        {
            let mut looks = Vec::new();
            for epoch in 0..40 {
                let mut idle = vec![Look { changes: Vec::new(), epoch: Some(epoch) }; training];
                if progress_period > 0 {
                    add_busy_file(&mut idle, ChangeKind::Written, progress_period);
                }
                looks.extend(idle);

                let kind = |piece| if piece == 0 { ChangeKind::Written } else { ChangeKind::Grown };
                let written = |path, kind| Look { changes: vec![change(path, kind, 10)], epoch: None };
                looks.extend((0..write).map(|piece| written("model", kind(piece))));
                looks.extend(vec![Look::default(); gap]);
                looks.push(written("optimizer", ChangeKind::Written));
            }

            let run = Run::of(&looks, 10, 1);
            let case = format!("{training}, {write}, {gap}, {progress_period}: {:?}", run.saves);
            let cycle = looks.len() as u32 / 40;
            assert!(run.saves.iter().all(|(at, epoch)| epoch.is_some() || *at <= 2 * cycle), "{case}");
            assert!(run.longest_wait(looks.len()) <= 250 + cycle, "{case}");
        }
    }
}

#[test]
fn a_slow_read_still_fits_into_the_longest_pause() {
    for seed in SEEDS {
        let (program, looks, _) = draw(seed, 12);
        let run = Run::of(&looks, 1, program.training * 4 / 5);

        assert!(run.saves.len() >= 6, "seed {seed}: {program:?}");
        assert!(run.saves.iter().all(|(_, epoch)| epoch.is_some()), "seed {seed}: {program:?}");
    }
}

#[test]
fn a_program_that_pauses_only_to_train_is_saved_a_second_after_its_write() {
    let program = Program { training: 3000, files: 1, write: 1, gap: 0 };
    let looks = program.looks(6, &mut ChaCha8Rng::seed_from_u64(0));
    let last_write = looks.iter().rposition(|look| look.epoch.is_none()).unwrap() as u32;
    assert_eq!(Run::of(&looks, 600, 1).saves.last(), Some(&(last_write + 11, Some(6))));
}

#[test]
fn one_long_pause_delays_the_saves_only_for_a_while() {
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    let quick = Program { training: 30, files: 1, write: 1, gap: 0 };
    let mut looks = quick.looks(5, &mut rng);
    looks.extend(vec![Look::default(); 36_000]);
    let resumed = looks.len() as u32;
    looks.extend(quick.looks(60, &mut rng));

    let run = Run::of(&looks, 10, 1);
    assert!(run.saves.iter().any(|(at, _)| (resumed + 100..resumed + 1500).contains(at)));
}

/// Returns which of the `writes` were saved, from 0. Each is a pause and the files that are written after it.
fn saved_writes(writes: &[(usize, &[&str])]) -> Vec<u32> {
    let mut looks = vec![Look::default(); writes[0].0];
    let rests = writes[1..].iter().map(|(pause, _)| *pause).chain([40]);
    for (((_, files), rest), number) in writes.iter().zip(rests).zip(0..) {
        let changes = files.iter().map(|file| change(file, ChangeKind::Written, LARGE)).collect();
        looks.push(Look { changes, epoch: None });
        looks.extend(vec![Look { changes: Vec::new(), epoch: Some(number) }; rest]);
    }
    Run::of(&looks, 20, 1).saves.into_iter().filter_map(|(_, number)| number).collect()
}

#[test]
fn a_quick_program_is_saved_again_soon_after_one_long_round() {
    let mut looks = Vec::new();
    for epoch in 0..100 {
        looks.extend(vec![
            Look { changes: Vec::new(), epoch: Some(epoch) };
            if epoch == 20 { 200 } else { 10 }
        ]);
        looks.push(Look { changes: vec![change("model", ChangeKind::Written, 10)], epoch: None });
    }
    let saves = Run::of(&looks, 10, 1).saves;
    assert!(saves.iter().any(|(_, epoch)| (Some(21)..=Some(23)).contains(epoch)), "{saves:?}");
}

#[test]
fn a_quick_program_is_saved_as_often_if_it_removes_its_old_files() {
    let saves = |training, removes: bool| {
        let mut looks = Vec::new();
        for epoch in 1..100 {
            let file = |epoch, kind| change(&format!("model-{epoch}"), kind, 10);
            let old = (removes && epoch > 1).then(|| file(epoch - 1, ChangeKind::Removed));
            looks.extend(vec![Look { changes: Vec::new(), epoch: Some(epoch) }; training]);
            looks.push(Look {
                changes: old.into_iter().chain([file(epoch, ChangeKind::Written)]).collect(),
                epoch: None,
            });
        }
        Run::of(&looks, 30, 1).saves
    };
    for training in [3, 5, 9, 15] {
        assert!(!saves(training, false).is_empty(), "{training}");
        assert_eq!(saves(training, true), saves(training, false), "{training}");
    }
}

#[test]
fn a_servers_wait_for_its_clients_delays_only_the_save_of_its_first_round() {
    let round: &[&str] = &["database", "model"];
    for (start, wait, pause) in [(30, 200, 100), (30, 6000, 100), (200, 120, 70), (30, 600, 40)] {
        let writes = [(start, &round[..1]), (wait, round), (pause, round), (pause, round), (pause, round)];
        // A write after a slow start may be the beginning of the first checkpoint.
        let expected: &[u32] = if start < wait { &[0, 2, 3, 4] } else { &[2, 3, 4] };
        assert_eq!(saved_writes(&writes), expected, "{start}, {wait}, {pause}");
    }
}

#[test]
fn a_file_that_is_written_only_once_does_not_prolong_that_delay() {
    let round: (usize, &[&str]) = (100, &["model"]);
    let writes = [(30, &["settings"][..]), (6000, &["model"]), round, round, round];
    assert_eq!(saved_writes(&writes), [0, 2, 3, 4]);
}

#[test]
fn a_file_that_appears_late_costs_no_save() {
    let mut writes: [(usize, &[&str]); 12] = [(35, &["model"]); 12];
    writes[8].1 = &["model", "best"];
    assert!(saved_writes(&writes).ends_with(&[7, 8, 9, 10, 11]));
}

#[test]
fn a_program_whose_names_never_repeat_is_saved_after_a_slow_start() {
    let names: Vec<String> = (1..=40).map(|length| "x".repeat(length)).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut writes: Vec<(usize, &[&str])> = names.chunks(1).map(|name| (100, name)).collect();
    writes[0].0 = 1000;
    assert!(saved_writes(&writes).contains(&30));
}

#[test]
fn the_numbered_files_of_one_checkpoint_are_not_taken_for_many_checkpoints() {
    for (files_per_look, idle) in [(130, 0), (420, 0), (130, 1)] {
        let mut looks = Vec::new();
        for epoch in 0..8 {
            looks.extend(vec![Look { changes: Vec::new(), epoch: Some(epoch) }; 150]);
            let path = |file| format!("step{epoch}/layer{}/{}", file / 50, file % 50);
            let changes: Vec<_> =
                (0..1500).map(|file| change(&path(file), ChangeKind::Written, 10)).collect();
            for changes in changes.chunks(files_per_look) {
                looks.push(Look { changes: changes.to_vec(), epoch: None });
                looks.extend(vec![Look::default(); idle]);
            }
        }

        let saved: Vec<_> = Run::of(&looks, 100, 1).saves.into_iter().map(|(_, epoch)| epoch).collect();
        assert_eq!(saved, [1, 2, 3, 4, 5, 6, 7].map(Some), "{files_per_look}, {idle}");
    }
}

#[test]
fn a_program_with_more_files_than_are_remembered_is_saved() {
    let names: Vec<String> =
        (1..=6000).map(|number| format!("{number:b}").replace('0', "x").replace('1', "y")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let writes: Vec<(usize, &[&str])> = names.chunks(300).map(|files| (100, files)).collect();
    assert!(saved_writes(&writes).contains(&18));
}

fn assert_never_overdue(looks: &[Look], every: u32) {
    let mut run = Run::of(&[], every, 1);
    for look in looks {
        run.look(&look.changes);
        assert!(!run.pace.is_overdue());
        if run.pace.wants_save() {
            run.pace.on_saved(run.now, run.now);
        }
    }
}

#[test]
fn no_file_is_blamed_for_the_delay_after_a_long_pause() {
    let quick = Program { training: 30, files: 1, write: 1, gap: 0 };
    let settings = Look { changes: vec![change("settings", ChangeKind::Written, 10)], epoch: None };
    let mut looks = [vec![settings], vec![Look::default(); 400]].concat();
    looks.extend(quick.looks(40, &mut ChaCha8Rng::seed_from_u64(0)));

    assert_never_overdue(&looks, 50);
}

#[test]
fn no_file_is_blamed_for_the_wait_for_another() {
    let mut looks = vec![Look::default(); 2000];
    add_busy_file(&mut looks, ChangeKind::Written, 25);
    looks[1000].changes.push(change("model", ChangeKind::Written, 10));

    assert_never_overdue(&looks, 10);
}

#[test]
fn a_temporary_file_is_not_taken_for_the_beginning_of_a_checkpoint() {
    let mut looks = vec![Look::default(); 1030];
    looks[1000].changes.push(change("part", ChangeKind::Written, 10));
    looks[1001].changes.push(change("part", ChangeKind::Removed, 10));
    add_busy_file(&mut looks, ChangeKind::Written, 25);
    assert!(Run::of(&looks, 10, 1).saves.iter().any(|(at, _)| *at > 1001));
}

#[test]
fn the_first_stall_inside_a_checkpoint_is_not_taken_for_its_end() {
    let usual: (usize, &[&str]) = (250, &["model", "optimizer"]);
    let writes = [usual, usual, usual, (250, &["model"]), (60, &["optimizer"]), (250, &[])];
    assert_eq!(saved_writes(&writes), [0, 1, 2, 4]);
}

#[test]
fn a_usual_pause_inside_a_checkpoint_is_waited_out_after_an_even_shorter_training() {
    let trainings = [30, 30, 30, 30, 20, 30, 30, 30, 30, 30];
    let epochs =
        trainings.map(|training| -> [(usize, &[&str]); 2] { [(training, &["model"]), (25, &["state"])] });
    let saved = saved_writes(epochs.as_flattened());
    let later: Vec<u32> = saved.into_iter().filter(|number| *number > 1).collect();
    assert!(!later.is_empty() && later.iter().all(|number| number % 2 == 1), "{later:?}");
}

#[test]
fn a_write_at_the_start_exposes_no_checkpoint_with_a_long_pause_inside() {
    let first_files: [&[&str]; 4] = [&["settings"], &["model"], &["optimizer"], &["model", "optimizer"]];
    for first in first_files {
        for second in ["optimizer", "model"] {
            let epoch: [(usize, &[&str]); 2] = [(600, &["model"]), (100, &[second])];
            let writes = [&[(30, first)], &epoch[..], &epoch, &epoch, &epoch, &[(600, &[])]].concat();
            assert_eq!(saved_writes(&writes), [0, 2, 4, 6, 8], "{first:?}, {second}");
        }
    }
}

#[test]
fn a_file_that_changes_seldom_but_during_every_read_becomes_restless() {
    let mut looks = vec![Look::default(); 600];
    add_busy_file(&mut looks, ChangeKind::Written, 30);
    assert!(!Run::of(&looks, 10, 100).saves.is_empty());
}

#[test]
fn a_save_waits_for_an_emptied_file_but_not_for_ever() {
    let mut looks = vec![Look::default(); 100];
    add_busy_file(&mut looks, ChangeKind::Written, 1);
    let busy = looks[0].changes[0].clone();
    let mut run = Run::of(&looks, 1, 1);
    run.look(&[Change { kind: ChangeKind::Shrunk, file_bytes: Some(0), ..busy }]);

    let wanted = [(); 25].map(|()| {
        run.look(&[]);
        run.pace.wants_save()
    });
    assert!(!wanted[..19].contains(&true) && wanted[24], "{wanted:?}");
}

#[test]
fn a_lock_file_that_is_empty_in_every_pause_does_not_prevent_saves() {
    let mut looks = vec![Look::default(); 1200];
    for cycle in looks.chunks_mut(15) {
        cycle[0].changes = vec![change("lock", ChangeKind::Grown, 5)];
        cycle[1].changes =
            vec![change("model", ChangeKind::Written, LARGE), change("lock", ChangeKind::Shrunk, 0)];
    }
    let saves = Run::of(&looks, 10, 1).saves;
    assert!(saves.len() >= 4, "{saves:?}");
}
