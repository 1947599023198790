//! What a job takes over from its queue and its reservation when it is submitted: nodes, a time limit, memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::State;
use berth_types::rules::RELEASE_0_3;
use berth_types::{DEFAULT_QUEUE, Fault, GroupSpec, JobSpec, LimitSignal, MILLI, QueueTerms};

/// A signal that is due before a script begins comes so long after its start, as it does at the latest under Slurm.
const EARLIEST_SIGNAL_MS: u64 = 30_000;

/// The job in this queue, and without what some master would drop.
pub(super) fn on_terms(
    state: &State,
    spec: &Arc<JobSpec>,
    queue: &str,
) -> Result<Arc<JobSpec>, Vec<Fault>> {
    let mut spec = Arc::clone(spec);
    let by_gpus = |group: &GroupSpec| group.resources.cpus_by_gpus;
    if state.cluster_version < RELEASE_0_3 && spec.groups.iter().any(by_gpus) {
        for group in &mut Arc::make_mut(&mut spec).groups {
            group.resources.cpus_by_gpus = false;
        }
    }
    let queue = named(state, &spec, queue)?;
    if spec.queue != queue {
        queue.clone_into(&mut Arc::make_mut(&mut spec).queue);
    }
    in_reservation(state, &mut spec).map_err(|fault| vec![fault])?;
    let mut faults = Vec::new();
    if spec
        .batch
        .as_ref()
        .is_some_and(|own| !own.components.is_empty())
    {
        faults = by_component(state, Arc::make_mut(&mut spec))?;
    } else if let Some((name, terms)) = state.terms_of(&spec) {
        let own = Arc::make_mut(&mut spec);
        take_time(own, terms);
        faults.extend(
            own.groups
                .iter_mut()
                .try_for_each(|group| take_over(group, name, terms))
                .err(),
        );
        faults.extend(terms.refusals(name, &spec));
    }
    if spec.pods.as_ref().is_some_and(|pods| pods.completes_gang) {
        Arc::make_mut(&mut spec).priority = spec.priority.saturating_add(1);
    }
    if let Some(signal) = spec.tasks.signal.filter(|_| spec.batch.is_some()) {
        let before_ms = signal
            .before_ms
            .min(spec.time_limit_ms.saturating_sub(EARLIEST_SIGNAL_MS));
        Arc::make_mut(&mut spec).tasks.signal = (before_ms > 0).then_some(LimitSignal {
            before_ms,
            ..signal
        });
    }
    if faults.is_empty() {
        Ok(spec)
    } else {
        Err(faults)
    }
}

/// The queue that a name means.
fn named<'a>(state: &'a State, spec: &JobSpec, queue: &'a str) -> Result<&'a str, Vec<Fault>> {
    let usual = state
        .terms
        .iter()
        .find(|(_, terms)| queue == DEFAULT_QUEUE && terms.is_default);
    let queue = usual.map_or(queue, |(name, _)| name);
    // Until an operator makes partitions, a script runs whichever it names.
    let has_partitions = || {
        state.terms.values().any(|terms| {
            terms.is_default || !terms.nodes.is_empty() || !terms.node_labels.is_empty()
        })
    };
    if spec.batch.is_some()
        && queue != DEFAULT_QUEUE
        && !state.queues.contains_key(queue)
        && has_partitions()
    {
        let what = format!("there is no queue `{}`", queue.escape_debug());
        return Err(vec![Fault::new("queue", what, "`sinfo` lists them")]);
    }
    Ok(queue)
}

/// The name and the terms that hold in a queue.
fn terms_in<'a>(state: &'a State, queue: &str) -> Option<(&'a str, &'a QueueTerms)> {
    state.terms_of(&JobSpec {
        queue: queue.to_owned(),
        ..JobSpec::default()
    })
}

/// Each group keeps to the terms of its own queue. The job is booked where its GPUs are, so that no quota is passed by.
fn by_component(state: &State, spec: &mut JobSpec) -> Result<Vec<Fault>, Vec<Fault>> {
    let own = |group| named(state, spec, spec.names_of(group).1).map(str::to_owned);
    let queues = (0..spec.groups.len())
        .map(own)
        .collect::<Result<Vec<_>, _>>()?;
    let has_gpus = |group: &GroupSpec| {
        let layout = group.layout.as_deref();
        group.resources.milligpu > 0
            || layout.is_some_and(|own| own.whole_nodes || own.share(1).gpus > 0)
    };
    let with_gpus = spec
        .groups
        .iter()
        .zip(&queues)
        .filter(|(group, _)| has_gpus(group));
    let mut with_gpus = with_gpus.map(|(_, queue)| queue);
    let booked = with_gpus.next().unwrap_or(&spec.queue).clone();
    if let Some(other) = with_gpus.find(|queue| **queue != booked) {
        let what = format!("components have GPUs or whole nodes in `{booked}` and in `{other}`");
        return Err(vec![Fault::new(
            "queue",
            what,
            "ask for those in one queue",
        )]);
    }
    spec.queue = booked;
    state
        .terms_of(spec)
        .inspect(|(_, terms)| take_time(spec, terms));
    let mut faults = Vec::new();
    for (index, queue) in queues.iter().enumerate() {
        if let Some((name, terms)) = terms_in(state, queue) {
            take_time(spec, terms);
            faults.extend(take_over(&mut spec.groups[index], name, terms).err());
        }
    }
    for (name, terms) in BTreeSet::from_iter(&queues)
        .into_iter()
        .filter_map(|queue| terms_in(state, queue))
    {
        faults.extend(terms.refusals(name, spec));
    }
    let components = spec
        .batch
        .iter_mut()
        .flat_map(|own| &mut Arc::make_mut(own).components);
    components
        .zip(queues)
        .for_each(|(own, queue)| own.queue = queue);
    Ok(faults)
}

/// The job without the nodes and labels that are those of its queues.
pub(super) fn without_terms(state: &State, spec: &JobSpec) -> JobSpec {
    let mut bare = spec.clone();
    for (index, group) in bare.groups.iter_mut().enumerate() {
        let Some((_, terms)) = terms_in(state, spec.names_of(index).1) else {
            continue;
        };
        if group.nodes == terms.nodes {
            group.nodes.clear();
        }
        (group.node_labels).retain(|label, value| terms.node_labels.get(label) != Some(value));
    }
    bare
}

fn take_time(spec: &mut JobSpec, terms: &QueueTerms) {
    if spec.time_limit_ms == 0 {
        spec.time_limit_ms = Some(terms.default_time_ms)
            .filter(|ms| *ms > 0)
            .unwrap_or(terms.time_limit_ms);
    }
}

fn take_over(group: &mut GroupSpec, name: &str, terms: &QueueTerms) -> Result<(), Fault> {
    keep_to(group, &terms.nodes, format_args!("queue `{name}`"))?;
    for (label, value) in &terms.node_labels {
        if group
            .node_labels
            .entry(label.clone())
            .or_insert_with(|| value.clone())
            != value
        {
            let what = format!("the nodes of queue `{name}` have {label}={value}");
            return Err(Fault::new(
                "node_labels",
                what,
                "drop that label, or name another queue",
            ));
        }
    }
    if let Some(layout) = group.layout.as_mut().filter(|own| !own.names_memory()) {
        Arc::make_mut(layout).mem_per_cpu_bytes = terms.mem_per_cpu_bytes;
    }
    Ok(())
}

fn in_reservation(state: &State, spec: &mut Arc<JobSpec>) -> Result<(), Fault> {
    let name = spec.booked(|own| &own.reservation);
    if name.is_empty() {
        return Ok(());
    }
    let refused = |what: &str| {
        Fault::new(
            "reservation",
            format!("`{}` {what}", name.escape_debug()),
            "see `berth reservations`",
        )
    };
    let window = state
        .windows
        .get(name)
        .filter(|own| own.until_ms > state.time_ms);
    let window = window.ok_or_else(|| refused("does not exist"))?;
    if !window.admits(spec) {
        return Err(refused("is for other users and accounts"));
    }
    let mut groups = Arc::make_mut(spec).groups.iter_mut();
    groups.try_for_each(|group| {
        keep_to(
            group,
            &window.nodes,
            format_args!("reservation `{}`", window.name),
        )
    })
}

/// Leaves a group only those of its nodes that are among these, unless there are none.
fn keep_to(
    group: &mut GroupSpec,
    nodes: &[String],
    whose: std::fmt::Arguments<'_>,
) -> Result<(), Fault> {
    if nodes.is_empty() {
        return Ok(());
    }
    if group.nodes.is_empty() {
        group.nodes = nodes.to_vec();
    }
    group.nodes.retain(|name| nodes.contains(name));
    let outside = || {
        Fault::new(
            "nodes",
            format!("none of them belongs to {whose}"),
            "name others, or none",
        )
    };
    (!group.nodes.is_empty()).then_some(()).ok_or_else(outside)
}

/// Refuses a job that is larger than all that its user may have.
pub(super) fn within_user_limit(state: &State, spec: &JobSpec) -> Result<(), Fault> {
    match state.terms_of(spec) {
        Some((name, terms)) if (1..spec.min_milligpu()).contains(&terms.user_limit_milligpu) => {
            let most = terms.user_limit_milligpu as f64 / f64::from(MILLI);
            let what = format!("queue `{name}` gives one user at most {most} GPUs");
            Err(Fault::new(
                "queue",
                what,
                "ask for fewer, or see `berth queues`",
            ))
        }
        _ => Ok(()),
    }
}
