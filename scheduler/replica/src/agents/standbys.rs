//! Decides which nodes prepare a standby for a job: the nodes of its nominated placement, and those where it runs once
//! it has reported its imports.
//!
//! A standby is a process that has imported the job's Python libraries in advance, so that a task starts faster.
//!
//! A job that moves or is resized keeps training until its new nodes are ready, unless a pending job waits for its
//! GPUs. None of this is replicated, since losing it costs only time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_agent_protocol::{PythonImports, StandbyOrder};
use berth_state::command::PlanBundle;
use berth_state::{Job, Node, State};
use berth_types::cluster_version::RELEASE_0_3;
use berth_types::{JobId, JobState, NodeId, TaskKey};

use super::AgentTracker;
use super::eviction_notices::{checkpoints_before_eviction, is_eviction_pending};
use super::session::NodeSession;
use super::task_validity::is_awaited;
use crate::launch::LaunchBuilder;
use crate::leader::Leader;

/// The age at which an attempt is worth a standby in case it fails.
const MIN_ATTEMPT_AGE_MS: u64 = 15_000;
/// The longest that an eviction is deferred while the job's new nodes prepare.
const MAX_DEFERRAL_MS: u64 = 120_000;
/// How long a standby is kept after its job is requeued.
const LINGER_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct StandbyTracker {
    imports: BTreeMap<JobId, Arc<PythonImports>>,
    /// When each young attempt becomes old enough for a standby.
    eligible_at_ms: BTreeMap<JobId, u64>,
    /// The nominated nodes of jobs that have imports or input files to prepare.
    planned: BTreeSet<(NodeId, JobId)>,
    /// Since when a node has had a standby for a job that neither runs nor is nominated there.
    lingering: BTreeMap<(NodeId, JobId), u64>,
    /// Evicted jobs that keep training, each with its deadline.
    deferred: BTreeMap<JobId, u64>,
}

/// The standby order last sent to a session for a job.
#[derive(Clone, Default, PartialEq)]
pub(super) struct SentStandby {
    imports: Option<Arc<PythonImports>>,
    /// True if the job is nominated for the node, and false if it only runs there.
    is_planned: bool,
}

impl StandbyTracker {
    pub(super) fn forget(&mut self, job: JobId) {
        self.imports.remove(&job);
    }

    /// The job's imports, if it may start warm on the node.
    fn imports_on(&self, state: &State, node: NodeId, id: JobId) -> Option<&Arc<PythonImports>> {
        let imports = self.imports.get(&id)?;
        let node = state.nodes.get(&node)?;
        state.job(id)?.may_start_warm(node).then_some(imports)
    }

    /// Whether the job's eviction is being withheld from its tasks.
    pub(super) fn defers_eviction(&self, job: &Job) -> bool {
        self.deferred.contains_key(&job.id) && is_eviction_pending(job)
    }

    /// The standbys that a node should have.
    fn desired_on(
        &self,
        state: &State,
        node: &Node,
        sent: &BTreeMap<JobId, SentStandby>,
    ) -> BTreeMap<JobId, SentStandby> {
        let mut desired = BTreeMap::new();
        for id in node.jobs.keys() {
            let Some(imports) = self.imports_on(state, node.id, *id) else {
                continue;
            };
            let generation = state.job(*id).and_then(|job| job.generation());
            let grows = generation.is_some_and(|generation| !generation.joining.is_empty());
            let is_old_enough = !self.eligible_at_ms.contains_key(id);
            if is_old_enough || grows || sent.contains_key(id) {
                let standby = SentStandby {
                    imports: Some(Arc::clone(imports)),
                    is_planned: false,
                };
                desired.insert(*id, standby);
            }
        }
        let on_node = (node.id, JobId(0))..=(node.id, JobId(u64::MAX));
        for &(_, id) in self.planned.range(on_node) {
            let standby = SentStandby {
                imports: self.imports_on(state, node.id, id).cloned(),
                is_planned: true,
            };
            desired.insert(id, standby);
        }
        desired
    }

    /// Adds the standbys to prepare and to drop to the session's next directive. Returns whether anything was added.
    pub(super) fn refresh(
        &mut self,
        launcher: &LaunchBuilder<'_>,
        node: &Node,
        session: &mut NodeSession,
        now_ms: u64,
    ) -> bool {
        let state = launcher.state();
        // Nothing is sent to an agent that does not support standbys.
        let Some(ready) = &mut session.ready_standbys else {
            return false;
        };
        if self.imports.is_empty() && self.planned.is_empty() && session.standbys.is_empty() {
            return false;
        }

        let desired = self.desired_on(state, node, &session.standbys);
        let mut added = false;
        for (id, standby) in &desired {
            self.lingering.remove(&(node.id, *id));
            if session.standbys.get(id) != Some(standby)
                && let Some(job) = state.job(*id)
                && let Some(launch) = launcher.any_task(job, node.id)
            {
                ready.remove(id);
                session.outbox.standbys.push(StandbyOrder {
                    launch,
                    imports: standby.imports.clone(),
                    is_planned: standby.is_planned,
                });
                session.standbys.insert(*id, standby.clone());
                added = true;
            }
        }

        // The other standbys linger while their jobs may return.
        session.standbys.retain(|id, _| {
            if desired.contains_key(id) {
                return true;
            }
            let since_ms = *self.lingering.entry((node.id, *id)).or_insert(now_ms);
            let may_return = |job: &Arc<Job>| {
                job.may_start_warm(node)
                    && (node.jobs.contains_key(id) || job.state() != JobState::Running)
            };
            let stays = now_ms < since_ms + LINGER_MS && state.job(*id).is_some_and(may_return);
            if !stays {
                self.lingering.remove(&(node.id, *id));
                session.outbox.drop_standbys.push(*id);
                added = true;
            }
            stays
        });
        added
    }
}

impl AgentTracker {
    /// Defers the evictions of the jobs that an applied plan moves.
    pub(super) fn on_plan(&mut self, state: &State, bundles: &[PlanBundle], now_ms: u64) {
        let evictions = bundles.iter().flat_map(|bundle| &bundle.evictions);
        // An eviction that keeps some tasks resizes the job in place, so there is nothing to defer.
        let mut evictions = evictions
            .filter(|eviction| eviction.keeps.is_empty())
            .peekable();
        if state.cluster_version < RELEASE_0_3
            || (evictions.peek().is_none() && state.nominations.is_empty())
        {
            return;
        }
        for eviction in evictions {
            // Only a nomination from this very entry counts. If the bundle was rejected as a duplicate, the job may
            // already have had its notice.
            let nomination = state.nominations.get(&eviction.job);
            if nomination.is_some_and(|nomination| nomination.since_ms == state.time_ms) {
                let until_ms = now_ms + MAX_DEFERRAL_MS;
                self.standbys.deferred.insert(eviction.job, until_ms);
            }
        }
        self.update_standbys(state, now_ms);
    }

    /// Plans standbys on the nominated nodes, and releases the evictions that need not wait any longer.
    fn update_standbys(&mut self, state: &State, now_ms: u64) {
        let mut planned = BTreeSet::new();
        for (id, nomination) in &state.nominations {
            let Some(job) = state.job(*id) else { continue };
            let setup = job.spec.setup.as_ref();
            let has_files = setup.is_some_and(|setup| setup.has_inputs());
            if allows_standby(job) && (has_files || self.standbys.imports.contains_key(id)) {
                for placement in &nomination.placements {
                    planned.insert((placement.node, *id));
                }
            }
        }
        let changed = planned.symmetric_difference(&self.standbys.planned);
        self.dirty_nodes.extend(changed.map(|(node, _)| *node));
        self.standbys.planned = planned;

        let released =
            self.standbys.deferred.iter().filter(|(id, until_ms)| {
                now_ms >= **until_ms || !self.is_worth_waiting(state, **id)
            });
        for id in released.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.standbys.deferred.remove(&id);
            self.mark_job_dirty(state, id);
        }
    }

    /// Whether to keep deferring an eviction: the job trains, blocks no pending job, and a new node is not ready yet.
    fn is_worth_waiting(&self, state: &State, id: JobId) -> bool {
        let (Some(job), Some(nomination)) = (state.job(id), state.nominations.get(&id)) else {
            return false;
        };
        let blocks_pending_job = state.nominations.values().any(|other| {
            !state.active.contains(&other.job) && other.waits_for.contains(&(id, job.epoch))
        });
        let mut placements = nomination.placements.iter();
        self.is_training(job)
            && !blocks_pending_job
            && placements.any(|placement| self.is_preparing_standby(state, placement.node, id))
    }

    /// Whether the job reports progress and has all its workers.
    fn is_training(&self, job: &Job) -> bool {
        let Some(attempt) = &job.attempt else {
            return false;
        };
        let is_reporting =
            checkpoints_before_eviction(job) || self.progress(job.id, job.epoch).is_some();
        let generation = job.generation();
        is_reporting
            && job.task_counts.running as usize >= attempt.size()
            && generation.is_none_or(|generation| generation.loss.is_none())
    }

    fn is_preparing_standby(&self, state: &State, node: NodeId, job: JobId) -> bool {
        let Some(session) = self.node_session(node) else {
            return false;
        };
        let Some(ready) = &session.ready_standbys else {
            return false;
        };
        // A standby is replaced if the job has reported different imports since.
        let imports = self.standbys.imports_on(state, node, job);
        let sent = session.standbys.get(&job);
        let is_stale = sent.is_some_and(|sent| sent.imports.as_ref() != imports);
        self.standbys.planned.contains(&(node, job)) && (is_stale || !ready.contains(&job))
    }
}

fn allows_standby(job: &Job) -> bool {
    job.spec.restart.standby != Some(false)
}

impl Leader<'_> {
    pub(super) fn on_imports(&mut self, id: u64, key: TaskKey, imports: Arc<PythonImports>) {
        let Some(job) = self.state.job(key.job) else {
            return;
        };
        let Some(attempt) = &job.attempt else { return };
        if !allows_standby(job) || !is_awaited(self.state, self.agents.node_of(id), key) {
            return;
        }
        let standbys = &mut self.agents.standbys;
        if standbys.imports.get(&key.job) != Some(&imports) {
            standbys.imports.insert(key.job, imports);
            standbys
                .eligible_at_ms
                .insert(key.job, attempt.started_ms + MIN_ATTEMPT_AGE_MS);
            let planned = standbys.planned.iter().filter(|(_, job)| *job == key.job);
            self.agents
                .dirty_nodes
                .extend(planned.map(|(node, _)| *node));
        }
    }

    pub(super) fn on_standbys(&mut self, id: u64, ready: Vec<JobId>) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        // Adopt the standbys that an earlier leader ordered, so that they are dropped in time.
        for job in &ready {
            session.standbys.entry(*job).or_default();
        }
        session.ready_standbys = Some(ready.into_iter().collect());
        if let Some(node) = session.node {
            self.agents.dirty_nodes.insert(node);
        }
        if !self.agents.standbys.deferred.is_empty() {
            self.agents.update_standbys(self.state, self.now_ms);
        }
    }

    pub(crate) fn poll_standbys(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        let agents = &mut *self.agents;
        let standbys = &mut agents.standbys;
        // `refresh` removes an entry after `LINGER_MS`, but never runs for a disconnected node.
        standbys
            .lingering
            .retain(|_, since_ms| now_ms < *since_ms + 2 * LINGER_MS);
        agents
            .dirty_nodes
            .extend(standbys.lingering.keys().map(|(node, _)| *node));
        let eligible = standbys
            .eligible_at_ms
            .extract_if(.., |_, at_ms| *at_ms <= now_ms.max(state.time_ms));
        for (id, _) in eligible.collect::<Vec<_>>() {
            agents.mark_job_dirty(state, id);
        }
        agents.update_standbys(state, now_ms);
    }
}
