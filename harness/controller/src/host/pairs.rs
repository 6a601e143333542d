//! Checks that UDP passes between all pairs of hosts.
//!
//! A job cannot show that. It goes on without a worker that it cannot reach, and needs most paths only after a failover.

use std::collections::BTreeSet;
use std::net::SocketAddrV4;
use std::time::Duration;

use futures_util::future::join_all;
use schema::inventory::Host;

use crate::host::doctor::Finding;
use crate::host::greeting::Greeting;
use crate::host::probe::{Answer, Question};
use crate::host::prober::Prober;
use crate::host::reach::{Problem, Reach};

/// A path counts as closed if none of these greetings arrives.
const ATTEMPTS: usize = 25;
const INTERVAL: Duration = Duration::from_millis(200);

/// Returns for each of `hosts` what it does not receive on its `ports`.
pub async fn check(hosts: &[Host], reach: &Reach, ports: &[u16]) -> Vec<Vec<Finding>> {
    let mut probers: Vec<_> = hosts.iter().map(|host| Prober::start(host, reach)).collect();
    let mut heard = Vec::new();
    for _ in 0..ATTEMPTS {
        let asked = hosts.iter().zip(&mut probers);
        heard = join_all(asked.map(|(host, prober)| greet(prober, host, hosts, ports))).await;

        let mut answers = hosts.iter().zip(heard.iter().flatten());
        if heard.contains(&None)
            || answers.all(|(host, heard)| closed_paths(host, hosts, ports, heard).is_empty())
        {
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }

    // If a probe has ended early, the greetings that are missing say nothing about the network.
    let is_aborted = heard.contains(&None);
    let conclude = async |((host, prober), heard): ((&Host, Result<Prober, Problem>), Option<_>)| {
        let problems = match (prober, heard) {
            (Err(problem), _) => vec![problem],
            (Ok(prober), None) => vec![prober.diagnosis(host, reach).await],
            (Ok(prober), Some(heard)) => {
                prober.end().await;
                if is_aborted { Vec::new() } else { closed_paths(host, hosts, ports, &heard) }
            }
        };
        problems.into_iter().map(|diagnosis| Finding { fatal: true, diagnosis }).collect()
    };
    join_all(hosts.iter().zip(probers).zip(heard).map(conclude)).await
}

fn peers<'a>(host: &Host, hosts: &'a [Host]) -> impl Iterator<Item = &'a Host> {
    hosts.iter().filter(|peer| peer.address != host.address)
}

async fn greet(
    prober: &mut Result<Prober, Problem>,
    host: &Host,
    hosts: &[Host],
    ports: &[u16],
) -> Option<BTreeSet<SocketAddrV4>> {
    let peers = peers(host, hosts).map(|peer| peer.address).collect();
    let greeting = Greeting { address: host.address, ports: ports.to_vec(), peers };
    let Answer::Greeted { heard } = prober.as_mut().ok()?.ask(&Question::Greet(greeting)).await? else {
        return None;
    };
    Some(heard)
}

fn closed_paths(host: &Host, hosts: &[Host], ports: &[u16], heard: &BTreeSet<SocketAddrV4>) -> Vec<Problem> {
    let problem = |&port: &u16| {
        let unheard =
            peers(host, hosts).filter(|peer| !heard.contains(&SocketAddrV4::new(peer.address, port)));
        let names: Vec<&str> = unheard.map(|peer| peer.name.as_str()).collect();
        (!names.is_empty()).then(|| Problem {
            problem: format!("its UDP port {port} receives nothing from {}", names.join(", ")),
            remedy: "check the firewalls and routes, and that Wi-Fi does not isolate its clients".into(),
        })
    };
    ports.iter().filter_map(problem).collect()
}
