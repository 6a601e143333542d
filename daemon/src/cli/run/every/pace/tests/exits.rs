//! What is saved when the command ends.

use super::*;

#[test]
fn a_stop_never_saves_a_checkpoint_that_it_has_cut_off() {
    for seed in SEEDS {
        let (program, looks, mut rng) = draw(seed, 5);
        let inside: Vec<usize> = (0..looks.len() - 2).filter(|at| looks[at + 2].epoch.is_none()).collect();
        let inside: Vec<usize> = inside.into_iter().filter(|at| looks[*at].epoch.is_none()).collect();

        for _ in 0..inside.len().min(10) {
            let at = inside[rng.random_range(0..inside.len())];
            let stop = |afterwards, exit| Run::of(&looks[..=at], 100_000, 1).stop(afterwards, exit);
            assert!(!stop(&[], Exit::Interrupted), "seed {seed}, look {at}");
            assert!(!stop(&[], Exit::Obeyed), "seed {seed}, look {at}");

            // The write goes on until the signal has arrived.
            if !looks[at].changes.is_empty() {
                assert!(
                    !stop(&looks[at + 1..][..1], Exit::Interrupted),
                    "seed {seed}, look {at}: {program:?}"
                );
                assert!(!stop(&looks[at + 1..][..1], Exit::Obeyed), "seed {seed}, look {at}: {program:?}");
            }
        }
    }
}

#[test]
fn a_command_that_only_completes_its_present_file_is_not_saved_unless_it_adds_a_new_one() {
    let program = Program { training: 80, files: 2, write: 20, gap: 0 };
    let mut looks = program.looks(4, &mut ChaCha8Rng::seed_from_u64(0));
    let look = |path, kind| Look { changes: vec![change(path, kind, LARGE)], epoch: None };
    looks.push(look("0", ChangeKind::Written));
    let stop = |last: Look| {
        let afterwards = [vec![look("0", ChangeKind::Grown); 19], vec![last]].concat();
        Run::of(&looks, 100_000, 1).stop(&afterwards, Exit::Obeyed)
    };

    assert!(!stop(Look::default()));
    assert!(stop(look("1", ChangeKind::Written)));
    assert!(stop(look("interrupted", ChangeKind::Written)));
}

#[test]
fn a_quick_reply_to_a_stop_right_after_a_checkpoint_is_saved_if_its_files_have_their_usual_sizes() {
    let program = Program { training: 80, files: 2, write: 2, gap: 1 };
    let looks = program.looks(4, &mut ChaCha8Rng::seed_from_u64(0));
    let end = looks.iter().rposition(|look| look.epoch.is_none()).unwrap() + 1;
    let reply = &looks[end - 5..end];
    let stop = |afterwards: &[Look], exit| Run::of(&looks[..end + 2], 100_000, 1).stop(afterwards, exit);

    for exit in [Exit::Obeyed, Exit::Interrupted] {
        assert!(stop(reply, exit));
        assert!(!stop(&reply[..4], exit));
    }
    let written = Look { changes: vec![change("interrupted", ChangeKind::Written, LARGE)], epoch: None };
    let elsewhere = [Look::default(), written];
    assert!(stop(&elsewhere, Exit::Obeyed));
    assert!(!stop(&elsewhere, Exit::Interrupted));
}

#[test]
fn a_reply_that_directly_follows_the_checkpoint_in_progress_is_saved() {
    let program = Program { training: 200, files: 2, write: 2, gap: 15 };
    let looks = program.looks(4, &mut ChaCha8Rng::seed_from_u64(0));
    let end = looks.iter().rposition(|look| look.epoch.is_none()).unwrap() + 1;
    let afterwards = [&looks[end - 10..end], &looks[end - 19..end]].concat();

    for exit in [Exit::Obeyed, Exit::Interrupted] {
        assert!(Run::of(&looks[..end - 10], 100_000, 1).stop(&afterwards, exit), "{exit:?}");
    }
}

#[test]
fn the_files_that_are_written_until_the_signal_arrives_are_no_reply() {
    let file = |name: &str| Look { changes: vec![change(name, ChangeKind::Written, 10)], epoch: None };
    let checkpoint = ["a", "b", "c", "d"].map(file);
    let epoch = [&vec![Look::default(); 100], &checkpoint[..]].concat();

    for (epochs, exit) in [(1, Exit::Interrupted), (4, Exit::Interrupted), (4, Exit::Obeyed)] {
        let looks = vec![epoch.clone(); epochs].concat();
        let run = Run::of(&looks[..looks.len() - 2], 100_000, 1);
        assert!(!run.stop(&checkpoint[2..3], exit), "{epochs}, {exit:?}");
    }
}

#[test]
fn a_stop_does_not_save_a_write_that_had_stalled_for_a_moment() {
    let piece = Look { changes: vec![change("model", ChangeKind::Grown, LARGE)], epoch: None };
    let mut looks = vec![piece.clone(); 5];
    looks.extend(vec![Look::default(); 8]);
    assert!(!Run::of(&looks, 100_000, 1).stop(&[piece], Exit::Obeyed));
}

#[test]
fn a_stop_saves_a_folder_at_rest_and_what_the_command_writes_in_reply() {
    let saving =
        |looks| vec![Look { changes: vec![change("0", ChangeKind::Grown, LARGE)], epoch: None }; looks];
    for seed in SEEDS {
        let (_, looks, _) = draw(seed, 5);
        let last_write = looks.iter().rposition(|look| look.epoch.is_none()).unwrap();
        let stop =
            |end: usize, afterwards: &[Look], exit| Run::of(&looks[..end], 100_000, 1).stop(afterwards, exit);

        for exit in [Exit::Obeyed, Exit::Interrupted] {
            assert!(stop(looks.len(), &[], exit), "seed {seed}");
            assert!(stop(last_write + 15, &saving(1), exit), "seed {seed}");
            assert!(stop(last_write + 1, &saving(15), exit), "seed {seed}");
        }
        assert!(!stop(looks.len(), &saving(15), Exit::Crashed), "seed {seed}");
    }
}

#[test]
fn a_crash_saves_a_folder_that_is_busy_by_nature_but_not_one_long_write() {
    let crashes = |idle: usize, busy: usize, change: &dyn Fn(usize) -> Change| {
        let mut looks = vec![Look::default(); idle];
        looks.extend((0..busy).map(|at| Look { changes: vec![change(at)], epoch: None }));
        let run = Run::of(&looks, 20, 1);
        assert_eq!(run.saves, []);
        run.pace.wants_last_save(Exit::Crashed)
    };
    let new_files = |at: usize| change(&at.to_string(), ChangeKind::Written, 10);

    assert!(crashes(50, 1000, &new_files));
    assert!(crashes(50, 1000, &|_| change("database", ChangeKind::Written, LARGE)));
    assert!(!crashes(50, 100, &new_files));
    assert!(!crashes(36_000, 1000, &new_files));
    assert!(!crashes(50, 1000, &|_| change("model", ChangeKind::Grown, 10)));
}

#[test]
fn a_crash_does_not_save_a_starved_folder_that_lacks_a_file() {
    let mut looks = vec![Look::default(); 1300];
    for cycle in looks.chunks_mut(130) {
        cycle[90].changes.push(change("model", ChangeKind::Written, LARGE));
        cycle[120].changes.push(change("optimizer", ChangeKind::Written, LARGE));
    }
    // No read fits into a pause.
    let crashes = |end: usize| Run::of(&looks[..end], 10, 1000).pace.wants_last_save(Exit::Crashed);

    assert!(crashes(1300));
    assert!(!crashes(1280));
}

#[test]
fn a_log_that_has_grown_is_no_unsaved_write() {
    let program = Program { training: 80, files: 1, write: 1, gap: 0 };
    let mut run = Run::of(&program.looks(4, &mut ChaCha8Rng::seed_from_u64(0)), 10, 1);
    run.pace.observe(&[], false, run.now);
    assert!(!run.pace.has_unsaved_writes());

    run.look(&[change("0", ChangeKind::Written, LARGE)]);
    assert!(run.pace.has_unsaved_writes());
}
