//! `harness map`: runs every store in every setting (a network and its faults), and prints the best stores
//! for each setting.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use comfy_table::{Table, presets};
use report::map::{Map, Purpose, SAMPLES, Sample, Sweep, rank};
use runner::host::machine::{Machine, Program};
use runner::record::make_folder;
use runtime::clock;
use schema::exit::{Exit, Usage};
use schema::results::{LAYOUT, PROTOCOLS};
use schema::shell::program;
use schema::{files, shell};
use serde::{Deserialize, Serialize};

use super::{print, terminal};
use crate::campaign::{self, Journal, Results};
use crate::cli::MapArgs;
use crate::map::{BUILT_IN, Definition, Run, batch};
use crate::preflight;

const MANIFEST: &str = "manifest.json";

/// The `manifest.json` that `harness map` writes to its results folder. It includes the full definition of
/// the comparison, so that `--resume` needs no other input.
#[derive(Serialize, Deserialize)]
struct Manifest {
    layout: u32,
    kind: String,
    command: String,
    started_utc: String,
    /// `None` until every run has a result.
    ended_utc: Option<String>,
    program: Program,
    machine: Machine,
    #[serde(flatten)]
    outline: Map,
    definition: Definition,
}

impl Manifest {
    fn new(definition: Definition, started_utc: String) -> Self {
        Self {
            layout: LAYOUT,
            kind: "map".into(),
            command: shell::own_command(),
            started_utc,
            ended_utc: None,
            program: Program::this(),
            machine: Machine::this(),
            outline: definition.outline(),
            definition,
        }
    }

    fn write(&mut self, dir: &Path, ended_utc: Option<String>) -> anyhow::Result<()> {
        self.ended_utc = ended_utc;
        files::write_whole(dir, MANIFEST, &serde_json::to_vec_pretty(self)?)
    }
}

pub(super) fn run(args: &MapArgs) -> anyhow::Result<Exit> {
    if args.print {
        print(BUILT_IN.as_bytes())?;
        return Ok(Exit::Success);
    }
    let started = clock::utc_now();
    let mut manifest = match &args.resume {
        Some(dir) => resumed(dir)?,
        None => Manifest::new(definition(args)?, clock::utc_rfc3339(started)),
    };
    let runs = manifest.definition.runs()?;
    schema::exit::print_warnings(runs.iter().flat_map(|run| &run.warnings));
    let real = runs.iter().filter(|run| run.sample.purpose == Purpose::Real);
    let of_each_store: BTreeMap<&str, &Run> = real.map(|run| (run.sample.store.as_str(), run)).collect();
    let remedy = if manifest.definition.real_processes { "" } else { " (--simulate-only skips them)" };
    for run in of_each_store.values() {
        preflight::check(&run.trial)
            .with_context(|| format!("the runs on real processes cannot start{remedy}"))?;
    }
    let dir = match &args.resume {
        Some(dir) => dir.clone(),
        None => make_folder(&args.out, started, &manifest.machine.host)?,
    };
    let mut results = Samples::open(&dir)?;
    manifest.write(&dir, None)?;
    eprintln!("{} runs, {} finished; results go to {}", runs.len(), results.samples.len(), dir.display());
    // Runs on real processes start only after all simulations have ended, because the CPU load of a
    // simulation would delay the timers of real nodes.
    let (real, simulated): (Vec<_>, _) =
        runs.into_iter().partition(|run| run.sample.purpose == Purpose::Real);
    let (alone, together) = real.into_iter().partition(|run| run.runs_alone);
    if let Some(stop) = campaign::run([simulated, together, alone].map(batch).into(), &mut results, false)? {
        eprintln!("stopped by {stop}; resume with: {} map --resume {}", program(), dir.display());
        return Ok(stop.outcome().exit());
    }
    manifest.write(&dir, Some(clock::utc_rfc3339(clock::utc_now())))?;
    let text = summary(&Map { samples: results.samples, ..manifest.outline });
    print(
        format!("{text}\n\nFor the whole map and its costs: {} report {}\n", program(), dir.display())
            .as_bytes(),
    )?;
    Ok(Exit::Success)
}

fn definition(args: &MapArgs) -> Result<Definition, Usage> {
    let mut definition = match &args.definition {
        None => Definition::parse("the built-in map", BUILT_IN)?,
        Some(file) => {
            let name = file.display().to_string();
            let text =
                files::text(file).map_err(|error| Usage(format!("{name}: cannot be read ({error})")))?;
            Definition::parse(&name, &text)?
        }
    };
    if !args.only.is_empty() {
        definition.select(&args.only)?;
    }
    for (example, file) in &args.trace {
        definition.add_trace(example, file)?;
    }
    args.set.iter().for_each(|(name, value)| definition.set(name, value));
    definition.seeds = args.seeds.unwrap_or(definition.seeds);
    definition.first_seed = args.first_seed.unwrap_or(definition.first_seed);
    if args.simulate_only {
        if definition.real_processes {
            let problem = "this map runs only on real processes";
            return Err(Usage::option("--simulate-only", "", problem, "leave it out"));
        }
        definition.real.seeds = 0;
    }
    Ok(definition)
}

fn resumed(dir: &Path) -> Result<Manifest, Usage> {
    let manifest = files::bytes(&dir.join(MANIFEST))
        .ok()
        .and_then(|json| serde_json::from_slice::<Manifest>(&json).ok());
    let refuse = || {
        Usage::option(
            "--resume",
            dir.display(),
            "not the results of a map",
            "name a folder made by `harness map`",
        )
    };
    let manifest = manifest.ok_or_else(refuse)?;
    if manifest.program.protocols != Some(PROTOCOLS) {
        let problem = "another version of the protocols began this map";
        return Err(Usage::option("--resume", dir.display(), problem, "start a new one"));
    }
    Ok(manifest)
}

/// The results in samples.csv.
struct Samples {
    journal: Journal,
    samples: Vec<Sample>,
    has_header: bool,
}

impl Samples {
    fn open(dir: &Path) -> anyhow::Result<Self> {
        let (journal, text) = Journal::open(dir, SAMPLES)?;
        let samples = csv::Reader::from_reader(text.as_slice()).deserialize().collect::<Result<_, _>>();
        let samples = samples.with_context(|| format!("cannot parse {}", dir.join(SAMPLES).display()))?;
        Ok(Self { journal, samples, has_header: !text.is_empty() })
    }
}

impl Results<Run> for Samples {
    fn contains(&self, run: &Run) -> bool {
        let Sample { seed, purpose, setting, store, .. } = &run.sample;
        let key = (seed, purpose, setting, store);
        self.samples.iter().any(|done| (&done.seed, &done.purpose, &done.setting, &done.store) == key)
    }

    fn record(&mut self, _run: &Run, sample: Sample) -> anyhow::Result<Option<String>> {
        let mut line = csv::WriterBuilder::new().has_headers(!self.has_header).from_writer(Vec::new());
        line.serialize(&sample)?;
        self.journal.append(&line.into_inner()?)?;
        self.has_header = true;
        self.samples.push(sample);
        Ok(None)
    }
}

/// Returns the best stores in each setting and at each point of a sweep, or the findings on real processes.
fn summary(map: &Map) -> String {
    if !map.is_simulated() {
        return terminal::paragraph(&map.findings_on_real_processes(), terminal::width());
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["setting", "best"]);
    let swept =
        map.sweeps.iter().flat_map(|it| it.points.iter().map(|point| Sweep::setting(&it.name, point)));
    for setting in map.settings.iter().map(|setting| setting.name.clone()).chain(swept) {
        let cells = map.row(&setting, Purpose::Map);
        let best: Vec<&str> = rank(&cells).best.iter().map(|cell| cell.store).collect();
        table.add_row([setting, if best.is_empty() { "no store finishes".into() } else { best.join("; ") }]);
    }
    terminal::fit(table, terminal::width())
}
