//! When waiting jobs will start. A few futures are played through, with durations drawn from the forecasts and GPUs counted as one heap
//! for each kind of node. That knows nothing of jobs to come, of evictions or of gaps, so each job's first estimate is compared with its
//! real start, and later ones are corrected and bounded by how far those were off.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use berth_planner::policy::{Foreseen, Note, Standing, View};
use berth_planner::{Capacity, Job, MAX_WAITING, Notes, Shape, Shapes};
use berth_types::units::duration as words;
use berth_types::{ExpectedStart, JobId, NO_LIMIT, Sharing};

use super::durations::ForecastBasis;
use super::ranking::{Head, Ranking, Tier};
use crate::duration;
use crate::learned_state::{Memory, hash};

/// The subject of its notes.
const STARTS: &str = "starts";
const FUTURES: usize = 5;
/// Most kinds of nodes that are played through.
const MAX_POOLS: usize = 32;
/// Errors are counted in so many steps, of this many to a factor of e, around none.
const STEPS: usize = 65;
const STEPS_PER_E: f64 = 4.0;
/// Estimates that must have been compared before they correct others, and the most that count; older ones fade.
const LEAST_MEASURED: f64 = 20.0;
const MOST_MEASURED: f64 = 500.0;
/// Estimates up to a minute, ten minutes, an hour and a half, and so on are told apart: short ones are off in other ways than long ones.
const SHORT_S: f64 = 6.0;
/// The runtime of a job whose end is unknown. A start that depends on such a job gets no estimate.
const UNKNOWN_S: f64 = 1e12;

/// Looks ahead now and then.
#[derive(Clone, Debug, Default)]
pub(super) struct Starts {
    /// By the size of the estimate: how many starts were how much later.
    errors: Memory<Vec<f32>, 64>,
    /// Of jobs that wait: when the first estimate was made, and its seconds.
    open: BTreeMap<JobId, (u64, f64)>,
    /// When it looked last, and the number of the next event then.
    looked: (u64, u64),
}

/// Nodes that the same requests suit, and the queue if its limit may come first.
type PoolKey<'v> = (Vec<u32>, bool, Option<&'v str>);

/// In one future.
#[derive(Clone, Default)]
struct Pool {
    now_s: f64,
    free: i64,
    /// In milliseconds, with what is freed then.
    ends: BinaryHeap<Reverse<(u64, i64)>>,
}

impl Pool {
    fn start(&mut self, amount: i64, run_s: f64) -> f64 {
        while self.free < amount
            && let Some(Reverse((at_ms, freed))) = self.ends.pop()
        {
            self.now_s = self.now_s.max(at_ms as f64 / 1000.0);
            self.free += freed;
        }
        self.free -= amount;
        self.ends
            .push(Reverse((((self.now_s + run_s) * 1000.0) as u64, amount)));
        self.now_s
    }
}

/// Thousandths of GPUs, or of CPUs.
fn amount(job: &Job, by_gpus: bool) -> i64 {
    let cpus = job
        .spec
        .groups
        .iter()
        .map(|group| u64::from(group.min_workers) * u64::from(group.resources.millicpu));
    let gpus = duration::held_milligpu(job).max(duration::asked_milligpu(job));
    (if by_gpus { gpus } else { cpus.sum() }).cast_signed()
}

/// What is left of a job in each future. They are spread evenly over its forecast, in an order of its own.
fn left_s(ranking: &mut Ranking<'_, '_>, job: &Job, now_ms: u64) -> [f64; FUTURES] {
    if let Some(left_s) = ranking.known.families.left_s(job) {
        return [left_s; FUTURES];
    }
    let first = (hash(0, &job.id.0.to_le_bytes()) >> 16) as f64 / (1u64 << 48) as f64;
    let worked_ms = duration::worked_ms(job, now_ms);
    let forecast = ranking
        .known
        .evidence(job, worked_ms, ForecastBasis::Similar);
    let most_s = job
        .deadline_ms()
        .map_or(f64::MAX, |ms| ms.saturating_sub(now_ms) as f64 / 1000.0);
    // A time limit applies to each attempt, and `expected` to the whole job.
    let stated_ms = [
        job.spec.expected_ms.saturating_sub(worked_ms),
        job.spec.time_limit_ms,
    ];
    let stated_ms = stated_ms.into_iter().filter(|ms| *ms > 0).min();
    let stated_s = stated_ms.map_or(UNKNOWN_S, |ms| ms as f64 / 1000.0);
    std::array::from_fn(|future| {
        let share = (first + future as f64 / FUTURES as f64).fract();
        forecast
            .map_or(stated_s, |forecast| forecast.quantile_s(worked_ms, share))
            .min(most_s)
    })
}

fn pools(
    view: &View,
    ranking: &mut Ranking<'_, '_>,
    (capacity, shape): (&Capacity, &Shape<'_>),
    key: &PoolKey<'_>,
) -> [Pool; FUTURES] {
    let (state, &(_, by_gpus, queue)) = (&view.state, key);
    let nodes = state
        .nodes
        .values()
        .filter(|node| capacity.suits(shape, node.id));
    let free = nodes.map(|node| match by_gpus {
        true => {
            1_000 * node.usable_gpus() as i64
                - node
                    .gpus
                    .iter()
                    .map(|gpu| i64::from(gpu.milligpu))
                    .sum::<i64>()
        }
        false => i64::from(node.spec.millicpu) - i64::from(node.used_millicpu),
    });
    let left = queue.and_then(|name| state.queues.get(name)).map(|queue| {
        queue
            .rules
            .limit_milligpu
            .saturating_sub(queue.held_milligpu())
    });
    let free = free.sum::<i64>();
    let is_limited = left.is_some_and(|left| left.cast_signed() < free);
    let free = left.map_or(free, |left| free.min(left.cast_signed()));
    let mut pools: [Pool; FUTURES] = std::array::from_fn(|_| Pool {
        free,
        ..Pool::default()
    });
    for job in state.active_jobs() {
        let first = job
            .attempt
            .as_ref()
            .and_then(|attempt| attempt.tasks.first());
        let counts = !is_limited || state.queue_of(&job.spec).map(|name| &**name) == queue;
        if counts && first.is_some_and(|task| capacity.suits(shape, task.placement.node)) {
            for (pool, left_s) in pools.iter_mut().zip(left_s(ranking, job, view.now_ms)) {
                pool.ends
                    .push(Reverse(((left_s * 1000.0) as u64, amount(job, by_gpus))));
            }
        }
    }
    // It waits, so what is free is of no use to it before something has ended.
    for pool in &mut pools {
        pool.now_s = pool
            .ends
            .peek()
            .map_or(0.0, |first| first.0.0 as f64 / 1000.0);
    }
    pools
}

/// The first waiting jobs, each with its rank if it could start now.
fn in_planners_order<'v>(
    view: &View,
    ranking: &mut Ranking<'v, '_>,
) -> Vec<(JobId, Option<Head<'v>>)> {
    let (mut ranked, mut heads) = (Vec::new(), BTreeMap::new());
    while let Some(head) = ranking.pop() {
        // Fair share can bring the first job of any line to the front.
        if ranked.len() < MAX_WAITING {
            ranking.follow(&head);
        }
        ranked.push(head.job.id);
        heads.insert(head.job.id, head);
    }
    let order = berth_planner::arrange(view, ranked.into_iter());
    order
        .into_iter()
        .map(|id| (id, heads.remove(&id)))
        .collect()
}

fn text(view: &View, ranking: &mut Ranking<'_, '_>, head: &Head<'_>) -> String {
    let (state, now_ms) = (&view.state, view.now_ms);
    let rule = match head.tier {
        Tier::Usual | Tier::Brief if state.has_fair_share(state.queue_name(&head.job.spec)) => {
            "ordered by fair share between users, then by least remaining GPU time, with ageing"
        }
        Tier::Overdue => {
            "it has waited far longer than it would under FIFO, so only short jobs may overtake it"
        }
        Tier::First => {
            "it has waited far longer than it would under FIFO, so it goes first within its priority"
        }
        Tier::Serves => return "a replica goes first within its priority".to_owned(),
        Tier::Gathers => {
            "nodes are being reserved for it, and only new single-node jobs may overtake it"
        }
        Tier::Behind => "nodes are first reserved for a gang that has waited long",
        Tier::Usual | Tier::Brief => {
            "ordered by priority, then by least remaining GPU time, with ageing"
        }
    };
    let (worked_ms, basis) = (
        duration::worked_ms(head.job, now_ms),
        ranking.known.basis(head.job),
    );
    let Some((forecast, (whose, count))) = ranking.known.forecast(head.job).zip(basis) else {
        return format!("{rule}; no runtime prediction yet: too few jobs have finished");
    };
    let [low, middle, high] = [0.1, 0.5, 0.9]
        .map(|share| words((1000.0 * forecast.quantile_s(worked_ms, share).max(1.0)) as u64));
    let source = match (head.job.spec.expected_ms, count) {
        (0, 1) => format!("1 job {whose}"),
        (0, _) => format!("{count} jobs {whose}"),
        _ => "its `expected` and the accuracy of its user's past estimates".to_owned(),
    };
    let remaining = if worked_ms > 0 { "remaining " } else { "" };
    let text = format!("{rule}; predicted {remaining}runtime: {middle}");
    match low == high {
        true => format!("{text} (from {source})"),
        false => format!("{text} (80 % interval {low} to {high}, from {source})"),
    }
}

fn sharing_text(view: &View, ranking: &Ranking<'_, '_>, job: &Job) -> &'static str {
    match view.state.sharing(job) {
        Sharing::Off => "",
        _ if ranking.known.families.need(job).is_some() => {
            "; it may share GPUs, but no running job of its shape has a low enough measured utilisation"
        }
        _ => {
            "; it may share GPUs once a job of its family and size has finished, or was measured for three minutes"
        }
    }
}

fn size_of(estimate_s: f64) -> u64 {
    (estimate_s / SHORT_S).log10().clamp(0.0, 4.0) as u64
}

impl Starts {
    /// True if it is time to look ahead again.
    pub(super) fn is_due(&mut self, view: &View) -> bool {
        let (state, since_ms) = (&view.state, view.now_ms.abs_diff(self.looked.0));
        // It costs about a microsecond for each job.
        let pause_ms = if state.next_event == self.looked.1 {
            30_000
        } else {
            200 + state.jobs.len() as u64 / 10
        };
        if since_ms < pause_ms {
            return false;
        }
        self.looked = (view.now_ms, state.next_event);
        true
    }

    /// Compares the estimates of jobs that have started.
    pub(super) fn settle(&mut self, view: &View) {
        let has_left = |id: &JobId, _: &mut (u64, f64)| {
            !view.state.jobs.get(id).is_some_and(|job| job.is_pending())
        };
        for (id, (at_ms, estimate_s)) in Vec::from_iter(self.open.extract_if(.., has_left)) {
            let mut events = view
                .state
                .events
                .iter()
                .rev()
                .take_while(|event| event.at_ms >= at_ms);
            let Some(started) = events
                .find(|event| event.job == Some(id) && berth_planner::JobEvent::Started.is(event))
            else {
                continue;
            };
            let off = (((started.at_ms - at_ms) as f64 / 1000.0).max(1.0) / estimate_s).ln();
            let counts = self.errors.change(size_of(estimate_s));
            counts.resize(STEPS, 0.0);
            let kept = MOST_MEASURED / f64::from(counts.iter().sum::<f32>()).max(MOST_MEASURED);
            counts.iter_mut().for_each(|count| *count *= kept as f32);
            counts[(off * STEPS_PER_E + STEPS as f64 / 2.0).clamp(0.0, (STEPS - 1) as f64)
                as usize] += 1.0;
        }
    }

    fn expected(&self, estimate_s: f64, now_ms: u64) -> ExpectedStart {
        let counts = self
            .errors
            .get(size_of(estimate_s))
            .map_or(&[][..], Vec::as_slice);
        let measured = f64::from(counts.iter().sum::<f32>());
        let at = |share: f64| {
            let mut below = 0.0;
            let step = counts.iter().position(|count| {
                below += f64::from(*count);
                below >= share * measured
            });
            // The bounds take in the whole of their step.
            let step = step.unwrap_or(STEPS / 2) as f64 + share - STEPS as f64 / 2.0;
            now_ms.saturating_add((1000.0 * estimate_s * (step / STEPS_PER_E).exp()) as u64)
        };
        let is_known = measured >= LEAST_MEASURED;
        ExpectedStart {
            at_ms: if is_known {
                at(0.5)
            } else {
                now_ms.saturating_add((1000.0 * estimate_s) as u64)
            },
            between_ms: is_known.then(|| (at(0.1), at(0.9))),
            measured: measured.round() as u64,
        }
    }

    /// Of the first jobs that wait.
    pub(super) fn foresee<'v>(
        &mut self,
        view: &'v View,
        mut ranking: Ranking<'v, '_>,
        capacity: &Capacity,
        started: &BTreeSet<JobId>,
    ) -> Foreseen {
        let (state, mut shapes, mut foreseen) = (&view.state, Shapes::new(), Foreseen::new());
        let mut all: BTreeMap<PoolKey<'v>, [Pool; FUTURES]> = BTreeMap::new();
        for (ahead, (id, head)) in (0..).zip(in_planners_order(view, &mut ranking)) {
            let standing = foreseen.entry(id).or_insert(Standing {
                ahead,
                text: String::new(),
                expected: None,
            });
            let Some(head) = head else { continue };
            standing.text =
                text(view, &mut ranking, &head) + sharing_text(view, &ranking, head.job);
            let (job, by_gpus) = (head.job, duration::asked_milligpu(head.job) > 0);
            let shape = shapes.intern(&job.spec, capacity);
            let shape = shapes.get(shape);
            let queue = state.queue_of(&job.spec).map(|name| &**name);
            let is_limited = |name: &&str| {
                by_gpus
                    && state
                        .queues
                        .get(*name)
                        .is_some_and(|queue| queue.rules.limit_milligpu != NO_LIMIT)
            };
            let key = (shape.classes().collect(), by_gpus, queue.filter(is_limited));
            if started.contains(&id) || all.len() >= MAX_POOLS && !all.contains_key(&key) {
                continue;
            }
            let pools = all
                .entry(key)
                .or_insert_with_key(|key| pools(view, &mut ranking, (capacity, shape), key));
            let (needed, left_s) = (amount(job, by_gpus), left_s(&mut ranking, job, view.now_ms));
            // What needs nodes that are away holds nobody up, and has no time.
            let fits =
                needed <= pools[0].free + pools[0].ends.iter().map(|end| end.0.1).sum::<i64>();
            let estimate_s = fits.then(|| {
                let mut starts_s: [f64; FUTURES] =
                    std::array::from_fn(|future| pools[future].start(needed, left_s[future]));
                starts_s
                    .select_nth_unstable_by(FUTURES / 2, f64::total_cmp)
                    .1
                    .max(1.0)
            });
            let Some(estimate_s) = estimate_s.filter(|wait_s| *wait_s < UNKNOWN_S) else {
                continue;
            };
            // The errors of estimates from time limits alone would distort later predictions.
            if ranking
                .known
                .evidence(job, 0, ForecastBasis::Comparable)
                .is_some()
            {
                self.open.entry(job.id).or_insert((view.now_ms, estimate_s));
            }
            standing.expected = Some(self.expected(estimate_s, view.now_ms));
        }
        foreseen
    }

    pub(super) fn note(&mut self, news: &mut Vec<Note>) {
        self.errors.note(STARTS, news);
    }

    pub(super) fn recall(&mut self, notes: &Notes) {
        self.errors.recall(STARTS, notes);
    }
}
