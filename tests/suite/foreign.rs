//! Tests that results from somebody else start no program, and lead to no file outside of them.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use serde_json::{Value, json};

use crate::cli::harness;

const EXPERIMENT: &str = r#"
    name = "small"
    about = "two parts"
    repetitions = 2
    options = { placement = "simulated", engine = "none", nodes = 3, rounds = 1, parameter-bytes = "1kB" }
    stores = [{ name = "Raft" }]
"#;
const LAUNCHER: &str = "sh -c 'touch marker' {host}";
const HOSTS: &str = "a=10.0.0.11,b=10.0.0.12,c=10.0.0.13";
const PLAN: &str = "1/trials/1/manifest.json";

/// A folder with the two parts of an experiment, `1` and `2`.
struct Received(tempfile::TempDir);

impl Received {
    fn new() -> Self {
        let received = Self(tempfile::tempdir().unwrap());
        fs::write(received.path("small.toml"), EXPERIMENT).unwrap();
        for part in ["1", "2"] {
            received.succeeds(&format!("experiment run small.toml --part {part}/2 --out parts"));
            let results = received.path("parts/small").read_dir().unwrap().next().unwrap().unwrap();
            fs::rename(results.path(), received.path(part)).unwrap();
        }
        received
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn replace(&self, name: &str, old: &str, new: &str) {
        let text = self.read(name);
        assert!(text.contains(old), "{text}");
        fs::write(self.path(name), text.replace(old, new)).unwrap();
    }

    fn edit_plan(&self, edit: impl FnOnce(&mut Value)) {
        let mut manifest: Value = serde_json::from_str(&self.read(PLAN)).unwrap();
        edit(&mut manifest);
        fs::write(self.path(PLAN), manifest.to_string()).unwrap();
    }

    fn succeeds(&self, line: &str) {
        let printed = harness(self.0.path(), &line.split(' ').collect::<Vec<_>>());
        assert_eq!(printed.code, 0, "{line}: {}", printed.err);
    }

    fn refuses(&self, line: &str, expected: &str) {
        let printed = harness(self.0.path(), &line.split(' ').collect::<Vec<_>>());
        assert!(printed.code == 2 && printed.err.contains(expected), "{line}: {}", printed.err);
    }
}

#[test]
fn a_plan_starts_its_programs_only_if_it_is_trusted() {
    let received = Received::new();
    received.edit_plan(|manifest| {
        manifest["inventory"] = json!({ "names": HOSTS, "program": "harness", "launcher": LAUNCHER });
        manifest["plan"]["placement"] = "command".into();
        for index in 0..3 {
            manifest["plan"]["members"][index]["ip"] = format!("10.0.0.{}", 11 + index).into();
        }
    });

    received.refuses(&format!("run --plan {PLAN}"), "--launcher");
    assert!(!received.path("marker").exists());

    received.refuses(&format!("run --plan {PLAN} --trust"), "no node was started");
    assert!(received.path("marker").exists());
}

#[test]
fn a_plan_cannot_give_a_known_system_another_command() {
    let received = Received::new();
    let words = ["--backend=etcd", "--placement=netns", "--nodes=3"].map(String::from);
    let trial =
        ::harness::cli::RunArgs::from_arguments(&words, received.0.path()).unwrap().to_trial(1).unwrap();
    fs::write(received.path(PLAN), serde_json::to_vec(&trial).unwrap()).unwrap();
    received.replace(PLAN, r#""command":["#, r#""command":["touch","marker","#);

    received.refuses(&format!("run --plan {PLAN}"), "--backend etcd\n");
    received.refuses(&format!("run --plan {PLAN} --trust"), "describes etcd differently");
}

#[test]
fn a_manifest_does_not_choose_where_a_run_writes() {
    let received = Received::new();
    received.edit_plan(|manifest| manifest["out"] = "other".into());
    received.succeeds(&format!("run --plan {PLAN}"));
    assert!(!received.path("other").exists());

    fs::create_dir(received.path("other")).unwrap();
    fs::write(received.path("other/cluster.json"), "").unwrap();
    received.edit_plan(|manifest| {
        manifest["outcome"] = "interrupted".into();
        manifest["plan"]["placement"] = "process".into();
        manifest["plan"]["disk"] = json!({ "dir": "../../../other", "cluster": "c" });
    });
    received.refuses("run --resume 1/trials/1", "add --trust");
}

#[test]
fn an_experiments_programs_need_trust_and_merging_uses_none() {
    let received = Received::new();
    let remote = format!("\"command\"\ninventory = \"absent.ini\"\nlauncher = \"{LAUNCHER}\"");
    for file in ["1/experiment.toml", "2/experiment.toml"] {
        received.replace(file, "\"simulated\"", &remote);
    }

    for line in ["experiment run 1", "experiment show 1", "experiment run 1/experiment.toml"] {
        received.refuses(line, "add --trust");
    }
    received.succeeds("experiment merge 1 2");
    received.succeeds("report 1");
    assert!(!received.path("marker").exists());
}

#[test]
fn no_command_follows_a_link_in_results() {
    let received = Received::new();
    symlink(received.path("small.toml"), received.path("1/trials/1/nodes.txt")).unwrap();

    for line in ["experiment run 1", "experiment merge 1 2", "report 1", "run --resume 1/trials/1"] {
        received.refuses(line, "nodes.txt is a link");
    }
    assert!(!received.path("results").exists());
}

#[test]
fn text_in_results_becomes_neither_markup_nor_a_path() {
    let received = Received::new();
    let markup = "<marker> ![](marker)";
    received.replace("1/experiment.toml", "two parts", markup);
    received.replace("1/manifest.json", "small.toml", &format!(r"{markup}\n\n# marker"));
    for file in ["1/experiment.toml", "1/trials.csv"] {
        received.replace(file, "Raft", markup);
        received.replace(file, "Job", markup);
    }

    received.succeeds("report 1 --out page");
    let markdown = received.read("page/report.md");
    assert!(!markdown.contains("<marker") && !markdown.contains("](marker"), "{markdown}");
    assert!(!markdown.contains("\n# marker"), "{markdown}");
    assert!(!received.read("page/index.html").contains("<marker"));

    received.replace("1/experiment.toml", "\"small\"", "\"../../marker\"");
    received.refuses("report 1 --out page", "not a valid folder name");
}

#[test]
fn results_never_record_the_strings_of_a_run_config() {
    let received = Received(tempfile::tempdir().unwrap());
    for line in [
        "run --workload flower --run-config token='marker'",
        "experiment run flower --set run-config=token='marker'",
    ] {
        received.refuses(line, "--run-config token: results record");
    }
    assert!(!received.path("results").exists());
}
