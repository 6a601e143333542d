//! Turns the arguments of `compare` into an experiment in which the stores differ only as the user asked.
//!
//! Everything here is a default: an option on the command line always wins.

use std::path::Path;
use std::{fs, io};

use replication::backend::backends;
use replication::config::{Description, Payload, StorageMedium};
use schema::exit::Usage;
use schema::experiment::{Definition, Metric, Options, Store, show_value};
use schema::link::{self, LinkKind, Topology};
use schema::plan::options::federated::TRAINING_OPTIONS;
use schema::plan::workload::federated::MAX_MODEL_BYTES;
use schema::plan::{Durability, Trial, WorkloadPlan};
use schema::units::{NS_PER_MS, exact_ms, show_bytes};
use toml::Value;

use super::describe;
use crate::cli::{CompareArgs, belongs_to_store, description_of, first_timeout_ns};
use crate::experiment::options::validate;

/// The fewest samples whose median has a 95 % interval.
const REAL_REPETITIONS: u64 = 6;
const SIMULATED_REPETITIONS: u64 = 10;
/// The options of `run` that apply to the comparison as a whole, and not to its trials.
const OWN_OPTIONS: [&str; 4] = ["seed", "out", "json", "quiet"];
/// What the second table shows, as far as it was measured.
const FURTHER_METRICS: [Metric; 6] = [
    Metric::Accuracy,
    Metric::ReachedTarget,
    Metric::TimeToTarget,
    Metric::BytesToTarget,
    Metric::ProcessorTime,
    Metric::DiskWrites,
];

/// Returns the experiment that `args` ask for. Relative paths start at `folder`.
pub(super) fn definition(args: &CompareArgs, folder: &Path) -> Result<Definition, Usage> {
    let mut design = Design { options: args.run.options.clone(), stores: args.stores.clone(), folder };
    design.options.retain(|option, _| !OWN_OPTIONS.contains(&option));
    if let Some(backend) = design.options.get("backend") {
        let remedy = "name the stores without an option, as in `compare raft gossip`";
        return Err(Usage::option("--backend", show_value(backend), "not an option of `compare`", remedy));
    }

    check_stores(&args.stores)?;
    design.hand_out_flags();
    design.choose_placement(args.simulate)?;
    design.choose_job(args.model.as_deref())?;
    let mut caveats = design.leave_out_unsupported()?;
    design.match_storage()?;
    design.match_timers()?;
    design.add_failure()?;

    let trials = design.trials()?;
    caveats.extend(describe::caveats(&design.stores, &trials, &design.options));
    let about = describe::job(&trials, &design.options);
    let is_simulated = design.is("placement", "simulated");
    // A stateless baseline would start again after a fault, so it is no measure of the time that a store adds.
    let has_baseline = is_simulated && !design.has("stateless");
    let time = if has_baseline { Metric::TimeAdded } else { Metric::JobTime };
    if has_baseline {
        design.stores.push(Store { name: "baseline".into(), baseline: true, ..Store::of_backend("ideal") });
    }

    let repetitions = if is_simulated { SIMULATED_REPETITIONS } else { REAL_REPETITIONS };
    let definition = Definition {
        name: "compare".into(),
        about,
        caveats,
        seed: args.run.parsed.cluster.seed.unwrap_or(1),
        repetitions: args.repetitions.unwrap_or(repetitions),
        details: !is_simulated || !design.is("engine", "none"),
        expect_failures: true,
        partial_traffic: describe::misses_catch_up(&trials),
        rank: true,
        show: [time, Metric::Put, Metric::Recovery, Metric::TrafficAdded]
            .into_iter()
            .chain(FURTHER_METRICS)
            .collect(),
        options: design.options,
        stores: design.stores,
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
        if let Some(option) = options.keys().find(|option| *option != "backend" && !belongs_to_store(option))
        {
            return Err(Usage(format!(
                "{name}: --{option} must be the same for all stores; put it outside the quotes"
            )));
        }
    }
    Ok(())
}

struct Design<'a> {
    /// The options of all stores.
    options: Options,
    /// Never empty.
    stores: Vec<Store>,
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

    fn trial(&self, store: &Store) -> Result<Trial, Usage> {
        let mut options = self.options.clone();
        options.extend(store.options.clone());
        Ok(validate(&options, self.folder)?.trial)
    }

    /// Returns the trial of each store.
    fn trials(&self) -> Result<Vec<Trial>, Usage> {
        let named =
            |store: &Store| self.trial(store).map_err(|error| Usage(format!("{}: {error}", store.name)));
        self.stores.iter().map(named).collect()
    }

    /// Moves a backend's option, such as `--voters`, to the stores that have it.
    fn hand_out_flags(&mut self) {
        for flag in backends().iter().flat_map(|backend| backend.description.flags) {
            let Some(value) = self.options.get(flag.name).cloned() else { continue };
            for store in &mut self.stores {
                if backend(store).flags.iter().any(|own| own.name == flag.name) {
                    store.options.entry(flag.name).or_insert(value.clone());
                    self.options.remove(flag.name);
                }
            }
        }
    }

    fn choose_placement(&mut self, simulate: bool) -> Result<(), Usage> {
        if simulate {
            self.default_to("placement", "simulated");
        }
        if self.has("placement") {
            return Ok(());
        }

        let link = self.options.get("link").map(|link| link::load(&show_value(link))).transpose()?;
        let topology = self.options.get("topology").map(|it| Topology::load(&show_value(it))).transpose()?;
        let link = link.unwrap_or_default();
        let has_external = self.stores.iter().any(|store| backend(store).is_external);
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
        if is_simulated && !self.has("topology") {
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
    fn leave_out_unsupported(&mut self) -> Result<Vec<String>, Usage> {
        let mut supported = Vec::new();
        let mut refusals = Vec::new();
        for store in &self.stores {
            match self.trial(store) {
                Ok(_) => supported.push(store.clone()),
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
        self.stores = supported;
        Ok(caveats)
    }

    /// If one store must use a disk or send the model itself, all do.
    fn match_storage(&mut self) -> Result<(), Usage> {
        let cannot_reuse = |Trial { plan, .. }: &Trial| {
            let backend = plan.backend.description();
            let is_inline = backend.elects && plan.backend.common.payload == Payload::Inline;
            matches!(plan.workload, WorkloadPlan::Federated(_)) && (backend.is_external || is_inline)
        };
        if self.trials()?.iter().any(cannot_reuse) {
            self.default_to("no-reuse", true);
        }

        if self.stores.iter().any(|store| backend(store).medium == StorageMedium::Disk) {
            self.default_to("durability", "disk");
            for store in self.stores.iter_mut().filter(|it| backend(it).medium == StorageMedium::Memory) {
                store.options.entry("durability").or_insert("memory".into());
            }
        }
        Ok(())
    }

    /// Gives all stores one heartbeat interval, and the detection time that Raft has by default.
    fn match_timers(&mut self) -> Result<(), Usage> {
        let has_timeout = |options: &Options| {
            ["election-timeout", "detection-time"].iter().any(|it| options.contains_key(*it))
        };
        let trials = self.trials()?;
        // A trace may start with more nodes for a store that needs more.
        let nodes = trials.iter().map(|trial| trial.plan.initial_members).max().unwrap_or(0);
        if self.has("availability") {
            self.default_to("nodes", nodes.to_string());
        }

        // The shortest is valid with every store's timeout.
        let heartbeat_ns = trials.iter().map(|trial| trial.plan.backend.common.heartbeat_ns).min();
        self.default_to("heartbeat", exact_ms(heartbeat_ns.unwrap_or(0)));
        if has_timeout(&self.options) {
            return Ok(());
        }

        let can_all_adapt = trials.iter().all(|trial| trial.plan.system().is_none());
        for (store, trial) in self.stores.iter_mut().zip(trials) {
            if !has_timeout(&store.options) {
                // The default range is the same for every backend, and Raft acts on the first timeout in it.
                let common = trial.plan.backend.common;
                let first_ns =
                    first_timeout_ns(common.election_timeout.lo_ns(), common.election_timeout.hi_ns(), nodes);
                let detection_ms = (first_ns / NS_PER_MS).next_multiple_of(10);
                store.options.insert("detection-time".into(), format!("{detection_ms}ms").into());
                store.options.extend(can_all_adapt.then(|| ("adaptive-timeout".into(), true.into())));
            }
        }
        Ok(())
    }

    /// Kills the aggregator, and with `--survive` further nodes at the same moment.
    fn add_failure(&mut self) -> Result<(), Usage> {
        let trials = self.trials()?;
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

fn backend(store: &Store) -> &'static Description {
    description_of(&show_value(&store.options["backend"]))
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
