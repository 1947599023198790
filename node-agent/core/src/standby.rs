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
        job: JobId,
        is_planned: bool,
        (bytes, limit): (u64, u64),
        effects: &mut Vec<AgentEffect>,
    ) -> bool {
        let memory = |other: &Standby| other.process.clone().unwrap_or(0);
        let is_evictable = |other: &Standby| is_planned && !other.order.is_planned;
        let others = || self.by_job.values().filter(|other| other.key.job != job);
        let mut used = bytes + others().map(memory).sum::<u64>();
        if used
            - others()
                .filter(|other| is_evictable(other))
                .map(memory)
                .sum::<u64>()
            > limit
        {
            return false;
        }
        for other in self
            .by_job
            .values_mut()
            .filter(|other| other.key.job != job)
        {
            if used > limit && is_evictable(other) && other.process.is_ok() {
                used -= memory(other);
                other.end(NO_MEMORY, effects);
            }
        }
        true
    }
}

impl Standby {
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
        let standby = self
            .standbys
            .by_job
            .get(&job)
            .filter(|standby| standby.order.imports.is_some())?;
        Some(standby.process.clone().map(drop))
    }

    /// Total measured or estimated memory of standby processes.
    pub fn standby_bytes(&self) -> u64 {
        self.standbys
            .by_job
            .values()
            .filter_map(|standby| standby.process.as_ref().ok())
            .sum()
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
        drops
            .iter()
            .for_each(|job| self.drop_standby(*job, effects));
        orders
            .into_iter()
            .for_each(|order| self.on_standby_order(Arc::new(order), effects));
        self.report_standbys();
    }

    fn drop_standby(&mut self, job: JobId, effects: &mut Vec<AgentEffect>) {
        let standby = self.standbys.by_job.remove(&job);
        effects.extend(standby.map(|standby| AgentEffect::EndStandby { key: standby.key }));
    }

    fn on_standby_order(&mut self, order: Arc<StandbyOrder>, effects: &mut Vec<AgentEffect>) {
        let job = order.launch.key.job;
        let existing = self.standbys.by_job.get_mut(&job);
        if let Some(standby) = existing
            .filter(|standby| standby.process.is_ok() && standby.order.imports == order.imports)
        {
            standby.order = order;
            return;
        }
        self.drop_standby(job, effects);
        let has_live_task = self
            .tasks
            .range(job_range(job))
            .any(|(_, task)| task.may_be_alive());
        let has_image = order
            .launch
            .setup
            .as_ref()
            .is_some_and(|setup| setup.image.is_some());
        let budget = (ESTIMATED_BYTES, self.config.standby_bytes);
        let process = match () {
            () if order.imports.is_none() => Err("it has reported no imports"),
            () if has_image => Err("it runs in an image"),
            () if self.config.hooks.prolog && !has_live_task => {
                Err("nothing of a job runs on this node before its prolog")
            }
            () if !self
                .standbys
                .evict_to_fit(job, order.is_planned, budget, effects) =>
            {
                Err(NO_MEMORY)
            }
            () => Ok(ESTIMATED_BYTES),
        };
        self.standbys.serial = self.standbys.serial.wrapping_add(1);
        let rank = Rank(FIRST_STANDBY_RANK + u32::from(self.standbys.serial));
        let key = TaskKey {
            rank,
            ..order.launch.key
        };
        let has_process = process.is_ok();
        let is_ready = process.is_err() && !order.is_planned;
        if !is_ready {
            effects.push(AgentEffect::StartStandby {
                key,
                order: Arc::clone(&order),
                has_process,
            });
        }
        let process = process.map_err(str::to_owned);
        self.standbys.by_job.insert(
            job,
            Standby {
                key,
                order,
                process,
                is_ready,
            },
        );
    }

    pub(crate) fn on_standby(
        &mut self,
        key: TaskKey,
        result: Result<u64, String>,
        effects: &mut Vec<AgentEffect>,
    ) {
        let Some(standby) = self
            .standbys
            .by_job
            .get(&key.job)
            .filter(|standby| standby.key == key)
        else {
            return;
        };
        let is_planned = standby.order.is_planned;
        let limit = self.config.standby_bytes;
        let has_process = standby.process.is_ok();
        let result = result.and_then(|bytes| {
            if !has_process
                || self
                    .standbys
                    .evict_to_fit(key.job, is_planned, (bytes, limit), effects)
            {
                Ok(bytes)
            } else {
                Err(format!("{NO_MEMORY}: it needs {} MiB", bytes >> 20))
            }
        });
        if let Some(standby) = self.standbys.by_job.get_mut(&key.job) {
            match result {
                Ok(bytes) => {
                    (standby.process, standby.is_ready) =
                        (standby.process.clone().map(|_| bytes), true)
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
