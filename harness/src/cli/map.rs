//! Options of `harness map`.

use std::path::PathBuf;

use clap::Args;

/// Options of `harness map`, which compares all stores in several scenarios.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MapArgs {
    /// A TOML file that defines your own comparison, such as an edited copy of the output of --print
    /// [default: the built-in comparison, whose results are in the README].
    #[arg(value_name = "FILE")]
    pub definition: Option<PathBuf>,
    /// Print the TOML definition of the built-in comparison (its job, stores and scenarios), and exit.
    #[arg(long, exclusive = true)]
    pub print: bool,
    /// Run only this scenario, such as LAN. For the names, see the "settings" entries in the output of
    /// --print. Repeatable.
    #[arg(long, value_name = "SETTING")]
    pub only: Vec<String>,
    /// Simulations of each store in each scenario, each with a different seed [default: 20].
    #[arg(long, value_name = "N")]
    pub seeds: Option<u64>,
    /// Seed of the first simulation; further seeds count up from it [default: 1].
    #[arg(long, value_name = "N")]
    pub first_seed: Option<u64>,
    /// Change an option of `harness run` in every run, such as rounds=30. Repeatable.
    #[arg(long, value_name = "OPTION=VALUE", value_parser = assignment)]
    pub set: Vec<(String, String)>,
    /// Run only simulations. By default, some scenarios also run on real processes to check the simulator's
    /// accuracy, which needs root.
    #[arg(long)]
    pub simulate_only: bool,
    /// Resume the interrupted comparison in this results folder by running its missing runs.
    #[arg(long, value_name = "DIR", exclusive = true)]
    pub resume: Option<PathBuf>,
    /// Where to create the results folder.
    #[arg(long, value_name = "DIR", default_value = "results/map")]
    pub out: PathBuf,
}

fn assignment(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write OPTION=VALUE, such as rounds=30")?;
    Ok((name.into(), value.into()))
}
