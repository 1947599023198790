//! Which nodes get ready for which jobs: those where a place is kept for one, and those where one runs that has told what it imports.
//!
//! A job that moves or changes its size trains on until its new nodes are ready, unless a job that does not run waits for its GPUs. All of this is the
//! leader's memory, since nothing is lost without it but time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_agent_protocol::{Imports, StandbyOrder};
use berth_state::command::Bundle;
use berth_state::{Job, Node, State};
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{JobId, NodeId, TaskKey};

use super::Agents;
use super::eviction_notices::saves_first;
use super::session::Session;
use super::task_validity::is_awaited;
use crate::launch::Launcher;
use crate::leader::Leader;

/// An attempt that has run for so long is worth the imports of a standby for its failure.
const SPARE_AFTER_MS: u64 = 15_000;
/// A job waits at most so long for its new nodes.
const HOLD_MS: u64 = 120_000;
/// A standby stays for so long after its job has gone back to the queue.
const LINGER_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct Standbys {
    imports: BTreeMap<JobId, Arc<Imports>>,
    /// When attempts will be old enough for one.
    young: BTreeMap<JobId, u64>,
    /// Where places are kept, for jobs that have something to make ready.
    planned: BTreeSet<(NodeId, JobId)>,
    /// Since when nodes have had one for a job that is neither there nor to come.
    lingering: BTreeMap<(NodeId, JobId), u64>,
    /// Evicted jobs that train on, and until when at most.
    held: BTreeMap<JobId, u64>,
}

/// What a session was told of a job.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Told {
    imports: Option<Arc<Imports>>,
    is_planned: bool,
}

impl Standbys {
    pub(super) fn forget(&mut self, job: JobId) {
        self.imports.remove(&job);
    }

    /// What a node may import for a job.
    fn imports_on(&self, state: &State, node: NodeId, id: JobId) -> Option<&Arc<Imports>> {
        let (imports, node) = (self.imports.get(&id)?, state.nodes.get(&node)?);
        state.job(id)?.may_start_warm(node).then_some(imports)
    }

    /// True while an evicted job is not to hear of it.
    pub(super) fn holds_back(&self, job: &Job) -> bool {
        self.held.contains_key(&job.id) && super::eviction_notices::is_evicted_job(job)
    }

    /// Adds to the session's next directive what its node is to get ready for, and what not any more. True if anything was added.
    pub(super) fn refresh(
        &mut self,
        launcher: &Launcher<'_>,
        node: &Node,
        session: &mut Session,
        now_ms: u64,
    ) -> bool {
        let state = launcher.state();
        if session.ready_for.is_none()
            || (self.imports.is_empty() && self.planned.is_empty() && session.standbys.is_empty())
        {
            return false;
        }
        let planned = self
            .planned
            .range((node.id, JobId(0))..=(node.id, JobId(u64::MAX)));
        let is_due = |id: &&JobId| {
            let grows = state
                .job(**id)
                .and_then(|job| job.generation())
                .is_some_and(|own| !own.joining.is_empty());
            let is_old = !self.young.contains_key(id) || grows || session.standbys.contains_key(id);
            self.imports_on(state, node.id, **id).is_some() && is_old
        };
        let mut wanted =
            BTreeMap::from_iter(node.jobs.keys().filter(is_due).map(|id| (*id, false)));
        wanted.extend(planned.map(|(_, id)| (*id, true)));
        let before = session.out.standbys.len() + session.out.drop_standbys.len();
        for (id, is_planned) in &wanted {
            self.lingering.remove(&(node.id, *id));
            let told = Told {
                imports: self.imports_on(state, node.id, *id).cloned(),
                is_planned: *is_planned,
            };
            if session.standbys.get(id) != Some(&told)
                && let Some(launch) = state
                    .job(*id)
                    .and_then(|job| launcher.any_task(job, node.id))
            {
                session
                    .ready_for
                    .iter_mut()
                    .for_each(|ready| _ = ready.remove(id));
                let (imports, is_planned) = (told.imports.clone(), told.is_planned);
                session.out.standbys.push(StandbyOrder {
                    launch,
                    imports,
                    is_planned,
                });
                session.standbys.insert(*id, told);
            }
        }
        session.standbys.retain(|id, _| {
            if wanted.contains_key(id) {
                return true;
            }
            let since_ms = *self.lingering.entry((node.id, *id)).or_insert(now_ms);
            let may_come = |job: &Arc<Job>| {
                job.may_start_warm(node)
                    && (node.jobs.contains_key(id) || job.state() != berth_types::JobState::Running)
            };
            let stays = now_ms < since_ms + LINGER_MS && state.job(*id).is_some_and(may_come);
            if !stays {
                self.lingering.remove(&(node.id, *id));
                session.out.drop_standbys.push(*id);
            }
            stays
        });
        session.out.standbys.len() + session.out.drop_standbys.len() > before
    }
}

impl Agents {
    /// A plan is applied: jobs that it moves train on for now.
    pub(super) fn on_plan(&mut self, state: &State, bundles: &[Bundle], now_ms: u64) {
        let evictions = bundles.iter().flat_map(|bundle| &bundle.evictions);
        let mut evictions = evictions
            .filter(|eviction| eviction.keeps.is_empty())
            .peekable();
        if state.cluster_version < RELEASE_0_3
            || (evictions.peek().is_none() && state.reservations.is_empty())
        {
            return;
        }
        for eviction in evictions {
            // It has not been asked yet unless the bundle was refused as a repetition.
            if state
                .reservations
                .get(&eviction.job)
                .is_some_and(|kept| kept.since_ms == state.time_ms)
            {
                self.standbys.held.insert(eviction.job, now_ms + HOLD_MS);
            }
        }
        self.review_standbys(state, now_ms);
    }

    fn review_standbys(&mut self, state: &State, now_ms: u64) {
        let mut planned = BTreeSet::new();
        for (id, kept) in &state.reservations {
            let has_files = |job: &Arc<Job>| {
                job.spec
                    .setup
                    .as_ref()
                    .is_some_and(|setup| setup.has_inputs())
            };
            let is_allowed = |job: &&Arc<Job>| job.spec.restart.standby != Some(false);
            let job = state.job(*id).filter(is_allowed);
            if job.is_some_and(|job| has_files(job) || self.standbys.imports.contains_key(id)) {
                planned.extend(kept.placements.iter().map(|place| (place.node, *id)));
            }
        }
        let changed = planned.symmetric_difference(&self.standbys.planned);
        self.touched.extend(changed.map(|(node, _)| *node));
        self.standbys.planned = planned;
        let over =
            self.standbys.held.iter().filter(|(id, until_ms)| {
                now_ms >= **until_ms || !self.is_worth_waiting(state, **id)
            });
        for id in over.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.standbys.held.remove(&id);
            self.touch_job(state, id);
        }
    }

    fn is_worth_waiting(&self, state: &State, id: JobId) -> bool {
        let (Some(job), Some(kept)) = (state.job(id), state.reservations.get(&id)) else {
            return false;
        };
        let is_wanted = (state.reservations.values()).any(|other| {
            !state.active.contains(&other.job) && other.waits_for.contains(&(id, job.epoch))
        });
        let gets_ready = |node: NodeId| {
            let session = self.by_node.get(&node).and_then(|id| self.sessions.get(id));
            let lacks = |session: &Session| {
                // What it has is replaced if the job has told other imports since.
                let told = session.standbys.get(&id);
                let is_stale = told.is_some_and(|told| {
                    told.imports.as_ref() != self.standbys.imports_on(state, node, id)
                });
                let ready = session.ready_for.as_ref();
                ready.is_some_and(|ready| is_stale || !ready.contains(&id))
            };
            self.standbys.planned.contains(&(node, id)) && session.is_some_and(lacks)
        };
        let speaks = saves_first(job) || self.progress(id, job.epoch).is_some();
        let is_whole = job
            .attempt
            .as_ref()
            .is_some_and(|attempt| job.tally.running as usize >= attempt.size());
        let trains = speaks && is_whole && job.generation().is_none_or(|own| own.loss.is_none());
        trains && !is_wanted && kept.placements.iter().any(|place| gets_ready(place.node))
    }
}

impl Leader<'_> {
    pub(super) fn on_imports(&mut self, id: u64, key: TaskKey, imports: Arc<Imports>) {
        let job = self
            .state
            .job(key.job)
            .filter(|job| job.spec.restart.standby != Some(false));
        let attempt = job.and_then(|job| job.attempt.as_ref());
        let Some(attempt) =
            attempt.filter(|_| is_awaited(self.state, self.agents.node_of(id), key))
        else {
            return;
        };
        let standbys = &mut self.agents.standbys;
        if standbys.imports.get(&key.job) != Some(&imports) {
            standbys.imports.insert(key.job, imports);
            standbys
                .young
                .insert(key.job, attempt.started_ms + SPARE_AFTER_MS);
            let planned = standbys.planned.iter().filter(|(_, job)| *job == key.job);
            self.agents.touched.extend(planned.map(|(node, _)| *node));
        }
    }

    pub(super) fn on_standbys(&mut self, id: u64, ready: Vec<JobId>) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        // Those of an earlier leader are dropped like its own.
        for job in &ready {
            session.standbys.entry(*job).or_default();
        }
        session.ready_for = Some(ready.into_iter().collect());
        self.agents.touched.extend(session.node);
        if !self.agents.standbys.held.is_empty() {
            self.agents.review_standbys(self.state, self.now_ms);
        }
    }

    pub(crate) fn watch_standbys(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        let agents = &mut *self.agents;
        let standbys = &mut agents.standbys;
        standbys
            .lingering
            .retain(|_, since_ms| now_ms < *since_ms + 2 * LINGER_MS);
        agents
            .touched
            .extend(standbys.lingering.keys().map(|(node, _)| *node));
        let old = standbys
            .young
            .extract_if(.., |_, at_ms| *at_ms <= now_ms.max(state.time_ms));
        for (id, _) in old.collect::<Vec<_>>() {
            agents.touch_job(state, id);
        }
        agents.review_standbys(state, now_ms);
    }
}
