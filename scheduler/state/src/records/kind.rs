//! The kinds of work. Rules match on the kind exhaustively, so that a new kind forces a decision for each rule.

use berth_types::{AllocationKind, JobId, JobSpec, NodeReservation};

use super::{Job, State};

/// Replicas leave reserved nodes this long before the reservation begins, so that their successors can get ready.
const REPLICA_LEAD_MS: u64 = 600_000;

/// The kind of work that a job runs. An array has the kind of its elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// The command of a job file, on each worker.
    Command,
    /// A batch script, from `sbatch`.
    Script,
    /// Nodes that are held for a caller, from `salloc` or `srun`.
    Allocation,
    /// A service, or one of its replicas.
    Service,
    /// Kubernetes pods.
    Pods,
}

impl JobKind {
    /// Expects a validated spec, which has only one kind. Earlier code must test `service` and `pods` itself.
    pub fn from_spec(spec: &JobSpec) -> Self {
        match spec.batch.as_ref().map(|batch| batch.held_for) {
            Some(AllocationKind::Script) => Self::Script,
            Some(AllocationKind::Step | AllocationKind::Caller) => Self::Allocation,
            None if spec.service.is_some() => Self::Service,
            None if spec.pods.is_some() => Self::Pods,
            None => Self::Command,
        }
    }

    /// True if agents start and stop the job's tasks. A kubelet runs pods, which go on without the agent.
    pub fn is_run_by_agents(self) -> bool {
        match self {
            Self::Command | Self::Script | Self::Allocation | Self::Service => true,
            Self::Pods => false,
        }
    }

    /// True if the job comes from a Slurm command, and so follows Slurm's rules.
    pub fn is_slurm(self) -> bool {
        match self {
            Self::Script | Self::Allocation => true,
            Self::Command | Self::Service | Self::Pods => false,
        }
    }

    /// True if a policy may stop or move the job to speed up others. Kubernetes would replace a pod, not resume it.
    pub fn yields_for_speed(self) -> bool {
        match self {
            Self::Command | Self::Script | Self::Allocation | Self::Service => true,
            Self::Pods => false,
        }
    }

    /// True if the job may stay pending for faster GPUs while slower ones are free. The other kinds would keep a
    /// person, requests or a controller waiting.
    pub fn can_wait_for_better_gpus(self) -> bool {
        match self {
            Self::Command | Self::Script => true,
            Self::Allocation | Self::Service | Self::Pods => false,
        }
    }

    /// True if a higher priority preempts the job even where work is lost, as users of Kubernetes expect.
    pub fn always_yields_to_priority(self) -> bool {
        match self {
            Self::Pods => true,
            Self::Command | Self::Script | Self::Allocation | Self::Service => false,
        }
    }
}

impl Job {
    pub fn kind(&self) -> JobKind {
        JobKind::from_spec(&self.spec)
    }
}

impl State {
    /// Returns a job followed by its unfinished array elements or replicas, which an operation on the job also affects.
    pub fn with_children(&self, job: &Job) -> Vec<JobId> {
        let with_elements = self.jobs.range(job.id..=job.last_element());
        let mut ids: Vec<JobId> = with_elements.map(|(id, _)| *id).collect();
        if let Some(service) = &job.service
            && self.has_guarantees()
        {
            ids.extend(&service.replicas);
        }
        ids
    }

    /// True if a reservation excludes a job that would start now from the reserved nodes.
    pub fn is_excluded_by(
        &self,
        reservation: &NodeReservation,
        spec: &JobSpec,
        now_ms: u64,
    ) -> bool {
        let can_leave_in_time = match JobKind::from_spec(spec) {
            JobKind::Service => {
                self.has_guarantees()
                    && now_ms.saturating_add(REPLICA_LEAD_MS) < reservation.from_ms
            }
            JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Pods => false,
        };
        !can_leave_in_time && reservation.excludes(spec, now_ms)
    }
}
