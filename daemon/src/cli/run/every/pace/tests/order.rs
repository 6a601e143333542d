//! Programs whose pause inside a checkpoint is not clearly shorter than their training. All times are numbers of looks.

use rand::seq::IndexedRandom as _;

use super::*;
use crate::cli::run::every::series::LAST_WRITES;

const ROUNDS: u32 = 40;

/// A server that writes one file, pauses, and then writes another.
#[derive(Debug, Clone, Copy)]
struct Server {
    start: usize,
    files: &'static [&'static str; 2],
    /// It writes these files at its start too.
    initial_files: &'static [&'static str],
    /// The length of each round is drawn from these.
    trainings: &'static [usize],
    gaps: &'static [usize],
    /// Two looks may see one write of the second file.
    commits_twice: bool,
}

const SERVER: Server = Server {
    start: 1,
    files: &["model", "database"],
    initial_files: &[],
    trainings: &[45, 50, 55],
    gaps: &[38, 40, 42],
    commits_twice: false,
};

fn write(file: &str) -> Look {
    let bytes = if file == "model" { LARGE } else { 1000 };
    Look { changes: vec![change(file, ChangeKind::Written, bytes)], epoch: None }
}

impl Server {
    fn looks(self, rng: &mut ChaCha8Rng) -> Vec<Look> {
        let idle = |epoch, count| vec![Look { changes: Vec::new(), epoch }; count];
        let mut looks = idle(Some(0), self.start);
        looks.extend(self.initial_files.iter().map(|file| write(file)));

        for round in 1..=ROUNDS {
            looks.extend(idle(Some(round - 1), *self.trainings.choose(rng).unwrap()));
            looks.push(write(self.files[0]));
            looks.extend(idle(None, *self.gaps.choose(rng).unwrap()));
            let commits = 1 + usize::from(self.commits_twice && rng.random());
            looks.extend(vec![write(self.files[1]); commits]);
        }
        looks
    }
}

/// Checks the saves from the look `known` on. Until then, a model cannot be told from a whole checkpoint.
fn assert_whole_from(known: usize, looks: &[Look], case: &str) {
    let saves = Run::of(looks, 10, 1).saves;
    let later: Vec<_> = saves.iter().filter(|(at, _)| *at as usize >= known).collect();
    assert!(later.iter().all(|(_, round)| round.is_some()), "{case}: {saves:?}");
    assert!(later.iter().any(|(at, _)| *at as usize > looks.len() / 2), "{case}: {saves:?}");
}

/// Checks the saves once the `known` round is complete.
fn assert_whole_after_round(known: u32, server: Server) {
    for seed in SEEDS {
        let looks = server.looks(&mut ChaCha8Rng::seed_from_u64(seed));
        let known = looks.iter().position(|look| look.epoch == Some(known)).unwrap();
        assert_whole_from(known, &looks, &format!("seed {seed}: {server:?}"));
    }
}

#[test]
fn the_longer_pause_is_the_training_whatever_the_program_writes_at_its_start() {
    let initial_files: [&[&str]; 4] = [&[], &["model"], &["database"], &["model", "database"]];
    for initial_files in initial_files {
        for start in [1, 100] {
            assert_whole_after_round(1, Server { start, initial_files, ..SERVER });
        }
    }

    let files = &["database", "model"];
    assert_whole_after_round(1, Server { files, initial_files: files, ..SERVER });
}

#[test]
fn a_write_that_two_looks_see_is_one_turn() {
    assert_whole_after_round(1, Server { commits_twice: true, ..SERVER });
}

#[test]
fn a_few_quick_rounds_do_not_outvote_the_earlier_ones() {
    let uneven = Server { trainings: &[20, 30, 30, 40, 60, 80, 250], gaps: &[25], ..SERVER };
    assert_whole_after_round(LAST_WRITES as u32, uneven);
}

#[test]
fn a_round_without_training_holds_up_no_later_save() {
    let mut looks = Vec::new();
    for round in 0..ROUNDS {
        let training = if round == ROUNDS / 2 { 7 } else { 100 };
        looks.extend(vec![Look { changes: Vec::new(), epoch: Some(round) }; training]);
        looks.push(write("model"));
        looks.extend(vec![Look::default(); 50]);
        looks.push(write("database"));
    }

    let saved: Vec<_> = Run::of(&looks, 10, 1).saves.into_iter().map(|(_, round)| round).collect();
    let later: Vec<_> = (ROUNDS / 2 + 1..ROUNDS).map(Some).collect();
    assert!(saved.ends_with(&later), "{saved:?}");
}

#[test]
fn files_with_equal_pauses_do_not_wait_for_each_other() {
    for seed in SEEDS {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let files = &["model", "optimizer", "scheduler", "database"][..rng.random_range(2..=4)];
        let jitter = *[0, 1, 5].choose(&mut rng).unwrap();
        let mut looks = Vec::new();
        for file in files.repeat(ROUNDS as usize) {
            looks.extend(vec![Look::default(); rng.random_range(50 - jitter..=50 + jitter)]);
            looks.push(write(file));
        }

        let saves = Run::of(&looks, 10, 1).saves;
        let times: Vec<u32> = saves.iter().map(|(at, _)| *at).chain([looks.len() as u32]).collect();
        let lap = looks.len() as u32 / ROUNDS;
        assert!(times[0] < 4 * lap, "seed {seed}: {times:?}");
        assert!(
            times.array_windows().all(|[first, second]| second - first < 4 * lap),
            "seed {seed}: {times:?}"
        );
    }
}

#[test]
fn an_evaluation_in_every_other_round_exposes_no_files_that_are_written_in_any_order() {
    for seed in SEEDS {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut looks = Vec::new();
        for round in 0..30 {
            looks.extend(vec![Look { changes: Vec::new(), epoch: Some(round) }; 100]);
            looks.push(write("model"));
            looks.extend(vec![Look::default(); if round % 2 == 0 { 40 } else { 150 }]);
            looks.extend(["optimizer", "database"].sample(&mut rng, 2).map(|file| write(file)));
        }
        assert_whole_from(0, &looks, &format!("seed {seed}"));
    }
}

#[test]
fn a_report_on_a_timer_is_no_part_of_the_checkpoint() {
    let server = Server { trainings: &[130, 140, 150], gaps: &[50], ..SERVER };
    for period in [140, 150, 160, 230, 250, 280, 320] {
        for seed in SEEDS {
            let mut looks = server.looks(&mut ChaCha8Rng::seed_from_u64(seed));
            add_busy_file(&mut looks, ChangeKind::Written, period);
            // In the first rounds, it looks like a file of the checkpoint.
            assert_whole_from(looks.len() / 8, &looks, &format!("seed {seed}, period {period}"));
        }
    }
}

#[test]
fn a_database_that_ticks_during_the_rounds_is_saved_with_its_row_after_the_model() {
    let kinds = [ChangeKind::Written, ChangeKind::Grown];
    for seed in SEEDS {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let tick = rng.random_range(5..40);
        let gap = rng.random_range(tick..3 * tick);
        let row = change("database", *kinds.choose(&mut rng).unwrap(), 1000);
        let model = change("model", ChangeKind::Written, *[1000, LARGE].choose(&mut rng).unwrap());

        let mut looks = Vec::new();
        for round in 0..30 {
            let mut client = vec![Look { changes: Vec::new(), epoch: Some(round) }; tick];
            client[0].changes.push(row.clone());
            looks.extend(vec![client; rng.random_range(5..15)].concat());
            looks.push(Look { changes: vec![row.clone(), model.clone()], epoch: None });
            looks.extend(vec![Look::default(); gap]);
        }

        let case = format!("seed {seed}: {tick}, {gap}, {row:?}, {model:?}");
        assert_whole_from(0, &looks, &case);
        assert!(Run::of(&looks, 10, 1).longest_wait(looks.len()) < looks.len() as u32 / 4, "{case}");
    }
}

#[test]
fn an_occasional_long_evaluation_before_that_row_neither_draws_the_saves_nor_prevents_them() {
    for seed in SEEDS {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let tick = rng.random_range(6..30);
        let clients = rng.random_range(5..10);
        let evaluation = rng.random_range(tick * clients / 2..2 * tick * clients);
        let evaluated_every = rng.random_range(2..6);
        let model = change("model", ChangeKind::Written, *[1000, LARGE].choose(&mut rng).unwrap());

        let mut looks = Vec::new();
        for round in 1..=ROUNDS {
            let mut client = vec![Look { changes: Vec::new(), epoch: Some(round) }; tick];
            client[0].changes = write("database").changes;
            looks.extend(vec![client; clients].concat());
            looks.push(Look { changes: vec![model.clone()], epoch: None });
            looks.extend(vec![Look::default(); if round % evaluated_every == 0 { evaluation } else { 0 }]);
        }

        let case = format!("seed {seed}: {tick}, {clients}, {evaluation}, {evaluated_every}, {model:?}");
        assert_whole_from(0, &looks, &case);
        assert!(Run::of(&looks, 10, 1).longest_wait(looks.len()) < looks.len() as u32 / 4, "{case}");
    }
}

#[test]
fn a_file_that_ticks_only_inside_the_checkpoints_prevents_no_save() {
    let server = Server { trainings: &[55], gaps: &[50], ..SERVER };
    let mut looks = server.looks(&mut ChaCha8Rng::seed_from_u64(0));
    for look in looks.iter_mut().step_by(6).filter(|look| look.epoch.is_none()) {
        look.changes.push(change("progress", ChangeKind::Written, 10));
    }
    assert_whole_from(looks.len() / 8, &looks, "");
}

#[test]
fn a_resumed_programs_first_checkpoint_is_awaited_whole() {
    let quick = Server { gaps: &[1], ..SERVER }.looks(&mut ChaCha8Rng::seed_from_u64(0));
    let (model, database) = quick.split_at(quick.iter().position(|look| look.epoch.is_none()).unwrap() + 1);
    let evaluating = [model, &vec![Look::default(); 200], database].concat();
    let first_save = |restored, looks| Run::resumed(restored, looks, 10, 1).saves[0].1;

    assert!(first_save(&["model", "database"], &evaluating).is_some());
    assert_eq!(first_save(&["model", "database"], &quick), Some(1));
    // A file that stays as it is costs one save.
    assert_eq!(first_save(&["model", "database", "settings"], &quick), Some(2));
}
