//! Programs whose pause inside a checkpoint is not clearly shorter than their training. All times are numbers of looks.

use rand::seq::IndexedRandom as _;

use super::*;

/// A server that writes its model, pauses, and then writes its small database.
#[derive(Debug, Clone, Copy)]
struct Server {
    start: usize,
    /// It writes these files at its start too.
    initial_files: &'static [&'static str],
    /// The length of each round is drawn from these.
    trainings: &'static [usize],
    gaps: &'static [usize],
    rounds: u32,
    has_numbered_files: bool,
    /// Two looks may see one write of the database.
    commits_twice: bool,
}

const SERVER: Server = Server {
    start: 1,
    initial_files: &[],
    trainings: &[45, 50, 55],
    gaps: &[45, 50, 55],
    rounds: 40,
    has_numbered_files: false,
    commits_twice: false,
};

impl Server {
    fn write(self, file: &str, round: u32) -> Look {
        let path = if self.has_numbered_files { format!("{file}-{round}") } else { file.to_owned() };
        let bytes = if file == "model" { LARGE } else { 1000 };
        Look { changes: vec![change(&path, ChangeKind::Written, bytes)], epoch: None }
    }

    fn looks(self, rng: &mut ChaCha8Rng) -> Vec<Look> {
        let idle = |epoch, count| vec![Look { changes: Vec::new(), epoch }; count];
        let mut looks = idle(Some(0), self.start);
        looks.extend(self.initial_files.iter().map(|file| self.write(file, 0)));

        for round in 1..=self.rounds {
            looks.extend(idle(Some(round - 1), *self.trainings.choose(rng).unwrap()));
            looks.push(self.write("model", round));
            looks.extend(idle(None, *self.gaps.choose(rng).unwrap()));
            let commits = 1 + usize::from(self.commits_twice && rng.random());
            looks.extend(vec![self.write("database", round); commits]);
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

fn assert_whole_after_first_round(server: Server, seeds: Range<u64>) {
    for seed in seeds {
        let looks = server.looks(&mut ChaCha8Rng::seed_from_u64(seed));
        let known = looks.iter().position(|look| look.epoch == Some(1)).unwrap();
        assert_whole_from(known, &looks, &format!("seed {seed}: {server:?}"));
    }
}

#[test]
fn a_few_quick_rounds_do_not_make_the_pause_inside_a_checkpoint_pass_for_training() {
    let uneven = Server { trainings: &[20, 30, 30, 40, 60, 80, 250], gaps: &[25], ..SERVER };
    assert_whole_after_first_round(uneven, SEEDS);
    assert_whole_after_first_round(Server { initial_files: &["database"], ..uneven }, SEEDS);
}

#[test]
fn the_first_checkpoint_tells_the_order_where_the_pauses_are_equal() {
    let initial_files: [(usize, &[&str]); 5] =
        [(1, &[]), (100, &[]), (1, &["database"]), (100, &["model"]), (100, &["model", "database"])];
    for (start, initial_files) in initial_files {
        assert_whole_after_first_round(Server { start, initial_files, ..SERVER }, SEEDS);
    }
}

#[test]
fn that_order_outlasts_more_files_than_are_remembered() {
    let server = Server { trainings: &[15], gaps: &[15], rounds: 600, has_numbered_files: true, ..SERVER };
    assert_whole_after_first_round(server, 0..1);
}

#[test]
fn a_write_that_two_looks_see_does_not_upset_that_order() {
    assert_whole_after_first_round(Server { commits_twice: true, ..SERVER }, SEEDS);
}

#[test]
fn longer_pauses_overrule_the_order_of_a_write_after_a_slow_start() {
    let server = Server { start: 100, initial_files: &["database"], ..SERVER };
    assert_whole_after_first_round(Server { gaps: &[30], ..server }, SEEDS);

    // Only the occasional long round tells these pauses apart.
    let uneven = Server { trainings: &[60, 60, 250], gaps: &[50], ..server };
    for seed in SEEDS {
        let looks = uneven.looks(&mut ChaCha8Rng::seed_from_u64(seed));
        assert_whole_from(looks.len() / 2, &looks, &format!("seed {seed}"));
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
fn a_file_that_ticks_only_inside_the_checkpoints_prevents_no_save() {
    let server = Server { trainings: &[45], gaps: &[50], ..SERVER };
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
