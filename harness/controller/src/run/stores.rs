//! The nodes' stores on disk, and what faults do to them.

use std::collections::{BTreeMap, BTreeSet};

use replication::NodeId;
use schema::plan::Plan;

use crate::place::Placement;
use crate::store::disk::Folder;
use crate::store::volume::Volume;

#[derive(Debug)]
pub(super) struct Stores {
    /// The locked store folder. The lock is held until all nodes have exited.
    folder: Option<Folder>,
    /// The file system of each node's store, if the run has a `power-cycle`.
    volumes: BTreeMap<NodeId, Volume>,
    /// Nodes that a `power-cycle` has struck, until they restart.
    unpowered: BTreeSet<NodeId>,
    /// Killed nodes whose store is deleted before they start again.
    to_wipe: BTreeSet<NodeId>,
}

impl Stores {
    pub(super) fn new(folder: Option<Folder>, volumes: BTreeMap<NodeId, Volume>) -> Self {
        Self { folder, volumes, unpowered: BTreeSet::new(), to_wipe: BTreeSet::new() }
    }

    pub(super) fn create(&self, plan: &Plan) -> anyhow::Result<()> {
        self.folder.as_ref().map_or(Ok(()), |folder| folder.make_stores(plan))
    }

    /// Marks the store folder as not reusable after a membership change, because a later run could not tell
    /// from the files which nodes are members.
    pub(super) fn members_change(&self) -> anyhow::Result<()> {
        self.folder.as_ref().map_or(Ok(()), Folder::members_change)
    }

    /// Returns the plan to send to `node`. If the node has a volume, the plan puts its store's files there. An
    /// external system uses that folder anyway.
    pub(super) fn plan_for(&self, node: NodeId, plan: &Plan) -> Plan {
        let mut plan = plan.clone();
        if self.volumes.contains_key(&node)
            && plan.system().is_none()
            && let Some(disk) = &mut plan.disk
        {
            disk.dir = disk.folder(node);
        }
        plan
    }

    pub(super) fn has_volumes(&self) -> bool {
        !self.volumes.is_empty()
    }

    /// Flushes the volumes that have power.
    pub(super) fn flush(&self) -> anyhow::Result<()> {
        let mut powered = self.volumes.iter().filter(|(node, _)| !self.is_unpowered(**node));
        powered.try_for_each(|(_, volume)| volume.flush())
    }

    /// Discards what the killed `node` has not flushed to its volume.
    pub(super) fn cut_power(&mut self, node: NodeId) -> anyhow::Result<()> {
        self.unpowered.insert(node);
        self.volumes[&node].cut_power()
    }

    pub(super) fn is_unpowered(&self, node: NodeId) -> bool {
        self.unpowered.contains(&node)
    }

    /// Restores the power of `node`, and returns whether it was cut.
    pub(super) fn restore_power(&mut self, node: NodeId) -> anyhow::Result<bool> {
        let was_cut = self.unpowered.remove(&node);
        if was_cut {
            self.volumes[&node].restore_power()?;
        }
        Ok(was_cut)
    }

    pub(super) fn wipe_before_restart(&mut self, node: NodeId) {
        self.to_wipe.insert(node);
    }

    /// Deletes the store of `node` if its fault requires that.
    pub(super) fn wipe_if_due(
        &mut self,
        node: NodeId,
        plan: &Plan,
        placement: &mut dyn Placement,
    ) -> anyhow::Result<()> {
        let is_due = self.to_wipe.remove(&node);
        let Some(disk) = plan.disk.as_ref().filter(|_| is_due) else { return Ok(()) };
        match self.volumes.get(&node) {
            Some(volume) => volume.wipe(),
            None => placement.wipe(node, disk),
        }
    }

    /// Unmounts the volumes, which discards their content.
    pub(super) fn discard_volumes(&mut self) {
        self.volumes.clear();
    }
}
