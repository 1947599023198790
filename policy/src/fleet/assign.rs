//! Picks at most one option per job, minimising the total cost within the capacity of each GPU kind.
//!
//! This solves the integer program of Sia (Jayaram Subramanya et al., SOSP 2023, section 3.4) exactly. It computes a
//! Lagrangian bound with one price per kind (Fisher, "The Lagrangian relaxation method for solving integer programming
//! problems", Management Science 27, 1981), prunes options by reduced cost, and runs depth-first branch and bound on
//! the rest. Costs are integers, so a bound within 1 of a solution proves it optimal.
//!
//! With very many options, the exact search would take minutes for little gain, since a single job hardly matters. A
//! market heuristic then adjusts prices until demand meets capacity, and repairs any remaining excess.

use std::cmp::Ordering::Equal;
use std::iter::zip;

/// One possible allocation for a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignmentOption {
    /// Index of the GPU kind.
    pub kind: usize,
    pub gpus: u32,
    /// Lower is better. Getting no GPUs costs 0, so useful options have a negative cost.
    pub cost: i64,
}

impl AssignmentOption {
    /// Returns the cost including the price of the option's GPUs.
    fn reduced_cost(&self, prices: &[f64]) -> f64 {
        self.cost as f64 + prices[self.kind] * f64::from(self.gpus)
    }
}

/// For each job, the index of its chosen option, or `None` if it gets no GPUs.
pub type JobAssignment = Vec<Option<usize>>;

/// Limit on subgradient steps.
const PRICE_STEPS: usize = 200;
/// Subgradient steps without a better bound, after which the step scale is halved.
const MAX_STALLED_STEPS: u32 = 8;
const MIN_STEP_SCALE: f64 = 1e-4;
/// Allowance for rounding errors in the lower bound.
const EPSILON: f64 = 1e-6;
/// Limit on search nodes (about 0.25 s), after which the best solution so far is used. Observed only with several
/// hundred competing jobs.
const MAX_VISITS: u64 = 2_000_000;
/// Above this total number of options, the market heuristic replaces the exact search.
const MAX_EXACT_OPTIONS: usize = 4_000;
/// Limit on the market heuristic's steps. It stops early once demand is within `MARKET_TOLERANCE` of capacity.
const MARKET_STEPS: u32 = 60;
const MARKET_TOLERANCE: f64 = 0.005;
/// The market heuristic's step size has fallen to half after this many steps.
const MARKET_HALF_SIZE_STEP: f64 = 6.0;
/// The largest factor by which one market step raises or lowers a price.
const MAX_PRICE_FACTOR: f64 = 4.0;

/// Returns the cheapest assignment within `capacity`.
///
/// If capacity allows, each job gets the first of its cheapest options. Otherwise, tie-breaking is unspecified.
/// `tolerance` is the accepted relative optimality gap: proving optimality takes far longer than finding the solution,
/// and is pointless for estimated costs.
pub fn assign(jobs: &[Vec<AssignmentOption>], capacity: &[u32], tolerance: f64) -> JobAssignment {
    assign_warm(&mut Vec::new(), jobs, capacity, tolerance)
}

/// Like `assign`, but faster, because it starts from the `prices` per GPU kind of a similar problem. Updates `prices`.
pub fn assign_warm(
    prices: &mut Vec<f64>,
    jobs: &[Vec<AssignmentOption>],
    capacity: &[u32],
    tolerance: f64,
) -> JobAssignment {
    let greedy = cheapest_per_job(jobs);
    if fits(jobs, &greedy, capacity) {
        return greedy;
    }
    let mut search = AssignmentSolver::new(jobs, capacity, tolerance);
    if prices.len() == capacity.len() {
        search.prices.clone_from(prices);
    }
    if search.is_exact {
        search.optimise_prices();
        search.branch_and_bound();
    } else {
        search.solve_by_market();
    }
    *prices = search.prices;
    search.best
}

/// Drops the options that cost no less than a smaller one of the same kind, or than getting no GPUs.
pub fn undominated(candidates: &[AssignmentOption]) -> Vec<AssignmentOption> {
    let mut order: Vec<usize> = (0..candidates.len()).collect();
    order.sort_unstable_by_key(|&index| (candidates[index].kind, candidates[index].gpus));
    // For each option, the lowest cost among the smaller options of its kind.
    let mut min_smaller_cost = vec![i64::MAX; candidates.len()];
    for kind in order.chunk_by(|&a, &b| candidates[a].kind == candidates[b].kind) {
        let mut min = i64::MAX;
        for size in kind.chunk_by(|&a, &b| candidates[a].gpus == candidates[b].gpus) {
            for &index in size {
                min_smaller_cost[index] = min;
            }
            let costs = size.iter().map(|&index| candidates[index].cost);
            min = costs.fold(min, i64::min);
        }
    }
    let kept = candidates.iter().enumerate().filter(|(index, candidate)| {
        // The job's current allocation comes first, and survives a tie.
        let is_best = match index {
            0 => min_smaller_cost[0] >= candidate.cost,
            _ => min_smaller_cost[*index] > candidate.cost,
        };
        candidate.cost < 0 && is_best
    });
    kept.map(|(_, candidate)| *candidate).collect()
}

fn total_cost(jobs: &[Vec<AssignmentOption>], choice: &JobAssignment) -> i64 {
    zip(jobs, choice)
        .filter_map(|(options, chosen)| chosen.map(|index| options[index].cost))
        .sum()
}

fn cheapest_per_job(jobs: &[Vec<AssignmentOption>]) -> JobAssignment {
    let cheapest = |options: &Vec<AssignmentOption>| {
        (0..options.len())
            .filter(|&index| options[index].cost < 0)
            .min_by_key(|&index| options[index].cost)
    };
    jobs.iter().map(cheapest).collect()
}

fn gpus_by_kind(jobs: &[Vec<AssignmentOption>], choice: &JobAssignment, kinds: usize) -> Vec<u32> {
    let mut used = vec![0; kinds];
    for (job, choice) in jobs.iter().zip(choice) {
        if let Some(index) = choice {
            used[job[*index].kind] += job[*index].gpus;
        }
    }
    used
}

fn fits(jobs: &[Vec<AssignmentOption>], choice: &JobAssignment, capacity: &[u32]) -> bool {
    let used = gpus_by_kind(jobs, choice, capacity.len());
    zip(&used, capacity).all(|(used, capacity)| used <= capacity)
}

struct AssignmentSolver<'a> {
    jobs: &'a [Vec<AssignmentOption>],
    capacity: &'a [u32],
    tolerance: f64,
    /// False if there are so many options that the market heuristic is used.
    is_exact: bool,
    /// The best Lagrange multipliers so far: the price of one GPU of each kind.
    prices: Vec<f64>,
    /// The cheapest feasible assignment so far.
    best: JobAssignment,
    best_cost: i64,
    visits: u64,
}

/// The solution when the capacity limits are replaced by prices.
struct RelaxedSolution {
    /// Each job's best option at those prices.
    choice: JobAssignment,
    /// The Lagrangian lower bound on the cost of any feasible assignment.
    bound: f64,
    /// GPUs chosen of each kind, which may exceed its capacity.
    demand: Vec<f64>,
}

/// A switch of one job to another option or to none, with its change in cost.
struct Reassignment {
    cost: f64,
    job: usize,
    next: Option<usize>,
}

/// A job's options that may still be part of a better solution, by reduced cost.
struct BranchLevel {
    job: usize,
    /// Reduced cost above that of the job's best option, and option index. `None` stands for no GPUs.
    options: Vec<(f64, Option<usize>)>,
}

impl<'a> AssignmentSolver<'a> {
    fn new(jobs: &'a [Vec<AssignmentOption>], capacity: &'a [u32], tolerance: f64) -> Self {
        Self {
            jobs,
            capacity,
            tolerance,
            is_exact: jobs.iter().map(Vec::len).sum::<usize>() <= MAX_EXACT_OPTIONS,
            prices: vec![0.0; capacity.len()],
            best: vec![None; jobs.len()],
            best_cost: 0,
            visits: 0,
        }
    }

    fn solve_relaxation(&self, prices: &[f64]) -> RelaxedSolution {
        let mut demand: Vec<f64> = vec![0.0; self.capacity.len()];
        let mut bound = 0.0;
        let mut choice = Vec::with_capacity(self.jobs.len());
        for job in self.jobs {
            let mut min_cost = 0.0;
            let mut best = None;
            for (index, candidate) in job.iter().enumerate() {
                let reduced = candidate.reduced_cost(prices);
                if reduced < min_cost {
                    min_cost = reduced;
                    best = Some(index);
                }
            }
            bound += min_cost;
            if let Some(index) = best {
                demand[job[index].kind] += f64::from(job[index].gpus);
            }
            choice.push(best);
        }
        let paid = zip(prices, self.capacity).map(|(price, gpus)| price * f64::from(*gpus));
        bound -= paid.sum::<f64>();
        RelaxedSolution {
            choice,
            bound,
            demand,
        }
    }

    /// Raises the lower bound by subgradient ascent, keeping the best feasible solution found on the way.
    fn optimise_prices(&mut self) {
        let mut prices = self.prices.clone();
        let mut best_bound = f64::NEG_INFINITY;
        let mut scale = 1.0;
        let mut stalled = 0;
        for _ in 0..PRICE_STEPS {
            let RelaxedSolution {
                choice,
                bound,
                demand,
            } = self.solve_relaxation(&prices);
            self.repair(choice, &prices);
            if bound > best_bound {
                // A gain within rounding error already counts as the first stalled step.
                stalled = if bound - best_bound < EPSILON { 1 } else { 0 };
                best_bound = bound;
                self.prices.clone_from(&prices);
            } else {
                stalled += 1;
            }
            if self.is_proven(best_bound) {
                break;
            }
            if stalled >= MAX_STALLED_STEPS {
                scale /= 2.0;
                stalled = 0;
                prices.clone_from(&self.prices);
            }

            // Polyak's step size. A kind with spare capacity and a price of 0 cannot move, so it does not count.
            let excess: Vec<f64> = zip(&demand, self.capacity)
                .map(|(demand, gpus)| demand - f64::from(*gpus))
                .collect();
            let norm: f64 = zip(&excess, &prices)
                .filter(|&(&excess, &price)| excess > 0.0 || price > 0.0)
                .map(|(excess, _)| excess * excess)
                .sum();
            if norm == 0.0 || scale < MIN_STEP_SCALE {
                break;
            }
            // The best cost so far stands in for the unknown optimum. The offset and the floor keep the step positive.
            let step = scale * (self.best_cost as f64 + 0.5 - bound).max(0.1) / norm;
            for (price, excess) in prices.iter_mut().zip(&excess) {
                *price = (*price + step * excess).max(0.0);
            }
        }
    }

    /// Raises the prices of oversubscribed kinds and lowers the others, in shrinking steps. Then repairs the assignment
    /// that came closest to capacity.
    fn solve_by_market(&mut self) {
        let cheapest = self.jobs.iter().flatten().map(|option| option.cost).min();
        let total_gpus: f64 = self.capacity.iter().copied().map(f64::from).sum();
        // An overestimate, as if every job got the best option of all. The first steps lower it quickly.
        let initial_price =
            cheapest.map_or(0.0, |cost| -cost as f64) * self.jobs.len() as f64 / total_gpus;
        let is_warm = self.prices.iter().any(|price| *price > 0.0);
        let (mut prices, first_step) = if is_warm {
            // Warm prices are already close, so the large early steps are skipped.
            (self.prices.clone(), MARKET_STEPS / 2)
        } else {
            (vec![initial_price; self.capacity.len()], 0)
        };

        let mut closest = JobAssignment::new();
        let mut min_distance = f64::INFINITY;
        for step in first_step..MARKET_STEPS {
            let RelaxedSolution { choice, demand, .. } = self.solve_relaxation(&prices);
            let pressure: Vec<f64> = zip(&demand, self.capacity)
                .map(|(demand, &gpus)| demand / f64::from(gpus.max(1)))
                .collect();
            let overload = pressure
                .iter()
                .map(|p| (p - 1.0).max(0.0))
                .fold(0.0, f64::max);
            let idle: f64 = pressure.iter().map(|p| (1.0 - p).max(0.0)).sum();
            let distance = overload + idle / pressure.len() as f64;
            if distance < min_distance {
                min_distance = distance;
                closest = choice;
                self.prices.clone_from(&prices);
            }
            if distance < MARKET_TOLERANCE {
                break;
            }
            let step_size = 1.0 / (1.0 + f64::from(step) / MARKET_HALF_SIZE_STEP);
            for (price, pressure) in prices.iter_mut().zip(&pressure) {
                let factor = pressure.clamp(1.0 / MAX_PRICE_FACTOR, MAX_PRICE_FACTOR);
                *price *= factor.powf(step_size);
            }
        }
        let prices = self.prices.clone();
        self.repair(closest, &prices);
    }

    /// True if `bound` rules out beating the best solution by more than the tolerance.
    fn is_proven(&self, bound: f64) -> bool {
        let allowed_gap = self.tolerance * self.best_cost as f64;
        // Costs are integers, so the bound may be rounded up.
        bound - EPSILON - allowed_gap > (self.best_cost - 1) as f64
    }

    /// Makes `choice` feasible by downgrading the jobs that lose least per freed GPU, then applies the upgrades that
    /// fit. Keeps the result if it is the best so far.
    fn repair(&mut self, mut choice: JobAssignment, prices: &[f64]) {
        let mut used = gpus_by_kind(self.jobs, &choice, self.capacity.len());
        while let Some(full_kind) = (0..used.len()).find(|&kind| used[kind] > self.capacity[kind]) {
            let downgrades = self.downgrades(&choice, full_kind, &used, prices);
            if downgrades.is_empty() {
                return;
            }
            for change in self.next_changes(downgrades) {
                if used[full_kind] > self.capacity[full_kind] {
                    self.apply(change, &mut choice, &mut used);
                }
            }
        }
        loop {
            let upgrades = self.upgrades(&choice, &used);
            if upgrades.is_empty() {
                break;
            }
            for change in self.next_changes(upgrades) {
                self.apply(change, &mut choice, &mut used);
            }
        }
        let total = total_cost(self.jobs, &choice);
        if total < self.best_cost {
            self.best_cost = total;
            self.best = choice;
        }
    }

    /// Returns the changes to apply before re-evaluating: only the cheapest in the exact search, otherwise all,
    /// cheapest first.
    fn next_changes(&self, mut changes: Vec<Reassignment>) -> Vec<Reassignment> {
        let by_cost =
            |a: &Reassignment, b: &Reassignment| a.cost.partial_cmp(&b.cost).unwrap_or(Equal);
        if self.is_exact {
            changes.into_iter().min_by(by_cost).into_iter().collect()
        } else {
            changes.sort_by(by_cost);
            changes
        }
    }

    /// Applies `change` if it still fits.
    fn apply(&self, change: Reassignment, choice: &mut JobAssignment, used: &mut [u32]) {
        let Reassignment { job, next, .. } = change;
        let options = &self.jobs[job];
        let before = choice[job].map(|index| options[index]);
        if let Some(before) = before {
            used[before.kind] -= before.gpus;
        }
        let fits = next.is_none_or(|index| {
            let AssignmentOption { kind, gpus, .. } = options[index];
            let shrinks = before.is_some_and(|before| before.kind == kind && gpus < before.gpus);
            shrinks || used[kind] + gpus <= self.capacity[kind]
        });
        if fits {
            choice[job] = next;
        }
        if let Some(index) = choice[job] {
            used[options[index].kind] += options[index].gpus;
        }
    }

    /// Returns each job's cheapest change, per freed GPU of `full_kind`, that does not overfill another kind.
    fn downgrades(
        &self,
        choice: &JobAssignment,
        full_kind: usize,
        used: &[u32],
        prices: &[f64],
    ) -> Vec<Reassignment> {
        let downgrade = |(job, index): (usize, &Option<usize>)| {
            let current = self.jobs[job][(*index)?];
            if current.kind != full_kind || current.gpus == 0 {
                return None;
            }
            let options = &self.jobs[job];
            let mut best: Option<Reassignment> = None;
            // `None` takes all of the job's GPUs away.
            for next in (0..options.len()).map(Some).chain([None]) {
                let (freed, cost) = match next.map(|index| options[index]) {
                    None => (current.gpus, 0.0),
                    Some(smaller) if smaller.kind == full_kind && smaller.gpus < current.gpus => {
                        (current.gpus - smaller.gpus, smaller.cost as f64)
                    }
                    Some(other)
                        if other.kind != full_kind
                            && used[other.kind] + other.gpus <= self.capacity[other.kind] =>
                    {
                        (current.gpus, other.reduced_cost(prices))
                    }
                    Some(_) => continue,
                };
                // GPUs freed beyond the excess do not help.
                let needed = f64::from(freed.min(used[full_kind] - self.capacity[full_kind]));
                let cost = (cost - current.cost as f64) / needed;
                if best.as_ref().is_none_or(|best| cost < best.cost) {
                    best = Some(Reassignment { cost, job, next });
                }
            }
            best
        };
        choice.iter().enumerate().filter_map(downgrade).collect()
    }

    /// Returns each job's best improvement that fits in the free capacity.
    fn upgrades(&self, choice: &JobAssignment, used: &[u32]) -> Vec<Reassignment> {
        let upgrade = |(job, index): (usize, &Option<usize>)| {
            let current = index.map(|index| self.jobs[job][index]);
            let mut best: Option<(i64, usize)> = None;
            for (next, candidate) in self.jobs[job].iter().enumerate() {
                let returned = current.filter(|current| current.kind == candidate.kind);
                let returned = returned.map_or(0, |current| current.gpus);
                let free = self.capacity[candidate.kind] + returned - used[candidate.kind];
                let delta = candidate.cost - current.map_or(0, |current| current.cost);
                if candidate.gpus <= free && delta < best.map_or(0, |(best_delta, _)| best_delta) {
                    best = Some((delta, next));
                }
            }
            best.map(|(delta, next)| Reassignment {
                cost: delta as f64,
                job,
                next: Some(next),
            })
        };
        choice.iter().enumerate().filter_map(upgrade).collect()
    }

    /// Searches depth-first over the options that survive reduced-cost pruning.
    fn branch_and_bound(&mut self) {
        let bound = self.solve_relaxation(&self.prices).bound;
        if self.is_proven(bound) {
            return;
        }
        // An option that raises the bound by more than this cannot be part of a better solution.
        let slack = self.best_cost as f64 - 1.0 - bound + EPSILON;
        let mut levels: Vec<BranchLevel> = Vec::with_capacity(self.jobs.len());
        for (job, candidates) in self.jobs.iter().enumerate() {
            let indexed = candidates.iter().enumerate();
            let reduced = indexed.map(|(i, option)| (option.reduced_cost(&self.prices), Some(i)));
            let mut options: Vec<(f64, Option<usize>)> = reduced.chain([(0.0, None)]).collect();
            options.sort_by(|(a_cost, a), (b_cost, b)| a_cost.total_cmp(b_cost).then(a.cmp(b)));
            let (min, _) = options[0];
            options.retain(|(reduced, _)| reduced - min <= slack);
            for (reduced, _) in &mut options {
                *reduced -= min;
            }
            levels.push(BranchLevel { job, options });
        }
        // Jobs with a single option go first, then those whose two best options differ most.
        let regret = |level: &BranchLevel| match level.options.get(1) {
            Some(&(extra_cost, _)) => extra_cost,
            None => f64::INFINITY,
        };
        levels.sort_by(|a, b| regret(b).total_cmp(&regret(a)).then(a.job.cmp(&b.job)));
        let mut free: Vec<u32> = self.capacity.to_vec();
        let mut choice: JobAssignment = vec![None; self.jobs.len()];
        self.descend(&levels, bound, &mut free, &mut choice, 0);
    }

    /// Tries the options of the remaining `levels`. `bound` and `cost` reflect the choices made so far.
    fn descend(
        &mut self,
        levels: &[BranchLevel],
        bound: f64,
        free: &mut [u32],
        choice: &mut JobAssignment,
        cost: i64,
    ) {
        self.visits += 1;
        let Some((level, rest)) = levels.split_first() else {
            if cost < self.best_cost {
                self.best_cost = cost;
                self.best.clone_from(choice);
            }
            return;
        };
        for &(extra_cost, index) in &level.options {
            if self.is_proven(bound + extra_cost) || self.visits > MAX_VISITS {
                return;
            }
            match index.map(|index| self.jobs[level.job][index]) {
                None => {
                    choice[level.job] = None;
                    self.descend(rest, bound + extra_cost, free, choice, cost);
                }
                Some(candidate) if candidate.gpus <= free[candidate.kind] => {
                    free[candidate.kind] -= candidate.gpus;
                    choice[level.job] = index;
                    let cost = cost + candidate.cost;
                    self.descend(rest, bound + extra_cost, free, choice, cost);
                    choice[level.job] = None;
                    free[candidate.kind] += candidate.gpus;
                }
                Some(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn candidate(kind: usize, gpus: u32, cost: i64) -> AssignmentOption {
        AssignmentOption { kind, gpus, cost }
    }

    fn brute_force_cost(jobs: &[Vec<AssignmentOption>], free: &mut [u32]) -> i64 {
        let Some((job, rest)) = jobs.split_first() else {
            return 0;
        };
        let mut best = brute_force_cost(rest, free);
        for candidate in job {
            if candidate.gpus <= free[candidate.kind] {
                free[candidate.kind] -= candidate.gpus;
                best = best.min(candidate.cost + brute_force_cost(rest, free));
                free[candidate.kind] += candidate.gpus;
            }
        }
        best
    }

    fn jobs() -> impl Strategy<Value = Vec<Vec<AssignmentOption>>> {
        let size = prop::sample::select(vec![1u32, 2, 4, 8, 16]);
        let option = (0..3usize, size, -100..-1i64).prop_map(|(k, g, c)| candidate(k, g, c));
        prop::collection::vec(prop::collection::vec(option, 0..6), 0..7)
    }

    proptest! {
        #[test]
        fn assignment_is_feasible_and_optimal(jobs in jobs(), capacity in [0..24u32, 0..24u32, 0..24u32]) {
            let choice = assign(&jobs, &capacity, 0.0);
            prop_assert!(fits(&jobs, &choice, &capacity));
            prop_assert_eq!(total_cost(&jobs, &choice), brute_force_cost(&jobs, &mut capacity.clone()));
        }
    }

    #[test]
    fn dominated_options_are_dropped_but_current_one_wins_ties() {
        let larger = candidate(0, 4, -10);
        let others = [
            candidate(0, 2, -10),
            candidate(0, 8, -11),
            candidate(1, 4, -10),
            candidate(1, 8, 0),
        ];
        let prune_with = |first: AssignmentOption| undominated(&[&[first], &others[..]].concat());
        // As the current allocation, `larger` survives its tie with 2 GPUs. The option that costs 0 is always dropped.
        assert_eq!(prune_with(larger), [&[larger], &others[..3]].concat());
        // A current allocation that is strictly worse is dropped.
        let worse = candidate(0, 4, -9);
        assert_eq!(prune_with(worse), others[..3]);
        // In any other position, `larger` loses the tie.
        assert_eq!(undominated(&[others[0], larger]), others[..1]);
    }

    #[test]
    fn ties_go_to_first_option() {
        let jobs = vec![vec![candidate(0, 4, -10), candidate(1, 4, -10)]; 2];
        assert_eq!(assign(&jobs, &[8, 8], 0.0), vec![Some(0), Some(0)]);
        let choice = assign(&jobs, &[4, 8], 0.0);
        assert_eq!(total_cost(&jobs, &choice), -20);
    }

    #[test]
    fn market_heuristic_is_near_optimal_for_1000_jobs() {
        let sizes = [1, 2, 4, 8, 16, 32, 64];
        let job = |id: usize| {
            let options = (0..10).flat_map(|kind| sizes.map(|gpus| (kind, gpus)));
            let cost = |kind: usize, gpus: u32| {
                let speed = (1 + (kind + id) % 10) as f64 * f64::from(gpus).powf(0.77);
                -(1_000.0 * speed / (1 + id % 97) as f64) as i64
            };
            let options = options.map(|(kind, gpus)| candidate(kind, gpus, cost(kind, gpus)));
            options.collect::<Vec<_>>()
        };
        let jobs: Vec<Vec<AssignmentOption>> = (0..1_000).map(job).collect();
        let capacity = [800; 10];
        let mut search = AssignmentSolver::new(&jobs, &capacity, 0.0);
        search.solve_by_market();
        let bound = search.solve_relaxation(&search.prices).bound;
        assert!(fits(&jobs, &search.best, &capacity));
        let share = search.best_cost as f64 / bound;
        assert!(share > 0.97, "reached only {share} of the bound");
    }

    #[test]
    fn large_job_yields_to_many_small_ones() {
        let mut jobs = vec![vec![candidate(0, 16, -50)]];
        jobs.extend(std::iter::repeat_n(vec![candidate(0, 1, -10)], 16));
        let choice = assign(&jobs, &[16], 0.0);
        assert_eq!((choice[0], total_cost(&jobs, &choice)), (None, -160));
    }
}
