//! Turns addresses into the targets that hosts and trainers dial, and explains why none of them was reached.

use transport::identity::Plane;
use transport::quic::{ConnectFailure, Proxy, Target, Via};

use super::{AddressList, Ports, ProxySettings};
use crate::BadInput;

pub(crate) fn udp_targets(
    addresses: &AddressList,
    default: Ports,
    plane: Plane,
) -> impl Iterator<Item = Target> {
    addresses.udp().iter().map(move |address| Target {
        host: address.host().into(),
        port: address.ports(default).on(plane),
        via: Via::Udp,
    })
}

/// Returns the targets of a trainer whose UDP gets no answer, or an error for each that needs an invalid proxy.
pub(crate) fn tcp_targets(
    addresses: &AddressList,
    default: Ports,
    proxies: &ProxySettings,
) -> impl Iterator<Item = Result<Target, BadInput>> {
    let target = |(host, port): (&str, u16)| {
        Ok(Target { host: host.into(), port, via: Via::Tcp(proxies.proxy_for(host)?) })
    };
    addresses.tcp(default).into_iter().map(target)
}

/// Returns `targets` in their order, without repetitions.
pub(crate) fn distinct(targets: impl IntoIterator<Item = Target>) -> Vec<Target> {
    let mut distinct = Vec::new();
    for target in targets {
        if !distinct.contains(&target) {
            distinct.push(target);
        }
    }
    distinct
}

/// The kind of machine that dials. The remedies for keys differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialler {
    Host,
    Trainer,
}

impl Dialler {
    /// Names each target of a host with the cause of its failure, and the remedy. `None` if there are no `failures`.
    pub(crate) fn explain(self, failures: &[(Target, ConnectFailure)]) -> Option<String> {
        let (target, cause) = failures.iter().max_by_key(|(_, cause)| cause)?;
        let remedy = self.remedy(target, cause);
        let causes: Vec<String> =
            failures.iter().map(|(target, cause)| format!("{target}: {cause}")).collect();
        Some(format!("{}; {remedy}", causes.join(", ")))
    }

    fn remedy(self, target: &Target, cause: &ConnectFailure) -> &'static str {
        use ConnectFailure as Cause;

        let has_sent_password = matches!(target.via, Via::Tcp(Some(Proxy { authorization: Some(_), .. })));
        match (cause, self) {
            (Cause::NoSuchName | Cause::Protocol, _) => "check its address",
            (Cause::OtherIpVersion, Self::Host) => {
                "give it an address of this host's IP version, or start this host with --bind ::"
            }
            (Cause::OtherIpVersion, Self::Trainer) => "give it an address of this machine's IP version",
            (Cause::NoAnswer | Cause::PortClosed, _) => "check that it is running and that the port is open",
            (Cause::NoProxy(_), _) => "set https_proxy to an HTTP proxy, as http://HOST:PORT",
            (Cause::ProxyStatus(401 | 407), _) if has_sent_password => {
                "the proxy has refused the user or the password, so check them and that it accepts Basic authentication"
            }
            (Cause::ProxyStatus(401 | 407), _) => "set https_proxy to http://USER:PASSWORD@HOST:PORT",
            (Cause::ProxyStatus(_), _) => {
                "check that it is running, and that the proxy allows the port (often only 443)"
            }
            (Cause::Version { .. }, _) => "install the same version on all machines",
            (Cause::AlreadyRunning(_), Self::Host) => "run only one of the two",
            (Cause::AlreadyRunning(_), Self::Trainer) => {
                "another machine uses this credential file, so get one for each with `checkpoint-store trainer add`"
            }
            (Cause::WrongKey, Self::Host) => "check its address, and start it with its own key file",
            (Cause::WrongKey, Self::Trainer) => {
                "restart this trainer with --cluster and a copy of the current cluster.toml"
            }
            (Cause::Revoked { .. }, Self::Host) => "add this machine as a new host",
            (_, Self::Host) => "give both hosts the current cluster file",
            (_, Self::Trainer) => "this trainer was removed or renewed, so ask for a new file",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_names_each_target_and_its_proxy_but_no_password() {
        let proxies = ProxySettings::read(|name| match name {
            "https_proxy" => Some("http://me:secret@proxy:3128".into()),
            "no_proxy" => Some("10.0.0.0/8".into()),
            _ => None,
        });
        let addresses = "10.0.0.1,fd00::1".parse().unwrap();
        let causes = [ConnectFailure::PortClosed, ConnectFailure::ProxyStatus(407)];
        let failures =
            Vec::from_iter(tcp_targets(&addresses, Ports::default(), &proxies).flatten().zip(causes));

        assert_eq!(
            Dialler::Trainer.explain(&failures).unwrap(),
            "TCP 10.0.0.1:8080: refused, TCP [fd00::1]:8080 through proxy:3128: refused by the proxy with status 407; \
             the proxy has refused the user or the password, so check them and that it accepts Basic authentication"
        );
    }
}
