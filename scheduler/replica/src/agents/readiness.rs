//! Agents check replicas, and the log has what they find.

use berth_state::Job;
use berth_state::command::{Command, ServiceOrder};
use berth_types::service::{MAX_MODEL_BYTES, MAX_MODELS};
use berth_types::{CheckOrder, NodeId, Rank, Readiness, TaskKey};

use super::session::Session;
use crate::leader::Leader;

/// Characters of a reason; more would only make entries large.
const MAX_REASON: usize = 400;

/// Has the node of a replica's first task check it, once for each session. True if that is new.
pub(super) fn order_checks(job: &Job, node: NodeId, session: &mut Session) -> bool {
    let door = job.door().filter(|(first, _)| *first == node);
    let (Some((_, port)), Some(spec), Some(of)) = (door, &job.spec.service, &job.replica) else {
        return false;
    };
    let key = TaskKey {
        job: job.id,
        epoch: job.epoch,
        rank: Rank(0),
    };
    let is_new = session.known.contains(&key) && session.checking.insert((job.id, job.epoch));
    session.out.check_orders.extend(is_new.then(|| {
        CheckOrder {
            key,
            port,
            ready: crate::launch::check_at(&spec.ready, port),
            live: spec
                .live
                .as_ref()
                .map(|live| crate::launch::check_at(live, port)),
            was_ready: of.was_ready,
        }
    }));
    is_new
}

impl Leader<'_> {
    pub(super) fn on_readiness(&mut self, session: u64, key: TaskKey, mut readiness: Readiness) {
        let node = self.agents.node_of(session);
        let job = self.state.job(key.job).filter(|job| job.epoch == key.epoch);
        if job
            .and_then(|job| job.door())
            .is_none_or(|(first, _)| Some(first) != node)
        {
            return;
        }
        match &mut readiness {
            Readiness::Ready(models) => {
                models.retain(|model| model.len() <= MAX_MODEL_BYTES);
                models.truncate(MAX_MODELS);
                self.services.passed.insert((key.job, key.epoch));
            }
            Readiness::NotReady(why) | Readiness::Dead(why) => {
                *why = why.chars().take(MAX_REASON).collect()
            }
        }
        let TaskKey { job, epoch, .. } = key;
        let order = ServiceOrder::RecordReadiness {
            job,
            epoch,
            readiness,
        };
        self.proposals.push(Command::Serve(order), None);
    }
}
