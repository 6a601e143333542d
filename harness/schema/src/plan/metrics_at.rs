//! The `--metrics` option and the metrics address of each node. No I/O.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use replication::NodeId;
use serde::{Deserialize, Serialize};

use super::{PlacementKind, Plan, TcpPort};
use crate::exit::Usage;
use crate::shell::program;

/// HTTP path of a node's status, as JSON.
pub const STATUS_PATH: &str = "/status";
/// HTTP path of the Prometheus metrics.
pub const PATH: &str = "/metrics";
/// Name of the option, for error messages.
pub const OPTION: &str = "--metrics";

/// Where nodes serve their metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricsAt {
    /// An address shared by all nodes, which then use consecutive ports from `port`. With `None`, each node
    /// listens at its own address on `port`.
    pub ip: Option<IpAddr>,
    /// The port; with a shared address, the port of the first node.
    pub port: u16,
}

impl FromStr for MetricsAt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let at = match text.parse::<SocketAddr>() {
            Ok(address) => Self { ip: Some(address.ip()), port: address.port() },
            Err(_) => {
                let port =
                    text.parse().map_err(|_| "use a port or IP:PORT, for example 9464 or 0.0.0.0:9464")?;
                Self { ip: None, port }
            }
        };
        if at.port == 0 {
            return Err("the port must not be 0; use for example 9464".into());
        }
        Ok(at)
    }
}

impl fmt::Display for MetricsAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(ip) => SocketAddr::new(ip, self.port).fmt(f),
            None => self.port.fmt(f),
        }
    }
}

impl MetricsAt {
    /// Returns the metrics address of `node`, or `None` if the node is unknown or its port would exceed
    /// 65535.
    #[must_use]
    pub fn of(&self, plan: &Plan, node: NodeId) -> Option<SocketAddr> {
        let place = plan.members.iter().position(|member| member.node == node)?;
        match self.ip {
            None => Some(SocketAddr::new(plan.members[place].ip.into(), self.port)),
            Some(ip) => Some(SocketAddr::new(ip, self.port.checked_add(u16::try_from(place).ok()?)?)),
        }
    }

    /// Returns the metrics addresses of all nodes of `plan`, including those that may join later.
    #[must_use]
    pub fn all(&self, plan: &Plan) -> BTreeMap<NodeId, SocketAddr> {
        plan.nodes().into_iter().filter_map(|node| Some((node, self.of(plan, node)?))).collect()
    }

    /// Returns the line that shows the user where the metrics are.
    #[must_use]
    pub fn announcement(&self, plan: &Plan) -> String {
        let initial_members = plan.initial_members();
        let first = initial_members.first().and_then(|node| self.of(plan, *node));
        let at = first.map_or_else(|| self.to_string(), |at| format!("http://{at}{}", PATH));
        // Suggest `harness watch` only for the harness's own nodes: it cannot show the metrics of an external
        // system such as etcd.
        let view = if plan.peer().is_none() {
            format!("; to view all nodes: {} watch", program())
        } else {
            String::new()
        };
        format!("metrics: {at} and on {} more nodes{view}", initial_members.len().saturating_sub(1))
    }

    /// Checks that every node of `plan` can get a metrics address.
    ///
    /// # Errors
    /// If the address cannot be shared, or a port is out of range or already used.
    pub fn validate(&self, plan: &Plan) -> Result<(), Usage> {
        let refuse = |problem: &str, remedy: &str| Err(Usage::option(OPTION, self, problem, remedy));
        if self.ip.is_some() && plan.placement != PlacementKind::Process {
            let remedy = "give only the port, so that each node uses its own address";
            return refuse("nodes on separate hosts or namespaces cannot share an address", remedy);
        }
        if self.all(plan).len() < plan.members.len() {
            let problem = format!("{} consecutive ports would exceed 65535", plan.members.len());
            return refuse(&problem, "use a lower port");
        }
        match plan.tcp_ports().into_iter().find(|taken| self.ip.is_none() && taken.port == self.port) {
            Some(TcpPort { purpose, option, .. }) => {
                refuse(&format!("already used for {purpose} ({option})"), "use another port")
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::plan;

    fn at(text: &str) -> MetricsAt {
        text.parse().unwrap()
    }

    #[test]
    fn a_bare_port_uses_node_addresses_and_a_shared_address_uses_consecutive_ports() {
        let plan = plan(3);
        let told =
            |text: &str| -> Vec<String> { at(text).all(&plan).values().map(SocketAddr::to_string).collect() };
        assert_eq!(told("9464"), ["127.9.9.11:9464", "127.9.9.12:9464", "127.9.9.13:9464"]);
        assert_eq!(told("0.0.0.0:9464"), ["0.0.0.0:9464", "0.0.0.0:9465", "0.0.0.0:9466"]);
        assert_eq!(at("9464").of(&plan, NodeId(4)), None);
        let expected =
            "metrics: http://127.9.9.11:9464/metrics and on 2 more nodes; to view all nodes: harness watch";
        assert_eq!(at("9464").announcement(&plan), expected);
        for text in ["9464", "127.0.0.1:9464", "[::1]:9464"] {
            assert_eq!(at(text).to_string(), text);
            assert_eq!(at(text).validate(&plan), Ok(()));
        }
    }

    #[test]
    fn invalid_metrics_addresses_are_rejected() {
        for text in ["", "0", "65536", "-1", "host:9464", "127.0.0.1", "127.0.0.1:0", ":9464"] {
            assert!(text.parse::<MetricsAt>().is_err(), "{text}");
        }
        let mut plan = plan(3);
        let refused = |text: &str, plan: &Plan| at(text).validate(plan).unwrap_err().to_string();
        let message = refused("127.0.0.1:65534", &plan);
        assert!(
            message.starts_with("--metrics 127.0.0.1:65534: 3 consecutive ports would exceed 65535"),
            "{message}"
        );
        plan.backend.common.fast_failover = true;
        assert!(refused("5000", &plan).contains("used for liveness connections (--replication-port)"));
        assert_eq!(at("8080").validate(&plan), Ok(()), "UDP ports do not conflict");
        plan.placement = PlacementKind::Netns;
        assert!(refused("10.0.0.1:9464", &plan).contains("share an address; give only the port"));
    }
}
