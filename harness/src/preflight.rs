//! Checks that a run can start: the dataset is readable, the results folder is writable and the ports are
//! free. The checks leave no files or processes behind.

use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};

use controller::data;
use controller::host::capability::{self, NET_ADMIN, NET_RAW, SYS_ADMIN, capture_remedy};
use controller::host::machine::Machine;
use controller::place::netns::{Namespace, network};
use controller::store::{disk, volume};
use controller::workload::kv::run as service;
use node::capture::CaptureError;
use node::namespace::enter_user_namespace;
use rustix::fs::{Access, access};
use schema::exit::Usage;
use schema::plan::workload::flower::{Flower, FlowerApp};
use schema::plan::{CaptureMode, Durability, PlacementKind, Plan, TcpPort, Trial, WorkloadPlan};
use schema::units::show_bytes;
use workloads::federated::EngineKind;
use workloads::federated::shard::{ShardId, ShardPlan};

/// About how many copies of the model a real node has in memory: checkpoints, its update and a sum.
const MODEL_COPIES_PER_NODE: u64 = 5;

/// Checks that this machine can run `trial`. Returns what the files of `--data` are, if this machine reads them.
///
/// # Errors
/// Returns the first problem, with the option concerned and a remedy.
pub fn check(trial: &Trial) -> Result<Option<data::Dataset>, Usage> {
    if !cfg!(feature = "flower") && matches!(trial.plan.workload, WorkloadPlan::Flower(_)) {
        return Err(node::workload::without_flower());
    }
    let here = !trial.plan.placement.is_remote();
    let mut dataset = None;
    if let Some(job) = trial.plan.job().filter(|_| here) {
        check_engine(job.engine)?;
        check_memory(&trial.plan, job.parameter_bytes, Machine::this().memory_bytes)?;
        if let Some(path) = &job.data {
            // On this machine all nodes read the same dataset, so check that it can supply every node's
            // shard.
            let devices = trial.plan.devices().len();
            let cut = ShardPlan::of(job, devices);
            let pieces: Vec<_> = (1..=devices as u64).map(|place| ShardId { place, cut }).collect();
            dataset = Some(data::check(path, &pieces)?);
        }
    }
    if here && let WorkloadPlan::Flower(Flower { app, .. }) = &trial.plan.workload {
        check_flower(app)?;
    }
    if let Some(system) = trial.plan.system().filter(|_| here) {
        system
            .check_installed()
            .map_err(|error| Usage(format!("--backend {}: {error}", system.selector())))?;
    }
    check_writable("--out", &trial.out)?;
    if let Durability::Disk { dir: Some(dir) } = &trial.durability {
        disk::check(dir, &trial.plan, !trial.changes.is_empty())?;
    }
    if trial.plan.placement == PlacementKind::Netns {
        check_namespaces(&trial.plan)?;
    }
    if here && trial.plan.capture == CaptureMode::Required && capability::missing(&[NET_RAW]).is_some() {
        let remedy = format!("{}; or use --capture auto", capture_remedy());
        return Err(Usage::option("--capture", "required", CaptureError::NotPermitted, remedy));
    }
    if let Some(fault) = trial.fault_that_needs_volumes() {
        volume::check().map_err(|error| {
            Usage::option("--fault", fault, format!("{error:#}"), "provide that, or use restart")
        })?;
    }
    service::check(&trial.plan)?;
    match trial.plan.placement {
        PlacementKind::Process => check_ports(&trial.plan)?,
        // Nothing to check here. Each remote host is checked later, just before its node starts, and the
        // others use no ports of this machine.
        PlacementKind::Netns | PlacementKind::Ssh | PlacementKind::Command | PlacementKind::Simulated => {}
    }
    Ok(dataset)
}

/// Checks that the Flower app exists and that its Python interpreter can run it.
///
/// # Errors
/// Names what is missing, with a remedy.
fn check_flower(app: &FlowerApp) -> Result<(), Usage> {
    if !app.is_built_in() && !app.dir.join("pyproject.toml").is_file() {
        let remedy = "name the folder that `flwr run` takes";
        return Err(Usage::option("--app", app.dir.display(), "it has no pyproject.toml", remedy));
    }
    check_python(&app.python)
}

/// Checks that `python` has compatible versions of the packages that a Flower app needs.
///
/// # Errors
/// Returns Python's error message, with a remedy.
fn check_python(python: &Path) -> Result<(), Usage> {
    let refuse = |problem: String| {
        let remedy = "install the packages checkpoint-store (from its wheel) and flwr for it, or name another --python";
        Err(Usage::option("--python", python.display(), problem, remedy))
    };
    let tried = Command::new(python)
        .args(["-c", "import checkpoint_store.flower"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .output();
    match tried {
        Ok(tried) if tried.status.success() => Ok(()),
        Ok(tried) => {
            let error_output = String::from_utf8_lossy(&tried.stderr);
            refuse(error_output.trim_end().lines().next_back().unwrap_or("it cannot run").to_owned())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => refuse("there is no such program".into()),
        Err(error) => refuse(error.to_string()),
    }
}

/// Checks that this process may create network namespaces and that the required tools are installed. If it lacks the
/// right, it moves into a user namespace of its own.
fn check_namespaces(plan: &Plan) -> Result<(), Usage> {
    let or_loopback =
        if plan.system().is_none() { "; a single run can use --placement process instead" } else { "" };
    let refuse = |problem| {
        let remedy = format!("run it as root, for example with sudo{or_loopback}");
        Err(Usage::option("--placement", "netns", problem, remedy))
    };
    if let Some(missing) = capability::missing(&[SYS_ADMIN, NET_ADMIN])
        && let Err(error) = enter_user_namespace()
    {
        return refuse(format!("this process lacks {missing}, and cannot create a user namespace ({error})"));
    }
    if let Err(error) = Namespace::new() {
        return refuse(format!("cannot create a network namespace ({error})"));
    }
    network::check_tools().map_err(|missing| {
        let problem = format!("the command {missing} was not found");
        Usage::option("--placement", "netns", problem, format!("install iproute2{or_loopback}"))
    })?;
    if plan.link.netem {
        network::check_netem().map_err(|error| {
            let problem = format!("this kernel has no netem: {error:#}");
            let remedy =
                "load or build sch_netem, or omit netem so that the nodes emulate the link themselves";
            Usage::option("--link", "with netem", problem, remedy)
        })?;
    }
    Ok(())
}

/// Rejects a model with which the kernel would kill nodes. `memory_bytes` is 0 if it is unknown.
fn check_memory(plan: &Plan, model_bytes: u64, memory_bytes: u64) -> Result<(), Usage> {
    let is_simulated = plan.placement == PlacementKind::Simulated;
    let copies = if is_simulated { 1 } else { MODEL_COPIES_PER_NODE * plan.initial_members };
    let needed_bytes = model_bytes.saturating_mul(copies);
    if memory_bytes == 0 || needed_bytes <= memory_bytes {
        return Ok(());
    }

    let remedy = if is_simulated { "use a larger machine" } else { "use fewer --nodes, or simulate the job" };
    Err(Usage(format!(
        "a model of {} needs about {} of memory with {} nodes, but this machine has {}; {remedy}",
        show_bytes(model_bytes),
        show_bytes(needed_bytes),
        plan.initial_members,
        show_bytes(memory_bytes),
    )))
}

fn check_engine(engine: EngineKind) -> Result<(), Usage> {
    if engine == EngineKind::Torch && !cfg!(feature = "torch") {
        let remedy = "build with --features torch, or use --engine builtin";
        return Err(Usage::option("--engine", "torch", "not in this binary", remedy));
    }
    Ok(())
}

/// Checks that `out` can be created: its nearest existing ancestor must be a writable folder.
/// `option` is the argument that names it.
pub(crate) fn check_writable(option: &str, out: &Path) -> Result<(), Usage> {
    let refuse = |problem: String| {
        Err(Usage::option(option, out.display(), problem, "name a folder that can be written"))
    };
    // The last ancestor of a relative path is the empty path, which stands for the current folder.
    let existing =
        out.ancestors().map(|path| if path.as_os_str().is_empty() { Path::new(".") } else { path });
    for path in existing {
        match path.metadata() {
            Ok(found) if !found.is_dir() => return refuse(format!("{} is not a folder", path.display())),
            Ok(_) => {
                return match access(path, Access::WRITE_OK | Access::EXEC_OK) {
                    Ok(()) => Ok(()),
                    Err(error) => {
                        refuse(format!("{} cannot be written ({})", path.display(), io::Error::from(error)))
                    }
                };
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return refuse(format!("{} cannot be used ({error})", path.display())),
        }
    }
    refuse("no part of it exists".into())
}

/// Checks that the run's ports are free, by binding all of them at the same time and then releasing them.
fn check_ports(plan: &Plan) -> Result<(), Usage> {
    let mut bound = Vec::new();
    for member in &plan.members {
        for (option, port) in plan.udp_ports() {
            match UdpSocket::bind((member.ip, port)) {
                Ok(socket) => bound.push(socket),
                Err(error) => return Err(port_error(option, port, ("UDP", member.ip), &error)),
            }
        }
        for TcpPort { port, option } in plan.tcp_ports() {
            if let Err(error) = TcpListener::bind((member.ip, port)) {
                return Err(port_error(option, port, ("TCP", member.ip), &error));
            }
        }
    }
    Ok(())
}

fn port_error(option: &str, port: u16, (protocol, ip): (&str, Ipv4Addr), error: &io::Error) -> Usage {
    let address = format!("{protocol} address {ip}:{port}");
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            let problem = format!("{address} is in use by another process");
            Usage::option(option, port, problem, format!("use another {option} or --network 127.X.Y.0"))
        }
        io::ErrorKind::PermissionDenied => {
            let problem = format!("{address} needs privileges");
            Usage::option(option, port, problem, "use port 1024 or higher")
        }
        _ => Usage::option(option, port, format!("{address}: {error}"), "use another --network 127.X.Y.0"),
    }
}

#[cfg(test)]
mod tests {
    use schema::example::plan;

    use super::*;

    #[test]
    fn an_occupied_port_is_named_with_its_option() {
        let mut plan = plan(3);
        let taken = UdpSocket::bind("127.9.9.13:0").unwrap();
        plan.replication_port = taken.local_addr().unwrap().port();
        let message = check_ports(&plan).unwrap_err().to_string();
        let port = plan.replication_port;
        assert!(
            message
                .starts_with(&format!("--replication-port {port}: UDP address 127.9.9.13:{port} is in use")),
            "{message}"
        );
        drop(taken);
        assert_eq!(check_ports(&plan), Ok(()));
    }

    #[test]
    fn a_model_that_is_too_large_for_real_nodes_can_be_simulated() {
        let mut plan = plan(5);
        assert!(check_memory(&plan, 1 << 30, 8 << 30).unwrap_err().to_string().contains("fewer --nodes"));
        plan.placement = PlacementKind::Simulated;
        assert_eq!(check_memory(&plan, 1 << 30, 8 << 30), Ok(()));
    }

    #[test]
    fn the_results_folder_need_not_exist_but_must_be_creatable() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert_eq!(check_writable("--out", &dir.path().join("a/b/c")), Ok(()));
        assert_eq!(check_writable("--out", Path::new("results/run")), Ok(()));
        for out in [file.clone(), file.join("below"), file.join("far/below")] {
            let message = check_writable("--out", &out).unwrap_err().to_string();
            assert!(message.starts_with("--out "), "{message}");
        }
        assert!(!dir.path().join("a").exists(), "the check creates nothing");
    }
}
