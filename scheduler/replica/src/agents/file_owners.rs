//! Tells agents whether jobs still need their files. The answer comes from the state alone, so any leader gives it.

use std::collections::BTreeSet;

use berth_agent_protocol::{FileOwnerAnswer, FileOwnerQuery, MAX_QUERIED_JOBS};
use berth_state::{Job, JobConcern, State};
use berth_types::{CheckpointRecord, JobId, NodeId};

use crate::leader::Leader;

impl Leader<'_> {
    pub(super) fn on_file_owner_query(&mut self, id: u64, query: &FileOwnerQuery) {
        let awaits_orphans = self.awaits_inventories();
        if let Some(session) = self.agents.sessions.get_mut(&id) {
            let answer = answer(self.state, session.node, query, awaits_orphans);
            session.outbox.file_owners.push(answer);
            self.agents.dirty_sessions.insert(id);
        }
    }
}

/// With `awaits_orphans`, a node that has yet to report may run a job that a restored backup lacks.
fn answer(
    state: &State,
    node: Option<NodeId>,
    query: &FileOwnerQuery,
    awaits_orphans: bool,
) -> FileOwnerAnswer {
    let inherited = inherited_from(state);
    let mut answer = FileOwnerAnswer {
        id: query.id,
        ..FileOwnerAnswer::default()
    };
    for &id in query.jobs.iter().take(MAX_QUERIED_JOBS) {
        let store = state.job_stores.get(&id);
        let is_uploading = store.is_some_and(|store| store.pending_uploads().next().is_some());
        let list = match state.job(id) {
            _ if is_uploading || inherited.contains(&id) => &mut answer.needed,
            Some(job) if node.is_some_and(|node| is_redundant_on(state, job, node)) => {
                &mut answer.redundant
            }
            Some(_) => &mut answer.needed,
            None if awaits_orphans => &mut answer.needed,
            None if state.was_issued(id) => &mut answer.finished,
            None => &mut answer.unknown,
        };
        list.push(id);
    }
    answer
}

/// The jobs whose checkpoints unfinished jobs have inherited.
fn inherited_from(state: &State) -> BTreeSet<JobId> {
    let mut sources = BTreeSet::new();
    for heir in state.jobs_with(JobConcern::Inheritance) {
        for checkpoint in heir.spec.inherited_checkpoints() {
            if !checkpoint.record.is_durable() {
                sources.extend(writer_of(&checkpoint.record));
            }
        }
    }
    sources
}

/// The job in whose directory on a node a checkpoint lies. A checkpoint may have been passed on through several jobs,
/// and only its path, `…/checkpoints/JOB/epoch-N/…`, still names the first.
fn writer_of(record: &CheckpointRecord) -> Option<JobId> {
    let (job_dir, _) = record.path.rsplit_once("/epoch-")?;
    job_dir.rsplit('/').next()?.parse().ok().map(JobId)
}

/// Whether the job could resume from each of its checkpoints without `node`. The node that wrote one never relies on a
/// copy, so two nodes cannot rely on each other.
fn is_redundant_on(state: &State, job: &Job, node: NodeId) -> bool {
    let is_elsewhere = |record: &CheckpointRecord| {
        let key = record.key(job.id);
        let origin = state
            .checkpoint_copies
            .get(&key)
            .and_then(|copies| copies.origin);
        let other = origin
            .filter(|origin| *origin != node)
            .and_then(|origin| state.nodes.get(&origin));
        state.durable_record(key).is_some()
            || other.is_some_and(|other| {
                !other.lost && other.drain.is_none() && other.spec.cloud.is_none()
            })
    };
    !job.checkpoints.is_empty() && job.checkpoints.iter().all(is_elsewhere)
}
