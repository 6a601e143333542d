//! Tests the ranking, the overview and the headline on made-up trials.

use std::collections::BTreeMap;

use schema::experiment::{Definition, Metric, ResolvedCell, Setting, TrialOutcome, TrialRow};
use schema::link::LinkKind;
use schema::plan::Resolved;

use crate::comparison::Sweep;
use crate::palette::Palette;
use crate::ranking::{Criterion, Ranking};
use crate::study::{Experiment, Study, Trial};
use crate::{Block, Report, figures, headline, markdown, points, section, validation, verdict};

const DEFINITION: &str = r#"
    name = "x"
    rank = true
    show = ["time_added", "traffic_added"]
    stores = [{ name = "none", baseline = true }, { name = "a" }, { name = "b" }]
    settings = [{ name = "Nodes", points = [{ name = "5" }, { name = "6" }] }]

    [[headline.questions]]
    ask = "Is b cheaper?"
    answer = "Traffic changes by {}, and {} finish."
    numbers = [
        { at = "Nodes: 5", metric = "total_traffic", store = "b", against = "a" },
        { at = "Nodes: 5", metric = "finished", store = "b" },
    ]
"#;

/// Returns ten trials of each store. Those of `a` and `b` are equal, until `change` is applied to `b`.
fn experiment(change: impl Fn(&mut TrialRow)) -> Experiment {
    let mut trials = Vec::new();
    for seed in 0..10 {
        let baseline = TrialRow {
            setting: "Nodes".into(),
            point: "5".into(),
            store: "none".into(),
            seed,
            rounds: Some(1),
            outcome: TrialOutcome::Completed,
            partition_safe: Some(true),
            tolerated_losses: Some(2),
            faults_injected: Some(1),
            checkpoints_lost: Some(0),
            detection_ns: Some(7_000_000_000),
            job_ns: Some(1000),
            repeated_ns: Some(0),
            all_bytes: Some(1000),
            replication_bytes: Some(10),
            ..TrialRow::default()
        };
        let a = TrialRow {
            store: "a".into(),
            job_ns: Some(1000 + seed * 20),
            replication_bytes: Some(60),
            ..baseline.clone()
        };
        let mut b = TrialRow { store: "b".into(), ..a.clone() };
        change(&mut b);
        trials.extend([baseline.into(), a.into(), b.into()]);
    }
    Experiment { definition: Definition::parse(DEFINITION, "test").unwrap(), trials, ..Experiment::default() }
}

/// Returns the store that wins and the deciding criterion, if there is a winner.
fn winner(change: impl Fn(&mut TrialRow)) -> Option<(String, Criterion)> {
    let experiment = experiment(change);
    let sweeps = Sweep::all(&experiment);
    let ranking = Ranking::of(&sweeps[0].comparisons[0].cells);
    assert_eq!(ranking.best.len() + ranking.defeats.len(), 2);
    ranking.defeats.first().map(|defeat| (defeat.winner.store.into(), defeat.criterion))
}

fn shift(row: &mut TrialRow, by_ns: i64) {
    row.job_ns = row.job_ns.unwrap().checked_add_signed(by_ns);
}

fn fail_from(row: &mut TrialRow, seed: u64) {
    if row.seed >= seed {
        row.outcome = TrialOutcome::Failed;
    }
}

fn overview(experiment: &Experiment) -> String {
    markdown::blocks(&section::overview(experiment), "")
}

fn verdict_with(words: fn(&Ranking) -> String, change: impl Fn(&mut TrialRow)) -> String {
    let experiment = experiment(change);
    words(&Ranking::of(&Sweep::all(&experiment)[0].comparisons[0].cells)).replace('\n', " ")
}

#[test]
fn only_a_shown_equivalence_is_a_tie() {
    let brief = |change: fn(&mut TrialRow)| verdict_with(verdict::brief, change);
    assert_eq!(brief(|_| ()), "tie");
    assert_eq!(brief(|row| shift(row, 9)), "tie");
    assert_eq!(brief(|row| row.replication_bytes = Some(90)), "tie");
    assert_eq!(brief(|row| row.replication_bytes = Some(120)), "wins on traffic");

    assert_eq!(brief(|row| shift(row, if row.seed % 2 == 0 { 200 } else { -200 })), "job time undecided");
    assert_eq!(
        brief(|row| row.replication_bytes = Some(if row.seed < 2 { 900 } else { 60 })),
        "traffic undecided"
    );
    assert_eq!(brief(|row| fail_from(row, 8)), "finished jobs undecided");
}

#[test]
fn the_verdict_says_if_the_winner_trains_a_worse_model() {
    let conclusion = |accuracy: fn(u64) -> f64| {
        let mut experiment = experiment(|row| {
            shift(row, -500);
            row.accuracy = Some(accuracy(row.seed));
        });
        for trial in &mut experiment.trials {
            trial.row.accuracy.get_or_insert(0.5);
        }
        verdict::conclusion(&Ranking::of(&Sweep::all(&experiment)[0].comparisons[0].cells))
    };

    let faster = conclusion(|_| 0.5);
    let warning = "But the model is 5.0 percentage points less accurate with b than with a.";
    assert_eq!(conclusion(|_| 0.45), format!("{faster} {warning}"));
    assert_eq!(conclusion(|_| 0.495), faster);
    assert_eq!(conclusion(|_| 0.6), faster);
    assert_eq!(conclusion(|seed| if seed % 2 == 0 { 0.2 } else { 0.7 }), faster);
}

#[test]
fn two_seeds_decide_nothing() {
    let brief = verdict_with(verdict::brief, |row| {
        shift(row, 500);
        if row.seed >= 2 {
            row.outcome = TrialOutcome::Error;
        }
    });
    assert_eq!(brief, "job time undecided");
}

#[test]
fn neither_negligible_traffic_nor_fewer_tolerated_failures_win() {
    let with = |extra_bytes: u64, tolerated| {
        move |row: &mut TrialRow| {
            row.replication_bytes = Some(60 + extra_bytes);
            row.all_bytes = Some(1000 + extra_bytes);
            row.tolerated_losses = Some(tolerated);
        }
    };
    for (change, has_winner, conclusion) in [
        (with(30, 2), false, "For this job, a and b are equally fast and send about as much."),
        (with(250, 2), true, "a sends 20 % less than b, and is as fast."),
        (
            with(250, 4),
            false,
            "a sends 20 % less than b, and is as fast. It survives 2 failures instead of 4.",
        ),
    ] {
        assert_eq!(winner(change).is_some(), has_winner);
        assert_eq!(verdict_with(verdict::conclusion, change), conclusion);
    }
}

#[test]
fn partition_safety_does_not_make_up_for_fewer_tolerated_failures() {
    let tolerant_but_unsafe = |row: &mut TrialRow| {
        row.tolerated_losses = Some(4);
        row.partition_safe = Some(false);
    };
    assert_eq!(winner(tolerant_but_unsafe), None);
    assert_eq!(
        verdict_with(verdict::conclusion, tolerant_but_unsafe),
        "For this job, a and b are equally fast and send about as much. a survives 2 failures instead of 4. \
         b does not promise to keep checkpoints in a network partition."
    );
}

#[test]
fn the_verdict_names_the_saving_that_costs_the_least_tolerance() {
    let mut experiment = experiment(|_| ());
    experiment.definition.stores[0].baseline = false;
    for Trial { row, .. } in &mut experiment.trials {
        let (tolerated, replication_bytes) = match row.store.as_str() {
            "none" => (0, 0),
            "a" => (1, 250),
            _ => (2, 1500),
        };
        row.job_ns = Some(1000);
        row.tolerated_losses = Some(tolerated);
        row.replication_bytes = Some(replication_bytes);
        row.all_bytes = Some(1000 + replication_bytes);
    }

    let conclusion = verdict::conclusion(&Ranking::of(&Sweep::all(&experiment)[0].comparisons[0].cells));
    assert_eq!(conclusion, "a sends 50 % less than b, and is as fast. It survives 1 failure instead of 2.");
}

#[test]
fn the_verdict_says_if_the_winner_lost_checkpoints() {
    let mut experiment = experiment(|row| fail_from(row, 0));
    let of_a = experiment.trials.iter_mut().find(|trial| trial.row.store == "a").unwrap();
    of_a.row.checkpoints_lost = Some(2);

    let conclusion = verdict::conclusion(&Ranking::of(&Sweep::all(&experiment)[0].comparisons[0].cells));
    assert_eq!(conclusion, "Only a finishes this job. a lost 2 of its acknowledged checkpoints.");
}

#[test]
fn a_rare_failover_changes_neither_the_time_nor_the_bytes_to_the_target() {
    let experiment = experiment(|row| {
        let cost = if row.seed == 0 { 900 } else { 100 };
        row.to_target_ns = Some(cost);
        row.to_target_bytes = Some(cost);
    });

    let cell = &Sweep::all(&experiment)[0].comparisons[0].cells[1];
    assert_eq!(cell.value(Metric::TimeToTarget), Some(100.0));
    assert_eq!(cell.value(Metric::BytesToTarget), Some(100.0));
}

#[test]
fn a_store_does_not_win_by_shifting_bytes_to_the_training() {
    let brief = verdict_with(verdict::brief, |row| {
        row.replication_bytes = Some(300);
        row.all_bytes = Some(950);
    });
    assert_eq!(brief, "traffic undecided");
}

#[test]
fn no_interval_reaches_a_saving_of_more_than_everything() {
    let experiment = experiment(|row| row.all_bytes = Some(if row.seed == 0 { 900 } else { 10 }));
    let cells = &Sweep::all(&experiment)[0].comparisons[0].cells;
    assert!(cells[1].change_from(&cells[0], Metric::TotalTraffic).unwrap().low >= -1.0);
}

#[test]
fn a_headline_names_lost_checkpoints_that_no_question_asks_about() {
    let experiment = experiment(|row| row.checkpoints_lost = Some(u64::from(row.seed == 3)));
    let text = markdown::blocks(&headline::blocks(&experiment, &Sweep::all(&experiment)).unwrap(), "");
    assert!(text.contains("were lost, in all trials: 1 (b)."), "{text}");
}

#[test]
fn prose_surrounds_the_results_in_the_report_but_not_in_a_readme() {
    let mut experiment = experiment(|_| ());
    experiment.definition.title = Some("Costs".into());
    experiment.definition.background = vec!["Why we ask.".into()];
    experiment.definition.discussion = vec!["Why it is so.".into()];
    let report = Report::of(&Study { experiments: vec![experiment], ..Study::default() }).unwrap();

    let results = report.summary(".");
    let text = markdown::report(&report, crate::Part::Main);
    assert!(text.contains(&format!("## Costs\n\nWhy we ask.\n\n{results}Why it is so.\n")), "{text}");
}

#[test]
fn a_scan_says_where_the_winner_changes() {
    let mut scan = experiment(|_| ());
    let vary = "vary = { nodes = [300, 10, 30, 100] }";
    let text = DEFINITION.split("[[headline").next().unwrap();
    let text = text.replace(r#"points = [{ name = "5" }, { name = "6" }]"#, vary);
    scan.definition = Definition::parse(&text, "test").unwrap();
    scan.trials.clear();
    for (nodes, slower_ns) in [("300", -200), ("10", 200), ("30", 200), ("100", 0)] {
        for mut trial in experiment(|row| shift(row, slower_ns)).trials {
            trial.row.point = nodes.into();
            scan.trials.push(trial);
        }
    }

    let expected = "By nodes: a wins from 10 to 30, then no clear winner at 100, then b wins at 300.";
    assert!(overview(&scan).contains(expected), "{}", overview(&scan));
}

/// Returns the report of `experiment` with `settings` and `headline`, where `change` depends on the point's name.
fn report_of(
    settings: &str,
    headline: &str,
    change: impl Fn(&str, &mut TrialRow),
) -> BTreeMap<String, String> {
    let text = format!(
        "name = 'x'\nshow = ['job_time']\nstores = [{{ name = 'a' }}, {{ name = 'b' }}]\n\
         settings = [{{ name = 'S', {settings} }}]\nheadline = {{ {headline} }}"
    );
    let definition = Definition::parse(&text, "test").unwrap();

    let mut trials = Vec::new();
    for point in definition.settings[0].all_points() {
        for mut trial in experiment(|_| ()).trials {
            trial.row.setting = "S".into();
            trial.row.point.clone_from(&point.name);
            change(&point.name, &mut trial.row);
            trials.push(trial);
        }
    }

    let experiments = vec![Experiment { definition, trials, ..Experiment::default() }];
    let files = Report::of(&Study { experiments, ..Study::default() }).unwrap().files();
    files.into_iter().map(|(name, bytes)| (name, String::from_utf8(bytes).unwrap())).collect()
}

/// Multiplies the job time of `b`, and gives each store a colour.
fn scale_b(row: &mut TrialRow, factor: f64) {
    row.backend = if row.store == "b" { "gossip" } else { "raft" }.into();
    if row.store == "b" {
        row.job_ns = row.job_ns.map(|ns| (ns as f64 * factor) as u64);
    }
}

#[test]
fn a_map_gives_each_field_its_ratio_and_the_colour_of_its_winner() {
    let files = report_of("vary = { nodes = [5, 9], rounds = [1, 2] }", "winners = ['S']", |point, row| {
        scale_b(row, if point.ends_with('1') { 0.5 } else { 2.0 });
        if point == "nodes 9, rounds 1" && row.store == "b" {
            fail_from(row, 9);
        }
    });

    let fields = files["figures/x-map-1.svg"].split("<g opacity").skip(1).map(|field| {
        let class = field.split("class=\"").nth(1).unwrap().split('"').next().unwrap();
        let words = field.split("</text>").next().unwrap().rsplit('>').next().unwrap();
        format!("{class} {words}")
    });
    assert_eq!(Vec::from_iter(fields), ["f-gossip 0.50", "f-raft 2.00", "f-even 0.50*", "f-raft 2.00"]);
    assert!(files["figures/x-map-1.csv"].contains("rounds 1\",finished,fraction,0.9,"));
}

#[test]
fn a_reversed_verdict_is_named_and_a_lost_one_is_counted() {
    let points = "points = [{ name = 'usual' }, { name = 'same' }, { name = 'even' }, { name = 'haste' }]";
    let files = report_of(&format!("{points}, vary = {{ nodes = [5] }}"), "flips = ['S']", |point, row| {
        let factors = [("even", 1.0), ("haste", 2.0)];
        scale_b(row, factors.iter().find(|(name, _)| point.starts_with(name)).map_or(0.5, |it| it.1));
    });

    let text = &files["report.md"];
    assert!(text.contains("1 of 3 variants keep it. Without a clear winner: 1. Reversed: 1."), "{text}");
    assert!(text.contains("- S (5 nodes): b wins on job time, but a with haste."), "{text}");
}

#[test]
fn drawn_settings_name_the_value_that_decides() {
    let vary = "draws = 30, vary = { loss = [0, 1], nodes = [5, 9], rounds = [1, 2] }";
    let files = report_of(vary, "flips = ['S']", |point, row| {
        scale_b(row, if point.contains("nodes 9") { 0.5 } else { 1.0 });
    });

    let text = &files["report.md"];
    let wins: u64 = text.split("| Job time | ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap();
    let others = 30 - wins;
    assert!(text.contains(&format!("| {wins} | 0 | {others} | 0 | 0.50 to 1.00 |")), "{text}");
    let gathering = format!("in {wins} of the {wins} settings with 9 nodes, and in 0 of the other {others}.");
    assert!(text.contains(&gathering), "{text}");
}

#[test]
fn stores_are_compared_at_equal_recovery_times_and_not_beyond_their_curves() {
    // With equal timers both send as much, but b takes twice as long to recover.
    let files = report_of("vary = { rounds = [1, 8] }", "failover = ['S']", |point, row| {
        let timer = if point.ends_with('1') { 1 } else { 8 };
        row.recovery_ns = Some(timer * if row.store == "b" { 1_500_000_000 } else { 750_000_000 });
        row.idle_bytes_per_s = Some(80_008 / timer);
        row.needless_elections = Some(0);
    });

    let rows = files["report.md"].lines().filter(|line| line.contains("needless |"));
    let expected = [
        "| 2 s | 30.0 kB/s<br>0 needless | 60.0 kB/s<br>0 needless |",
        "| 4 s | 15.0 kB/s<br>0 needless | 30.0 kB/s<br>0 needless |",
    ];
    assert_eq!(Vec::from_iter(rows), expected);
}

#[test]
fn a_heat_map_and_its_numbers_show_both_kinds_of_failure() {
    let experiment = experiment(|row| {
        fail_from(row, 9);
        row.checkpoints_lost = Some(2);
    });
    let figure = figures::map(&experiment.definition, &Sweep::all(&experiment), Metric::TimeAdded);

    let svg = figure.file();
    assert!(svg.contains(">9/10</text>") && svg.contains(">20 lost</text>"), "{svg}");
    let csv = String::from_utf8(points::csv(&figure.points)).unwrap();
    assert!(
        csv.contains("b,Nodes: 5,checkpoints lost,count,20.0,") && csv.contains("finished,fraction,0.9,"),
        "{csv}"
    );
}

#[test]
fn a_variant_of_a_backend_does_not_take_its_colour() {
    let mut experiment = experiment(|_| ());
    experiment.trials.iter_mut().for_each(|trial| trial.row.backend = "raft".into());
    for variant in &mut experiment.definition.stores[..2] {
        variant.options.insert("profile".into(), "paper".into());
    }

    let palette = Palette::of(&experiment);
    assert_eq!(["none", "a", "b"].map(|store| palette.fill(store)), ["f-other", "f-local", "f-raft"]);
}

#[test]
fn an_answer_stands_beside_the_job_that_produced_it() {
    let mut experiment = experiment(|_| ());
    experiment.definition.settings[0].about = "The model has 4 kB.".into();
    experiment.definition.settings[0].options.insert("parameter-bytes".into(), "4kB".into());

    let text = markdown::blocks(&headline::blocks(&experiment, &Sweep::all(&experiment)).unwrap(), "");
    assert!(text.contains("finish.\n\nNodes: The model has 4 kB."), "{text}");
}

#[test]
fn an_option_that_no_list_knows_is_named_where_it_differs() {
    let mut experiment = experiment(|_| ());
    assert!(overview(&experiment).contains("do not record what each store ran with"));

    for (store, value) in [("a", "1"), ("b", "2")] {
        let options = [("tomorrows-option".to_owned(), value.to_owned())].into();
        let row = &experiment.trials.iter().find(|trial| trial.row.store == store).unwrap().row;
        experiment.resolved.push(ResolvedCell::of_row(row, Resolved { options, remarks: Vec::new() }));
    }
    let report = Report::of(&Study { experiments: vec![experiment.clone()], ..Study::default() }).unwrap();
    for text in [overview(&experiment), report.summary("")] {
        assert!(text.contains("`--tomorrows-option` is 1 for a, but 2 for b."), "{text}");
    }
}

#[test]
fn unequal_detection_times_are_named() {
    let text = overview(&experiment(|row| row.detection_ns = Some(16_000_000_000)));
    assert!(text.contains("differ: 7.00 s for a against 16.00 s for b (Nodes: 5)."), "{text}");
    assert!(!overview(&experiment(|row| row.detection_ns = Some(8_000_000_000))).contains("detection"));
}

#[test]
fn a_baseline_that_was_spared_the_faults_gives_no_added_time() {
    let mut experiment = experiment(|row| row.faults_injected = Some(0));
    experiment.trials.iter_mut().for_each(|trial| trial.row.tolerated_losses = Some(0));
    let shown: Vec<String> =
        Sweep::all(&experiment)[0].cells().map(|it| it.show(Metric::TimeAdded)).collect();
    assert_eq!(shown, ["-", "9.0 %"]);
}

#[test]
fn an_interrupted_round_is_not_the_stores_cost() {
    let repeat = |row: &mut TrialRow| {
        shift(row, 300);
        row.repeated_ns = Some(300);
    };
    assert_eq!(winner(repeat), None);
}

#[test]
fn a_retrained_round_is_the_stores_cost_and_is_averaged_over_all_trials() {
    let experiment = experiment(|row| {
        let retrained_ns = if row.seed == 0 { 1000 } else { 0 };
        row.retrained_ns = Some(retrained_ns);
        row.job_ns = Some(1000 + retrained_ns);
    });

    let sweeps = Sweep::all(&experiment);
    let cell = sweeps[0].cells().find(|cell| cell.store == "b").unwrap();
    assert_eq!(cell.show(Metric::Retrained), "5.0 %");
    assert_eq!(cell.show(Metric::TimeAdded), "10 %");
}

#[test]
fn finishing_and_safety_come_before_time_and_time_before_traffic() {
    let faster_but = |flaw: fn(&mut TrialRow)| {
        winner(|row| {
            shift(row, -50);
            flaw(row);
        })
    };
    assert_eq!(faster_but(|row| fail_from(row, 8)), None);
    assert_eq!(faster_but(|row| fail_from(row, 4)), Some(("a".into(), Criterion::Finishes)));
    assert_eq!(
        faster_but(|row| row.checkpoints_lost = Some(1)),
        Some(("a".into(), Criterion::KeepsCheckpoints))
    );
    assert_eq!(
        faster_but(|row| row.partition_safe = Some(false)),
        Some(("a".into(), Criterion::PartitionSafety))
    );
    assert_eq!(faster_but(|row| row.replication_bytes = Some(900)), Some(("b".into(), Criterion::Time)));
    assert_eq!(winner(|row| row.replication_bytes = Some(170)), Some(("a".into(), Criterion::Traffic)));
}

#[test]
fn a_weaker_store_is_best_where_it_finishes_more_often() {
    // A store that never finishes is not ranked at all.
    let mut experiment = experiment(|row| fail_from(row, 1));
    for trial in &mut experiment.trials {
        trial.row.partition_safe = Some(trial.row.store != "a");
    }

    let sweeps = Sweep::all(&experiment);
    let ranking = Ranking::of(&sweeps[0].comparisons[0].cells);
    assert_eq!(ranking.defeats[0].winner.store, "a");
    assert_eq!(ranking.defeats[0].criterion, Criterion::Finishes);
}

#[test]
fn the_overview_marks_the_best_and_always_shows_losses() {
    let text = overview(&experiment(|row| {
        fail_from(row, 9);
        row.checkpoints_lost = Some(1);
    }));
    let row = "| Nodes: 5 | **9.0 %<br>6.4 %<br>0 lost** | 8.0 %<br>6.4 %<br>9/10 finish<br>10 lost |";
    assert!(text.contains(row), "{text}");
}

#[test]
fn a_trial_that_could_not_run_does_not_count_against_its_store() {
    let text = overview(&experiment(|row| row.outcome = TrialOutcome::Error));
    assert!(text.contains("10 of 30 trials could not run") && !text.contains("0/10"), "{text}");
}

#[test]
fn the_headline_follows_the_trials() {
    let headline = |change: fn(&mut TrialRow)| {
        Report::of(&Study { experiments: vec![experiment(change)], ..Study::default() }).unwrap().summary("")
    };
    let text = headline(|row| {
        row.all_bytes = Some(470 + 20 * row.seed);
        fail_from(row, 4);
    });
    assert!(text.contains("?** Traffic changes by -50 % (-54 to -46), and 4 of 10 finish."), "{text}");
    assert!(headline(|row| row.all_bytes = Some(500)).contains("changes by -50 %, and"));
    assert!(headline(|row| fail_from(row, 0)).contains("?** These results do not say."));
}

#[test]
fn a_point_of_another_workload_shows_its_own_metrics_and_no_winner() {
    let mut experiment = experiment(|_| ());
    experiment.definition.show.clear();
    experiment.definition.settings.push(Setting { name: "Service".into(), ..Setting::default() });
    for store in ["none", "a", "b"] {
        let row = TrialRow {
            setting: "Service".into(),
            store: store.into(),
            outcome: TrialOutcome::Completed,
            latency_p99_ns: Some(25_000_000),
            ..TrialRow::default()
        };
        experiment.trials.push(row.into());
    }

    let text = overview(&experiment);
    assert!(text.contains("| Service | -<br>-<br>25 ms | -<br>-<br>25 ms |"), "{text}");
}

/// Returns an experiment on a slow link in which real puts take 100 ns, and simulated ones of `a` and `b` as given.
fn both_ways(a_ns: u64, b_ns: u64) -> Experiment {
    let text = r#"
        name = "v"
        stores = [{ name = "a" }, { name = "b" }]
        settings = [{ name = "Slow", vary = { placement = ["simulated", "netns"] } }]
    "#;
    let runs = [("a", "simulated", a_ns), ("b", "simulated", b_ns), ("a", "netns", 100), ("b", "netns", 100)];
    let rows = runs.map(|(store, placement, put_ns)| TrialRow {
        setting: "Slow".into(),
        point: format!("placement {placement}"),
        store: store.into(),
        simulated: placement == "simulated",
        link_kind: Some(LinkKind::Slow),
        outcome: TrialOutcome::Completed,
        rounds: Some(1),
        put_ns: Some(put_ns),
        replication_bytes: Some(1000),
        ..TrialRow::default()
    });
    let definition = Definition::parse(text, "test").unwrap();
    Experiment { definition, trials: rows.map(Into::into).into(), ..Experiment::default() }
}

#[test]
fn the_simulator_misses_if_a_value_or_the_ratio_between_the_stores_is_off() {
    assert!(overview(&both_ways(120, 110)).contains("| Slow | slow | 1.20"));
    assert!(overview(&both_ways(130, 130)).contains("| Slow † | slow | 1.30 †"));
    assert!(overview(&both_ways(120, 80)).contains("| 1.50 † |"));

    let mut more_bytes = both_ways(100, 100);
    more_bytes.trials[0].row.replication_bytes = Some(2000);
    assert!(overview(&more_bytes).contains("| Slow † | slow | 2.00 †"));

    let mut unfinished = both_ways(100, 100);
    unfinished.trials[2].row.outcome = TrialOutcome::Failed;
    assert!(overview(&unfinished).contains("| Slow † | slow | - †"));
}

#[test]
fn no_conclusion_rests_on_a_link_that_missed_or_was_not_checked() {
    for (kind, put_ns, is_confirmed) in
        [(LinkKind::Slow, 110, true), (LinkKind::Slow, 130, false), (LinkKind::Long, 110, false)]
    {
        let map = experiment(|row| {
            row.simulated = true;
            row.link_kind = Some(kind);
        });
        let mut experiments = [map, both_ways(put_ns, put_ns)];
        validation::confirm_links(&mut experiments);

        let map = &experiments[0];
        let is_ranked = |block: &Block| matches!(block, Block::Table(table) if !table.best.is_empty());
        assert_eq!(section::overview(map).iter().any(is_ranked), is_confirmed);
        let headline = markdown::blocks(&headline::blocks(map, &Sweep::all(map)).unwrap(), "");
        assert_eq!(headline.contains("Traffic changes"), is_confirmed);
        assert_ne!(headline.contains("No conclusion †"), is_confirmed);
        assert_ne!(overview(map).contains("Nodes: 5 †"), is_confirmed);
    }
}
