//! Why one job is where it is: the one reason, and the nearest change that would start it.

use std::collections::BTreeSet;

use berth_types::units::counted;
use berth_types::{Attempt, JobId, JobState, NodeState, TaskPhase};

use crate::HeadReservation;
use crate::backfill::release::Trust;
use crate::backfill::{release, reservation};
use crate::capacity::free::Look;
use crate::capacity::shape::{Shape, Shapes};
use crate::capacity::{Capacity, Leeway};
use crate::explain::evidence;
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::guarantees::size::trained_size;
use crate::place::place;
use crate::queues::Queues;
use crate::queues::tournament::Tournament;
use crate::teams::Teams;
use crate::teams::models::UsableModels;
use berth_state::{GpuUse, HoldCause, Job, Node, State, query};

/// Most characters of the reason of one drain.
const MAX_REASON: usize = 160;

/// The answer to `why`, but for the job's id and state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WhyParts {
    /// The one reason, machine-readable; see [`WaitCode::as_str`]. `None` for a placed job.
    pub reason: String,
    /// The one reason, for people.
    pub text: String,
    /// The nearest change that would start it; empty if it is placed.
    pub unblock: String,
    /// Jobs ahead of it in the queue, if it waits.
    pub ahead: Option<u32>,
    /// A line per class of equal nodes.
    pub evidence: Vec<String>,
}

/// Explains an unfinished job. `told` is what the newest plan says of it, if it does.
pub fn why(state: &State, job: &Job, told: Option<&WaitReason>, now_ms: u64) -> WhyParts {
    match (job.state(), &job.attempt) {
        (JobState::Fencing, _) => fencing(state, job, now_ms),
        (job_state, Some(attempt)) => placed(state, job, job_state, attempt),
        (_, None) => Pending {
            state,
            now_ms,
            told,
            job,
        }
        .explain(),
    }
}

fn placed(state: &State, job: &Job, job_state: JobState, attempt: &Attempt) -> WhyParts {
    let has_pods = job.spec.pods.is_some();
    let mut nodes: Vec<&str> = (attempt.workers())
        .filter(|task| !has_pods || !matches!(task.phase, TaskPhase::Ended { .. }))
        .filter_map(|task| state.nodes.get(&task.placement.node))
        .map(|node| node.spec.name.as_str())
        .collect();
    let mut seen = BTreeSet::new();
    nodes.retain(|node| seen.insert(*node));
    let does = match job_state {
        _ if job.awaits_owner() => {
            return WhyParts {
                reason: "OwnerResult".to_owned(),
                text: "its pods have ended; it waits for their owner's result".to_owned(),
                ..WhyParts::default()
            };
        }
        JobState::Starting => "starts on",
        JobState::Stopping => "is being stopped on",
        _ if has_pods && job.tally.assigned == job.tally.live() => "waits for new pods on",
        _ => "runs on",
    };
    let mut text = format!("{does} {}", reason::names(nodes.into_iter()));
    if !attempt.placed_because.is_empty() {
        text = format!("{text}; {}", attempt.placed_because);
    }
    if job.lent_milligpu() > 0 {
        text = format!(
            "{text}; {} of its GPUs are borrowed",
            reason::milli(job.lent_milligpu())
        );
    }
    WhyParts {
        reason: "None".to_owned(),
        text,
        ..WhyParts::default()
    }
}

fn fencing(state: &State, job: &Job, now_ms: u64) -> WhyParts {
    let fencing = job.fencing.as_ref();
    let nodes: Vec<&str> = (fencing.iter().flat_map(|fencing| &fencing.nodes))
        .filter_map(|id| state.nodes.get(id))
        .map(|node| node.spec.name.as_str())
        .collect();
    let names = reason::names(nodes.iter().copied());
    if let Some(wait) = state.away.waits.get(&job.id) {
        return WhyParts {
            reason: WaitCode::NodeDown.as_str().to_owned(),
            text: wait.describe(&names, now_ms),
            unblock: format!("the return of {names}, or a start elsewhere"),
            ..WhyParts::default()
        };
    }
    let unblock = if fencing.is_some_and(|fencing| fencing.operator_only) {
        format!("the return of {names}, or `berth node fence` by an operator")
    } else {
        format!("the return of {names}, or the end of its lease")
    };
    WhyParts {
        reason: WaitCode::NodeDown.as_str().to_owned(),
        text: format!("{names} is lost and may still run it"),
        unblock,
        ..WhyParts::default()
    }
}

/// A pending job under examination.
struct Pending<'a> {
    state: &'a State,
    now_ms: u64,
    told: Option<&'a WaitReason>,
    job: &'a Job,
}

impl<'a> Pending<'a> {
    fn explain(&self) -> WhyParts {
        if let Some((code, text)) = query::of_order(self.state, self.job) {
            return WhyParts {
                reason: code.to_owned(),
                text,
                unblock: self.who_releases(),
                ..WhyParts::default()
            };
        }
        let (code, text, unblock) = self.reason();
        let spec = &self.job.spec;
        let queues = Queues::of(self.state, self.now_ms);
        let mut evidence = evidence::lines(self.state, &spec.groups);
        evidence.extend(queues.told(spec));
        evidence.extend(queues.teams.iter().flat_map(|teams| teams.told(spec)));
        evidence.extend(self.overdue());
        WhyParts {
            reason: code.as_str().to_owned(),
            text,
            unblock,
            ahead: Some(u32::try_from(self.ahead()).unwrap_or(u32::MAX)),
            evidence,
        }
    }

    /// What would let a job go on that waits for something else than room.
    fn who_releases(&self) -> String {
        let job = self.job;
        if let Some(hold) = &job.hold {
            let who = if hold.cause == HoldCause::Admin {
                " by an admin"
            } else {
                ""
            };
            return format!("`berth release {}`{who}", job.label());
        }
        if job.spec.awaited_image().is_some() {
            return "a node that has imported its image".to_owned();
        }
        let ids: Vec<JobId> = job.waits_for.iter().map(|before| before.job).collect();
        match ids.as_slice() {
            [] if job.array.is_none() => "the return of its nodes, or another queue".to_owned(),
            [] => "the end of running elements, or free resources for more".to_owned(),
            ids => format!("a state change of {}", reason::jobs(ids)),
        }
    }

    /// Jobs of its queue before it.
    fn ahead(&self) -> usize {
        let before = ..self.job.pending_key();
        let queue = self.state.queue_of(&self.job.spec).map(AsRef::as_ref);
        if queue.is_none() {
            return self.state.pending.range(before).count();
        }
        let lines = self.state.lines.iter();
        let own = lines.filter(|(asked, _)| asked.queue() == queue);
        own.map(|(_, line)| line.range(before).count()).sum()
    }

    fn reason(&self) -> (WaitCode, String, String) {
        if let Some(alarm) = &self.state.alarm {
            let text = format!("scheduling is stopped: {alarm}");
            return (
                WaitCode::Alarm,
                text,
                "an operator who looks into the alarm".to_owned(),
            );
        }
        if let Some(reservation) = self.state.reservations.get(&self.job.id) {
            let ids: Vec<JobId> = reservation.waits_for.iter().map(|(job, _)| *job).collect();
            return match ids.as_slice() {
                [] => starts_next_round("its reserved resources are free"),
                ids => {
                    let jobs = reason::jobs(ids);
                    let text = format!("its reserved resources are being vacated by {jobs}");
                    (WaitCode::Resources, text, format!("the end of {jobs}"))
                }
            };
        }
        if self.job.not_before_ms > self.now_ms {
            let wait = reason::about(self.job.not_before_ms - self.now_ms);
            let text = match self.job.epoch.0 {
                0 => format!("its begin time is in {wait}"),
                _ => format!("its back-off after its last attempt ends in {wait}"),
            };
            return (WaitCode::BeginTime, text, "the end of that wait".to_owned());
        }
        (self.at_team_limit())
            .or_else(|| self.above_limit())
            .or_else(|| self.set_aside())
            .or_else(|| self.at_queue_limit())
            .or_else(|| self.unavailable())
            .unwrap_or_else(|| self.unplaced())
    }

    /// The reason, if it is a setting of its team, its QOS, or the state of its queue.
    fn at_team_limit(&self) -> Option<(WaitCode, String, String)> {
        let (state, job) = (self.state, self.job);
        if let Some((code, text, remedy)) = state.suspension(&job.spec) {
            return Some((WaitCode::Team(code), text, remedy.to_owned()));
        }
        let teams = Teams::of(state, self.now_ms)?;
        let mut has_other_models = false;
        let excess = teams.least_excess(job).or_else(|| {
            // A limit of some models holds it back if it does not fit on the others.
            state.teams.tree.models.first()?;
            let (capacity, mut shapes) = (Capacity::of(state), Shapes::new());
            let shape = shapes.intern(&job.spec, &capacity);
            let usable = UsableModels::of(state, &capacity, shapes.get(shape)).all;
            let (full, mut limits) = teams.full_models(job, &usable, job.spec.min_milligpu());
            let shape = shapes.without_models(shape, full, &capacity.classes);
            let shape = shapes.get(shape);
            has_other_models = shape.classes().next().is_some();
            limits
                .pop()
                .filter(|_| place(&capacity, shape, &shape.least(), Leeway::ALL, &mut 0).is_none())
        })?;
        let (mut text, mut remedy) = (excess.text(state), excess.remedy(state));
        if has_other_models {
            text += "; too few GPUs of other models are free";
            remedy.insert_str(0, "free GPUs of another model, ");
        }
        Some((WaitCode::Team(excess.code()), text, remedy))
    }

    /// The reason, if a limit was lowered below what the job needs.
    fn above_limit(&self) -> Option<(WaitCode, String, String)> {
        let (queues, spec) = (Queues::of(self.state, self.now_ms), &self.job.spec);
        let ceiling =
            Some(queues.ceiling(spec)).filter(|ceiling| *ceiling < spec.min_milligpu())?;
        let name = queues.name_of(spec);
        let (code, flag) = match self.state.queues.get(name)?.rules.limit_milligpu == ceiling {
            true => (WaitCode::QosGrpGres, "limit"),
            false => (WaitCode::QosMaxGresPerUser, "user-limit"),
        };
        let (needs, ceiling) = (reason::milli(spec.min_milligpu()), reason::milli(ceiling));
        Some((
            code,
            format!(
                "it needs {}, and the {} of queue {name} is {ceiling}",
                counted(&needs, "GPU"),
                flag.replace('-', " ")
            ),
            format!(
                "only a higher limit (`berth queue set {name} --{flag} {needs}`), a smaller job, or another queue"
            ),
        ))
    }

    fn overdue(&self) -> Option<String> {
        Some(match self.state.overdue_at_ms(self.job)?.saturating_sub(self.now_ms) {
0 => "it is overdue: later jobs of its priority start only where they do not delay it".to_owned(),
left_ms => format!("later jobs have overtaken it; it is overdue in {}, and then goes first", reason::about(left_ms)),
})
    }

    /// The reason, if it is a reservation or its user's limit.
    fn set_aside(&self) -> Option<(WaitCode, String, String)> {
        let (state, spec) = (self.state, &*self.job.spec);
        let at_limit = Queues::of(state, self.now_ms).at_user_limit(spec);
        if let Some(WaitReason { code, text }) = at_limit {
            return Some((
                code,
                text.to_string(),
                format!("the end of other jobs of {}", spec.user),
            ));
        }
        let WaitReason { code, text } = crate::node_reservations::awaited(state, spec, self.now_ms)
            .or_else(|| {
                state.windows.get_min()?;
                let mut capacity = Capacity::of_nodes(
                    state.nodes.values().filter(|node| node.is_schedulable()),
                    Look::Emptied,
                );
                let mut shapes = Shapes::new();
                let shape = shapes.intern(spec, &capacity);
                crate::node_reservations::in_the_way(
                    &mut capacity,
                    state,
                    (spec, shapes.get(shape)),
                    self.now_ms,
                )
            })?;
        Some((
            code,
            text.to_string(),
            "once the reservation begins, ends or is changed (`berth reservations`)".to_owned(),
        ))
    }

    /// The reason, if its queue may not have that much more.
    fn at_queue_limit(&self) -> Option<(WaitCode, String, String)> {
        let queues = Queues::of(self.state, self.now_ms);
        let spec = &self.job.spec;
        let needs = spec.min_milligpu();
        let missing = needs.saturating_sub(queues.headroom(spec));
        let WaitReason { code, text } = queues.why_at_limit(spec, needs);
        let unblock = format!(
            "jobs of queue {} releasing {}, or a higher limit",
            queues.name_of(spec),
            counted(reason::milli(missing), "more GPU")
        );
        (missing > 0).then(|| (code, text.to_string(), unblock))
    }

    /// The reason, if it does not fit the nodes in service even if they were empty.
    fn unavailable(&self) -> Option<(WaitCode, String, String)> {
        let nodes = || self.state.nodes.values();
        let fits = |nodes: &mut dyn Iterator<Item = &'a std::sync::Arc<Node>>, look: Look| {
            let capacity = Capacity::of_nodes(nodes, look);
            let mut shapes = Shapes::new();
            let shape = shapes.intern(&self.job.spec, &capacity);
            let shape = shapes.get(shape);
            place(&capacity, shape, &shape.least(), Leeway::ALL, &mut 0).is_some()
        };
        if fits(
            &mut nodes().filter(|node| node.is_schedulable()),
            Look::Emptied,
        ) {
            return None;
        }
        let needs = format!("needs {}", reason::requests(&self.job.spec.groups));
        if !fits(&mut nodes(), Look::Mended) {
            let (what, change) = evidence::unmet(self.state, &self.job.spec.groups);
            return Some((WaitCode::BadConstraints, format!("{needs}; {what}"), change));
        }
        let away: Vec<String> = nodes()
            .filter(|node| {
                let is_out =
                    !node.is_schedulable() || node.gpus.iter().any(GpuUse::is_out_of_service);
                is_out && evidence::suits_some(node, &self.job.spec.groups)
            })
            .map(|node| self.why_away(node))
            .collect();
        let away = reason::names(away.iter().map(String::as_str));
        let text = format!("{needs}; required nodes are out of service: {away}");
        Some((
            WaitCode::ReqNodeNotAvail,
            text,
            format!("the return of {away}"),
        ))
    }

    /// Such as `n3 (GPU 2 quarantined: XID 79 (fell off the bus))`.
    fn why_away(&self, node: &Node) -> String {
        let name = &node.spec.name;
        let drain = node.drain_reason();
        match node.state() {
            NodeState::Lost => return format!("{name} (lost)"),
            NodeState::Draining => {
                let why: String = drain.unwrap_or_default().chars().take(MAX_REASON).collect();
                return match why.as_str() {
                    "" => format!("{name} (draining)"),
                    why => format!("{name} (draining: {why})"),
                };
            }
            NodeState::Ready => {}
        }
        let withheld = || format!("{name} (Kubernetes does not offer all its GPUs)");
        let Some(health) = self.state.health.get(&node.id) else {
            return withheld();
        };
        if health.is_resting() {
            return format!("{name} ({})", health.machine.why_now(self.now_ms));
        }
        let mut out = health.gpus.iter().filter(|(_, h)| !h.stage.is_usable());
        match out.next() {
            Some((gpu, record)) => match out.count() {
                0 => format!("{name} (GPU {gpu} {})", record.why()),
                more => format!("{name} (GPU {gpu} {}, and {more} more)", record.why()),
            },
            None => withheld(),
        }
    }

    fn unplaced(&self) -> (WaitCode, String, String) {
        let mut capacity = Capacity::of(self.state);
        let mut shapes = Shapes::new();
        let shape = shapes.intern(&self.job.spec, &capacity);
        let size = trained_size(self.state, self.job);
        let shape = size.map_or(shape, |size| shapes.with_size(shape, size));
        let shape = shapes.get(shape);
        let fits = |capacity: &Capacity| {
            place(capacity, shape, &shape.least(), Leeway::ALL, &mut 0).is_some()
        };
        let (spec, has_room) = (&self.job.spec, fits(&capacity));
        capacity.bar_reserved(self.state, crate::barring(self.state, spec, self.now_ms));
        if has_room && fits(&capacity) {
            return self.held_back();
        }
        let reserved = crate::node_reservations::why_shut_out(self.state, spec, self.now_ms);
        let mut text = match reserved.filter(|_| has_room) {
            Some(reason) => format!("it fits now only on reserved nodes: {}", reason.text),
            None => reason::does_not_fit(&capacity, shape),
        };
        if let Some(size) = size {
            text = format!(
                "{text}; it resumes with {size} workers as before, unless `berth scale` says otherwise"
            );
        }
        let queues = Queues::of(self.state, self.now_ms);
        if let Some(first) = Tournament::who_goes_first(self.state, &queues, self.job) {
            text = format!("{text}; {first}");
        }
        let index = crate::JobIndex::at(self.state, self.now_ms);
        let releases = release::releases(self.state, &index, &[], (Trust::Expected, None));
        let soonest = reservation::promise(&mut capacity, releases, shape, self.job.id, &mut 0);
        let unblock = soonest.map_or_else(
            || self.unforeseen_end().to_owned(),
            |(told, _)| self.unblock(&capacity, shape, &told),
        );
        (WaitCode::Resources, text, unblock)
    }

    /// What a job waits for if the end of Berth's running jobs is not enough.
    fn unforeseen_end(&self) -> &'static str {
        let is_shared = self.state.nodes.values().any(|node| {
            (node.foreign_gpus() > 0 || node.has_foreign_load())
                && evidence::suits_some(node, &self.job.spec.groups)
        });
        match is_shared {
            true => "the end of another scheduler's pods",
            false => "the end of other jobs",
        }
    }

    /// Fits, and yet waits.
    fn held_back(&self) -> (WaitCode, String, String) {
        match self.told.map(|told| (told.code, told.text.to_string())) {
            Some((WaitCode::Policy, text)) => (
                WaitCode::Policy,
                text,
                "another decision of the policy".to_owned(),
            ),
            Some((WaitCode::Priority, text)) => {
                let unblock =
                    "the start of the job ahead, or an enforced time limit that ends before it";
                (WaitCode::Priority, text, unblock.to_owned())
            }
            _ => starts_next_round("it fits and has not been scheduled yet"),
        }
    }

    /// Such as `the end of job 17, at the latest in about 5 min by time limits; or 2 more free GPUs on n3`.
    fn unblock(&self, capacity: &Capacity, shape: &Shape<'_>, told: &HeadReservation) -> String {
        let mut text = match told.waits_for.as_slice() {
            [] => "reaching the head of the queue".to_owned(),
            jobs => format!("the end of {}", reason::jobs(jobs)),
        };
        if let Some(start_ms) = told.start_ms {
            let wait = reason::about(start_ms.saturating_sub(self.now_ms));
            let mut awaited = told.waits_for.iter().filter_map(|id| self.state.job(*id));
            text += &if awaited.clone().any(|job| job.spec.expected_ms > 0) {
                format!(", expected in {wait} by stated runtimes")
            } else if awaited.any(|job| job.spec.time_limit_ms > 0) {
                format!(", at the latest in {wait} by time limits")
            } else {
                format!(", expected in {wait}")
            };
        }
        if let [group] = shape.groups
            && group.min_workers == 1
            && let Some((seat, free)) = reason::best_seat(capacity, shape)
            && let Some(missing @ 1..) = group.resources.devices().checked_sub(u32::from(free))
        {
            text = format!(
                "{text}; or {missing} more free {} on {}",
                reason::plural("GPU", missing),
                seat.name()
            );
        }
        text
    }
}

fn starts_next_round(what: &str) -> (WaitCode, String, String) {
    (
        WaitCode::Priority,
        what.to_owned(),
        "the next scheduling round".to_owned(),
    )
}
