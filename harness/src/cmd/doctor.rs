//! `harness doctor`: finds problems that would keep hosts from running nodes, and suggests fixes.

use comfy_table::{Table, presets};
use controller::host::doctor::{self, Checked, Finding, Requirements};
use controller::host::reach::Reach;
use controller::progress::Progress;
use schema::exit::Exit;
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
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["host", "", "found", "what to do"]);
    let mut unfit = 0;
    let mut warned = 0;
    let findings = doctor::findings(hosts, &checked, &wanted);
    for ((host, checked), findings) in hosts.iter().zip(&checked).zip(findings) {
        let fails = findings.iter().any(|finding| finding.fatal);
        unfit += usize::from(fails);
        warned += usize::from(!fails && !findings.is_empty());
        if findings.is_empty()
            && let Ok(checked) = checked
        {
            table.add_row([&host.name, "ok", &describe(checked), ""]);
        }
        for Finding { fatal, diagnosis } in findings {
            let mark = if fatal { "FAILED" } else { "warning" };
            table.add_row([&host.name, mark, &diagnosis.problem, &diagnosis.remedy]);
        }
    }
    let table = fit(table, width());
    print(format!("{table}\n{}\n", verdict(hosts.len(), unfit, warned)).as_bytes())?;
    Ok(if unfit > 0 { Exit::Failed } else { Exit::Success })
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
    format!("{machine}, {}, {interface}, clock within {uncertainty}", info.machine.architecture)
}
