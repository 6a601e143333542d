//! Options of `harness serve`.

use checkpoint_store::cluster::StoreOptions;
use checkpoint_store::daemon::Daemon;
use clap::{Args, FromArgMatches as _};
use schema::exit::Usage;
use schema::link::Link;
use schema::plan::validate_suitability;

use workloads::federated::Policy;

use super::BackendArgs;

/// Options of `harness serve`: those of the daemon, plus the store options of `harness run`.
#[derive(Debug, Clone, PartialEq, Args)]
#[group(id = "harness-serve")]
pub struct ServeArgs {
    /// The options of `checkpoint-store serve`.
    #[command(flatten)]
    pub daemon: checkpoint_store::cli::ServeArgs,
    /// Store options, used unless the cluster file has a `[store]` section. They must be the same on every
    /// host.
    #[command(flatten)]
    pub store: BackendArgs,
}

impl ServeArgs {
    /// Applies the store options, such as `--backend`, to `daemon`. Only `harness serve` accepts them on the
    /// command line; `checkpoint-store serve` reads them from the cluster file.
    ///
    /// # Errors
    /// Returns the first invalid option, with a remedy.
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
            return Err(Usage(format!("the store options conflict with [store] in {file}; leave them out")));
        }
        Ok(())
    }

    fn has_store_options(&self) -> bool {
        let unset = BackendArgs::augment_args(clap::Command::new("serve")).try_get_matches_from(["serve"]);
        let unset = unset.and_then(|matches| BackendArgs::from_arg_matches(&matches));
        unset.is_ok_and(|unset| unset != BackendArgs { suitability: Vec::new(), ..self.store.clone() })
    }
}
