//! Options of `harness serve`, and those that say which Flower app runs.

use std::path::{Path, PathBuf};

use checkpoint_store::cluster::StoreOptions;
use checkpoint_store::daemon::Daemon;
use clap::{Args, FromArgMatches as _};
use schema::exit::Usage;
use schema::link::Link;
use schema::plan::validate_suitability;
use schema::plan::workload::flower::{FLEET_PORT, FlowerApp, SUPERLINK_PORT};
use workloads::federated::Policy;

use super::BackendArgs;

/// `harness serve`.
#[derive(Debug, Clone, PartialEq, Args)]
#[group(id = "harness-serve")]
pub struct ServeArgs {
    /// The options of `checkpoint-store serve`.
    #[command(flatten)]
    pub daemon: checkpoint_store::cli::ServeArgs,
    /// Run this Flower app on whichever host leads: the folder with its pyproject.toml, the same on every host.
    #[arg(long, value_name = "APP_DIR", help_heading = "Jobs")]
    pub flower: Option<PathBuf>,
    /// TCP port, on loopback, that the SuperNodes of this host are given as their SuperLink.
    #[arg(long, value_name = "PORT", default_value_t = FLEET_PORT, requires = "flower", help_heading = "Jobs")]
    pub fleet_port: u16,
    /// TCP port, on loopback, of this host's own SuperLink.
    #[arg(long, value_name = "PORT", default_value_t = SUPERLINK_PORT, requires = "flower", help_heading = "Jobs")]
    pub superlink_port: u16,
    /// How the app is run.
    #[command(flatten)]
    pub app: AppArgs,
    /// The store, if the cluster file has no options for it; the same on every host.
    #[command(flatten)]
    pub store: BackendArgs,
}

/// How a Flower app is run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct AppArgs {
    /// The Python that has the packages flwr and checkpoint-store, on each host [default: python3].
    #[arg(long, value_name = "PROGRAM", help_heading = "Flower")]
    pub python: Option<PathBuf>,
    /// Change the app's run config, as with `flwr run`, for example "num-server-rounds=10". Repeatable.
    #[arg(long, value_name = "KEY=VALUE", help_heading = "Flower")]
    pub run_config: Vec<String>,
}

/// A path that is right in any working directory. A mere name stays one: each host looks for it on its own PATH.
fn absolute(program: &Path) -> Result<PathBuf, Usage> {
    if program.components().count() < 2 {
        return Ok(program.to_path_buf());
    }
    std::path::absolute(program)
        .map_err(|error| Usage::option("--python", program.display(), error, "name a program"))
}

impl AppArgs {
    /// The app in `dir`.
    ///
    /// # Errors
    /// A path that cannot be one.
    pub(super) fn to_plan(&self, dir: PathBuf, supernodes: bool) -> Result<FlowerApp, Usage> {
        Ok(FlowerApp {
            dir,
            python: absolute(self.python.as_deref().unwrap_or(Path::new("python3")))?,
            run_config: self.run_config.clone(),
            fleet_port: FLEET_PORT,
            superlink_port: SUPERLINK_PORT,
            supernodes,
        })
    }
}

impl ServeArgs {
    /// Applies the options that `checkpoint-store serve` lacks.
    ///
    /// # Errors
    /// The first contradiction, by option, with its remedy.
    pub fn configure(&self, daemon: &mut Daemon) -> Result<(), Usage> {
        let (policy, stateless) = (self.store.policy.0, self.store.stateless);
        if policy != Policy::First || stateless {
            let option = if stateless { "--stateless" } else { "--policy" };
            return Err(Usage::option(option, "", "not supported by `serve`", "leave it out"));
        }
        let nodes: Vec<_> = daemon.file.roster.hosts.iter().map(|host| host.node).collect();
        validate_suitability(&self.store.suitability, &nodes)?;
        let own = daemon.file.roster.host(daemon.node).and_then(|host| host.address.host().parse().ok());
        let measured = runner::resources::measure(own.unwrap_or(std::net::Ipv4Addr::UNSPECIFIED));
        let given = self.store.suitability.iter().find(|given| given.node == daemon.node);
        daemon.resources = given.map_or(measured, |given| given.apply(measured));

        let mut settings = self.store.to_plan(nodes.len() as u64, &Link::default(), Some(0))?;
        if self.store.compression.is_none() {
            settings.shared.compression = replication::Compression::Auto;
        }
        settings.check(nodes.len() as u64).map_err(|refusal| Usage(refusal.to_string()))?;
        if daemon.file.store == StoreOptions::default() {
            daemon.settings = settings;
        } else if self.has_store_options() && settings != daemon.settings {
            let file = daemon.file_path.display();
            return Err(Usage(format!(
                "the options of the store contradict [store] in {file}; leave them out"
            )));
        }
        Ok(())
    }

    fn has_store_options(&self) -> bool {
        let unset = BackendArgs::augment_args(clap::Command::new("serve")).try_get_matches_from(["serve"]);
        let unset = unset.and_then(|matches| BackendArgs::from_arg_matches(&matches));
        unset.is_ok_and(|unset| unset != BackendArgs { suitability: Vec::new(), ..self.store.clone() })
    }

    /// The Flower app, if there is one.
    ///
    /// # Errors
    /// An invalid path.
    pub fn app(&self) -> Result<Option<FlowerApp>, Usage> {
        let Some(dir) = &self.flower else { return Ok(None) };
        let dir = std::path::absolute(dir).map_err(|error| {
            Usage::option("--flower", dir.display(), error, "name the folder that `flwr run` takes")
        })?;
        let app = self.app.to_plan(dir, false)?;
        Ok(Some(FlowerApp { fleet_port: self.fleet_port, superlink_port: self.superlink_port, ..app }))
    }
}
