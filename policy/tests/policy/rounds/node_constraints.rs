//! Tests that every policy respects node constraints: it proposes valid placements, and evicts only where the job can
//! run.

use std::collections::BTreeSet;

use berth_types::{JobEnvironment, TaskRecord, TopologyScope};

use super::elastic::job_estimate;
use super::*;

/// The policies that preempt for a higher priority.
const PREEMPTING_POLICIES: [&str; 3] = ["fifo:preempt=yes", "flow", "learned"];

type Constrain = fn(&mut JobSpec);

/// Constraints that only the last of the four nodes satisfies.
const LAST_NODE_CONSTRAINTS: [Constrain; 4] = [
    |job| job.groups[0].nodes = vec!["n3".into()],
    |job| job.groups[0].exclude_nodes = ["n0", "n1", "n2"].map(String::from).into(),
    |job| job.groups[0].node_labels = [("disk".into(), "fast".into())].into(),
    |job| {
        job.setup = Some(Arc::new(JobEnvironment {
            output: "/logs/out".into(),
            ..JobEnvironment::default()
        }));
    },
];

fn within_rack(job: &mut JobSpec) {
    job.groups[0].within = Some(TopologyScope::Rack);
}

fn policies() -> impl Iterator<Item = &'static str> {
    let wrapped = ["soft+sia", "autoscale+flow"];
    NAMES.into_iter().chain(POLICY_VARIANTS).chain(wrapped)
}

/// Nodes with four GPUs, alternating between two racks. The fourth has a label, and can write output files.
fn two_rack_cluster(nodes: usize) -> RoundCluster {
    let mut cluster = RoundCluster::new(&[]);
    for index in 0..nodes {
        let mut spec = node(index, 4);
        spec.rack = format!("r{}", index % 2);
        if index == 3 {
            spec.labels.insert("disk".into(), "fast".into());
            spec.admission.capabilities.files = true;
        }
        cluster.add_node(spec);
    }
    cluster
}

/// A `two_rack_cluster` with a long job on every GPU, except for `free[i]` GPUs on node `i`.
fn busy_cluster(free: [usize; 4]) -> RoundCluster {
    let mut cluster = two_rack_cluster(4);
    let jobs = [(); 16].map(|()| cluster.submit(timed_job(1, 9_000)));
    cluster.fifo_round();
    for job in jobs {
        cluster.report_running(job);
    }
    for (node, count) in free.into_iter().enumerate() {
        let mut on_node = jobs.to_vec();
        on_node.retain(|job| nodes_of(&cluster, *job) == [node]);
        for job in on_node.into_iter().take(count) {
            cluster.end(job);
        }
    }
    cluster.now_ms += 5_000;
    cluster
}

/// Indices of the nodes that a job runs on, ascending.
fn nodes_of(cluster: &RoundCluster, job: JobId) -> Vec<usize> {
    let attempt = cluster.state.job(job).and_then(|job| job.attempt.as_ref());
    let tasks = attempt.iter().flat_map(|attempt| &attempt.tasks);
    let name = |task: &TaskRecord| cluster.state.nodes[&task.placement.node].name();
    let nodes = tasks.map(|task| name(task)[1..].parse().expect("nodes are named n<index>"));
    nodes.collect::<BTreeSet<usize>>().into_iter().collect()
}

/// A short job with a high priority, which every policy ranks first.
fn urgent_job(workers: u32, constrain: Constrain) -> JobSpec {
    let mut spec = JobSpec {
        priority: 5,
        expected_ms: 10_000,
        ..job(workers, 1_000)
    };
    constrain(&mut spec);
    spec
}

/// Runs a round, and a second one if it evicts. Returns the nodes that the evicted jobs were on.
fn run_evictions(cluster: &mut RoundCluster, name: &str) -> Vec<usize> {
    // `fifo` preempts only for a job that has waited as long as the work that the victims would lose.
    cluster.now_ms += 60_000;
    let plan = cluster.decide(name);
    assert_eq!((plan.stats.refused, plan.stats.replaced), (0, 0), "{name}");
    let evicted = evicted_jobs(&plan);
    let nodes = evicted
        .iter()
        .flat_map(|job| nodes_of(cluster, *job))
        .collect();
    cluster.apply_plan(plan);
    if !evicted.is_empty() {
        for job in evicted {
            cluster.finish_eviction(job);
        }
        cluster.apply_plan(cluster.decide(name));
    }
    nodes
}

#[test]
fn constrained_job_starts_without_evictions_if_its_node_has_capacity() {
    for name in policies() {
        for (case, constrain) in LAST_NODE_CONSTRAINTS.into_iter().enumerate() {
            for mut cluster in [two_rack_cluster(4), busy_cluster([2, 0, 0, 3])] {
                let job = cluster.submit(urgent_job(2, constrain));
                let evicted = run_evictions(&mut cluster, name);
                assert!(evicted.is_empty(), "{name}, case {case}: {evicted:?}");
                assert_eq!(nodes_of(&cluster, job), [3], "{name}, case {case}");
            }
        }
    }
}

#[test]
fn gang_starts_in_the_only_domain_with_capacity() {
    let rack: Constrain = within_rack;
    let node: Constrain = |job| job.groups[0].within = Some(TopologyScope::Node);
    for name in policies() {
        for (free, workers, constrain, expected) in [
            ([4, 3, 0, 3], 6, rack, &[1, 3][..]),
            ([1, 2, 3, 2], 3, node, &[2]),
        ] {
            let mut cluster = busy_cluster(free);
            let job = cluster.submit(urgent_job(workers, constrain));
            assert!(run_evictions(&mut cluster, name).is_empty(), "{name}");
            assert_eq!(nodes_of(&cluster, job), expected, "{name}");
        }
    }
}

#[test]
fn only_jobs_on_eligible_nodes_are_evicted() {
    for name in policies() {
        for (case, constrain) in LAST_NODE_CONSTRAINTS.into_iter().enumerate() {
            let mut cluster = busy_cluster([0; 4]);
            let job = cluster.submit(urgent_job(2, constrain));
            let evicted = run_evictions(&mut cluster, name);
            // Other policies need not evict, but must choose the right victims if they do.
            if PREEMPTING_POLICIES.contains(&name) || !evicted.is_empty() {
                assert_eq!(evicted, [3, 3], "{name}, case {case}");
                assert_eq!(nodes_of(&cluster, job), [3], "{name}, case {case}");
            }
        }
    }
}

#[test]
fn evictions_for_a_gang_stay_within_one_rack() {
    for name in policies() {
        let mut cluster = busy_cluster([1, 3, 0, 0]);
        let gang = cluster.submit(urgent_job(8, within_rack));
        let mut evicted = run_evictions(&mut cluster, name);
        if PREEMPTING_POLICIES.contains(&name) || !evicted.is_empty() {
            evicted.sort_unstable();
            evicted.dedup();
            assert!(
                evicted == [0, 2] || evicted == [1, 3],
                "{name}: {evicted:?}"
            );
            assert_eq!(nodes_of(&cluster, gang), evicted, "{name}");
        }
    }
}

#[test]
fn no_job_is_evicted_for_an_unplaceable_job() {
    // Each gang needs one GPU more than its node or rack has.
    let cases: [(u32, Constrain); 3] = [
        (5, LAST_NODE_CONSTRAINTS[0]),
        (5, LAST_NODE_CONSTRAINTS[1]),
        (9, within_rack),
    ];
    for name in policies() {
        for (workers, constrain) in cases {
            let mut cluster = busy_cluster([0; 4]);
            cluster.submit(urgent_job(workers, constrain));
            assert_eq!(cluster.decide(name).bundles, [], "{name}");
        }
    }
}

#[test]
fn no_job_shrinks_when_two_jobs_compete_for_another_node() {
    for name in ["flow", "learned"] {
        let mut cluster = RoundCluster::new(&[4, 4]);
        let mut spec = job(1, 1_000);
        spec.groups[0].max_workers = 4;
        let elastic = cluster.start(spec);
        cluster
            .estimates
            .insert(elastic, job_estimate(100_000.0, 0.0));
        assert_eq!(nodes_of(&cluster, elastic), [0]);
        for _ in 0..2 {
            let second = urgent_job(3, |job| job.groups[0].nodes = vec!["n1".into()]);
            cluster.submit(second);
        }
        let plan = cluster.decide(name);
        assert_eq!(started_jobs(&plan).len(), 1, "{name}");
        assert_eq!(plan.stats.evictions, 0, "{name}");
    }
}

#[test]
fn constrained_job_grows_on_its_nodes_and_yields_to_priority() {
    // Each constraint, and the nodes that the job grows onto.
    let cases: [(Constrain, &[usize]); 3] = [
        (
            |job| job.groups[0].exclude_nodes = vec!["n0".into()],
            &[1, 2],
        ),
        (
            |job| job.groups[0].nodes = vec!["n0".into(), "n2".into()],
            &[0, 2],
        ),
        (within_rack, &[0, 2]),
    ];
    for name in ["flow", "learned", "sia"] {
        for (constrain, expected) in cases {
            let mut cluster = two_rack_cluster(3);
            let mut spec = job(2, 1_000);
            constrain(&mut spec);
            spec.groups[0].max_workers = 12;
            spec.grace_ms = 30_000;
            // Another job holds ten of the twelve GPUs, so that the elastic one starts at its minimum.
            let other = cluster.submit(job(10, 1_000));
            cluster.fifo_round();
            let elastic = cluster.start(spec);

            cluster.end(other);
            cluster.estimates.insert(elastic, job_estimate(1e6, 0.0));
            cluster.now_ms += 3_600_000;
            cluster.checkpoint(elastic);
            // The job grows by a restart, which appears as an eviction.
            assert!(!run_evictions(&mut cluster, name).is_empty(), "{name}");
            assert_eq!(nodes_of(&cluster, elastic), expected, "{name}");
            cluster.report_running(elastic);
            if PREEMPTING_POLICIES.contains(&name) {
                let large = cluster.submit(urgent_job(12, |_| ()));
                run_evictions(&mut cluster, name);
                assert_eq!(nodes_of(&cluster, large), [0, 1, 2], "{name}");
            }
        }
    }
}
