//! Options of `harness map`.

use std::path::PathBuf;

use clap::Args;

/// Options of `harness map`, which compares all stores in several settings.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MapArgs {
    /// A TOML file that defines your own comparison, such as an edited copy of the output of --print
    /// [default: the built-in comparison, whose results are in the README].
    #[arg(value_name = "FILE")]
    pub definition: Option<PathBuf>,
    /// Print the TOML definition of the built-in comparison (its job, stores and settings), and exit.
    #[arg(long, exclusive = true)]
    pub print: bool,
    /// Run only this setting or sweep, such as LAN or Nodes. --print shows their names. Repeatable.
    #[arg(long, value_name = "SETTING")]
    pub only: Vec<String>,
    /// Add a row with your own measurements in place of a generated example: spot=FILE, cellular=FILE, mesh=FILE
    /// or regions=FILE. See docs/NETWORKS.md for the formats. Repeatable.
    #[arg(long, value_name = "EXAMPLE=FILE", value_parser = assignment)]
    pub trace: Vec<(String, String)>,
    /// Runs of each store in each setting, each with a different seed [default: 10].
    #[arg(long, value_name = "N")]
    pub seeds: Option<u64>,
    /// Seed of the first simulation; further seeds count up from it [default: 1].
    #[arg(long, value_name = "N")]
    pub first_seed: Option<u64>,
    /// Change an option of `harness run` in every run, such as rounds=30. Repeatable.
    #[arg(long, value_name = "OPTION=VALUE", value_parser = assignment)]
    pub set: Vec<(String, String)>,
    /// Run only simulations. By default, some settings also run on real processes to check the simulator's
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
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.into(), value.into()))
}
