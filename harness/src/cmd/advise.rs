//! `harness advise`: which store fits a job, calculated.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use comfy_table::{Table, presets};
use replication::settings::Description;
use replication::{BACKENDS, MAX_PARAMETER_BYTES};
use schema::exit::{Exit, Usage};
use schema::link;
use schema::stats::difference::may_be_as_good;
use schema::units::{nanoseconds, show_bytes, show_known_ns, show_ns};

use super::print;
use crate::advise::{ACCURACY, Cost, Job, cost};
use crate::cli::{AdviseArgs, RunArgs, Span};

/// With more nodes one machine is busy with itself, and the network is simulated instead.
const MOST_REAL_NODES: u64 = 20;

const LEGEND: &str = "put: until a checkpoint is safe; unknown if the links have no rate.
new leader: after the aggregator's death.
losses: nodes that may be lost at once.
memory, disk: of a node at most; disk only with --durability disk.
";
/// The suggested command has no longer rounds, so that it ends soon.
const LONGEST_TRIED_ROUND: Duration = Duration::from_secs(60);
/// Share of lost packets from which on results differ from what is calculated.
const NOTABLE_LOSS: f64 = 0.01;

/// A store that keeps the promise that was asked for.
struct Choice {
    backend: &'static Description,
    cost: Cost,
}

pub(super) fn run(args: &AdviseArgs) -> anyhow::Result<Exit> {
    check(args)?;
    let job = Job {
        nodes: args.nodes,
        parameter_bytes: args.parameters.0,
        link: link::load(&args.link)?,
        round_ns: nanoseconds(args.round_every.0),
    };
    let electing = BACKENDS.iter().map(|choice| choice.description).filter(|backend| backend.elects);
    let (mut choices, mut without, mut too_loud) = (Vec::new(), Vec::new(), Vec::new());
    for backend in electing {
        match choose(backend, &job, args.survive) {
            Some(choice) if choice.cost.is_carried => choices.push(choice),
            Some(_) => too_loud.push(backend.name),
            None => without.push(backend.name),
        }
    }
    choices.sort_by_key(|choice| choice.cost.bytes_per_round);
    let Some(take) = best(&choices) else { return Err(nothing_fits(args, too_loud.is_empty()).into()) };
    let every = show_ns(job.round_ns);
    let mut text = format!(
        "{}\n\nadded: what the store adds to the traffic of a round, one every {every}.\nParameters are not in it: the workers are sent them anyway.\n{LEGEND}\n",
        table(&choices)
    );
    for (names, why) in
        [(without, "they take more nodes for that"), (too_loud, "these links do not carry their heartbeats")]
    {
        if !names.is_empty() {
            text += &format!("Left out, because {why}:\n{}\n", names.join(", "));
        }
    }
    text += &verdict(take, &choices, &job);
    text += &format!(
        "\nThis is calculated, from messages, memory and times that were measured with up\nto ten nodes (docs/METHODOLOGY.md). Try your job here{}:\n{}\n",
        if args.nodes > MOST_REAL_NODES { "" } else { ", as root" },
        trial(take, args)
    );
    print(text.as_bytes())?;
    Ok(Exit::Success)
}

/// The stores that can be ranked by their bytes. The model omits voter replacement, which can outweigh all other traffic, so a store
/// that replaces voters is ranked only if no other one fits.
fn ranked(choices: &[Choice]) -> impl Iterator<Item = &Choice> {
    let no_other = choices.iter().all(|choice| choice.backend.replaces_voters);
    choices.iter().filter(move |choice| no_other || !choice.backend.replaces_voters)
}

/// The ranked store that sends least. Among those that send about as little, prefers one with a log, which loses nothing in a
/// partition, and then the one that survives most losses.
fn best(choices: &[Choice]) -> Option<&Choice> {
    let least = ranked(choices).next()?.cost.bytes_per_round as f64;
    let alike = ranked(choices).filter(|choice| choice.cost.bytes_per_round as f64 <= least * ACCURACY);
    alike.min_by_key(|choice| (!choice.backend.has_log, Reverse(choice.cost.tolerated_losses)))
}

fn nothing_fits(args: &AdviseArgs, too_few_nodes: bool) -> Usage {
    let AdviseArgs { nodes, survive, link, .. } = args;
    if !too_few_nodes {
        let wrong = format!("these links do not carry the heartbeats of {nodes} nodes");
        return Usage::option("--link", link, wrong, "use fewer nodes or faster links");
    }
    // Nobody survives more than those that need a majority.
    match (nodes - 1) / 2 {
        0 => Usage::option("--nodes", nodes, "with so few no store survives a loss", "use 3 or more"),
        most => {
            let wrong = format!("no store survives that with {nodes} nodes");
            Usage::option("--survive", survive, wrong, format!("use at most {most}, or more --nodes"))
        }
    }
}

fn check(args: &AdviseArgs) -> Result<(), Usage> {
    if args.survive >= args.nodes {
        let wrong = format!("there are only {} nodes", args.nodes);
        return Err(Usage::option("--survive", args.survive, wrong, "use a lower number, or more --nodes"));
    }
    if args.round_every.0.is_zero() {
        return Err(Usage::option("--round-every", "0", "no time for a round", "use for example 1m"));
    }
    let bytes = args.parameters.0;
    if !bytes.is_multiple_of(4) || !(4..=MAX_PARAMETER_BYTES).contains(&bytes) {
        let wrong = format!("not a multiple of 4 from 4 to {MAX_PARAMETER_BYTES}");
        return Err(Usage::option(
            "--parameters",
            bytes,
            wrong,
            "use the size of 32-bit numbers, such as 12MB",
        ));
    }
    Ok(())
}

/// The backend as `harness run` would have it; none if it cannot survive so many losses.
fn choose(backend: &'static Description, job: &Job, losses: u64) -> Option<Choice> {
    let survive = (losses > 0).then(|| format!("--survive={losses}"));
    let words: Vec<String> = [format!("--backend={}", backend.name)].into_iter().chain(survive).collect();
    let store = RunArgs::of_words(&words, Path::new("")).ok()?.store;
    let settings = store.to_plan(job.nodes, &job.link, Some(job.parameter_bytes)).ok()?;
    settings.check(job.nodes).ok()?;
    Some(Choice { backend, cost: cost(&settings, job) })
}

fn table(choices: &[Choice]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["store", "added", "put", "new leader", "losses", "memory", "disk"]);
    for Choice { backend, cost } in choices {
        table.add_row([
            backend.name.to_owned(),
            show_bytes(cost.bytes_per_round),
            show_known_ns(cost.put_ns),
            show_known_ns(cost.succession_ns),
            cost.tolerated_losses.to_string(),
            show_bytes(cost.memory_bytes),
            show_bytes(cost.disk_bytes),
        ]);
    }
    table
}

/// Those whose figure is not above that of the `best` by more than the calculation may be wrong.
fn alike<'a>(
    choices: impl Iterator<Item = &'a Choice>,
    best: &Choice,
    figure: fn(&Cost) -> Option<u64>,
) -> String {
    let known = |choice: &Choice| figure(&choice.cost).map(|value| value as f64);
    let close = |choice: &&Choice| {
        choice.backend.name != best.backend.name
            && known(choice).zip(known(best)).is_some_and(|(value, least)| value <= least * ACCURACY)
    };
    let names: Vec<&str> = choices.filter(close).map(|choice| choice.backend.name).collect();
    may_be_as_good(&names)
}

/// On one line if that fits a terminal.
fn sentence(text: String, aside: &str) -> String {
    let fits = text.len() + aside.len() < 80;
    if fits { format!("{text}{aside}.\n") } else { format!("{text}\n{}.\n", aside.trim_start()) }
}

fn verdict(take: &Choice, choices: &[Choice], job: &Job) -> String {
    let Cost { bytes_per_round, idle_bytes_per_round, put_ns, .. } = take.cost;
    let mut text = String::new();
    // Updates come back as parameters go out.
    if let Some(travel_ns) = put_ns.map(|put_ns| 2 * put_ns).filter(|travel_ns| *travel_ns > job.round_ns) {
        text += &format!(
            "Too slow links: parameters and updates take {}, a round {}.\n",
            show_ns(travel_ns),
            show_ns(job.round_ns)
        );
    }
    let known = choices.iter().filter(|choice| choice.cost.succession_ns.is_some());
    let soonest = known.min_by_key(|choice| choice.cost.succession_ns).unwrap_or(take);
    let name = take.backend.name;
    for choice in choices.iter().filter(|choice| choice.backend.replaces_voters) {
        text += &format!(
            "{} is not ranked by its bytes: they omit replacing a dead voter,\nwhich copies the retained checkpoints and can outweigh all that it saves.\n",
            choice.backend.name
        );
    }
    text += &match ranked(choices).next() {
        Some(least) if least.cost.tolerated_losses < take.cost.tolerated_losses => {
            format!("Take {name}: {} sends as little, but survives fewer losses.\n", least.backend.name)
        }
        Some(least) if least.backend.name != name => format!(
            "Take {name}: {} sends as little, but may lose a checkpoint\nwhen the network splits.\n",
            least.backend.name
        ),
        _ => sentence(
            format!("Take {name}: it sends least"),
            &alike(ranked(choices), take, |cost| Some(cost.bytes_per_round)),
        ),
    };
    text += &match soonest.cost.succession_ns {
        Some(_) => sentence(
            format!("The first to have a new leader is {}", soonest.backend.name),
            &alike(choices.iter(), soonest, |cost| cost.succession_ns),
        ),
        None => "Nobody takes over: with so few nodes no store survives a loss.\n".into(),
    };
    let idle_percent = 100 * idle_bytes_per_round / bytes_per_round.max(1);
    if idle_percent >= 50 {
        text += &format!(
            "{idle_percent} % of what {name} adds are heartbeats and pings. Longer intervals\n(--heartbeat and --window) save bytes, and bring a new leader later.\n"
        );
    }
    if job.link.loss >= NOTABLE_LOSS {
        text += "Lost packets are not in these figures: expect more bytes and later leaders.\n";
    }
    text
}

/// The command that runs the job with a store, and kills its aggregator.
fn trial(choice: &Choice, args: &AdviseArgs) -> String {
    let AdviseArgs { nodes, parameters, link, survive, round_every } = args;
    let (subcommand, place) =
        if *nodes > MOST_REAL_NODES { ("simulate", "") } else { ("run", "--placement netns --engine none ") };
    let survive = if *survive > 1 { format!(" --survive {survive}") } else { String::new() };
    let fit_time = Span(round_every.0.min(LONGEST_TRIED_ROUND));
    let fault = if choice.cost.succession_ns.is_some() { " --fault kill@aggregator,round:2" } else { "" };
    format!(
        "harness {subcommand} --backend {} --nodes {nodes}{survive} \\\n  {place}--parameter-bytes {parameters} \\\n  --link {link} \\\n  --rounds 3 --fit-time {fit_time}{fault}",
        choice.backend.name
    )
}
