//! Jobs as Slurm lists them: one row for each component, for each element that has started, and for the rest of an array.

use std::collections::BTreeMap;

use berth_types::slurm_job::{DEADLINE_REASON, EPILOG_REASON, SCRIPT_STEP};
use berth_types::{
    AttemptEnd, AttemptPhase, GroupSpec, Indices, JobId, JobState, JobView, NodeId, Outcome,
    StepExit, StepRecord, hostlist,
};

/// Slurm's states, and their short names. Lists have them in this order.
pub const STATES: [(&str, &str); 24] = [
    ("PENDING", "PD"),
    ("RUNNING", "R"),
    ("SUSPENDED", "S"),
    ("COMPLETED", "CD"),
    ("CANCELLED", "CA"),
    ("FAILED", "F"),
    ("TIMEOUT", "TO"),
    ("NODE_FAIL", "NF"),
    ("PREEMPTED", "PR"),
    ("BOOT_FAIL", "BF"),
    ("DEADLINE", "DL"),
    ("OUT_OF_MEMORY", "OOM"),
    ("COMPLETING", "CG"),
    ("CONFIGURING", "CF"),
    ("RESIZING", "RS"),
    ("RESV_DEL_HOLD", "RD"),
    ("REQUEUED", "RQ"),
    ("REQUEUE_FED", "RF"),
    ("REQUEUE_HOLD", "RH"),
    ("REVOKED", "RV"),
    ("SIGNALING", "SI"),
    ("SPECIAL_EXIT", "SE"),
    ("STAGE_OUT", "SO"),
    ("STOPPED", "ST"),
];

/// A line of a list.
#[derive(Clone, Debug)]
pub struct Row<'a> {
    /// The job, or the array.
    pub job: &'a JobView,
    /// Elements that have not started.
    pub rest: Option<Indices>,
    /// Those never will.
    pub is_given_up: bool,
    /// The array's limit.
    pub throttle: u32,
    /// Which group, if a batch job has several.
    pub component: Option<usize>,
    /// An attempt before its last, by its place in [`JobView::past`].
    pub earlier: Option<usize>,
    /// It is the last element of an array that was asked about.
    pub is_last: bool,
}

/// One attempt.
#[derive(Clone, Debug)]
pub(super) struct Run<'a> {
    pub(super) epoch: berth_types::Epoch,
    pub(super) started_ms: u64,
    pub(super) ended_ms: Option<u64>,
    pub(super) end: Option<&'a AttemptEnd>,
    pub(super) nodes: Vec<NodeId>,
    pub(super) usage: Option<&'a berth_types::Usage>,
}

/// The rows of these jobs, which have the elements of their arrays among them. With `singly`, each element has its own.
pub fn rows(jobs: &[JobView], singly: bool) -> Vec<Row<'_>> {
    let mut elements = BTreeMap::<JobId, BTreeMap<u32, &JobView>>::new();
    for (job, of) in jobs.iter().filter_map(|job| Some((job, job.element?))) {
        elements.entry(of.array).or_default().insert(of.index, job);
    }
    let (mut all, none) = (Vec::new(), BTreeMap::new());
    for job in jobs.iter().filter(|job| job.array.is_some()) {
        all.extend(of_array(
            job,
            &elements.remove(&job.id).unwrap_or_else(|| none.clone()),
            singly,
        ));
    }
    let alone = jobs
        .iter()
        .filter(|job| job.array.is_none() && job.element.is_none() && job.service.is_none());
    for job in alone.chain(elements.values().flat_map(|own| own.values().copied())) {
        match job.spec.groups.len() {
            several @ 2.. if job.spec.batch.is_some() => all.extend((0..several).map(|at| Row {
                component: Some(at),
                ..Row::of(job)
            })),
            _ => all.push(Row::of(job)),
        }
    }
    all.sort_by_key(|row| {
        (
            row.array_id().unwrap_or(row.job.id),
            row.rest.is_some(),
            row.index(),
            row.component,
        )
    });
    all
}

/// An element with other settings than its array has a row of its own.
fn settings(job: &JobView) -> impl PartialEq {
    let spec = &job.spec;
    (
        &spec.name,
        &spec.queue,
        spec.priority,
        spec.time_limit_ms,
        &spec.booking,
    )
}

fn of_array<'a>(
    job: &'a JobView,
    elements: &BTreeMap<u32, &'a JobView>,
    singly: bool,
) -> Vec<Row<'a>> {
    let (Some(spec), Some(array)) = (&job.spec.array, &job.array) else {
        return Vec::new();
    };
    let (mut all, mut waiting, mut missing) = (Vec::new(), Vec::new(), Vec::new());
    for (position, index) in (0u32..).zip(spec.indices.iter()) {
        match elements.get(&index) {
            Some(own)
                if own.state == JobState::Pending
                    && own.past.is_empty()
                    && settings(own) == settings(job)
                    && (job.reason == own.reason
                        || !(Row::of(own).is_held() || Row::of(job).is_held())) =>
            {
                waiting.push(index)
            }
            Some(own) => all.push(Row {
                throttle: array.limit,
                is_last: position + 1 == spec.len(),
                ..Row::of(own)
            }),
            None if position >= array.jobs
                && array.skipped.position(position).is_none()
                && !job.state.is_final() =>
            {
                waiting.push(index)
            }
            None => missing.push(index),
        }
    }
    // Otherwise some of them have run, and are not in this list.
    let listed = elements
        .values()
        .filter(|own| own.state == JobState::Cancelled)
        .count();
    if missing.len() + listed != array.cancelled as usize {
        missing.clear();
    }
    for (indices, is_given_up) in [(waiting, false), (missing, true)] {
        let parts = indices.chunks(if singly { 1 } else { usize::MAX });
        all.extend(parts.map(|part| Row {
            rest: Some(Indices::of_numbers(part.iter().copied())),
            is_given_up,
            throttle: array.limit,
            ..Row::of(job)
        }));
    }
    all
}

impl<'a> Row<'a> {
    /// Of a job as a whole.
    pub fn of(job: &'a JobView) -> Self {
        Self {
            job,
            rest: None,
            is_given_up: false,
            throttle: 0,
            component: None,
            earlier: None,
            is_last: false,
        }
    }

    /// The array that it belongs to.
    pub fn array_id(&self) -> Option<JobId> {
        self.job
            .element
            .map(|of| of.array)
            .or(self.rest.as_ref().map(|_| self.job.id))
    }

    /// The id in `sacct` and `scontrol show job`. Slurm's last element has that of its array, and clients look for it there.
    pub(super) fn recorded_id(&self) -> JobId {
        self.array_id()
            .filter(|_| self.is_last)
            .unwrap_or(self.job.id)
    }

    /// Which element it is, if it is one.
    pub fn index(&self) -> Option<u32> {
        self.job
            .element
            .map(|of| of.index)
            .or_else(|| self.rest.as_ref().filter(|rest| rest.len() == 1)?.at(0))
    }

    /// `3`, or `2-5%2`.
    pub(super) fn tasks(&self) -> Option<String> {
        match (self.index(), self.throttle) {
            (Some(index), _) => Some(index.to_string()),
            (None, 0) => self.rest.as_ref().map(Indices::to_string),
            (None, most) => self.rest.as_ref().map(|rest| format!("{rest}%{most}")),
        }
    }

    /// `7`, `7_3`, `7_[2-5%2]` or `7+1`.
    pub fn id(&self) -> String {
        match (self.array_id().zip(self.tasks()), self.component) {
            (Some((array, tasks)), _) if self.index().is_some() => format!("{array}_{tasks}"),
            (Some((array, tasks)), _) => format!("{array}_[{tasks}]"),
            (None, Some(component)) => format!("{}+{component}", self.job.id),
            (None, None) => self.job.id.to_string(),
        }
    }

    /// The attempt that it is about; none for a job that waits.
    pub(super) fn run(&self) -> Option<Run<'a>> {
        let job = self.job;
        if let Some(own) = job.attempt.as_ref().filter(|_| self.earlier.is_none()) {
            return Some(Run {
                epoch: own.epoch,
                started_ms: own.started_ms,
                ended_ms: None,
                end: match &own.phase {
                    AttemptPhase::Stopping(end) => Some(end),
                    _ => None,
                },
                nodes: own.workers().map(|task| task.placement.node).collect(),
                usage: own.usage.as_deref(),
            });
        }
        let past = self
            .earlier
            .map_or(job.past.last().filter(|_| job.state.is_final()), |at| {
                job.past.get(at)
            })?;
        Some(Run {
            epoch: past.epoch,
            started_ms: past.started_ms,
            ended_ms: Some(past.ended_ms),
            end: Some(&past.end),
            nodes: past.nodes.clone(),
            usage: past.usage.as_deref(),
        })
    }

    /// As `squeue` has it.
    pub fn state(&self) -> &'static str {
        match self.job.state {
            _ if self.is_given_up => "CANCELLED",
            _ if self.rest.is_some() => "PENDING",
            _ if self.earlier.is_some() => "REQUEUED",
            JobState::Pending => "PENDING",
            JobState::Stopping => "COMPLETING",
            _ if self.job.reason == EPILOG_REASON => "COMPLETING",
            _ if self.job.reason == DEADLINE_REASON => "DEADLINE",
            JobState::Starting | JobState::Running | JobState::Fencing => "RUNNING",
            _ => match (self.job.outcome, self.job.past.last().map(|past| &past.end)) {
                (Some(Outcome::Cancelled), Some(AttemptEnd::Evicted { .. }))
                    if self.job.spec.runs_once() && self.job.cancelled_by.is_empty() =>
                {
                    "PREEMPTED"
                }
                (Some(Outcome::Cancelled), _) => "CANCELLED",
                (_, Some(end)) => state_of(end),
                (Some(Outcome::Completed), None) => "COMPLETED",
                _ => "FAILED",
            },
        }
    }

    /// As `sacct` has it, which knows how an attempt ends once it is being stopped.
    pub fn account_state(&self) -> &'static str {
        match (self.state(), self.run().and_then(|run| run.end)) {
            (
                "COMPLETING",
                Some(end @ (AttemptEnd::Completed | AttemptEnd::Cancelled | AttemptEnd::TimedOut)),
            ) => state_of(end),
            ("COMPLETING", Some(end @ AttemptEnd::Failed { .. }))
                if self.job.spec.restart.max_restarts == 0 =>
            {
                state_of(end)
            }
            ("COMPLETING", _) => "RUNNING",
            (state, _) => state,
        }
    }

    /// True if it is over.
    pub fn is_over(&self) -> bool {
        !["PENDING", "RUNNING", "COMPLETING"].contains(&self.state())
    }

    /// Its groups, each with how many workers it has or needs.
    pub(super) fn groups(&self) -> impl Iterator<Item = (&'a GroupSpec, u32)> {
        let job = self.job;
        let workers = self
            .run()
            .map(|run| run.nodes.len())
            .filter(|_| job.spec.groups.len() == 1);
        let size = move |group: &GroupSpec| {
            workers
                .and_then(|all| u32::try_from(all).ok())
                .unwrap_or(group.min_workers)
        };
        let all = job.spec.groups.iter().skip(self.component.unwrap_or(0));
        all.take(self.component.map_or(usize::MAX, |_| 1))
            .map(move |group| (group, size(group)))
    }

    /// The ranks of its workers.
    fn ranks(&self) -> std::ops::Range<u32> {
        let before = self
            .job
            .spec
            .groups
            .iter()
            .take(self.component.unwrap_or(0))
            .map(|group| group.min_workers)
            .sum::<u32>();
        before..self.component.map_or(u32::MAX, |_| {
            before + self.groups().map(|(_, size)| size).sum::<u32>()
        })
    }

    /// Names of the nodes of these workers, each once.
    pub(super) fn names(&self, ranks: impl Iterator<Item = u32>) -> Vec<&'a str> {
        let Some(Run { nodes, .. }) = self.run() else {
            return Vec::new();
        };
        let mut seen = std::collections::BTreeSet::new();
        let own = ranks
            .map_while(|rank| nodes.get(rank as usize))
            .filter(|node| seen.insert(**node));
        own.filter_map(|node| self.job.node_names.get(node))
            .map(String::as_str)
            .collect()
    }

    /// Names of its nodes.
    pub fn nodes(&self) -> Vec<&'a str> {
        self.names(self.ranks())
    }

    pub(super) fn node_list(&self) -> String {
        hostlist::fold_in_order(&self.nodes())
    }

    /// The steps of its attempt.
    pub fn steps(&self) -> impl Iterator<Item = &'a StepRecord> {
        let (epoch, ranks) = (self.run().map(|run| run.epoch), self.ranks());
        self.job.steps.iter().filter(move |step| {
            Some(step.epoch) == epoch
                && step
                    .workers
                    .first()
                    .is_some_and(|rank| ranks.contains(rank))
        })
    }

    /// Its exit code, and the signal that has ended it.
    pub fn exit(&self) -> (u32, u32) {
        let Some(AttemptEnd::Failed { code, reason, .. }) = self.run().and_then(|run| run.end)
        else {
            return (u32::from(matches!(self.state(), "FAILED" | "DEADLINE")), 0);
        };
        let mut steps = self.job.steps.iter().rev();
        let of_step = steps
            .find_map(|step| step.exit.filter(|exit| exit.shell_code() == *code))
            .filter(|_| {
                reason.is_empty() && !self.job.spec.is_held_for(berth_types::HeldFor::Script)
            });
        match (u32::try_from(*code).unwrap_or(1), of_step) {
            (_, Some(exit)) => (exit.code, exit.signal),
            (code @ 129..=192, _)
                if reason.contains("signal") || reason.contains(OUT_OF_MEMORY) =>
            {
                (0, code - 128)
            }
            (code, _) => (code, 0),
        }
    }

    /// The worst of its steps.
    pub(super) fn derived_exit(&self) -> (u32, u32) {
        let exits = self
            .steps()
            .filter(|step| step.number != SCRIPT_STEP)
            .filter_map(|step| step.exit);
        exits
            .max_by_key(|exit| exit.shell_code())
            .map_or((0, 0), |exit| (exit.code, exit.signal))
    }

    /// `7.0` or `7.batch`, behind this id of its job.
    pub(super) fn step_id(id: &str, step: &StepRecord) -> String {
        match step.number {
            SCRIPT_STEP => format!("{id}.batch"),
            number => format!("{id}.{number}"),
        }
    }
}

/// What a node says of a task that the kernel has killed.
const OUT_OF_MEMORY: &str = "out of memory: it used up";

fn state_of(end: &AttemptEnd) -> &'static str {
    match end {
        AttemptEnd::Completed => "COMPLETED",
        AttemptEnd::Cancelled => "CANCELLED",
        AttemptEnd::TimedOut => "TIMEOUT",
        AttemptEnd::Evicted { .. } => "PREEMPTED",
        AttemptEnd::NodeLost { .. } | AttemptEnd::GpuFault { .. } => "NODE_FAIL",
        AttemptEnd::Failed { reason, .. } if reason.contains(OUT_OF_MEMORY) => "OUT_OF_MEMORY",
        AttemptEnd::Failed { .. } | AttemptEnd::NotStarted { .. } | AttemptEnd::Hung { .. } => {
            "FAILED"
        }
    }
}

pub(super) fn step_state(step: &StepRecord) -> &'static str {
    match (step.ended_ms, step.exit) {
        (None, _) => "RUNNING",
        (_, Some(exit)) if exit.timed_out => "TIMEOUT",
        (
            _,
            Some(StepExit {
                code: 0, signal: 0, ..
            }),
        ) => "COMPLETED",
        (_, Some(StepExit { signal: 0, .. })) => "FAILED",
        _ => "CANCELLED",
    }
}
