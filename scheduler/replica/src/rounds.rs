//! When the leader plans, and what it does with a plan.
//!
//! ```text
//! idle --something changed--> asked (policy thread) --plan--> proposed --all its entries applied--> idle
//! ```
//! One round at a time: what happens meanwhile shares the next one. Freed resources are planned at once. Arrivals wait in proportion
//! to the last round, so that planning leaves most of the machine to a flood of submissions.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::JobId;

use super::Effect;
use super::leader::Leader;
use super::proposals::bundle_size;
use berth_planner::policy::{Foreseen, Note, View};
use berth_planner::{MAX_WAITING, NOTES_EVERY_MS, Plan, QueueOrder, WaitReason};
use berth_state::command::{Bundle, Command};

/// Whatever a round takes beyond this, as long a pause follows it.
const SLOW_ROUND_MS: u64 = 100;
/// How long arrivals wait after a round, in multiples of its duration.
const PAUSE_FACTOR: u64 = 3;
/// Jobs that arrive while nothing fits share a round this often, so that a flood of submissions is not planned one by
/// one.
const ARRIVALS_PAUSE_MS: u64 = 20;
/// A policy that has not answered by then never will.
const ANSWER_TIMEOUT_MS: u64 = 10_000;
/// Bytes of bundles in one entry.
const MAX_PLAN_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(super) struct Rounds {
    /// Something changed since the last view was taken.
    wanted: bool,
    /// Part of what changed may have made room.
    room: bool,
    asked: Option<(u64, u64)>,
    /// Commands of the plan that are not applied yet.
    in_flight: usize,
    next_ms: u64,
    /// Mere arrivals do not start a round before this.
    arrivals_ms: u64,
    last_round_ms: u64,
    pub(super) count: u64,
    pub(super) last_took_ms: u64,
    plan: u64,
    /// When the policy wants to be asked again though nobody waits: to change what runs.
    wake_ms: Option<u64>,
    /// The policy has changed since the last view was taken. Apart from `wake_ms`, which the answer to that view overwrites.
    has_new_policy: bool,
    /// Why jobs wait, as of the last round.
    pub(super) waiting: Arc<BTreeMap<JobId, WaitReason>>,
    /// When they will have their turn, as of the last round that has looked ahead.
    pub(super) foreseen: Arc<Foreseen>,
    /// The order of waiting jobs, as of the last round that has told it.
    pub(super) order: Arc<QueueOrder>,
    /// The policy keeps notes.
    learns: bool,
    /// When it is to take down what it has learned from jobs that have ended, though nobody may wait.
    lesson_ms: Option<u64>,
}

impl Rounds {
    /// Those of a new leader. Its policy is asked at once, though nobody may wait: only then does it say when it wants to be
    /// asked again.
    pub(super) fn new() -> Self {
        let mut rounds = Self::default();
        rounds.want_for_policy();
        rounds
    }

    /// Something changed that may have made room.
    pub(super) fn want(&mut self) {
        self.wanted = true;
        self.room = true;
    }

    /// Another policy may want to change what runs, though nobody waits.
    pub(super) fn want_for_policy(&mut self) {
        self.want();
        self.has_new_policy = true;
    }

    /// Jobs have ended.
    pub(super) fn want_to_learn(&mut self, now_ms: u64) {
        if self.learns {
            self.lesson_ms = Some(now_ms + NOTES_EVERY_MS);
        }
    }

    /// GPUs were read under load. The policy sees readings only in rounds, and they say nothing once the job has ended.
    pub(super) fn want_to_read(&mut self, now_ms: u64) {
        if self.learns && self.lesson_ms.is_none() {
            self.lesson_ms = Some(now_ms + NOTES_EVERY_MS);
        }
    }

    /// A job arrived.
    pub(super) fn want_for_arrival(&mut self) {
        self.wanted = true;
    }

    /// A plan of one bundle that no round has made.
    pub(super) fn plan_of(&mut self, bundle: Bundle) -> Command {
        self.plan += 1;
        self.in_flight += 1;
        Command::ApplyPlan {
            plan: self.plan,
            bundles: vec![bundle],
        }
    }

    fn is_idle(&self) -> bool {
        self.asked.is_none() && self.in_flight == 0
    }

    /// A command of the plan was applied.
    pub(super) fn on_plan_applied(&mut self, rejected: bool) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if rejected {
            self.want();
        }
    }
}

impl Leader<'_> {
    /// Starts a round if one is due. True if the policy was asked.
    pub(super) fn start_round(&mut self, out: &mut Vec<Effect>) -> bool {
        if self.awaits_inventories() {
            return false;
        }
        let now_ms = self.now_ms;
        let rounds = &mut *self.rounds;
        if rounds
            .asked
            .is_some_and(|(_, at)| at + ANSWER_TIMEOUT_MS <= now_ms)
        {
            rounds.asked = None;
        }
        let overdue = rounds.last_round_ms + self.config.round_tick_ms <= now_ms;
        let wanted = rounds.room || (rounds.wanted && rounds.arrivals_ms <= now_ms);
        let due = rounds.is_idle() && (wanted || overdue) && rounds.next_ms <= now_ms;
        let is_woken = rounds.has_new_policy || rounds.wake_ms.is_some_and(|at| at <= now_ms);
        // What has made room may have left a node idle, and its pool has to hear of that though nobody waits.
        let is_pool_due = (is_woken || rounds.room) && !self.config.pools.is_empty();
        let has_lesson = rounds.lesson_ms.is_some_and(|at| at <= now_ms);
        let may_grow = || {
            let mut borrowers = self.state.jobs_with(berth_state::Concern::MayGrow);
            borrowers.any(|job| self.state.resizable.contains(&job.id))
        };
        let work = || {
            !self.state.pending.is_empty()
                || !self.state.reservations.is_empty()
                || !self.state.next_specs.is_empty()
                || may_grow()
                || self.state.index.nodes.evicting > 0
                || is_woken && !self.state.active.is_empty()
                || is_pool_due
                || has_lesson
        };
        if !due || self.alarm.is_some() || self.state.alarm.is_some() {
            return false;
        }
        rounds.wanted = false;
        rounds.room = false;
        rounds.last_round_ms = now_ms;
        if !work() {
            (rounds.waiting, rounds.foreseen, rounds.order) = Default::default();
            return false;
        }
        rounds.lesson_ms.take_if(|_| has_lesson);
        rounds.has_new_policy = false;
        rounds.count += 1;
        let round = rounds.count;
        rounds.asked = Some((round, now_ms));
        let now_ms = now_ms.max(self.state.time_ms);
        let seed = self.config.seed ^ self.raft.term().rotate_left(32) ^ round;
        let view = Box::new(View {
            round,
            seed,
            now_ms,
            state: self.state.clone(),
            insights: self.agents.insights(self.state, now_ms),
            pools: (self.pools).shown(&self.config.pools, self.state, now_ms),
            telemetry: self.agents.telemetry().clone(),
        });
        out.push(Effect::AskPolicy { round, view });
        true
    }

    pub(super) fn on_policy_answer(&mut self, round: u64, mut plan: Option<Box<Plan>>) {
        // That of an answer that comes too late counts all the same: it says that the learned policy was slow.
        if let Some(verdict) = plan.as_mut().and_then(|plan| plan.verdict.take()) {
            self.heed_verdict(*verdict);
        }
        if let Some(notes) = plan.as_mut().and_then(|plan| plan.notes.take()) {
            self.propose_notes(notes);
        }
        let rounds = &mut *self.rounds;
        let Some((_, asked_ms)) = rounds.asked.take_if(|(asked, _)| *asked == round) else {
            return;
        };
        let took = self.now_ms.saturating_sub(asked_ms);
        rounds.last_took_ms = took;
        rounds.next_ms = self.now_ms + took.saturating_sub(SLOW_ROUND_MS);
        rounds.arrivals_ms = self.now_ms + took * PAUSE_FACTOR;
        let Some(mut plan) = plan else { return };
        if plan.waiting.is_empty() {
            // Most rounds of a large cluster tell no reasons.
            for start in plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
                Arc::make_mut(&mut rounds.waiting).remove(&start.job);
            }
        } else {
            let mut waiting = std::mem::take(&mut plan.waiting);
            if waiting.len() < MAX_WAITING {
                // Jobs that the policy skipped keep their pending reason.
                let waits = |job: &JobId| self.state.job(*job).is_some_and(|job| job.is_pending());
                for (job, reason) in rounds.waiting.iter().filter(|(job, _)| waits(job)) {
                    waiting.entry(*job).or_insert_with(|| reason.clone());
                }
            }
            rounds.waiting = Arc::new(waiting);
        }
        rounds.wake_ms = plan.wake_ms;
        let at_once_ms = self.now_ms.max(self.state.time_ms) + 1;
        if !plan.bundles.is_empty() && plan.wake_ms.is_some_and(|at_ms| at_ms <= at_once_ms) {
            // The policy wants to see what it has started, which may be over before the next tick.
            (rounds.wanted, rounds.wake_ms) = (true, Some(0));
        }
        if let Some(foreseen) = plan.foreseen.take() {
            rounds.foreseen = Arc::new(foreseen);
        }
        if let Some(order) = plan.order.take() {
            rounds.order = Arc::new(order);
        }
        self.aim_pools(&plan);
        self.propose_plan(*plan);
    }

    fn propose_notes(&mut self, notes: Vec<Note>) {
        self.rounds.learns = true;
        let (mut part, mut bytes) = (Vec::new(), 0);
        let mut notes = notes.into_iter().peekable();
        while let Some(note) = notes.next() {
            bytes += note.0.len() + note.1.len();
            part.push(note);
            if bytes >= MAX_PLAN_BYTES || notes.peek().is_none() {
                self.proposals
                    .push(Command::RecordNotes(std::mem::take(&mut part)), None);
                bytes = 0;
            }
        }
    }

    fn propose_plan(&mut self, plan: Plan) {
        if !plan.moves.is_empty() {
            self.proposals.push(Command::MoveJobs(plan.moves), None);
        }
        if !plan.turns.is_empty() {
            self.proposals.push(Command::RecordTurns(plan.turns), None);
        }
        if !plan.backfill_windows.is_empty() {
            let jobs = plan.backfill_windows.into_iter().collect();
            self.proposals
                .push(Command::OpenBackfillWindows(jobs), None);
        }
        for (job, reason) in plan.rejects {
            self.proposals
                .push(Command::RejectJob { job, reason }, None);
        }
        let rounds = &mut *self.rounds;
        let bundles = plan.bundles;
        if bundles.is_empty() {
            rounds.arrivals_ms = rounds.arrivals_ms.max(self.now_ms + ARRIVALS_PAUSE_MS);
            return;
        }
        rounds.plan += 1;
        let plan = rounds.plan;
        let mut propose = |bundles: Vec<Bundle>| {
            // Nobody would say that a plan was applied which was too large to be proposed.
            let is_queued = (self.proposals).offer(Command::ApplyPlan { plan, bundles }, None);
            rounds.in_flight += usize::from(is_queued);
        };
        let (mut part, mut bytes) = (Vec::new(), 0);
        for bundle in bundles {
            let size = bundle_size(&bundle);
            if !part.is_empty() && bytes + size > MAX_PLAN_BYTES {
                propose(std::mem::take(&mut part));
                bytes = 0;
            }
            bytes += size;
            part.push(bundle);
        }
        propose(part);
    }
}
