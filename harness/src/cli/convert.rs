//! Converts the options of `harness run` to a validated [`Trial`], the full description of one run.
//! [`Trial::options`] converts in the other direction.

use std::fmt::Display;
use std::net::Ipv4Addr;
use std::path::Path;

use clap::ValueEnum;
use replication::NodeId;
use replication::store::settings::StorageMedium;
use schema::exit::Usage;
use schema::fault::replay::{self, Replay};
use schema::inventory::Inventory;
use schema::link::{self, Link, Topology};
use schema::plan::{self, Durability, Member, PlacementKind, Plan, Trial};
use schema::resources::Override;
use schema::units::show_ns;

use super::{DurabilityArg, RunArgs};

const DEFAULT_NODES: u64 = 10;
/// Number of addresses reserved for nodes that `harness kv add-node` adds.
const ADDABLE: u64 = 4;

impl RunArgs {
    /// Returns the trial that these options describe. Uses `random_seed` if no seed was given.
    ///
    /// # Errors
    /// Returns the first invalid option, with a remedy.
    pub fn to_trial(&self, random_seed: u64) -> Result<Trial, Usage> {
        let trial = self.unchecked(random_seed)?;
        trial.validate().map_err(|Usage(message)| match &self.availability {
            // Name the trace in the error, because `with_hosts` generated the offending `--fault` or
            // `--member` option from it. The user never typed that option.
            Some(trace) if message.starts_with("--fault") || message.starts_with("--member") => {
                Usage(format!("--availability {trace} is replayed as {message}"))
            }
            _ => Usage(message),
        })?;
        Ok(trial)
    }

    /// Builds the trial from the options without calling [`Trial::validate`] on it.
    pub(super) fn unchecked(&self, random_seed: u64) -> Result<Trial, Usage> {
        let placement = self.placement;
        plan::validate_nodes(self.nodes(), placement)?;
        let inventory = self.inventory()?;
        let network = self.effective_network();
        check_network(network)?;
        if let (Some(file), PlacementKind::Netns) = (&self.workload.kv.cluster_file, self.placement) {
            let problem = "nodes in network namespaces cannot be reached from outside";
            return Err(Usage::option("--cluster", file.display(), problem, "use --placement process"));
        }
        let durability = self.durability()?;
        let (newcomers, spares) = (self.newcomers(), self.spares(&durability));
        let members = self.nodes() + newcomers + spares;
        if members > placement.most_nodes() {
            let problem = format!(
                "with {newcomers} joining and {spares} rejoining under a new ID, the nodes do not fit in a \
                 /24 network"
            );
            let most = placement.most_nodes().saturating_sub(newcomers + spares);
            return Err(Usage::option("--nodes", self.nodes(), problem, format_args!("use at most {most}")));
        }
        let link = self.link.as_deref().map_or(Ok(Link::default()), link::load)?;
        let checkpoint_bytes =
            (!self.workload.kind.has_small_values()).then(|| self.effective_parameter_bytes());
        let backend = self.store.to_plan(self.nodes(), &link, checkpoint_bytes)?;
        let seed = self.seed.unwrap_or(random_seed);
        let workload = self.workload(backend.description(), seed)?;
        Ok(Trial {
            plan: Plan {
                workload,
                backend,
                suitability: self.suitability(inventory.as_ref()),
                placement,
                members: match &inventory {
                    None => Plan::members_in(network, members),
                    Some(inventory) => members_on(inventory, members)?,
                },
                initial_members: self.nodes(),
                spares,
                learning_port: self.learning_port,
                replication_port: self.replication_port,
                link,
                topology: self.topology.as_deref().map(Topology::load).transpose()?,
                capture: self.capture,
                disk: None,
            },
            durability,
            faults: self.fault.clone(),
            changes: self.member.clone(),
            inventory,
            out: self.out.clone(),
        })
    }

    /// Resolves relative paths against `folder`, so that the options work from any directory.
    #[must_use]
    pub fn relative_to(mut self, folder: &Path) -> Self {
        // With a remote placement, leave the paths of the dataset, the initial model and the Flower app
        // unchanged, because they refer to files on the remote hosts.
        let here = !self.placement.is_remote();
        let local = [self.data.as_mut(), self.initial.as_mut(), self.workload.flower.app.as_mut()];
        let [data, initial, app] = local.map(|file| file.filter(|_| here));
        for file in [data, initial, app, self.hosts.inventory.as_mut(), self.hosts.ssh_config.as_mut()]
            .into_iter()
            .flatten()
        {
            *file = folder.join(&*file);
        }
        self.store.backend.relative_to(folder);
        if let Some(link) = self.link.as_mut().filter(|link| link::is_file(link)) {
            *link = folder.join(&*link).display().to_string();
        }
        let topology = self.topology.as_mut().filter(|name| Topology::is_path(name));
        let trace = self.availability.as_mut().filter(|name| *name != replay::BUILT_IN);
        for path in topology.into_iter().chain(trace) {
            *path = folder.join(&*path).display().to_string();
        }
        self
    }

    /// Returns `--nodes` or its default. With remote hosts, call [`with_hosts`](Self::with_hosts) first,
    /// because it sets the default to the number of hosts.
    #[must_use]
    pub fn nodes(&self) -> u64 {
        self.nodes.unwrap_or(DEFAULT_NODES)
    }

    /// Fills in the options that depend on input files. The inventory or the topology sets the default number
    /// of nodes, and an `--availability` trace is converted into faults and joining nodes.
    ///
    /// # Errors
    /// If the inventory, the topology or the trace is invalid.
    pub fn with_hosts(mut self) -> Result<Self, Usage> {
        let topology = self.topology.as_deref().map(Topology::load).transpose()?;
        if let Some(Topology { source, left_out, .. }) = &topology {
            self.warnings.extend(left_out.iter().map(|what| format!("--topology {source}: {what}")));
        }
        let hosts = self.inventory()?.map(|inventory| inventory.hosts.len());
        let places = hosts.or(topology.map(|topology| topology.names.len()));
        if let (None, Some(places)) = (self.nodes, places) {
            let others = self.newcomers() + self.spares(&self.durability()?);
            self.nodes = Some((places as u64).saturating_sub(others));
        }
        if let Some(trace) = &self.availability {
            let load = |nodes| Replay::load(trace, nodes, self.availability_speed.unwrap_or(1.0));
            let (replay, least) = (load(self.nodes)?, self.store.least_nodes());
            // Wait for as many machines as the store needs, if the trace ever has them.
            let later = (self.nodes.is_none() && replay.nodes < least).then(|| load(Some(least)).ok());
            let Replay { nodes, faults, joins, skipped_ns } = later.flatten().unwrap_or(replay);
            let most = self.placement.most_nodes();
            if self.nodes.is_none() && nodes > most {
                let problem = format!("it starts with {nodes} machines, but at most {most} nodes can run");
                return Err(Usage::option("--availability", trace, problem, "use some of them with --nodes"));
            }
            if skipped_ns > 0 {
                let skipped = show_ns(skipped_ns);
                self.warnings.push(format!(
                    "--availability {trace}: skipped its first {skipped}, until enough machines have arrived \
                     to start with {nodes} nodes"
                ));
            }
            (self.nodes, self.fault, self.member) = (Some(nodes), faults, joins);
            self.durability = self.durability.or(Some(DurabilityArg::Disk));
        }
        Ok(self)
    }

    /// Returns the hosts if the placement is remote.
    fn inventory(&self) -> Result<Option<Inventory>, Usage> {
        let placement = word(self.placement);
        let refuse = |option, value: &dyn Display, problem: &str, remedy: &str| {
            Err(Usage::option(option, value, problem, remedy))
        };
        if let (Some(launcher), false) = (&self.hosts.launcher, self.placement == PlacementKind::Command) {
            let problem = format!("not supported by --placement {placement}");
            return refuse("--launcher", launcher, &problem, "add --placement command");
        }
        if let (Some(file), false) = (&self.hosts.ssh_config, self.placement == PlacementKind::Ssh) {
            let problem = format!("not supported by --placement {placement}");
            return refuse("--ssh-config", &file.display(), &problem, "add --placement ssh");
        }
        let Some(source) = self.hosts.source() else {
            if self.placement.is_remote() {
                let remedy = "add --inventory FILE, or --hosts NAME,NAME";
                return refuse("--placement", &placement, "no hosts given", remedy);
            }
            return Ok(None);
        };
        let (option, listed) = source.option();
        if !self.placement.is_remote() {
            let problem = format!("not supported by --placement {placement}");
            return refuse(option, &listed, &problem, "add --placement ssh");
        }
        if self.placement == PlacementKind::Command && self.hosts.launcher.is_none() {
            let problem = "no launcher given";
            return refuse(
                "--placement",
                &placement,
                problem,
                "add --launcher, for example 'srun --overlap -N1 -n1 -w {host}'",
            );
        }
        if let Some(network) = self.network {
            return refuse("--network", &network, "remote hosts use their own addresses", "leave it out");
        }
        self.hosts.read(source).map(Some)
    }

    /// Returns the hardware values (such as CPU speed) that replace the measured ones when nodes are ranked
    /// as aggregators. They come from `--suitability` or, for nodes that it omits, from the inventory.
    fn suitability(&self, inventory: Option<&Inventory>) -> Vec<Override> {
        let mut all = self.store.suitability.clone();
        for given in inventory.map(Inventory::resources).unwrap_or_default() {
            if !all.iter().any(|other| other.node == given.node) && given.node.0 <= self.nodes() {
                all.push(given);
            }
        }
        all
    }

    fn newcomers(&self) -> u64 {
        let joining = self.member.iter().filter(|change| change.leaver().is_none()).count() as u64;
        // Reserve addresses for `harness kv add-node` only if the nodes run on this machine. With remote
        // hosts, each added node would need a host of its own.
        let adds = self.store.backend.description().removes_members && !self.placement.is_remote();
        let addable = if adds && self.workload.kv.cluster_file.is_some() { ADDABLE } else { 0 };
        joining + addable
    }

    /// Returns how many nodes may rejoin under a new ID after losing their state.
    fn spares(&self, durability: &Durability) -> u64 {
        plan::spares_for(&self.fault, durability, self.nodes() + self.newcomers())
    }

    fn durability(&self) -> Result<Durability, Usage> {
        match (self.effective_durability(), &self.store_dir) {
            (DurabilityArg::Disk, dir) => Ok(Durability::Disk { dir: dir.clone() }),
            (DurabilityArg::Memory, None) => Ok(Durability::Memory),
            (DurabilityArg::Memory, Some(dir)) => {
                let remedy = "add --durability disk, or leave it out";
                Err(Usage::option("--store", dir.display(), "nothing is stored on disk", remedy))
            }
        }
    }

    /// Returns `--durability`. The default is memory, unless the backend or a fault needs a disk.
    fn effective_durability(&self) -> DurabilityArg {
        let disk = self.store.backend.description().medium == StorageMedium::Disk
            || self.fault.iter().any(|fault| fault.kind.wipes());
        self.durability.unwrap_or(if disk { DurabilityArg::Disk } else { DurabilityArg::Memory })
    }

    /// Returns `--network`, or the default for the placement.
    fn effective_network(&self) -> Ipv4Addr {
        self.network.unwrap_or(match self.placement {
            PlacementKind::Process | PlacementKind::Simulated => Ipv4Addr::new(127, 0, 0, 0),
            PlacementKind::Netns | PlacementKind::Ssh | PlacementKind::Command => Ipv4Addr::new(10, 0, 0, 0),
        })
    }
}

/// Checks that `network` is the first address of a /24.
pub(super) fn check_network(network: Ipv4Addr) -> Result<(), Usage> {
    if network.octets()[3] == 0 {
        return Ok(());
    }
    let remedy = "use an address that ends in .0, for example 127.0.0.0";
    Err(Usage::option("--network", network, "not the first address of a /24", remedy))
}

/// Assigns one node to each of the first `count` hosts.
fn members_on(inventory: &Inventory, count: u64) -> Result<Vec<Member>, Usage> {
    let hosts = inventory.hosts.len() as u64;
    if hosts < count {
        let problem = format!(
            "it lists {hosts} hosts, and the run needs {count} (including nodes that join or rejoin)"
        );
        let (option, listed) = inventory.source.option();
        return Err(Usage::option(option, listed, problem, "use fewer --nodes, or add hosts"));
    }
    let nodes = (1..=count).map(NodeId).zip(&inventory.hosts);
    Ok(nodes.map(|(node, host)| Member { node, ip: host.address }).collect())
}

pub(super) fn word(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser as _;
    use schema::shell;

    use super::super::{Cli, Command};
    use super::*;

    pub(in crate::cli) fn parse(words: &[&str]) -> RunArgs {
        let words = ["harness", "run"].iter().chain(words);
        match Cli::try_parse_from(words).unwrap().command {
            Command::Run(args) => *args,
            other => panic!("{other:?}"),
        }
    }

    /// Formats `trial` as the command line that repeats it, and parses that command line back into a trial.
    pub(in crate::cli) fn repeated(trial: &Trial) -> Trial {
        let words = shell::words(&trial.command()).unwrap();
        match Cli::try_parse_from(&words).unwrap().command {
            Command::Run(args) => args.to_trial(1).unwrap(),
            Command::Election(args) => args.to_trial(1).unwrap(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn local_paths_in_a_plan_are_absolute() {
        let begun = |words: &str| {
            let words: Vec<&str> = words.split(' ').collect();
            parse(&words).relative_to(Path::new("/begun"))
        };
        let args = begun("--data cifar --link a/b.toml");
        assert_eq!(args.link.as_deref(), Some("/begun/a/b.toml"));
        assert_eq!(args.data.as_deref(), Some(Path::new("/begun/cifar")));
        assert_eq!(args.clone().relative_to(Path::new("/elsewhere")), args);
        let on_hosts = begun("--data cifar --placement ssh --inventory pis.ini");
        assert_eq!(on_hosts.data.as_deref(), Some(Path::new("cifar")));
        assert_eq!(on_hosts.hosts.inventory.as_deref(), Some(Path::new("/begun/pis.ini")));
    }

    #[test]
    fn defaults_are_the_paper_s_set_up_with_a_higher_learning_rate() {
        let trial = parse(&[]).to_trial(42).unwrap();
        let job = trial.plan.job().unwrap();
        assert_eq!((trial.plan.members.len(), job.rounds, job.seed), (10, 5, 42));
        assert_eq!((job.training.lr, job.training.momentum, job.training.batch_size), (0.03, 0.9, 32));
        assert_eq!((job.min_fit_clients, job.round_deadline_ms), (5, 120_000), "half of nine, rounded up");
        assert!(job.reuse && !job.resend);
        assert_eq!(trial.plan.members[0].ip.to_string(), "127.0.0.11");
    }

    #[test]
    fn the_repeating_command_describes_the_same_trial() {
        let args = parse(&[
            "--nodes",
            "4",
            "--rounds",
            "2",
            "--partition",
            "dirichlet:0.5",
            "--election-timeout",
            "150-300",
            "--heartbeat",
            "30",
            "--lr",
            "0.01",
            "--fault",
            "kill@aggregator,round:1",
            "--fault",
            "kill@node:2,round:2",
            "--member",
            "join@round:1",
            "--member",
            "leave@aggregator,random:2",
            "--aggregator-trains",
            "--resend",
            "--payload",
            "digest",
            "--profile",
            "paper",
            "--policy",
            "rotate:2.5",
            "--round-deadline",
            "1.5s",
            "--network",
            "127.4.4.0",
            "--min-fit-clients",
            "1",
            "--out",
            "a b",
        ]);
        let trial = args.to_trial(99).unwrap();
        assert_eq!(repeated(&trial), trial);
    }

    #[test]
    fn every_form_of_the_fit_time_is_repeated() {
        for time in ["uniform:1:2m", "lognormal:30s:0.5", "per-node:1,2.5s,lognormal:1m:1"] {
            let trial = parse(&["--engine", "none", "--fit-time", time]).to_trial(1).unwrap();
            let job = trial.plan.job().unwrap();
            assert!(job.round_deadline_ms > job.fit_time.longest_ms(), "{time}");
            assert_eq!(repeated(&trial), trial);
        }
    }

    #[test]
    fn nodes_and_network_are_checked_before_anything_is_derived() {
        for (words, start) in [
            (["--nodes", "0"], "--nodes 0:"),
            (["--nodes", "18446744073709551615"], "--nodes 18446744073709551615:"),
            (["--network", "127.0.0.7"], "--network 127.0.0.7:"),
            (["--network", "10.0.0.0"], "--network 10.0.0.11:"),
        ] {
            let message = parse(&words).to_trial(1).unwrap_err().to_string();
            assert!(message.starts_with(start), "{message}");
        }
    }

    #[test]
    fn parameters_without_training_have_any_size_and_the_deadline_follows() {
        let words = ["--engine", "none", "--nodes", "4", "--parameter-bytes", "45MB", "--fit-time", "40s"];
        let args = parse(&words);
        let job = args.to_trial(1).unwrap().plan.job().unwrap().clone();
        assert_eq!(
            (job.parameter_bytes, job.fit_time.longest_ms(), job.round_deadline_ms),
            (45_000_000, 40_000, 310_000)
        );
        assert_eq!(repeated(&args.to_trial(1).unwrap()).plan.job(), Some(&job));
        // With `--engine none` the dataset is not split among the nodes, so only the number of IP addresses
        // limits the number of nodes.
        let many = parse(&["--engine", "none", "--nodes", "244"]).to_trial(1).unwrap();
        assert_eq!(many.plan.job().unwrap().parameter_bytes, 248_024);
        for (words, start) in [
            (&["--parameter-bytes", "64kB"][..], "--parameter-bytes 64000: the trained model has 248024"),
            (&["--engine", "none", "--parameter-bytes", "3"], "--parameter-bytes 3: not a multiple of 4"),
            (
                &["--engine", "none", "--parameter-bytes", "1GB"],
                "--parameter-bytes 1000000000: not a multiple of 4",
            ),
            (&["--engine", "none", "--data", "x"], "--data x: not used with"),
            (
                &["--engine", "none", "--nodes", "2", "--fit-time", "per-node:1,2,3"],
                "--fit-time per-node:1000ms,2000ms,3000ms: it has 3 times for 2 nodes",
            ),
            (&["--fit-time", "3"], "--fit-time 3000ms: not used with real training; leave it out"),
            (
                &["--engine", "none", "--fit-time", "3", "--round-deadline", "3"],
                "--fit-time 3000ms: no result would arrive before --round-deadline",
            ),
        ] {
            let message = parse(words).to_trial(1).unwrap_err().to_string();
            assert!(message.starts_with(start), "{message}");
        }
    }
}
