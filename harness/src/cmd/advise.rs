//! `harness advise`: simulates the user's job with every store, and recommends one.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use comfy_table::{Table, presets};
use report::map::{
    BASELINE, Cell, Criterion, Defeat, Label, MIN_TRAFFIC_DIFFERENCE, Map, Purpose, Ranking, Sample, percent,
    rank, show_bytes_or_dash, show_ns_or_dash,
};
use schema::exit::{Exit, Usage, print_warnings};
use schema::fault::{Fault, When};
use schema::shell;
use schema::units::{exact_ms, nanoseconds, show_ns};
use workloads::federated::FitTime;

use super::{print, terminal};
use crate::campaign::{self, Results};
use crate::cli::AdviseArgs;
use crate::cli::options::{Level, Options, Scalar, arguments};
use crate::map::{Run, batch};

const SETTING: &str = "your job";
/// Time budget for all simulations, unless `--seeds` is given. Each pass simulates every store with one seed.
/// No further pass starts if it would probably exceed this budget.
const TIME_BUDGET: Duration = Duration::from_secs(15);
const MAX_SEEDS: u64 = 5;
/// Maximum training time that is simulated per round, which keeps the simulations fast. Any further training
/// time is added to the result afterwards, together with the store's idle traffic for that time.
const MAX_FIT_TIME: Duration = Duration::from_secs(300);
const COLUMNS: u16 = 80;

/// A store that may be recommended, with the `harness run` options that simulate it.
struct Candidate {
    name: String,
    options: Options,
}

/// The samples of the simulations, which are kept in memory only.
struct Samples<'a> {
    args: &'a AdviseArgs,
    started: Instant,
    samples: Vec<Sample>,
}

impl Results<Run> for Samples<'_> {
    fn contains(&self, _run: &Run) -> bool {
        false
    }

    fn record(&mut self, _run: &Run, sample: Sample) -> anyhow::Result<Option<String>> {
        self.samples.push(lengthened(sample, skipped_time(self.args) * rounds(self.args) as u32));
        Ok(None)
    }

    fn is_sufficient(&self, passes: usize) -> bool {
        let after_next_pass = self.started.elapsed().mul_f64((passes + 1) as f64 / passes as f64);
        self.args.seeds.is_none() && after_next_pass > TIME_BUDGET
    }
}

pub(super) fn run(args: &AdviseArgs) -> anyhow::Result<Exit> {
    let (candidates, left_out) = candidates(args)?;
    // Only the baseline has no faults.
    let faulty = candidates.get(1).map(|it| Run::new(SETTING, &it.name, Purpose::Map, 1, &it.options));
    let faulty = faulty.transpose()?;
    print_warnings(faulty.iter().flat_map(|run| &run.warnings));
    let pass = |seed| {
        let run = |it: &Candidate| Run::new(SETTING, &it.name, Purpose::Map, seed, &it.options);
        candidates.iter().map(run).collect::<Result<_, _>>().map(batch)
    };
    let passes = (1..=args.seeds.unwrap_or(MAX_SEEDS)).map(pass).collect::<Result<_, _>>()?;
    let mut results = Samples { args, started: Instant::now(), samples: Vec::new() };
    if let Some(stop) = campaign::run(passes, &mut results, false)? {
        return Ok(stop.outcome().exit());
    }
    let stores =
        candidates[1..].iter().map(|it| Label { name: it.name.clone(), about: String::new() }).collect();
    let map = Map { stores, samples: results.samples, ..Map::default() };
    let cells = map.row(SETTING, Purpose::Map);
    let mut paragraphs = vec![legend(args, &map)];
    paragraphs.extend(
        (!left_out.is_empty()).then(|| format!("Not possible with these nodes: {}.", left_out.join(", "))),
    );
    let (choice, reasons) = verdict(&cells, args);
    paragraphs.push(reasons);
    if let (Some(trace), Some(run), 0) = (&args.availability, &faulty, faults_injected(&map)) {
        paragraphs.push(untested(trace, &run.trial.faults));
    }
    let width = terminal::width().unwrap_or(COLUMNS);
    let mut text = terminal::fit(table(&cells, rounds(args)), Some(width));
    for paragraph in paragraphs {
        text += &format!("\n\n{}", terminal::paragraph(&paragraph, Some(width.min(COLUMNS))));
    }
    if let Some(choice) = candidates.iter().find(|candidate| Some(candidate.name.as_str()) == choice) {
        text += &format!("\n\n Repeat its simulation with:\n{}", command(&choice.options));
    }
    print(format!("{text}\n").as_bytes())?;
    Ok(Exit::Success)
}

fn rounds(args: &AdviseArgs) -> u64 {
    args.rounds.unwrap_or(if args.availability.is_some() { 10 } else { 3 })
}

/// Returns how much of each round's training time is left out of the simulation. Returns zero with
/// `--availability`, because replaying a trace of outages needs the full duration, and if workers differ,
/// because then no single time can be added afterwards.
fn skipped_time(args: &AdviseArgs) -> Duration {
    let longest_ms = args.round_every.longest_ms();
    if args.availability.is_some() || args.round_every.shortest_ms() != longest_ms {
        return Duration::ZERO;
    }
    Duration::from_millis(longest_ms).saturating_sub(MAX_FIT_TIME)
}

fn simulated_fit_time(args: &AdviseArgs) -> FitTime {
    if skipped_time(args).is_zero() {
        return args.round_every.clone();
    }
    FitTime::from_ms(MAX_FIT_TIME.as_millis() as u64)
}

/// Returns the largest number of faults that struck in any run.
fn faults_injected(map: &Map) -> u64 {
    map.samples.iter().map(|run| run.faults_injected).max().unwrap_or(0)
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

/// Corrects the result `run` for training time that was left out of the simulation. Adds `idle` to the job's
/// duration, and adds the traffic that an idle store would have sent in that time.
fn lengthened(run: Sample, idle: Duration) -> Sample {
    let bytes = (run.idle_bytes_per_s as f64 * idle.as_secs_f64()) as u64;
    let of_busiest = bytes as f64 * run.busiest_node_bytes as f64 / run.replication_bytes.max(1) as f64;
    Sample {
        job_ns: run.job_ns.map(|job_ns| job_ns + nanoseconds(idle)),
        all_bytes: run.all_bytes + bytes,
        replication_bytes: run.replication_bytes + bytes,
        busiest_node_bytes: run.busiest_node_bytes + of_busiest as u64,
        ..run
    }
}

fn with(mut options: Options, more: impl IntoIterator<Item = (&'static str, Option<String>)>) -> Options {
    options.extend(more.into_iter().filter_map(|(name, value)| Some((name.into(), Level::of(value?)))));
    options
}

/// Returns the candidates to simulate: the baseline (no store), then each store. Also returns the names of
/// the stores that were left out because they cannot run on this cluster.
fn candidates(args: &AdviseArgs) -> Result<(Vec<Candidate>, Vec<String>), Usage> {
    let text = |value: &dyn ToString| Some(value.to_string());
    let job = with(
        Options::new(),
        [
            ("nodes", args.nodes.map(|nodes| nodes.to_string())),
            ("rounds", text(&rounds(args))),
            ("parameter-bytes", text(&args.parameters)),
            ("fit-time", text(&simulated_fit_time(args))),
            ("fraction-train", text(&args.fraction_train).filter(|_| args.fraction_train != 1.0)),
            ("no-reuse", text(&args.no_reuse)),
            ("link", args.link.clone().or(args.topology.is_none().then(|| "lan".into()))),
            ("topology", args.topology.clone()),
        ],
    );
    let speed = args.availability_speed.map(|speed| speed.to_string());
    let replay = [("availability", args.availability.clone()), ("availability-speed", speed)];
    let check = |options: &Options| Run::new(SETTING, "", Purpose::Map, 1, options).map(|run| run.trial.plan);
    let backends = crate::cli::own_backends().filter(|backend| backend.elects);
    let backends: Vec<&str> = backends.map(|backend| backend.name).collect();
    // Take the plan of the backend whose default heartbeat interval is the longest. Below, every store is
    // given that interval, so that the stores' idle traffic is comparable.
    let replayed = with(job.clone(), replay.clone());
    let plans = backends.iter().map(|name| check(&with(replayed.clone(), [("backend", text(name))])));
    let plan =
        plans.min_by_key(|plan| Reverse(plan.as_ref().ok().map(|plan| plan.backend.common.heartbeat_ns)));
    let plan = plan.ok_or_else(|| Usage("no backend of this program has failover".into()))?.map_err(
        |Usage(error)| {
            Usage(error.replace("--parameter-bytes", "--parameters").replace("--fit-time", "--round-every"))
        },
    )?;
    let (nodes, survivors) = (plan.initial_members, plan.initial_members.saturating_sub(args.survive));
    if survivors < 2 {
        let remedy = format!("use at most {}, or more --nodes", nodes.saturating_sub(2));
        return Err(Usage::option(
            "--survive",
            args.survive,
            "an aggregator and a worker must remain",
            remedy,
        ));
    }
    let is_too_many = plan.job().is_some_and(|job| u64::from(job.min_fit_clients) >= survivors);
    let job = with(
        job,
        [("nodes", text(&nodes)), ("min-fit-clients", text(&(survivors - 1)).filter(|_| is_too_many))],
    );
    let mut faulty = with(job.clone(), replay);
    if args.availability.is_none() {
        // Kill `--survive` nodes at once, starting with the aggregator. Each fault waits for the previous
        // one, so the `time:0` kills happen immediately after the aggregator's, not at the start of the run.
        let others = (1..args.survive).map(|_| "kill@random,time:0");
        let faults = ["kill@aggregator,random:2"].into_iter().chain(others).map(Scalar::from);
        faulty.insert("fault".into(), Level::All(faults.collect()));
    } else if args.nodes.is_none() && args.topology.is_none() {
        // Without `--nodes`, the availability trace decides how many nodes take part.
        faulty.remove("nodes");
    }
    let heartbeat = [("heartbeat", text(&exact_ms(plan.backend.common.heartbeat_ns)))];
    let (job, faulty) = (with(job, heartbeat.clone()), with(faulty, heartbeat));
    let survive = text(&args.survive).filter(|_| args.survive > 1);
    let candidate = |name: String, backend: &str, own| Candidate {
        name,
        options: with(faulty.clone(), [("backend", text(&backend)), own]),
    };
    let is_possible = |store: &Candidate| check(&store.options).is_ok();
    let stores = backends.iter().map(|name| candidate((*name).into(), name, ("survive", survive.clone())));
    let (mut possible, impossible): (Vec<_>, Vec<_>) = stores.partition(is_possible);
    if nodes > 3 {
        // A backend that takes `--replicas` is also tried with two replicas instead of a majority.
        let weak = backends.iter().map(|name| candidate(format!("{name}-2"), name, ("replicas", text(&2))));
        possible.extend(weak.filter(is_possible));
    }
    possible
        .insert(0, Candidate { name: BASELINE.into(), options: with(job, [("backend", text(&BASELINE))]) });
    Ok((possible, impossible.into_iter().map(|store| store.name).collect()))
}

fn table(cells: &[Cell], rounds: u64) -> Table {
    let mut table = Table::new();
    let head = ["store", "finished", "put", "recovery", "added", "share", "busiest"];
    table.load_style(presets::NOTHING).set_header(head);
    for cell in cells {
        let per_round = |bytes: Option<f64>| show_bytes_or_dash(bytes.map(|bytes| bytes / rounds as f64));
        table.add_row([
            cell.store.to_owned(),
            format!("{}/{}", cell.finished(), cell.runs.len()),
            show_ns_or_dash(cell.mean(|run| run.put_ns)),
            show_ns_or_dash(cell.mean(|run| run.recovery_ns)),
            per_round(cell.net(|run| Some(run.replication_bytes))),
            percent(cell.traffic_share()),
            per_round(cell.mean(|run| Some(run.busiest_node_bytes))),
        ]);
    }
    table
}

fn legend(args: &AdviseArgs, map: &Map) -> String {
    let faults = match (&args.availability, args.survive) {
        (Some(trace), _) => match faults_injected(map) {
            0 => "no faults".into(),
            1 => format!("the first fault of {trace}"),
            faults => format!("up to {faults} faults of {trace}"),
        },
        (None, 1) => "the aggregator killed".into(),
        (None, killed) => format!("{killed} nodes killed at once, including the aggregator"),
    };
    let baseline = map.samples.iter().find(|run| run.store == BASELINE).and_then(|run| run.job_ns);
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

/// Returns the recommended store, and a text that gives the reasons. If several stores rank best, prefers the
/// store that tolerates more node failures, and then the store that recovers faster.
fn verdict<'a>(cells: &'a [Cell<'a>], args: &AdviseArgs) -> (Option<&'a str>, String) {
    let Ranking { mut best, defeats } = rank(cells);
    best.sort_by_key(|cell| {
        (Reverse(cell.tolerated_losses()), recovery_ns(cell).map_or(u64::MAX, |ns| ns as u64))
    });
    let Some((choice, tied)) = best.split_first() else {
        return (None, "No store finishes this job. Try faster links, more nodes or fewer failures.".into());
    };
    let mut text = format!("Use {}.", choice.store);
    if choice.finished() < choice.runs.len() {
        text += " It finishes most often, but not always.";
    }
    if let Some(next) = tied.first() {
        let names: Vec<&str> = tied.iter().map(|cell| cell.store).collect();
        text += &format!(
            " It ties with {} on time, and their shares of traffic differ by less than {}. {}",
            names.join(", "),
            percent(Some(MIN_TRAFFIC_DIFFERENCE)),
            tie_break(choice, next)
        );
    } else if choice.is_partition_safe() {
        let losses = choice.tolerated_losses().max(args.survive);
        text += &format!(" Simultaneous node failures tolerated: {losses} (raise with --survive).");
    }
    if !choice.is_partition_safe() {
        text += " No store with stronger guarantees finishes as often. The risk: in a network partition both sides can continue, and one \
                 side's acknowledged checkpoints are then lost. A checkpoint is also lost if all of its replicas die before it has spread.";
    }
    if choice.checkpoints_lost() > 0 {
        text += &format!(" In these runs it lost {} acknowledged checkpoints.", choice.checkpoints_lost());
    }
    text.extend(defeats.iter().rev().map(|defeat| format!("\n{}", explain(defeat))));
    (Some(choice.store), text)
}

fn recovery_ns(cell: &Cell) -> Option<f64> {
    cell.mean(|run| run.recovery_ns)
}

/// Says why `choice` is preferred to `next`, the best of the stores that tie with it.
fn tie_break(choice: &Cell, next: &Cell) -> String {
    let [losses, next_losses] = [choice, next].map(Cell::tolerated_losses);
    let [recovery, next_recovery] = [choice, next].map(|cell| show_ns_or_dash(recovery_ns(cell)));
    let next = next.store;
    if losses > next_losses {
        format!(
            "Decided by the simultaneous failures that it tolerates: {losses}, against {next_losses} for {next}."
        )
    } else if recovery != next_recovery {
        format!(
            "Decided by the recovery time: {recovery}, against {next_recovery} for {next}. Both tolerate {losses} \
             simultaneous failures."
        )
    } else {
        format!(
            "The choice over {next} is arbitrary: both tolerate {losses} simultaneous failures, and neither recovers faster."
        )
    }
}

/// Says by which criterion a store was eliminated, with the figures.
fn explain(&Defeat { store, winner, criterion }: &Defeat) -> String {
    let against = |figure: &dyn Fn(&Cell) -> String| {
        format!("{}, against {} for {}", figure(store), figure(winner), winner.store)
    };
    let reason = match criterion {
        Criterion::Finishes => {
            format!("finishes {}", against(&|cell| format!("{}/{}", cell.finished(), cell.runs.len())))
        }
        Criterion::KeepsCheckpoints => format!("lost {} acknowledged checkpoints", store.checkpoints_lost()),
        Criterion::PartitionSafety => "can lose checkpoints in a network partition".into(),
        Criterion::Time => format!("lengthens the job by {}", against(&|cell| percent(cell.slowdown()))),
        Criterion::Traffic => {
            format!("has a traffic share of {}", against(&|cell| percent(cell.traffic_share())))
        }
    };
    format!("Not {}: it {reason}.", store.store)
}

/// Formats the `harness simulate` command for `options`, wrapped to lines of at most [`COLUMNS`] characters.
fn command(options: &Options) -> String {
    let mut lines = vec![format!("   {} simulate", shell::program())];
    for argument in arguments(options) {
        let option = shell::line(&argument.splitn(2, '=').map(String::from).collect::<Vec<_>>());
        match lines.last_mut().filter(|line| line.len() + option.len() + 3 <= COLUMNS.into()) {
            Some(line) => *line += &format!(" {option}"),
            None => lines.push(format!("     {option}")),
        }
    }
    lines.join(" \\\n")
}
