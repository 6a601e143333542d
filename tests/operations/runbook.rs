//! Runs the commands of docs/OPERATIONS.md while a job writes, and checks that no acknowledged checkpoint is
//! lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::hosts::{Hosts, Process, wait_for};

pub(crate) const RUNBOOK: &str = include_str!("../../docs/OPERATIONS.md");

/// A training script whose checkpoints record their own history, so that the test can detect a lost round.
/// The file `lineage` lists every round so far, with the lease token under which it was written. The weights
/// are large enough to span several chunks.
const TRAINER: &str = r#"
round=$CHECKPOINT_STORE_ROUND
while :; do
    round=$((round + 1))
    echo "$round $CHECKPOINT_STORE_LEASE" >> state/lineage
    head -c 300000 /dev/urandom > state/weights
    checkpoint-store put --wait --round $round state | grep -q "stored round" || exit 1
    echo "$round $CHECKPOINT_STORE_LEASE" >> ../acknowledged
    sleep 0.2
done
"#;

struct Site {
    trainers: BTreeMap<u8, Process>,
    hosts: Hosts,
    /// The round that the test has pinned. It is substituted for the example round 41 in the runbook's
    /// commands.
    pinned: u64,
    /// The token of the last lease before the rollback.
    rolled_back: u64,
}

fn rounds(lines: &str) -> Vec<(u64, u64)> {
    let complete = lines.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')?.split_once(' '));
    complete.map(|(round, token)| (round.parse().unwrap(), token.parse().unwrap())).collect()
}

fn host(name: &str) -> u8 {
    name.strip_prefix("host").unwrap().parse().unwrap()
}

impl Site {
    fn acknowledged(&self) -> Vec<(u64, u64)> {
        rounds(&self.hosts.read(1, "../acknowledged"))
    }

    fn start(&mut self, host: u8) {
        self.hosts.start(host, "");
        wait_for("the daemon", || {
            (!self.hosts.output(host, "checkpoint-store member list").contains("error")).then_some(())
        });
        let command = "checkpoint-store run --job plates --dir state --max-failures 9 -- sh ../trainer";
        self.trainers.entry(host).or_insert_with(|| self.hosts.spawn(host, command, "run.log"));
    }

    fn run(&mut self, on: u8, command: &str) {
        println!("host{on}$ {command}");
        match command.split(' ').collect::<Vec<_>>()[..] {
            ["sudo", "systemctl", action, "checkpoint-store"] => {
                if action != "start" {
                    self.hosts.stop(on);
                }
                if action != "stop" {
                    self.start(on);
                }
            }
            ["scp", ..] => {
                let copy = command.replace("scp", "cp").replace(" host", " ../host").replace(":$PWD", "/");
                self.hosts.ok(on, &copy);
            }
            _ => {
                self.hosts.ok(
                    on,
                    &command.replace("41", &self.pinned.to_string()).replace("10.0.0.", &self.hosts.network),
                );
                if command.contains("rollback") {
                    self.rolled_back = self.acknowledged().last().unwrap().1;
                }
            }
        }
    }

    fn cause(&mut self, event: &str) {
        match event.split(' ').collect::<Vec<_>>()[..] {
            ["power", "off", ref names @ ..] => {
                if names.len() > 1 {
                    // Only a leader is certain to have the checkpoints that it acknowledges. It may still lack the
                    // last one of its predecessor, until it reads that.
                    self.hosts.lead(6);
                    self.check(6);
                }
                for host in names.iter().map(|name| host(name)) {
                    drop((self.hosts.daemons.remove(&host), self.trainers.remove(&host)));
                }
            }
            ["pin", "41"] => {
                self.pinned = wait_for("a pin", || {
                    let (round, _) = *self.acknowledged().last()?;
                    self.hosts
                        .succeeds(6, &format!("checkpoint-store pin --job plates {round}"))
                        .then_some(round)
                });
                self.check(6);
            }
            _ => panic!("{event}"),
        }
    }

    /// Waits for new checkpoints, and checks that the newest builds on all that were acknowledged.
    fn check(&self, on: u8) {
        let before = self.acknowledged().len();
        let acknowledged =
            wait_for("new checkpoints", || Some(self.acknowledged()).filter(|now| now.len() > before + 1));
        let lineage = wait_for("a download", || {
            let (code, lineage) = self
                .hosts
                .run(on, "rm -rf newest; checkpoint-store get --job plates newest >&- && cat newest/lineage");
            (code == 0).then(|| rounds(&lineage).into_iter().collect::<BTreeSet<_>>())
        });
        let is_dropped = |(round, token): &(u64, u64)| *round > self.pinned && *token <= self.rolled_back;
        assert!(!lineage.iter().any(is_dropped), "the rollback to {} was undone: {lineage:?}", self.pinned);
        let lost: Vec<_> =
            acknowledged.iter().filter(|round| !lineage.contains(round) && !is_dropped(round)).collect();
        assert!(lost.is_empty(), "{lost:?}");
    }
}

#[test]
fn no_procedure_loses_an_acknowledged_checkpoint() {
    let mut site = Site { trainers: BTreeMap::new(), hosts: Hosts::new(), pinned: 0, rolled_back: 0 };
    fs::write(site.hosts.dir(1).join("../trainer"), TRAINER).unwrap();
    (1..=9).for_each(|host| drop(site.hosts.dir(host)));
    let mut last_host = None;
    let mut commands = 0;
    for line in RUNBOOK.lines() {
        if let Some(event) = line.strip_prefix("<!-- test: ") {
            site.cause(event.trim_end_matches(" -->"));
        } else if let Some((name, command)) = line.split_once("$ ").filter(|_| line.starts_with("host")) {
            site.run(*last_host.insert(host(name)), command);
            commands += 1;
        } else if let Some(host) = last_host.take() {
            site.check(host);
        }
    }
    assert!(commands > 50 && site.rolled_back > 0, "{commands}");
    let Site { hosts, .. } = &mut site;
    for removed in [1, 3, 4, 5] {
        assert!(hosts.daemons.get_mut(&removed).unwrap().wait().success());
        hosts.exits(removed, "checkpoint-store serve", 2, "was removed from the cluster");
    }
    hosts.start(2, "");
    hosts.logs(2, "is fenced");
    // Restart hosts 7 and 8, which were members before the disaster recovery. Together they would be a
    // majority of the old cluster, so both must detect the recovery and exit.
    [7, 8].into_iter().for_each(|old| hosts.start(old, ""));
    for old in [7, 8] {
        hosts.logs(old, "is fenced");
        assert_eq!(hosts.daemons.get_mut(&old).unwrap().wait().code(), Some(1));
    }
    for command in ["checkpoint-store member add 10.0.0.9", "scp cluster.toml node-9.key host9:$PWD"] {
        site.run(6, command);
    }
    site.start(9);
    site.run(9, "checkpoint-store status --wait 60");
    site.check(9);
}
