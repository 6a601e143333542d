//! Checks hosts before a run, and reports problems with their remedies.
//!
//! [`check_all`] runs `harness probe` on all hosts concurrently. [`findings`] then derives the problems from
//! the responses, without any I/O.

use std::path::PathBuf;

use node::clock::{self, ClockSample, Offset, offset};
use schema::inventory::Host;
use schema::units::{show_bytes, show_ns};
use workloads::federated::shard::{ShardId, ShardPlan};

use crate::host::capability::CAPTURE_SETCAP;
use crate::host::info::{HostInfo, Needs};
use crate::host::probe::{Answer, Question};
use crate::host::prober::Prober;
use crate::host::reach::{Problem, Reach};

/// Number of clock probes per host. The clock offset is computed from the probe with the shortest round trip.
const EXCHANGES: usize = 8;
/// Minimum free memory and disk space for a node.
const MIN_MEMORY_BYTES: u64 = 256 * 1024 * 1024;
const MIN_DISK_BYTES: u64 = 64 * 1024 * 1024;
/// Largest accepted difference between a host's wall clock and this machine's. A larger offset makes the logs
/// of different hosts hard to compare.
const MAX_UTC_OFFSET_NS: u64 = 1_000_000_000;
/// Number of hexadecimal digits of a binary's digest that error messages show.
const SHOWN_DIGITS: usize = 12;

/// The result of probing a host.
#[derive(Debug, Clone)]
pub struct Checked {
    pub info: HostInfo,
    /// The host's wall clock minus ours.
    pub utc: Offset,
    /// The host's CLOCK_MONOTONIC_RAW minus ours.
    pub monotonic: Offset,
}

/// A problem with a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// Whether the problem would make a run fail. If not, it may still distort the measurements.
    pub fatal: bool,
    pub diagnosis: Problem,
}

/// What a run requires of every host.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Requirements {
    /// UDP ports that must be free.
    pub ports: Vec<u16>,
    pub tcp_ports: Vec<u16>,
    /// Path of the dataset, if one is needed.
    pub data: Option<PathBuf>,
    /// How the run divides the dataset among the nodes, if that is known.
    pub cut: Option<ShardPlan>,
    /// Whether the run trains with libtorch, so that the host's binary must include it.
    pub torch: bool,
}

/// Probes all `hosts` and returns the results in the same order.
pub async fn check_all(
    hosts: &[Host],
    reach: &Reach,
    wanted: &Requirements,
) -> Vec<Result<Checked, Problem>> {
    let mut tasks = Vec::new();
    for (host, place) in hosts.iter().zip(1..) {
        let needs = Needs {
            address: host.address,
            ports: wanted.ports.clone(),
            tcp_ports: wanted.tcp_ports.clone(),
            data: wanted.data.clone(),
            piece: wanted.cut.filter(|cut| place <= cut.nodes).map(|cut| ShardId { place, cut }),
        };
        tasks.push((host, tokio::spawn(doctor(host.clone(), reach.clone(), needs))));
    }

    let mut checked = Vec::new();
    for (host, task) in tasks {
        let lost = |_| Err(reach.diagnosis(host, None, "the check was aborted"));
        checked.push(task.await.unwrap_or_else(lost));
    }
    checked
}

/// Returns the problems of each host, including differences from the other hosts.
#[must_use]
pub fn findings(
    hosts: &[Host],
    checked: &[Result<Checked, Problem>],
    wanted: &Requirements,
) -> Vec<Vec<Finding>> {
    let of = |(host, checked): (&Host, &Result<Checked, Problem>)| match checked {
        Ok(checked) => judge(host, checked, wanted),
        Err(diagnosis) => vec![Finding { fatal: true, diagnosis: diagnosis.clone() }],
    };

    let mut all: Vec<Vec<Finding>> = hosts.iter().zip(checked).map(of).collect();
    let info: Vec<(&Host, Option<&HostInfo>)> = hosts
        .iter()
        .zip(checked)
        .map(|(host, checked)| (host, checked.as_ref().ok().map(|checked| &checked.info)))
        .collect();
    for (found, more) in all.iter_mut().zip(compare(&info)) {
        found.extend(more);
    }
    all
}

/// Finds hosts whose binary differs from that of the first host with the same architecture.
fn compare(hosts: &[(&Host, Option<&HostInfo>)]) -> Vec<Option<Finding>> {
    let differs = |(at, (_, info)): (usize, &(&Host, Option<&HostInfo>))| {
        let info = (*info)?;
        let alike = |(_, other): &&(&Host, Option<&HostInfo>)| {
            other.is_some_and(|other| other.machine.architecture == info.machine.architecture)
        };
        let (first, other) = hosts[..at].iter().find(alike)?;
        let other = (*other)?;
        let build = |info: &HostInfo| (info.program_bytes, info.program_digest);
        (build(other) != build(info)).then(|| {
            let ours = build_of(info);
            let theirs = build_of(other);
            let problem = format!("its binary differs from the one on {} ({ours}, not {theirs})", first.name);
            let remedy = "copy the same binary to all hosts of an architecture".into();
            Finding { fatal: true, diagnosis: Problem { problem, remedy } }
        })
    };
    hosts.iter().enumerate().map(differs).collect()
}

/// Describes a build by its size and digest.
fn build_of(info: &HostInfo) -> String {
    let digest = info.program_digest.map_or_else(|| "unknown".into(), |digest| digest.to_string());
    format!("{} B, BLAKE3 {}", info.program_bytes, digest.get(..SHOWN_DIGITS).unwrap_or(&digest))
}

async fn doctor(host: Host, reach: Reach, needs: Needs) -> Result<Checked, Problem> {
    let mut prober = Prober::start(&host, &reach)?;
    let Some(checked) = ask(&mut prober, needs).await else {
        return Err(prober.diagnosis(&host, &reach).await);
    };
    prober.end().await;
    Ok(checked)
}

/// Asks a host for its clocks and its host information. Returns `None` if it does not answer.
async fn ask(prober: &mut Prober, needs: Needs) -> Option<Checked> {
    let mut utc = Vec::new();
    let mut monotonic = Vec::new();
    for _ in 0..EXCHANGES {
        let asked = (clock::monotonic_ns(), clock::utc_ns());
        let answer = prober.ask(&Question::Clocks).await?;
        let answered = (clock::monotonic_ns(), clock::utc_ns());
        let Answer::Clocks { monotonic_ns, utc_ns } = answer else { return None };
        monotonic.push(ClockSample { asked_ns: asked.0, node_ns: monotonic_ns, answered_ns: answered.0 });
        utc.push(ClockSample { asked_ns: asked.1, node_ns: utc_ns, answered_ns: answered.1 });
    }
    let Answer::HostInfo(info) = prober.ask(&Question::HostInfo(needs)).await? else {
        return None;
    };
    Some(Checked { info: *info, utc: offset(&utc)?, monotonic: offset(&monotonic)? })
}

fn judge(host: &Host, checked: &Checked, wanted: &Requirements) -> Vec<Finding> {
    let finding = |fatal| move |(problem, remedy)| Finding { fatal, diagnosis: Problem { problem, remedy } };
    let fatal = fatal_problems(host, &checked.info, wanted).into_iter().map(finding(true));
    fatal.chain(warnings(host, checked).into_iter().map(finding(false))).collect()
}

/// Returns the problems that prevent a node from running on the host, with their remedies.
fn fatal_problems(host: &Host, info: &HostInfo, wanted: &Requirements) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let ours = (env!("CARGO_PKG_VERSION"), node::control::VERSION);
    if (info.version.as_str(), info.protocol) != ours {
        let theirs = format!("its program is version {} (protocol {})", info.version, info.protocol);
        found.push((theirs, format!("copy version {} (protocol {}) there", ours.0, ours.1)));
    }

    let interfaces = info.interfaces.join(", ");
    match (&info.interface, &host.interface) {
        (None, _) => found.push((
            format!("none of its interfaces ({interfaces}) has the address {}", host.address),
            "correct harness_address in the inventory, or write NAME=A.B.C.D in --hosts".into(),
        )),
        (Some(has), Some(wanted)) if has != wanted => found.push((
            format!("{} is the address of {has}, not of {wanted}; it has {interfaces}", host.address),
            "correct harness_interface or harness_address in the inventory".into(),
        )),
        _ => {}
    }

    for (protocol, letter, refused) in
        [("UDP", 'u', &info.refused_ports), ("TCP", 't', &info.refused_tcp_ports)]
    {
        for (port, reason) in refused {
            let problem = format!("{protocol} port {port} cannot be used ({reason})");
            found.push((problem, format!("find the process that uses it: ss -{letter}lpn sport = :{port}")));
        }
    }

    if let Some(refused) = &info.data_refused {
        found.push((refused.clone(), "copy the data to the host, or omit --data".into()));
    }
    if wanted.torch && !info.has_torch {
        let remedy = "build it with --features torch, or use --engine builtin";
        found.push(("its binary lacks the torch engine".into(), remedy.into()));
    }

    for (what, available, least) in [
        ("memory", info.board.memory_available_bytes, MIN_MEMORY_BYTES),
        ("space in /var/tmp", info.board.disk_available_bytes, MIN_DISK_BYTES),
    ] {
        if available < least {
            let problem = format!("only {} of {what} are free", show_bytes(available));
            found.push((problem, format!("free at least {}", show_bytes(least))));
        }
    }
    found
}

/// Returns the commands that make `interface` send and receive each packet by itself.
#[must_use]
pub fn offloads_remedy(interface: &str) -> String {
    format!(
        "sudo ethtool -K {interface} tso off gso off gro off; sudo ip link set {interface} gso_max_segs 1"
    )
}

/// Returns the problems that may distort measurements on the host, with their remedies.
fn warnings(host: &Host, checked: &Checked) -> Vec<(String, String)> {
    let Checked { info, utc, .. } = checked;
    let mut found = Vec::new();
    if let Some(missing) = &info.missing_capabilities {
        let problem = format!("it cannot capture packets: {missing} is missing");
        found.push((problem, format!("{CAPTURE_SETCAP} {}", host.program)));
    }
    if let Some(interface) = &info.interface
        && !info.offloads.is_empty()
    {
        let on = info.offloads.join(", ");
        let problem = format!("{on} of {interface} is on: captures will see merged packets");
        found.push((problem, offloads_remedy(interface)));
    }

    let away_ns = utc.offset_ns.unsigned_abs();
    if away_ns > MAX_UTC_OFFSET_NS + utc.uncertainty_ns {
        let side = if utc.offset_ns > 0 { "ahead" } else { "behind" };
        found.push((format!("its clock is {} {side}", show_ns(away_ns)), "synchronize it by NTP".into()));
    }

    if let Some(bits) = info.board.throttled_bits.filter(|bits| *bits != 0) {
        let when =
            if info.board.is_throttled() { "is throttled now" } else { "has been throttled since it booted" };
        found.push((format!("it {when} ({bits:#x})"), "improve its power supply or cooling".into()));
    }
    if info.board.lacks_throttling_flags() {
        let remedy = "install vcgencmd, and add the user to the group video";
        found.push(("it does not report throttling, so no trial on it is valid".into(), remedy.into()));
    }
    if let Some(governor) = info.board.governor.as_ref().filter(|governor| *governor != "performance") {
        let remedy = "set it to performance, so that results do not depend on load".into();
        found.push((format!("its governor is {governor}"), remedy));
    }
    found
}

#[cfg(test)]
mod tests {
    use node::board::Board;
    use replication::Digest;
    use schema::example;

    use super::*;

    fn checked() -> Checked {
        let board = Board {
            memory_available_bytes: MIN_MEMORY_BYTES,
            disk_available_bytes: MIN_DISK_BYTES,
            governor: Some("performance".into()),
            ..Board::default()
        };
        let info = HostInfo {
            version: env!("CARGO_PKG_VERSION").into(),
            protocol: node::control::VERSION,
            board,
            interface: Some("wlan0".into()),
            interfaces: vec!["lo".into(), "wlan0".into()],
            has_torch: true,
            ..HostInfo::default()
        };
        let exact = Offset { offset_ns: 0, uncertainty_ns: 1_000_000 };
        Checked { info, utc: exact, monotonic: exact }
    }

    fn problem(change: impl FnOnce(&mut Checked)) -> Vec<(bool, String)> {
        let text = "pi1 ansible_host=10.0.0.1 harness_interface=wlan0";
        let host = example::host(text);
        let mut checked = checked();
        change(&mut checked);
        let wanted = Requirements { torch: true, ..Requirements::default() };
        let findings = judge(&host, &checked, &wanted).into_iter();
        findings.map(|finding| (finding.fatal, finding.diagnosis.problem)).collect()
    }

    #[test]
    fn a_healthy_host_has_no_findings() {
        assert_eq!(problem(|_| {}), []);
    }

    #[test]
    fn fatal_findings_are_distinguished_from_warnings() {
        let one = |change: fn(&mut Checked)| {
            let findings = problem(change);
            assert_eq!(findings.len(), 1, "{findings:?}");
            findings.into_iter().next().unwrap()
        };
        let fatal = |text: &str| (true, text.to_owned());
        let warning = |text: &str| (false, text.to_owned());
        assert_eq!(
            one(|it| it.info.version = "0.0.9".into()),
            fatal(&format!("its program is version 0.0.9 (protocol {})", node::control::VERSION))
        );
        assert_eq!(
            one(|it| it.info.interface = None),
            fatal("none of its interfaces (lo, wlan0) has the address 10.0.0.1")
        );
        assert_eq!(
            one(|it| it.info.interface = Some("eth0".into())),
            fatal("10.0.0.1 is the address of eth0, not of wlan0; it has lo, wlan0")
        );
        assert_eq!(
            one(|it| it.info.refused_ports = vec![(5000, "in use".into())]),
            fatal("UDP port 5000 cannot be used (in use)")
        );
        assert_eq!(
            one(|it| it.info.board.disk_available_bytes = 5000),
            fatal("only 5.0 kB of space in /var/tmp are free")
        );
        assert_eq!(
            one(|it| it.info.missing_capabilities = Some("CAP_NET_RAW".into())),
            warning("it cannot capture packets: CAP_NET_RAW is missing")
        );
        assert_eq!(
            one(|it| it.info.board.governor = Some("ondemand".into())),
            warning("its governor is ondemand")
        );
        assert_eq!(one(|it| it.info.has_torch = false), fatal("its binary lacks the torch engine"));
        assert_eq!(
            one(|it| it.info.offloads = vec!["tso".into(), "gro".into()]),
            warning("tso, gro of wlan0 is on: captures will see merged packets")
        );
        assert_eq!(one(|it| it.info.board.throttled_bits = Some(1)), warning("it is throttled now (0x1)"));
        assert_eq!(
            one(|it| it.info.board.throttled_bits = Some(0x5_0000)),
            warning("it has been throttled since it booted (0x50000)")
        );
        assert_eq!(
            one(|it| it.info.board.model = Some("Raspberry Pi 5 Model B Rev 1.0".into())),
            warning("it does not report throttling, so no trial on it is valid")
        );
        let (fatal, text) = one(|it| it.utc.offset_ns = -3_600_000_000_000);
        assert!(!fatal && text.ends_with("behind"), "{text}");
    }

    #[test]
    fn hosts_of_one_architecture_have_the_same_build() {
        let hosts = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"].map(example::host);
        let info = |architecture: &str, program: u64| {
            let digest = Digest::of(&program.to_le_bytes());
            let mut info = HostInfo { program_bytes: 5, program_digest: Some(digest), ..HostInfo::default() };
            info.machine.architecture = architecture.into();
            info
        };
        let info = [info("aarch64", 5), info("armv7l", 4), info("aarch64", 5), info("aarch64", 6)];
        let pairs: Vec<_> = hosts.iter().zip(info.iter().map(Some)).collect();
        let found = compare(&pairs);
        let problem: Vec<_> =
            found.iter().flatten().map(|finding| finding.diagnosis.problem.as_str()).collect();
        let [problem] = problem[..] else { panic!("{problem:?}") };
        assert!(
            problem.starts_with("its binary differs from the one on 10.0.0.1 (5 B, BLAKE3 "),
            "{problem}"
        );
        assert!(found[3].is_some());
    }
}
