//! Converts the options of `harness run` to a validated [`Trial`], the full description of one run.
//! [`Trial::options`] converts in the other direction.

use std::path::Path;

use controller::client::ClientSpec;
use parking_lot::Mutex;
use replication::config::StorageMedium;
use schema::exit::Usage;
use schema::fault::replay::{self, Replay};
use schema::inventory::Inventory;
use schema::link::{self, Link, Topology};
use schema::plan::options::federated::default_deadline_ms;
use schema::plan::{self, Durability, PlacementKind, Plan, Trial, WorkloadPlan};
use schema::resources::Override;
use schema::units::show_ns;

use super::run::{DurabilityArg, RunArgs};

const DEFAULT_NODES: u64 = 10;
/// Number of addresses reserved for nodes that `harness kv add-node` adds.
const ADDABLE_NODES: u64 = 4;

impl RunArgs {
    /// Makes relative paths start at `folder`, so that the trial can be repeated from any directory.
    #[must_use]
    pub fn relative_to(mut self, folder: &Path) -> Self {
        self.folder = folder.to_owned();
        self.cluster.resolve_paths(folder);
        if let Some(trace) = self.availability.as_mut().filter(|name| *name != replay::BUILT_IN) {
            *trace = folder.join(&*trace).display().to_string();
        }
        self
    }

    /// Fills in the options that depend on input files. The inventory or the topology sets the default number
    /// of nodes, and an `--availability` trace is converted into faults and joining nodes.
    ///
    /// # Errors
    /// If the inventory, the topology or the trace is invalid.
    pub fn with_hosts(mut self) -> Result<Self, Usage> {
        let topology = self.cluster.topology.as_deref().map(Topology::load).transpose()?;
        if let Some(Topology { source, warnings, .. }) = &topology {
            self.warnings.extend(warnings.iter().map(|what| format!("--topology {source}: {what}")));
        }

        let hosts = self.cluster.inventory()?.map(|inventory| inventory.hosts.len());
        if let Some(places) = hosts.or(topology.map(|topology| topology.names.len()))
            && self.cluster.nodes.is_none()
        {
            let others = self.newcomers() + self.spares(&self.durability()?);
            self.cluster.nodes = Some((places as u64).saturating_sub(others));
        }

        if let Some(trace) = self.availability.clone() {
            self.replay(&trace)?;
        }
        Ok(self)
    }

    /// Returns the trial that these options describe. Uses `random_seed` if no seed was given.
    ///
    /// # Errors
    /// Returns the first invalid option, with a remedy.
    pub fn to_trial(&self, random_seed: u64) -> Result<Trial, Usage> {
        self.to_trial_with(random_seed, remembered_model_bytes)
    }

    /// Like [`to_trial`](Self::to_trial), but asks `model_bytes` for the size of a client's model.
    pub(crate) fn to_trial_with(
        &self,
        random_seed: u64,
        model_bytes: impl FnOnce(ClientSpec) -> Result<u64, Usage>,
    ) -> Result<Trial, Usage> {
        let placement = self.cluster.placement;
        let mut workload =
            self.workload.to_plan(self.cluster.store.backend.description(), self.nodes(), placement)?;
        workload.resolve_paths(&self.folder, placement);

        if let Some(file) = self.workload.cluster_file()
            && placement == PlacementKind::Netns
        {
            let problem = "nodes in network namespaces cannot be reached from outside";
            return Err(Usage::option("--cluster", file.display(), problem, "use --placement process"));
        }

        let given = &self.workload.options.values;
        if let WorkloadPlan::Federated(job) = &mut workload
            && let Some(client) = job.client.clone()
            && !given.contains("parameter-bytes")
        {
            plan::validate_nodes(self.nodes(), placement)?;
            let partitions = (self.nodes() + self.newcomers()) as usize;
            let seed = self.cluster.seed.unwrap_or(random_seed);
            job.parameter_bytes = model_bytes(ClientSpec { client, placement, partitions, seed })?;
        }
        self.trial_of(workload, random_seed).map_err(|error| self.blame_trace(error))
    }

    /// Returns the validated trial that runs `workload` on the cluster of these options.
    pub(super) fn trial_of(&self, mut workload: WorkloadPlan, random_seed: u64) -> Result<Trial, Usage> {
        let cluster = &self.cluster;
        plan::validate_nodes(self.nodes(), cluster.placement)?;
        workload.set_seed(cluster.seed.unwrap_or(random_seed));

        let inventory = cluster.inventory()?;
        let durability = self.durability()?;
        let spares = self.spares(&durability);
        let members = cluster.members(inventory.as_ref(), self.member_count(spares)?)?;
        let link = cluster.link.as_deref().map_or(Ok(Link::default()), link::load)?;
        let topology = cluster.topology.as_deref().map(Topology::load).transpose()?;
        if let WorkloadPlan::Federated(job) = &mut workload
            && !self.workload.options.values.contains("round-deadline")
        {
            job.round_deadline_ms = default_deadline_ms(job, self.nodes(), &link, topology.as_ref())?;
        }

        let plan = Plan {
            backend: cluster.store.to_settings(self.nodes(), &link, &workload)?,
            workload,
            suitability: self.suitability(inventory.as_ref()),
            placement: cluster.placement,
            members,
            initial_members: self.nodes(),
            spares,
            learning_port: cluster.ports.learning_port,
            replication_port: cluster.ports.replication_port,
            link,
            topology,
            shuffle_ids: cluster.shuffle_ids,
            capture: cluster.capture,
            disk: None,
        };
        let trial = Trial {
            plan,
            durability,
            faults: self.fault.clone(),
            changes: self.member.clone(),
            inventory,
            out: cluster.out.clone(),
        };
        trial.validate()?;
        Ok(trial)
    }

    /// Sets the nodes, faults and joins from the availability trace `trace`.
    fn replay(&mut self, trace: &str) -> Result<(), Usage> {
        let load = |nodes| Replay::load(trace, nodes, self.availability_speed.unwrap_or(1.0));
        let mut replay = load(self.cluster.nodes)?;

        if self.cluster.nodes.is_none() {
            // Wait for as many machines as the store needs, if the trace ever has them.
            let least = self.cluster.store.least_nodes();
            if replay.nodes < least {
                replay = load(Some(least)).unwrap_or(replay);
            }
            let most = self.cluster.placement.most_nodes();
            if replay.nodes > most {
                let problem =
                    format!("it starts with {} machines, but at most {most} nodes can run", replay.nodes);
                return Err(Usage::option("--availability", trace, problem, "use some of them with --nodes"));
            }
        }

        if replay.skipped_ns > 0 {
            self.warnings.push(format!(
                "--availability {trace}: skipped its first {}, until enough machines have arrived to start \
                 with {} nodes",
                show_ns(replay.skipped_ns),
                replay.nodes
            ));
        }
        self.cluster.nodes = Some(replay.nodes);
        self.fault = replay.faults;
        self.member = replay.joins;
        self.durability.get_or_insert(DurabilityArg::Disk);
        Ok(())
    }

    /// Names the trace in an error about a `--fault` or `--member` that came from it, and not from the user.
    fn blame_trace(&self, Usage(message): Usage) -> Usage {
        match &self.availability {
            Some(trace) if message.starts_with("--fault") || message.starts_with("--member") => {
                Usage(format!("--availability {trace} is replayed as {message}"))
            }
            _ => Usage(message),
        }
    }

    fn nodes(&self) -> u64 {
        self.cluster.nodes.unwrap_or(DEFAULT_NODES)
    }

    /// Returns the number of nodes that need an address: initial members, newcomers and `spares`.
    fn member_count(&self, spares: u64) -> Result<u64, Usage> {
        let newcomers = self.newcomers();
        let most = self.cluster.placement.most_nodes().saturating_sub(newcomers + spares);
        if self.nodes() > most {
            let problem = format!(
                "with {newcomers} joining and {spares} rejoining under a new ID, the nodes do not fit in a \
                 /24 network"
            );
            return Err(Usage::option("--nodes", self.nodes(), problem, format_args!("use at most {most}")));
        }
        Ok(self.nodes() + newcomers + spares)
    }

    fn newcomers(&self) -> u64 {
        let joining = self.member.iter().filter(|change| change.leaver().is_none()).count() as u64;
        // With remote hosts, each node that `harness kv add-node` adds would need a host of its own.
        let can_add = self.workload.cluster_file().is_some()
            && self.cluster.store.backend.description().removes_members
            && !self.cluster.placement.is_remote();
        if can_add { joining + ADDABLE_NODES } else { joining }
    }

    /// Returns how many nodes may rejoin under a new ID after losing their state.
    fn spares(&self, durability: &Durability) -> u64 {
        plan::spares_for(&self.fault, durability, self.nodes() + self.newcomers())
    }

    /// Returns the values of `--suitability` and, for the nodes that it omits, those of the inventory.
    fn suitability(&self, inventory: Option<&Inventory>) -> Vec<Override> {
        let mut all = self.cluster.store.suitability.clone();
        for listed in inventory.map(Inventory::resources).unwrap_or_default() {
            if listed.node.0 <= self.nodes() && all.iter().all(|given| given.node != listed.node) {
                all.push(listed);
            }
        }
        all
    }

    fn durability(&self) -> Result<Durability, Usage> {
        let needs_disk = self.cluster.store.backend.description().medium == StorageMedium::Disk
            || self.fault.iter().any(|fault| fault.kind.wipes() || fault.kind.cycles_power());
        if self.durability.map_or(needs_disk, |given| given == DurabilityArg::Disk) {
            return Ok(Durability::Disk { dir: self.cluster.store_dir.clone() });
        }

        if let Some(dir) = &self.cluster.store_dir {
            let remedy = "add --durability disk, or leave it out";
            return Err(Usage::option("--store", dir.display(), "nothing is stored on disk", remedy));
        }
        Ok(Durability::Memory)
    }
}

/// Returns the size of a client's model. Loading it takes seconds, and an experiment plans each job many times.
fn remembered_model_bytes(spec: ClientSpec) -> Result<u64, Usage> {
    static SIZES: Mutex<Vec<(ClientSpec, Result<u64, Usage>)>> = Mutex::new(Vec::new());

    let mut sizes = SIZES.lock();
    if let Some((_, size)) = sizes.iter().find(|(known, _)| *known == spec) {
        return size.clone();
    }

    let size = spec.load().map(|clients| clients.model_bytes());
    sizes.push((spec, size.clone()));
    size
}
