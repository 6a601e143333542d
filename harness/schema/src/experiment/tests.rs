use serde_json::json;

use super::*;

const TEXT: &str = r#"
    name = "x"
    options = { rounds = 2, heartbeat = "100ms", election-timeout = "1-2s" }
    stores = [
        { name = "none", baseline = true, options = { backend = "none" } },
        { name = "a", options = { rounds = 3 } },
        { name = "b", skip = { nodes = 3 } },
    ]

    [[settings]]
    name = "Nodes"
    options = { fault = "kill@aggregator,round:1" }
    vary = { nodes = [3, 5] }

    [[settings]]
    name = "Slow"
    like = "Nodes"
    stores = ["a"]
    repetitions = 4
"#;

fn example() -> Definition {
    Definition::parse(TEXT, "file.toml").unwrap()
}

fn labels(definition: &Definition) -> String {
    definition.cells().iter().map(Cell::label).collect::<Vec<_>>().join(" | ")
}

fn option(definition: &Definition, cell: &str, name: &str) -> Option<String> {
    let cell = definition.cells().into_iter().find(|it| it.label() == cell).unwrap();
    cell.options.get(name).map(show_value)
}

#[test]
fn stores_run_at_every_point_that_selects_them() {
    assert_eq!(
        labels(&example()),
        "Nodes: 3, none | Nodes: 3, a | Nodes: 5, none | Nodes: 5, a | Nodes: 5, b | Slow, none | Slow, a"
    );
}

#[test]
fn options_are_inherited_but_a_baseline_without_failover_has_no_faults() {
    let definition = example();
    assert_eq!(option(&definition, "Slow, a", "fault").unwrap(), "kill@aggregator,round:1");
    assert_eq!(option(&definition, "Slow, a", "rounds").unwrap(), "3");
    assert_eq!(option(&definition, "Slow, none", "rounds").unwrap(), "2");
    assert_eq!(option(&definition, "Slow, none", "fault"), None);
}

#[test]
fn a_setting_has_its_own_repetitions_unless_the_command_line_gives_them() {
    let mut definition = example();
    assert_eq!(definition.trial_count(), 5 + 2 * 4);

    definition.set_repetitions(2);
    assert_eq!(definition.trial_count(), 7 * 2);
}

#[test]
fn the_command_line_replaces_settings_values_and_stores() {
    let mut definition = example();
    definition.select(&["nodes".into()]).unwrap();
    definition.set("nodes", vec!["3".into()]);
    assert_eq!(labels(&definition), "Nodes, none | Nodes, a");

    definition.set("rounds", vec!["7".into(), "8".into()]);
    assert_eq!(option(&definition, "Nodes: rounds 8, a", "rounds").unwrap(), "8");

    definition.set("backend", vec!["chain".into()]);
    assert_eq!(option(&definition, "Nodes: rounds 7, chain", "backend").unwrap(), "chain");
    assert_eq!(definition.cells().len(), 4);
}

#[test]
fn points_that_the_command_line_makes_equal_become_one() {
    let points = "points = [{ name = 'few', options = { nodes = 4 } }, { name = 'many' }]";
    let text = TEXT.replace("vary = { nodes = [3, 5] }", points);
    let mut definition = Definition::parse(&text, "file.toml").unwrap();

    definition.set("rounds", vec!["1".into()]);
    assert!(labels(&definition).contains("Nodes: many, a"));
    definition.set("nodes", vec!["3".into()]);
    assert_eq!(labels(&definition), "Nodes, none | Nodes, a | Slow, none | Slow, a");
}

#[test]
fn draws_are_spread_over_the_combinations_and_more_draws_keep_the_earlier_ones() {
    let points = |draws: u64| {
        let text = TEXT.replace("[3, 5] }", &format!("[3, 5], rounds = [1, 2, 4] }}\ndraws = {draws}"));
        Definition::parse(&text, "file.toml").unwrap().settings[0].all_points()
    };
    let drawn = points(600);
    assert_eq!(drawn[..10], points(10));

    let mut counts = std::collections::BTreeMap::<String, u64>::new();
    for point in &drawn {
        *counts.entry(point.options.to_string()).or_default() += 1;
    }
    assert!(counts.len() == 6 && counts.values().all(|count| (70..130).contains(count)), "{counts:?}");
}

#[test]
fn only_an_election_without_a_fault_or_a_transfer_is_needless() {
    for (epochs, needless) in [(4, 0), (6, 2), (0, 0)] {
        let summary = json!({ "epochs": epochs, "failovers": { "count": 2 }, "leadership_transfers": 1 });
        assert_eq!(TrialRow::default().with_summary(&summary).needless_elections, Some(needless));
    }
}

#[test]
fn a_definition_is_read_back_as_written() {
    let written = toml::to_string(&example()).unwrap();
    assert_eq!(Definition::parse(&written, "written").unwrap(), example());
}

#[test]
fn mistakes_are_named_with_their_file() {
    for (right, wrong, expected) in [
        ("\"x\"", "\"a/b\"", "not a valid folder name"),
        ("\"x\"", "\"x\"\nrepetitions = 0", "nothing would be run"),
        ("\"x\"", "\"x\"\nrepetitions = 9999", "more than 20000 trials"),
        ("\"x\"", "\"x\"\nheadline.figure = ['Fast']", "no setting is named \"Fast\""),
        ("vary", "varies", "line 13: unknown field `varies`"),
        ("[3, 5] }", "[3, 5] }\npoints = [{ name = 'p', options = { nodes = 4 } }]", "sets it too"),
        ("[3, 5]", "[]", "vary nodes: an empty list"),
        ("[3, 5]", "[5, 5]", "already named \"Nodes: 5\""),
        ("[\"a\"]", "[\"c\"]", "no store is named \"c\""),
        ("like = \"Nodes\"", "like = \"Slow\"", "like Slow: unknown setting"),
        ("name = \"b\",", "", "every store needs a `name`"),
        ("\"b\",", "\"b\", baseline = true,", "several stores are the baseline"),
    ] {
        let message = Definition::parse(&TEXT.replace(right, wrong), "file.toml").unwrap_err().to_string();
        assert!(message.starts_with("file.toml: ") && message.contains(expected), "{message}");
    }
}

#[test]
fn a_list_in_single_brackets_is_explained() {
    let error = Definition::parse("name = 'x'\n[settings]\nname = 'a'", "file.toml").unwrap_err().to_string();
    assert!(error.contains("line 2") && error.contains("[[settings]]"), "{error}");
}

#[test]
fn a_trial_on_a_throttled_board_is_not_valid() {
    for (throttled_nodes, valid) in [(0, true), (1, false)] {
        let summary = json!({ "valid": true, "throttled_nodes": throttled_nodes });
        assert_eq!(TrialRow::default().with_summary(&summary).valid, Some(valid));
    }
}

#[test]
fn the_memory_of_an_app_is_that_of_its_largest_process() {
    let peaks =
        json!({ "client_app_peak_bytes": 5, "server_app_peak_bytes": 7, "superlink_peak_bytes": null });
    assert_eq!(TrialRow::default().with_summary(&json!({ "flower": peaks })).app_peak_bytes, Some(7));
}

#[test]
fn the_traffic_of_the_whole_run_does_not_replace_an_unknown_cost() {
    let all_bytes = |summary: &serde_json::Value| TrialRow::default().with_summary(summary).all_bytes;
    let mut summary = json!({ "traffic": { "learning_bytes": 30, "replication_bytes": 4 } });
    assert_eq!(all_bytes(&summary), Some(34));

    summary["cost"] = json!({ "all_bytes": 20 });
    assert_eq!(all_bytes(&summary), Some(20));

    summary["cost"] = json!(null);
    assert_eq!(all_bytes(&summary), None);
}
