//! Groups pending jobs by their requests, so that a planner can skip a whole group that does not fit.

use std::cmp::Ordering;
use std::sync::Arc;

use berth_types::{DEFAULT_QUEUE, GroupSpec, JobId, JobSpec};

use super::{Job, JobKind, State};
use crate::resolve::group_queues;
use crate::teams::TeamQueueKey;

/// The key of a request group. It is equal for jobs of one user that fit the same placements and have the same limits.
#[derive(Clone, Debug)]
pub struct RequestKey {
    queue: Option<Arc<str>>,
    spec: Arc<JobSpec>,
    is_plain: bool,
}

impl RequestKey {
    /// Returns the key of a job to which the settings of `queue` apply.
    pub fn for_job(job: &Job, queue: Option<Arc<str>>) -> Self {
        Self {
            queue,
            spec: Arc::clone(&job.spec),
            is_plain: Self::is_plain_job(job),
        }
    }

    /// See [`is_plain`](Self::is_plain).
    pub fn is_plain_job(job: &Job) -> bool {
        job.not_before_ms == 0 && !job.spec.start_now
    }

    /// True for jobs that simply wait if they do not fit: they have neither an earliest start time nor `start_now`.
    pub fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Returns the queue whose settings apply; `None` if no queue is configured.
    pub fn queue(&self) -> Option<&str> {
        self.queue.as_deref()
    }

    pub fn team_queue(&self) -> TeamQueueKey<'_> {
        (self.queue().unwrap_or(DEFAULT_QUEUE), self.spec.team())
    }

    /// True if the jobs' sizes depend on the cluster's nodes.
    pub(crate) fn has_layout(&self) -> bool {
        has_layout(&self.spec)
    }

    /// Returns the spec of some job that has been in the group. Which one may differ between masters.
    pub fn spec(&self) -> &Arc<JobSpec> {
        &self.spec
    }
}

/// Returns the fields that decide which node reservations block a job (apart from its time limit), whether it can wait,
/// whether it is resized when nodes join, and whether it is exempt from capacity holds.
fn reservation_key(spec: &JobSpec) -> impl Ord {
    let reservation = spec.reservation();
    let is_service = JobKind::from_spec(spec).serves_requests();
    (
        reservation,
        is_service,
        spec.start_now,
        has_layout(spec),
        spec.completes_gang(),
    )
}

/// Returns the fields that decide which team and QOS limits apply to a job, and which queues can pause it.
fn limits_key(spec: &JobSpec) -> impl Ord {
    let authorization = spec
        .authorization
        .as_ref()
        .map(|auth| (auth.team, auth.lost_team, auth.lost_qos));
    let queues = (spec.groups.len() > 1).then(|| Vec::from_iter(group_queues(spec)));
    (authorization.unwrap_or_default(), spec.qos(), queues)
}

/// True if the job has a Slurm layout, and the original request from which to size it again.
fn has_layout(spec: &JobSpec) -> bool {
    spec.requested.is_some() && spec.groups.iter().any(|group| group.layout.is_some())
}

/// Returns the fields that decide which queues accept a job, if it names several.
fn queue_choice_key(spec: &JobSpec) -> Option<impl Ord> {
    if !spec.has_several_queues() {
        return None;
    }
    let accounting = spec.accounting.as_ref()?;
    Some((
        spec.queues().next(),
        &accounting.other_queues,
        &accounting.account,
        &accounting.qos,
        &accounting.reservation,
        spec.time_limit_ms,
        spec.priority,
    ))
}

fn cmp_requests(a: &Arc<JobSpec>, b: &Arc<JobSpec>) -> Ordering {
    if Arc::ptr_eq(a, b) {
        return Ordering::Equal;
    }
    a.user
        .cmp(&b.user)
        .then_with(|| PlacementKey(&a.groups).cmp(&PlacementKey(&b.groups)))
        .then_with(|| queue_choice_key(a).cmp(&queue_choice_key(b)))
        .then_with(|| reservation_key(a).cmp(&reservation_key(b)))
        .then_with(|| limits_key(a).cmp(&limits_key(b)))
}

impl Ord for RequestKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.is_plain
            .cmp(&other.is_plain)
            .then_with(|| self.queue.cmp(&other.queue))
            .then_with(|| cmp_requests(&self.spec, &other.spec))
    }
}

impl PartialOrd for RequestKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for RequestKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for RequestKey {}

/// A sort key over all fields of a job's groups that affect placement.
#[derive(Clone, Copy, Debug)]
pub struct PlacementKey<'a>(pub &'a [GroupSpec]);

impl PlacementKey<'_> {
    fn layout_key(group: &GroupSpec) -> (bool, &[String]) {
        group.layout.as_deref().map_or((false, &[]), |layout| {
            (layout.whole_nodes, &layout.features)
        })
    }

    fn cmp_group(a: &GroupSpec, b: &GroupSpec) -> Ordering {
        let numbers = |group: &GroupSpec| {
            (
                group.resources.milligpu,
                group.min_workers,
                group.max_workers,
                group.resources.millicpu,
                group.resources.mem_bytes,
                group.resources.gpu_mem_bytes,
                group.resources.slice_milligpu,
            )
        };
        numbers(a)
            .cmp(&numbers(b))
            .then_with(|| a.resources.gpu_types.cmp(&b.resources.gpu_types))
            .then_with(|| a.resources.counted.cmp(&b.resources.counted))
            .then_with(|| a.node_labels.cmp(&b.node_labels))
            .then_with(|| a.needs.cmp(&b.needs))
            .then_with(|| a.sizes.cmp(&b.sizes))
            .then_with(|| Self::layout_key(a).cmp(&Self::layout_key(b)))
            .then_with(|| (a.within, a.leased_ports()).cmp(&(b.within, b.leased_ports())))
            .then_with(|| a.resources.per_node.cmp(&b.resources.per_node))
            .then_with(|| (&a.nodes, &a.exclude_nodes).cmp(&(&b.nodes, &b.exclude_nodes)))
    }
}

impl Ord for PlacementKey<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        if std::ptr::eq(self.0, other.0) {
            return Ordering::Equal;
        }
        self.0.len().cmp(&other.0.len()).then_with(|| {
            self.0
                .iter()
                .zip(other.0)
                .map(|(a, b)| Self::cmp_group(a, b))
                .find(|order| order.is_ne())
                .unwrap_or(Ordering::Equal)
        })
    }
}

impl PartialOrd for PlacementKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for PlacementKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for PlacementKey<'_> {}

impl State {
    pub(super) fn request_key_of(&self, job: &Job) -> RequestKey {
        RequestKey::for_job(job, self.queue_of(&job.spec).cloned())
    }

    pub(crate) fn add_pending(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let key = job.pending_key();
        let request = self.request_key_of(job);
        self.pending.insert(key);
        // imbl's `entry` would search twice.
        match self.request_groups.get_mut(&request) {
            Some(group) => _ = group.insert(key),
            None => _ = self.request_groups.insert(request, imbl::OrdSet::unit(key)),
        }
        if job.delay.fifo_start_ms.is_some() {
            self.overtaken.insert(key);
        }
    }

    pub(crate) fn remove_pending(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let key = job.pending_key();
        let was_pending = self.pending.remove(&key).is_some();
        if was_pending {
            let request = self.request_key_of(job);
            if let Some(group) = self.request_groups.get_mut(&request) {
                group.remove(&key);
                if group.is_empty() {
                    self.request_groups.remove(&request);
                }
            }
        }
        if job.delay.fifo_start_ms.is_some() {
            self.overtaken.remove(&key);
        }
    }
}
