//! `harness advise`: simulates the user's job with every store, and recommends one.

mod job;
mod verdict;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use report::Table;
use report::comparison::{Cell, Sweep};
use report::study::{Experiment, Trial};
use runner::run::Stop;
use schema::exit::{Exit, print_warnings};
use schema::experiment::{Metric, Options, TrialOutcome, TrialRow};
use schema::fault::{Fault, When};
use schema::link::LinkKind;
use schema::shell;
use schema::units::{nanoseconds, show_ns};

use self::job::{Job, MAX_FIT_TIME, rounds, skipped_time};
use self::verdict::verdict;
use super::{print, terminal};
use crate::cli::AdviseArgs;
use crate::experiment::executor::Executor;
use crate::experiment::options::arguments;
use crate::experiment::schedule::Schedule;
use crate::signals::block_on;

/// Without `--seeds`, no further repetition starts if it would probably end later than this.
const TIME_BUDGET: Duration = Duration::from_secs(15);
const COLUMNS: u16 = 80;
const UNCHECKED_LINK: &str = "Warning: real processes cannot run on this network, so the simulator has not been \
    compared with them here. Do not rely on differences in time.";
const FAST_LINK: &str = "Warning: on so fast a link the processor limits a put, and the simulator leaves it out. \
    Confirm differences in time on real processes.";

pub(super) fn run(args: &AdviseArgs) -> anyhow::Result<Exit> {
    let Job { definition, impossible } = Job::new(args)?;
    let schedule = Schedule::new(definition.clone(), Path::new(""))?;
    print_warnings(schedule.cells.iter().flat_map(|cell| &cell.warnings));

    let mut experiment = Experiment { definition, ..Experiment::default() };
    if let Some(stop) = block_on(simulate(args, &schedule, &mut experiment.trials))? {
        return Ok(stop.outcome().exit());
    }

    let sweep = Sweep::new(&experiment, &experiment.definition.settings[0]);
    let cells = &sweep.comparisons[0].cells;
    let verdict = verdict(cells, args.survive);
    let mut paragraphs = vec![legend(args, &experiment.trials)];
    if !impossible.is_empty() {
        paragraphs.push(format!("Not possible with these nodes: {}.", impossible.join(", ")));
    }
    paragraphs.push(verdict.text);
    paragraphs.extend(caveats(args, &schedule, &experiment.trials));

    let width = terminal::width().unwrap_or(COLUMNS);
    let mut text = terminal::table(&table(cells), Some(width));
    for paragraph in paragraphs {
        text += &format!("\n\n{}", terminal::paragraph(&paragraph, Some(width.min(COLUMNS))));
    }
    let mut candidates = schedule.definition.cells().into_iter();
    if let Some(choice) = candidates.find(|cell| Some(cell.store.name.as_str()) == verdict.store) {
        text += &format!("\n\n Repeat its simulation with:\n{}", command(choice.options));
    }
    print(format!("{text}\n").as_bytes())?;
    Ok(Exit::Success)
}

/// Runs one repetition after another, and adds them to `trials`. Returns the signal that interrupted them.
async fn simulate(
    args: &AdviseArgs,
    schedule: &Schedule,
    trials: &mut Vec<Trial>,
) -> anyhow::Result<Option<Stop>> {
    let skipped = skipped_time(args) * rounds(args) as u32;
    let mut record = |row: TrialRow| {
        ensure!(row.outcome != TrialOutcome::Error, "cannot simulate {}: {}", row.store, row.reason);
        trials.push(lengthened(row, skipped).into());
        Ok(())
    };

    let mut executor = Executor::new(schedule, &schedule.trials, None, false)?;
    let started = Instant::now();
    for (repetition, done) in schedule.trials.chunks(schedule.cells.len()).zip(1..) {
        if let Some(stop) = executor.run(repetition, &mut record).await? {
            return Ok(Some(stop));
        }
        if args.seeds.is_none() && started.elapsed() / done * (done + 1) > TIME_BUDGET {
            break;
        }
    }
    Ok(None)
}

/// Returns the reasons to distrust the advice.
fn caveats(args: &AdviseArgs, schedule: &Schedule, trials: &[Trial]) -> Vec<String> {
    let mut caveats = Vec::new();
    // The first cell is the baseline, which has no faults.
    let Some(cell) = schedule.cells.get(1) else { return caveats };
    let plan = &cell.trial.plan;

    match LinkKind::of(&plan.link, plan.topology.as_ref()) {
        LinkKind::SimulatedOnly => caveats.push(UNCHECKED_LINK.into()),
        LinkKind::Fast => caveats.push(FAST_LINK.into()),
        _ => {}
    }
    if let Some(trace) = &args.availability
        && faults_injected(trials) == 0
    {
        caveats.push(untested(trace, &cell.trial.faults));
    }
    caveats
}

/// Returns the largest number of faults that struck in any trial.
fn faults_injected(trials: &[Trial]) -> u64 {
    trials.iter().filter_map(|trial| trial.row.faults_injected).max().unwrap_or(0)
}

/// Returns the caveat for a job that ended before any of the `faults` of `trace` was due.
fn untested(trace: &str, faults: &[Fault]) -> String {
    let remedy = match faults.first().map(|fault| fault.when) {
        Some(When::Time(due_ns)) => {
            format!("The first is due after {}; raise --rounds or --availability-speed.", show_ns(due_ns))
        }
        _ => "It has none for these nodes; leave out --availability to kill the aggregator instead.".into(),
    };
    format!("No fault of {trace} struck during the job, so this advice says nothing about failures. {remedy}")
}

/// Corrects `row` for training time that was left out of the simulation. Adds `idle` to the job's duration,
/// and adds the traffic that an idle store would have sent in that time.
fn lengthened(row: TrialRow, idle: Duration) -> TrialRow {
    let idle_bytes = row.idle_bytes_per_s.unwrap_or(0) as f64 * idle.as_secs_f64();
    let growth = 1.0 + idle_bytes / row.replication_bytes.unwrap_or(0).max(1) as f64;
    TrialRow {
        job_ns: row.job_ns.map(|job_ns| job_ns + nanoseconds(idle)),
        all_bytes: row.all_bytes.map(|bytes| bytes + idle_bytes as u64),
        replication_bytes: row.replication_bytes.map(|bytes| bytes + idle_bytes as u64),
        busiest_node_bytes: row.busiest_node_bytes.map(|bytes| (bytes as f64 * growth) as u64),
        ..row
    }
}

fn table(cells: &[Cell]) -> Table {
    let metrics =
        [Metric::Put, Metric::Recovery, Metric::BytesPerRound, Metric::TrafficShare, Metric::BusiestNode];
    let mut table = Table::new("", ["store", "finished", "put", "recovery", "added", "share", "busiest"]);
    for cell in cells {
        let mut row = vec![cell.store.to_owned(), cell.show_finished()];
        row.extend(metrics.map(|metric| cell.show(metric)));
        table.rows.push(row);
    }
    table
}

fn legend(args: &AdviseArgs, trials: &[Trial]) -> String {
    let faults = match (&args.availability, args.survive) {
        (Some(trace), _) => match faults_injected(trials) {
            0 => "no faults".into(),
            1 => format!("the first fault of {trace}"),
            faults => format!("up to {faults} faults of {trace}"),
        },
        (None, 1) => "the aggregator killed".into(),
        (None, killed) => format!("{killed} nodes killed at once, including the aggregator"),
    };

    let baseline = trials.iter().find(|trial| trial.row.backend == "none").and_then(|trial| trial.row.job_ns);
    let baseline = baseline.map_or_else(
        || "Even without a store and without faults, the job does not finish on this network.".into(),
        |job_ns| {
            format!("Without a store and without faults, a round takes {}.", show_ns(job_ns / rounds(args)))
        },
    );

    let shortened = match skipped_time(args).is_zero() {
        true => String::new(),
        false => format!(
            " Training was simulated for {}; idle traffic for the remaining time is extrapolated.",
            show_ns(nanoseconds(MAX_FIT_TIME))
        ),
    };
    format!(
        "Simulated for {} rounds with {faults}. {baseline}{shortened}\n\
         put: until a checkpoint is acknowledged.\n\
         recovery: until a new aggregator serves.\n\
         STORE-2: acknowledges after two replicas instead of a majority.\n\
         added, share: the store's traffic per round, and its share of all traffic.\n\
         busiest: the most that one node sends per round for the store.",
        rounds(args)
    )
}

/// Formats the `harness simulate` command for `options`, wrapped to lines of at most [`COLUMNS`] characters.
fn command(mut options: Options) -> String {
    // `simulate` implies these.
    options.remove("placement");
    options.remove("engine");

    let mut lines = vec![format!("   {} simulate", shell::program())];
    for argument in arguments(&options) {
        let option = shell::line(&argument.splitn(2, '=').map(String::from).collect::<Vec<_>>());
        match lines.last_mut().filter(|line| line.len() + option.len() + 3 <= COLUMNS.into()) {
            Some(line) => *line += &format!(" {option}"),
            None => lines.push(format!("     {option}")),
        }
    }
    lines.join(" \\\n")
}
