//! Pending jobs by what they ask for, so that a planner can pass over all those that ask for what is not there.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{GroupSpec, JobSpec};
use imbl::{OrdMap, OrdSet};

use super::State;
use super::job::{Job, PendingKey};

/// So many of a line's latest jobs are searched for an equal spec, since a user's sweeps interleave.
const RECENT_SPECS: usize = 8;

/// What a pending job asks for. Equal for jobs of one user that fit the same places and go by the same rules.
#[derive(Clone, Debug)]
pub struct Asked {
    queue: Option<Arc<str>>,
    spec: Arc<JobSpec>,
    is_plain: bool,
}

/// Pending jobs by what they ask for; each line in the order of their turn.
pub(crate) type Lines = OrdMap<Asked, OrdSet<PendingKey>>;

impl Asked {
    /// By this job, which goes by the rules of this queue.
    pub fn by(job: &Job, queue: Option<Arc<str>>) -> Self {
        Self {
            queue,
            spec: Arc::clone(&job.spec),
            is_plain: Self::is_plain_of(job),
        }
    }

    /// See [`is_plain`](Self::is_plain).
    pub fn is_plain_of(job: &Job) -> bool {
        job.not_before_ms == 0 && !job.spec.start_now
    }

    /// True for jobs that simply wait if they do not fit: they were never made to back off, and are not for now only.
    pub fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// The queue whose rules hold for them; `None` if no queue has any.
    pub fn queue(&self) -> Option<&str> {
        self.queue.as_deref()
    }

    /// Their queue and team.
    pub fn lane(&self) -> crate::teams::LaneKey<'_> {
        (
            self.queue().unwrap_or(berth_types::DEFAULT_QUEUE),
            self.spec.team(),
        )
    }

    /// True if their sizes follow from the nodes that there are.
    pub(crate) fn has_layout(&self) -> bool {
        has_layout(&self.spec)
    }

    /// The spec of any job that has been in the line, so masters may differ in which.
    pub fn spec(&self) -> &Arc<JobSpec> {
        &self.spec
    }
}

/// What decides which node reservations are in a job's way beside its time limit, whether it can wait, and whether it is resized when
/// nodes join.
fn rules(spec: &JobSpec) -> (&str, [bool; 3]) {
    let flags = [spec.service.is_some(), spec.start_now, has_layout(spec)];
    (spec.booked(|own| &own.reservation), flags)
}

/// What decides which limits of teams and QOS hold for a job, and which queues can pause it.
fn class(spec: &JobSpec) -> impl Ord {
    let clearance = spec
        .clearance
        .as_ref()
        .map(|known| (known.team, known.lost_team, known.lost_qos));
    let queues = (spec.groups.len() > 1)
        .then(|| Vec::from_iter((0..spec.groups.len()).map(|group| spec.names_of(group).1)));
    (clearance.unwrap_or_default(), spec.qos(), queues)
}

fn has_layout(spec: &JobSpec) -> bool {
    spec.requested.is_some() && spec.groups.iter().any(|group| group.layout.is_some())
}

/// For a job that names several queues: what decides which of them take it.
fn choice(spec: &JobSpec) -> Option<impl Ord> {
    let booking = spec
        .booking
        .as_ref()
        .filter(|_| spec.has_several_queues())?;
    let names = (
        &booking.other_queues,
        &booking.account,
        &booking.qos,
        &booking.reservation,
    );
    Some((
        spec.queues().next(),
        names,
        spec.time_limit_ms,
        spec.priority,
    ))
}

impl Ord for Asked {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_request = || match Arc::ptr_eq(&self.spec, &other.spec) {
            true => Ordering::Equal,
            false => (self.spec.user.cmp(&other.spec.user))
                .then_with(|| Request(&self.spec.groups).cmp(&Request(&other.spec.groups)))
                .then_with(|| choice(&self.spec).cmp(&choice(&other.spec)))
                .then_with(|| rules(&self.spec).cmp(&rules(&other.spec)))
                .then_with(|| class(&self.spec).cmp(&class(&other.spec))),
        };
        (self.is_plain.cmp(&other.is_plain))
            .then_with(|| self.queue.cmp(&other.queue))
            .then_with(by_request)
    }
}

impl PartialOrd for Asked {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Asked {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Asked {}

/// Sort key that makes equal requests equal: everything of the groups that bears on placement.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a>(pub &'a [GroupSpec]);

impl Request<'_> {
    fn selects(group: &GroupSpec) -> (bool, &[String]) {
        (group.layout.as_deref()).map_or((false, &[]), |own| (own.whole_nodes, &own.features))
    }

    fn cmp_group(a: &GroupSpec, b: &GroupSpec) -> Ordering {
        let numbers = |g: &GroupSpec| {
            let r = &g.resources;
            let workers = (g.min_workers, g.max_workers);
            (
                r.milligpu,
                workers,
                r.millicpu,
                r.mem_bytes,
                r.gpu_mem_bytes,
                r.slice_milligpu,
            )
        };
        numbers(a)
            .cmp(&numbers(b))
            .then_with(|| a.resources.gpu_types.cmp(&b.resources.gpu_types))
            .then_with(|| a.resources.counted.cmp(&b.resources.counted))
            .then_with(|| a.node_labels.cmp(&b.node_labels))
            .then_with(|| a.needs.cmp(&b.needs))
            .then_with(|| a.sizes.cmp(&b.sizes))
            .then_with(|| Self::selects(a).cmp(&Self::selects(b)))
            .then_with(|| (a.within, a.leased_ports()).cmp(&(b.within, b.leased_ports())))
            .then_with(|| a.resources.per_node.cmp(&b.resources.per_node))
            .then_with(|| (&a.nodes, &a.exclude_nodes).cmp(&(&b.nodes, &b.exclude_nodes)))
    }
}

impl Ord for Request<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.len().cmp(&other.0.len()).then_with(|| {
            (self.0.iter().zip(other.0))
                .map(|(a, b)| Self::cmp_group(a, b))
                .find(|order| order.is_ne())
                .unwrap_or(Ordering::Equal)
        })
    }
}

impl PartialOrd for Request<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Request<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Request<'_> {}

impl State {
    /// Lets a new job share an equal spec, or else the equal parts of the newest job's. Loops and sweeps submit much the same many
    /// times, and the spec is most of a job's memory.
    pub(crate) fn share_spec(&self, job: &mut Job) {
        if let Some(equal) = self.equal_spec(job) {
            job.spec = equal;
        } else if let Some((_, newest)) = self.jobs.get_max() {
            share_parts(&mut job.spec, &newest.spec);
        }
    }

    /// Looks at the newest job, and at the latest ones in this job's line.
    fn equal_spec(&self, job: &Job) -> Option<Arc<JobSpec>> {
        let if_equal = |other: &Job| (other.spec == job.spec).then(|| Arc::clone(&other.spec));
        if_equal(&self.jobs.get_max()?.1).or_else(|| {
            let line = self
                .lines
                .get(&Asked::by(job, self.queue_of(&job.spec).cloned()))?;
            line.iter()
                .rev()
                .take(RECENT_SPECS)
                .find_map(|key| if_equal(self.jobs.get(&key.job)?))
        })
    }

    /// Shares equal specs again after a snapshot, which has a copy for each job.
    pub(crate) fn share_specs(&mut self) {
        let mut latest: BTreeMap<Asked, Vec<Arc<JobSpec>>> = BTreeMap::new();
        for id in Vec::from_iter(self.jobs.keys().copied()) {
            let job = Arc::make_mut(&mut self.jobs[&id]);
            let recent = latest.entry(Asked::by(job, None)).or_default();
            if let Some(equal) = recent.iter().find(|spec| **spec == job.spec) {
                job.spec = Arc::clone(equal);
                continue;
            }
            if let Some(newest) = recent.first() {
                share_parts(&mut job.spec, newest);
            }
            recent.truncate(RECENT_SPECS - 1);
            recent.insert(0, Arc::clone(&job.spec));
        }
    }
}

fn share_parts(spec: &mut Arc<JobSpec>, other: &JobSpec) {
    fn share<T: Clone + PartialEq>(part: &mut T, other: &T) {
        if part == other {
            part.clone_from(other);
        }
    }
    // A bare spec is not worth a copy.
    if spec.origin.is_none() && spec.requested.is_none() && spec.launcher.is_none() {
        return;
    }
    let spec = Arc::make_mut(spec);
    share(&mut spec.origin, &other.origin);
    share(&mut spec.requested, &other.requested);
    share(&mut spec.clearance, &other.clearance);
    share(&mut spec.launcher, &other.launcher);
    share(&mut spec.setup, &other.setup);
    share(&mut spec.booking, &other.booking);
    for (group, other) in spec.groups.iter_mut().zip(&other.groups) {
        share(&mut group.layout, &other.layout);
    }
}

/// A job joins those that wait.
pub(super) fn join(
    pending: &mut OrdSet<PendingKey>,
    lines: &mut Lines,
    job: &Job,
    queue: Option<Arc<str>>,
) {
    let key = job.pending_key();
    pending.insert(key);
    let asked = Asked::by(job, queue);
    lines.entry(asked).or_default().insert(key);
}

/// A job waits no more.
pub(super) fn leave(
    pending: &mut OrdSet<PendingKey>,
    lines: &mut Lines,
    job: &Job,
    queue: Option<Arc<str>>,
) {
    let key = job.pending_key();
    if pending.remove(&key).is_none() {
        return;
    }
    let asked = Asked::by(job, queue);
    let is_empty = lines.get_mut(&asked).is_some_and(|line| {
        line.remove(&key);
        line.is_empty()
    });
    if is_empty {
        lines.remove(&asked);
    }
}
