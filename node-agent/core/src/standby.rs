//! Standbys: for each job at most one process that has imported its libraries, all together within a bound on memory.
//!
//! Those for planned starts displace those for failures. Where none can be had, the job's files are fetched all the same.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_protocol::{StandbyOrder, TaskEvent};
use berth_types::{JobId, Rank, TaskKey};

use crate::core::{AgentCore, job_range};
use crate::effect::Effect;

/// The keeper holds standbys as tasks, with ranks from here on, which no task has.
const FIRST_RANK: u32 = u32::MAX - u16::MAX as u32;
/// What one is taken to need until it is measured: PyTorch for CPUs.
const USUAL_BYTES: u64 = 400 << 20;
const NO_MEMORY: &str = "the node's `standby.memory` has no room for it";

/// True if this is no task's key.
pub fn is_standby(key: TaskKey) -> bool {
    key.rank.0 >= FIRST_RANK
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Standbys {
    by_job: BTreeMap<JobId, Standby>,
    serial: u16,
}

#[derive(Clone, Debug)]
struct Standby {
    key: TaskKey,
    order: Arc<StandbyOrder>,
    /// Memory of its process, or why it has none.
    process: Result<u64, String>,
    /// Nothing more will come of waiting.
    is_ready: bool,
}

impl Standbys {
    pub(crate) fn event(&self) -> TaskEvent {
        let ready = self.by_job.iter().filter(|(_, own)| own.is_ready);
        TaskEvent::Standbys(ready.map(|(job, _)| *job).collect())
    }

    /// Ends others until so much more fits, if that is due to it. False if it does not fit, and then none is ended.
    fn make_room(
        &mut self,
        job: JobId,
        is_planned: bool,
        (bytes, most): (u64, u64),
        effects: &mut Vec<Effect>,
    ) -> bool {
        let held = |own: &Standby| own.process.clone().unwrap_or(0);
        let yields = |own: &Standby| is_planned && !own.order.is_planned;
        let others = || self.by_job.values().filter(|own| own.key.job != job);
        let mut used = bytes + others().map(held).sum::<u64>();
        if used - others().filter(|own| yields(own)).map(held).sum::<u64>() > most {
            return false;
        }
        for own in self.by_job.values_mut().filter(|own| own.key.job != job) {
            if used > most && yields(own) && own.process.is_ok() {
                used -= held(own);
                own.end(NO_MEMORY, effects);
            }
        }
        true
    }
}

impl Standby {
    fn end(&mut self, why: &str, effects: &mut Vec<Effect>) {
        if self.process.is_ok() {
            effects.push(Effect::EndStandby { key: self.key });
            self.process = Err(why.to_owned());
        }
        self.is_ready = true;
    }
}

impl AgentCore {
    /// For a job that has told its imports: whether it has a standby here, or else why not.
    pub fn standby(&self, job: JobId) -> Option<Result<(), String>> {
        let own = self
            .standbys
            .by_job
            .get(&job)
            .filter(|own| own.order.imports.is_some())?;
        Some(own.process.clone().map(drop))
    }

    /// The memory that the processes of standbys are known or taken to have.
    pub fn standby_bytes(&self) -> u64 {
        self.standbys
            .by_job
            .values()
            .filter_map(|own| own.process.as_ref().ok())
            .sum()
    }

    pub(crate) fn on_standby_orders(
        &mut self,
        orders: Vec<StandbyOrder>,
        drops: &[JobId],
        effects: &mut Vec<Effect>,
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
        self.tell_standbys();
    }

    fn drop_standby(&mut self, job: JobId, effects: &mut Vec<Effect>) {
        let own = self.standbys.by_job.remove(&job);
        effects.extend(own.map(|own| Effect::EndStandby { key: own.key }));
    }

    fn on_standby_order(&mut self, order: Arc<StandbyOrder>, effects: &mut Vec<Effect>) {
        let job = order.launch.key.job;
        let known = self.standbys.by_job.get_mut(&job);
        if let Some(own) =
            known.filter(|own| own.process.is_ok() && own.order.imports == order.imports)
        {
            own.order = order;
            return;
        }
        self.drop_standby(job, effects);
        let is_here = self
            .tasks
            .range(job_range(job))
            .any(|(_, task)| task.may_live());
        let has_image = order
            .launch
            .setup
            .as_ref()
            .is_some_and(|setup| setup.image.is_some());
        let room = (USUAL_BYTES, self.config.standby_bytes);
        let process = match () {
            () if order.imports.is_none() => Err("it has reported no imports"),
            () if has_image => Err("it runs in an image"),
            () if self.config.hooks.prolog && !is_here => {
                Err("nothing of a job runs on this node before its prolog")
            }
            () if !self
                .standbys
                .make_room(job, order.is_planned, room, effects) =>
            {
                Err(NO_MEMORY)
            }
            () => Ok(USUAL_BYTES),
        };
        self.standbys.serial = self.standbys.serial.wrapping_add(1);
        let rank = Rank(FIRST_RANK + u32::from(self.standbys.serial));
        let key = TaskKey {
            rank,
            ..order.launch.key
        };
        let (runs, is_ready) = (process.is_ok(), process.is_err() && !order.is_planned);
        if !is_ready {
            effects.push(Effect::StartStandby {
                key,
                order: Arc::clone(&order),
                runs,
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
        effects: &mut Vec<Effect>,
    ) {
        let Some(own) = self
            .standbys
            .by_job
            .get(&key.job)
            .filter(|own| own.key == key)
        else {
            return;
        };
        let (is_planned, most, runs) = (
            own.order.is_planned,
            self.config.standby_bytes,
            own.process.is_ok(),
        );
        let result = result.and_then(|bytes| {
            match !runs
                || self
                    .standbys
                    .make_room(key.job, is_planned, (bytes, most), effects)
            {
                true => Ok(bytes),
                false => Err(format!("{NO_MEMORY}: it needs {} MiB", bytes >> 20)),
            }
        });
        if let Some(own) = self.standbys.by_job.get_mut(&key.job) {
            match result {
                Ok(bytes) => {
                    (own.process, own.is_ready) = (own.process.clone().map(|_| bytes), true)
                }
                Err(why) => own.end(&why, effects),
            }
        }
        self.tell_standbys();
    }

    fn tell_standbys(&mut self) {
        if self.leader_knows_resizing() {
            self.events.push(self.standbys.event());
        }
    }
}
