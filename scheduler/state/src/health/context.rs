//! What the state knows of a node's GPUs while their readings are judged.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{GpuInfo, JobId, NodeId, Outage};

use super::record::NodeHealth;
use super::xid::{self, XidClass};
use crate::State;

/// Errors that the driver announced count for this long.
const ERRORS_MS: u64 = 24 * 3_600_000;

/// What is known of a node's GPUs beside their readings.
#[derive(Clone, Debug, Default)]
pub struct Surroundings<'a> {
    /// The node's health, if there is anything to say of it.
    pub record: Option<&'a NodeHealth>,
    /// What the node offers.
    pub gpus: &'a [GpuInfo],
    /// Who uses which GPU.
    pub jobs: BTreeMap<u16, BTreeSet<JobId>>,
}

impl<'a> Surroundings<'a> {
    /// Those of a node of the state.
    pub fn of(state: &'a State, node: NodeId) -> Self {
        let mut jobs: BTreeMap<u16, BTreeSet<JobId>> = BTreeMap::new();
        let known = state.nodes.get(&node);
        let ids = known.iter().flat_map(|known| known.jobs.keys());
        for job in ids.filter_map(|id| state.job(*id)) {
            let here = state.tasks_on(job, node);
            for share in here.flat_map(|task| &task.placement.gpus) {
                jobs.entry(share.gpu).or_default().insert(job.id);
            }
        }
        Self {
            record: state.health.get(&node).map(AsRef::as_ref),
            gpus: known.map_or(&[], |known| &known.spec.gpus),
            jobs,
        }
    }

    /// The outage that a GPU's record has.
    pub(super) fn outage(&self, gpu: u16) -> Option<Outage> {
        self.record?.gpus.get(&gpu)?.out
    }

    /// True unless the GPU is out of service.
    pub(super) fn is_usable(&self, gpu: u16) -> bool {
        self.record.is_none_or(|record| !record.is_blocked(gpu))
    }

    /// Errors within a day that are no program's fault, since the GPU was out of service last.
    pub(super) fn errors(&self, gpu: u16, now_ms: u64) -> usize {
        let Some(record) = self.record.and_then(|record| record.gpus.get(&gpu)) else {
            return 0;
        };
        let counts = |at_ms: u64, number: u32| {
            let recent = at_ms.saturating_add(ERRORS_MS) > now_ms && at_ms > record.strike_ms;
            let class = xid::class(number);
            recent
                && matches!(
                    class,
                    XidClass::Contained | XidClass::Link | XidClass::Unlisted
                )
        };
        let xids = record.xids.iter();
        xids.filter(|(at_ms, number)| counts(*at_ms, *number))
            .count()
    }

    /// True if both GPUs are of one model and belong to the same jobs, and to any at all.
    pub fn are_peers(&self, one: u16, other: u16) -> bool {
        let model = |gpu: u16| self.gpus.get(usize::from(gpu)).map(|info| &info.model);
        let jobs = self.jobs.get(&one);
        one != other
            && jobs.is_some()
            && jobs == self.jobs.get(&other)
            && model(one) == model(other)
    }
}
