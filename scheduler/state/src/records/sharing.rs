//! Decides which pairs of jobs may share whole GPUs. The GPUs count as allocated to both jobs.

use berth_types::unreleased::USAGE_SINCE;
use berth_types::{AttemptEnd, AttemptPhase, GpuSharing, JobSpec, MILLI, TaskPhase};

use super::{Job, State};

impl State {
    /// Returns with whom a job may share its GPUs. Only an operator can admit other users, who could take all of a
    /// GPU's memory.
    pub fn sharing_mode(&self, job: &Job) -> GpuSharing {
        let spec = &job.spec;
        let queue_mode = self
            .limits_for(spec)
            .map_or(GpuSharing::Off, |(_, limits)| limits.share_gpus);
        let allowed = match spec.share_gpus {
            Some(false) => GpuSharing::Off,
            Some(true) => queue_mode.max(GpuSharing::User),
            // A partner can crash the job, and a bad pair is separated by a restart.
            None if self.has_guarantees()
                && (spec.runs_once() || spec.preemptible == Some(false)) =>
            {
                GpuSharing::Off
            }
            None => queue_mode,
        };
        let has_failed_sharing = || {
            let mut shared = job.past.iter().filter(|past| past.shared_with.is_some());
            shared.any(|past| {
                matches!(
                    past.end,
                    AttemptEnd::Failed { .. } | AttemptEnd::NotStarted { .. }
                )
            })
        };
        let is_enabled = allowed != GpuSharing::Off && self.cluster_version >= USAGE_SINCE;
        if is_enabled && has_whole_gpus(spec) && !has_failed_sharing() {
            allowed
        } else {
            GpuSharing::Off
        }
    }

    /// True if `guest` may start on the GPUs of the running job `host`, rank by rank.
    pub fn may_share_gpus(&self, guest: &Job, host: &Job) -> bool {
        let is_allowed = match self.sharing_mode(guest).min(self.sharing_mode(host)) {
            GpuSharing::Off => false,
            GpuSharing::User => guest.spec.user == host.spec.user,
            GpuSharing::All => true,
        };
        let Some(attempt) = host.attempt.as_ref().filter(|_| is_allowed) else {
            return false;
        };
        if attempt.generation.is_some() || host.is_checkpoint_requested() {
            return false;
        }
        let size = |job: &Job| {
            (
                job.spec.groups[0].min_workers,
                job.spec.groups[0].resources.milligpu,
            )
        };
        let is_alone = attempt.tasks.iter().all(|task| {
            let node = self.nodes.get(&task.placement.node);
            let mut gpus = task
                .placement
                .gpus
                .iter()
                .map(|share| node?.gpus.get(usize::from(share.gpu)));
            matches!(task.phase, TaskPhase::Running { .. })
                && gpus.all(|gpu| gpu.is_some_and(|gpu| gpu.milligpu == MILLI && gpu.reserved == 0))
        });
        size(guest) == size(host)
            && attempt.phase == AttemptPhase::Running
            && host.fencing.is_none()
            && is_alone
    }

    /// Returns the job that currently shares this job's GPUs.
    pub fn sharing_partner(&self, job: &Job) -> Option<&Job> {
        let other = self.jobs.get(&job.attempt.as_ref()?.shared_with?)?;
        (other.attempt.as_ref()?.shared_with == Some(job.id)).then_some(other)
    }
}

/// True for one gang of a fixed size, with equal workers.
fn has_whole_gpus(spec: &JobSpec) -> bool {
    matches!(spec.groups.as_slice(), [group] if group.resources.milligpu >= MILLI
        && group.min_workers == group.max_workers
        && spec.uneven_gpus(group).is_none()
        && (group.gang || group.max_workers == 1))
}
