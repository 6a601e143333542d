//! Tests the ranking, the overview and the headline on made-up trials.

use schema::experiment::{Definition, Metric, Setting, TrialOutcome, TrialRow};
use schema::link::LinkKind;

use crate::comparison::Sweep;
use crate::ranking::{Criterion, rank};
use crate::study::{Experiment, Study};
use crate::{Block, Report, headline, markdown, section, validation};

const DEFINITION: &str = r#"
    name = "x"
    show = ["time_added", "traffic_share"]
    headline = { all_copies = "a", few_copies = "b", traffic = "Nodes", reliability = "Nodes" }
    stores = [{ name = "none", baseline = true }, { name = "a" }, { name = "b" }]
    settings = [{ name = "Nodes", points = [{ name = "5" }] }]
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

/// Returns the store that wins and the deciding criterion, or `None` for a tie.
fn winner(change: impl Fn(&mut TrialRow)) -> Option<(String, Criterion)> {
    let experiment = experiment(change);
    let sweeps = Sweep::all(&experiment);
    let ranking = rank(&sweeps[0].comparisons[0].cells);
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

#[test]
fn small_and_uncertain_differences_are_ties() {
    assert_eq!(winner(|_| ()), None);
    assert_eq!(winner(|row| shift(row, 9)), None);
    assert_eq!(winner(|row| shift(row, if row.seed % 2 == 0 { 200 } else { -150 })), None);
    assert_eq!(winner(|row| row.replication_bytes = Some(150)), None);
    assert_eq!(winner(|row| row.replication_bytes = Some(if row.seed < 2 { 900 } else { 60 })), None);
    assert_eq!(winner(|row| fail_from(row, 9)), None);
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
    assert_eq!(faster_but(|row| fail_from(row, 8)), Some(("a".into(), Criterion::Finishes)));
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
    let ranking = rank(&sweeps[0].comparisons[0].cells);
    assert_eq!(ranking.defeats[0].winner.store, "a");
    assert_eq!(ranking.defeats[0].criterion, Criterion::Finishes);
}

#[test]
fn the_overview_is_net_of_the_baseline_marks_the_best_and_shows_losses() {
    let text = overview(&experiment(|row| {
        fail_from(row, 9);
        row.checkpoints_lost = Some(1);
    }));
    let row = "| Nodes: 5 | **9.0 %<br>5.0 %** | 8.0 %<br>5.0 %<br>9/10 finish<br>10 lost |";
    assert!(text.contains(row), "{text}");
}

#[test]
fn a_trial_that_could_not_run_does_not_count_against_its_store() {
    let text = overview(&experiment(|row| row.outcome = TrialOutcome::Error));
    assert!(text.contains("10 of 30 trials could not run") && !text.contains("0/10"), "{text}");
}

#[test]
fn withdrawn_results_are_replaced_by_the_reason() {
    let mut experiment = experiment(|_| ());
    experiment.definition.withdrawn.ranking = Some("Unfair.".into());
    let text = overview(&experiment);
    assert!(text.contains("Withdrawn (ranking): Unfair.") && text.contains("5 | 9.0 %"), "{text}");

    experiment.definition.settings[0].points[0].withdrawn = Some("Wrong.".into());
    let text = overview(&experiment);
    assert!(text.contains("Withdrawn (Nodes: 5): Wrong.") && !text.contains('%'), "{text}");
}

#[test]
fn the_headline_follows_the_trials() {
    let headline = |change: fn(&mut TrialRow)| {
        Report::of(&Study { experiments: vec![experiment(change)], ..Study::default() }).unwrap().summary("")
    };
    assert!(headline(|_| ()).contains("At no point does a finish clearly more jobs than b."));

    let text = headline(|row| {
        row.replication_bytes = Some(15);
        row.all_bytes = Some(500);
        fail_from(row, 4);
    });
    for expected in [
        "a factor of up to 10: 50 B per round for a, against 5 B for b (nodes: 5).",
        "the factor is 2.0.",
        "a finishes 10 of 10 jobs where b finishes 4 (nodes: 5).",
    ] {
        assert!(text.contains(expected), "{text}");
    }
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
        assert_eq!(headline::blocks(map, &Sweep::all(map)).is_some(), is_confirmed);
        assert_ne!(overview(map).contains("Nodes: 5 †"), is_confirmed);
    }
}
