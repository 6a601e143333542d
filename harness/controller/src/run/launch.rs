//! Prepares a run: sets up the placement (where the nodes run) and creates the controller.

use anyhow::{Context as _, bail};
use schema::exit::Usage;
use schema::plan::{CaptureMode, PlacementKind, Trial};
use tokio::sync::mpsc;
use workloads::federated::EngineKind;
use workloads::federated::shard::ShardPlan;

use crate::host::capability::CAPTURE_SETCAP;
use crate::host::doctor::{self, Checked, Finding, Requirements};
use crate::host::reach::{Problem, Reach};
use crate::place::hosts::Hosts;
use crate::place::netns::Namespaces;
use crate::place::process::Processes;
use crate::place::{HostRecord, Placement};
use crate::progress::Progress;
use crate::run::{Controller, Setup, Stop};

/// Prepares the controller of a trial without starting its nodes. They will run as `processes` on this
/// machine or on remote hosts, as the plan specifies.
///
/// # Errors
/// If the placement cannot be set up or the results folder cannot be created.
pub(crate) async fn prepare(
    setup: Setup,
    processes: Processes,
    progress: Progress,
    stops: mpsc::Receiver<Stop>,
) -> anyhow::Result<Controller> {
    let plan = &setup.trial.plan;
    let placement: Box<dyn Placement> = match plan.placement {
        PlacementKind::Process => Box::new(processes),
        PlacementKind::Netns => Box::new(Namespaces::build(plan, processes)?),
        PlacementKind::Simulated => bail!("a simulation has no processes"),
        PlacementKind::Ssh | PlacementKind::Command => Box::new(hosts(&setup.trial, &progress).await?),
    };
    Controller::prepare(setup, placement, progress, stops)
}

/// Checks the remote hosts of `trial` and reports all their problems. If no problem is fatal, returns a
/// placement that runs the nodes on these hosts.
async fn hosts(trial: &Trial, progress: &Progress) -> anyhow::Result<Hosts> {
    let inventory = trial.inventory.as_ref().context("the trial has no hosts")?;
    let plan = &trial.plan;
    let hosts = &inventory.hosts[..plan.members.len().min(inventory.hosts.len())];
    let reads = plan.job().filter(|job| job.data.is_some() && job.engine != EngineKind::None);
    let wanted = Requirements {
        ports: plan.udp_ports().into_iter().map(|(_, port)| port).collect(),
        tcp_ports: plan.tcp_ports().into_iter().map(|tcp| tcp.port).collect(),
        data: reads.and_then(|job| job.data.clone()),
        cut: reads.map(|job| ShardPlan::of(job, plan.devices().len())),
        torch: plan.job().is_some_and(|job| job.engine == EngineKind::Torch),
    };

    let reach = Reach::of(inventory);
    let checked = doctor::check_all(hosts, &reach, &wanted).await;
    let mut refusals = Vec::new();
    for (host, findings) in hosts.iter().zip(doctor::findings(hosts, &checked, &wanted)) {
        for Finding { fatal, diagnosis: Problem { problem, remedy } } in findings {
            let line = format!("host {}: {problem}; {remedy}", host.name);
            if fatal { refusals.push(line) } else { progress.warn(&line) }
        }
    }

    let mut records = Vec::new();
    let members = plan.members.iter();
    for ((member, host), checked) in members.zip(hosts).zip(checked) {
        let Ok(Checked { info, .. }) = checked else { continue };
        if let Some(missing) = &info.missing_capabilities
            && plan.capture == CaptureMode::Required
        {
            let remedy = format!("{CAPTURE_SETCAP} {}", host.program);
            refusals.push(format!("host {}: it cannot capture, {missing} is missing; {remedy}", host.name));
        }
        let name = host.name.clone();
        let address = Some(host.address);
        let record = HostRecord { node: member.node, name, address, before: info, ..HostRecord::default() };
        records.push(record);
    }

    if !refusals.is_empty() {
        return Err(Usage(format!(
            "the hosts were checked, and no node was started:\n  {}",
            refusals.join("\n  ")
        ))
        .into());
    }
    Ok(Hosts::new(hosts.to_vec(), reach, records))
}
