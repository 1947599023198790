//! Rolling reboots: which node takes its next step.
//!
//! ```text
//! requested --busy, and few others are out--> draining --idle--> rebooting --new keeper, health check passed--> in service
//!     `--------------------idle, and few others reboot-------------^
//! ```
//! A node that does not come back healthy keeps counting as rebooting, so a bad kernel or driver stops the others.

use berth_types::{Drain, NodeId};
use serde::{Deserialize, Serialize};

use crate::command::NodeOrder;
use crate::{Node, State};

/// The reason of the drain that belongs to a reboot, and ends with it.
pub const REASON: &str = "reboot requested";

/// A requested reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reboot {
    /// The node reboots only while fewer nodes than this do.
    pub at_once: u32,
    /// Its jobs are moved away.
    pub evict: bool,
    /// How far it is.
    pub stage: Stage,
}

/// How far a reboot is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The node still takes work.
    Requested,
    /// It waits for its jobs.
    Draining,
    /// The agent with this incarnation is told to reboot.
    Rebooting(u64),
}

impl Stage {
    /// For people and scripts. Stable.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Requested => "requested",
            Stage::Draining => "draining",
            Stage::Rebooting(_) => "rebooting",
        }
    }

    pub(crate) fn is_rebooting(self) -> bool {
        matches!(self, Stage::Rebooting(_))
    }
}

impl Reboot {
    pub(crate) fn drain(&self) -> Drain {
        Drain {
            reason: REASON.to_owned(),
            evict: self.evict,
        }
    }
}

/// True if a drain belongs to a reboot.
pub fn is_its_drain(drain: &Drain) -> bool {
    drain.reason == REASON
}

/// How many nodes are at such a stage.
pub(crate) fn count(state: &State, counts: fn(Stage) -> bool) -> usize {
    let stages = state.reboots.values().map(|reboot| reboot.stage);
    stages.filter(|stage| counts(*stage)).count()
}

/// The steps to propose now. `is_fit` says whether a node is connected and has passed its health check.
pub fn due(state: &State, is_fit: impl Fn(NodeId) -> bool) -> Vec<(NodeId, NodeOrder)> {
    let mut rebooting = count(state, Stage::is_rebooting);
    let mut out = count(state, |stage| stage != Stage::Requested);
    let mut nodes: Vec<(&Node, &Reboot)> = (state.reboots.iter())
        .filter_map(|(id, reboot)| Some((&**state.nodes.get(id)?, reboot)))
        .filter(|(node, _)| !node.lost)
        .collect();
    // Drained nodes are of no use until they have rebooted, and those with few tasks fall idle soonest.
    nodes.sort_by_key(|(node, reboot)| (reboot.stage != Stage::Draining, node.tasks()));
    let mut steps = Vec::new();
    for (node, reboot) in nodes {
        let at_once = reboot.at_once as usize;
        let order = match reboot.stage {
            Stage::Rebooting(before) if node.incarnation != before && is_fit(node.id) => {
                NodeOrder::EndReboot
            }
            Stage::Requested | Stage::Draining if node.is_idle() && rebooting < at_once => {
                rebooting += 1;
                NodeOrder::BeginReboot
            }
            Stage::Requested if !node.is_idle() && out < at_once => NodeOrder::DrainForReboot,
            Stage::Requested | Stage::Draining | Stage::Rebooting(_) => continue,
        };
        out += usize::from(reboot.stage == Stage::Requested);
        steps.push((node.id, order));
    }
    steps
}
