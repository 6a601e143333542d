//! Tests that each machine has only its own key, and that removing a machine revokes it.

use checkpoint_store::cluster::TrainerFile;
use replication::NodeId;
use transport::Transport as _;
use transport::identity::{Identity, Plane};
use transport::quic::{ConnectFailure, QuicTransport};

use crate::hosts::{Hosts, wait_for};

const SERVE: &str = "checkpoint-store serve --listen $CHECKPOINT_STORE_URL";

fn wait_until_connected(transport: &QuicTransport) {
    wait_for("the connections", || (*transport.connected().borrow() == transport.peers()).then_some(()));
}

fn wait_until_refused(transport: &QuicTransport, expected: &ConnectFailure) {
    for host in transport.peers() {
        wait_for("a refusal", || transport.failure(host).filter(|failure| failure == expected));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_machine_can_act_as_another() {
    let mut hosts = Hosts::three("--trainers 1");
    hosts.start(1, "");
    assert!(!hosts.read(1, "cluster.toml").contains("private_key"));

    hosts.exits(2, &format!("{SERVE} --node 3"), 2, "node-3.key cannot be read");
    hosts.exits(2, &format!("cp node-2.key node-3.key && {SERVE} --node 3"), 2, "is not the key that");

    // Only the key counts, whichever id its owner claims.
    let trainer = TrainerFile::read(&hosts.dir(1).join("trainer-1.toml")).unwrap().identity();
    let pretender = Identity::new(NodeId(3), trainer.private_key, trainer.public_keys);
    let transport = hosts.dial(pretender, Plane::Replication, &[1]);
    wait_until_refused(&transport, &ConnectFailure::Refused("its key does not belong to a peer".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_host_is_disconnected_everywhere_and_cannot_return() {
    let mut hosts = Hosts::running("");
    hosts.lead(1);
    hosts.stop(3);
    let planes =
        [Plane::Learning, Plane::Replication].map(|plane| hosts.dial(hosts.identity(3), plane, &[1, 2]));
    planes.iter().for_each(|transport| wait_until_connected(transport));

    hosts.exits(2, "checkpoint-store member remove 3", 0, "revoked its key");
    hosts.logs(1, "node 2 asks to remove node 3");
    for transport in planes {
        wait_until_refused(&transport, &ConnectFailure::Revoked { generation: 0 });
    }

    hosts.exits(3, "checkpoint-store recover --accept-loss", 2, "has removed this host");
    hosts.ok(3, "sed -i 's/^version = .*/version = 99/' cluster.toml");
    hosts.exits(3, &format!("timeout 60 {SERVE}"), 0, "this host was removed");
    assert!(!hosts.ok(1, "checkpoint-store status --wait 60").contains("\n3"));
}

#[test]
fn a_host_removes_itself_whether_or_not_it_leads() {
    let mut hosts = Hosts::running("");
    hosts.lead(1);

    for host in [3, 1] {
        hosts.exits(host, &format!("checkpoint-store member remove {host}"), 0, "revoked its key");
        assert!(hosts.daemons.get_mut(&host).unwrap().wait().success());
        hosts.logs(2, &format!("{host}) was removed"));
    }
    hosts.ok(2, "checkpoint-store status --wait 60");
}

#[test]
fn a_host_that_lost_its_key_is_replaced_and_one_that_was_off_learns_of_it() {
    let mut hosts = Hosts::running("");
    hosts.ok(1, "echo weights > ../model && checkpoint-store put --job a ../model");
    hosts.stop(3);
    hosts.ok(3, "rm -r store node-3.key");

    let refusal = hosts.exits(3, &format!("{SERVE} --node 3"), 2, "If it is lost");
    hosts.ok(1, refusal.rsplit('`').nth(1).unwrap());
    hosts.provision(1, 3, 4);
    hosts.start(3, "");
    hosts.ok(3, "checkpoint-store status --wait 60 && checkpoint-store get --job a got && cmp got ../model");

    // Host 2 misses the arrival of its next leader, and the removal of host 1.
    hosts.stop(2);
    hosts.ok(1, &format!("checkpoint-store member add {}5", hosts.network));
    hosts.provision(1, 5, 5);
    hosts.start(5, "");
    hosts.logs(5, "5) has joined");
    hosts.exits(5, "checkpoint-store member remove 1", 0, "Node 2 is unreachable, and accepts the old key");
    hosts.lead(5);

    hosts.start(2, "");
    hosts.logs(2, "1) was removed");
    hosts.ok(2, "checkpoint-store status --wait 60");
}

#[tokio::test(flavor = "multi_thread")]
async fn renewing_or_removing_a_trainer_closes_its_connections() {
    let hosts = Hosts::running("--trainers 1");

    for (file, command) in [("trainer-1.toml", "renew 1 --out new.toml"), ("new.toml", "remove 1")] {
        let identity = TrainerFile::read(&hosts.dir(1).join(file)).unwrap().identity();
        let transport = hosts.dial(identity, Plane::Learning, &[1, 2, 3]);
        wait_until_connected(&transport);

        hosts.ok(1, &format!("checkpoint-store trainer {command}"));
        wait_until_refused(&transport, &ConnectFailure::UnknownToPeer);
    }
    hosts.exits(1, "checkpoint-store trainer renew 1 --out third.toml", 2, "there is no trainer 1");
    hosts.ok(1, "test ! -e third.toml");
}

#[test]
fn keys_that_others_could_use_draw_a_warning() {
    let mut hosts = Hosts::new();
    hosts.ok(1, "checkpoint-store cluster 192.0.2.1 192.0.2.2 --trainers 1");
    assert_eq!(hosts.ok(1, "stat -c %a * | uniq"), "600\n");
    hosts.ok(1, "chmod 644 node-1.key cluster.toml");

    // From a loopback address, no packet leaves this machine.
    hosts.start(1, &format!("--node 1 --bind {}1", hosts.network));
    hosts.logs(1, "chmod 600 node-1.key");
    hosts.logs(1, "chmod 600 cluster.toml");
    hosts.logs(1, "the keys of other machines (node-2.key and 1 more)");
}
