//! The TOML file that defines what `harness map` compares. The command runs one job with every store in every
//! setting (a network and its faults), and the resulting table is called the map. The job, the settings and
//! the stores are each given as options of `harness run`. Does no I/O.

use std::collections::BTreeSet;
use std::path::Path;

use report::map::{BASELINE, Label, Map, Purpose};
use schema::exit::Usage;
use schema::shell::program;
use schema::units::{Bare, parse_duration, parse_duration_range};
use serde::{Deserialize, Serialize};

use super::run::Run;
use crate::cli::options::{Level, Options};

/// The built-in definition, which produces the comparison table in the README.
pub const BUILT_IN: &str = include_str!("../../experiments/map/map.toml");

/// Maximum number of seeds, and so of runs, for one store in one setting.
const MAX_SEEDS: u64 = 1000;

/// What `harness map` compares: a job, the stores to run it on, and the settings (networks and faults) to run
/// it in. `experiments/map/map.toml` documents the format.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Definition {
    pub about: String,
    pub first_seed: u64,
    pub seeds: u64,
    /// Whether all runs use real processes in network namespaces instead of the simulator.
    #[serde(default)]
    pub real_processes: bool,
    job: Options,
    /// Options added to the runs of every store. The baseline runs, which have no store, do not get them.
    #[serde(default)]
    all_stores: Options,
    /// Options from `--set`, which take precedence over all options in the definition.
    #[serde(default)]
    overrides: Options,
    #[serde(default)]
    pub real: Real,
    stores: Vec<Store>,
    #[serde(default)]
    settings: Vec<Setting>,
    #[serde(default)]
    centre: Centre,
    #[serde(default)]
    sweeps: Vec<Sweep>,
}

/// A shorter job that is run both on real processes and in the simulator, to check that their results agree.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Real {
    pub seeds: u64,
    job: Options,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Store {
    name: String,
    about: String,
    options: Options,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Setting {
    name: String,
    about: String,
    options: Options,
    /// Options that inject this setting's faults. The baseline runs (no store, no faults) do not get them.
    #[serde(default)]
    faults: Options,
    /// Factor by which all election timeouts are lengthened in this setting, so that brief network outages do
    /// not trigger elections. The heartbeat interval grows with them, unless this setting or the command line sets it.
    timeout_factor: Option<u32>,
    /// Whether this setting is also run on real processes, to check the simulator's results.
    #[serde(default)]
    real: bool,
    /// Whether its runs on real processes take turns, so that they do not disturb each other's times.
    #[serde(default)]
    alone: bool,
}

/// The setting that every sweep varies, and the stores that the sweeps compare.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Centre {
    about: String,
    stores: Vec<String>,
    options: Options,
    #[serde(default)]
    faults: Options,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sweep {
    name: String,
    about: String,
    points: Vec<Point>,
}

/// How one setting of a sweep differs from the centre.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Point {
    name: String,
    #[serde(default)]
    options: Options,
    #[serde(default)]
    faults: Options,
}

impl Centre {
    fn setting(&self, sweep: &Sweep, point: &Point) -> Setting {
        let merged =
            |own: &Options, changes: &Options| own.clone().into_iter().chain(changes.clone()).collect();
        Setting {
            name: report::map::Sweep::setting(&sweep.name, &point.name),
            options: merged(&self.options, &point.options),
            faults: merged(&self.faults, &point.faults),
            ..Setting::default()
        }
    }
}

impl Definition {
    /// Parses the TOML `text` of a definition. `name` identifies its source in error messages.
    ///
    /// # Errors
    /// Returns the line and the problem.
    pub fn parse(name: &str, text: &str) -> Result<Self, Usage> {
        toml::from_str(text).map_err(|error| {
            let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
            let problem = error.message().replace('\n', " ");
            Usage(format!("{name}: line {line}: {problem}; `{} map --print` shows an example", program()))
        })
    }

    /// Overrides an option of `harness run` in every run. For a flag, the value `true` turns it on and
    /// `false` turns it off.
    pub fn set(&mut self, name: &str, value: &str) {
        self.overrides.insert(name.into(), Level::of(value));
        self.about += &format!(" Changed: --{name} {value}.");
    }

    /// Keeps only the settings and sweeps in `names`, whose case is ignored.
    ///
    /// # Errors
    /// Returns an error for an unknown name.
    pub fn select(&mut self, names: &[String]) -> Result<(), Usage> {
        let known = self.settings.iter().map(|setting| setting.name.as_str());
        let known: Vec<&str> = known.chain(self.sweeps.iter().map(|sweep| sweep.name.as_str())).collect();
        if let Some(unknown) = names.iter().find(|name| !known.iter().any(|it| it.eq_ignore_ascii_case(name)))
        {
            let remedy = format!("use {}", known.join(", "));
            return Err(Usage::option("--only", unknown, "unknown setting or sweep", remedy));
        }
        let is_named = |own: &str| names.iter().any(|name| own.eq_ignore_ascii_case(name));
        self.settings.retain(|setting| is_named(&setting.name));
        self.sweeps.retain(|sweep| is_named(&sweep.name));
        Ok(())
    }

    /// Adds a copy of each setting that uses the built-in trace or topology `example`, with `file` in its place.
    ///
    /// # Errors
    /// Returns an error if no setting uses `example`.
    pub fn add_trace(&mut self, example: &str, file: &str) -> Result<(), Usage> {
        let name = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
        let with_file = |setting: &Setting| {
            let mut copy = Setting { real: false, ..setting.clone() };
            let mut options = copy.options.iter_mut().chain(&mut copy.faults);
            let (option, value) = options.find(|(_, value)| **value == Level::of(example))?;
            *value = Level::of(file);
            if option == "topology" {
                // The file decides the number of nodes.
                copy.options.insert("nodes".into(), Level::All(Vec::new()));
            }
            copy.name = format!("{} ({name})", setting.name);
            copy.about = format!("As {}, but with the file {name}.", setting.name);
            Some(copy)
        };
        let copies: Vec<Setting> = self.settings.iter().filter_map(with_file).collect();
        if copies.is_empty() {
            let remedy = "the built-in map has spot, cellular, mesh and regions";
            return Err(Usage::option("--trace", example, "no selected setting uses this example", remedy));
        }
        self.settings.extend(copies);
        Ok(())
    }

    /// Returns the map without its samples.
    #[must_use]
    pub fn outline(&self) -> Map {
        let label = |name: &String, about: &String| Label { name: name.clone(), about: about.clone() };
        let sweep = |Sweep { name, about, points }: &Sweep| report::map::Sweep {
            name: name.clone(),
            about: about.clone(),
            points: points.iter().map(|point| point.name.clone()).collect(),
        };
        Map {
            about: self.about.clone(),
            settings: self.settings.iter().map(|setting| label(&setting.name, &setting.about)).collect(),
            stores: self.stores.iter().map(|store| label(&store.name, &store.about)).collect(),
            centre: report::map::Centre {
                about: self.centre.about.clone(),
                stores: self.centre.stores.clone(),
            },
            sweeps: self.sweeps.iter().map(sweep).collect(),
            samples: Vec::new(),
        }
    }

    /// Returns every setting, those of the sweeps included, with the stores that run in it.
    fn rows(&self) -> Result<Vec<(Setting, Vec<&Store>)>, Usage> {
        let named = |name: &String| {
            let store = self.stores.iter().find(|store| store.name == *name);
            store.ok_or_else(|| Usage(format!("centre.stores names {name}, which is not among the stores")))
        };
        let swept: Vec<&Store> = self.centre.stores.iter().map(named).collect::<Result<_, _>>()?;
        let mut rows: Vec<(Setting, Vec<&Store>)> =
            self.settings.iter().map(|setting| (setting.clone(), self.stores.iter().collect())).collect();
        for sweep in &self.sweeps {
            if swept.is_empty() || sweep.points.is_empty() || self.real_processes {
                let name = &sweep.name;
                return Err(Usage(format!("the sweep {name} needs points, centre.stores and the simulator")));
            }
            rows.extend(sweep.points.iter().map(|point| (self.centre.setting(sweep, point), swept.clone())));
        }
        check_unique("sweep", self.sweeps.iter().map(|sweep| sweep.name.as_str()))?;
        check_unique("setting", rows.iter().map(|(setting, _)| setting.name.as_str()))?;
        check_unique("store", self.stores.iter().map(|store| store.name.as_str()).chain([BASELINE]))?;
        check_unique("store of the sweeps", swept.iter().map(|store| store.name.as_str()))?;
        Ok(rows)
    }

    /// Returns all runs of the map: first the simulations, then the runs on real processes. Both are ordered by
    /// seed, so that an interrupted map still covers every store and setting, only with fewer seeds.
    ///
    /// # Errors
    /// Returns the first invalid name or option.
    pub fn runs(&self) -> Result<Vec<Run>, Usage> {
        let rows = self.rows()?;
        if !(1..=MAX_SEEDS).contains(&self.seeds) || self.real.seeds > MAX_SEEDS {
            return Err(Usage::option(
                "--seeds",
                self.seeds,
                "out of range",
                format_args!("use 1 to {MAX_SEEDS}"),
            ));
        }
        let passes = match self.real_processes {
            true => vec![(Purpose::Real, self.seeds)],
            false => vec![
                (Purpose::Map, self.seeds),
                (Purpose::Twin, self.real.seeds),
                (Purpose::Real, self.real.seeds),
            ],
        };
        let mut runs = Vec::new();
        for (purpose, seeds) in passes {
            let takes_part =
                |setting: &Setting| setting.real || purpose == Purpose::Map || self.real_processes;
            for seed in (0..seeds).map(|index| self.first_seed.wrapping_add(index)) {
                for (setting, stores) in rows.iter().filter(|(setting, _)| takes_part(setting)) {
                    for store in [None].into_iter().chain(stores.iter().copied().map(Some)) {
                        let name = store.map_or(BASELINE, |store| &store.name);
                        let options = self.options(setting, store, purpose);
                        let mut run = Run::new(&setting.name, name, purpose, seed, &options)
                            .map_err(|error| Usage(format!("{}, {name}: {error}", setting.name)))?;
                        run.runs_alone = setting.alone && purpose == Purpose::Real;
                        runs.push(run);
                    }
                }
            }
        }
        Ok(runs)
    }

    /// Returns the `harness run` options for `store` in `setting`, or for the baseline if `store` is `None`.
    /// Merges the option tables in order; if two set the same option, the later table wins.
    fn options(&self, setting: &Setting, store: Option<&Store>, purpose: Purpose) -> Options {
        // The baseline has an election timeout only so that `timeout_factor` stretches its heartbeat like the stores'.
        let baseline = [("backend", BASELINE), ("election-timeout", "1000-2000ms")];
        let baseline = Options::from(baseline.map(|(option, value)| (option.into(), Level::of(value))));
        let mut tables = vec![&self.job, &setting.options];
        tables.extend((purpose != Purpose::Map).then_some(&self.real.job));
        match store {
            Some(store) => tables.extend([&self.all_stores, &store.options, &setting.faults]),
            None => tables.push(&baseline),
        }
        tables.push(&self.overrides);
        let mut options: Options = tables.into_iter().flat_map(Options::clone).collect();
        // Leave an invalid election timeout unchanged here. It is reported when the run is validated.
        if let (Some(factor), Some(range)) = (setting.timeout_factor, options.get_mut("election-timeout"))
            && let Ok((low, high)) = parse_duration_range(&range.to_string())
        {
            let [low, high] = [low, high].map(|time| time.saturating_mul(factor).as_millis());
            *range = Level::of(format_args!("{low}-{high}ms"));
            let is_set =
                [&setting.options, &self.overrides].iter().any(|table| table.contains_key("heartbeat"));
            if let Some(heartbeat) = options.get_mut("heartbeat").filter(|_| !is_set)
                && let Ok(interval) = parse_duration(&heartbeat.to_string(), Bare::Milliseconds)
            {
                *heartbeat = Level::of(format_args!("{}ms", interval.saturating_mul(factor).as_millis()));
            }
        }
        options
    }
}

fn check_unique<'a>(kind: &str, mut names: impl Iterator<Item = &'a str>) -> Result<(), Usage> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => {
            Err(Usage(format!("another {kind} is already named \"{name}\"; choose a different name")))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heartbeat_grows_with_the_timeouts_unless_it_is_given() {
        let mut definition = Definition::parse("map", BUILT_IN).unwrap();
        definition.seeds = 1;
        definition.select(&["Cellular".into()]).unwrap();
        let heartbeats_ms = |definition: &Definition| -> BTreeSet<u64> {
            let runs = definition.runs().unwrap().into_iter();
            runs.map(|run| run.trial.plan.backend.common.heartbeat_ms()).collect()
        };
        assert_eq!(heartbeats_ms(&definition), [2000].into());
        definition.set("heartbeat", "300ms");
        assert_eq!(heartbeats_ms(&definition), [300].into());
    }

    #[test]
    fn a_measured_file_gets_a_row_beside_the_example_that_it_replaces() {
        let mut definition = Definition::parse("map", BUILT_IN).unwrap();
        definition.seeds = 1;
        definition.select(&["Radio mesh".into()]).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ring.json");
        let links = (1..=6).map(|node| format!("{{\"source\": {node}, \"target\": {}}}", node % 6 + 1));
        std::fs::write(&file, format!("{{\"links\": [{}]}}", links.collect::<Vec<_>>().join(","))).unwrap();
        definition.add_trace("mesh", file.to_str().unwrap()).unwrap();
        let runs = definition.runs().unwrap().into_iter();
        let sizes: BTreeSet<_> =
            runs.map(|run| (run.sample.setting, run.trial.plan.initial_members)).collect();
        assert_eq!(sizes, [("Radio mesh".into(), 10), ("Radio mesh (ring)".into(), 6)].into());
        assert!(definition.add_trace("spot", "file").unwrap_err().to_string().contains("--trace spot"));
    }

    #[test]
    fn the_real_systems_are_never_simulated_and_their_puts_are_timed_alone() {
        let text = include_str!("../../experiments/map/systems.toml");
        for run in Definition::parse("systems", text).unwrap().runs().unwrap() {
            assert_eq!(run.sample.purpose, Purpose::Real);
            assert!(run.sample.store == BASELINE || run.runs_alone == run.trial.faults.is_empty());
        }
    }

    #[test]
    fn the_baseline_has_the_links_of_its_setting_but_no_faults() {
        let mut definition = Definition::parse("map", BUILT_IN).unwrap();
        (definition.seeds, definition.real.seeds) = (1, 1);
        definition.set("rounds", "30");
        let runs = definition.runs().unwrap();
        for run in &runs {
            let of_setting = runs.iter().find(|other| other.sample.setting == run.sample.setting).unwrap();
            assert_eq!(run.trial.faults.is_empty(), run.sample.store == BASELINE, "{:?}", run.sample);
            assert_eq!(run.trial.plan.link, of_setting.trial.plan.link);
            assert_eq!(run.trial.plan.job().unwrap().rounds, 30);
        }
        assert!(
            runs.iter()
                .any(|run| run.sample.setting == "Nodes: 300" && run.trial.plan.initial_members == 300)
        );
        assert!(definition.select(&["moon".into()]).unwrap_err().to_string().contains("use LAN, Wi-Fi"));
    }
}
