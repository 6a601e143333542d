//! Tests `harness advise`, which simulates the user's job with every store.

use std::fs;

use schema::shell;

use crate::cli::{harness, refused_in_a_line};

/// Runs `harness advise`. Returns its output without line breaks, and the `harness simulate` command that it
/// suggests.
fn advise(options: &str) -> (String, Vec<String>) {
    let dir = tempfile::tempdir().unwrap();
    let words: Vec<&str> = ["advise", "--seeds", "1"].into_iter().chain(options.split(' ')).collect();
    let printed = harness(dir.path(), &words);
    assert_eq!(printed.code, 0, "{}", printed.err);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "advise writes no files");
    assert!(printed.out.lines().all(|line| line.chars().count() <= 80), "{}", printed.out);
    let command = printed.out.split_once("   harness ").unwrap().1.replace("\\\n", "");
    (printed.out.split_whitespace().collect::<Vec<_>>().join(" "), shell::words(command.trim()).unwrap())
}

#[test]
fn the_recommended_command_finishes_the_job() {
    let (text, command) = advise("--nodes 5 --round-every 5s --link rate_mbit_per_s=100");
    assert!(text.contains("raft 1/1") && text.contains("gossip 1/1"), "{text}");
    assert!(!text.contains("The risk") && !text.contains("Warning"), "{text}");
    assert!(text.contains("Not chitchat-2: it can lose checkpoints"), "{text}");
    let dir = tempfile::tempdir().unwrap();
    let printed = harness(dir.path(), &command.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(printed.code, 0, "{command:?}: {}", printed.err);
}

#[test]
fn weaker_guarantees_are_offered_with_their_risk_where_only_they_finish() {
    let (text, _) = advise("--nodes 7 --survive 4 --round-every 5s");
    assert!(text.contains("Use chitchat"), "{text}");
    assert!(text.contains("The risk: in a network partition"), "{text}");
}

#[test]
fn slow_nodes_in_the_quorum_slow_down_a_put() {
    // With one fast node, no choice of voters avoids the slow ones.
    let link = "rate_mbit_per_s=50,slow_nodes=4,slow_rate_mbit_per_s=1";
    let (text, _) = advise(&format!("--nodes 5 --round-every 5s --parameters 1MB --no-reuse --link {link}"));
    let put: Vec<&str> = text.split_once("raft 1/1 ").unwrap().1.split(' ').take(2).collect();
    // 1 MB takes 8 s at 1 Mbit/s.
    assert!(put[1] == "s" && put[0].parse::<f64>().unwrap() >= 8.0, "{text}");
}

#[test]
fn advice_says_when_no_fault_of_the_trace_struck() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "0,add,a\n0,add,b\n0,add,c\n600000,remove,a\n").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let trace = file.path().to_str().unwrap();
    let job = "advise --seeds 1 --rounds 2 --parameters 1000 --fit-time uniform:1s:2s --availability";
    let printed = harness(dir.path(), &job.split(' ').chain([trace]).collect::<Vec<_>>());
    let text = printed.out.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in
        ["2 rounds with no faults", "first is due after 10 min", "--fit-time uniform:1000ms:2000ms"]
    {
        assert!(text.contains(expected), "{expected} in {text}{}", printed.err);
    }
}

#[test]
fn advice_warns_of_links_on_which_the_simulator_is_not_confirmed() {
    for (network, warning) in
        [("--link lan", "so fast a link"), ("--topology mesh", "real processes cannot run")]
    {
        let (text, _) = advise(&format!("--nodes 3 --round-every 1s --parameters 1000 {network}"));
        assert!(text.contains(warning), "{text}");
    }
}

#[test]
fn an_impossible_question_is_refused() {
    assert!(refused_in_a_line(&["advise", "--nodes", "4", "--survive", "3"]).contains("--survive"));
    assert!(refused_in_a_line(&["advise", "--topology", "missing.json"]).contains("missing.json"));
}
