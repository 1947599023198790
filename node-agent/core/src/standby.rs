//! Manages standbys: processes that have pre-imported a job's libraries, at most one per job, within a total memory
//! limit.
//!
//! Standbys for planned starts evict those kept for failures. If a planned start gets no process, the job's files are
//! still fetched.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_protocol::{StandbyOrder, TaskEvent};
use berth_types::{JobId, Rank, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::AgentEffect;

/// The keeper holds standbys as tasks, with ranks in a range that no real task uses.
const FIRST_STANDBY_RANK: u32 = u32::MAX - u16::MAX as u32;
/// Assumed memory of a standby until it is measured: that of CPU-only PyTorch.
const ESTIMATED_BYTES: u64 = 400 << 20;
const NO_MEMORY: &str = "the node's `standby.memory` has no room for it";

pub fn is_standby(key: TaskKey) -> bool {
    key.rank.0 >= FIRST_STANDBY_RANK
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StandbyPool {
    by_job: BTreeMap<JobId, Standby>,
    /// Gives each standby its own rank, so that a late result is not mistaken for that of its successor.
    serial: u16,
}

#[derive(Clone, Debug)]
struct Standby {
    key: TaskKey,
    order: Arc<StandbyOrder>,
    /// The process's memory in bytes, or why there is no process.
    process: Result<u64, String>,
    /// Preparation has finished, successfully or not.
    is_ready: bool,
}

impl StandbyPool {
    pub(crate) fn ready_event(&self) -> TaskEvent {
        let ready = self.by_job.iter().filter(|(_, standby)| standby.is_ready);
        TaskEvent::Standbys(ready.map(|(job, _)| *job).collect())
    }

    /// Evicts unplanned standbys, if this one is planned, until `bytes` fit within `limit`. Returns false and evicts
    /// none if they cannot fit.
    fn evict_to_fit(
        &mut self,
        order: &StandbyOrder,
        bytes: u64,
        limit: u64,
        effects: &mut Vec<AgentEffect>,
    ) -> bool {
        let is_other = |standby: &Standby| standby.key.job != order.launch.key.job;
        let is_evictable = |standby: &Standby| order.is_planned && !standby.order.is_planned;
        let mut used = bytes;
        let mut evictable = 0;
        for other in self.by_job.values().filter(|standby| is_other(standby)) {
            used += other.bytes();
            if is_evictable(other) {
                evictable += other.bytes();
            }
        }
        if used - evictable > limit {
            return false;
        }

        for other in self.by_job.values_mut().filter(|standby| is_other(standby)) {
            if used > limit && is_evictable(other) && other.process.is_ok() {
                used -= other.bytes();
                other.end(NO_MEMORY, effects);
            }
        }
        true
    }
}

impl Standby {
    fn bytes(&self) -> u64 {
        self.process.as_ref().copied().unwrap_or(0)
    }

    /// Stops the process, if any. The standby then counts as ready, since there is nothing left to wait for.
    fn end(&mut self, reason: &str, effects: &mut Vec<AgentEffect>) {
        if self.process.is_ok() {
            effects.push(AgentEffect::EndStandby { key: self.key });
            self.process = Err(reason.to_owned());
        }
        self.is_ready = true;
    }
}

impl AgentCore {
    /// Whether the job has a standby process here, or why not. `None` if no standby with imports was ordered.
    pub fn standby_status(&self, job: JobId) -> Option<Result<(), String>> {
        let standby = self.standbys.by_job.get(&job)?;
        let has_imports = standby.order.imports.is_some();
        has_imports.then(|| standby.process.clone().map(drop))
    }

    /// Total measured or estimated memory of standby processes.
    pub fn standby_bytes(&self) -> u64 {
        self.standbys.by_job.values().map(Standby::bytes).sum()
    }

    pub(crate) fn on_standby_orders(
        &mut self,
        orders: Vec<StandbyOrder>,
        drops: &[JobId],
        effects: &mut Vec<AgentEffect>,
    ) {
        if orders.is_empty() && drops.is_empty() {
            return;
        }
        for job in drops {
            self.drop_standby(*job, effects);
        }
        for order in orders {
            self.on_standby_order(Arc::new(order), effects);
        }
        self.report_standbys();
    }

    fn drop_standby(&mut self, job: JobId, effects: &mut Vec<AgentEffect>) {
        if let Some(standby) = self.standbys.by_job.remove(&job) {
            effects.push(AgentEffect::EndStandby { key: standby.key });
        }
    }

    /// Reserves memory for a standby's process. Returns the bytes reserved, or why there will be no process.
    fn admit_standby(
        &mut self,
        order: &StandbyOrder,
        effects: &mut Vec<AgentEffect>,
    ) -> Result<u64, &'static str> {
        if order.imports.is_none() {
            return Err("it has reported no imports");
        }
        if let Some(setup) = &order.launch.setup
            && setup.image.is_some()
        {
            return Err("it runs in an image");
        }
        let mut tasks = self.tasks.range(job_range(order.launch.key.job));
        if self.config.hooks.prolog && !tasks.any(|(_, task)| task.may_be_alive()) {
            return Err("nothing of a job runs on this node before its prolog");
        }
        let limit = self.config.standby_bytes;
        let fits = self
            .standbys
            .evict_to_fit(order, ESTIMATED_BYTES, limit, effects);
        if fits {
            Ok(ESTIMATED_BYTES)
        } else {
            Err(NO_MEMORY)
        }
    }

    fn on_standby_order(&mut self, order: Arc<StandbyOrder>, effects: &mut Vec<AgentEffect>) {
        let job = order.launch.key.job;
        // A process that has imported the same libraries can be kept.
        if let Some(standby) = self.standbys.by_job.get_mut(&job)
            && standby.process.is_ok()
            && standby.order.imports == order.imports
        {
            standby.order = order;
            return;
        }
        self.drop_standby(job, effects);

        let process = self.admit_standby(&order, effects).map_err(str::to_owned);
        self.standbys.serial = self.standbys.serial.wrapping_add(1);
        let rank = Rank(FIRST_STANDBY_RANK + u32::from(self.standbys.serial));
        let key = TaskKey {
            rank,
            ..order.launch.key
        };
        // Without a process, only a planned start has something to prepare: its files.
        let is_ready = process.is_err() && !order.is_planned;
        if !is_ready {
            effects.push(AgentEffect::StartStandby {
                key,
                order: Arc::clone(&order),
                has_process: process.is_ok(),
            });
        }
        let standby = Standby {
            key,
            order,
            process,
            is_ready,
        };
        self.standbys.by_job.insert(job, standby);
    }

    /// Handles a standby that became ready or ended. Its measured memory replaces the estimate, and may no longer fit.
    pub(crate) fn on_standby_result(
        &mut self,
        key: TaskKey,
        mut result: Result<u64, String>,
        effects: &mut Vec<AgentEffect>,
    ) {
        let standby = match self.standbys.by_job.get(&key.job) {
            Some(standby) if standby.key == key => standby,
            _ => return,
        };
        let has_process = standby.process.is_ok();
        if has_process && let Ok(bytes) = result {
            let order = Arc::clone(&standby.order);
            let limit = self.config.standby_bytes;
            let fits = self.standbys.evict_to_fit(&order, bytes, limit, effects);
            if !fits {
                result = Err(format!("{NO_MEMORY}: it needs {} MiB", bytes >> 20));
            }
        }

        if let Some(standby) = self.standbys.by_job.get_mut(&key.job) {
            match result {
                Ok(bytes) => {
                    if has_process {
                        standby.process = Ok(bytes);
                    }
                    standby.is_ready = true;
                }
                Err(reason) => standby.end(&reason, effects),
            }
        }
        self.report_standbys();
    }

    fn report_standbys(&mut self) {
        if self.leader_supports_resizing() {
            self.events.push(self.standbys.ready_event());
        }
    }
}
