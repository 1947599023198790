//! Decides which pairs of jobs may share whole GPUs. The GPUs count as allocated to both jobs.

use berth_types::unreleased::USAGE_SINCE;
use berth_types::{AttemptEnd, AttemptPhase, GpuSharing, JobSpec, MILLI, TaskPhase, TaskRecord};

use super::{Job, State};

impl State {
    /// Returns with whom a job may share its GPUs. Only an operator can admit other users, who could take all of a
    /// GPU's memory.
    pub fn sharing_mode(&self, job: &Job) -> GpuSharing {
        let spec = &job.spec;
        let queue_mode = self
            .limits_for(spec)
            .map_or(GpuSharing::Off, |(_, limits)| limits.share_gpus);
        let must_not_restart = spec.runs_once() || spec.preemptible == Some(false);
        let allowed = match spec.share_gpus {
            Some(false) => GpuSharing::Off,
            Some(true) => queue_mode.max(GpuSharing::User),
            // A partner can crash the job, and a bad pair is separated by a restart.
            None if self.has_guarantees() && must_not_restart => GpuSharing::Off,
            None => queue_mode,
        };
        let is_enabled = allowed != GpuSharing::Off && self.cluster_version >= USAGE_SINCE;
        if is_enabled && has_shareable_shape(spec) && !has_failed_sharing(job) {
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
        let Some(attempt) = &host.attempt else {
            return false;
        };
        let is_host_steady = attempt.phase == AttemptPhase::Running
            && attempt.generation.is_none()
            && host.fencing.is_none()
            && !host.is_checkpoint_requested();
        // A job that is allowed to share has exactly one group.
        let size = |job: &Job| {
            let group = &job.spec.groups[0];
            (group.min_workers, group.resources.milligpu)
        };
        is_allowed
            && is_host_steady
            && size(guest) == size(host)
            && attempt.tasks.iter().all(|task| self.can_host_guest(task))
    }

    /// True if a task runs, its GPUs take a second process, and nothing else uses or has reserved them.
    fn can_host_guest(&self, task: &TaskRecord) -> bool {
        let node = self.nodes.get(&task.placement.node);
        let shares = task.placement.gpus.iter();
        let mut gpus = shares.map(|share| node?.gpus.get(usize::from(share.gpu)));
        matches!(task.phase, TaskPhase::Running { .. })
            && node.is_some_and(|node| !node.spec.admission.exclusive_gpus)
            && gpus.all(|gpu| gpu.is_some_and(|gpu| gpu.milligpu == MILLI && gpu.reserved == 0))
    }

    /// Returns the job that currently shares this job's GPUs.
    pub fn sharing_partner(&self, job: &Job) -> Option<&Job> {
        let other = self.jobs.get(&job.attempt.as_ref()?.shared_with?)?;
        (other.attempt.as_ref()?.shared_with == Some(job.id)).then_some(other)
    }
}

/// True if an earlier attempt failed while it shared its GPUs.
fn has_failed_sharing(job: &Job) -> bool {
    use AttemptEnd::{Failed, NotStarted};
    let mut shared = job.past.iter().filter(|past| past.shared_with.is_some());
    shared.any(|past| matches!(past.end, Failed { .. } | NotStarted { .. }))
}

/// True for a single worker or one gang of a fixed size, where all workers have the same number of whole GPUs.
fn has_shareable_shape(spec: &JobSpec) -> bool {
    let [group] = spec.groups.as_slice() else {
        return false;
    };
    group.resources.milligpu >= MILLI
        && group.min_workers == group.max_workers
        && spec.uneven_gpus(group).is_none()
        && (group.gang || group.max_workers == 1)
}
