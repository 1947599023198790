//! Which jobs may have the same whole GPUs at the same time, and which do. Each of a pair counts as holding them.

use berth_types::unreleased::USAGE_SINCE;
use berth_types::{AttemptEnd, AttemptPhase, JobSpec, MILLI, Sharing, TaskPhase};

use super::{Job, State};

impl State {
    /// With whom a job shares its GPUs. Only an operator can let in other users, who could take all of a GPU's memory.
    pub fn sharing(&self, job: &Job) -> Sharing {
        let spec = &job.spec;
        let of_queue = self
            .terms_of(spec)
            .map_or(Sharing::Off, |(_, terms)| terms.share_gpus);
        let allowed = match spec.share_gpus {
            Some(false) => Sharing::Off,
            Some(true) => of_queue.max(Sharing::User),
            // A neighbour can crash it, and a bad pair is parted by a restart.
            None if self.has_guarantees()
                && (spec.runs_once() || spec.preemptible == Some(false)) =>
            {
                Sharing::Off
            }
            None => of_queue,
        };
        let has_failed_so = || {
            let mut shared = job.past.iter().filter(|past| past.beside.is_some());
            shared.any(|past| {
                matches!(
                    past.end,
                    AttemptEnd::Failed { .. } | AttemptEnd::NotStarted { .. }
                )
            })
        };
        let may = allowed != Sharing::Off && self.cluster_version >= USAGE_SINCE;
        match may && has_whole_gpus(spec) && !has_failed_so() {
            true => allowed,
            false => Sharing::Off,
        }
    }

    /// True if a job may start on the GPUs of one that runs, each task beside that of its rank.
    pub fn may_start_beside(&self, guest: &Job, host: &Job) -> bool {
        let is_allowed = match self.sharing(guest).min(self.sharing(host)) {
            Sharing::Off => false,
            Sharing::User => guest.spec.user == host.spec.user,
            Sharing::All => true,
        };
        let Some(attempt) = host.attempt.as_ref().filter(|_| is_allowed) else {
            return false;
        };
        if attempt.generation.is_some() || host.is_asked_to_save() {
            return false;
        }
        let each = |job: &Job| {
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
        each(guest) == each(host)
            && attempt.phase == AttemptPhase::Running
            && host.fencing.is_none()
            && is_alone
    }

    /// The job that has the same GPUs now.
    pub fn neighbour(&self, job: &Job) -> Option<&Job> {
        let other = self.jobs.get(&job.attempt.as_ref()?.beside?)?;
        (other.attempt.as_ref()?.beside == Some(job.id)).then_some(other)
    }
}

/// True for one gang of a fixed size, with equal workers.
fn has_whole_gpus(spec: &JobSpec) -> bool {
    matches!(spec.groups.as_slice(), [group] if group.resources.milligpu >= MILLI
        && group.min_workers == group.max_workers
        && spec.uneven_gpus(group).is_none()
        && (group.gang || group.max_workers == 1))
}
