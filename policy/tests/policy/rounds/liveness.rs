//! Nobody waits for ever for room that there is, and nobody takes turns for ever: each policy lives on from round to round, on
//! nodes of two GPU models whose CPUs do not suffice for all of their GPUs.

use berth_types::Within;
use proptest::test_runner::{TestCaseError, TestRunner};

use super::elastic::known;
use super::*;

/// Those that look at all jobs at intervals, at the shortest one, and those that evict.
const LIVING: [&str; 10] = [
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

/// Runs of each.
const CASES: u32 = 12;

/// Jobs of a run that begin with it or come while it lasts.
#[derive(Clone, Debug, Default)]
struct Asked {
    workers: u32,
    more: u32,
    milligpu: u32,
    cpus: u32,
    is_gang: bool,
    wants_a100: bool,
    priority: i32,
    runs_s: u64,
    place: Place,
}

/// Where a job may run; nodes by their numbers, which need not exist.
#[derive(Clone, Debug, Default)]
struct Place {
    nodes: Vec<usize>,
    exclude_nodes: Vec<usize>,
    within: Option<Within>,
}

fn place() -> impl Strategy<Value = Place> {
    let names = || prop_oneof![4 => Just(Vec::new()), 1 => prop::collection::vec(0..4usize, 1..3)];
    let within =
        prop_oneof![4 => Just(None), 1 => Just(Some(Within::Node)), 1 => Just(Some(Within::Rack))];
    (names(), names(), within).prop_map(|(nodes, exclude_nodes, within)| Place {
        nodes,
        exclude_nodes,
        within,
    })
}

impl Asked {
    fn spec(&self) -> JobSpec {
        let mut spec = job(self.workers, self.milligpu);
        let group = &mut spec.groups[0];
        group.max_workers += self.more;
        group.gang = self.is_gang;
        group.resources.millicpu = 1_000 * self.cpus;
        if self.wants_a100 && self.milligpu > 0 {
            group.resources.gpu_types = vec!["a100".to_owned()];
        }
        let names = |nodes: &[usize]| nodes.iter().map(|index| format!("n{index}")).collect();
        group.nodes = names(&self.place.nodes);
        group.exclude_nodes = names(&self.place.exclude_nodes);
        group.within = self.place.within;
        spec.priority = self.priority;
        spec
    }
}

fn asked() -> impl Strategy<Value = Asked> {
    let size = prop::sample::select(vec![0, 250, 500, 1_000, 1_000, 1_000, 1_000, 2_000]);
    let workers = prop::sample::select(vec![1u32, 1, 2, 3, 4, 8]);
    let more = prop::sample::select(vec![0u32, 0, 1, 4]);
    let cpus = prop::sample::select(vec![0u32, 1, 1, 4]);
    let flags = (0..8u8, 0..8u8, 0..4i32);
    (workers, more, size, cpus, flags, 1..6u64, place()).prop_map(
        |(workers, more, milligpu, cpus, (gang, model, priority), runs_s, place)| Asked {
            workers,
            more,
            milligpu,
            cpus,
            is_gang: gang > 0,
            wants_a100: model == 0,
            priority: priority / 3,
            runs_s,
            place,
        },
    )
}

fn small_node(index: usize, gpus: u16, model: &str) -> NodeSpec {
    let mut spec = node(index, gpus);
    spec.millicpu = 16_000;
    spec.rack = format!("r{}", index % 2);
    spec.gpus
        .iter_mut()
        .for_each(|gpu| gpu.model = model.to_owned());
    spec
}

/// A cluster of nodes with so many GPUs of these models.
fn mixed(nodes: &[(u16, &str)]) -> Cluster {
    let mut cluster = Cluster::new(&[]);
    for (index, (gpus, model)) in nodes.iter().enumerate() {
        let spec = Arc::new(small_node(index, *gpus, model));
        let incarnation = 1;
        cluster.commit(Command::RegisterNode { spec, incarnation });
    }
    cluster
}

/// Runs the policy until nothing has moved for some seconds. Each job ends once it has run for its time without a break.
fn live(cluster: &mut Cluster, policy: &mut dyn Policy, jobs: &[Asked]) -> Result<(), String> {
    let mut runs_ms: BTreeMap<JobId, u64> = BTreeMap::new();
    let mut coming = jobs.iter();
    let mut still = 0;
    for round in 0..3_000 {
        cluster.now_ms += 1_000;
        if round % 2 == 0
            && let Some(asked) = coming.next()
            && let Some(job) = cluster.submit(asked.spec())
        {
            runs_ms.insert(job, 1_000 * asked.runs_s);
        }
        for id in cluster.state.active.clone() {
            let record = cluster.state.job(id).expect("it is active");
            let started_ms = record
                .attempt
                .as_ref()
                .map_or(0, |attempt| attempt.started_ms);
            if started_ms + runs_ms[&id] <= cluster.now_ms {
                cluster.end(id);
            }
        }
        let view = View {
            round,
            seed: round,
            ..cluster.view()
        };
        let plan = decide(policy, &view, &PlanLimits::default());
        let bundles = plan.bundles.clone();
        cluster.carry_out(plan);
        for eviction in bundles.iter().flat_map(|bundle| &bundle.evictions) {
            cluster.end(eviction.job);
        }
        for id in cluster.state.active.clone() {
            cluster.begin(id);
        }
        let moves = !bundles.is_empty() || !cluster.state.active.is_empty();
        still = if moves || coming.len() > 0 {
            0
        } else {
            still + 1
        };
        if still == 5 {
            let fits = started(&cluster.decide("fifo"));
            return match fits.as_slice() {
                [] => Ok(()),
                jobs => Err(format!(
                    "jobs {jobs:?} fit and wait for ever: {:?}",
                    plan_of(cluster)
                )),
            };
        }
    }
    Err(format!("it never ends: {:?}", plan_of(cluster)))
}

fn plan_of(cluster: &Cluster) -> Vec<String> {
    let pending = cluster.state.pending.iter();
    let pending = pending.filter_map(|key| cluster.state.job(key.job));
    pending
        .map(|job| format!("{} {:?}", job.id, job.spec.groups))
        .collect()
}

#[test]
fn nobody_waits_for_ever() {
    let node = (0u16..9, prop::sample::select(vec!["a100", "h100"]));
    let nodes = prop::collection::vec(node, 1..5);
    let jobs = prop::collection::vec(asked(), 1..10);
    let runs = (nodes, jobs);
    let failures = LIVING.iter().filter_map(|name| {
        let config = ProptestConfig {
            cases: CASES,
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        let lived = TestRunner::new(config).run(&runs, |(nodes, jobs)| {
            let mut policy = by_name(name).expect("it is listed");
            let lived = live(&mut mixed(&nodes), &mut *policy, &jobs);
            lived.map_err(TestCaseError::fail)
        });
        Some(format!("{name}: {}", lived.err()?))
    });
    let failures: Vec<String> = failures.collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn nobody_waits_behind_a_job_that_has_the_gpus_and_never_the_cpus() {
    let workers = |workers, milligpu, cpus, priority| Asked {
        workers,
        milligpu,
        cpus,
        priority,
        is_gang: true,
        runs_s: 1,
        ..Asked::default()
    };
    for name in LIVING {
        for first in [workers(8, 250, 4, 1), workers(1, 2_000, 17, 1)] {
            let mut policy = by_name(name).expect("it is listed");
            let jobs = [first, workers(3, 1_000, 0, 0)];
            let lived = live(&mut mixed(&[(4, "a100")]), &mut *policy, &jobs);
            assert_eq!(lived, Ok(()), "{name}");
        }
    }
}

/// Eight workers that need more than the CPUs of any eight GPUs.
fn gang() -> JobSpec {
    let mut gang = job(8, 1_000);
    gang.groups[0].resources.millicpu = 4_000;
    gang
}

#[test]
fn a_gang_that_fits_only_on_two_gpu_models_starts_there() {
    for name in ["sia", "flow", "learned", "gavel", "pollux"] {
        let mut cluster = mixed(&[(8, "a100"), (8, "h100")]);
        let gang = cluster.submit(gang()).expect("it fits");
        assert_eq!(started(&cluster.decide(name)), [gang.0], "{name}");
    }
}

#[test]
fn a_gang_does_not_wait_for_a_job_that_stays_if_it_fits_beside_it() {
    for name in ["sia", "gavel", "pollux"] {
        let mut cluster = mixed(&[(4, "a100"), (8, "h100")]);
        let mut stays = job(2, 1_000);
        stays.groups[0].resources.gpu_types = vec!["h100".to_owned()];
        let stays = cluster.submit(stays).expect("it fits");
        cluster.round(&mut *by_name("fifo").expect("it is listed"));
        cluster.begin(stays);
        // Nobody knows how fast the first one is, so it stays until it ends. Eight are free on one model without it.
        let gang = cluster.submit(job(8, 1_000)).expect("it fits");
        assert_eq!(started(&cluster.decide(name)), [gang.0], "{name}");
    }
}

#[test]
fn a_job_gets_no_more_workers_than_there_are_cpus_for() {
    for name in ["sia", "flow", "learned", "gavel", "pollux"] {
        let mut cluster = mixed(&[(8, "a100")]);
        let mut spec = gang();
        spec.groups[0].min_workers = 2;
        cluster.submit(spec).expect("it fits");
        let plan = cluster.decide(name);
        let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let workers: Vec<usize> = starts.map(|start| start.placements.len()).collect();
        assert!(matches!(workers[..], [2..=4]), "{name}: {workers:?}");
    }
}

#[test]
fn a_job_starts_once_others_have_left_it_cpus() {
    let mut cluster = mixed(&[(8, "a100")]);
    let mut host = job(1, 0);
    host.groups[0].resources.millicpu = 15_000;
    let host = cluster.submit(host).expect("it fits");
    cluster.round(&mut *by_name("fifo").expect("it is listed"));
    cluster.begin(host);
    let mut spec = gang();
    spec.groups[0].min_workers = 2;
    let waits = cluster.submit(spec).expect("it fits");
    cluster.insights.insert(waits, known(100_000.0, 0.0));
    let mut sia = by_name("sia:interval=0").expect("it is listed");
    assert_eq!(started(&cluster.ask(&mut *sia)), [0; 0]);
    cluster.end(host);
    assert_eq!(started(&cluster.ask(&mut *sia)), [waits.0]);
}
