//! Whether an attempt follows on the one before at once, and how. In the twin every change is a new attempt, with a price of its own.

use std::collections::BTreeSet;

use berth_types::NodeId;

use crate::workload_sim::behaviour::{Held, Stop};
use crate::workload_sim::{Mechanism, Succession};

/// An attempt, for the one after it.
#[derive(Debug)]
pub(super) struct Before {
    mechanism: Mechanism,
    nodes: BTreeSet<NodeId>,
    workers: u32,
    ended_ms: Option<u64>,
    /// See [`Succession::has_time`].
    pub(super) has_time: bool,
}

impl Before {
    /// Nothing where all starts are cold.
    pub(super) fn of(held: &Held, mechanism: Mechanism) -> Option<Box<Self>> {
        (mechanism != Mechanism::Cold).then(|| {
            Box::new(Self {
                mechanism,
                nodes: held.nodes.iter().map(|node| node.node).collect(),
                workers: held.workers.iter().sum(),
                ended_ms: None,
                has_time: false,
            })
        })
    }

    /// What the end means to the job: workers on other nodes keep its state if they can regroup.
    pub(super) fn end(&mut self, why: Stop, now_ms: u64) -> Stop {
        self.ended_ms = Some(now_ms);
        match why {
            Stop::NodeLost if self.mechanism == Mechanism::InPlace && self.nodes.len() > 1 => {
                Stop::Evicted
            }
            _ => why,
        }
    }

    pub(super) fn followed_by(&self, held: &Held, now_ms: u64) -> Option<Succession> {
        let had = |node: &crate::workload_sim::HeldNode| self.nodes.contains(&node.node);
        (self.ended_ms == Some(now_ms)).then(|| Succession {
            mechanism: self.mechanism,
            workers: (self.workers, held.workers.iter().sum()),
            stays: held.nodes.iter().any(had),
            spreads: !held.nodes.iter().all(had),
            has_time: self.has_time,
        })
    }
}
