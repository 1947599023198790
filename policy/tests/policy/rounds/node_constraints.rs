//! Every policy knows which nodes suit a job: it proposes places that hold, and evicts only where the job can go.

use std::collections::BTreeSet;

use berth_types::{Setup, Within};

use super::elastic::known;
use super::*;

/// Those that make room for a higher priority.
const EVICTING: [&str; 3] = ["fifo:preempt=yes", "flow", "learned"];

type Select = fn(&mut JobSpec);

/// Ways to ask for the last of the four nodes alone.
const LAST_NODE: [Select; 4] = [
    |job| job.groups[0].nodes = vec!["n3".into()],
    |job| job.groups[0].exclude_nodes = ["n0", "n1", "n2"].map(String::from).into(),
    |job| job.groups[0].node_labels = [("disk".into(), "fast".into())].into(),
    |job| {
        job.setup = Some(Arc::new(Setup {
            output: "/logs/out".into(),
            ..Setup::default()
        }));
    },
];

fn policies() -> impl Iterator<Item = &'static str> {
    let wrapped = ["soft+sia", "autoscale+flow"];
    NAMES.into_iter().chain(SETTINGS).chain(wrapped)
}

/// Four nodes with four GPUs, in two racks by turns. The last one has a label, and an agent that can write output files.
fn racks() -> Cluster {
    let mut cluster = Cluster::new(&[]);
    for index in 0..4 {
        let mut spec = node(index, 4);
        spec.rack = format!("r{}", index % 2);
        if index == 3 {
            spec.labels.insert("disk".into(), "fast".into());
            spec.admission.abilities.files = true;
        }
        let (spec, incarnation) = (Arc::new(spec), 1);
        cluster.commit(Command::RegisterNode { spec, incarnation });
    }
    cluster
}

/// The same, with a long job on each GPU but for so many on each node.
fn busy(free: [usize; 4]) -> Cluster {
    let mut cluster = racks();
    let jobs: Vec<JobId> = (0..16)
        .filter_map(|_| cluster.submit(short(1, 9_000)))
        .collect();
    cluster.round(&mut *by_name("fifo").expect("it is listed"));
    jobs.iter().for_each(|job| cluster.begin(*job));
    for (node, free) in free.into_iter().enumerate() {
        let here = jobs
            .iter()
            .filter(|job| nodes_of(&cluster, **job) == [node]);
        let here: Vec<JobId> = here.take(free).copied().collect();
        here.into_iter().for_each(|job| cluster.end(job));
    }
    cluster.now_ms += 5_000;
    cluster
}

/// Numbers of the nodes that a job runs on, ascending.
fn nodes_of(cluster: &Cluster, job: JobId) -> Vec<usize> {
    let attempt = cluster.state.job(job).and_then(|job| job.attempt.as_ref());
    let tasks = attempt.iter().flat_map(|attempt| &attempt.tasks);
    let name = |task: &berth_types::TaskRecord| cluster.state.nodes[&task.placement.node].name();
    let nodes = tasks.map(|task| name(task)[1..].parse().expect("n and a number"));
    nodes.collect::<BTreeSet<usize>>().into_iter().collect()
}

/// Short, and with a high priority: whatever a policy looks at, this one comes first.
fn urgent(workers: u32, select: Select) -> JobSpec {
    let mut spec = JobSpec {
        priority: 5,
        expected_ms: 10_000,
        ..job(workers, 1_000)
    };
    select(&mut spec);
    spec
}

/// A round, and the next if it evicts. For each job that was evicted, the node that it was on.
fn evictions(cluster: &mut Cluster, name: &str) -> Vec<usize> {
    // `fifo` evicts only for who has waited for as long as the victims lose.
    cluster.now_ms += 60_000;
    let plan = cluster.decide(name);
    assert_eq!((plan.stats.refused, plan.stats.replaced), (0, 0), "{name}");
    let evicted = plan.bundles.iter().flat_map(|bundle| &bundle.evictions);
    let evicted: Vec<JobId> = evicted.map(|eviction| eviction.job).collect();
    let nodes = evicted
        .iter()
        .flat_map(|job| nodes_of(cluster, *job))
        .collect();
    cluster.carry_out(plan);
    if !evicted.is_empty() {
        evicted.into_iter().for_each(|job| cluster.leave(job));
        cluster.carry_out(cluster.decide(name));
    }
    nodes
}

#[test]
fn a_job_starts_on_the_node_that_suits_it_and_nobody_leaves_while_there_is_room() {
    for name in policies() {
        for (way, select) in LAST_NODE.into_iter().enumerate() {
            for mut cluster in [racks(), busy([2, 0, 0, 3])] {
                let job = cluster.submit(urgent(2, select)).expect("it fits");
                assert_eq!(evictions(&mut cluster, name), [0; 0], "{name}, way {way}");
                assert_eq!(nodes_of(&cluster, job), [3], "{name}, way {way}");
            }
        }
    }
}

#[test]
fn a_gang_starts_in_the_one_domain_that_has_room() {
    let rack: Select = |job| job.groups[0].within = Some(Within::Rack);
    let node: Select = |job| job.groups[0].within = Some(Within::Node);
    for name in policies() {
        for (free, workers, select, expected) in [
            ([4, 3, 0, 3], 6, rack, &[1, 3][..]),
            ([1, 2, 3, 2], 3, node, &[2]),
        ] {
            let mut cluster = busy(free);
            let job = cluster.submit(urgent(workers, select)).expect("it fits");
            assert_eq!(evictions(&mut cluster, name), [0; 0], "{name}");
            assert_eq!(nodes_of(&cluster, job), expected, "{name}");
        }
    }
}

#[test]
fn only_who_is_in_the_way_is_evicted() {
    for name in policies() {
        for (way, select) in LAST_NODE.into_iter().enumerate() {
            let mut cluster = busy([0; 4]);
            let job = cluster.submit(urgent(2, select)).expect("it fits");
            let evicted = evictions(&mut cluster, name);
            if EVICTING.contains(&name) || !evicted.is_empty() {
                assert_eq!(evicted, [3, 3], "{name}, way {way}");
                assert_eq!(nodes_of(&cluster, job), [3], "{name}, way {way}");
            }
        }
        let mut cluster = busy([1, 3, 0, 0]);
        let gang = urgent(8, |job| job.groups[0].within = Some(Within::Rack));
        let gang = cluster.submit(gang).expect("it fits");
        let mut evicted = evictions(&mut cluster, name);
        if EVICTING.contains(&name) || !evicted.is_empty() {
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
fn nobody_is_evicted_for_a_job_that_has_no_place() {
    let ways: [(u32, Select); 3] = [
        (5, LAST_NODE[0]),
        (5, LAST_NODE[1]),
        (9, |job| job.groups[0].within = Some(Within::Rack)),
    ];
    for name in policies() {
        for (workers, select) in ways {
            let mut cluster = busy([0; 4]);
            cluster
                .submit(urgent(workers, select))
                .expect("it is sound");
            assert_eq!(cluster.decide(name).bundles, [], "{name}");
        }
    }
}

#[test]
fn nobody_shrinks_for_the_second_of_two_jobs_that_want_one_place() {
    for name in ["flow", "learned"] {
        let mut cluster = Cluster::new(&[4, 4]);
        let mut elastic = job(1, 1_000);
        elastic.groups[0].max_workers = 4;
        let elastic = cluster.submit(elastic).expect("it fits");
        cluster.round(&mut *by_name("fifo").expect("it is listed"));
        cluster.begin(elastic);
        cluster.insights.insert(elastic, known(100_000.0, 0.0));
        assert_eq!(nodes_of(&cluster, elastic), [0]);
        for _ in 0..2 {
            let second = urgent(3, |job| job.groups[0].nodes = vec!["n1".into()]);
            cluster.submit(second).expect("it fits");
        }
        let plan = cluster.decide(name);
        assert_eq!(
            (started(&plan).len(), plan.stats.evictions),
            (1, 0),
            "{name}"
        );
    }
}

#[test]
fn a_running_job_that_selects_nodes_grows_on_them_and_yields() {
    let ways: [(Select, &[usize]); 3] = [
        (
            |job| job.groups[0].exclude_nodes = vec!["n0".into()],
            &[1, 2],
        ),
        (
            |job| job.groups[0].nodes = vec!["n0".into(), "n2".into()],
            &[0, 2],
        ),
        (|job| job.groups[0].within = Some(Within::Rack), &[0, 2]),
    ];
    for name in ["flow", "learned", "sia"] {
        for (select, expected) in ways {
            let mut cluster = Cluster::new(&[]);
            for index in 0..3 {
                let mut spec = node(index, 4);
                spec.rack = format!("r{}", index % 2);
                let (spec, incarnation) = (Arc::new(spec), 1);
                cluster.commit(Command::RegisterNode { spec, incarnation });
            }
            let mut spec = job(2, 1_000);
            select(&mut spec);
            (spec.groups[0].max_workers, spec.grace_ms) = (12, 30_000);
            let other = cluster.submit(job(10, 1_000)).expect("it fits");
            cluster.round(&mut *by_name("fifo").expect("it is listed"));
            let elastic = cluster.submit(spec).expect("it fits");
            cluster.round(&mut *by_name("fifo").expect("it is listed"));
            cluster.begin(elastic);
            cluster.end(other);
            cluster.insights.insert(elastic, known(1e6, 0.0));
            cluster.now_ms += 3_600_000;
            cluster.save(elastic);
            assert!(!evictions(&mut cluster, name).is_empty(), "{name}");
            assert_eq!(nodes_of(&cluster, elastic), expected, "{name}");
            cluster.begin(elastic);
            if name != "sia" {
                let large = cluster.submit(urgent(12, |_| ())).expect("it fits");
                evictions(&mut cluster, name);
                assert_eq!(nodes_of(&cluster, large), [0, 1, 2], "{name}");
            }
        }
    }
}
