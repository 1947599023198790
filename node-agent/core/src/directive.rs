//! What a leader says: fence, masters, tombstones, launches, committed records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_agent_protocol::{Directive, LaunchTask, TaskEvent, Tombstone};
use berth_types::{Epoch, Identity, JobId, Role, TaskExit, TaskInventory, TaskKey};

use crate::core::{AgentCore, epochs, job_range};
use crate::effect::Effect;
use crate::fence::Refusal;
use crate::task::{Phase, Stop, Task, TaskMemo};

/// Certificates of nodes and people that are void, if the leader named any.
fn revoke(nodes: BTreeMap<String, u64>, people: BTreeMap<Identity, u64>) -> Option<Effect> {
    let role = Role::Node;
    let nodes = nodes.into_iter();
    let mut revoked = people;
    revoked.extend(nodes.map(|(name, through)| (Identity { role, name }, through)));
    (!revoked.is_empty()).then_some(Effect::Revoke(revoked))
}

impl AgentCore {
    pub(crate) fn on_directive(
        &mut self,
        now_ms: u64,
        session: u64,
        directive: Directive,
        effects: &mut Vec<Effect>,
    ) {
        if self.session != Some(session) || !self.registered {
            return;
        }
        if !self.passes_fence(session, &directive, effects) {
            return;
        }
        self.lease.renew(now_ms, directive.lease_ms);
        self.usage_session = directive.wants_usage.then_some(session);
        self.on_completions(directive.knows_epilogs, &directive.completions, effects);
        if directive.knows_resizing && self.resizing_session.replace(session) != Some(session) {
            self.events.extend(self.resizing_events());
        }
        if let Some(learned) = self.masters.after(directive.cluster_id, directive.masters) {
            self.masters = learned.clone();
            effects.push(Effect::SaveMasters(learned));
        }
        effects.extend(revoke(directive.revoked, directive.revoked_people));
        effects.extend((directive.stop_notes.iter()).filter_map(|note| self.on_stop_note(*note)));
        self.on_stops(now_ms, &directive.stop, &directive.stop_tasks, effects);
        for notice in directive.notices {
            self.on_notice(now_ms, notice, effects);
        }
        for key in directive.forget {
            self.on_forget(key, effects);
        }
        self.on_standby_orders(directive.standbys, &directive.drop_standbys, effects);
        self.on_launches(now_ms, session, directive.launch, effects);
        (directive.generations.into_iter()).for_each(|order| self.on_generation(order, effects));
        for interval in directive.intervals {
            self.on_interval(interval, effects);
        }
        (directive.signals.into_iter()).for_each(|time| self.on_signal_time(time));
        (directive.deliveries.into_iter()).for_each(|delivery| self.on_delivery(delivery, effects));
        (directive.check_orders.into_iter()).for_each(|order| self.on_check_order(order));
        for (job, epoch, step) in directive.checkpoints_recorded {
            self.on_checkpoint_recorded(job, epoch, step, effects);
        }
        let copy = directive.copy.into_iter();
        effects.extend(copy.map(Effect::CopyCheckpoint));
        if !directive.drop_copies.is_empty() {
            effects.push(Effect::DropCopies(directive.drop_copies));
        }
        for check in directive.checks {
            self.on_check(check, effects);
        }
        for shares in directive.shares {
            self.on_shares(&shares, effects);
        }
        for key in directive.show_stacks {
            self.on_show_stacks(key, effects);
        }
        self.describe(&directive.describe);
        self.on_reboot_order(directive.reboot, effects);
        // Last, so that it covers tasks that this directive starts.
        if self.tasks.values().any(|t| t.memo.fence && t.may_live()) {
            effects.push(Effect::RenewLease {
                lease_ms: self.lease.left_ms(now_ms),
            });
        }
    }

    fn describe(&mut self, keys: &[TaskKey]) {
        let known = keys
            .iter()
            .filter_map(|key| Some(self.tasks.get(key)?.description(*key)));
        self.events
            .extend(known.map(|task| TaskEvent::Described(Box::new(task))));
    }

    /// Ends the session if the directive is of an older term or another cluster.
    fn passes_fence(
        &mut self,
        session: u64,
        directive: &Directive,
        effects: &mut Vec<Effect>,
    ) -> bool {
        match self
            .fence
            .advance(directive.cluster_id, directive.term, directive.applied)
        {
            Ok(fence) if fence != self.fence => {
                self.fence = fence;
                effects.push(Effect::SaveFence(fence));
            }
            Ok(_) => {}
            Err(refusal) => {
                effects.push(Effect::Refused { session, refusal });
                self.disconnect(effects);
                return false;
            }
        }
        true
    }

    fn on_stops(
        &mut self,
        now_ms: u64,
        attempts: &[Tombstone],
        tasks: &[TaskKey],
        effects: &mut Vec<Effect>,
    ) {
        for tombstone in attempts {
            self.on_tombstone(now_ms, *tombstone, effects);
        }
        for key in tasks {
            self.on_stop_task(now_ms, *key, effects);
        }
    }

    fn on_tombstone(&mut self, now_ms: u64, tombstone: Tombstone, effects: &mut Vec<Effect>) {
        self.raise_tombstone(tombstone.job, tombstone.through);
        if !self.stop_epochs(now_ms, tombstone, TaskExit::STOPPED, effects) {
            // Nothing of it is here: only an inventory can say so.
            self.inventory_due = true;
        }
    }

    /// Stops one task: another copy of it has its result, or its attempt has let it go.
    fn on_stop_task(&mut self, now_ms: u64, key: TaskKey, effects: &mut Vec<Effect>) {
        let Some(task) = self.tasks.get(&key) else {
            return;
        };
        let stop = Stop {
            kill_at_ms: now_ms.saturating_add(task.memo.grace_ms),
            reason: format!("{}: its attempt goes on without it", TaskExit::STOPPED),
            by_node: false,
            asked_ms: now_ms,
        };
        self.stop_task(now_ms, key, stop, effects);
    }

    /// Stops every task of the job up to that epoch. False if there was none, not even a record.
    fn stop_epochs(
        &mut self,
        now_ms: u64,
        tombstone: Tombstone,
        reason: &str,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let doomed: Vec<(TaskKey, u64)> = self
            .tasks
            .range(epochs(tombstone.job, tombstone.through))
            .map(|(key, task)| (*key, now_ms.saturating_add(task.memo.grace_ms)))
            .collect();
        for (key, kill_at_ms) in &doomed {
            let stop = Stop {
                kill_at_ms: *kill_at_ms,
                reason: reason.to_owned(),
                by_node: false,
                asked_ms: now_ms,
            };
            self.stop_task(now_ms, *key, stop, effects);
        }
        !doomed.is_empty()
    }

    fn raise_tombstone(&mut self, job: JobId, through: Epoch) {
        let before = self.tombstones.get(&job).copied().unwrap_or_default();
        self.tombstones.insert(job, before.max(through));
    }

    fn on_forget(&mut self, key: TaskKey, effects: &mut Vec<Effect>) {
        let ended = self
            .tasks
            .get(&key)
            .is_some_and(|task| matches!(task.phase, Phase::Ended(_)));
        if ended {
            self.tasks.remove(&key);
            self.attempts.forget(key);
            self.forgotten.insert(key, ());
            effects.push(Effect::Forget { key });
            self.drop_idle_checkpoints(key);
        }
    }

    /// All of a job's tasks are looked at together, since there may be thousands.
    fn on_launches(
        &mut self,
        now_ms: u64,
        session: u64,
        tasks: Vec<LaunchTask>,
        effects: &mut Vec<Effect>,
    ) {
        let mut launched = BTreeSet::new();
        for launch in tasks {
            let job = launch.key.job;
            if self.on_launch(now_ms, session, launch, effects) {
                launched.insert(job);
            }
        }
        for job in launched {
            self.start_waiting(job, effects);
        }
    }

    /// True if the task is to start once nothing stands in its way.
    fn on_launch(
        &mut self,
        now_ms: u64,
        session: u64,
        launch: LaunchTask,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let key = launch.key;
        let known = self.tasks.contains_key(&key) || self.forgotten.get(&key).is_some();
        let dead = self
            .tombstones
            .get(&key.job)
            .is_some_and(|t| key.epoch <= *t);
        if known || dead {
            return false;
        }
        let newest = self.tasks.range(job_range(key.job)).next_back();
        if newest.is_some_and(|(newest, _)| newest.epoch > key.epoch) {
            return false;
        }
        if self.tasks.len() >= self.config.max_tasks as usize {
            let refusal = Refusal::TooManyTasks {
                held: self.tasks.len(),
            };
            // Nothing is kept of it. If this word is lost, the next leader or stream launches it again.
            let exit = TaskExit {
                code: -1,
                at_ms: now_ms,
                reason: format!("never started: {refusal}"),
                node_fault: true,
                usage: None,
            };
            let ended = TaskInventory::Ended(exit);
            self.events.push(TaskEvent::State(key, ended));
            effects.push(Effect::Refused { session, refusal });
            return false;
        }
        self.retire_older_epochs(now_ms, key, effects);
        let mut memo = TaskMemo::of(&launch, launch.checkpoint_dir.clone());
        if self.config.hooks.prolog || self.config.hooks.epilog {
            let start_s = now_ms.saturating_add_signed(self.wall_ahead_ms) / 1_000;
            memo.hook_variables = crate::env::hooks::of_job(&launch, start_s);
        }
        let phase = Phase::Waiting(Arc::new(launch));
        self.tasks.insert(key, Task::new(memo, phase));
        self.waiting.insert(key.job);
        true
    }

    /// A new epoch of a job supersedes the older ones.
    fn retire_older_epochs(&mut self, now_ms: u64, key: TaskKey, effects: &mut Vec<Effect>) {
        if key.epoch.0 <= 1 {
            return;
        }
        let older = Tombstone {
            job: key.job,
            through: Epoch(key.epoch.0 - 1),
        };
        self.raise_tombstone(older.job, older.through);
        let reason = format!("superseded by attempt {}", key.epoch);
        self.stop_epochs(now_ms, older, &reason, effects);
    }

    /// Prepares the waiting tasks of a job if no older epoch of it can have a process here and their GPUs are free.
    pub(crate) fn start_waiting(&mut self, job: JobId, effects: &mut Vec<Effect>) {
        if !self.waiting.contains(&job) {
            return;
        }
        let alive = self.tasks.range(job_range(job));
        let alive = alive
            .filter(|(_, task)| task.may_live())
            .map(|(key, _)| key.epoch);
        let oldest_alive = alive.chain(self.attempts.busy(job)).min();
        let ready: Vec<(TaskKey, Arc<LaunchTask>)> = self
            .tasks
            .range(job_range(job))
            .filter(|(key, _)| oldest_alive.is_none_or(|oldest| oldest >= key.epoch))
            .filter_map(|(key, task)| match &task.phase {
                Phase::Waiting(launch) => Some((*key, Arc::clone(launch))),
                _ => None,
            })
            .collect();
        for (key, launch) in ready {
            if !self.gpus_are_free(key, &launch.gpus, effects) || !self.enter(&launch, effects) {
                continue;
            }
            if let Some(task) = self.tasks.get_mut(&key) {
                task.phase = Phase::Preparing(Arc::clone(&launch));
                effects.push(Effect::Prepare { launch });
            }
        }
        let mut tasks = self.tasks.range(job_range(job));
        if !tasks.any(|(_, task)| matches!(task.phase, Phase::Waiting(_))) {
            self.waiting.remove(&job);
        }
    }
}
