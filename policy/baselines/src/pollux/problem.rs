//! Pollux's search space: allocation matrices, with their fitness, mutation and repair.
//!
//! Source: Qiao et al., OSDI 2021, section 4.2 (fitness, equations 15 and 16; interference; restarts), with the
//! operators of its artifact.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;

use super::pareto::ObjectiveValues;

/// Added to each speed-up, so that one job without GPUs does not zero the fitness.
const SPEEDUP_EPSILON: f64 = 1e-3;
/// Assumed cost of a restart.
pub(super) const RESTART_MS: f64 = 30_000.0;
/// Probability that a mutation resets a job to its current allocation.
const RESET_PROBABILITY: f64 = 0.1;
/// Probability that a mutation thins out a job, and then that it drops each of the job's nodes.
const THIN_PROBABILITY: f64 = 0.1;

/// GPU counts in row-major order, with one row per job and one column per node.
pub(super) type AllocationMatrix = Vec<u8>;

pub(super) fn total_gpus(row: &[u8]) -> u32 {
    row.iter().copied().map(u32::from).sum()
}

#[derive(Debug)]
pub(super) struct SearchJob {
    /// Speed-up relative to a fair share, at index `nodes * stride + gpus`.
    pub(super) speedups: Vec<f64>,
    /// Minimum GPU count, unless the job gets none.
    pub(super) min_gpus: u32,
    pub(super) max_gpus: u32,
    /// Multiplies the speed-up if the job's allocation changes.
    pub(super) restart_factor: f64,
}

/// A round's problem. Jobs come in the order in which they keep contested GPUs.
#[derive(Debug)]
pub(super) struct AllocationProblem {
    pub(super) jobs: Vec<SearchJob>,
    /// Free GPUs of each node.
    pub(super) capacity: Vec<u8>,
    /// The jobs' current allocation.
    pub(super) current: AllocationMatrix,
    /// Nodes per GPU, by which speed-ups are multiplied.
    pub(super) scale: f64,
    /// Row length of the speed-up tables.
    pub(super) stride: usize,
    /// The exponent of the mean of the speed-ups. The more negative it is, the more the slowest job counts.
    pub(super) power: f64,
}

impl AllocationProblem {
    pub(super) fn nodes(&self) -> usize {
        self.capacity.len()
    }

    /// Returns the power mean of the speed-ups and the GPU efficiency, both negated for minimisation.
    pub(super) fn evaluate(&self, genes: &[u8]) -> ObjectiveValues {
        let nodes = self.nodes();
        let mut active = vec![false; nodes];
        let mut sum = 0.0;
        let mut total_speedup = 0.0;
        let rows = genes
            .chunks_exact(nodes)
            .zip(self.current.chunks_exact(nodes));
        for (job, (row, current)) in self.jobs.iter().zip(rows) {
            let mut span = 0usize;
            let mut gpus = 0usize;
            for (node, count) in row.iter().enumerate().filter(|(_, count)| **count > 0) {
                span += 1;
                gpus += usize::from(*count);
                active[node] = true;
            }
            let speedup = job.speedups[span * self.stride + gpus];
            total_speedup += speedup;
            let factor = if row == current {
                1.0
            } else {
                job.restart_factor
            };
            sum += (speedup * self.scale * factor + SPEEDUP_EPSILON).powf(self.power);
        }
        let mean = (sum / self.jobs.len().max(1) as f64).powf(1.0 / self.power);
        let capacities = active
            .iter()
            .zip(&self.capacity)
            .filter(|(active, _)| **active);
        let total: f64 = capacities.map(|(_, capacity)| f64::from(*capacity)).sum();
        [-mean, -(total_speedup / total.max(1.0))]
    }

    /// Randomly resets jobs, frees GPUs, and hands out free GPUs.
    pub(super) fn mutate(&self, genes: &mut [u8], rng: &mut SplitMix64) {
        let nodes = self.nodes();
        for (row, current) in genes
            .chunks_exact_mut(nodes)
            .zip(self.current.chunks_exact(nodes))
        {
            if rng.chance(RESET_PROBABILITY) {
                row.copy_from_slice(current);
            }
            if rng.chance(THIN_PROBABILITY) {
                for count in row.iter_mut().filter(|count| **count > 0) {
                    if rng.chance(THIN_PROBABILITY) {
                        *count = 0;
                    }
                }
            }
        }
        self.hand_out_free_gpus(genes, rng);
    }

    /// Gives GPUs of each underused node to random jobs, favouring those that are already there.
    fn hand_out_free_gpus(&self, genes: &mut [u8], rng: &mut SplitMix64) {
        let nodes = self.nodes();
        let jobs = self.jobs.len().max(1) as f64;
        for node in 0..nodes {
            let cell = |row: usize| row * nodes + node;
            let counts = (0..self.jobs.len()).map(|row| genes[cell(row)]);
            let used: u32 = counts.clone().map(u32::from).sum();
            if used >= u32::from(self.capacity[node]) {
                continue;
            }
            let p_any = 1.0 / jobs;
            let holders = counts.filter(|count| *count > 0).count();
            let p_per_holder = 1.0 / holders.max(1) as f64;
            for row in 0..self.jobs.len() {
                let count = genes[cell(row)];
                let p_holder = if count > 0 { p_per_holder } else { 0.0 };
                // The probability that at least one of two independent draws picks the job.
                if rng.chance(p_any + p_holder - p_any * p_holder) {
                    let max_gpus = self.capacity[node].max(count);
                    genes[cell(row)] = count + rng.below(u32::from(max_gpus - count) + 1) as u8;
                }
            }
        }
    }

    /// Makes a solution feasible: at most one multi-node job per node, every job within its size range, and no node
    /// over capacity.
    pub(super) fn repair(&self, genes: &mut [u8], rng: &mut SplitMix64) {
        let nodes = self.nodes();
        // As in the artifact, a node's second multi-node job loses its GPUs there, and so does every later job.
        let mut spread_jobs = vec![0u32; nodes];
        for row in genes.chunks_exact_mut(nodes) {
            let is_spread = row.iter().filter(|count| **count > 0).count() > 1;
            for (count, on_node) in row.iter_mut().zip(&mut spread_jobs) {
                if is_spread && *count > 0 {
                    *on_node += 1;
                }
                if *on_node > 1 {
                    *count = 0;
                }
            }
        }

        // Trim jobs to their maximum size, on random nodes.
        let mut order: Vec<usize> = (0..nodes).collect();
        for (job, row) in self.jobs.iter().zip(genes.chunks_exact_mut(nodes)) {
            if total_gpus(row) <= job.max_gpus {
                continue;
            }
            rng.shuffle(&mut order);
            let mut remaining = job.max_gpus;
            for &node in &order {
                let keep = remaining.min(u32::from(row[node]));
                row[node] = keep as u8;
                remaining -= keep;
            }
        }

        // Trim nodes to their capacity, then drop the jobs that are left below their minimum size.
        for node in 0..nodes {
            let mut remaining = self.capacity[node];
            for row in genes.chunks_exact_mut(nodes) {
                row[node] = row[node].min(remaining);
                remaining -= row[node];
            }
        }
        for (job, row) in self.jobs.iter().zip(genes.chunks_exact_mut(nodes)) {
            if total_gpus(row) < job.min_gpus {
                row.fill(0);
            }
        }
    }
}

/// A small, fast random number generator, seeded from the round's.
#[derive(Debug)]
pub(super) struct SplitMix64(u64);

impl SplitMix64 {
    pub(super) fn new(rng: &mut ChaCha8Rng) -> Self {
        Self(rng.next_u64())
    }

    /// SplitMix64 (Steele, Lea and Flood, OOPSLA 2014).
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn chance(&mut self, probability: f64) -> bool {
        // The top 53 bits fit exactly into an `f64`.
        ((self.next_u64() >> 11) as f64) < probability * (1u64 << 53) as f64
    }

    /// Returns a value in `0..bound`, or 0 if `bound` is 0.
    pub(super) fn below(&mut self, bound: u32) -> u32 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u32
    }

    pub(super) fn shuffle(&mut self, order: &mut [usize]) {
        for last in (1..order.len()).rev() {
            order.swap(last, self.below(last as u32 + 1) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::rand_core::SeedableRng;

    use super::*;

    fn search_job(max_gpus: u32) -> SearchJob {
        // The speed-up is linear in GPUs, on any number of nodes.
        let speedups = (0..3).flat_map(|_| (0..9).map(f64::from)).collect();
        SearchJob {
            speedups,
            min_gpus: 1,
            max_gpus,
            restart_factor: 0.5,
        }
    }

    /// Two jobs on two nodes. The first two genes are the first job's GPUs on each node.
    fn problem() -> AllocationProblem {
        AllocationProblem {
            jobs: vec![search_job(6), search_job(8)],
            capacity: vec![4, 4],
            current: vec![2, 0, 0, 2],
            scale: 1.0,
            stride: 9,
            power: -1.0,
        }
    }

    #[test]
    fn repair_is_feasible_and_idempotent() {
        let problem = problem();
        let mut rng = SplitMix64::new(&mut ChaCha8Rng::seed_from_u64(1));
        for _ in 0..500 {
            let mut genes: AllocationMatrix = (0..4).map(|_| rng.below(9) as u8).collect();
            problem.repair(&mut genes, &mut rng);
            assert!(
                genes[0] + genes[1] <= 6 && genes[2] + genes[3] <= 8,
                "a job exceeds its maximum size"
            );
            assert!(
                genes[0] + genes[2] <= 4 && genes[1] + genes[3] <= 4,
                "a node exceeds its capacity"
            );
            let spread = |row: &[u8]| row.iter().all(|count| *count > 0);
            assert!(!(spread(&genes[..2]) && spread(&genes[2..])));
            let mut again = genes.clone();
            problem.repair(&mut again, &mut rng);
            assert_eq!(again, genes);
        }
    }

    #[test]
    fn fitness_penalises_restarts_and_imbalance() {
        let problem = problem();
        let fitness = |genes: [u8; 4]| -problem.evaluate(&genes)[0];
        assert!((fitness([2, 0, 0, 2]) - (2.0 + SPEEDUP_EPSILON)).abs() < 1e-9);
        assert!(
            fitness([3, 0, 0, 3]) < fitness([2, 0, 0, 2]),
            "restarting halves the speed-up of three GPUs"
        );
        assert!(fitness([2, 2, 0, 0]) < 0.01, "the second job has no GPUs");
        // A speed-up of 4 on the one node in use, which has 4 GPUs.
        let [_, negated_efficiency] = problem.evaluate(&[4, 0, 0, 0]);
        assert!((negated_efficiency + 1.0).abs() < 1e-9);
    }

    #[test]
    fn rng_is_uniform() {
        let mut rng = SplitMix64::new(&mut ChaCha8Rng::seed_from_u64(7));
        let mut counts = [0u32; 5];
        for _ in 0..50_000 {
            counts[rng.below(5) as usize] += 1;
        }
        assert!(
            counts.iter().all(|count| (9_500..10_500).contains(count)),
            "{counts:?}"
        );
        let hits = (0..50_000).filter(|_| rng.chance(0.1)).count();
        assert!((4_700..5_300).contains(&hits), "{hits}");
    }
}
