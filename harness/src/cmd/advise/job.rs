//! Turns the user's description of a job into an experiment.

use std::path::Path;
use std::time::Duration;

use schema::exit::Usage;
use schema::experiment::{Definition, Options, Store};
use schema::plan::Plan;
use schema::units::exact_ms;
use workloads::federated::FitTime;

use crate::cli::{AdviseArgs, own_backends};
use crate::experiment::options::validate;

/// Repetitions without `--seeds`, if they fit into the time budget.
const MAX_SEEDS: u64 = 5;
/// Maximum training time that is simulated per round, which keeps the simulations fast. Any further training
/// time is added to the result afterwards, together with the store's idle traffic for that time.
pub(super) const MAX_FIT_TIME: Duration = Duration::from_secs(300);

/// The experiment that answers the user's question.
pub(super) struct Job {
    pub(super) definition: Definition,
    /// Names of the stores that cannot run on this cluster.
    pub(super) impossible: Vec<String>,
}

impl Job {
    pub(super) fn new(args: &AdviseArgs) -> Result<Self, Usage> {
        let backends: Vec<&str> =
            own_backends().filter(|backend| backend.elects).map(|backend| backend.name).collect();
        let mut options = given_options(args);
        let plan = plan_with_longest_heartbeat(&options, &backends)?;
        // With the same interval, the stores' idle traffic is comparable.
        set(&mut options, "heartbeat", exact_ms(plan.backend.common.heartbeat_ns));
        add_failures(&mut options, args, &plan)?;

        // The baseline does not replay the trace that may decide the number of nodes.
        let mut baseline = Store { baseline: true, ..Store::of_backend("none") };
        set(&mut baseline.options, "nodes", plan.initial_members);
        let mut stores = vec![baseline];
        let mut impossible = Vec::new();
        for backend in &backends {
            let mut store = Store::of_backend(backend);
            if args.survive > 1 {
                set(&mut store.options, "survive", args.survive);
            }
            match plan_of(&options, &store) {
                Ok(_) => stores.push(store),
                Err(_) => impossible.push(store.name),
            }
        }
        if plan.initial_members > 3 {
            let weak = backends.iter().map(|backend| with_two_replicas(backend));
            stores.extend(weak.filter(|store| plan_of(&options, store).is_ok()));
        }

        let definition = Definition {
            name: "advise".into(),
            repetitions: args.seeds.unwrap_or(MAX_SEEDS),
            details: false,
            expect_failures: true,
            options,
            stores,
            ..Definition::default()
        };
        Ok(Self { definition, impossible })
    }
}

fn set(options: &mut Options, name: &str, value: impl ToString) {
    options.insert(name.into(), value.to_string().into());
}

fn given_options(args: &AdviseArgs) -> Options {
    let mut options = Options::new();
    set(&mut options, "placement", "simulated");
    set(&mut options, "engine", "none");
    set(&mut options, "rounds", rounds(args));
    set(&mut options, "parameter-bytes", args.parameters);
    set(&mut options, "fit-time", simulated_fit_time(args));
    options.insert("no-reuse".into(), args.no_reuse.into());

    let optional = [
        ("nodes", args.nodes.map(|nodes| nodes.to_string())),
        ("fraction-train", (args.fraction_train != 1.0).then(|| args.fraction_train.to_string())),
        ("link", args.link.clone().or(args.topology.is_none().then(|| "lan".into()))),
        ("topology", args.topology.clone()),
        ("availability", args.availability.clone()),
        ("availability-speed", args.availability_speed.map(|speed| speed.to_string())),
    ];
    for (name, value) in optional {
        if let Some(value) = value {
            set(&mut options, name, value);
        }
    }
    options
}

fn plan_of(options: &Options, store: &Store) -> Result<Plan, Usage> {
    let mut options = options.clone();
    options.extend(store.options.clone());
    Ok(validate(&options, Path::new(""))?.trial.plan)
}

/// Fails if no backend accepts `options`.
fn plan_with_longest_heartbeat(options: &Options, backends: &[&str]) -> Result<Plan, Usage> {
    let plans = backends.iter().map(|backend| plan_of(options, &Store::of_backend(backend)));
    // In reverse, so that the first backend wins among equals, and also supplies the error.
    let longest =
        plans.rev().max_by_key(|plan| plan.as_ref().ok().map(|plan| plan.backend.common.heartbeat_ns));
    let longest = longest.ok_or_else(|| Usage("no backend of this program has failover".into()))?;

    longest.map_err(|Usage(error)| {
        Usage(error.replace("--parameter-bytes", "--parameters").replace("--fit-time", "--round-every"))
    })
}

/// Adds the failures of `--survive`, and lets the job continue with the workers that remain.
fn add_failures(options: &mut Options, args: &AdviseArgs, plan: &Plan) -> Result<(), Usage> {
    let survivors = plan.initial_members.saturating_sub(args.survive);
    if survivors < 2 {
        let problem = "an aggregator and a worker must remain";
        let remedy = format!("use at most {}, or more --nodes", plan.initial_members.saturating_sub(2));
        return Err(Usage::option("--survive", args.survive, problem, remedy));
    }
    if plan.job().is_some_and(|job| u64::from(job.min_fit_clients) >= survivors) {
        set(options, "min-fit-clients", survivors - 1);
    }

    if args.availability.is_none() {
        // Each fault waits for the previous one, so the `time:0` kills immediately follow the aggregator's.
        let mut faults = vec!["kill@aggregator,random:2"];
        faults.resize(args.survive as usize, "kill@random,time:0");
        options.insert("fault".into(), faults.into());
    }
    Ok(())
}

/// Returns the store that acknowledges after two replicas instead of a majority. Few backends accept it.
fn with_two_replicas(backend: &str) -> Store {
    let mut store = Store { name: format!("{backend}-2"), ..Store::of_backend(backend) };
    set(&mut store.options, "replicas", 2);
    store
}

pub(super) fn rounds(args: &AdviseArgs) -> u64 {
    args.rounds.unwrap_or(if args.availability.is_some() { 10 } else { 3 })
}

/// Returns how much of each round's training time is left out of the simulation. Returns zero with
/// `--availability`, because replaying a trace of outages needs the full duration, and if workers differ,
/// because then no single time can be added afterwards.
pub(super) fn skipped_time(args: &AdviseArgs) -> Duration {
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
