//! Tests a cluster as its operator sees it: status, log messages, host addresses and refused membership
//! changes.

use std::fs;
use std::io::Read as _;
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::time::{Duration, Instant};

use crate::hosts::{Hosts, wait_for};
use crate::status::in_browser;

#[test]
fn status_and_the_log_follow_a_host_that_fails_and_returns() {
    let mut hosts = Hosts::running("");
    hosts.lead(1);
    hosts.ok(2, "checkpoint-store put --job plates --round 41 cluster.toml");
    let table = hosts.exits(2, "checkpoint-store status", 0, "healthy: tolerates 1 more failure");
    assert!(table.lines().all(|line| line.len() <= 80) && table.contains(" 41 "), "{table}");
    assert_eq!(fs::metadata(hosts.dir(1).join("api.sock")).unwrap().permissions().mode() & 0o777, 0o600);

    hosts.daemons.remove(&3);
    hosts.logs(1, "redundancy lost, degraded: node 3 is not working; tolerates no failure");
    let status: serde_json::Value =
        serde_json::from_str(&hosts.exits(1, "checkpoint-store status --json", 1, "")).unwrap();
    assert_eq!(
        (&status["hosts"][2]["reachable"], &status["hosts"][1]["rounds"]["plates"]),
        (&false.into(), &41.into())
    );
    let metrics = hosts.http(1, "GET", "/metrics");
    assert!(
        metrics.contains("checkpoint_store_host_up{node=\"3\"} 0")
            && metrics.contains("_job_round{name=\"plates\"} 41"),
        "{metrics}"
    );
    hosts.exits(1, "checkpoint-store member remove 2", 1, "a quorum would need 2");

    hosts.start(3, "");
    hosts.logs(1, "redundancy restored, healthy");
    let log = hosts.read(1, "serve.log");
    assert_eq!(
        ["redundancy lost", "redundancy restored"].map(|line| log.matches(line).count()),
        [1, 1],
        "{log}"
    );

    hosts.stop(3);
    hosts.exits(3, "checkpoint-store recover --accept-loss", 2, "other hosts are running (nodes: 1, 2)");

    hosts.daemons.retain(|host, _| *host == 1);
    hosts.exits(1, "checkpoint-store status", 3, "unavailable: a write needs 2 working hosts");
    assert!(hosts.http(1, "GET", "/health").starts_with("HTTP/1.1 503"));
}

/// Starts five hosts that keep two copies. Host 1 leads.
fn five_hosts_with_two_replicas() -> Hosts {
    let mut hosts = Hosts::new();
    hosts.ok(1, &format!("checkpoint-store cluster {0}1 {0}2 {0}3 {0}4 {0}5", hosts.network));
    hosts.ok(1, "sed -i '/^\\[store]/a replicas = 2' cluster.toml");
    (2..=5).for_each(|host| hosts.provision(1, host, host));
    (1..=5).for_each(|host| hosts.start(host, &format!("--node {host}")));
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);
    hosts
}

#[test]
fn run_says_that_it_waits_for_a_holder() {
    let mut hosts = five_hosts_with_two_replicas();
    hosts.ok(2, "mkdir out && seq 200000 > out/model && checkpoint-store put --job a out");
    hosts.daemons.retain(|host, _| *host > 2);

    let mut run = hosts.spawn(3, "checkpoint-store run --job a --dir out -- test -s out/model", "run.log");
    let reason = "waiting, because no reachable host has round 1";
    wait_for(reason, || hosts.read(3, "run.log").contains(reason).then_some(()));
    hosts.start(2, "");
    assert!(run.wait().success());
}

#[test]
fn two_replicas_on_five_hosts_outlive_both_of_their_first_holders() {
    let mut hosts = five_hosts_with_two_replicas();
    hosts.ok(2, "seq 200000 > model && checkpoint-store put --job a model");
    hosts.exits(3, "checkpoint-store status", 0, "healthy: tolerates 1 more failure");

    hosts.ok(1, "checkpoint-store member remove 2");
    hosts.daemons.retain(|host, _| *host > 2);
    wait_for("a read", || hosts.succeeds(3, "checkpoint-store get --job a model").then_some(()));
    assert!(hosts.read(3, "model") == hosts.read(2, "model"));
}

#[test]
fn dead_hosts_lose_their_vote_and_get_it_back() {
    let mut hosts = Hosts::new();
    hosts.ok(1, &format!("checkpoint-store cluster {0}1 {0}2 {0}3 {0}4 {0}5", hosts.network));
    hosts.ok(1, "sed -i '/^\\[store]/a voter_grace_s = 2' cluster.toml");
    (2..=5).for_each(|host| hosts.provision(1, host, host));
    (1..=5).for_each(|host| hosts.start(host, &format!("--node {host}")));
    hosts.ok(1, "checkpoint-store status --wait 60");
    let shrink = |hosts: &mut Hosts| {
        hosts.lead(1);
        hosts.daemons.retain(|host, _| *host <= 3);
        wait_for("two demotions", || {
            (hosts.output(1, "checkpoint-store status --json").matches("\"demoted\"").count() == 2)
                .then_some(())
        });
        hosts.exits(1, "checkpoint-store status", 1, "tolerates 1 more failure");
        hosts.daemons.remove(&3);
    };

    shrink(&mut hosts);
    hosts.ok(2, "checkpoint-store put --job a --round 7 cluster.toml");
    (3..=5).for_each(|host| hosts.start(host, ""));
    hosts.exits(1, "checkpoint-store status --wait 60", 0, "healthy: tolerates 2 more failures");

    // The demoted hosts are a majority of all hosts with host 1, but do not stand in the way of a recovery.
    shrink(&mut hosts);
    hosts.daemons.clear();
    (4..=5).for_each(|host| hosts.start(host, ""));
    for host in 4..=5 {
        wait_for("the daemon", || hosts.succeeds(host, "checkpoint-store member list").then_some(()));
    }
    hosts.exits(1, "checkpoint-store recover --accept-loss", 0, "a cluster of its own");
}

#[test]
fn the_log_says_who_votes_whatever_a_host_remembers_or_its_options_say() {
    let mut hosts = Hosts::new();
    hosts.ok(1, &format!("checkpoint-store cluster {0}1 {0}2 {0}3 {0}4 {0}5", hosts.network));
    hosts.ok(1, "sed -i '/^\\[store]/a voter_grace_s = 2' cluster.toml");
    (2..=5).for_each(|host| hosts.provision(1, host, host));
    (1..=5).for_each(|host| hosts.start(host, &format!("--node {host}")));
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);
    hosts.ok(1, "checkpoint-store put --job a cluster.toml");
    hosts.ok(5, "checkpoint-store status --wait 60");
    let await_two_demoted = |hosts: &Hosts, host| {
        wait_for("two demoted hosts", || {
            (hosts.output(host, "checkpoint-store member list").matches("demoted").count() == 2).then_some(())
        });
    };

    hosts.daemons.retain(|host, _| *host <= 3);
    await_two_demoted(&hosts, 1);
    hosts.exits(5, "checkpoint-store recover --accept-loss", 2, "leads a running cluster");

    // Host 1 restarts alone and without the option. Host 5 still remembers five voters.
    hosts.daemons.clear();
    (1..=5).for_each(|host| drop(hosts.ok(host, "sed -i '/^voter_grace_s/d' cluster.toml")));
    hosts.start(1, "");
    await_two_demoted(&hosts, 1);
    hosts.exits(5, "checkpoint-store recover --accept-loss", 2, "node 1 is running with a newer log");
    hosts.start(5, "");
    await_two_demoted(&hosts, 5);

    (2..=4).for_each(|host| hosts.start(host, ""));
    hosts.exits(1, "checkpoint-store status --wait 60", 0, "healthy: tolerates 2 more failures");
}

#[test]
fn no_host_recovers_a_cluster_whose_members_were_all_replaced_while_it_was_off() {
    let mut hosts = Hosts::running("");
    hosts.stop(3);
    for host in [4, 5] {
        hosts.ok(1, &format!("checkpoint-store member add {}{host}", hosts.network));
        hosts.provision(1, host, host);
        hosts.start(host, &format!("--node {host}"));
        hosts.logs(host, &format!("{}{host}) has joined", hosts.network));
    }
    hosts.lead(4);
    hosts.ok(4, "checkpoint-store member remove 1 && checkpoint-store member remove 2");
    hosts.daemons.retain(|host, _| *host > 3);

    hosts.exits(3, "checkpoint-store recover --accept-loss", 2, "may have joined while this host was off");
    hosts.ok(3, "cp ../host4/cluster.toml .");
    hosts.exits(3, "checkpoint-store recover --accept-loss", 2, "leads a running cluster");
}

#[test]
fn a_stopped_leader_transfers_leadership() {
    // The election timeout is set to ten minutes, so a new leader can only come from a leadership transfer.
    let mut hosts = Hosts::three("");
    for host in 1..=3 {
        hosts.ok(host, "sed -i '/^\\[store]/a election_timeout_ms = [600000, 700000]' cluster.toml");
        hosts.start(host, &format!("--node {host}"));
    }
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);
    hosts.stop(1);
    hosts.ok(2, "checkpoint-store put --job a cluster.toml");
}

#[test]
fn a_leader_is_removed_although_its_first_choice_of_successor_is_dead() {
    let mut hosts = Hosts::new();
    hosts.ok(1, &format!("checkpoint-store cluster {0}1 {0}2 {0}3 {0}4", hosts.network));
    (2..=4).for_each(|host| hosts.provision(1, host, host));
    (1..=4).for_each(|host| hosts.start(host, &format!("--node {host}")));
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);
    hosts.ok(4, "checkpoint-store put --job a cluster.toml");
    hosts.daemons.remove(&4);
    hosts.ok(2, "checkpoint-store member remove 1");
}

#[test]
#[ignore = "needs user namespaces"]
fn a_leader_with_a_full_disk_is_reported_and_replaced() {
    let mut hosts = Hosts::three("");
    let small = hosts.start_on_small_disk(1, "--node 1");
    (2..=3).for_each(|host| hosts.start(host, &format!("--node {host}")));
    hosts.ok(1, "checkpoint-store status --wait 60");
    hosts.lead(1);
    hosts.ok(1, &format!("head -c 17000000 /dev/zero > /proc/{}/cwd/store/other", small.id()));
    wait_for("another leader", || {
        hosts.http(1, "GET", "/v1/leader").contains("\"here\":false").then_some(())
    });
    hosts.ok(2, "head -c 1000000 /dev/urandom > one && checkpoint-store put --job a one");
    hosts.exits(
        2,
        "checkpoint-store status",
        1,
        &format!("node 1 ({}1): the disk of store/node-1.redb is full", hosts.network),
    );
    assert!(hosts.http(1, "GET", "/health").starts_with("HTTP/1.1 503"));
}

#[test]
fn a_wrong_key_is_reported_once_and_no_host_is_ready() {
    let mut hosts = Hosts::three("");
    hosts.ok(2, &format!("rm * && checkpoint-store cluster {0}1 {0}2 {0}3", hosts.network));
    (1..=3).for_each(|host| hosts.start(host, &format!("--node {host}")));
    let reason = "2:8080: wrong key";
    hosts.logs(1, reason);
    hosts.exits(1, "checkpoint-store status --wait 3", 3, reason);
    let log = hosts.read(1, "serve.log");
    assert!(log.matches(reason).count() == 1 && log.lines().count() < 10, "{log}");
    assert!((1..=3).all(|host| !hosts.read(host, "serve.log").contains("ready")));
}

#[test]
fn two_wiped_hosts_name_the_recovery_command_and_wait_for_it() {
    let mut hosts = Hosts::three("");
    let reads = |hosts: &Hosts, host, status: &str, text: &str| {
        wait_for(text, || {
            hosts.succeeds(host, "checkpoint-store member list").then_some(())?;
            let response = hosts.http(host, "GET", "/v1/jobs/plates/checkpoints/latest");
            (response.starts_with(&format!("HTTP/1.1 {status}")) && response.contains(text)).then_some(())
        });
    };
    let put = |hosts: &Hosts, host, round: u64| {
        hosts.ok(
            host,
            &format!("echo round {round} > model && checkpoint-store put --job plates --round {round} model"),
        );
    };
    hosts.start(1, "--node 1");
    reads(&hosts, 1, "503", "the store is empty; waiting for nodes 2, 3");
    (2..=3).for_each(|host| hosts.start(host, &format!("--node {host}")));
    hosts.logs(1, "ready for jobs");
    (1..=10).for_each(|round| put(&hosts, 1, round));
    reads(&hosts, 3, "200", "round 10");

    hosts.daemons.remove(&1);
    put(&hosts, 3, 11);
    hosts.daemons.remove(&2);
    for host in 1..=2 {
        hosts.ok(host, "rm -r store");
        hosts.start(host, &format!("--node {host}"));
    }
    reads(&hosts, 1, "503", "run `checkpoint-store recover` on node 3");
    // A host that waits can be stopped cleanly.
    hosts.stop(1);
    hosts.start(1, "--node 1");

    hosts.daemons.remove(&3);
    hosts.exits(3, "checkpoint-store recover", 0, "Repeat this with --accept-loss to refill");
    reads(&hosts, 1, "503", "the store is empty; waiting for node 3");
    hosts.exits(3, "timeout 60 checkpoint-store recover --accept-loss", 0, "The cluster is recovered");
    hosts.start(3, "");
    (1..=2).for_each(|host| reads(&hosts, host, "200", "round 11"));
    hosts.ok(3, "checkpoint-store status --wait 60");
    hosts.daemons.remove(&3);
    put(&hosts, 1, 12);
    hosts.exits(3, "checkpoint-store recover --accept-loss", 2, "leads a running cluster");
}

#[test]
fn a_running_daemon_recovers_on_request_and_stays_live_meanwhile() {
    let mut hosts = Hosts::running("");
    let answers =
        |hosts: &Hosts, path, status| hosts.http(1, "GET", path).starts_with(&format!("HTTP/1.1 {status}"));
    hosts.lead(1);
    hosts.ok(1, "echo weights > ../model && checkpoint-store put --job a ../model");
    for host in [1, 2] {
        hosts.exits(host, "checkpoint-store recover --accept-loss", 2, "other hosts are running");
    }
    hosts.exits(1, "checkpoint-store recover --cluster ../host2/cluster.toml", 2, "correct --url");
    wait_for("a ready host", || answers(&hosts, "/readyz", 200).then_some(()));

    hosts.daemons.retain(|host, _| *host == 1);
    wait_for("an unready host", || answers(&hosts, "/readyz", 503).then_some(()));
    assert!(answers(&hosts, "/livez", 200));
    for host in [2, 3] {
        hosts.ok(host, "rm -r store");
        hosts.start(host, "");
        hosts.logs(host, "run `checkpoint-store recover` on node 1");
    }
    assert!(answers(&hosts, "/readyz", 503), "empty hosts are no quorum");
    hosts.exits(
        1,
        "mkdir pod && cd pod && ln -s ../store . && checkpoint-store recover | tr -s ' '",
        0,
        "\na 1 ",
    );
    hosts.exits(1, "checkpoint-store status", 3, "");
    hosts.exits(1, "timeout 60 checkpoint-store recover --accept-loss", 0, "The cluster is recovered");
    hosts.ok(2, "checkpoint-store status --wait 60");

    hosts.daemons.retain(|host, _| *host == 2);
    hosts.exits(2, "timeout 60 checkpoint-store recover --accept-loss", 0, "a cluster of its own");
    hosts.ok(2, "checkpoint-store get --job a got && cmp got ../model");
}

#[test]
fn a_job_without_a_replicated_round_continues_after_a_recovery() {
    let mut hosts = Hosts::running("");
    let script = "test -e ckpt/model && exit
        touch started; until test -e alone; do sleep 0.1; done
        echo weights > ckpt/model; checkpoint-store put ckpt; touch saved; exec sleep 600";
    std::fs::write(hosts.dir(1).join("train.sh"), script).unwrap();
    let mut run = hosts.spawn(1, "checkpoint-store run --job a --dir ckpt -- sh train.sh", "run.log");
    wait_for("the start", || hosts.dir(1).join("started").exists().then_some(()));

    hosts.daemons.retain(|host, _| *host == 1);
    hosts.ok(1, "touch alone");
    wait_for("a save", || hosts.dir(1).join("saved").exists().then_some(()));
    hosts.ok(1, "touch ckpt/unsaved && timeout 60 checkpoint-store recover --accept-loss");

    assert!(run.wait().success(), "{}", hosts.read(1, "run.log"));
    hosts.ok(1, "checkpoint-store get --job a got && grep weights got/model");
}

#[test]
fn a_request_to_recover_fails_when_its_daemon_exits() {
    let mut hosts = Hosts::running("");
    hosts.daemons.retain(|host, _| *host == 1);
    hosts.ok(1, "rm store/node-1.roster && mkdir store/node-1.roster");

    hosts.exits(1, "timeout 60 checkpoint-store recover --accept-loss", 1, "the daemon has exited");
    hosts.logs(1, "cannot write");
}

#[test]
fn only_one_of_two_survivors_recovers_if_both_are_told_at_once() {
    let mut hosts = five_hosts_with_two_replicas();
    hosts.daemons.retain(|host, _| *host > 3);
    for host in [4, 5] {
        (1..=3).for_each(|dead| hosts.logs(host, &format!("UDP {}{dead}:8080: refused", hosts.network)));
    }

    let requests = [4, 5].map(|host| hosts.spawn(host, "checkpoint-store recover --accept-loss", "run.log"));
    let [first, second] = requests.map(|mut request| request.wait().success());
    assert_ne!(first, second);
    hosts.logs(if first { 5 } else { 4 }, "this host is fenced");
}

#[test]
fn a_host_reinstalled_with_its_first_cluster_file_is_told_to_get_the_current_one() {
    let mut hosts = Hosts::new();
    hosts.ok(1, &format!("checkpoint-store cluster {}1 && cp cluster.toml first", hosts.network));
    hosts.start(1, "");
    for host in 2..=3 {
        hosts.ok(
            1,
            &format!(
                "checkpoint-store status --wait 60 && checkpoint-store member add {}{host}",
                hosts.network
            ),
        );
        hosts.provision(1, host, host);
        hosts.start(host, &format!("--node {host}"));
    }
    hosts.ok(1, "checkpoint-store status --wait 60 && checkpoint-store put --job a first");
    hosts.stop(1);
    hosts.ok(1, "rm -r store serve.log && sed '/^created_unix_s/d' first > cluster.toml");
    hosts.start(1, "");
    hosts.logs(1, "If it is not, restart with --bootstrap");
    hosts.exits(1, "checkpoint-store status", 3, "has not joined");
    hosts.logs(2, "it does not know this machine's key");

    // Its peers come too late to hold it back.
    hosts.daemons.clear();
    hosts.start(1, "--bootstrap");
    hosts.ok(1, "checkpoint-store status --wait 60 && checkpoint-store put --job b first");
    (2..=3).for_each(|host| hosts.start(host, ""));
    hosts.logs(1, "has formed a second cluster");
    assert_eq!(hosts.daemons.get_mut(&1).unwrap().wait().code(), Some(2));
    let refusal = hosts.exits(1, "timeout 60 checkpoint-store serve", 2, "cluster.toml is older than node 3");
    assert!(!refusal.contains("leader"), "{refusal}");
    hosts.ok(1, "checkpoint-store backup rescued --store store");

    hosts.ok(1, "cp ../host2/cluster.toml .");
    hosts.start(1, "");
    hosts.logs(1, "belongs to a different cluster than the stores of most hosts");
    assert_eq!(hosts.daemons.get_mut(&1).unwrap().wait().code(), Some(1));
    hosts.ok(1, "rm -r store");
    hosts.start(1, "--node 1");
    hosts.ok(1, "checkpoint-store status --wait 60 && checkpoint-store get --job a out && cmp out first");
}

#[test]
fn a_cloned_disk_is_named_and_does_not_displace_its_original() {
    let mut hosts = Hosts::running("");
    // Host 2 gets a copy of host 3's disk, and so starts as node 3.
    (2..=3).for_each(|host| hosts.stop(host));
    hosts.ok(2, "rm -r store serve.log ../host3/serve.log && cp -r ../host3/store ../host3/node-3.key .");
    hosts.start(3, "");
    hosts.logs(3, "ready for jobs");
    hosts.ok(3, "checkpoint-store put --job a cluster.toml");
    hosts.start(2, &format!("--bind {}2", hosts.network));
    assert_eq!(hosts.daemons.get_mut(&2).unwrap().wait().code(), Some(1));
    let log = hosts.read(2, "serve.log");
    assert!(
        log.contains(&format!(
            "already runs as node 3 at {}3, so this host's disk is a clone",
            hosts.network
        )),
        "{log}"
    );
    assert!((1..=3).all(|host| !hosts.read(host, "serve.log").contains("recover")));
    hosts.ok(3, "checkpoint-store put --job a --round 2 cluster.toml");
}

#[test]
fn leases_beyond_the_limit_are_refused_and_the_host_keeps_answering() {
    let mut hosts = Hosts::new();
    hosts.ok(1, &format!("checkpoint-store cluster {}1", hosts.network));
    hosts.start(1, "");
    hosts.logs(1, "ready for jobs");
    let claim = || {
        let mut socket = hosts.request(1, "POST", "/v1/jobs/a/lease");
        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        status.ends_with(b"200").then_some(socket)
    };
    let mut claims: Vec<_> = (0..600).filter_map(|_| claim()).collect();
    assert_eq!(claims.len(), 256);
    hosts.exits(1, "checkpoint-store run --job b --dir ckpt -- true", 1, "limit of 256 clients");
    hosts.ok(1, "checkpoint-store status && checkpoint-store put --job b cluster.toml");
    claims.pop();
    wait_for("a free place", claim);
}

/// A file system on a loop device, mounted as a host's store folder.
struct Volume<'a>(&'a Hosts, u8);

impl Drop for Volume<'_> {
    fn drop(&mut self) {
        // The loop device is detached once the host's daemon has exited.
        self.0.run(self.1, "fsfreeze --unfreeze store; umount --lazy store");
    }
}

#[test]
#[ignore = "needs root and a loop device"]
fn a_leader_with_a_frozen_file_system_gives_up_leadership_and_its_lease() {
    let hosts = Hosts::three("");
    hosts.ok(1, "truncate -s 64M image && mkfs.ext4 -q image && mkdir store && mount -o loop image store");
    let serve = |host| format!("checkpoint-store serve --listen $CHECKPOINT_STORE_URL --node {host}");
    let _daemons = [1, 2, 3].map(|host| hosts.spawn(host, &serve(host), "serve.log"));
    // Dropped before the daemons, because a process that waits for a frozen file system cannot be killed.
    let _volume = Volume(&hosts, 1);
    (1..=3).for_each(|host| hosts.logs(host, "healthy"));
    hosts.lead(1);
    let _run = hosts.spawn(1, "checkpoint-store run --job a --dir ckpt -- sleep 600", "run.log");
    wait_for("the lease", || hosts.read(1, "run.log").contains("starting").then_some(()));

    hosts.ok(1, "fsfreeze --freeze store");
    let trouble = "the disk of store/node-1.redb does not respond";
    hosts.logs(1, &format!("this host cannot store checkpoints: {trouble}"));
    assert!(hosts.http(1, "GET", "/health").starts_with("HTTP/1.1 503"));
    wait_for("the end of the lease", || hosts.read(1, "run.log").contains(trouble).then_some(()));
    hosts.ok(2, "checkpoint-store put --job b cluster.toml");
    hosts.exits(2, "checkpoint-store status", 1, &format!("node 1 ({}1): {trouble}", hosts.network));

    hosts.ok(1, "fsfreeze --unfreeze store");
    hosts.logs(1, "this host can store checkpoints again");
    hosts.ok(1, "checkpoint-store status --wait 60");
}

/// Such a host writes a test page only once a minute, so its test writes of zero bytes must find the fault.
#[test]
#[ignore = "needs root and a loop device"]
fn an_idle_follower_reports_a_frozen_file_system_within_15_seconds() {
    let hosts = Hosts::three("");
    hosts.ok(1, "truncate -s 64M image && mkfs.ext4 -q image && mkdir store && mount -o loop image store");
    let serve = |host| format!("checkpoint-store serve --listen $CHECKPOINT_STORE_URL --node {host}");
    let _daemons = [1, 2, 3].map(|host| hosts.spawn(host, &serve(host), "serve.log"));
    let _volume = Volume(&hosts, 1);
    (1..=3).for_each(|host| hosts.logs(host, "healthy"));
    hosts.lead(2);
    // A pending write of the store would find the fault too. Those are flushed within 5 s.
    let is_idle = || hosts.ok(1, "find store/node-1.redb -newermt '6 seconds ago'").is_empty();
    wait_for("an idle store", || is_idle().then_some(()));

    hosts.ok(1, "fsfreeze --freeze store");
    let frozen = Instant::now();
    hosts.logs(1, "the disk of store/node-1.redb does not respond");
    assert!(frozen.elapsed() < Duration::from_secs(15), "{:?}", frozen.elapsed());
}

/// Returns a UDP port P such that both P and P + 1 are free, as a host needs.
fn free_ports() -> u16 {
    wait_for("two free ports", || {
        let first = UdpSocket::bind("[::]:0").ok()?;
        let port = first.local_addr().ok()?.port();
        let next = port.checked_add(1)?;
        let is_free_for_tcp = |port| TcpListener::bind(("::", port)).is_ok();
        (UdpSocket::bind(("::", next)).is_ok() && is_free_for_tcp(port) && is_free_for_tcp(next))
            .then_some(port)
    })
}

#[test]
fn a_host_with_a_loopback_address_listens_on_no_other() {
    Hosts::new().exits(1, "checkpoint-store cluster localhost pi-2.invalid", 2, "cannot reach localhost");

    // The second host is never started. It is of the other IP version, which a wildcard socket would reach.
    for (own, other) in [("localhost", ""), ("a.localhost", ""), ("127.0.0.1", "[::1]")] {
        let mut hosts = Hosts::new();
        let port = free_ports();
        let other = if other.is_empty() { String::new() } else { format!("{other}:{}", free_ports()) };
        hosts.ok(1, &format!("checkpoint-store cluster {own}:{port} {other} --trainers 1"));
        hosts.ok(1, r"sed -i '/^\[store\]/d' cluster.toml && printf '[store]\nfast_failover = true\n' >> cluster.toml");
        hosts.start(1, "--node 1");
        hosts.logs(1, "fast failover");

        // A socket on all interfaces would take the port at every address.
        for port in [port, port + 1] {
            wait_for("a listener", || TcpStream::connect(("127.0.0.1", port)).ok());
            let elsewhere = format!("{}1:{port}", hosts.network);
            assert!(UdpSocket::bind(&elsewhere).is_ok() && TcpListener::bind(&elsewhere).is_ok(), "{own}");
        }
    }
}

#[test]
#[ignore = "needs IPv6"]
fn a_single_node_grows_by_a_named_host_and_an_ipv6_one() {
    UdpSocket::bind("[::1]:0").expect("this test needs an IPv6 loopback address");
    let mut hosts = Hosts::new();
    hosts.start(1, &format!("--advertise 127.0.0.1:{} --bind ::", free_ports()));
    hosts.logs(1, "healthy: tolerates no failure");
    hosts.ok(1, "checkpoint-store put --job a cluster.toml && cp cluster.toml ../first");
    for (host, name) in [(2, "localhost"), (3, "[::1]")] {
        hosts.ok(1, &format!("checkpoint-store member add {name}:{}", free_ports()));
        hosts.provision(1, host, host);
        hosts.start(host, &format!("--node {host} --bind ::"));
        hosts.ok(host, "checkpoint-store status --wait 60");
    }
    hosts.daemons.remove(&1);
    hosts.ok(
        3,
        "checkpoint-store put --job b cluster.toml && checkpoint-store get --job a out && cmp out ../first",
    );
}

#[test]
#[ignore = "needs chromium"]
fn the_page_shows_hosts_jobs_and_checkpoints_in_a_browser() {
    let mut hosts = Hosts::three("");
    let monitor = TcpListener::bind(format!("{}1:0", hosts.network)).unwrap().local_addr().unwrap();
    hosts.start(1, &format!("--node 1 --monitor {monitor} --bootstrap"));
    hosts.start(2, "--node 2");
    hosts.logs(1, "ready for jobs");
    hosts.ok(1, "checkpoint-store put --job plates --round 41 --metric 0.25 cluster.toml");
    for path in ["v1/jobs/plates/checkpoints/latest", "v1/jobs"] {
        assert!(matches!(
            ureq::get(format!("http://{monitor}/{path}")).config().proxy(None).build().call(),
            Err(ureq::Error::StatusCode(404))
        ));
    }
    let page = in_browser(&hosts, "", &format!("http://{monitor}/"));
    for shown in
        ["degraded: node 3 is not working", "<td>leader</td>", "<td>plates</td>", ">41</td>", ">0.25</td>"]
    {
        assert!(page.contains(shown), "{shown}: {page}");
    }
}
