//! The subcommands that inspect and change the cluster: `status` and `member`.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use axum::http::Method;
use clap::{Args, Subcommand};
use tokio::time::{Instant, sleep, timeout};
use transport::identity::generate_key;

use super::{CLUSTER_FILE, Connection, EXIT_FAILED, EXIT_UNAVAILABLE, print_json, print_line};
use crate::BadInput;
use crate::client::{Client, RETRY_INTERVAL, RETRY_TIMEOUT};
use crate::cluster::{AddressList, Health, Host, KeyFile, Role, Status};
use crate::http::NewMember;
use crate::view::{self, Table};

/// How long `status` waits for a daemon that accepts the connection but hangs.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Wait up to this long for the cluster to be healthy, with no host still joining or catching up.
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u32,
    #[command(flatten)]
    connection: Connection,
}

impl StatusArgs {
    pub(super) async fn run(self) -> anyhow::Result<u8> {
        let client = self.connection.client();
        let deadline = Instant::now() + Duration::from_secs(self.wait.into());
        let status = loop {
            let asked = timeout(STATUS_TIMEOUT, client.get::<Status>("/v1/status")).await;
            let status = asked.unwrap_or_else(|late| Err(client.broke_off(late).into()));
            if status.as_ref().is_ok_and(Status::is_settled) || Instant::now() >= deadline {
                break status?;
            }
            sleep(RETRY_INTERVAL).await;
        };

        if self.json {
            print_json(&status)?;
        } else {
            let mut hosts = view::hosts(&status);
            hosts.notes.extend(status.unreplicated.iter().map(view::unreplicated_note));
            hosts.notes.extend(status.remedy().map(String::from));
            hosts.notes.push(status.verdict.clone());
            print_line(hosts);
        }

        Ok(match status.health {
            Health::Healthy if self.wait == 0 || status.is_settled() => 0,
            Health::Healthy | Health::Degraded => EXIT_FAILED,
            Health::Unavailable => EXIT_UNAVAILABLE,
        })
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum MemberCommand {
    /// List the hosts, and whether they vote.
    List(Connection),
    /// Add a host, and write its key to the current folder. It becomes a voter once it is running and has caught up.
    Add {
        /// The host's name or IP address, optionally with a port. For several, see `member address`.
        address: AddressList,
        #[command(flatten)]
        connection: Connection,
    },
    /// Replace the addresses at which hosts and trainers dial a host.
    ///
    /// A host that only gets a new IP address reports that itself.
    Address {
        /// The host's node id, as shown by `member list`.
        node: u64,
        /// Its addresses, separated by commas, such as 10.0.0.1,example.org:7000,tcp://example.org:443.
        ///
        /// The host binds the ports of the first. Trainers whose UDP gets no answer dial those with tcp://, and the host
        /// listens on their ports.
        address: AddressList,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove a host and revoke its key, even if it is down, unless that would leave no quorum.
    Remove {
        /// The host's node id, as shown by `member list`.
        node: u64,
        #[command(flatten)]
        connection: Connection,
    },
    /// Add a new host, and remove an old host once the new one is a voter.
    Replace {
        /// The node id of the old host.
        node: u64,
        /// The new host's name or IP address, optionally with a port. You can reuse the old host's address if
        /// the old host is down.
        address: AddressList,
        #[command(flatten)]
        connection: Connection,
    },
}

impl MemberCommand {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::List(connection) => list(connection.client()).await,
            Self::Add { address, connection } => add(connection.client(), address, None).await,
            Self::Replace { node, address, connection } => {
                add(connection.client(), address, Some(node)).await
            }
            Self::Address { node, address, connection } => {
                set_address(connection.client(), node, address).await
            }
            Self::Remove { node, connection } => remove(connection.client(), node).await,
        }
    }
}

async fn set_address(client: Client, node: u64, address: AddressList) -> anyhow::Result<()> {
    let path = format!("/v1/members/{node}/address");
    let body = serde_json::json!({ "address": address });
    client.retrying(RETRY_TIMEOUT).call::<Vec<Host>>(Method::PUT, &path, &body).await?;
    print_line(format_args!("node {node} is now listed at {address}"));
    Ok(())
}

async fn remove(client: Client, node: u64) -> anyhow::Result<()> {
    let path = format!("/v1/members/{node}");
    client.retrying(RETRY_TIMEOUT).call::<Vec<Host>>(Method::DELETE, &path, &()).await?;
    print_line(format_args!("removed node {node}, and revoked its key"));

    name_uninformed_hosts(&client, Some(node)).await;
    Ok(())
}

/// Names the hosts that cannot hear of a revoked key, except for its owner if that is the host `removed`.
pub(super) async fn name_uninformed_hosts(client: &Client, removed: Option<u64>) {
    // A host that has removed itself cannot tell.
    let status =
        client.get::<Status>("/v1/status").await.ok().filter(|status| Some(status.node.0) != removed);
    let hosts = status.iter().flat_map(|status| &status.hosts);

    for host in
        hosts.filter(|host| !host.reachable && host.role != Role::Joining && Some(host.node.0) != removed)
    {
        print_line(format_args!(
            "Node {} is unreachable, and accepts the old key until it hears of this.\n\
             If that key has leaked, copy the new cluster file there before it starts.",
            host.node
        ));
    }
}

async fn list(client: Client) -> anyhow::Result<()> {
    let hosts: Vec<Host> = client.get("/v1/members").await?;
    let status: Status = client.get("/v1/status").await?;

    let row = |Host { node, address, seen_at, replaces, .. }| {
        let state = match status.hosts.iter().find(|host| host.node == node).map(|host| host.role) {
            Some(Role::Leader | Role::Follower) => "voter",
            Some(Role::Joining) => "joining",
            Some(Role::Demoted) => "demoted",
            None => "removed",
        };
        let replaces = replaces.map(|old| format!(", replaces node {old}")).unwrap_or_default();
        let seen_at = seen_at.map(|ip| format!(", seen at {ip}")).unwrap_or_default();
        [node.to_string(), address.to_string(), format!("{state}{replaces}{seen_at}")]
    };
    print_line(Table::new(["NODE", "ADDRESS", "STATE"], hosts.into_iter().map(row)));
    Ok(())
}

async fn add(client: Client, address: AddressList, replaces: Option<u64>) -> anyhow::Result<()> {
    // The key file is named after the new id, so it can only be written afterwards.
    tempfile::tempfile_in(".").map_err(|error| {
        BadInput(format!("cannot write the new host's key here ({error}); change to a writable folder"))
    })?;

    let private_key = generate_key()?;
    let new = NewMember { address, public_key: private_key.public_key(), replaces };
    let hosts: Vec<Host> = client.retrying(RETRY_TIMEOUT).call(Method::POST, "/v1/members", &new).await?;
    let added = hosts.iter().find(|host| host.public_key == new.public_key);
    let Host { node, address, .. } = added.context("the new host has been removed again")?;

    let path = KeyFile::path(Path::new(CLUSTER_FILE), *node);
    let shown = path.display();
    KeyFile { private_key }.write(&path).with_context(|| {
        format!("cannot write {shown}; run `checkpoint-store member remove {node}`, and try again in another folder")
    })?;

    print_line(format_args!("added node {node} ({address})"));
    print_line(format_args!("Move {shown} to it, copy this host's cluster file next to that, and start it."));
    if let Some(old) = replaces {
        print_line(format_args!(
            "If it is the machine of node {old}, stop it and move its store folder away first."
        ));
        print_line(format_args!("Node {old} is removed once node {node} has caught up."));
        name_uninformed_hosts(&client, Some(old)).await;
    }
    Ok(())
}
