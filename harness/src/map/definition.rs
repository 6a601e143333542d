//! The TOML file that defines what `harness map` compares. The command runs one job with every store in every
//! setting (a network and its faults), and the resulting table is called the map. The job, the settings and
//! the stores are each given as options of `harness run`. Does no I/O.

use std::collections::BTreeSet;

use report::map::{BASELINE, Label, Purpose};
use schema::exit::Usage;
use schema::shell::program;
use schema::units::{Bare, parse_duration, parse_duration_range};
use serde::{Deserialize, Serialize};

use super::run::Run;
use crate::cli::options::{Level, Options};

/// The built-in definition, which produces the comparison table in the README.
pub const BUILT_IN: &str = include_str!("../../../experiments/map/map.toml");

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
    settings: Vec<Setting>,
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

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Setting {
    name: String,
    about: String,
    options: Options,
    /// Options that inject this setting's faults. The baseline runs (no store, no faults) do not get them.
    faults: Options,
    /// Factor by which all election timeouts are lengthened in this setting, so that brief network outages do
    /// not trigger elections. The heartbeat interval grows with them, unless this setting or the command line sets it.
    timeout_factor: Option<u32>,
    /// Whether this setting is also run on real processes, to check the simulator's results.
    #[serde(default)]
    real: bool,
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

    /// Keeps only the settings in `names`, whose case is ignored.
    ///
    /// # Errors
    /// Returns an error for an unknown name.
    pub fn select(&mut self, names: &[String]) -> Result<(), Usage> {
        let matches = |setting: &Setting, name: &String| setting.name.eq_ignore_ascii_case(name);
        if let Some(unknown) =
            names.iter().find(|name| !self.settings.iter().any(|setting| matches(setting, name)))
        {
            let known: Vec<&str> = self.settings.iter().map(|setting| setting.name.as_str()).collect();
            return Err(Usage::option(
                "--only",
                unknown,
                "unknown setting",
                format_args!("use {}", known.join(", ")),
            ));
        }
        self.settings.retain(|setting| names.iter().any(|name| matches(setting, name)));
        Ok(())
    }

    /// Returns the labels of the settings, and of the stores.
    #[must_use]
    pub fn labels(&self) -> (Vec<Label>, Vec<Label>) {
        let label = |name: &String, about: &String| Label { name: name.clone(), about: about.clone() };
        let settings = self.settings.iter().map(|setting| label(&setting.name, &setting.about));
        (settings.collect(), self.stores.iter().map(|store| label(&store.name, &store.about)).collect())
    }

    /// Returns all runs of the map: first the simulations, then the runs on real processes. The simulations
    /// are ordered by seed, so that an interrupted map still covers every store and setting, only with fewer
    /// seeds.
    ///
    /// # Errors
    /// Returns the first invalid name or option.
    pub fn runs(&self) -> Result<Vec<Run>, Usage> {
        let (settings, stores) = self.labels();
        let is_unique = |labels: &[Label]| {
            labels.iter().map(|it| &it.name).collect::<BTreeSet<_>>().len() == labels.len()
        };
        if !is_unique(&settings) || !is_unique(&stores) || stores.iter().any(|store| store.name == BASELINE) {
            return Err(Usage(format!(
                "settings and stores need unique names, and no store may be named {BASELINE}"
            )));
        }
        if !(1..=MAX_SEEDS).contains(&self.seeds) || self.real.seeds > MAX_SEEDS {
            return Err(Usage::option(
                "--seeds",
                self.seeds,
                "out of range",
                format_args!("use 1 to {MAX_SEEDS}"),
            ));
        }
        let mut runs = Vec::new();
        for (purpose, seeds) in
            [(Purpose::Map, self.seeds), (Purpose::Twin, self.real.seeds), (Purpose::Real, self.real.seeds)]
        {
            for seed in (0..seeds).map(|index| self.first_seed.wrapping_add(index)) {
                for setting in self.settings.iter().filter(|setting| setting.real || purpose == Purpose::Map)
                {
                    for store in [None].into_iter().chain(self.stores.iter().map(Some)) {
                        let name = store.map_or(BASELINE, |store| &store.name);
                        let run = Run::new(
                            &setting.name,
                            name,
                            purpose,
                            seed,
                            &self.options(setting, store, purpose),
                        );
                        runs.push(run.map_err(|error| Usage(format!("{}, {name}: {error}", setting.name)))?);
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
            runs.map(|run| run.trial.plan.backend.shared.heartbeat_ms()).collect()
        };
        assert_eq!(heartbeats_ms(&definition), [1250].into());
        definition.set("heartbeat", "300ms");
        assert_eq!(heartbeats_ms(&definition), [300].into());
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
        assert!(definition.select(&["moon".into()]).unwrap_err().to_string().contains("use LAN, Wi-Fi"));
    }
}
