//! A job's request names queues and a reservation. Resolving it gives the nodes, the time limit and the memory that the planner works with.
//!
//! The result is kept in the job's spec beside what was [`Requested`], and `apply` renews it in the same command that changes a queue or a
//! reservation. So planning always sees today's values at no cost, and the rules in this module are part of the log's meaning.

mod layout;

use std::collections::BTreeSet;
use std::fmt::Arguments;
use std::sync::Arc;

use berth_types::{DEFAULT_QUEUE, Fault, GroupSpec, JobSpec, LimitSignal, QueueTerms, Requested};

use crate::command::REQUESTS_SINCE;
use crate::query::can_ever_fit;
use crate::teams::admission::{self, Enrolment};
use crate::{Job, JobKind, State};
pub use layout::with_layouts;

/// A signal that is due before a script begins comes so long after its start, as it does at the latest under Slurm.
const EARLIEST_SIGNAL_MS: u64 = 30_000;

impl State {
    /// True once masters keep requests, and resolve them anew.
    pub fn keeps_requests(&self) -> bool {
        self.cluster_version >= REQUESTS_SINCE
    }

    fn has_partitions(&self) -> bool {
        let mut terms = self
            .queues
            .values()
            .filter_map(|queue| queue.terms.as_ref());
        terms.any(|terms| {
            terms.is_default || !terms.nodes.is_empty() || !terms.node_labels.is_empty()
        }) || self
            .terms_in(DEFAULT_QUEUE)
            .is_some_and(|(_, terms)| terms.state == berth_types::QueueState::Closed)
    }
}

/// A job in one of its queues, before its layouts are sized.
///
/// # Errors
/// If the queue or the job's reservation does not take it.
pub fn in_queue(
    state: &State,
    spec: &Arc<JobSpec>,
    queue: &str,
) -> Result<Arc<JobSpec>, Vec<Fault>> {
    let queue = named(state, spec, queue)?;
    let is_plain = spec.batch.is_none()
        && spec.booking.is_none()
        && spec.requested.is_none()
        && spec.queue == queue
        && state.terms_in(queue).is_none();
    if is_plain && !state.teams.is_active() {
        return Ok(Arc::clone(spec));
    }
    let (mut resolved, mut faults) = fill_in(state, spec, queue)?;
    faults.extend(reservation_fault(state, &resolved));
    faults.extend(admission::time_fault(state, &resolved));
    if (spec.clearance.as_ref()).is_some_and(|clearance| clearance.is_unprivileged) {
        faults.extend(admission::priority_fault(state, &resolved));
    }
    let queues = (0..resolved.groups.len()).map(|group| resolved.names_of(group).1);
    for (name, terms) in BTreeSet::from_iter(queues)
        .into_iter()
        .filter_map(|queue| state.terms_in(queue))
    {
        let has_limits = !terms.limits_qos.is_empty()
            || !terms.job_limit.is_empty()
            || terms.preemptible == Some(true);
        if has_limits && name != state.queue_name(&resolved) {
            let what = format!(
                "the job counts in `{}`, so the limits of `{name}` would not hold",
                resolved.queue
            );
            faults.push(Fault::new(
                "queue",
                what,
                "put all components into one queue",
            ));
        }
        faults.extend(terms.refusals(name, &resolved, &state.teams.names_above(&resolved)));
    }
    // Older masters would drop it.
    resolved.requested.take_if(|_| !state.keeps_requests());
    // One that has got only its team needs no record of its request, like a plain job without teams.
    if is_plain
        && (resolved.time_limit_ms, resolved.priority) == (spec.time_limit_ms, spec.priority)
    {
        resolved.requested = None;
    }
    faults.is_empty().then(|| Arc::new(resolved)).ok_or(faults)
}

/// A pending job as it would be in another of its queues, if that one takes it and could ever run it.
pub fn moved(state: &State, job: &Job, queue: &str) -> Option<Arc<JobSpec>> {
    // The list of queues is that of the first component, and says nothing of the others.
    if job.spec.batch.is_some() && job.spec.groups.len() > 1 {
        return None;
    }
    let spec = in_queue(state, &Arc::new(with_request(state, &job.spec)), queue).ok()?;
    let spec = with_layouts(state, &spec).map_or(spec, Arc::new);
    let fits = || user_limit_fault(state, &spec).is_none() && can_ever_fit(state, &spec).is_ok();
    (spec.queue != job.spec.queue && fits() && state.move_fault(job, &spec).is_none())
        .then_some(spec)
}

/// A running job's spec with only those nodes that its queue has today.
pub fn at_next_start(state: &State, spec: JobSpec) -> JobSpec {
    match spec
        .requested
        .as_ref()
        .map(|_| fill_in(state, &spec, &spec.queue))
    {
        Some(Ok((resolved, _))) => resolved,
        _ => spec,
    }
}

/// A spec that says what was requested. Releases up to 0.3.0 kept no record of it: nodes and labels that equal those of the job's queue
/// or reservation were copied from there.
pub fn with_request(state: &State, spec: &JobSpec) -> JobSpec {
    let inferred = || {
        let mut requested = Requested::of(spec);
        let window = state
            .windows
            .get(spec.booked(|booking| &booking.reservation));
        for (index, group) in requested.groups.iter_mut().enumerate() {
            let terms = state
                .terms_in(spec.names_of(index).1)
                .map(|(_, terms)| terms);
            let is_copy = terms.is_some_and(|terms| terms.nodes == group.nodes)
                || window.is_some_and(|window| window.nodes == group.nodes);
            if is_copy {
                group.nodes.clear();
            }
            if let Some(terms) = terms {
                group
                    .node_labels
                    .retain(|label, value| terms.node_labels.get(label) != Some(value));
                requested.default_time &= default_time_ms(terms) == 0;
            }
        }
        Arc::new(requested)
    };
    JobSpec {
        requested: Some(spec.requested.clone().unwrap_or_else(inferred)),
        ..spec.clone()
    }
}

/// A job's spec by today's settings of its queue. `None` if the queue is deleted: the job keeps what it had.
///
/// A new default never cuts short a job that has started, unless its owner has just moved it.
pub(crate) fn renewed(
    state: &State,
    job: &Job,
    spec: &JobSpec,
    was_moved: bool,
) -> Option<JobSpec> {
    // A component that names no queue is in the job's first one, wherever the job is accounted.
    let groups = spec
        .requested
        .as_ref()
        .map_or(&[][..], |requested| &requested.groups);
    let queue = groups
        .iter()
        .position(|group| group.queue.is_empty())
        .map_or(&*spec.queue, |group| spec.names_of(group).1);
    named(state, spec, queue).ok()?;
    let (mut new, _) = fill_in(state, spec, queue).ok()?;
    new.queue.clone_from(&spec.queue);
    let has_started = match job.kind() {
        JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Pods => {
            job.epoch.0 > 0 && !was_moved
        }
        JobKind::Service => job
            .service
            .as_ref()
            .is_none_or(|service| service.begun.is_some()),
    };
    if has_started {
        (new.time_limit_ms, new.tasks.signal) = (spec.time_limit_ms, spec.tasks.signal);
        for (group, before) in new.groups.iter_mut().zip(&spec.groups) {
            group.layout.clone_from(&before.layout);
        }
    }
    if job.attempt.is_some() || job.is_orphaned() {
        keep_present_nodes(state, job, &mut new);
        return Some(new);
    }
    let is_same = new
        .groups
        .iter()
        .zip(&spec.groups)
        .all(|(group, before)| group.layout == before.layout);
    let fits = |spec: &JobSpec| can_ever_fit(state, spec).is_ok();
    // The leader has sized it with the nodes that pools may yet bring, so a size that fits no better is no reason for a change.
    let resized =
        with_layouts(state, &new).filter(|resized| fits(resized) && !(is_same && fits(&new)));
    Some(resized.unwrap_or(new))
}

/// An attempt runs on where it is. It takes no other node outside its queue.
fn keep_present_nodes(state: &State, job: &Job, spec: &mut JobSpec) {
    for (index, group) in (0..).zip(&mut spec.groups) {
        let places = job
            .attempt
            .iter()
            .flat_map(|attempt| &attempt.tasks)
            .map(|task| &task.placement);
        let ids = BTreeSet::from_iter(
            places
                .filter(|place| place.group == index)
                .map(|place| place.node),
        );
        let nodes = || ids.iter().filter_map(|id| state.nodes.get(id));
        let has_labels = nodes().all(|node| {
            group
                .node_labels
                .iter()
                .all(|(label, value)| node.spec.labels.get(label) == Some(value))
        });
        if !has_labels || group.needs.outside_queue {
            (group.nodes, group.node_labels, group.needs.outside_queue) = Default::default();
        } else if group.nodes.is_empty() {
            continue;
        }
        let missing = Vec::from_iter(
            nodes()
                .map(|node| node.spec.name.clone())
                .filter(|name| !group.nodes.contains(name)),
        );
        group.nodes.extend(missing);
    }
}

/// Checks every name in a job's list of queues.
///
/// # Errors
/// If one does not exist, even though another would take the job.
pub fn check_queues(state: &State, spec: &JobSpec) -> Result<(), Vec<Fault>> {
    spec.queues()
        .try_for_each(|queue| named(state, spec, queue).map(drop))
}

/// The queue that a name means.
fn named<'a>(state: &'a State, spec: &JobSpec, queue: &'a str) -> Result<&'a str, Vec<Fault>> {
    if queue == DEFAULT_QUEUE {
        let mut queues = state.queues.iter();
        let usual =
            queues.find(|(_, queue)| queue.terms.as_ref().is_some_and(|terms| terms.is_default));
        return Ok(usual.map_or(queue, |(name, _)| name));
    }
    let must_exist = match JobKind::of(spec) {
        JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Service => true,
        // Their queue is their namespace unless they name one.
        JobKind::Pods => (spec.pods.as_ref()).is_some_and(|pods| pods.namespace != queue),
    };
    // Until an operator makes partitions, any name will do. From then on, an unknown one would give a job every node.
    if must_exist && !state.queues.contains_key(queue) && state.has_partitions() {
        let what = format!("there is no queue `{}`", queue.escape_debug());
        return Err(vec![Fault::new("queue", what, "`berth queues` lists them")]);
    }
    Ok(queue)
}

/// The request with the values of its queues, and why groups are left without nodes.
fn fill_in(
    state: &State,
    spec: &JobSpec,
    queue: &str,
) -> Result<(JobSpec, Vec<Fault>), Vec<Fault>> {
    let mut requested = spec
        .requested
        .clone()
        .unwrap_or_else(|| Arc::new(Requested::of(spec)));
    let mut spec = spec.as_submitted();
    queue.clone_into(&mut spec.queue);
    name_components(state, &mut spec)?;
    let (qos_priority, mut faults) = Enrolment::of(state, &spec).apply(state, &mut spec);
    if requested.qos_priority != qos_priority {
        Arc::make_mut(&mut requested).qos_priority = qos_priority;
    }
    let window = state
        .windows
        .get(spec.booked(|booking| &booking.reservation));
    let queues =
        Vec::from_iter((0..spec.groups.len()).map(|group| state.terms_in(spec.names_of(group).1)));
    if requested.default_time {
        spec.time_limit_ms = default_time_of(state, &spec);
    }
    for (group, queue) in spec.groups.iter_mut().zip(queues) {
        let fault = window
            .and_then(|window| {
                keep_to(
                    group,
                    &window.nodes,
                    format_args!("reservation `{}`", window.name),
                )
            })
            .or(queue.and_then(|(name, terms)| take_over(group, name, terms)));
        group.needs.outside_queue = fault.is_some();
        faults.extend(fault);
    }
    if let Some(signal) = spec.tasks.signal.filter(|_| spec.batch.is_some()) {
        let before_ms = signal
            .before_ms
            .min(spec.time_limit_ms.saturating_sub(EARLIEST_SIGNAL_MS));
        spec.tasks.signal = (before_ms > 0).then_some(LimitSignal {
            before_ms,
            ..signal
        });
    }
    spec.requested = Some(requested);
    Ok((spec, faults))
}

/// Each component of a script has its own queue. The job is accounted where its GPUs are, so that it bypasses no quota.
fn name_components(state: &State, spec: &mut JobSpec) -> Result<(), Vec<Fault>> {
    let mut with_gpus: Option<String> = None;
    for index in 0..spec.components_mut().len().min(spec.groups.len()) {
        let (queue, group) = (
            named(state, spec, spec.names_of(index).1)?.to_owned(),
            &spec.groups[index],
        );
        let layout = group.layout.as_deref();
        if group.resources.milligpu > 0
            || layout.is_some_and(|layout| layout.whole_nodes || layout.share(1).gpus > 0)
        {
            let first = with_gpus.get_or_insert_with(|| queue.clone());
            if *first != queue {
                let what =
                    format!("components have GPUs or whole nodes in `{first}` and in `{queue}`");
                return Err(vec![Fault::new(
                    "queue",
                    what,
                    "ask for those in one queue",
                )]);
            }
        }
        spec.components_mut()[index].queue = queue;
    }
    if let Some(queue) = with_gpus {
        spec.queue = queue;
    }
    Ok(())
}

/// The time limit of a job that has none of its own: its queue's default, within what its QOS or team allows. A service is meant to run
/// until it is cancelled, so only maximums apply to it.
fn default_time_of(state: &State, spec: &JobSpec) -> u64 {
    let takes_default = match JobKind::of(spec) {
        JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Pods => true,
        JobKind::Service => state.cluster_version < crate::command::RELEASE_0_5,
    };
    let queues = (0..spec.groups.len()).filter_map(|group| state.terms_in(spec.names_of(group).1));
    let of_queue = (state.terms_of(spec).into_iter().chain(queues))
        .map(|(_, terms)| {
            if takes_default {
                default_time_ms(terms)
            } else {
                terms.time_limit_ms
            }
        })
        .find(|ms| *ms > 0);
    let longest = state.longest_time(spec).map(|(_, ms)| ms);
    of_queue.into_iter().chain(longest).min().unwrap_or(0)
}

/// True if a job has what today's teams and QOS give it.
pub(crate) fn is_current(state: &State, spec: &JobSpec) -> bool {
    let has_default_time = (spec.requested.as_ref())
        .map_or(spec.time_limit_ms == 0, |requested| requested.default_time);
    Enrolment::of(state, spec).matches(spec)
        && (!has_default_time || spec.time_limit_ms == default_time_of(state, spec))
}

/// True if a resolved job has taken nothing from a queue or a reservation, and is [current](is_current). In a queue that gives its jobs
/// nothing, renewing it would only copy it.
pub(crate) fn is_plain_and_current(state: &State, spec: &JobSpec) -> bool {
    let is_plain = spec.requested.as_ref().is_none_or(|requested| {
        spec.groups
            .iter()
            .zip(&requested.groups)
            .all(|(group, requested)| {
                group.layout.is_none()
                    && (&group.nodes, &group.node_labels)
                        == (&requested.nodes, &requested.node_labels)
            })
    });
    is_plain
        && spec.batch.is_none()
        && spec.booked(|booking| &booking.reservation).is_empty()
        && is_current(state, spec)
}

fn default_time_ms(terms: &QueueTerms) -> u64 {
    Some(terms.default_time_ms)
        .filter(|ms| *ms > 0)
        .unwrap_or(terms.time_limit_ms)
}

/// True if jobs take over the same from both.
pub(crate) fn resolves_alike(one: &QueueTerms, other: &QueueTerms) -> bool {
    (&one.nodes, &one.node_labels, one.mem_per_cpu_bytes)
        == (&other.nodes, &other.node_labels, other.mem_per_cpu_bytes)
        && (one.cpus_per_gpu, one.mem_per_gpu_bytes)
            == (other.cpus_per_gpu, other.mem_per_gpu_bytes)
        && default_time_ms(one) == default_time_ms(other)
}

fn take_over(group: &mut GroupSpec, name: &str, terms: &QueueTerms) -> Option<Fault> {
    if let Some(layout) = &mut group.layout {
        let has_gpus = layout.share(1).gpus > 0;
        if has_gpus && terms.cpus_per_gpu > 0 && !layout.names_cpus() {
            Arc::make_mut(layout).cpus_per_gpu = terms.cpus_per_gpu;
        }
        match has_gpus && terms.mem_per_gpu_bytes > 0 {
            _ if layout.names_memory() => {}
            true => Arc::make_mut(layout).mem_per_gpu_bytes = terms.mem_per_gpu_bytes,
            false => Arc::make_mut(layout).mem_per_cpu_bytes = terms.mem_per_cpu_bytes,
        }
    }
    for (label, value) in &terms.node_labels {
        if group
            .node_labels
            .entry(label.clone())
            .or_insert_with(|| value.clone())
            != value
        {
            let what = format!("the nodes of queue `{name}` have {label}={value}");
            return Some(Fault::new(
                "node_labels",
                what,
                "drop that label, or name another queue",
            ));
        }
    }
    keep_to(group, &terms.nodes, format_args!("queue `{name}`"))
}

/// Leaves a group only those of its nodes that are among these, unless there are none.
fn keep_to(group: &mut GroupSpec, nodes: &[String], whose: Arguments<'_>) -> Option<Fault> {
    if group.nodes.is_empty() {
        group.nodes = nodes.to_vec();
    } else if group.nodes.iter().any(|name| nodes.contains(name)) {
        group.nodes.retain(|name| nodes.contains(name));
    } else if !nodes.is_empty() {
        return Some(Fault::new(
            "nodes",
            format!("none of them belongs to {whose}"),
            "name others, or none",
        ));
    }
    None
}

fn reservation_fault(state: &State, spec: &JobSpec) -> Option<Fault> {
    let name = Some(spec.booked(|booking| &booking.reservation)).filter(|name| !name.is_empty())?;
    let what = match state
        .windows
        .get(name)
        .filter(|window| window.until_ms > state.time_ms)
    {
        None => "does not exist",
        Some(window) if window.admits(spec, &state.teams.names_above(spec)) => return None,
        Some(_) => "is for other users and accounts",
    };
    Some(Fault::new(
        "reservation",
        format!("`{}` {what}", name.escape_debug()),
        "see `berth reservations`",
    ))
}

/// For a job that is larger than all that its user, team or QOS may have.
pub fn user_limit_fault(state: &State, spec: &JobSpec) -> Option<Fault> {
    if let Some(fault) = admission::size_fault(state, spec) {
        return Some(fault);
    }
    let (name, terms) = state.terms_of(spec)?;
    (1..spec.min_milligpu())
        .contains(&terms.user_limit_milligpu)
        .then(|| {
            let most = crate::query::shortage::gpus_of(terms.user_limit_milligpu);
            let what = format!("queue `{name}` gives one user at most {most}");
            Fault::new("queue", what, "ask for fewer, or see `berth queues`")
        })
}
