//! One fault schedule among the quick tests. `replication/tests/simulation` has all the others.

use protocols::Raft;
use replication::testkit::cluster::five_nodes;
use replication::testkit::faults::{Kinds, on_disk, schedules};

#[test]
fn raft_keeps_its_checkpoints_through_blackouts() {
    let test = "raft_keeps_its_checkpoints_through_blackouts";
    schedules(test, Kinds::Blackouts, 0..1, |seed| on_disk(five_nodes(Raft, seed)));
}
