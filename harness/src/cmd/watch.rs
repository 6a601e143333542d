//! `harness watch`: shows the status of a running cluster's nodes on the terminal.

use std::io::{IsTerminal as _, stdout};
use std::path::Path;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use schema::exit::{Exit, Usage, print_warning};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::print;
use super::terminal::width;
use crate::cli::WatchArgs;
use crate::signals::block_on;
use crate::watch::ask;
use crate::watch::table::{Row, answering, render};
use crate::watch::targets::Targets;

/// Default folder in which to look for runs.
const RUNS: &str = "results/run";
/// Smallest allowed `--interval`. Limits the load that polling puts on the nodes.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn run(args: &WatchArgs) -> anyhow::Result<Exit> {
    let interval = args.interval.0;
    if interval < SHORTEST_INTERVAL {
        let problem = "too short";
        return Err(Usage::option("--interval", args.interval, problem, "use 100ms or more").into());
    }
    let targets = if args.metrics.is_empty() {
        Targets::of_run(args.of.as_deref().unwrap_or(Path::new(RUNS)))?
    } else {
        Targets::at(&args.metrics)
    };
    let live = !args.once && stdout().is_terminal();
    block_on(async {
        if live { follow(targets, interval).await } else { look_once(targets, interval).await }
    })
}

async fn look(rows: &mut [Row], targets: &Targets) {
    for (row, answer) in rows.iter_mut().zip(ask::all(&targets.all).await) {
        row.take(answer);
    }
}

/// Prints the status table once. The nodes are polled twice, because traffic rates need two samples.
async fn look_once(targets: Targets, apart: Duration) -> anyhow::Result<Exit> {
    let mut rows: Vec<Row> = targets.all.iter().cloned().map(Row::of).collect();
    look(&mut rows, &targets).await;
    if answering(&rows) > 0 {
        sleep(apart).await;
        look(&mut rows, &targets).await;
    }
    print(render(&rows, width()).as_bytes())?;
    if answering(&rows) > 0 {
        return Ok(Exit::Success);
    }
    print_warning("no node answers");
    if let Some(hint) = &targets.hint {
        print_warning(hint);
    }
    Ok(Exit::Failed)
}

/// Refreshes the view until SIGINT or SIGTERM.
async fn follow(targets: Targets, every: Duration) -> anyhow::Result<Exit> {
    let live = ProgressBar::with_draw_target(None, ProgressDrawTarget::stdout());
    live.set_style(ProgressStyle::with_template("{msg}")?);
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut rows: Vec<Row> = targets.all.iter().cloned().map(Row::of).collect();
    loop {
        let round = async {
            look(&mut rows, &targets).await;
            let mut text = render(&rows, width());
            if let (0, Some(hint)) = (answering(&rows), &targets.hint) {
                text += hint;
            }
            live.set_message(text.trim_end().to_owned());
            live.tick();
            sleep(every).await;
        };
        tokio::select! {
            biased;
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            () = round => {}
        }
    }
    // Leave the last view on the screen.
    live.abandon();
    Ok(Exit::Success)
}
