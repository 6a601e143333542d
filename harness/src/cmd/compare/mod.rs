//! `harness compare`: builds a small experiment from its arguments, runs it, and ranks the stores.

mod describe;
mod design;
mod scan;

use std::io::{self, Write as _};

use controller::record::Outcome;
use report::{Block, Report, load, points, publish};
use schema::exit::{Exit, print_error, print_warning, printable};

use super::experiment::check_machine;
use super::run::build_warnings;
use super::{print, terminal};
use crate::cli::CompareArgs;
use crate::experiment::manifest::Manifest;
use crate::experiment::recorder::Recorder;
use crate::experiment::schedule::Schedule;

/// The width of the output if it does not go to a terminal.
const COLUMNS: u16 = 80;

pub(super) fn run(args: &CompareArgs) -> anyhow::Result<Exit> {
    let cluster = &args.run.parsed.cluster;
    let here = std::env::current_dir().unwrap_or_default();
    let schedule = Schedule::new(design::definition(args, &here)?, &here)?;
    let datasets = check_machine(&schedule, &cluster.out)?;

    for warning in build_warnings() {
        print_warning(warning);
    }
    let manifest = Manifest { datasets, ..Manifest::starting(&schedule) };
    let mut recorder = Recorder::create(&schedule, manifest, &cluster.out)?;
    recorder.run(cluster.quiet)?;

    let Manifest { outcome, message, .. } = &recorder.manifest;
    if matches!(outcome, Outcome::Completed | Outcome::Failed) {
        conclude(&recorder, cluster.json)?;
    }
    if *outcome != Outcome::Completed {
        print_error(&anyhow::anyhow!("{message}"));
    }
    Ok(outcome.exit())
}

/// Writes the report, and prints its ranking.
fn conclude(recorder: &Recorder, as_json: bool) -> anyhow::Result<()> {
    let study = load::read(std::slice::from_ref(&recorder.dir))?;
    let out = recorder.dir.join("report");
    publish(&out, &Report::of(&study)?.files())?;

    // The small print is on the page.
    let mut overview = Report::overview(&study);
    overview.retain(|block| !matches!(block, Block::Note(_)));
    let ranking = terminal::blocks(&overview, terminal::width().or(Some(COLUMNS)));
    if as_json {
        // The rows lack the caveats and the verdict.
        let _ = write!(io::stderr(), "\n{}", printable(&ranking));
        return print((serde_json::to_string_pretty(&points::summary(&study))? + "\n").as_bytes());
    }
    let out = out.display();
    print(printable(&format!("\n{ranking}CSV:  {out}/summary.csv\npage: {out}/index.html\n")).as_bytes())
}
