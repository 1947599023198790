//! Checks placement on an idle cluster against a brute-force search. `berth why` and the check at submission must agree
//! with it.

use std::collections::BTreeSet;

use berth_planner::explain_job;
use berth_planner::policy::BackfillMode;
use berth_state::query::can_ever_fit;
use berth_types::{GroupSpec, JobSpec, MILLI, NodeSpec};
use proptest::prelude::*;

use crate::lab::{self, TestCluster};

const MODELS: [&str; 2] = ["a100", "h100"];

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct NodeHeadroom {
    milligpu_per_gpu: Vec<u32>,
    millicpu: u32,
}

/// Tries every placement of every worker, memoising failed states.
struct BruteForceSearch<'a> {
    nodes: &'a [NodeSpec],
    workers: Vec<&'a GroupSpec>,
    /// The arguments for which `fits` has returned false.
    failed: BTreeSet<(usize, Vec<NodeHeadroom>)>,
}

impl BruteForceSearch<'_> {
    /// True if the workers from index `worker` on fit into `free`.
    fn fits(&mut self, worker: usize, free: &[NodeHeadroom]) -> bool {
        let Some(group) = self.workers.get(worker).copied() else {
            return true;
        };
        if self.failed.contains(&(worker, free.to_vec())) {
            return false;
        }
        let resources = &group.resources;
        for (node, on_node) in free.iter().enumerate() {
            if on_node.millicpu < resources.millicpu {
                continue;
            }
            for gpus in self.gpu_sets(node, group, &on_node.milligpu_per_gpu) {
                let mut remaining = free.to_vec();
                remaining[node].millicpu -= resources.millicpu;
                for gpu in gpus {
                    remaining[node].milligpu_per_gpu[gpu] -= resources.milligpu.min(MILLI);
                }
                if self.fits(worker + 1, &remaining) {
                    return true;
                }
            }
        }
        self.failed.insert((worker, free.to_vec()));
        false
    }

    /// Returns every set of a node's GPUs that one worker could use, by enumerating bit masks.
    fn gpu_sets(&self, node: usize, group: &GroupSpec, free: &[u32]) -> Vec<Vec<usize>> {
        let resources = &group.resources;
        let count = resources.milligpu.div_ceil(MILLI) as usize;
        let is_usable = |gpu: usize| {
            let model = &self.nodes[node].gpus[gpu].model;
            free[gpu] >= resources.milligpu.min(MILLI)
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
    let idle = |node: &NodeSpec| NodeHeadroom {
        milligpu_per_gpu: vec![MILLI; node.gpus.len()],
        millicpu: node.millicpu,
    };
    let free: Vec<_> = nodes.iter().map(idle).collect();
    let mut search = BruteForceSearch {
        nodes,
        workers: workers.collect(),
        failed: BTreeSet::new(),
    };
    search.fits(0, &free)
}

fn node_specs(params: &[(Vec<&str>, u32)]) -> Vec<NodeSpec> {
    let nodes = params.iter().enumerate().map(|(index, (models, cpus))| {
        let gpus = u16::try_from(models.len()).expect("the GPU count fits in u16");
        let mut spec = lab::node(&format!("n{index}"), gpus, MODELS[0]);
        spec.millicpu = 1_000 * cpus;
        for (gpu, &model) in spec.gpus.iter_mut().zip(models) {
            gpu.model = model.to_owned();
        }
        spec
    });
    nodes.collect()
}

fn job_spec(mut groups: Vec<GroupSpec>) -> JobSpec {
    for (index, group) in groups.iter_mut().enumerate() {
        group.name = format!("g{index}");
    }
    JobSpec {
        groups: groups.into(),
        ..lab::job(1, 0)
    }
}

/// Generates the model of each GPU, and the number of CPUs.
fn arb_node() -> impl Strategy<Value = (Vec<&'static str>, u32)> {
    let model = || prop::sample::select(MODELS.to_vec());
    let gpus = prop_oneof![
        3 => (0usize..5, model()).prop_map(|(count, model)| vec![model; count]),
        1 => prop::collection::vec(model(), 0..5),
    ];
    (gpus, 1u32..9)
}

fn arb_group() -> impl Strategy<Value = GroupSpec> {
    let milligpu = prop::sample::select(vec![0u32, 250, 400, 500, 600, 700, 1_000, 1_000, 2_000]);
    (1u32..5, milligpu, 0u32..4, 0usize..5).prop_map(|(workers, milligpu, cpus, model)| {
        let mut group = lab::group(workers, milligpu);
        group.resources.millicpu = 1_000 * cpus;
        // An index beyond `MODELS` stands for any model.
        if milligpu > 0 && model < MODELS.len() {
            group.resources.gpu_types = vec![MODELS[model].to_owned()];
        }
        group
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn job_is_placed_exactly_if_it_fits_idle_cluster(
        node_params in prop::collection::vec(arb_node(), 1..4),
        groups in prop::collection::vec(arb_group(), 1..4),
    ) {
        let nodes = node_specs(&node_params);
        let spec = job_spec(groups);
        let mut cluster = TestCluster::new();
        nodes.iter().for_each(|node| cluster.add_node(node.clone()));
        let fits = fits_idle(&nodes, &spec);
        let accepted = can_ever_fit(&cluster.state, &spec).is_ok();
        // The check at submission may accept a job that does not fit, but not the reverse.
        prop_assert!(accepted || !fits, "a job that fits was rejected");
        let Ok(id) = cluster.submit(spec) else {
            return Ok(());
        };
        let plan = cluster.plan(&lab::propose_all(&cluster.state, BackfillMode::Strict));
        prop_assert_eq!(plan.stats.starts == 1, fits);
        let job = cluster.state.job(id).expect("the job is pending");
        let explanation = explain_job(&cluster.state, job, plan.wait_reasons.get(&id), cluster.now_ms);
        prop_assert_eq!(explanation.reason == "BadConstraints", !fits, "{}", explanation.text);
        cluster.apply_plan(&plan);
    }
}
