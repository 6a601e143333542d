//! The `serve` and `cluster` subcommands.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use common::flower::MAX_TRAINERS;
use common::peer::listener_uid;
use common::user::{User, own_uid};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use replication::net::transport::identity::{IdentityError, PrivateKey, generate_key};
use replication::{Bootstrap, NodeId};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use super::flower::{FlowerArgs, announce_work_dir, run_beside};
use super::{CLUSTER_FILE, ignore_trainer_signals, print_line, stop_signal};
use crate::BadInput;
use crate::cli::paths::{check_own, create_own_dir, own_path};
use crate::cluster::key::{exposure_warning, leftover_warning};
use crate::cluster::network::{is_local, resolve};
use crate::cluster::{Address, ClusterFile, Directory, Host, KeyFile, Roster, TrainerFile, Trainers};
use crate::daemon::{Daemon, REJOIN};
use crate::durable;
use crate::flower::trainer::Trainer;
use crate::flower::{App, Apps, WORK_DIR};
use crate::http::{DEFAULT_PORT, Endpoint};

/// The log filter that applies if `RUST_LOG` is not set. It hides the transport's warnings about refused
/// connections, because the daemon logs each such problem once, with a remedy.
const DEFAULT_LOG: &str =
    "warn,openraft=off,quinn_udp=off,replication::net::transport::quic=error,checkpoint_store=info";
const IO_THREADS: usize = 2;

/// Options of `cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ClusterArgs {
    /// The name or IP address of each host, optionally with a port. Node ids are assigned in this order, from
    /// 1.
    #[arg(value_name = "ADDRESS", required = true)]
    hosts: Vec<Address>,
    /// Also write credentials for N machines that only train a Flower app.
    ///
    /// The files are named trainer-1.toml to trainer-N.toml, and are written next to the cluster file.
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=MAX_TRAINERS as i64))]
    trainers: u32,
    /// The cluster file to write. It must not exist. The hosts' keys are written next to it.
    #[arg(long, value_name = "FILE", default_value = CLUSTER_FILE, value_parser = own_path())]
    out: PathBuf,
}

impl ClusterArgs {
    /// Writes the cluster file and the machines' keys, and prints the next steps for the user.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let host_keys = generate_keys(self.hosts.len())?;
        let trainer_keys = generate_keys(self.trainers as usize)?;
        let mut roster =
            Roster::new(self.hosts.iter().cloned().zip(host_keys.iter().map(PrivateKey::public_key)));
        roster.trainers = Trainers {
            public_keys: (1..).zip(trainer_keys.iter().map(PrivateKey::public_key)).collect(),
            last: self.trainers,
        };

        let file = ClusterFile::new(roster)?;
        self.write_cluster_file(&file)?;
        print_line(format_args!("{}: copy it to every host", self.out.display()));

        for (host, private_key) in file.roster.hosts.iter().zip(host_keys) {
            let path = KeyFile::path(&self.out, host.node);
            KeyFile { private_key }
                .write(&path)
                .with_context(|| format!("cannot write {}", path.display()))?;
            print_line(format_args!(
                "{}: move it to {}, next to the cluster file",
                path.display(),
                host.address
            ));
        }

        for (number, private_key) in (1..).zip(trainer_keys) {
            let path = self.trainer_path(number);
            let trainer = TrainerFile { number, private_key, directory: Directory::from(&file.roster) };
            trainer.write(&path, false).with_context(|| format!("cannot write {}", path.display()))?;
            print_line(format_args!(
                "{}: move it to trainer {number}, for `serve --trainer`",
                path.display()
            ));
        }

        print_line(format_args!(
            "Then start `checkpoint-store serve --cluster {}` on each host.",
            self.out.display()
        ));
        if self.hosts.len() == 2 {
            eprintln!(
                "warning: two hosts tolerate no failure, because a write needs both. Add a third; it need not train"
            );
        }
        Ok(())
    }

    fn trainer_path(&self, number: u32) -> PathBuf {
        self.out.with_file_name(TrainerFile::name(number))
    }

    /// Writes `file`, unless it or one of its machines' files exists.
    fn write_cluster_file(&self, file: &ClusterFile) -> Result<(), BadInput> {
        let hosts = file.roster.hosts.iter().map(|host| KeyFile::path(&self.out, host.node));
        let trainers = (1..=self.trainers).map(|number| self.trainer_path(number));
        let mut paths = [self.out.clone()].into_iter().chain(hosts).chain(trainers);
        if let Some(taken) = paths.find(|path| path.symlink_metadata().is_ok()) {
            return Err(BadInput(format!("{} exists; use --out in another folder", taken.display())));
        }

        file.write(&self.out, false).map_err(|error| {
            BadInput(format!("--out {}: cannot be written ({error}); name another file", self.out.display()))
        })
    }
}

fn generate_keys(count: usize) -> Result<Vec<PrivateKey>, IdentityError> {
    std::iter::repeat_with(generate_key).take(count).collect()
}

/// Where a host keeps its files, which node it is, and which address it binds.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct HostArgs {
    /// The file with the cluster's machines [default: cluster.toml].
    ///
    /// Create it with the `cluster` command. The daemon rewrites it when the machines change. This host's key,
    /// node-N.key, must lie next to it.
    ///
    /// With --trainer, the trainer takes the hosts from this file if it is newer than its own list.
    #[arg(long, value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// The folder for this host's checkpoints [default: "store", next to the cluster file].
    #[arg(long, value_name = "DIR", value_parser = own_path())]
    store: Option<PathBuf>,
    /// This host's node id in the cluster file [default: detected].
    ///
    /// If the store folder already has data, the id is taken from there. Otherwise the cluster file is
    /// searched for an address that belongs to this host, and then for the host whose key is here.
    #[arg(long, value_name = "N")]
    node: Option<u64>,
    /// The local address to bind, if other hosts reach this host through NAT or a forwarded port.
    #[arg(long, value_name = "IP[:PORT]")]
    bind: Option<Address>,
}

impl HostArgs {
    /// Returns the configuration of a daemon that runs as `node` and serves no HTTP requests.
    pub(super) fn daemon(
        &self,
        file: ClusterFile,
        node: NodeId,
        key: PrivateKey,
    ) -> Result<Daemon, BadInput> {
        if let Some(bind) = self.bind.as_ref().filter(|bind| !bind.ip().is_some_and(is_local)) {
            return Err(BadInput(format!(
                "--bind {bind}: not an IP address of this host; use one, or 0.0.0.0 or ::"
            )));
        }
        Ok(Daemon {
            file,
            file_path: self.file_path(),
            node,
            key,
            store_dir: self.store_dir(),
            bootstrap: Bootstrap::Unanimous,
            bind: self.bind.clone(),
            listen: None,
            guests: Vec::new(),
            monitor: None,
            grace: Duration::ZERO,
        })
    }

    pub(super) fn file_path(&self) -> PathBuf {
        self.cluster.clone().unwrap_or_else(|| CLUSTER_FILE.into())
    }

    pub(super) fn read_key(&self, own: &Host) -> Result<PrivateKey, BadInput> {
        Ok(KeyFile::read(&self.file_path(), own)?.private_key)
    }

    fn store_dir(&self) -> PathBuf {
        self.store.clone().unwrap_or_else(|| self.file_path().with_file_name("store"))
    }

    /// Returns the ids of the nodes that have a database file in the store folder.
    fn stored_nodes(&self) -> Vec<NodeId> {
        nodes_with_files(&self.store_dir(), ".redb")
    }

    pub(super) fn own_host<'a>(&self, roster: &'a Roster) -> Result<&'a Host, BadInput> {
        let path = self.file_path();
        let stored = self.stored_nodes();
        let path = path.display();
        if let Some(node) = self.node.map(NodeId).or(stored.first().copied().filter(|_| stored.len() == 1)) {
            return roster.host(node).filter(|host| !roster.is_displaced(host)).ok_or_else(|| {
                let nodes: Vec<String> = roster.hosts.iter().map(|host| host.node.to_string()).collect();
                BadInput(if roster.removed.contains_key(&node) || roster.host(node).is_some() {
                    format!("node {node} was removed from the cluster. {REJOIN}")
                } else {
                    format!("{path} has no node {node}, only {}; correct --node, or copy the current file from a member", nodes.join(", "))
                })
            });
        }

        let hosts = roster.hosts.iter().filter(|host| !roster.is_displaced(host));
        let is_here = |host: &&Host| resolve(host.address.host()).into_iter().any(is_local);
        let by_address: Vec<&Host> = hosts.clone().filter(is_here).collect();
        let by_key: Vec<&Host> = hosts.filter(|host| self.read_key(host).is_ok()).collect();

        match (&by_address[..], &by_key[..]) {
            ([own], _) | (_, [own]) => Ok(own),
            ([], _) => Err(BadInput(format!(
                "no address in {path} is this host's; run `checkpoint-store member add ADDRESS` on a member, or add --node N"
            ))),
            _ => Err(BadInput(format!("several addresses in {path} are this host's; add --node N"))),
        }
    }
}

/// Returns each N for which `dir` has a file named `node-N` and `suffix`.
fn nodes_with_files(dir: &Path, suffix: &str) -> Vec<NodeId> {
    let node = |name: &str| name.strip_prefix("node-")?.strip_suffix(suffix)?.parse().ok().map(NodeId);
    let entries = dir.read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| node(entry.file_name().to_str()?)).collect()
}

/// The files that `serve` has to write before it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unsaved {
    Nothing,
    ClusterFile,
    ClusterFileAndKey,
}

/// Options of `serve`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ServeArgs {
    #[command(flatten)]
    host: HostArgs,
    /// The address at which local programs reach the daemon: a loopback IP:PORT or unix:PATH [default:
    /// 127.0.0.1:9465].
    ///
    /// Only the daemon's user and root can use it, and those named by --allow-user.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<Endpoint>,
    /// Let another user of this host read, change and delete all jobs. Can be repeated.
    ///
    /// That user must set CHECKPOINT_STORE_OWNER to your name, and cannot submit apps or change the cluster's machines.
    #[arg(long, value_name = "USER", conflicts_with = "trainer")]
    allow_user: Vec<User>,
    /// Also serve the status, the list of machines, /health and /metrics at this address, without authentication.
    #[arg(long, value_name = "IP:PORT")]
    monitor: Option<SocketAddr>,
    /// How long trainers may take to save and stop after the daemon gets SIGTERM.
    ///
    /// The daemon waits for this host's trainers, and for those on other hosts if they have no quorum without it.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    grace: u32,
    /// Set the address at which other hosts will reach this host. Only for a cluster of one host.
    ///
    /// A host that starts without a cluster file has a loopback address. Give it a reachable address with
    /// this option before you run `member add`.
    #[arg(long, value_name = "ADDRESS")]
    advertise: Option<Address>,
    /// Start a new cluster as soon as a majority of its hosts is running, instead of waiting for all.
    ///
    /// Pass this flag once, on one host, and only if the missing hosts have no checkpoints.
    #[arg(long)]
    bootstrap: bool,
    #[command(flatten)]
    flower: FlowerArgs,
}

impl ServeArgs {
    /// Runs the daemon, or a trainer, until SIGINT or SIGTERM.
    ///
    /// # Errors
    /// Returns [`BadInput`] for invalid options or files. Also fails if the node cannot start, if its store
    /// fails, if the cluster was recovered without this host, or if the Flower ServerApp keeps failing on
    /// this host.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        ignore_trainer_signals();
        let had_work_dir = Path::new(WORK_DIR).exists();

        let outcome = self.run_machine();
        if !had_work_dir && outcome.as_ref().is_err_and(anyhow::Error::is::<BadInput>) {
            // Bad input leaves nothing behind. This fails if the app has written there.
            let _ = std::fs::remove_dir(WORK_DIR);
        }
        outcome
    }

    fn run_machine(&self) -> anyhow::Result<()> {
        if let Some(file) = &self.flower.trainer {
            let dir = self.host.store.clone().unwrap_or_else(|| file.with_extension("state"));
            let Some(apps) = self.flower.apps(&dir, file)? else { return Ok(()) };
            return block_on(Box::pin(train(apps, file.clone(), self.host.cluster.as_deref())));
        }

        let (daemon, unsaved) = self.prepare()?;
        let apps = self.flower.apps(&daemon.store_dir, &KeyFile::path(&daemon.file_path, daemon.node))?;
        block_on(Box::pin(serve(&daemon, unsaved, apps)))
    }

    /// Reads the cluster file and checks the options against it. If there is no file, configures a new
    /// cluster with only this host. Returns the daemon's configuration, and which files must be
    /// written.
    fn prepare(&self) -> anyhow::Result<(Daemon, Unsaved)> {
        let file_path = self.host.file_path();
        // Create a new cluster only if the cluster file cannot be missing by mistake, that is, if neither the
        // options nor a store or key refer to a cluster. Otherwise this host could form a separate cluster
        // by accident.
        let is_new = self.host.cluster.is_none()
            && !file_path.exists()
            && self.host.node.is_none_or(|node| node == 1)
            && self.host.stored_nodes().is_empty()
            && nodes_with_files(Path::new("."), ".key").is_empty();
        let new_key = is_new.then(generate_key).transpose()?;
        let mut file = match &new_key {
            Some(key) => {
                let address = Ipv4Addr::LOCALHOST.to_string().parse().map_err(BadInput)?;
                ClusterFile::new(Roster::new([(address, key.public_key())]))?
            }
            None => ClusterFile::read(&file_path)?,
        };

        let moves = self.advertise(&mut file)?;
        let own = self.own_host(&file.roster)?;
        let key = new_key.map_or_else(|| self.host.read_key(own), Ok)?;
        let node = own.node;
        let loopback = own.address.ip().filter(|ip| ip.is_ipv4() && ip.is_loopback());
        // Nodes that share a machine each use their own loopback address.
        let default = SocketAddr::new(loopback.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), DEFAULT_PORT);
        let listen = self.listen.clone().unwrap_or(Endpoint::Tcp(default));
        if let Endpoint::Tcp(address) = listen {
            check_listen(address, is_new)?;
        }
        let daemon = Daemon {
            bootstrap: if self.bootstrap { Bootstrap::Majority } else { Bootstrap::Unanimous },
            listen: Some(listen),
            guests: self.allow_user.clone(),
            monitor: self.monitor,
            grace: Duration::from_secs(self.grace.into()),
            ..self.host.daemon(file, node, key)?
        };
        let unsaved = match (is_new, moves) {
            (true, _) => Unsaved::ClusterFileAndKey,
            (false, true) => Unsaved::ClusterFile,
            (false, false) => Unsaved::Nothing,
        };
        Ok((daemon, unsaved))
    }

    /// Returns the host that this daemon runs as. If `--advertise` is given, it is the one with that address.
    fn own_host<'a>(&self, roster: &'a Roster) -> Result<&'a Host, BadInput> {
        let is_advertised = |host: &&Host| Some(&host.address) == self.advertise.as_ref();
        let Some(own) = roster.hosts.iter().rfind(is_advertised) else { return self.host.own_host(roster) };
        let node = own.node;
        let address = &own.address;
        let stored = self.host.stored_nodes();
        let problem = match (self.host.node, stored.first()) {
            (Some(other), _) if other != node.0 => {
                format!("not of --node {other}; leave out one of the options")
            }
            (_, Some(other)) if !stored.contains(&node) => {
                let store = self.host.store_dir();
                format!(
                    "but {} belongs to node {other}; move that folder away, or correct the address",
                    store.display()
                )
            }
            _ => return Ok(own),
        };
        Err(BadInput(format!("--advertise {address} is the address of node {node}, {problem}")))
    }

    /// Returns the steps that give this host a new `address` in a cluster of several hosts.
    fn how_to_move(&self, file: &ClusterFile, address: &Address) -> Result<String, BadInput> {
        let roster = &file.roster;
        let path = self.host.file_path();
        let store = self.host.store_dir();
        let Host { node, address: old, .. } = self.host.own_host(roster)?;
        // A replacement needs a quorum without this host.
        let voters = roster.hosts.iter().filter(|host| !host.joining).count();
        Ok(if voters > 2 {
            format!(
                "run `checkpoint-store member replace {node} {address}` on another host, copy that host's cluster \
                 file to {} and the new key next to it, move the folder {} away, and repeat this command without --node",
                path.display(),
                store.display()
            )
        } else {
            format!(
                "stop all hosts, replace \"{old}\" by \"{address}\" in the cluster file of each, and start them again"
            )
        })
    }

    /// Sets this host's address in `file` to the value of `--advertise`. Returns whether the address
    /// changed.
    fn advertise(&self, file: &mut ClusterFile) -> Result<bool, BadInput> {
        let Some(address) = &self.advertise else { return Ok(false) };
        if file.roster.hosts.iter().any(|host| host.address == *address) {
            return Ok(false);
        }
        if file.roster.hosts.len() > 1 {
            let steps = self.how_to_move(file, address)?;
            return Err(BadInput(format!(
                "--advertise {address}: the cluster has several hosts; leave the option out. To move this host to that \
                 address, {steps}"
            )));
        }
        let roster = &mut file.roster;
        roster.hosts.iter_mut().for_each(|only| only.address = address.clone());
        roster.version += 1;
        roster.check().map_err(|problem| BadInput(format!("--advertise: {problem}")))?;
        Ok(true)
    }
}

/// Checks that the API can listen at `address`. `is_new` says that there is no cluster file yet.
fn check_listen(address: SocketAddr, is_new: bool) -> Result<(), BadInput> {
    if !address.ip().is_loopback() {
        return Err(BadInput(format!(
            "--listen {address}: the API is only for this host; use a loopback address, and --monitor for the status"
        )));
    }
    let Some(owner) = listener_uid(address).filter(|uid| *uid != own_uid()) else { return Ok(()) };

    // Suggest three ports that differ between users, below the ephemeral range.
    let api_port = 10_000 + own_uid() % 3000 * 3;
    let node_port = api_port + 1;
    let rest = if is_new {
        format!(" --advertise 127.0.0.1:{node_port}")
    } else {
        format!("\nYour cluster needs its own ports too: create it with addresses like HOST:{node_port}.")
    };
    Err(BadInput(format!(
        "user {} already listens at {address}. To use other ports:\n  \
         export CHECKPOINT_STORE_URL=http://127.0.0.1:{api_port}\n  \
         checkpoint-store serve --listen 127.0.0.1:{api_port}{rest}",
        User::from_uid(owner)
    )))
}

/// Checks the folders of this machine, which no option need have named, before an app starts in them.
fn check_folders(store_dir: &Path, work_dir: Option<&Path>) -> Result<(), BadInput> {
    check_own(store_dir)?;
    work_dir.map_or(Ok(()), check_own)
}

fn create_store_dir(dir: &Path) -> Result<(), BadInput> {
    let created = create_own_dir(dir);
    created.and_then(|()| durable::sync(dir)).map_err(|error| {
        BadInput(format!(
            "--store {}: cannot be created ({error}); name a folder that can be written",
            dir.display()
        ))
    })
}

/// Syncs a file without which this machine cannot start again, because `cp` and `scp` do not sync their copies.
/// Warns if other users have access to it.
fn secure_credentials(path: &Path) -> anyhow::Result<()> {
    if let Some(warning) = exposure_warning(path) {
        print_line(warning);
    }
    durable::sync(path).with_context(|| format!("cannot sync {}", path.display()))
}

async fn serve(daemon: &Daemon, unsaved: Unsaved, app: Option<Apps<App>>) -> anyhow::Result<()> {
    let mut stop = pin!(stop_signal()?.map(drop));
    let work_dir = app.as_ref().and_then(|app| app.environment().work_dir.clone());
    check_folders(&daemon.store_dir, work_dir.as_deref())?;
    let app = match app {
        Some(app) => tokio::select! {
            loaded = app.load() => Some(loaded?),
            () = &mut stop => return Ok(()),
        },
        None => None,
    };
    create_store_dir(&daemon.store_dir)?;
    let key_path = KeyFile::path(&daemon.file_path, daemon.node);
    let unwritable = |path: &Path, error| {
        BadInput(format!("{} cannot be written ({error}); start in a writable folder", path.display()))
    };
    if unsaved == Unsaved::ClusterFileAndKey {
        let key_file = KeyFile { private_key: daemon.key.clone() };
        key_file.write(&key_path).map_err(|error| unwritable(&key_path, error))?;
    }
    if unsaved != Unsaved::Nothing {
        let path = &daemon.file_path;
        daemon.file.write(path, true).map_err(|error| unwritable(path, error))?;
        print_line(format_args!(
            "wrote {}: a single-host cluster; add hosts with `checkpoint-store member add`",
            path.display()
        ));
    }

    secure_credentials(&daemon.file_path)?;
    secure_credentials(&key_path)?;
    if let Some(warning) = leftover_warning(&daemon.file_path, &daemon.file.roster, daemon.node) {
        print_line(warning);
    }

    announce_work_dir(work_dir.as_deref());
    let runtime = OnceLock::new();
    daemon
        .run(Box::pin(stop), print_line, Box::new(|running| Box::pin(run_beside(running, app, &runtime))))
        .await?;
    let failure = runtime.get().and_then(|runtime| runtime.failure());
    failure.map_or(Ok(()), |reason| Err(anyhow!("the ServerApp failed permanently: {reason}")))
}

async fn train(app: Apps<App>, file: PathBuf, cluster_file: Option<&Path>) -> anyhow::Result<()> {
    let mut stop = pin!(stop_signal()?.map(drop));
    let dir = app.environment().state_dir.clone();
    let work_dir = app.environment().work_dir.clone();
    check_folders(&dir, work_dir.as_deref())?;
    let trainer = tokio::select! {
        loaded = Trainer::load(app, file.clone(), cluster_file) => loaded?,
        () = &mut stop => return Ok(()),
    };
    create_store_dir(&dir)?;
    secure_credentials(&file)?;
    announce_work_dir(work_dir.as_deref());
    Box::pin(trainer.run(stop, Arc::new(print_line))).await
}

/// Runs `serving` on the daemon's runtime, with its log.
pub(super) fn block_on(serving: LocalBoxFuture<'_, anyhow::Result<()>>) -> anyhow::Result<()> {
    let filter = std::env::var("RUST_LOG").ok().and_then(|levels| levels.parse::<Targets>().ok());
    let filter = filter.unwrap_or_else(|| DEFAULT_LOG.parse().expect("the default filter is valid"));
    let format = tracing_subscriber::fmt::layer().with_ansi(false).with_target(false).without_time();
    tracing_subscriber::registry().with(filter).with(format.with_writer(std::io::stderr)).init();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(IO_THREADS).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let outcome = runtime.block_on(serving);
    // Limit the wait, because a blocking DNS lookup may still be running.
    runtime.shutdown_timeout(Duration::from_secs(1));
    outcome
}
