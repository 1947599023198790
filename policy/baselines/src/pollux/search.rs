//! The genetic search of Pollux: NSGA-II over solutions, seeded with the last round's best.
//!
//! Source: Qiao et al., OSDI 2021, section 4.2.1; Deb et al., 2002. Numbers as in the artifact: 100 solutions, 100
//! generations, and single-point crossover between jobs with probability 0.9.

use std::collections::BTreeSet;

use super::pareto::{ObjectiveValues, crowding_distances, dominates, fronts};
use super::problem::{AllocationMatrix, AllocationProblem, SplitMix64};

const POPULATION: usize = 100;
const GENERATIONS: usize = 100;
const CROSSOVER_PROBABILITY: f64 = 0.9;
/// Attempts to fill a generation with new solutions, after which it stays smaller.
const MAX_MATING_ROUNDS: usize = 100;
/// Breeding stops after this many duplicate children in a row, since a small problem has few distinct solutions.
const MAX_DUPLICATES: usize = 500;

#[derive(Clone, Debug)]
struct RankedSolution {
    genes: AllocationMatrix,
    values: ObjectiveValues,
    /// The crowding distance, which `survivors` sets. Larger means further from other solutions.
    crowding: f64,
}

/// Returns the last generation's Pareto front, by descending mean speed-up.
pub(super) fn search(
    problem: &AllocationProblem,
    seeds: Vec<AllocationMatrix>,
    rng: &mut SplitMix64,
) -> Vec<AllocationMatrix> {
    let mut seen: BTreeSet<AllocationMatrix> = BTreeSet::new();
    let mut population: Vec<RankedSolution> = Vec::new();
    for mut genes in seeds {
        problem.repair(&mut genes, rng);
        add_if_new(problem, genes, &mut seen, &mut population);
    }
    population = survivors(population, rng);
    // The seeds are the first generation.
    for _ in 1..GENERATIONS {
        let mut offspring = new_offspring(problem, &population, rng);
        if offspring.is_empty() {
            break;
        }
        population.append(&mut offspring);
        population = survivors(population, rng);
    }

    let values: Vec<ObjectiveValues> = population.iter().map(|solution| solution.values).collect();
    let front = fronts(&values).into_iter().next().unwrap_or_default();
    front
        .into_iter()
        .map(|index| std::mem::take(&mut population[index].genes))
        .collect()
}

/// Breeds up to a population's worth of solutions that differ from their parents and from each other.
fn new_offspring(
    problem: &AllocationProblem,
    parents: &[RankedSolution],
    rng: &mut SplitMix64,
) -> Vec<RankedSolution> {
    let mut seen = parents.iter().map(|parent| parent.genes.clone()).collect();
    let mut offspring = Vec::with_capacity(POPULATION);
    let mut duplicates = 0;
    for _ in 0..MAX_MATING_ROUNDS {
        let found = offspring.len();
        let missing = POPULATION - found;
        for genes in breed(problem, parents, missing, rng) {
            add_if_new(problem, genes, &mut seen, &mut offspring);
        }
        if offspring.len() > found {
            duplicates = 0;
        } else {
            duplicates += missing;
        }
        if offspring.len() == POPULATION || duplicates >= MAX_DUPLICATES {
            break;
        }
    }
    offspring
}

fn add_if_new(
    problem: &AllocationProblem,
    genes: AllocationMatrix,
    seen: &mut BTreeSet<AllocationMatrix>,
    solutions: &mut Vec<RankedSolution>,
) {
    if seen.contains(&genes) {
        return;
    }
    let values = problem.evaluate(&genes);
    seen.insert(genes.clone());
    solutions.push(RankedSolution {
        genes,
        values,
        crowding: 0.0,
    });
}

/// Produces `count` children by tournament selection, crossover, mutation and repair.
fn breed(
    problem: &AllocationProblem,
    population: &[RankedSolution],
    count: usize,
    rng: &mut SplitMix64,
) -> Vec<AllocationMatrix> {
    let mut children = Vec::with_capacity(count + 1);
    let mut sampler = ParentSampler::new(population.len());
    while children.len() < count {
        let mut winner = || {
            tournament(
                &population[sampler.draw(rng)],
                &population[sampler.draw(rng)],
            )
        };
        let mut a = winner().genes.clone();
        let mut b = winner().genes.clone();
        if rng.chance(CROSSOVER_PROBABILITY) {
            let cut = rng.below(problem.jobs.len() as u32) as usize * problem.nodes();
            a[..cut].swap_with_slice(&mut b[..cut]);
        }
        for mut child in [a, b] {
            problem.mutate(&mut child, rng);
            problem.repair(&mut child, rng);
            children.push(child);
        }
    }
    children.truncate(count);
    children
}

/// Samples population indices without replacement, reshuffling when they run out.
struct ParentSampler {
    order: Vec<usize>,
    next: usize,
}

impl ParentSampler {
    fn new(count: usize) -> Self {
        Self {
            order: (0..count).collect(),
            // Makes the first draw shuffle.
            next: count,
        }
    }

    fn draw(&mut self, rng: &mut SplitMix64) -> usize {
        if self.next == self.order.len() {
            rng.shuffle(&mut self.order);
            self.next = 0;
        }
        self.next += 1;
        self.order[self.next - 1]
    }
}

/// Picks by dominance, then by the larger crowding distance.
fn tournament<'p>(a: &'p RankedSolution, b: &'p RankedSolution) -> &'p RankedSolution {
    if dominates(b.values, a.values) {
        return b;
    }
    let is_less_crowded = !dominates(a.values, b.values) && b.crowding > a.crowding;
    if is_less_crowded { b } else { a }
}

/// Selects the next population: whole fronts, then the least crowded members of the last one. Ties are broken at
/// random, so that the search does not keep returning to the same solutions.
fn survivors(mut population: Vec<RankedSolution>, rng: &mut SplitMix64) -> Vec<RankedSolution> {
    let values: Vec<ObjectiveValues> = population.iter().map(|solution| solution.values).collect();
    let mut kept: Vec<RankedSolution> = Vec::with_capacity(POPULATION);
    for front in fronts(&values) {
        let distance = crowding_distances(&values, &front);
        let mut order: Vec<usize> = (0..front.len()).collect();
        if kept.len() + front.len() > POPULATION {
            rng.shuffle(&mut order);
            order.sort_by(|&a, &b| distance[b].total_cmp(&distance[a]));
            order.truncate(POPULATION - kept.len());
        }
        for position in order {
            let solution = &mut population[front[position]];
            kept.push(RankedSolution {
                genes: std::mem::take(&mut solution.genes),
                values: solution.values,
                crowding: distance[position],
            });
        }
        if kept.len() == POPULATION {
            break;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::SeedableRng;

    use super::super::problem::SearchJob;
    use super::*;

    #[test]
    fn search_finds_optimum_deterministically() {
        // Two jobs that gain from each GPU up to four, and two nodes of four: one node each is best.
        let search_job = || SearchJob {
            // The speed-up per GPU on no node, one node and two nodes.
            speedups: [0.0, 1.0, 0.5]
                .into_iter()
                .flat_map(|per_gpu: f64| (0..9).map(move |gpus| f64::from(gpus) * per_gpu))
                .collect(),
            min_gpus: 1,
            max_gpus: 8,
            restart_factor: 1.0,
        };
        let problem = AllocationProblem {
            jobs: vec![search_job(), search_job()],
            capacity: vec![4, 4],
            current: vec![0; 4],
            scale: 1.0,
            stride: 9,
            power: -1.0,
        };
        for seed in 0..5 {
            let run = || {
                let mut rng = SplitMix64::new(&mut ChaCha8Rng::seed_from_u64(seed));
                search(&problem, vec![vec![0; 4]], &mut rng)
            };
            let front = run();
            assert_eq!(front, run());
            let best = front[0].as_slice();
            assert!(matches!(best, [4, 0, 0, 4] | [0, 4, 4, 0]), "{best:?}");
        }
    }
}
