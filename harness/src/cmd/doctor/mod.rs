//! `harness doctor`: finds problems that would keep hosts from running nodes, and suggests fixes.

mod capture;
mod job;

use std::fs;

use anyhow::Context as _;
use comfy_table::{Table, presets};
use controller::host::doctor::{self, Checked, Finding, Requirements};
use controller::host::pairs;
use controller::host::reach::{Problem, Reach};
use controller::progress::Progress;
use schema::exit::Exit;
use schema::inventory::Host;
use schema::plan::MAX_NODES;
use schema::rows::CaptureTotal;
use schema::units::show_ns;
use workloads::federated::EngineKind;

use super::print;
use super::terminal::{fit, width};
use crate::cli::DoctorArgs;
use crate::signals::block_on;

pub(super) fn run(args: &DoctorArgs) -> anyhow::Result<Exit> {
    let inventory = args.hosts.listed()?;
    let hosts = &inventory.hosts;
    let wanted = Requirements {
        ports: vec![args.ports.learning_port, args.ports.replication_port],
        // The TCP ports that a run needs depend on its options, so they are checked when the run starts.
        tcp_ports: Vec::new(),
        data: args.data.clone(),
        cut: None,
        torch: args.engine == EngineKind::Torch,
    };
    let asking = Progress::new(0, false);
    let count = hosts.len();
    asking.note(&format!("checking {count} host{}", if count == 1 { "" } else { "s" }));
    let reach = Reach::of(&inventory);
    let checked = block_on(async { Ok(doctor::check_all(hosts, &reach, &wanted).await) })?;
    let mut findings = doctor::findings(hosts, &checked, &wanted);

    if count > 1 && are_fit(&findings) {
        let nodes = &hosts[..count.min(MAX_NODES as usize)];
        let closed = block_on(async { Ok(pairs::check(nodes, &reach, &wanted.ports).await) })?;
        for (found, closed) in findings.iter_mut().zip(closed) {
            found.extend(closed);
        }
    }

    let mut job_folder = None;
    let mut job_failure = None;
    if count > 1 && are_fit(&findings) {
        asking.note("running a short job to check the captures");
        let folder = tempfile::Builder::new().prefix("harness-doctor-").tempdir();
        let folder = job_folder.insert(folder.context("cannot create a temporary folder")?);
        match block_on(job::run(&inventory, args.ports, folder.path()))? {
            Ok(totals) => add_capture_findings(&mut findings, &checked, &totals),
            Err(problem) => job_failure = Some(problem),
        }
    }

    let unfit = findings.iter().filter(|found| found.iter().any(|finding| finding.fatal)).count();
    let warned = findings.iter().filter(|found| !found.is_empty()).count() - unfit;
    let table = fit(table(hosts, &checked, &findings, job_failure.as_ref()), width());
    let verdict = match job_failure {
        Some(_) => "the hosts cannot run a job together: fix the FAILED item and check again".into(),
        None => verdict(count, unfit, warned),
    };
    let output = format!("{table}\n{verdict}\n");
    print(output.as_bytes())?;

    let attachment = match job_folder.filter(|_| warned > 0 || job_failure.is_some()) {
        Some(folder) => {
            fs::write(folder.path().join("doctor.txt"), output)?;
            format!("the folder {}", folder.keep().display())
        }
        None => "this output, and the results folder of the run, if any".into(),
    };
    print(format!("to report a bug, attach {attachment}\n").as_bytes())?;
    Ok(if unfit > 0 || job_failure.is_some() { Exit::Failed } else { Exit::Success })
}

fn are_fit(findings: &[Vec<Finding>]) -> bool {
    !findings.iter().flatten().any(|finding| finding.fatal)
}

/// Adds to each host's `findings` what is wrong with its capture. Node i has run on the i-th host.
fn add_capture_findings(
    findings: &mut [Vec<Finding>],
    checked: &[Result<Checked, Problem>],
    totals: &[CaptureTotal],
) {
    for ((found, checked), node) in findings.iter_mut().zip(checked).zip(1..=MAX_NODES) {
        let own: Vec<_> = totals.iter().filter(|total| total.node == node).cloned().collect();
        let problem = checked.as_ref().ok().and_then(|checked| capture::problem(&checked.info, &own));
        found.extend(problem.map(|diagnosis| Finding { fatal: false, diagnosis }));
    }
}

fn table(
    hosts: &[Host],
    checked: &[Result<Checked, Problem>],
    findings: &[Vec<Finding>],
    job_failure: Option<&Problem>,
) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["host", "", "found", "what to do"]);
    for ((host, checked), findings) in hosts.iter().zip(checked).zip(findings) {
        if findings.is_empty()
            && let Ok(checked) = checked
        {
            table.add_row([&host.name, "ok", &describe(checked), ""]);
        }
        for Finding { fatal, diagnosis } in findings {
            let mark = if *fatal { "FAILED" } else { "warning" };
            table.add_row([&host.name, mark, &diagnosis.problem, &diagnosis.remedy]);
        }
    }
    if let Some(Problem { problem, remedy }) = job_failure {
        table.add_row(["all", "FAILED", problem, remedy]);
    }
    table
}

/// Returns the closing summary line.
fn verdict(hosts: usize, unfit: usize, warned: usize) -> String {
    match (unfit, warned) {
        (0, 0) => format!("all {hosts} hosts can run nodes"),
        (0, warned) => {
            format!("all {hosts} hosts can run nodes; measurements on {warned} of them may be distorted")
        }
        (unfit, _) => {
            format!("{unfit} of {hosts} hosts cannot run nodes: fix the FAILED items and check again")
        }
    }
}

/// Describes a host that passed all checks.
fn describe(checked: &Checked) -> String {
    let Checked { info, monotonic, .. } = checked;
    let machine = info.board.model.as_ref().unwrap_or(&info.machine.cpu_model);
    let interface = info.interface.as_deref().unwrap_or("-");
    let uncertainty = show_ns(monotonic.uncertainty_ns);
    let driver = info.driver.as_ref().map(|driver| format!(" ({driver})")).unwrap_or_default();
    let throttling = if info.board.throttled_bits.is_some() { "not throttled" } else { "throttling unknown" };
    let architecture = &info.machine.architecture;
    format!("{machine}, {architecture}, {interface}{driver}, clock within {uncertainty}, {throttling}")
}
