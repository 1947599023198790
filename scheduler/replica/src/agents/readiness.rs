//! Agents check replicas and roles, and the log has what they find.

use berth_state::command::{Command, RELEASE_0_5, ServiceOrder};
use berth_state::{Concern, Job, ports_of};
use berth_types::service::{MAX_MODEL_BYTES, MAX_MODELS};
use berth_types::units::exact_duration;
use berth_types::{Check, CheckOrder, NodeId, Rank, Readiness, TaskKey, TaskPhase};

use super::session::Session;
use crate::launch::check_at;
use crate::leader::Leader;

/// Characters of a reason; more would only make entries large.
const MAX_REASON: usize = 400;

/// Has a node check a replica's first task, or the tasks of roles, once for each session. True if that is new.
pub(super) fn order_checks(job: &Job, node: NodeId, session: &mut Session) -> bool {
    let before = session.out.check_orders.len();
    let mut order =
        |rank: Rank, port: u16, ready: &Check, live: Option<&Check>, was_ready: bool| {
            let key = TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank,
            };
            if session.known.contains(&key) && !session.checking.contains_key(&key) {
                session.checking.insert(key, false);
                let (ready, live) = (check_at(ready, port), live.map(|live| check_at(live, port)));
                session.out.check_orders.push(CheckOrder {
                    key,
                    port,
                    ready,
                    live,
                    was_ready,
                });
            }
        };
    let door = job.door().filter(|(first, _)| *first == node);
    if let (Some((_, port)), Some(spec), Some(of)) = (door, &job.spec.service, &job.replica) {
        order(Rank(0), port, &spec.ready, spec.live.as_ref(), of.was_ready);
    }
    if let Some(attempt) = job.attempt.as_ref().filter(|_| job.spec.has_roles()) {
        for ((host, ports), rank) in ports_of(&job.spec, attempt).zip((0..).map(Rank)) {
            if host == node
                && job.is_checked(rank)
                && let Some(role) = job
                    .task_and_group(rank)
                    .and_then(|(_, group)| group.role.as_ref())
                && let (Some(ready), Some(port)) = (&role.ready, ports.first())
            {
                order(rank, *port, ready, role.live.as_ref(), job.was_ready(rank));
            }
        }
    }
    session.out.check_orders.len() > before
}

impl Leader<'_> {
    /// Ends the attempts with a role that has had all the time for its start.
    pub(crate) fn expire_role_starts(&mut self) {
        for job in self.state.jobs_with(Concern::RoleStart) {
            if let Some(order) = self.late_role(job) {
                self.proposals.push(Command::Serve(order), None);
            }
        }
    }

    fn late_role(&self, job: &Job) -> Option<ServiceOrder> {
        job.starting_roles().find_map(|(task, group)| {
            let TaskPhase::Running { since_ms } = task.phase else {
                return None;
            };
            let key = TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank: task.placement.rank,
            };
            // It may have become ready during an outage, so only what its agent has told this leader counts.
            let session = self
                .agents
                .sessions
                .get(self.agents.by_node.get(&task.placement.node)?)?;
            let is_unready = !session.ended.contains(&key)
                && (group.ready().is_none() || session.checking.get(&key) == Some(&true));
            let ran_ms = self
                .now_ms
                .saturating_sub(since_ms)
                .saturating_sub(job.uncounted_ms);
            (is_unready && ran_ms >= group.start_timeout_ms()).then(|| {
                let (timeout, seen) = (
                    exact_duration(group.start_timeout_ms()),
                    job.unready_text(key.rank),
                );
                let why = format!("not ready within its `start_timeout` of {timeout}: {seen}");
                ServiceOrder::RecordRoleReadiness(key, Readiness::Dead(why))
            })
        })
    }

    fn on_role_readiness(
        &mut self,
        session: u64,
        job: &Job,
        key: TaskKey,
        mut readiness: Readiness,
    ) -> Option<()> {
        let is_unready = self
            .agents
            .sessions
            .get_mut(&session)?
            .checking
            .get_mut(&key)?;
        *is_unready = !matches!(readiness, Readiness::Ready(_));
        let counts = match &mut readiness {
            // A generation server may be too busy to answer for minutes, so `ready` is no liveness probe by default.
            Readiness::Dead(_) => job
                .task_and_group(key.rank)?
                .1
                .role
                .as_ref()?
                .live
                .is_some(),
            Readiness::NotReady(_) => !job.was_ready(key.rank),
            Readiness::Ready(models) => {
                models.clear();
                !job.was_ready(key.rank)
            }
        };
        if counts {
            self.proposals.push(
                Command::Serve(ServiceOrder::RecordRoleReadiness(key, readiness)),
                None,
            );
        }
        Some(())
    }

    pub(super) fn on_readiness(&mut self, session: u64, key: TaskKey, mut readiness: Readiness) {
        let (state, node) = (self.state, self.agents.node_of(session));
        let Some(job) = state.job(key.job).filter(|job| job.epoch == key.epoch) else {
            return;
        };
        if let Readiness::NotReady(why) | Readiness::Dead(why) = &mut readiness {
            *why = why.chars().take(MAX_REASON).collect();
        }
        if job.is_checked(key.rank) {
            self.on_role_readiness(session, job, key, readiness);
            return;
        }
        if job.door().is_none_or(|(first, _)| Some(first) != node) {
            return;
        }
        if let Readiness::Ready(models) = &mut readiness {
            // What is still beyond a limit tells the state that something was left out.
            models.truncate(MAX_MODELS + 1);
            for model in models.iter_mut() {
                model.truncate(model.ceil_char_boundary(MAX_MODEL_BYTES + 1));
            }
            self.services.passed.insert((key.job, key.epoch));
            self.begin_canary(job);
        }
        let is_dead = matches!(readiness, Readiness::Dead(_));
        let readiness = (self.services).defer_death(job, readiness, self.clock.steady_ms);
        let is_deferred = is_dead && !matches!(readiness, Readiness::Dead(_));
        let TaskKey { job, epoch, .. } = key;
        let order = ServiceOrder::RecordReadiness {
            job,
            epoch,
            readiness,
        };
        self.proposals.push(Command::Serve(order), None);
        if is_deferred && state.cluster_version >= RELEASE_0_5 {
            let order = ServiceOrder::RecordUnresponsive(job, epoch);
            self.proposals.push(Command::Serve(order), None);
        }
    }
}
