//! Orders readiness and liveness probes for replicas and roles, and logs their results.

use berth_state::command::{Command, RELEASE_0_5, ServiceCommand};
use berth_state::{Job, JobConcern, ports_of};
use berth_types::service::{MAX_MODEL_BYTES, MAX_MODELS};
use berth_types::units::exact_duration;
use berth_types::{NodeId, ProbeOrder, ProbeStatus, Rank, ServiceProbe, TaskKey, TaskPhase};

use super::session::NodeSession;
use crate::launch::check_with_port;
use crate::leader::Leader;

/// Keeps log entries small.
const MAX_REASON_CHARS: usize = 400;

/// Orders probes of a replica's first task, or of roles' tasks, once per session. Returns whether any were added.
pub(super) fn queue_probes(job: &Job, node: NodeId, session: &mut NodeSession) -> bool {
    let before = session.outbox.check_orders.len();
    let mut queue_probe = |rank: Rank,
                           port: u16,
                           ready: &ServiceProbe,
                           live: Option<&ServiceProbe>,
                           was_ready: bool| {
        let key = TaskKey {
            job: job.id,
            epoch: job.epoch,
            rank,
        };
        if session.tasks.contains(&key) && !session.probes.contains_key(&key) {
            session.probes.insert(key, false);
            let ready = check_with_port(ready, port);
            let live = live.map(|live| check_with_port(live, port));
            session.outbox.check_orders.push(ProbeOrder {
                key,
                port,
                ready,
                live,
                was_ready,
            });
        }
    };
    let endpoint = job.endpoint().filter(|(host, _)| *host == node);
    if let (Some((_, port)), Some(spec), Some(replica)) =
        (endpoint, &job.spec.service, &job.replica)
    {
        queue_probe(
            Rank(0),
            port,
            &spec.ready,
            spec.live.as_ref(),
            replica.was_ready,
        );
    }
    if let Some(attempt) = job.attempt.as_ref()
        && job.spec.has_roles()
    {
        for ((host, ports), rank) in ports_of(&job.spec, attempt).zip((0..).map(Rank)) {
            if host == node
                && job.is_probed(rank)
                && let Some(role) = job
                    .task_and_group(rank)
                    .and_then(|(_, group)| group.role.as_ref())
                && let (Some(ready), Some(port)) = (&role.ready, ports.first())
            {
                queue_probe(rank, *port, ready, role.live.as_ref(), job.was_ready(rank));
            }
        }
    }
    session.outbox.check_orders.len() > before
}

impl Leader<'_> {
    /// Ends the attempts in which a role has exceeded its start timeout.
    pub(crate) fn expire_role_starts(&mut self) {
        for job in self.state.jobs_with(JobConcern::RoleStart) {
            if let Some(order) = self.timed_out_role(job) {
                self.proposals.push(Command::Serve(order), None);
            }
        }
    }

    fn timed_out_role(&self, job: &Job) -> Option<ServiceCommand> {
        job.starting_roles().find_map(|(task, group)| {
            let TaskPhase::Running { since_ms } = task.phase else {
                return None;
            };
            let key = TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank: task.placement.rank,
            };
            // The task may have become ready during an outage, so only results reported to this leader count.
            let session = self
                .agents
                .sessions
                .get(self.agents.session_by_node.get(&task.placement.node)?)?;
            let is_unready = !session.ended.contains(&key)
                && (group.ready().is_none() || session.probes.get(&key) == Some(&true));
            let ran_ms = self
                .now_ms
                .saturating_sub(since_ms)
                .saturating_sub(job.uncounted_ms);
            (is_unready && ran_ms >= group.start_timeout_ms()).then(|| {
                let timeout = exact_duration(group.start_timeout_ms());
                let detail = job.unready_text(key.rank);
                let reason = format!("not ready within its `start_timeout` of {timeout}: {detail}");
                ServiceCommand::RecordRoleReadiness(key, ProbeStatus::Dead(reason))
            })
        })
    }

    fn on_role_readiness(
        &mut self,
        session: u64,
        job: &Job,
        key: TaskKey,
        mut readiness: ProbeStatus,
    ) -> Option<()> {
        let is_unready = self
            .agents
            .sessions
            .get_mut(&session)?
            .probes
            .get_mut(&key)?;
        *is_unready = !matches!(readiness, ProbeStatus::Ready(_));
        let should_record = match &mut readiness {
            // A generation server may be too busy to answer for minutes, so `ready` is no liveness probe by default.
            ProbeStatus::Dead(_) => job
                .task_and_group(key.rank)?
                .1
                .role
                .as_ref()?
                .live
                .is_some(),
            ProbeStatus::NotReady(_) => !job.was_ready(key.rank),
            ProbeStatus::Ready(models) => {
                models.clear();
                !job.was_ready(key.rank)
            }
        };
        if should_record {
            self.proposals.push(
                Command::Serve(ServiceCommand::RecordRoleReadiness(key, readiness)),
                None,
            );
        }
        Some(())
    }

    pub(super) fn on_readiness(&mut self, session: u64, key: TaskKey, mut readiness: ProbeStatus) {
        let state = self.state;
        let node = self.agents.node_of(session);
        let Some(job) = state.job(key.job).filter(|job| job.epoch == key.epoch) else {
            return;
        };
        if let ProbeStatus::NotReady(reason) | ProbeStatus::Dead(reason) = &mut readiness {
            *reason = reason.chars().take(MAX_REASON_CHARS).collect();
        }
        if job.is_probed(key.rank) {
            self.on_role_readiness(session, job, key, readiness);
            return;
        }
        if job.endpoint().is_none_or(|(host, _)| Some(host) != node) {
            return;
        }
        if let ProbeStatus::Ready(models) = &mut readiness {
            // Exceed each limit by one, so that the state can detect the truncation.
            models.truncate(MAX_MODELS + 1);
            for model in models.iter_mut() {
                model.truncate(model.ceil_char_boundary(MAX_MODEL_BYTES + 1));
            }
            self.services.becoming_ready.insert((key.job, key.epoch));
            self.begin_canary(job);
        }
        let is_dead = matches!(readiness, ProbeStatus::Dead(_));
        let readiness = self
            .services
            .defer_death(job, readiness, self.clock.steady_ms);
        let is_deferred = is_dead && !matches!(readiness, ProbeStatus::Dead(_));
        let TaskKey { job, epoch, .. } = key;
        let order = ServiceCommand::RecordReadiness {
            job,
            epoch,
            readiness,
        };
        self.proposals.push(Command::Serve(order), None);
        if is_deferred && state.cluster_version >= RELEASE_0_5 {
            let order = ServiceCommand::RecordUnresponsive(job, epoch);
            self.proposals.push(Command::Serve(order), None);
        }
    }
}
