//! Checks placement on an idle cluster against a brute-force search. `berth why` and the check at submission must agree
//! with it.

use std::collections::BTreeSet;

use berth_planner::explain_job;
use berth_planner::policy::BackfillMode;
use berth_state::query::can_ever_fit;
use berth_types::{GroupSpec, JobSpec, NodeSpec};
use proptest::prelude::*;

use crate::lab::{self, TestCluster};

const MODELS: [&str; 2] = ["a100", "h100"];

/// For each node, the free milli-GPUs per GPU and the free milli-CPUs.
type FreeByNode = Vec<(Vec<u32>, u32)>;

/// Tries every placement of every worker, memoising failed states.
struct BruteForceSearch<'a> {
    nodes: &'a [NodeSpec],
    workers: Vec<&'a GroupSpec>,
    failed: BTreeSet<(usize, FreeByNode)>,
}

impl BruteForceSearch<'_> {
    fn fits(&mut self, worker: usize, free: &FreeByNode) -> bool {
        let Some(group) = self.workers.get(worker).copied() else {
            return true;
        };
        if self.failed.contains(&(worker, free.clone())) {
            return false;
        }
        for node in 0..free.len() {
            let cpus = group.resources.millicpu;
            if free[node].1 < cpus {
                continue;
            }
            for gpus in self.gpu_sets(node, group, &free[node].0) {
                let mut remaining = free.clone();
                remaining[node].1 -= cpus;
                for gpu in gpus {
                    remaining[node].0[gpu] -= group.resources.milligpu.min(1_000);
                }
                if self.fits(worker + 1, &remaining) {
                    return true;
                }
            }
        }
        self.failed.insert((worker, free.clone()));
        false
    }

    fn gpu_sets(&self, node: usize, group: &GroupSpec, free: &[u32]) -> Vec<Vec<usize>> {
        let resources = &group.resources;
        let count = resources.milligpu.div_ceil(1_000) as usize;
        let is_usable = |gpu: usize| {
            let model = &self.nodes[node].gpus[gpu].model;
            free[gpu] >= resources.milligpu.min(1_000)
                && (resources.gpu_types.is_empty() || resources.gpu_types.contains(model))
        };
        let bits = |set: usize| (0..free.len()).filter(move |gpu| set & (1 << gpu) != 0);
        let sets = (0..1usize << free.len()).filter(|set| set.count_ones() as usize == count);
        sets.map(|set| bits(set).collect::<Vec<usize>>())
            .filter(|set| set.iter().all(|&gpu| is_usable(gpu)))
            .collect()
    }
}

fn fits_idle(nodes: &[NodeSpec], job: &JobSpec) -> bool {
    let groups = job.groups.iter();
    let workers = groups.flat_map(|group| (0..group.min_workers).map(move |_| group));
    let free = nodes
        .iter()
        .map(|node| (vec![1_000; node.gpus.len()], node.millicpu));
    let free: FreeByNode = free.collect();
    let mut search = BruteForceSearch {
        nodes,
        workers: workers.collect(),
        failed: BTreeSet::new(),
    };
    search.fits(0, &free)
}

fn node_specs(params: &[(Vec<bool>, u32)]) -> Vec<NodeSpec> {
    let nodes = params.iter().enumerate().map(|(index, (models, cpus))| {
        let gpus = u16::try_from(models.len()).expect("few");
        let mut spec = lab::node(&format!("n{index}"), gpus, MODELS[0]);
        spec.millicpu = 1_000 * cpus;
        for (gpu, &is_h100) in spec.gpus.iter_mut().zip(models) {
            gpu.model = MODELS[usize::from(is_h100)].to_owned();
        }
        spec
    });
    nodes.collect()
}

fn job_spec(params: &[(u32, u32, u32, u8)]) -> JobSpec {
    let groups = params.iter().enumerate();
    let groups = groups.map(|(index, &(workers, milligpu, cpus, kind))| {
        let mut group = lab::group(workers, milligpu);
        group.name = format!("g{index}");
        group.resources.millicpu = 1_000 * cpus;
        if milligpu > 0 && kind < 2 {
            group.resources.gpu_types = vec![MODELS[usize::from(kind)].to_owned()];
        }
        group
    });
    JobSpec {
        groups: groups.collect(),
        ..lab::job(1, 0)
    }
}

fn arb_node() -> impl Strategy<Value = (Vec<bool>, u32)> {
    let gpus = prop_oneof![
        3 => (0usize..5, any::<bool>()).prop_map(|(count, model)| vec![model; count]),
        1 => prop::collection::vec(any::<bool>(), 0..5),
    ];
    (gpus, 1u32..9)
}

fn arb_group() -> impl Strategy<Value = (u32, u32, u32, u8)> {
    let milligpu = prop::sample::select(vec![0, 250, 400, 500, 600, 700, 1_000, 1_000, 2_000]);
    (1u32..5, milligpu, 0u32..4, 0u8..5)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn job_is_placed_exactly_if_it_fits_idle_cluster(
        node_params in prop::collection::vec(arb_node(), 1..4),
        groups in prop::collection::vec(arb_group(), 1..4),
    ) {
        let (nodes, spec) = (node_specs(&node_params), job_spec(&groups));
        let mut cluster = TestCluster::new();
        nodes.iter().for_each(|node| cluster.add_node(node.clone()));
        let fits = fits_idle(&nodes, &spec);
        let accepted = can_ever_fit(&cluster.state, &spec).is_ok();
        prop_assert!(accepted || !fits, "it fits and is refused");
        let Ok(id) = cluster.submit(spec) else {
            return Ok(());
        };
        let plan = cluster.plan(&lab::propose_all(&cluster.state, BackfillMode::Strict));
        prop_assert_eq!(plan.stats.starts == 1, fits);
        let job = cluster.state.job(id).expect("it is pending");
        let explanation = explain_job(&cluster.state, job, plan.wait_reasons.get(&id), cluster.now_ms);
        prop_assert_eq!(explanation.reason == "BadConstraints", !fits, "{}", explanation.text);
        cluster.apply_plan(&plan);
    }
}
