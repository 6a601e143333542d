//! Turns the arguments of `compare` into an experiment in which the stores differ only as the user asked.
//!
//! Everything here is a default: an option on the command line always wins.

use std::path::Path;
use std::{fs, io};

use schema::exit::Usage;
use schema::experiment::{Definition, Metric, Options, Point, Store, show_value};
use schema::link::{self, LinkKind, Topology};
use schema::plan::options::federated::TRAINING_OPTIONS;
use schema::plan::options::{Scope, scope_of};
use schema::plan::workload::federated::MAX_MODEL_BYTES;
use schema::plan::{Durability, Trial};
use schema::units::show_bytes;
use toml::Value;

use super::{describe, scan};
use crate::cli::{CompareArgs, description_of};
use crate::experiment::options::validate;
use crate::experiment::schedule::Schedule;

/// The fewest samples whose median has a 95 % interval.
const REAL_REPETITIONS: u64 = 6;
const SIMULATED_REPETITIONS: u64 = 10;
/// What the second table shows, as far as it was measured.
const FURTHER_METRICS: [Metric; 7] = [
    Metric::BusiestNode,
    Metric::Accuracy,
    Metric::ReachedTarget,
    Metric::TimeToTarget,
    Metric::BytesToTarget,
    Metric::ProcessorTime,
    Metric::DiskWrites,
];

/// Returns the experiment that `args` ask for. Relative paths start at `folder`.
pub(super) fn definition(args: &CompareArgs, folder: &Path) -> Result<Definition, Usage> {
    let mut given = args.run.options.clone();
    given.retain(|option, _| !scan::OWN_OPTIONS.contains(&option));
    if let Some(backend) = given.get("backend") {
        let remedy = "name the stores without an option, as in `compare raft gossip`";
        return Err(Usage::option("--backend", show_value(backend), "not an option of `compare`", remedy));
    }
    check_stores(&args.stores)?;
    let scan = scan::setting(args)?;

    // Defaults depend on the varied options, so each point has a design of its own.
    let mut stores = args.stores.clone();
    let mut caveats = Vec::new();
    let mut designs = Vec::new();
    for point in scan.all_points() {
        let options = given.clone().into_iter().chain(point.options).collect();
        let mut design = Design { name: point.name, options, folder };
        design.choose_placement(args.simulate, &stores)?;
        design.choose_job(args.model.as_deref())?;
        caveats.extend(design.leave_out_unsupported(&mut stores)?);
        designs.push(design);
    }

    let mut trials = Vec::new();
    for design in &mut designs {
        design.add_failure(&stores)?;
        let of_point = design.trials(&stores)?;
        for caveat in describe::caveats(&of_point, &design.options) {
            if !caveats.contains(&caveat) {
                caveats.push(caveat);
            }
        }
        trials.extend(of_point);
    }

    let is_simulated = designs.iter().all(|design| design.is("placement", "simulated"));
    let trains = designs.iter().any(|design| !design.is("engine", "none"));
    if trains {
        // Only a job without faults shows what they cost the model.
        stores.push(Store {
            name: format!("{}, no faults", stores[0].name),
            fault_free: true,
            ..stores[0].clone()
        });
    }
    // A stateless baseline would start again after a fault, so it is no measure of the time that a store adds.
    let has_baseline = is_simulated && !designs.iter().any(|design| design.has("stateless"));
    if has_baseline {
        stores.push(Store { name: "baseline".into(), baseline: true, ..Store::of_backend("ideal") });
    }

    let points = designs.into_iter().map(|Design { name, options, .. }| Point { name, options });
    let (options, setting) = scan::with_points(scan, points.collect());
    let time = if has_baseline { Metric::TimeAdded } else { Metric::JobTime };
    let repetitions = if is_simulated { SIMULATED_REPETITIONS } else { REAL_REPETITIONS };
    let definition = Definition {
        name: "compare".into(),
        about: describe::job(&trials[0].plan, &options, &setting.scans),
        caveats,
        seed: args.run.parsed.cluster.seed.unwrap_or(1),
        repetitions: args.repetitions.unwrap_or(repetitions),
        details: !is_simulated || trains,
        expect_failures: true,
        partial_traffic: describe::misses_catch_up(&trials),
        rank: true,
        show: [time, Metric::Put, Metric::Recovery, Metric::TrafficAdded]
            .into_iter()
            .chain(FURTHER_METRICS)
            .collect(),
        options,
        stores,
        settings: vec![setting],
        ..Definition::default()
    };
    definition.check()?;
    Ok(definition)
}

fn check_stores(stores: &[Store]) -> Result<(), Usage> {
    for (index, Store { name, options, .. }) in stores.iter().enumerate() {
        if stores[..index].iter().any(|earlier| earlier.name == *name) {
            return Err(Usage(format!("{name} is named twice; name each store once")));
        }
        let is_of_job = |option: &&String| !matches!(scope_of(option), Scope::Store | Scope::Shared);
        if let Some(option) = options.keys().find(is_of_job) {
            return Err(Usage(format!(
                "{name}: --{option} must be the same for all stores; put it outside the quotes"
            )));
        }
    }
    Ok(())
}

/// The job at one point of a comparison.
struct Design<'a> {
    /// Empty unless options are varied.
    name: String,
    /// The options of all stores.
    options: Options,
    folder: &'a Path,
}

impl Design<'_> {
    fn has(&self, option: &str) -> bool {
        self.options.contains_key(option)
    }

    fn is(&self, option: &str, value: &str) -> bool {
        self.options.get(option).and_then(Value::as_str) == Some(value)
    }

    fn default_to(&mut self, option: &str, value: impl Into<Value>) {
        self.options.entry(option).or_insert(value.into());
    }

    fn definition(&self, stores: &[Store]) -> Definition {
        Definition { options: self.options.clone(), stores: stores.to_vec(), ..Definition::default() }
    }

    /// Returns the trial of each store, or why it cannot run this job.
    fn attempts(&self, stores: &[Store]) -> Vec<Result<Trial, Usage>> {
        let definition = self.definition(stores);
        definition.cells().iter().map(|cell| Ok(validate(&cell.options, self.folder)?.trial)).collect()
    }

    /// Returns the trial of each store, under the conditions that they share.
    fn trials(&self, stores: &[Store]) -> Result<Vec<Trial>, Usage> {
        for (store, attempt) in stores.iter().zip(self.attempts(stores)) {
            attempt.map_err(|error| Usage(format!("{}: {error}", store.name)))?;
        }
        let schedule = Schedule::new(self.definition(stores), self.folder)?;
        Ok(schedule.cells.iter().map(|cell| cell.trial.clone()).collect())
    }

    fn choose_placement(&mut self, simulate: bool, stores: &[Store]) -> Result<(), Usage> {
        if simulate {
            self.default_to("placement", "simulated");
        }
        if self.has("placement") {
            return Ok(());
        }

        let mut options = self.options.clone();
        link::fold_keys(&mut options, self.folder)?;
        let link = options.get("link").map(|link| link::load(&show_value(link))).transpose()?;
        let topology = self.options.get("topology").map(|it| Topology::load(&show_value(it))).transpose()?;
        let link = link.unwrap_or_default();
        let has_external =
            stores.iter().any(|store| description_of(&show_value(&store.options["backend"])).is_external);
        if LinkKind::of(&link, topology.as_ref()) == LinkKind::SimulatedOnly {
            self.default_to("placement", "simulated");
        } else if has_external || link.has_rate() || link.netem {
            self.default_to("placement", "netns");
        }
        Ok(())
    }

    /// The real default job is short, so that three stores take less than a minute.
    fn choose_job(&mut self, model: Option<&Path>) -> Result<(), Usage> {
        if self.has("app") {
            self.default_to("workload", "flower");
        }
        if let Some(workload) = ["kv", "leaderboard"].into_iter().find(|name| self.is("workload", name)) {
            let remedy = "run the experiment kv-grid or leaderboard";
            return Err(Usage::option("--workload", workload, "`compare` needs a training job", remedy));
        }
        if let Some(path) = model {
            if let Some(option) = TRAINING_OPTIONS.iter().find(|option| self.has(option)) {
                let problem = format!("only its size is used, so --{option} has nothing to train");
                return Err(Usage::option("--model", path.display(), problem, "leave one of them out"));
            }
            self.default_to("parameter-bytes", model_bytes(path)?.to_string());
        }

        let is_simulated = self.is("placement", "simulated");
        let is_flower = self.is("workload", "flower");
        if !is_flower && !TRAINING_OPTIONS.iter().any(|option| self.has(option)) {
            self.default_to("engine", "none");
        }
        if self.is("engine", "none") || is_simulated && !is_flower {
            self.default_to("fit-time", if is_simulated { "1m" } else { "100ms" });
        }
        if is_simulated && !self.has("topology") && !self.has("rate_mbit_per_s") {
            self.default_to("link", "rate_mbit_per_s=100");
        }

        let lists_nodes = ["topology", "availability", "inventory", "hosts"].iter().any(|it| self.has(it));
        if !is_simulated && !lists_nodes {
            self.default_to("nodes", if is_flower { 3 } else { 5 });
        }
        if self.has("topology") || self.has("availability") {
            self.default_to("shuffle-ids", true);
        }
        if self.has("availability") {
            self.default_to("rounds", 10);
        } else if is_flower {
            self.default_to("rounds", 3);
        }
        Ok(())
    }

    /// Removes the stores that cannot run this job, as long as two remain. Returns a caveat for each.
    fn leave_out_unsupported(&mut self, stores: &mut Vec<Store>) -> Result<Vec<String>, Usage> {
        let mut supported = Vec::new();
        let mut refusals = Vec::new();
        let mut nodes = 0;
        for (store, attempt) in stores.iter().zip(self.attempts(stores)) {
            match attempt {
                Ok(trial) => {
                    nodes = nodes.max(trial.plan.initial_members);
                    supported.push(store.clone());
                }
                Err(error) => refusals.push((store, error)),
            }
        }

        // A store's own options were written for it, so a refusal means a mistake in them.
        let fatal = refusals.iter().find(|(store, _)| supported.len() < 2 || store.options.len() > 1);
        match fatal {
            Some((_, error)) if supported.is_empty() => return Err(error.clone()),
            Some((store, error)) => return Err(Usage(format!("{}: {error}", store.name))),
            None => {}
        }

        let caveats =
            refusals.iter().map(|(store, error)| format!("Left out {}: {error}.", store.name)).collect();
        *stores = supported;

        // A trace may start with more nodes for a store that needs more.
        if self.has("availability") {
            self.default_to("nodes", nodes.to_string());
        }
        Ok(caveats)
    }

    /// Kills the aggregator, and with `--survive` further nodes at the same moment.
    fn add_failure(&mut self, stores: &[Store]) -> Result<(), Usage> {
        let trials = self.trials(stores)?;
        let plan = &trials[0].plan;
        let Some(job) = plan.job().filter(|_| !self.has("fault") && !self.has("availability")) else {
            return Ok(());
        };

        let killed =
            self.options.get("survive").and_then(|count| show_value(count).parse().ok()).unwrap_or(1);
        let survivors = plan.initial_members.saturating_sub(killed);
        if survivors < 2 {
            let problem = format!("an aggregator and a worker must remain after {killed} of them fail");
            return Err(Usage::option("--nodes", plan.initial_members, problem, "use more"));
        }
        if u64::from(job.min_fit_clients) >= survivors {
            self.default_to("min-fit-clients", (survivors - 1).to_string());
        }

        // A random moment is drawn from the previous round's length, and could come after a short job has ended.
        let moment = if job.rounds > 3 { "random:3".into() } else { format!("round:{}", job.rounds.min(2)) };
        let waits_for_restart = trials.iter().all(|trial| trial.durability != Durability::Memory)
            && trials.iter().any(|trial| trial.plan.backend.detection_ns() == (0, 0));
        let mut faults = vec![match waits_for_restart {
            true => format!("restart@aggregator,{moment},after:10s"),
            false => format!("kill@aggregator,{moment}"),
        }];
        faults.resize(killed as usize, describe::KILL_ANOTHER.into());
        self.default_to("fault", faults);
        Ok(())
    }
}

/// Returns the size of the model at `path`, rounded up to whole parameters.
fn model_bytes(path: &Path) -> Result<u64, Usage> {
    let refuse = |problem: String| Usage::option("--model", path.display(), problem, "name a saved model");
    match size_bytes(path).map_err(|error| refuse(error.to_string()))? {
        0 => Err(refuse("it is empty".into())),
        bytes if bytes > MAX_MODEL_BYTES => {
            let problem =
                format!("it has {}, and the limit is {}", show_bytes(bytes), show_bytes(MAX_MODEL_BYTES));
            Err(Usage::option("--model", path.display(), problem, "compare with a part of it"))
        }
        bytes => Ok(bytes.next_multiple_of(size_of::<f32>() as u64)),
    }
}

/// Follows links to files, of which a Hugging Face snapshot consists, but not those to folders.
fn size_bytes(path: &Path) -> io::Result<u64> {
    if !path.is_dir() {
        return Ok(path.metadata()?.len());
    }

    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        let inner = entry?.path();
        if !(inner.is_symlink() && inner.is_dir()) {
            bytes += size_bytes(&inner)?;
        }
    }
    Ok(bytes)
}
