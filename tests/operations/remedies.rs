//! Follows the remedies in the error messages about hosts and membership, and checks that they work.

use crate::hosts::Hosts;

const SERVE: &str = "checkpoint-store serve --listen $CHECKPOINT_STORE_URL";

/// Returns the text between the `index`th pair of `quote` characters in `message`, counting from 0.
fn quoted(message: &str, quote: char, index: usize) -> &str {
    message.split(quote).nth(2 * index + 1).unwrap_or_else(|| panic!("{message}"))
}

fn put(hosts: &Hosts) {
    hosts.ok(1, "echo weights > ../model && checkpoint-store put --job a ../model && checkpoint-store status --wait 60");
}

fn check(hosts: &Hosts, host: u8) -> String {
    hosts.ok(
        host,
        "checkpoint-store status --wait 60 && checkpoint-store get --job a got && cmp got ../model && rm got",
    );
    hosts.ok(host, "checkpoint-store member list")
}

#[test]
fn a_host_replaces_itself_and_rejoins_after_its_removal() {
    let mut hosts = Hosts::running("");
    put(&hosts);
    hosts.stop(3);
    let advertise = format!("--advertise {}9", hosts.network);
    hosts.exits(
        1,
        &format!("checkpoint-store member replace 3 {}9", hosts.network),
        0,
        "move its store folder away",
    );
    hosts.provision(1, 3, 4);
    // With its old store, the host would run as node 3 again, and node 4 would never join.
    hosts.exits(
        3,
        &format!("timeout 30 {SERVE} {advertise}"),
        2,
        "this is node 3; move its store and its key away",
    );
    hosts.ok(3, "mv store store.3");
    hosts.start(3, &advertise);
    let members = check(&hosts, 3);
    assert!(
        members.contains(&format!("4     {}9  voter", hosts.network)) && !members.contains("\n3"),
        "{members}"
    );

    hosts.ok(1, "checkpoint-store member remove 4");
    assert!(hosts.daemons.get_mut(&3).unwrap().wait().success());
    let refusal =
        hosts.exits(3, SERVE, 2, "node 4 was removed from the cluster. To use it again, move its store away");
    hosts.ok(3, "mv store store.4");
    hosts.ok(1, &quoted(&refusal, '`', 0).replace("ADDRESS", &format!("{}9", hosts.network)));
    hosts.provision(1, 3, 5);
    hosts.start(3, &advertise);
    assert!(check(&hosts, 3).contains("\n5 "));
}

#[test]
fn a_fenced_host_gives_up_its_checkpoints_and_rejoins() {
    let mut hosts = Hosts::running("");
    put(&hosts);
    hosts.stop(1);
    hosts.ok(2, "echo newer > newer && checkpoint-store put --job a newer");
    (2..=3).for_each(|host| hosts.stop(host));
    hosts.ok(1, "checkpoint-store recover --accept-loss");
    hosts.start(1, "");
    hosts.ok(1, "checkpoint-store status --wait 60");
    let refusal = hosts.exits(2, SERVE, 1, "this host is fenced");
    let refusal = refusal.split_once("this host is fenced").unwrap().1;
    let before = hosts.ok(2, "cksum store/*");
    hosts.exits(2, &quoted(refusal, '`', 0).replace("DIR", "rescued"), 0, "job a: rounds 2, 1;");
    assert_eq!(hosts.ok(2, "cksum store/*"), before);
    hosts.ok(1, "checkpoint-store restore ../host2/rescued && cp ../host2/newer ../model");

    hosts.ok(2, "mv store store.old");
    hosts.ok(1, &quoted(refusal, '`', 1).replace("ADDRESS", &format!("{}2", hosts.network)));
    hosts.provision(1, 2, 4);
    hosts.start(2, "--node 4");
    check(&hosts, 2);
}

#[test]
fn a_bad_store_option_is_named_by_file_and_key_and_nothing_is_written() {
    let hosts = Hosts::three("");
    let valid = hosts.read(1, "cluster.toml");
    let serve = format!("timeout 30 {SERVE} --node 1");

    for (line, problem) in [
        ("election_timeout_ms = [5, 9]", "out of range; use 10ms to 1h"),
        ("election_timeout_ms = [1000, 4000000]", "out of range"),
        ("election_timeout_ms = [1000, 9000000000]", "longer than a day"),
        ("election_timeout_ms = [900, 500]", "the low end must be"),
        ("election_timeout_ms = 1000", "write two positive whole numbers"),
        ("heartbeat_ms = 0", "below 1ms"),
        ("heartbeat_ms = -1", "write a positive whole number"),
        ("heartbeat_ms = 625", "not below half of the shortest election timeout"),
        ("compression = \"zip\"", "unknown variant `zip`"),
        ("fast_failover = 1", "provided string was not `true` or `false`"),
        ("voter_grace_s = 0", "one late heartbeat"),
        ("min_voters = 3", "no voter would lose its vote"),
        ("min_voters = 0\nvoter_grace_s = 60", "no node would vote"),
    ] {
        let text = valid.replace("[store]\n", &format!("[store]\n{line}\n"));
        std::fs::write(hosts.dir(1).join("cluster.toml"), &text).unwrap();

        let blamed = line.lines().next().unwrap();
        let output = hosts.exits(1, &serve, 2, &format!("cluster.toml: {blamed}: {problem}"));
        assert!(!output.contains("--"), "the daemon has no flag for it: {output}");
        assert_eq!(hosts.ok(1, "ls -A"), "cluster.toml\nnode-1.key\n");
        assert_eq!(hosts.read(1, "cluster.toml"), text);
    }
}
