//! Liveness tests: no job starves while it would fit, and no jobs preempt each other for ever.
//!
//! Each policy keeps its state between rounds. The nodes have two GPU models, and too few CPUs for all their GPUs.

use berth_types::TopologyScope;
use proptest::test_runner::{TestCaseError, TestRunner};

use super::elastic::job_estimate;
use super::*;

/// The periodic optimisers, at their shortest interval, and the preempting policies.
const POLICIES: [&str; 10] = [
    "sia:interval=1",
    "flow:interval=1",
    "learned:interval=1",
    "gavel:interval=1",
    "pollux:interval=1",
    "soft+sia:interval=1",
    "fifo:preempt=yes",
    "srtf:preempt=yes",
    "las:queues=3/10",
    "soft:min_run=1+las:queues=3",
];

const CASES_PER_POLICY: u32 = 12;

#[derive(Clone, Debug, Default)]
struct JobParams {
    workers: u32,
    extra_workers: u32,
    milligpu: u32,
    cpus: u32,
    is_gang: bool,
    wants_a100: bool,
    priority: i32,
    runtime_s: u64,
    constraints: PlacementParams,
}

/// Where a job may run. Nodes are given by index, and need not exist.
#[derive(Clone, Debug, Default)]
struct PlacementParams {
    nodes: Vec<usize>,
    exclude_nodes: Vec<usize>,
    within: Option<TopologyScope>,
}

fn arb_constraints() -> impl Strategy<Value = PlacementParams> {
    let names = || prop_oneof![4 => Just(Vec::new()), 1 => prop::collection::vec(0..4usize, 1..3)];
    let within = prop_oneof![
        4 => Just(None),
        1 => Just(Some(TopologyScope::Node)),
        1 => Just(Some(TopologyScope::Rack)),
    ];
    (names(), names(), within).prop_map(|(nodes, exclude_nodes, within)| PlacementParams {
        nodes,
        exclude_nodes,
        within,
    })
}

impl JobParams {
    fn spec(&self) -> JobSpec {
        let mut spec = job(self.workers, self.milligpu);
        let group = &mut spec.groups[0];
        group.max_workers += self.extra_workers;
        group.gang = self.is_gang;
        group.resources.millicpu = 1_000 * self.cpus;
        if self.wants_a100 && self.milligpu > 0 {
            group.resources.gpu_types = vec!["a100".to_owned()];
        }
        let names = |nodes: &[usize]| nodes.iter().map(|index| format!("n{index}")).collect();
        group.nodes = names(&self.constraints.nodes);
        group.exclude_nodes = names(&self.constraints.exclude_nodes);
        group.within = self.constraints.within;
        spec.priority = self.priority;
        spec
    }
}

prop_compose! {
    fn arb_job()(
        workers in prop::sample::select(vec![1u32, 1, 2, 3, 4, 8]),
        extra_workers in prop::sample::select(vec![0u32, 0, 1, 4]),
        milligpu in prop::sample::select(vec![0u32, 250, 500, 1_000, 1_000, 1_000, 1_000, 2_000]),
        cpus in prop::sample::select(vec![0u32, 1, 1, 4]),
        // One job in eight is not a gang, one in eight needs an A100, and one in four has priority 1.
        is_gang in (0..8u8).prop_map(|draw| draw > 0),
        wants_a100 in (0..8u8).prop_map(|draw| draw == 0),
        priority in (0..4i32).prop_map(|draw| draw / 3),
        runtime_s in 1..6u64,
        constraints in arb_constraints(),
    ) -> JobParams {
        JobParams { workers, extra_workers, milligpu, cpus, is_gang, wants_a100, priority, runtime_s, constraints }
    }
}

/// A node with only 16 CPUs.
fn small_node(index: usize, gpus: u16, model: &str) -> NodeSpec {
    let mut spec = node(index, gpus);
    spec.millicpu = 16_000;
    spec.rack = format!("r{}", index % 2);
    for gpu in &mut spec.gpus {
        gpu.model = model.to_owned();
    }
    spec
}

/// `nodes` holds `(GPU count, GPU model)` for each node.
fn mixed_cluster(nodes: &[(u16, &str)]) -> RoundCluster {
    let mut cluster = RoundCluster::new(&[]);
    for (index, (gpus, model)) in nodes.iter().enumerate() {
        cluster.add_node(small_node(index, *gpus, model));
    }
    cluster
}

/// Runs the policy until the cluster has been idle for five rounds. A job ends after an uninterrupted run of its full
/// runtime.
fn run_until_idle(
    cluster: &mut RoundCluster,
    policy: &mut dyn Policy,
    jobs: &[JobParams],
) -> Result<(), String> {
    let mut runtimes_ms: BTreeMap<JobId, u64> = BTreeMap::new();
    let mut arrivals = jobs.iter();
    let mut idle_rounds = 0;
    for round in 0..3_000 {
        cluster.now_ms += 1_000;
        if round % 2 == 0
            && let Some(params) = arrivals.next()
            && let Some(job) = cluster.try_submit(params.spec())
        {
            runtimes_ms.insert(job, 1_000 * params.runtime_s);
        }
        for id in cluster.state.active.clone() {
            let attempt = cluster.state.jobs[&id].attempt.as_ref();
            let started_ms = attempt.map_or(0, |attempt| attempt.started_ms);
            if started_ms + runtimes_ms[&id] <= cluster.now_ms {
                cluster.end(id);
            }
        }

        let view = ClusterSnapshot {
            round,
            seed: round,
            ..cluster.view()
        };
        let plan = decide(policy, &view, &PlanLimits::default());
        let has_changes = !plan.bundles.is_empty();
        let evicted = evicted_jobs(&plan);
        cluster.apply_plan(plan);
        for id in evicted {
            cluster.end(id);
        }
        for id in cluster.state.active.clone() {
            cluster.report_running(id);
        }

        let is_busy = has_changes || !cluster.state.active.is_empty() || arrivals.len() > 0;
        idle_rounds = if is_busy { 0 } else { idle_rounds + 1 };
        if idle_rounds == 5 {
            // If `fifo` can start a job on the idle cluster, the policy has starved it.
            let startable = started_jobs(&cluster.decide("fifo"));
            return match startable.as_slice() {
                [] => Ok(()),
                jobs => Err(format!(
                    "jobs {jobs:?} fit and wait for ever: {:?}",
                    describe_pending(cluster)
                )),
            };
        }
    }
    Err(format!("never idle: {:?}", describe_pending(cluster)))
}

fn describe_pending(cluster: &RoundCluster) -> Vec<String> {
    let pending = cluster.state.pending.iter();
    let pending = pending.filter_map(|key| cluster.state.job(key.job));
    pending
        .map(|job| format!("{} {:?}", job.id, job.spec.groups))
        .collect()
}

#[test]
fn no_schedulable_job_starves() {
    let node = (0u16..9, prop::sample::select(vec!["a100", "h100"]));
    let nodes = prop::collection::vec(node, 1..5);
    let jobs = prop::collection::vec(arb_job(), 1..10);
    let cases = (nodes, jobs);
    let mut failures = Vec::new();
    for name in POLICIES {
        let config = ProptestConfig {
            cases: CASES_PER_POLICY,
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        let result = TestRunner::new(config).run(&cases, |(nodes, jobs)| {
            let mut policy = crate::policy(name);
            let result = run_until_idle(&mut mixed_cluster(&nodes), &mut *policy, &jobs);
            result.map_err(TestCaseError::fail)
        });
        if let Err(error) = result {
            failures.push(format!("{name}: {error}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn job_that_never_gets_enough_cpus_blocks_no_others() {
    let gang = |workers, milligpu, cpus, priority| JobParams {
        workers,
        milligpu,
        cpus,
        priority,
        is_gang: true,
        runtime_s: 1,
        ..JobParams::default()
    };
    for name in POLICIES {
        // These need 32 and 17 CPUs, and the node has 16.
        for blocked in [gang(8, 250, 4, 1), gang(1, 2_000, 17, 1)] {
            let mut policy = crate::policy(name);
            let jobs = [blocked, gang(3, 1_000, 0, 0)];
            let result = run_until_idle(&mut mixed_cluster(&[(4, "a100")]), &mut *policy, &jobs);
            assert_eq!(result, Ok(()), "{name}");
        }
    }
}

/// Eight workers that need more CPUs than a node with eight GPUs has.
fn cpu_heavy_gang() -> JobSpec {
    let mut gang = job(8, 1_000);
    gang.groups[0].resources.millicpu = 4_000;
    gang
}

#[test]
fn gang_spans_two_gpu_models_if_it_must() {
    for name in ["sia", "flow", "learned", "gavel", "pollux"] {
        let mut cluster = mixed_cluster(&[(8, "a100"), (8, "h100")]);
        let gang = cluster.submit(cpu_heavy_gang());
        assert_eq!(started_jobs(&cluster.decide(name)), [gang.0], "{name}");
    }
}

#[test]
fn gang_starts_beside_an_unmovable_job() {
    for name in ["sia", "gavel", "pollux"] {
        let mut cluster = mixed_cluster(&[(4, "a100"), (8, "h100")]);
        let mut blocker = job(2, 1_000);
        blocker.groups[0].resources.gpu_types = vec!["h100".to_owned()];
        cluster.start(blocker);
        // The blocker's speed is unknown, so it is never moved. Without it, the gang would fit on one model.
        let gang = cluster.submit(job(8, 1_000));
        assert_eq!(started_jobs(&cluster.decide(name)), [gang.0], "{name}");
    }
}

#[test]
fn worker_count_is_limited_by_cpus() {
    for name in ["sia", "flow", "learned", "gavel", "pollux"] {
        let mut cluster = mixed_cluster(&[(8, "a100")]);
        let mut spec = cpu_heavy_gang();
        spec.groups[0].min_workers = 2;
        cluster.submit(spec);
        let plan = cluster.decide(name);
        let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let workers: Vec<usize> = starts.map(|start| start.placements.len()).collect();
        // The node's 16 CPUs hold at most four workers.
        assert!(matches!(workers[..], [2..=4]), "{name}: {workers:?}");
    }
}

#[test]
fn job_starts_once_cpus_are_freed() {
    let mut cluster = mixed_cluster(&[(8, "a100")]);
    let mut cpu_job = job(1, 0);
    cpu_job.groups[0].resources.millicpu = 15_000;
    let holder = cluster.start(cpu_job);
    let mut spec = cpu_heavy_gang();
    spec.groups[0].min_workers = 2;
    let pending = cluster.submit(spec);
    cluster
        .estimates
        .insert(pending, job_estimate(100_000.0, 0.0));
    let mut sia = crate::policy("sia:interval=0");
    assert!(started_jobs(&cluster.plan_with(&mut *sia)).is_empty());
    cluster.end(holder);
    assert_eq!(started_jobs(&cluster.plan_with(&mut *sia)), [pending.0]);
}
