//! The kinds of work. Rules match on the kind exhaustively, so that a new kind forces a decision for each rule.

use berth_types::{AllocationKind, JobId, JobSpec, NodeReservation};

use self::JobKind::{
    Allocation, Command, CommandArray, Pods, Replica, Script, ScriptArray, Service,
};
use super::{Job, State};

/// Replicas leave reserved nodes this long before the reservation begins, so that their successors can get ready.
const REPLICA_LEAD_MS: u64 = 600_000;

/// The kind of work that a job runs. An array's element is an ordinary job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// The command of a job file, on each worker.
    Command,
    /// The parent of `Command` elements.
    CommandArray,
    /// A batch script, from `sbatch`.
    Script,
    /// The parent of `Script` elements.
    ScriptArray,
    /// Nodes that are held for a caller, from `salloc` or `srun`.
    Allocation,
    /// The parent of replicas.
    Service,
    /// One server of a service.
    Replica,
    /// Kubernetes pods.
    Pods,
}

impl JobKind {
    /// The kind of a submission, so never `Replica`. The spec must be validated: until then it may set `pods` together
    /// with another kind, which would hide it here.
    #[inline]
    pub fn from_spec(spec: &JobSpec) -> Self {
        if spec.service.is_some() {
            return Service;
        }
        let is_array = spec.array.is_some();
        match spec.batch.as_ref().map(|batch| batch.held_for) {
            Some(_) if is_array => ScriptArray,
            Some(AllocationKind::Script) => Script,
            Some(AllocationKind::Step | AllocationKind::Caller) => Allocation,
            None if is_array => CommandArray,
            None if spec.pods.is_some() => Pods,
            None => Command,
        }
    }

    /// True if the job is never placed itself, only its elements or replicas.
    #[inline]
    pub fn is_parent(self) -> bool {
        match self {
            CommandArray | ScriptArray | Service => true,
            Command | Script | Allocation | Replica | Pods => false,
        }
    }

    #[inline]
    pub fn is_array(self) -> bool {
        match self {
            CommandArray | ScriptArray => true,
            Command | Script | Allocation | Service | Replica | Pods => false,
        }
    }

    /// True for a service and for its replicas.
    #[inline]
    pub fn serves_requests(self) -> bool {
        match self {
            Service | Replica => true,
            Command | CommandArray | Script | ScriptArray | Allocation | Pods => false,
        }
    }

    /// True if the job's work ends, so that its runtime can be predicted, budgeted and waited for.
    #[inline]
    pub fn runs_to_completion(self) -> bool {
        match self {
            Command | CommandArray | Script | ScriptArray | Allocation | Pods => true,
            Service | Replica => false,
        }
    }

    /// True if the job goes before others of its priority, whatever their wait or fair share, since requests wait for it.
    #[inline]
    pub fn goes_before_equals(self) -> bool {
        match self {
            Replica => true,
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Pods => false,
        }
    }

    /// True if a restart loses no work, even without a checkpoint.
    #[inline]
    pub fn is_stateless(self) -> bool {
        match self {
            Replica => true,
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Pods => false,
        }
    }

    /// True if idle GPUs cause no warning or eviction. Replicas idle while waiting for requests.
    #[inline]
    pub fn may_idle(self) -> bool {
        match self {
            Replica => true,
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Pods => false,
        }
    }

    /// True if the job counts against limits on submitted jobs. A service counts once, whatever its size.
    #[inline]
    pub fn counts_as_submission(self) -> bool {
        match self {
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Pods => true,
            Replica => false,
        }
    }

    /// True if agents start and stop the job's tasks. A kubelet runs pods, which go on without the agent.
    #[inline]
    pub fn is_run_by_agents(self) -> bool {
        match self {
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Replica => true,
            Pods => false,
        }
    }

    /// True if the job comes from a Slurm command, and so follows Slurm's rules.
    #[inline]
    pub fn is_slurm(self) -> bool {
        match self {
            Script | ScriptArray | Allocation => true,
            Command | CommandArray | Service | Replica | Pods => false,
        }
    }

    /// True if a policy may stop or move the job to speed up others. Kubernetes would replace a pod, not resume it.
    #[inline]
    pub fn yields_for_speed(self) -> bool {
        match self {
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Replica => true,
            Pods => false,
        }
    }

    /// True if the job may stay pending for faster GPUs while slower ones are free. The other kinds would keep a
    /// person, requests or a controller waiting.
    #[inline]
    pub fn can_wait_for_better_gpus(self) -> bool {
        match self {
            Command | CommandArray | Script | ScriptArray => true,
            Allocation | Service | Replica | Pods => false,
        }
    }

    /// True if a higher priority preempts the job even where work is lost, as users of Kubernetes expect.
    #[inline]
    pub fn always_yields_to_priority(self) -> bool {
        match self {
            Pods => true,
            Command | CommandArray | Script | ScriptArray | Allocation | Service | Replica => false,
        }
    }
}

impl Job {
    #[inline]
    pub fn kind(&self) -> JobKind {
        match JobKind::from_spec(&self.spec) {
            // A replica has its service's spec, but not its status.
            Service if self.service.is_none() => Replica,
            kind => kind,
        }
    }
}

impl State {
    /// Returns a job followed by its unfinished array elements or replicas, which an operation on the job also affects.
    pub fn with_children(&self, job: &Job) -> Vec<JobId> {
        let with_elements = self.jobs.range(job.id..=job.last_element());
        let mut ids: Vec<JobId> = with_elements.map(|(id, _)| *id).collect();
        // At older cluster versions, operations on a service did not extend to its replicas.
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
        // Replicas have no time limit, but are moved away before the reservation begins.
        let can_leave_in_time = match JobKind::from_spec(spec) {
            Service | Replica => {
                self.has_guarantees()
                    && now_ms.saturating_add(REPLICA_LEAD_MS) < reservation.from_ms
            }
            Command | CommandArray | Script | ScriptArray | Allocation | Pods => false,
        };
        !can_leave_in_time && reservation.excludes(spec, now_ms)
    }
}
