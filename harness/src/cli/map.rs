//! Options of `harness map`.

use std::path::PathBuf;

use clap::Args;

/// `harness map`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct MapArgs {
    /// A TOML file that defines your own comparison, such as an edited copy of the output of --print
    /// [default: the map in the README].
    #[arg(value_name = "FILE")]
    pub definition: Option<PathBuf>,
    /// Print the TOML file that defines the built-in map (its job, stores and settings), and exit.
    #[arg(long, exclusive = true)]
    pub print: bool,
    /// Run only this setting, such as LAN. Repeatable.
    #[arg(long, value_name = "SETTING")]
    pub only: Vec<String>,
    /// Number of seeds for each store in each setting [default: 20].
    #[arg(long, value_name = "N")]
    pub seeds: Option<u64>,
    /// The first seed [default: 1].
    #[arg(long, value_name = "N")]
    pub first_seed: Option<u64>,
    /// Change an option of `harness run` in every run, such as rounds=30. Repeatable.
    #[arg(long, value_name = "OPTION=VALUE", value_parser = assignment)]
    pub set: Vec<(String, String)>,
    /// Skip the runs on real processes, which check the simulator and need root.
    #[arg(long)]
    pub simulate_only: bool,
    /// Resume an interrupted comparison by running only its missing runs.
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
