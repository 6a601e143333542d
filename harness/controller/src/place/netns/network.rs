//! The virtual network of a run. Each node has its own network namespace, which a veth pair connects to a
//! bridge in a further namespace.
//!
//! ```text
//!   node 1: eth0 10.x.y.11 --- node1 |                          |
//!   node 2: eth0 10.x.y.12 --- node2 | switch (a bridge), air0  |
//! ```
//!
//! This module builds the iproute2 commands for that network (`Step`s) and runs them. A link's rate is
//! enforced by a token bucket at each end. To model a shared wireless medium, the bridge ports redirect the
//! outgoing traffic of all nodes through one token bucket on a virtual (IFB) device.
//!
//! Nodes get static ARP (neighbour) entries for each other. Learned entries would not work, because the
//! kernel keeps those of all namespaces in one table of 1,024 entries, which 33 nodes overflow. To cut a
//! link, the entry is given a wrong MAC address.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, bail};
use node::namespace::{Namespace, enter};
use node::offload;
use replication::NodeId;
use schema::link::Link;
use schema::plan::Member;

/// Name of the interface inside a node's namespace.
pub const NODE_INTERFACE: &str = "eth0";
/// The last byte of the IP address that the clients and the load balancer use in the nodes' /24 network.
pub const CLIENTS_HOST: u8 = 254;
/// Name of the bridge in its namespace.
const BRIDGE: &str = "switch";
/// Name of the virtual device that models a shared wireless medium. The traffic of all nodes passes its rate
/// limit.
const AIR: &str = "air0";
/// Largest packet, in bytes, IP header included.
const MTU: &str = "1500";

/// The network namespaces of a run. After this value is dropped, each namespace lives on until the processes
/// inside it exit.
#[derive(Debug)]
pub struct Network {
    /// Held only to keep the bridge alive.
    _switch: Namespace,
    nodes: BTreeMap<NodeId, Namespace>,
    /// All members of the network, including the clients.
    members: Vec<Member>,
    /// The namespace in which the clients run, if the workload has clients.
    clients: Option<Namespace>,
}

/// A command line of iproute2.
type Step = Vec<String>;

impl Network {
    /// Creates the network of `members`, whose addresses are in one /24 subnet. If `clients` is set, adds a
    /// namespace for the workload's clients. Its address ends in [`CLIENTS_HOST`], and its link has no rate
    /// limit, delay or loss. `seed` decides which members are the slow nodes of `link`.
    ///
    /// # Errors
    /// If the OS refuses or an iproute2 command fails. The error includes the command's output.
    pub fn build(members: &[Member], link: &Link, seed: u64, clients: bool) -> anyhow::Result<Self> {
        let new = || Namespace::new().context("cannot create a network namespace");
        let switch = new()?;
        execute(&switch, &switch_steps(link))?;

        let outside = members.first().filter(|_| clients).map(|member| {
            let [a, b, c, _] = member.ip.octets();
            Member { node: NodeId(0), ip: Ipv4Addr::new(a, b, c, CLIENTS_HOST) }
        });
        let all_nodes: Vec<Member> = members.iter().copied().chain(outside).collect();
        let join = |member: &Member, link: &Link| {
            let inside = new()?;
            let port = port(member.node);
            execute(&switch, &port_steps(&port, &inside.path(), link))?;
            execute(&inside, &node_steps(member, link))?;
            execute_batch(&inside, &neighbours(member, &all_nodes, &[]))?;
            for (namespace, interface) in [(&switch, port.as_str()), (&inside, NODE_INTERFACE)] {
                let off = namespace.run(|| offload::switch(interface, false));
                off.with_context(|| format!("cannot switch off the offloads of {interface}"))?;
            }
            anyhow::Ok(inside)
        };

        let mut nodes = BTreeMap::new();
        for (place, member) in members.iter().enumerate() {
            nodes.insert(member.node, join(member, &link.at(place, members.len(), seed))?);
        }
        let clients = outside.map(|member| join(&member, &Link::default())).transpose()?;
        Ok(Self { _switch: switch, nodes, members: all_nodes, clients })
    }

    /// Returns the clients' namespace, if there is one.
    #[must_use]
    pub fn clients(&self) -> Option<&Namespace> {
        self.clients.as_ref()
    }

    #[must_use]
    pub fn namespace(&self, node: NodeId) -> Option<&Namespace> {
        self.nodes.get(&node)
    }

    /// Drops all traffic from `node` to `others` from now on, and restores its other links.
    ///
    /// # Errors
    /// If there is no such node or `ip` fails.
    pub fn cut(&self, node: NodeId, others: &[NodeId]) -> anyhow::Result<()> {
        let member = self.members.iter().find(|member| member.node == node);
        let (member, inside) =
            member.zip(self.namespace(node)).with_context(|| format!("node {node} has no namespace"))?;
        execute_batch(inside, &neighbours(member, &self.members, others))
    }

    /// Lets every node send at the rate of `link`. The network must have been built with a rate, and without shared air.
    pub(crate) fn change_rate(&self, link: &Link) -> anyhow::Result<()> {
        let bucket = bucket(NODE_INTERFACE, link);
        self.nodes.values().try_for_each(|inside| execute(inside, bucket.as_slice()))
    }
}

/// Checks that `ip` and `tc` are installed.
///
/// # Errors
/// The name of the missing command.
pub fn check_tools() -> Result<(), &'static str> {
    let works = |program: &&str| {
        let mut command = tool(program);
        command.arg("-V").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.status().is_ok_and(|status| status.success())
    };
    match ["ip", "tc"].iter().find(|program| !works(program)) {
        Some(missing) => Err(missing),
        None => Ok(()),
    }
}

/// Checks that the kernel supports netem.
///
/// # Errors
/// The error from `tc`.
pub fn check_netem() -> anyhow::Result<()> {
    let namespace = Namespace::new().context("cannot create a network namespace")?;
    execute(&namespace, &[step("tc qdisc add dev lo root netem delay 1ms")])
}

fn port(node: NodeId) -> String {
    format!("node{node}")
}

fn step(line: &str) -> Step {
    line.split(' ').map(str::to_owned).collect()
}

fn switch_steps(link: &Link) -> Vec<Step> {
    let mut steps = vec![
        step(&format!("ip link add name {BRIDGE} mtu {MTU} type bridge mcast_snooping 0")),
        step(&format!("ip link set dev {BRIDGE} addrgenmode none")),
        step(&format!("ip link set dev {BRIDGE} up")),
    ];
    if link.shared_air
        && let Some(bucket) = bucket(AIR, link)
    {
        steps.push(step(&format!("ip link add name {AIR} mtu {MTU} type ifb")));
        steps.push(step(&format!("ip link set dev {AIR} addrgenmode none up")));
        steps.push(bucket);
    }
    steps
}

/// Returns the commands that create a bridge port and its peer interface in the namespace at `path`.
fn port_steps(port: &str, path: &str, link: &Link) -> Vec<Step> {
    let mut steps = vec![
        step(&format!(
            "ip link add name {port} mtu {MTU} type veth peer name {NODE_INTERFACE} mtu {MTU} netns {path}"
        )),
        step(&format!("ip link set dev {port} addrgenmode none gso_max_segs 1 master {BRIDGE}")),
        step(&format!("ip link set dev {port} up")),
    ];
    if link.shared_air && link.rate_bits_per_s().is_some() {
        steps.push(step(&format!("tc qdisc add dev {port} handle ffff: ingress")));
        steps.push(step(&format!(
            "tc filter add dev {port} parent ffff: protocol all u32 match u32 0 0 action mirred egress redirect dev {AIR}"
        )));
    } else {
        steps.extend(bucket(port, &link.downlink()));
    }
    steps
}

fn node_steps(member: &Member, link: &Link) -> Vec<Step> {
    let mut steps = vec![
        step("ip link set dev lo up"),
        step(&format!("ip link set dev {NODE_INTERFACE} addrgenmode none gso_max_segs 1")),
        step(&format!("ip link set dev {NODE_INTERFACE} address {}", hardware_address(member.ip))),
        step(&format!("ip address add {}/24 dev {NODE_INTERFACE}", member.ip)),
        step(&format!("ip link set dev {NODE_INTERFACE} up")),
    ];
    let bucket = if link.shared_air { None } else { bucket(NODE_INTERFACE, &link.uplink()) };
    if let Some(netem) = link.netem_arguments() {
        // An interface has only one root queueing discipline. So if there is a token bucket (the rate limit),
        // attach netem (delay and loss) as its child.
        let parent = if bucket.is_some() { "parent 1:1" } else { "root" };
        steps.extend(bucket);
        steps.push(step(&format!("tc qdisc add dev {NODE_INTERFACE} {parent} netem {netem}")));
    } else {
        steps.extend(bucket);
    }
    steps
}

/// Derives a locally administered MAC address from `ip`.
fn hardware_address(ip: Ipv4Addr) -> String {
    let [a, b, c, d] = ip.octets();
    format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Returns `ip -batch` input that gives `member` permanent ARP entries for the other `members`. To cut the
/// links to the nodes in `lost`, their entries get the MAC address of `member` itself. The bridge drops such
/// frames, because it never sends a frame back to the port that it came from.
fn neighbours(member: &Member, members: &[Member], lost: &[NodeId]) -> String {
    let others = members.iter().filter(|other| other.node != member.node);
    let line = |other: &Member| {
        let reached = if lost.contains(&other.node) { member } else { other };
        let ip = other.ip;
        let address = hardware_address(reached.ip);
        format!("neigh replace {ip} lladdr {address} nud permanent dev {NODE_INTERFACE}\n")
    };
    others.map(line).collect()
}

/// Returns the `tc` command that limits `device` to the link's rate with a token bucket. Returns `None` if
/// the link has no rate limit.
fn bucket(device: &str, link: &Link) -> Option<Step> {
    let rate = link.rate_bits_per_s()?;
    let burst = link.burst_bytes()?;
    let queue = link.queue_ms;
    let mut line = format!(
        "tc qdisc replace dev {device} root handle 1: tbf rate {rate}bit burst {burst}b latency {queue}ms"
    );
    if link.access_ms > 0.0 {
        line += &format!(" overhead {}", link.packet_overhead_bytes());
    }
    Some(step(&line))
}

fn execute(namespace: &Namespace, steps: &[Step]) -> anyhow::Result<()> {
    for words in steps {
        let line = words.join(" ");
        let (program, arguments) = words.split_first().context("an empty command")?;
        let mut command = inside(namespace, program)?;
        command.args(arguments).stdin(Stdio::null());
        let output = command.output().with_context(|| format!("cannot run `{line}`"))?;
        succeeded(&line, &output)?;
    }
    Ok(())
}

/// Runs `lines` in a single `ip` process.
fn execute_batch(namespace: &Namespace, lines: &str) -> anyhow::Result<()> {
    let line = "ip -batch -";
    let mut command = inside(namespace, "ip")?;
    command.args(["-batch", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot run `{line}`"))?;
    // Writing all input first cannot deadlock, because the output of `ip` fits into the pipe. If `ip` exits
    // early, report its stderr rather than the write error.
    let written = child.stdin.take().map(|mut stdin| stdin.write_all(lines.as_bytes()));
    succeeded(line, &child.wait_with_output().with_context(|| format!("cannot run `{line}`"))?)?;
    written.transpose().with_context(|| format!("cannot write to `{line}`"))?;
    Ok(())
}

/// Debian has `tc` only on root's `PATH`.
fn tool(program: &str) -> Command {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.env("PATH", path);
    command
}

fn inside(namespace: &Namespace, program: &str) -> anyhow::Result<Command> {
    let mut command = tool(program);
    let handle = namespace.handle()?;
    // SAFETY: between fork and exec only async-signal-safe calls are allowed; setns is a system call.
    unsafe {
        command.pre_exec(move || enter(&handle));
    }
    Ok(command)
}

fn succeeded(line: &str, output: &Output) -> anyhow::Result<()> {
    if !output.status.success() {
        let error_output = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
        bail!("`{line}` failed: {error_output}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use schema::link::parse;

    use super::*;

    fn lines(steps: &[Step]) -> Vec<String> {
        steps.iter().map(|words| words.join(" ")).collect()
    }

    #[test]
    fn a_rate_is_a_bucket_at_both_ends_of_a_link() {
        let link = parse("test", "rate_mbit_per_s = 100").unwrap();
        let bucket = "root handle 1: tbf rate 100000000bit burst 25000b latency 50ms";
        let member = Member { node: NodeId(3), ip: "10.1.2.13".parse().unwrap() };
        assert!(lines(&node_steps(&member, &link)).contains(&format!("tc qdisc replace dev eth0 {bucket}")));
        assert!(
            lines(&port_steps("node3", "/n", &link))
                .contains(&format!("tc qdisc replace dev node3 {bucket}"))
        );
        assert!(!lines(&switch_steps(&link)).iter().any(|line| line.contains("ifb")));
    }

    #[test]
    fn shared_air_is_one_bucket_that_every_port_is_redirected_to() {
        let link = parse("test", "rate_mbit_per_s = 20\nshared_air = true").unwrap();
        let buckets = |steps: &[Step]| lines(steps).iter().filter(|line| line.contains("tbf")).count();
        let member = Member { node: NodeId(3), ip: "10.1.2.13".parse().unwrap() };
        assert_eq!(buckets(&switch_steps(&link)), 1);
        assert_eq!(buckets(&port_steps("node3", "/n", &link)) + buckets(&node_steps(&member, &link)), 0);
        assert!(lines(&port_steps("node3", "/n", &link)).last().unwrap().ends_with("redirect dev air0"));
    }

    #[test]
    fn netem_is_attached_below_the_bucket_or_at_the_root() {
        let member = Member { node: NodeId(3), ip: "10.1.2.13".parse().unwrap() };
        let last = |text: &str| lines(&node_steps(&member, &parse("test", text).unwrap())).pop().unwrap();
        let with_rate = last("netem = true\ndelay_ms = 1\nrate_mbit_per_s = 100");
        assert_eq!(with_rate, "tc qdisc add dev eth0 parent 1:1 netem limit 16384 delay 1000us 0us");
        for alone in [
            "netem = true\ndelay_ms = 1",
            "netem = true\ndelay_ms = 1\nrate_mbit_per_s = 9\nshared_air = true",
        ] {
            assert_eq!(last(alone), "tc qdisc add dev eth0 root netem limit 16384 delay 1000us 0us");
        }
    }

    #[test]
    fn every_node_knows_the_others_by_their_own_addresses() {
        let members = schema::plan::Plan::members_in("10.1.2.0".parse().unwrap(), 3);
        let address = |member: &Member| hardware_address(member.ip);
        assert_eq!(address(&members[0]), "02:00:0a:01:02:0b");
        let sets = format!("ip link set dev eth0 address {}", address(&members[1]));
        assert!(lines(&node_steps(&members[1], &Link::default())).contains(&sets));
        assert_eq!(
            neighbours(&members[1], &members, &[]),
            "neigh replace 10.1.2.11 lladdr 02:00:0a:01:02:0b nud permanent dev eth0\n\
             neigh replace 10.1.2.13 lladdr 02:00:0a:01:02:0d nud permanent dev eth0\n"
        );
        assert_eq!(
            neighbours(&members[1], &members, &[NodeId(3)]),
            "neigh replace 10.1.2.11 lladdr 02:00:0a:01:02:0b nud permanent dev eth0\n\
             neigh replace 10.1.2.13 lladdr 02:00:0a:01:02:0c nud permanent dev eth0\n",
            "frames for node 3 are addressed to node 2, the sender"
        );
    }

    #[test]
    fn without_a_rate_there_is_no_bucket() {
        let link = Link::default();
        let steps = [switch_steps(&link), port_steps("node1", "/n", &link)].concat();
        assert!(!lines(&steps).iter().any(|line| line.starts_with("tc")), "{steps:?}");
    }
}
