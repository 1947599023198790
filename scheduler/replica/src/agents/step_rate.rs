//! The pace of running attempts, as their ranks report it: who holds the others up, whether there are steps at all, and what
//! is done about it.
//!
//! ```text
//! steps --none for too long--> hangs (told, stacks into the logs) --none for the job's `hang_timeout`--> its attempt ends
//!   ^-----------a step-----------'
//! ```
//! All but batch splits is the leader's memory. A new leader knows how long steps take from the job's record, and learns the rest anew.

mod batch_splits;
mod event_text;
mod mitigation;
mod mitigation_history;

use std::collections::{BTreeMap, BTreeSet};

use berth_api::views::RankPace;
use berth_types::{
    Epoch, Evidence, Finding, HostLoad, JobId, NodeId, Rank, Sign, TaskKey, TaskProgress,
};

use super::Agents;
use super::timers::Timers;
use crate::leader::Leader;
use crate::stragglers::{Beat, Change, Gang, Thresholds};
use berth_state::command::{Command, PaceNote, Straggling};
use berth_state::{Job, State};
use mitigation::Coming;
use mitigation_history::Care;

/// An attempt that makes no steps for so long ends, unless its job says otherwise or its ranks do not tell where their time
/// goes: those cannot tell of pauses either.
const HANG_MS: u64 = 600_000;
/// Who has not been heard of for so long may have steps to tell.
const HEARD_MS: u64 = 2_500;
/// A node on which so many jobs are slowed down is to blame, and not the jobs.
const JOBS: usize = 2;
/// How often it is booked what slow ranks cost.
const BOOK_EVERY_MS: u64 = 10_000;
/// What that adds to the score against it.
const POINTS: u32 = 500;

/// What is known of the pace of all attempts.
#[derive(Default)]
pub(super) struct Paces {
    attempts: BTreeMap<JobId, Pace>,
    /// When each is looked at next.
    looks: Timers<JobId>,
    /// What hosts take from their tasks.
    hosts: BTreeMap<NodeId, HostLoad>,
    /// Nodes that slow several jobs down, as told.
    slow_nodes: BTreeSet<NodeId>,
    /// What was done for jobs so far.
    care: BTreeMap<JobId, Care>,
}

/// The pace of one attempt.
struct Pace {
    epoch: Epoch,
    generation: u32,
    gang: Gang,
    beat: Beat,
    /// Each rank's newest step, and how long that took.
    steps: BTreeMap<Rank, (u64, Option<u64>)>,
    /// When its first step was heard of.
    first_ms: u64,
    /// What was told of a hang that lasts.
    hang: Option<PaceNote>,
    /// Ranks that take any part of a batch.
    balancing: BTreeSet<Rank>,
    /// New parts that are not in force yet.
    coming: Option<Coming>,
    splits: batch_splits::BatchSplitProgress,
    /// The step at which it was last found to be slowed down, and when that was heard of.
    slow_from: (u64, u64),
    /// What slow ranks cost is booked up to here.
    booked_ms: u64,
}

/// Something to tell, for people.
type Note = (PaceNote, String);

impl Paces {
    /// A rank of a job's current attempt said how far it is.
    pub(super) fn hear(&mut self, now_ms: u64, job: &Job, key: TaskKey, said: &TaskProgress) {
        let Some((attempt, rank)) = job
            .attempt
            .as_ref()
            .and_then(|a| Some((a, a.member(key.rank)?)))
        else {
            return;
        };
        let (generation, ranks) = attempt.training();
        let new = || Pace {
            epoch: key.epoch,
            generation,
            gang: Gang::new(ranks, Thresholds::default()),
            beat: Beat::expecting(job.progress.as_ref().and_then(|p| p.step_us)),
            steps: BTreeMap::new(),
            first_ms: now_ms,
            hang: None,
            balancing: BTreeSet::new(),
            coming: None,
            splits: batch_splits::BatchSplitProgress::default(),
            slow_from: (0, now_ms),
            booked_ms: now_ms,
        };
        let pace = self.attempts.entry(key.job).or_insert_with(new);
        if (pace.epoch, pace.generation) != (key.epoch, generation) {
            *pace = new();
        }
        pace.beat.hear(now_ms, key.rank, said);
        self.looks.wake(key.job);
        pace.steps.insert(key.rank, (said.step, said.step_us));
        if said.balances {
            pace.balancing.insert(key.rank);
        }
        if let Some(times) = said.times {
            pace.gang.report(rank, said.step, times);
        }
    }

    pub(super) fn on_job_changed(&mut self, job: JobId) {
        if self.attempts.contains_key(&job) {
            self.looks.wake(job);
        }
    }

    pub(super) fn forget(&mut self, job: JobId) {
        self.care.remove(&job);
    }

    pub(super) fn on_host_load(&mut self, node: NodeId, load: HostLoad) {
        self.hosts.insert(node, load);
    }

    /// Nodes that have come to slow several jobs down, and how many. Every slow job is among those that are `due`.
    fn blame_nodes(&mut self, state: &State, due: &[JobId]) -> Vec<(NodeId, usize)> {
        let mut jobs: BTreeMap<NodeId, BTreeSet<JobId>> = BTreeMap::new();
        for (id, pace) in due.iter().filter_map(|id| self.attempts.get_key_value(id)) {
            let slow = pace.gang.slow().filter(|slow| slow.cause.is_of_node());
            for node in slow.filter_map(|slow| node_of(state.job(*id)?, slow.rank?)) {
                jobs.entry(node).or_default().insert(*id);
            }
        }
        jobs.retain(|_, jobs| jobs.len() >= JOBS);
        let known = std::mem::replace(&mut self.slow_nodes, jobs.keys().copied().collect());
        let new = jobs.iter().filter(|(node, _)| !known.contains(node));
        new.map(|(node, jobs)| (*node, jobs.len())).collect()
    }
}

impl Leader<'_> {
    /// The ranks of a job's current attempt that have reported steps.
    pub(crate) fn rank_paces(&self, job: &Job) -> Vec<RankPace> {
        let pace = self.agents.paces.attempts.get(&job.id);
        let Some(pace) = pace.filter(|pace| is_current(self.state, job.id, pace.epoch)) else {
            return Vec::new();
        };
        let slow = pace.gang.slow();
        let slow = BTreeMap::from_iter(slow.filter_map(|slow| Some((slow.rank?, slow.cause))));
        let one = |(rank, (step, step_us)): (&Rank, &(u64, Option<u64>))| RankPace {
            rank: rank.0,
            step: *step,
            step_us: *step_us,
            slow: (job
                .attempt
                .as_ref()
                .and_then(|attempt| slow.get(&attempt.member(*rank)?)))
            .map_or_else(String::new, ToString::to_string),
        };
        pace.steps.iter().map(one).collect()
    }

    /// Looks at the attempts that have reported, changed or gone silent, and does what there is to do about them.
    pub(crate) fn watch_pace(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);
        let mut paces = std::mem::take(&mut self.agents.paces);
        let due = paces.looks.take_due(now_ms);
        for id in &due {
            let pace = paces.attempts.get_mut(id).filter(|pace| {
                is_current(state, *id, pace.epoch) && is_steady(state, *id, pace.generation)
            });
            let (Some(pace), Some(job)) = (pace, state.job(*id)) else {
                paces.attempts.remove(id);
                continue;
            };
            let hosts = &paces.hosts;
            let host = |rank| hosts.get(&node_of(job, rank)?).copied();
            let changes = pace.gang.look(host);
            if changes
                .iter()
                .any(|change| matches!(change, Change::Slow(_)))
            {
                pace.slow_from = pace.beat.last();
            }
            let mut notes: Vec<Note> = Vec::new();
            let telemetry = &self.agents.telemetry;
            let said = changes
                .iter()
                .map(|c| event_text::change(state, telemetry, job, c));
            notes.extend(said);
            if self.agents.hears_all_of(job, now_ms) {
                notes.extend(pace.watch_beat(now_ms, job));
            }
            if notes.iter().any(|(note, _)| *note == PaceNote::Hangs) {
                self.agents.show_stacks(job);
            }
            let care = paces.care.entry(*id).or_default();
            notes.extend(care.gained(pace));
            let cure = pace.cure(now_ms, state, job, care);
            self.advance_split(job, pace);
            let (bundle, done) = cure.unzip();
            notes.extend(done);
            for note in notes {
                self.proposals.push(pace.told(*id, note), None);
            }
            if let Some(command) = pace.book(now_ms, *id) {
                self.proposals.push(command, None);
            }
            paces.looks.set(*id, pace.next_look_ms(care));
            // Last, because nothing is told of an attempt that ends.
            if let Some(bundle) = bundle.flatten() {
                self.proposals.push(self.rounds.plan_of(bundle), None);
            }
        }
        for (node, jobs) in paces.blame_nodes(state, &due) {
            let text = format!("{jobs} jobs have stragglers on this node");
            let (sign, points) = (Sign::SlowsJobs, POINTS);
            let evidence = Evidence::Sign { sign, points, text };
            let findings = vec![Finding {
                gpu: None,
                evidence,
            }];
            self.propose_findings(node, findings);
        }
        self.agents.paces = paces;
    }
}

impl Pace {
    /// When time alone may change something. An attempt in trouble is looked at on every tick.
    fn next_look_ms(&self, care: &Care) -> u64 {
        if self.hang.is_some()
            || self.coming.is_some()
            || care.is_measuring()
            || self.gang.slow().next().is_some()
        {
            return 0;
        }
        self.beat
            .hangs_from_ms()
            .min(self.booked_ms + BOOK_EVERY_MS)
    }

    fn told(&self, job: JobId, (note, text): Note) -> Command {
        let epoch = self.epoch;
        Command::RecordPace {
            job,
            epoch,
            note,
            text,
        }
    }

    /// What slow ranks have cost since the last time, for the ledger.
    fn book(&mut self, now_ms: u64, job: JobId) -> Option<Command> {
        if self.booked_ms + BOOK_EVERY_MS > now_ms {
            return None;
        }
        let since_ms = std::mem::replace(&mut self.booked_ms, now_ms);
        let lost_ms = self.gang.take_lost_ms();
        let waited = Straggling {
            epoch: self.epoch,
            since_ms,
            lost_ms,
        };
        (lost_ms > 0).then_some(Command::RecordStraggling { job, waited })
    }

    /// Whether there are steps, if that has changed.
    fn watch_beat(&mut self, now_ms: u64, job: &Job) -> Option<Note> {
        let usual_ms = self.gang.is_reporting().then_some(HANG_MS);
        let timeout_ms = job.spec.restart.hang_timeout_ms.or(usual_ms);
        let silent_ms = self.beat.hangs(now_ms);
        let is_over = |silent_ms| timeout_ms.is_some_and(|timeout_ms| silent_ms >= timeout_ms);
        let hang = silent_ms.map(|silent_ms| match is_over(silent_ms) {
            true => PaceNote::Hung,
            false => PaceNote::Hangs,
        });
        if self.hang == hang {
            return None;
        }
        self.hang = hang;
        Some(match (hang, silent_ms) {
            (Some(note), Some(silent_ms)) => (note, event_text::silence(&self.beat, silent_ms)),
            _ => (PaceNote::Recovered, "is making progress again".to_owned()),
        })
    }
}

impl Agents {
    /// True if every node of a job's attempt was heard of just now.
    fn hears_all_of(&self, job: &Job, now_ms: u64) -> bool {
        let heard = |node: &NodeId| {
            let heard_ms = self.heard_ms.get(node).copied().unwrap_or(0);
            self.is_connected(*node) && heard_ms + HEARD_MS >= now_ms
        };
        let mut tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
        tasks.all(|task| heard(&task.placement.node))
    }

    /// Has every rank's stacks written to its log.
    fn show_stacks(&mut self, job: &Job) {
        let Some(attempt) = &job.attempt else {
            return;
        };
        for task in attempt.workers() {
            let key = TaskKey {
                job: job.id,
                epoch: attempt.epoch,
                rank: task.placement.rank,
            };
            if let Some((id, session)) = self.of_node(task.placement.node) {
                session.out.show_stacks.push(key);
                self.dirty.insert(id);
            }
        }
    }
}

fn is_current(state: &State, job: JobId, epoch: Epoch) -> bool {
    let attempt = state.job(job).and_then(|job| job.attempt.as_ref());
    attempt.is_some_and(|attempt| attempt.epoch == epoch)
}

/// False once its members are others, or wait for one.
fn is_steady(state: &State, job: JobId, generation: u32) -> bool {
    let own = state.job(job).and_then(|job| job.generation());
    own.is_none_or(|own| own.number == generation && own.loss.is_none())
}

fn node_of(job: &Job, rank: usize) -> Option<NodeId> {
    let attempt = job.attempt.as_ref()?;
    attempt.workers().nth(rank).map(|task| task.placement.node)
}
