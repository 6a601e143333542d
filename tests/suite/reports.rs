//! Tests reports built from small results folders (tests/golden).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use roxmltree::Document;
use schema::results::PROTOCOLS;

use crate::browser::Browser;
use crate::leaderboard::wait_for;

const GOLDEN: [&str; 3] = ["recovery", "traffic", "elections"];

fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn golden(name: &str) -> String {
    workspace().join("tests/golden").join(name).to_str().unwrap().to_owned()
}

/// Runs the binary in `dir` and returns its exit code, standard output and standard error.
fn harness(dir: &Path, words: &[&str]) -> (i32, String, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_harness"))
        .args(words)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap_or(-1), text(output.stdout), text(output.stderr))
}

fn report(dir: &Path, out: &str, names: &[&str]) -> BTreeMap<String, Vec<u8>> {
    let folders: Vec<String> = names.iter().map(|name| golden(name)).collect();
    let mut words = vec!["report", "--out", out];
    words.extend(folders.iter().map(String::as_str));
    let (code, _, error) = harness(dir, &words);
    assert_eq!((code, error.as_str()), (0, ""), "{words:?}");
    let mut files = BTreeMap::new();
    for folder in ["", "figures"] {
        for entry in fs::read_dir(dir.join(out).join(folder)).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_file() {
                let name = Path::new(folder).join(entry.file_name()).to_str().unwrap().to_owned();
                files.insert(name, fs::read(entry.path()).unwrap());
            }
        }
    }
    files
}

#[test]
fn a_report_matches_the_golden_files_and_is_reproducible() {
    let dir = tempfile::tempdir().unwrap();
    let first = report(dir.path(), "first", &GOLDEN);
    let markdown =
        String::from_utf8(["report.md", "details.md"].map(|page| first[page].clone()).join(&b'\n')).unwrap();
    let golden = workspace().join("tests/golden/report.md");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&golden, &markdown).unwrap();
    }
    assert_eq!(markdown, fs::read_to_string(golden).unwrap(), "see tests/golden/README.md");
    // Write to the same folder again: a report replaces an earlier one.
    assert!(report(dir.path(), "first", &GOLDEN) == first, "rebuilt from the same files, it differs");
}

/// Writes a file of the user, and returns a check that it is unchanged.
fn users_file(file: PathBuf, text: String) -> impl Fn() {
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, &text).unwrap();
    move || assert_eq!(fs::read_to_string(&file).ok().as_ref(), Some(&text), "{}", file.display())
}

#[test]
fn a_report_replaces_an_earlier_one_and_keeps_all_other_files() {
    for out in ["thesis", "."] {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join(out);
        let earlier = report(dir.path(), out, &GOLDEN);
        let copied = String::from_utf8(earlier["figures/recovery-reelection.svg"].clone()).unwrap();
        let names = ["chapter.tex", ".git/HEAD", "figures/shelf.png", "figures/copy.svg"];
        let checks = names.map(|name| users_file(folder.join(name), copied.clone()));

        let mut later = report(dir.path(), out, &["traffic"]);
        checks.iter().for_each(|is_unchanged| is_unchanged());
        later.retain(|name, _| !names.contains(&name.as_str()));
        assert!(later == report(dir.path(), "fresh", &["traffic"]), "{:?}", later.keys());
    }
}

#[test]
fn a_report_writes_nothing_if_a_file_of_the_user_is_in_its_way() {
    for name in ["report.md", "index.html", "summary.csv", "figures/recovery-reelection.svg"] {
        let dir = tempfile::tempdir().unwrap();
        let is_unchanged = users_file(dir.path().join(name), "mine".into());
        let expected = format!("--out .: its {name} was not written by `harness report`");
        refused(dir.path(), &["report", &golden("recovery"), "--out", "."], &expected);
        is_unchanged();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}

/// Checks the page `name` among the `files` of a report, and returns the ids of its figures.
fn checked_figures(files: &BTreeMap<String, Vec<u8>>, name: &str) -> BTreeSet<String> {
    let page = String::from_utf8(files[name].clone()).unwrap();
    assert!(page.starts_with("<!DOCTYPE html>"));
    // Close `<meta>`, the only void element on the page, so that an XML parser accepts it.
    let mut xml = page.trim_start_matches("<!DOCTYPE html>").to_owned();
    for (start, _) in page.match_indices("<meta ") {
        let tag = &page[start..=start + page[start..].find('>').unwrap()];
        xml = xml.replace(tag, &tag.replace('>', "/>"));
    }
    let document = Document::parse(&xml).unwrap();
    for element in document.descendants().filter(|node| node.is_element()) {
        assert!(!["link", "img", "iframe", "image"].contains(&element.tag_name().name()), "{element:?}");
        assert!(!element.has_attribute("src"), "{element:?}");
        for attribute in element
            .attributes()
            .filter(|attribute| attribute.name() == "href" && !files.contains_key(attribute.value()))
        {
            let target = attribute.value().strip_prefix('#').unwrap();
            let there = document.descendants().any(|node| node.attribute("id") == Some(target));
            assert!(there, "a link to {target}, which is not there");
        }
    }
    assert!(page.matches("url(").count() == page.matches("url(data:").count() && !page.contains("@import"));
    let figures = document.descendants().filter(|node| node.tag_name().name() == "section");
    figures.filter_map(|figure| figure.attribute("id")).map(String::from).collect()
}

#[test]
fn the_pages_are_well_formed_and_self_contained() {
    let dir = tempfile::tempdir().unwrap();
    let files = report(dir.path(), "out", &GOLDEN);
    let ids = &checked_figures(&files, "index.html") | &checked_figures(&files, "details.html");
    for expected in ["recovery-reelection", "recovery-learning", "traffic-traffic", "elections"] {
        assert!(ids.contains(expected), "{expected} is missing in {ids:?}");
    }
    for id in &ids {
        let svg = std::str::from_utf8(&files[&format!("figures/{id}.svg")]).unwrap();
        assert_eq!(Document::parse(svg).unwrap().root_element().tag_name().name(), "svg");

        let link = format!("href=\"figures/{id}.csv\"");
        let has_link = |page: &str| String::from_utf8_lossy(&files[page]).contains(&link);
        assert!(has_link("index.html") || has_link("details.html"), "{id}");

        let points = crate::rows(&dir.path().join(format!("out/figures/{id}.csv")));
        assert!(points.len() > 1 && points.iter().all(|row| row["value"].parse::<f64>().is_ok()), "{id}");
    }
    assert_eq!(files.len(), 5 + 2 * ids.len());
}

/// Asserts a one-line usage error that contains `expected`, and that nothing was written.
fn refused(dir: &Path, words: &[&str], expected: &str) {
    let before = fs::read_dir(dir).unwrap().count();
    let (code, out, error) = harness(dir, words);
    assert_eq!((code, out.as_str(), error.lines().count()), (2, "", 1), "{words:?}: {error}");
    assert!(error.contains(expected), "{words:?}: {error}");
    assert_eq!(fs::read_dir(dir).unwrap().count(), before, "{words:?} left something behind");
}

/// Copies a golden folder and applies `change` to one of its files.
fn copy(dir: &Path, name: &str, to: &str, file: &str, change: impl Fn(String) -> String) -> String {
    let target = dir.join(to);
    fs::create_dir(&target).unwrap();
    for entry in fs::read_dir(golden(name)).unwrap().map(Result::unwrap) {
        let text = fs::read_to_string(entry.path()).unwrap();
        let text = if entry.file_name() == file { change(text) } else { text };
        fs::write(target.join(entry.file_name()), text).unwrap();
    }
    target.to_str().unwrap().to_owned()
}

#[test]
fn single_runs_are_compared_by_job_with_a_warning_if_that_is_unfair() {
    let dir = tempfile::tempdir().unwrap();
    for options in ["raft --nodes 3 --payload inline", "gossip --nodes 3", "gossip --nodes 4"] {
        let line = format!("simulate --rounds 1 --fit-time 1s --out runs --backend {options}");
        let (code, _, error) = harness(dir.path(), &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{error}");
    }

    let files = report(dir.path(), "out", &[dir.path().join("runs").to_str().unwrap()]);
    let markdown =
        String::from_utf8(["report.md", "details.md"].map(|page| files[page].clone()).concat()).unwrap();
    for part in [
        "| gossip | raft |",
        "| Runs: nodes 4 |",
        "How do the stores compare by nodes?",
        "`--payload` is digest for gossip, but inline for raft",
    ] {
        assert!(markdown.contains(part), "{part} in {markdown}");
    }
}

#[test]
fn simulated_runs_that_train_show_their_accuracy_and_no_virtual_date() {
    let dir = tempfile::tempdir().unwrap();
    for lr in ["0.03", "0.001"] {
        let data = "--examples-per-node 32 --test-examples-per-node 4";
        let line = format!("simulate --nodes 2 --rounds 1 {data} --lr {lr} --out runs");
        let (code, _, error) = harness(dir.path(), &line.split(' ').collect::<Vec<_>>());
        assert_eq!(code, 0, "{error}");
    }

    let files = report(dir.path(), "out", &[dir.path().join("runs").to_str().unwrap()]);
    let markdown = String::from_utf8_lossy(&files["report.md"]);
    assert!(markdown.contains("below it accuracy") && !markdown.contains("1970-"), "{markdown}");
}

#[test]
fn folders_of_one_experiment_have_figures_of_their_own() {
    let dir = tempfile::tempdir().unwrap();
    let again = copy(dir.path(), "traffic", "again", "", |text| text);
    let figures = |names: &[&str]| {
        let files = report(dir.path(), "out", names).into_keys();
        files.filter(|name| name.starts_with("figures/")).collect::<Vec<_>>()
    };
    let once = figures(&["traffic"]);
    assert!(once.contains(&"figures/traffic-traffic.svg".to_owned()), "{once:?}");
    let twice = figures(&["traffic", &again]);
    assert_eq!(twice.len(), 2 * once.len(), "{twice:?}");
    assert!(twice.contains(&"figures/traffic-2-traffic.svg".to_owned()), "{twice:?}");
}

#[test]
fn folders_that_cannot_be_reported_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir(dir.join("empty")).unwrap();
    let header = |text: String| text.lines().next().unwrap().to_owned() + "\n";
    let trialless = copy(dir, "traffic", "trialless", "trials.csv", header);
    let newer =
        copy(dir, "traffic", "newer", "manifest.json", |text| text.replace("\"layout\": 2", "\"layout\": 9"));
    let damaged =
        copy(dir, "traffic", "damaged", "rounds.csv", |text| text.replace("500000000", "half a second"));
    let kindless =
        copy(dir, "traffic", "kindless", "manifest.json", |text| text.replace("experiment\"", "thesis\""));
    let single = |text: String| text.replace("\"experiment\"", "\"run\"");
    let killed = copy(dir, "traffic", "killed", "manifest.json", single);
    let run = copy(dir, "traffic", "run", "manifest.json", single);
    fs::write(dir.join("run/summary.json"), "{}").unwrap();
    let bare = copy(dir, "traffic", "bare", "manifest.json", single);
    fs::write(dir.join("bare/summary.json"), "{}").unwrap();
    fs::remove_file(dir.join("bare/rounds.csv")).unwrap();
    let traffic = golden("traffic");
    for (folders, expected) in [
        (vec!["missing"], "missing is not a results folder (no manifest.json)"),
        (
            vec!["empty"],
            "empty is not a results folder (no manifest.json) and contains none; name a folder made by",
        ),
        (vec![&trialless], "trialless is empty (trials.csv has no trial)"),
        (vec![&newer], "newer uses layout 9, but this program reads layout 2; use the program that made it"),
        (vec![&damaged], "rounds.csv: row 1 cannot be read"),
        (vec![&kindless], "has the unknown kind \"thesis\""),
        (vec![&traffic, &traffic], "is named twice"),
        (vec![&run, &traffic], "is an experiment; report them separately"),
        (vec![&killed], "holds an unfinished run"),
        (vec![&traffic, "missing"], "missing is not a results folder"),
        (vec![&bare], "bare has no rounds.csv; restore the file, or measure again"),
    ] {
        let words: Vec<&str> = ["report", "--out", "report"].into_iter().chain(folders).collect();
        refused(dir, &words, expected);
    }
    refused(
        dir,
        &["report", &traffic, "--out", "r", "--splice", "none.md"],
        "--splice none.md: cannot be read",
    );
    fs::write(dir.join("bare.md"), "# Title\n").unwrap();
    refused(
        dir,
        &["report", &traffic, "--out", "r", "--splice", "bare.md"],
        "--splice bare.md: needs a line",
    );
}

#[test]
fn results_of_another_version_of_the_protocols_are_marked() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    for (protocols, is_marked) in [(PROTOCOLS - 1, true), (PROTOCOLS, false), (PROTOCOLS + 1, true)] {
        let folder = copy(dir, "traffic", &format!("version{protocols}"), "manifest.json", |text| {
            text.replace("\"debug_build\"", &format!("\"protocols\": {protocols}, \"debug_build\""))
        });
        assert_eq!(harness(dir, &["report", &folder, "--out", "out"]).0, 0);
        for page in ["out/report.md", "out/index.html"] {
            assert_eq!(
                fs::read_to_string(dir.join(page)).unwrap().contains("Outdated: "),
                is_marked,
                "{page}"
            );
        }
    }
}

#[test]
fn results_are_found_in_subfolders() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir_all(dir.join("results/traffic")).unwrap();
    copy(dir, "traffic", "results/traffic/first", "manifest.json", |text| text);
    copy(dir, "traffic", "results/run", "manifest.json", |text| text.replace("\"experiment\"", "\"run\""));
    let (code, out, error) = harness(dir, &["report", "results", "--out", "out"]);
    assert!(code == 0 && !out.contains("left out: results"), "{out}{error}");
    let below = "out/report.md";
    let named = "named/report.md";
    assert_eq!(harness(dir, &["report", "results/traffic/first", "--out", "named"]).0, 0);
    let read = |file| fs::read_to_string(dir.join(file)).unwrap();
    assert_eq!(read(below), read(named), "a single run cannot be reported with an experiment");
}

#[test]
fn folders_without_results_are_skipped_and_named() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::create_dir(dir.join("empty")).unwrap();
    let single = |text: String| text.replace("\"experiment\"", "\"run\"");
    let killed = copy(dir, "traffic", "killed", "manifest.json", single);
    let (code, out, error) = harness(dir, &["report", "--out", "out", "empty", &killed, &golden("traffic")]);
    assert_eq!(code, 0, "{error}");
    let page = fs::read_to_string(dir.join("out/report.md")).unwrap();
    for expected in ["empty is not a results folder (no manifest.json)", "killed holds an unfinished run"] {
        assert!(out.contains(expected) && page.contains(expected), "{expected} in {out}");
    }
}

#[test]
fn tables_are_spliced_between_the_markers_of_a_document() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("doc.md");
    let text = "# Title\n\n<!-- harness report -->\n<!-- end of harness report -->\n\nMore.\n";
    fs::write(&file, text).unwrap();
    let words = ["report", &golden("traffic"), "--out", "out", "--splice", "doc.md"];
    for _ in 0..2 {
        assert_eq!(harness(dir.path(), &words).0, 0);
        let spliced = fs::read_to_string(&file).unwrap();
        assert!(
            spliced.starts_with("# Title\n\n<!-- harness report /") && spliced.ends_with("-->\n\nMore.\n"),
            "{spliced}"
        );
        assert_eq!(spliced.matches("(out/figures/traffic-sweep.svg)").count(), 1, "{spliced}");
    }
}

#[test]
#[ignore = "needs chromium"]
fn an_entry_of_a_legend_hides_its_series_and_shows_it_again() {
    let dir = tempfile::tempdir().unwrap();
    report(dir.path(), "out", &GOLDEN);
    let profile = tempfile::tempdir().unwrap();
    let address = format!("file://{}", dir.path().join("out/details.html").display());
    let mut page = Browser::open(&address, profile.path());
    wait_for("five figures", || {
        let figures = page.evaluate("document.querySelectorAll('svg:has(.key[role=button])').length");
        (figures.as_u64() >= Some(5)).then_some(())
    });
    // Counts each figure's visible marks: initially, with the first series hidden, and with it shown again.
    let script = "[...document.querySelectorAll('svg:has(.key[role=button])')].map(svg => {
        const key = svg.querySelector('.key[role=button]');
        const shown = () => [...svg.querySelectorAll('*')].filter(mark => mark.getClientRects().length).length;
        const click = () => { key.dispatchEvent(new MouseEvent('click')); return shown(); };
        return [shown(), click(), click()];
    })";
    for counts in page.evaluate(script).as_array().unwrap() {
        let [before, without, again] = [0, 1, 2].map(|index| counts[index].as_u64().unwrap());
        assert!(without < before && again == before, "{counts}");
    }
}

#[test]
#[ignore = "needs chromium"]
fn a_table_keeps_its_row_names_in_view_when_it_is_scrolled() {
    let dir = tempfile::tempdir().unwrap();
    report(dir.path(), "out", &GOLDEN);
    let profile = tempfile::tempdir().unwrap();
    let address = format!("file://{}", dir.path().join("out/index.html").display());
    let mut page = Browser::open(&address, profile.path());
    wait_for("the page", || page.evaluate("!!document.querySelector('script')").as_bool()?.then_some(()));

    let script = "(() => {
        document.body.style.width = '390px';
        const frame = document.querySelector('.scroll:has(table)');
        frame.scrollLeft = 150;
        const left = element => element.getBoundingClientRect().left;
        return [frame.scrollLeft, Math.round(left(frame.querySelector('td')) - left(frame))];
    })()";
    assert_eq!(page.evaluate(script), serde_json::json!([150, 0]));
}

#[test]
fn the_committed_report_shows_what_the_committed_results_say() {
    let committed = fs::read_to_string(workspace().join("results/report/report.md")).unwrap();
    // Each line that starts with a code span names a source folder.
    let sources = committed.lines().filter_map(|line| line.strip_prefix('`')?.split('`').next());
    let out = tempfile::tempdir().unwrap();
    let mut words = vec!["report", "--out", out.path().to_str().unwrap()];
    words.extend(sources);

    let (code, _, error) = harness(&workspace().join("results"), &words);
    assert_eq!(code, 0, "{error}");
    assert!(fs::read_to_string(out.path().join("report.md")).unwrap() == committed, "see results/README.md");
}

/// The README's results tables must be up to date. The test regenerates them from the results folders listed
/// in the README's `<!-- harness` comment, and compares the two versions.
#[test]
fn the_readme_shows_what_the_committed_results_say() {
    let text = fs::read_to_string(workspace().join("README.md")).unwrap();
    let document = report::Document::parse(&text).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("README.md");
    fs::write(&copy, &text).unwrap();
    let out = dir.path().join("results/report");
    let mut words = vec!["report", "--out", out.to_str().unwrap(), "--splice", copy.to_str().unwrap()];
    words.extend(document.dirs.iter().map(|dir| dir.to_str().unwrap()));
    let (code, _, error) = harness(&workspace(), &words);
    assert_eq!(code, 0, "{error}");
    assert_eq!(fs::read_to_string(copy).unwrap(), text, "run `harness report ... --splice README.md`");
}
