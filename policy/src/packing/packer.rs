//! The walk that all packing policies share: jobs in the order of the queue, each worker on the node with the highest
//! score.
//!
//! A job of several workers is seated all or none, an elastic one as large as fits; as many of its workers with whole
//! GPUs as any node holds go to one node together, so that gangs stay close. A job that finds no place is left to the
//! planner, which promises it one and lets others pass only where they do not delay it, so that large jobs do not
//! starve; a job that asked to start now or never is turned away. A job whose tasks must be near each other stays around the
//! place of its first worker, and is left to the planner if the best few such places lack room.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::{Action, Backfill, Policy, Proposal, ProposedBundle, Rest, View};
use berth_planner::{Job, Turns};
use berth_types::{
    Epoch, GpuShare, JobId, MILLI, NodeSpec, Rank, Resources, TaskPlacement, Within,
};
use rand_chacha::ChaCha8Rng;

use super::cluster::{Fleet, Scale};
use super::node::Seat;
use super::request::Ask;

/// Most jobs seated in one round: as many as a plan starts.
const MAX_SEATED: usize = 512;
/// Most jobs of several groups or with `within` that find no place, per round; each is a search of its own.
const MAX_TRIED: usize = 512;
/// Most different requests remembered, so that memory stays bounded whatever users submit.
const MAX_ASKS: usize = 512;
/// Most of them in one round, in which none is forgotten: each takes 16 bytes for every node.
const MAX_ASKS_TRIED: usize = 2_048;
/// Most workers of a job that are tried on one node together.
const MAX_TOGETHER: u32 = 16;

/// Most domains in which a job with `within` is tried.
const MAX_DOMAINS: usize = 8;

/// A score for places, and the choice of GPUs.
pub trait Rule: Send {
    /// Name, as configured and shown.
    fn name(&self) -> &'static str;

    /// Looks at the workload before a round. True if scores given before no longer hold.
    fn observe(&mut self, _view: &View, _fleet: &Fleet) -> bool {
        false
    }

    /// True if all jobs that start in a round get their places again, the largest first, where that seats them all.
    fn repacks(&self) -> bool {
        false
    }

    /// How good a seat is for a worker that fits there; higher is better.
    fn score(&self, seat: &Seat, ask: &Ask, scale: Scale) -> i32;

    /// Which of the seat's GPUs the worker gets, ascending.
    fn gpus(&self, seat: &Seat, ask: &Ask, _rng: &mut ChaCha8Rng) -> Vec<u16> {
        seat.tightest(ask)
    }

    /// Which seat gets the worker. By default the highest score, ties to the node that registered first.
    fn pick(&self, scores: &[Scored], _rng: &mut ChaCha8Rng) -> Option<usize> {
        let mut best: Option<(i32, usize)> = None;
        for (index, scored) in scores.iter().enumerate() {
            if let Some(score) = scored.score()
                && best.is_none_or(|(top, _)| score > top)
            {
                best = Some((score, index));
            }
        }
        best.map(|(_, index)| index)
    }
}

/// A remembered score of one seat.
#[derive(Clone, Copy, Debug)]
pub struct Scored {
    stamp: u64,
    score: i32,
}

/// In place of a score: the worker does not fit.
const NO_ROOM: i32 = i32::MIN;

impl Scored {
    /// The score, if the worker fits there.
    pub fn score(&self) -> Option<i32> {
        (self.score != NO_ROOM).then_some(self.score)
    }
}

/// A request with its scores.
#[derive(Debug)]
struct Row {
    ask: Ask,
    scores: Vec<Scored>,
    /// So many workers or more find no place in this round.
    too_many: Option<u32>,
}

/// A packing policy: the walk, with a rule.
#[derive(Debug)]
pub struct Packer<R> {
    rule: R,
    fleet: Fleet,
    rows: Vec<Row>,
    by_ask: BTreeMap<Ask, usize>,
}

/// Where a job's workers sit.
struct Seated {
    tasks: Vec<TaskPlacement>,
    /// Workers by group.
    sizes: Vec<u32>,
    /// Score of the last place.
    score: i32,
}

/// Which seats the next workers of a job may have.
#[derive(Default)]
struct Reach {
    /// A gang meets on a port, and any of its nodes may become that of rank 0.
    needs_port: bool,
    within: Option<Within>,
    /// The node of its first worker, if it has to stay near that.
    first: Option<Arc<NodeSpec>>,
    /// Nodes around which it has found too little room.
    failed: Vec<Arc<NodeSpec>>,
}

impl Reach {
    fn has(&self, seat: &Seat) -> bool {
        let is_near = |node: &Arc<NodeSpec>| {
            (self.within).is_some_and(|within| within.joins(node, &seat.record.spec))
        };
        (!self.needs_port || seat.has_port())
            && self
                .first
                .as_ref()
                .map_or_else(|| !self.failed.iter().any(is_near), is_near)
    }
}

impl<R: Rule> Packer<R> {
    /// Packs by this rule.
    pub fn new(rule: R) -> Self {
        Self {
            rule,
            fleet: Fleet::default(),
            rows: Vec::new(),
            by_ask: BTreeMap::new(),
        }
    }

    /// A job's start beside those since the last [`refresh`](Self::refresh), in its place if it finds one.
    pub(crate) fn start(&mut self, job: &Job, rng: &mut ChaCha8Rng) -> ProposedBundle {
        match self.seat_job(job, None, rng) {
            Some(seated) => start_at(job.id, seated, self.rule.name()),
            None => without_room(job),
        }
    }

    /// Begins a round.
    pub(crate) fn refresh(&mut self, view: &View) {
        let renumbered = self.fleet.refresh(&view.state);
        let rescored = self.rule.observe(view, &self.fleet);
        if self.rows.len() > MAX_ASKS {
            self.rows.clear();
            self.by_ask.clear();
        }
        for row in &mut self.rows {
            row.too_many = None;
            if renumbered || rescored {
                row.scores.clear();
            }
        }
    }

    /// Seats workers one after the other on the nodes of a view, and answers who found a place. Nobody waits and nobody leaves:
    /// the quickest way to see what a rule does to a cluster.
    pub fn fill(&mut self, view: &View, asks: &[&Ask], rng: &mut ChaCha8Rng) -> Vec<bool> {
        self.refresh(view);
        let mut seat = |ask: &Ask| {
            let row = self.row(ask);
            let Some(seat) = self.pick(row, &Reach::default(), rng) else {
                return false;
            };
            let gpus = self.rule.gpus(&self.fleet.seats()[seat], ask, rng);
            self.fleet.take(seat, ask, &gpus);
            true
        };
        asks.iter().map(|ask| seat(ask)).collect()
    }

    fn row(&mut self, ask: &Ask) -> usize {
        if let Some(&row) = self.by_ask.get(ask) {
            return row;
        }
        self.rows.push(Row {
            ask: ask.clone(),
            scores: Vec::new(),
            too_many: None,
        });
        self.by_ask.insert(ask.clone(), self.rows.len() - 1);
        self.rows.len() - 1
    }

    /// Places for a job at the largest size that fits, or at these sizes; or nothing.
    fn seat_job(
        &mut self,
        job: &Job,
        sizes: Option<&[u32]>,
        rng: &mut ChaCha8Rng,
    ) -> Option<Seated> {
        let groups = &job.spec.groups;
        if self.has_no_room(job) {
            return None;
        }
        let mut reach = Reach {
            needs_port: groups.len() > 1 || groups.iter().any(|group| group.max_workers > 1),
            within: job.spec.within(),
            ..Reach::default()
        };
        while reach.failed.len() < MAX_DOMAINS {
            if let Some(seated) = self.seat_groups(job, sizes, &mut reach, rng) {
                return Some(seated);
            }
            let first = reach.first.take()?;
            reach.failed.push(first);
        }
        None
    }

    fn seat_groups(
        &mut self,
        job: &Job,
        sizes: Option<&[u32]>,
        reach: &mut Reach,
        rng: &mut ChaCha8Rng,
    ) -> Option<Seated> {
        let groups = &job.spec.groups;
        let asks: Vec<Ask> = groups.iter().map(Ask::of).collect();
        let mark = self.fleet.mark();
        let mut seated = Seated {
            tasks: Vec::new(),
            sizes: Vec::new(),
            score: 0,
        };
        for (index, (group, ask)) in groups.iter().zip(&asks).enumerate() {
            let most = sizes.map_or(group.max_workers, |sizes| sizes[index]);
            let least = sizes.map_or(group.min_workers, |sizes| sizes[index]);
            let size = self.seat_group(index, ask, most, reach, &mut seated, rng);
            if size < least {
                self.fleet.roll_back(mark);
                if groups.len() == 1 && self.reaches_all(reach) {
                    let row = self.row(ask);
                    self.rows[row].too_many = Some(size + 1);
                }
                return None;
            }
            seated.sizes.push(size);
        }
        Some(seated)
    }

    /// True if as many workers of one of its groups have found no place in this round already: nothing is freed within one.
    fn has_no_room(&self, job: &Job) -> bool {
        job.spec.groups.iter().any(|group| {
            let row = self.by_ask.get(&Ask::of(group)).map(|&row| &self.rows[row]);
            let too_many = row.and_then(|row| row.too_many);
            too_many.is_some_and(|too_many| group.min_workers >= too_many)
        })
    }

    /// Seats workers of a group, at most `most`, as many together as a node holds. Answers with how many it seated.
    fn seat_group(
        &mut self,
        group: usize,
        ask: &Ask,
        most: u32,
        reach: &mut Reach,
        seated: &mut Seated,
        rng: &mut ChaCha8Rng,
    ) -> u32 {
        let mut size = 0;
        let largest = self.fleet.scale().milligpu / MILLI;
        let mut together = match ask.is_fraction() {
            true => 1,
            false => largest
                .checked_div(ask.gpus)
                .unwrap_or(1)
                .clamp(1, MAX_TOGETHER),
        };
        while size < most {
            together = together.min(most - size);
            let of_all = ask.times(together);
            let row = self.row(&of_all);
            let Some(seat) = self.pick(row, reach, rng) else {
                if together == 1 {
                    break;
                }
                together -= 1;
                continue;
            };
            let here = &self.fleet.seats()[seat];
            if reach.within.is_some() && reach.first.is_none() {
                reach.first = Some(Arc::clone(&here.record.spec));
            }
            let gpus = self.rule.gpus(here, &of_all, rng);
            seated.score = self.rows[row].scores[seat].score;
            let mut shares = gpus.chunks((ask.gpus as usize).max(1));
            for _ in 0..together {
                let share = |&gpu: &u16| GpuShare {
                    gpu,
                    milligpu: ask.share,
                };
                seated.tasks.push(TaskPlacement {
                    rank: Rank(u32::try_from(seated.tasks.len()).unwrap_or(u32::MAX)),
                    group: u16::try_from(group).unwrap_or(u16::MAX),
                    node: here.node,
                    gpus: shares
                        .next()
                        .unwrap_or_default()
                        .iter()
                        .map(share)
                        .collect(),
                    slice_milligpu: 0,
                });
            }
            self.fleet.take(seat, &of_all, &gpus);
            size += together;
        }
        size
    }

    /// Gives all that were seated in this round their places again, the largest first. If that does not seat them all,
    /// the first places stand.
    fn repack(&mut self, jobs: &mut [(&Job, Seated)], rng: &mut ChaCha8Rng) {
        self.fleet.roll_back(0);
        for row in &mut self.rows {
            row.too_many = None;
        }
        let mut again: Vec<Option<Seated>> = jobs.iter().map(|_| None).collect();
        for index in largest_first(jobs) {
            let (job, seated) = &jobs[index];
            let sizes = seated.sizes.clone();
            again[index] = self.seat_job(job, Some(&sizes), rng);
            if again[index].is_none() {
                return;
            }
        }
        for ((_, places), better) in jobs.iter_mut().zip(again.into_iter().flatten()) {
            *places = better;
        }
    }

    fn reaches_all(&self, reach: &Reach) -> bool {
        let mut seats = self.fleet.seats().iter();
        reach.within.is_none() && (!reach.needs_port || seats.all(Seat::has_port))
    }

    /// The best seat for workers that go together. Seats that have not changed keep the score that they had.
    fn pick(&mut self, row: usize, reach: &Reach, rng: &mut ChaCha8Rng) -> Option<usize> {
        let reaches_all = self.reaches_all(reach);
        let row = &mut self.rows[row];
        let seats = self.fleet.seats();
        let unknown = Scored { stamp: 0, score: 0 };
        row.scores.resize(seats.len(), unknown);
        for (index, (scored, &stamp)) in
            (row.scores.iter_mut().zip(self.fleet.stamps())).enumerate()
        {
            if scored.stamp == stamp {
                continue;
            }
            let seat = &seats[index];
            let fits = seat.fits(&row.ask);
            let score = if fits {
                self.rule.score(seat, &row.ask, self.fleet.scale())
            } else {
                NO_ROOM
            };
            *scored = Scored { stamp, score };
        }
        if reaches_all {
            return self.rule.pick(&row.scores, rng);
        }
        let mut in_reach = row.scores.clone();
        for (scored, _) in (in_reach.iter_mut().zip(seats)).filter(|(_, seat)| !reach.has(seat)) {
            scored.score = NO_ROOM;
        }
        self.rule.pick(&in_reach, rng)
    }
}

impl<R: Rule> Policy for Packer<R> {
    fn name(&self) -> &str {
        self.rule.name()
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        self.refresh(view);
        let mut admitted: Vec<(&Job, Seated)> = Vec::new();
        let (mut tried, mut last, mut is_complete) = (0, None, true);
        let mut turns = Turns::of(view.state.lines.iter(), None);
        while let Some((key, line)) = turns.pop() {
            let has_tried_enough = tried >= MAX_TRIED || self.rows.len() >= MAX_ASKS_TRIED;
            if admitted.len() >= MAX_SEATED || has_tried_enough {
                is_complete = false;
                break;
            }
            let job = view.state.jobs.get(&key.job);
            let job = job.filter(|job| is_idle(job, view));
            let seated = job.and_then(|job| Some((job, self.seat_job(job, None, rng)?)));
            if let Some((job, seated)) = seated {
                admitted.push((job, seated));
                last = Some(key);
            } else if let Some(job) = job {
                let is_near = job.spec.within().is_some();
                tried += usize::from(job.spec.groups.len() > 1 || is_near);
                last = last.max(is_for_now(job).then_some(key));
                if turns.asked(line).is_plain() && (is_near || self.has_no_room(job)) {
                    continue;
                }
            }
            turns.move_up(line);
        }
        if self.rule.repacks() && admitted.len() > 1 {
            self.repack(&mut admitted, rng);
        }
        let mut admitted = admitted.into_iter().peekable();
        let bundle = |job: &Arc<Job>| match admitted.next_if(|(next, _)| next.id == job.id) {
            Some((_, seated)) => start_at(job.id, seated, self.rule.name()),
            None if is_complete && is_idle(job, view) => without_room(job),
            None => ProposedBundle::start(job.id),
        };
        // Behind the last one of whom there is something to say, the queue's order says the same.
        let pending = view.state.pending.iter();
        let pending = pending.take_while(|key| Some(**key) <= last);
        Proposal {
            bundles: (pending.filter_map(|key| view.state.jobs.get(&key.job)))
                .map(bundle)
                .collect(),
            rest: Rest::InTurn,
            backfill: Backfill::BehindReservation,
            ..Proposal::default()
        }
    }
}

/// True if it could start now, as far as it is up to the job.
fn is_idle(job: &Job, view: &View) -> bool {
    job.not_before_ms <= view.now_ms && !view.state.reservations.contains_key(&job.id)
}

/// The indexes of `jobs` by falling demand.
fn largest_first(jobs: &[(&Job, Seated)]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.sort_by_cached_key(|&index| Reverse(demand(jobs[index].0, &jobs[index].1.sizes)));
    order
}

/// GPUs of all workers, then of one worker, then CPUs.
fn demand(job: &Job, sizes: &[u32]) -> (u64, u32, u64) {
    let groups = &job.spec.groups;
    let total = |each: fn(&Resources) -> u32| -> u64 {
        (groups.iter().zip(sizes))
            .map(|(group, &size)| u64::from(each(&group.resources)) * u64::from(size))
            .sum()
    };
    let largest_worker = groups.iter().map(|group| group.resources.milligpu).max();
    (
        total(|r| r.milligpu),
        largest_worker.unwrap_or(0),
        total(|r| r.millicpu),
    )
}

fn start_at(job: JobId, seated: Seated, rule: &str) -> ProposedBundle {
    ProposedBundle {
        actions: vec![Action::Start {
            job,
            workers: None,
            slots: Some(seated.tasks),
        }],
        score: f64::from(seated.score),
        reason: format!("{rule}, score {}", seated.score),
    }
}

/// True for a job that starts now or never.
fn is_for_now(job: &Job) -> bool {
    job.spec.start_now && job.epoch == Epoch(0)
}

/// A job for now or never is turned away; the planner decides about any other.
fn without_room(job: &Job) -> ProposedBundle {
    // Not every domain was tried.
    if is_for_now(job) && job.spec.within().is_none() {
        return ProposedBundle {
            actions: vec![Action::Wait(job.id)],
            score: 0.0,
            reason: "no node has room for it now".to_owned(),
        };
    }
    ProposedBundle::start(job.id)
}
