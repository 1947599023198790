//! Tests of the packing policies on small clusters: worker and gang placement, and that caches between rounds change no
//! decision.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_baselines::{BestFit, DotProduct, Fgd, GpuClustering, GpuPacking, RandomFit};
use berth_planner::ClusterSnapshot;
use berth_planner::estimate::JobEstimates;
use berth_planner::policy::{Policy, PolicyAction, Proposal};
use berth_planner::{Plan, PlanLimits, plan};
use berth_policy::packing::{
    BinPacker, FragmentationMeter, LearnedPacking, PackingRule, PackingWeights, TypicalWorkload,
    WorkloadSource,
};
use berth_state::apply::{CommandResult, apply};
use berth_state::command::ProposalTag;
use berth_state::{Command, LogEntry, State};
use berth_types::{
    GpuInfo, GroupSpec, JobId, JobSpec, MILLI, NodeSpec, TaskExit, TaskInventory, TaskKey,
    WorkerResources,
};
use proptest::prelude::*;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

struct PackingFixture {
    state: State,
    now_ms: u64,
    round: u64,
}

impl PackingFixture {
    /// `nodes` holds `(GPUs, CPUs)` for each node.
    fn new(nodes: &[(u16, u32)]) -> Self {
        let mut cluster = Self {
            state: State::new(),
            now_ms: 1_000_000,
            round: 0,
        };
        for (index, &(gpus, cpus)) in nodes.iter().enumerate() {
            let spec = Arc::new(node(index, gpus, cpus));
            cluster.commit(Command::RegisterNode {
                spec,
                incarnation: 1,
            });
        }
        cluster
    }

    fn commit(&mut self, command: Command) -> CommandResult {
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: self.now_ms,
            commands: vec![command],
        };
        let applied = apply(&mut self.state, 1, &entry);
        assert_eq!(self.state.check(), Ok(()));
        applied.results.into_iter().next().expect("one command")
    }

    fn submit(&mut self, spec: JobSpec) -> Option<JobId> {
        self.now_ms += 1;
        let key = (u128::from(self.now_ms) << 80) | (7 << 76) | (2 << 62);
        let hash = berth_state::codec::spec_hash(&spec);
        let spec = Arc::new(spec);
        match self.commit(Command::SubmitJob { key, hash, spec }) {
            CommandResult::Submitted { job, .. } => Some(job),
            _ => None,
        }
    }

    fn view(&self) -> ClusterSnapshot {
        ClusterSnapshot {
            round: self.round,
            seed: self.round,
            now_ms: self.now_ms,
            state: self.state.clone(),
            estimates: JobEstimates::new(),
            pools: Arc::default(),
            telemetry: Default::default(),
        }
    }

    fn propose(&self, policy: &mut dyn Policy) -> Proposal {
        let view = self.view();
        policy.propose(&view, &mut ChaCha8Rng::seed_from_u64(view.seed))
    }

    fn apply_proposal(&mut self, proposal: &Proposal) -> Plan {
        let plan = plan(&self.view(), proposal, &PlanLimits::default());
        for (job, reason) in plan.rejects.clone() {
            self.commit(Command::RejectJob { job, reason });
        }
        let bundles = plan.bundles.clone();
        self.commit(Command::ApplyPlan { plan: 1, bundles });
        self.round += 1;
        plan
    }

    /// Submits a job and lets `policy` place it. Returns each worker's node index.
    fn place(&mut self, policy: &mut dyn Policy, spec: JobSpec) -> Vec<u32> {
        let job = self.submit(spec).expect("it fits");
        let proposal = self.propose(policy);
        let plan = self.apply_proposal(&proposal);
        assert_eq!(plan.stats.replaced, 0, "the slots hold");
        let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
        let tasks = starts
            .filter(|start| start.job == job)
            .flat_map(|start| &start.placements);
        tasks.map(|task| task.node.0 - 1).collect()
    }

    fn end_job(&mut self, job: JobId) {
        let record = Arc::clone(self.state.job(job).expect("it is there"));
        let attempt = record.attempt.as_ref().expect("it is placed");
        for task in &attempt.tasks {
            let key = TaskKey {
                job,
                epoch: attempt.epoch,
                rank: task.placement.rank,
            };
            let exit = TaskExit {
                code: 0,
                at_ms: self.now_ms,
                reason: String::new(),
                node_fault: false,
                usage: None,
            };
            let (node, tasks) = (task.placement.node, vec![(key, TaskInventory::Ended(exit))]);
            self.commit(Command::RecordTasks { node, tasks });
        }
    }
}

fn node(index: usize, gpus: u16, cpus: u32) -> NodeSpec {
    let gpu = |gpu: u16| GpuInfo {
        uuid: format!("{index}-{gpu}"),
        model: ["a100", "t4"][index % 2].to_owned(),
        mem_bytes: 40 << 30,
        nvlink_group: gpu / 4,
        numa: 0,
    };
    NodeSpec {
        name: format!("n{index}"),
        address: "127.0.0.1".to_owned(),
        millicpu: 1_000 * cpus,
        mem_bytes: 512 << 30,
        gpus: (0..gpus).map(gpu).collect(),
        port_first: 20_000,
        port_count: 100,
        ..NodeSpec::default()
    }
}

fn gang(workers: u32, milligpu: u32, cpus: u32) -> JobSpec {
    let group = GroupSpec {
        name: "worker".to_owned(),
        command: vec!["train".to_owned()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: WorkerResources {
            milligpu,
            millicpu: 1_000 * cpus,
            ..WorkerResources::default()
        },
        node_labels: BTreeMap::new(),
        ..GroupSpec::default()
    };
    JobSpec {
        name: "job".to_owned(),
        user: "ann".to_owned(),
        groups: vec![group],
        ..JobSpec::default()
    }
}

fn job(milligpu: u32, cpus: u32) -> JobSpec {
    gang(1, milligpu, cpus)
}

fn packer(rule: impl PackingRule + 'static) -> Box<dyn Policy> {
    Box::new(BinPacker::new(rule))
}

fn workload(jobs: &[(usize, u32, u32)]) -> TypicalWorkload {
    let specs: Vec<JobSpec> = (jobs.iter())
        .flat_map(|&(count, milligpu, cpus)| vec![job(milligpu, cpus); count])
        .collect();
    TypicalWorkload::from_specs(specs.iter())
}

#[test]
fn best_fit_takes_the_node_that_is_left_fullest() {
    let mut cluster = PackingFixture::new(&[(8, 64), (4, 64), (4, 32)]);
    let mut policy = packer(BestFit);
    assert_eq!(cluster.place(&mut *policy, job(1_000, 8)), [2]);
    assert_eq!(cluster.place(&mut *policy, job(4_000, 8)), [1]);
    assert_eq!(cluster.place(&mut *policy, job(4_000, 8)), [0]);
}

#[test]
fn dot_product_takes_the_node_with_least_of_the_requested_resource() {
    // The second node has fewer GPUs but more CPUs.
    let mut cluster = PackingFixture::new(&[(8, 16), (4, 64)]);
    let mut policy = packer(DotProduct);
    assert_eq!(cluster.place(&mut *policy, job(1_000, 0)), [1]);
    assert_eq!(cluster.place(&mut *policy, job(0, 8)), [0]);
}

#[test]
fn gpu_packing_takes_gpus_in_use_then_nodes_in_use_then_small_nodes() {
    let mut cluster = PackingFixture::new(&[(8, 64), (2, 64)]);
    let mut policy = packer(GpuPacking);
    let mut place = |spec| cluster.place(&mut *policy, spec);
    assert_eq!(place(job(400, 1)), [1], "the smaller free node");
    assert_eq!(place(job(1_000, 1)), [1], "the node in use");
    assert_eq!(place(job(600, 1)), [1], "the GPU in use");
    assert_eq!(place(job(500, 1)), [0], "what is left");
}

#[test]
fn gpu_clustering_keeps_sizes_apart() {
    let mut cluster = PackingFixture::new(&[(4, 64), (4, 64), (4, 64)]);
    let mut policy = packer(GpuClustering);
    let mut place = |spec| cluster.place(&mut *policy, spec);
    assert_eq!(place(job(500, 1)), [0]);
    assert_eq!(place(job(2_000, 1)), [1]);
    assert_eq!(place(job(500, 1)), [0]);
    assert_eq!(place(job(1_000, 1)), [2]);
    assert_eq!(place(job(2_000, 1)), [1]);
    assert_eq!(
        place(job(2_000, 1)),
        [0],
        "its own is full: the fullest other"
    );
}

#[test]
fn fgd_preserves_capacity_that_the_workload_can_use() {
    // Half of the workers request a whole GPU and four CPUs, the others half a GPU.
    let mix = workload(&[(50, 1_000, 4), (50, 500, 1)]);
    let mut cluster = PackingFixture::new(&[(2, 64), (1, 64), (1, 4)]);
    let mut policy = packer(Fgd::with_workload(mix));
    let mut place = |spec| cluster.place(&mut *policy, spec);
    // On any node, the leftover half of a GPU is useless to whole-GPU workers.
    let first = place(job(500, 1));
    assert_eq!(place(job(500, 1)), first, "the half that is left over");
    // Taking a CPU from the third node would strand its GPU for whole-GPU workers.
    assert_ne!(place(job(0, 1)), [2]);
}

#[test]
fn learned_packing_fills_gpus_in_use_and_keeps_whole_nodes() {
    let mix = workload(&[(50, 4_000, 8), (50, 500, 1)]);
    let mut cluster = PackingFixture::new(&[(4, 64), (4, 64), (4, 64)]);
    let typical = WorkloadSource::fixed(mix);
    let mut policy = packer(LearnedPacking::new(PackingWeights::shipped(), typical));
    let halves = [(); 8].map(|()| cluster.place(&mut *policy, job(500, 1)));
    let first = &halves[0];
    assert!(halves.iter().all(|half| half == first), "{halves:?}");
    let whole = [(); 2].map(|()| cluster.place(&mut *policy, job(4_000, 8)));
    assert!(whole.iter().all(|node| node.len() == 1 && node != first));
}

#[test]
fn learned_packing_keeps_workers_without_gpus_off_nodes_that_have_some() {
    let mut cluster = PackingFixture::new(&[(8, 64), (0, 64), (8, 64)]);
    let typical = WorkloadSource::fixed(workload(&[(50, 1_000, 8)]));
    let mut policy = packer(LearnedPacking::new(PackingWeights::shipped(), typical));
    assert_eq!(cluster.place(&mut *policy, job(0, 60)), [1]);
    assert_ne!(cluster.place(&mut *policy, job(0, 8)), [1], "it is full");
}

#[test]
fn random_is_uniform_over_feasible_nodes_and_deterministic() {
    let mut counts = [0; 4];
    for round in 0..400 {
        let mut cluster = PackingFixture::new(&[(2, 64), (2, 64), (2, 64), (1, 64)]);
        cluster.round = round;
        cluster.submit(job(2_000, 1)).expect("it fits");
        let proposal = cluster.propose(&mut *packer(RandomFit));
        assert_eq!(proposal, cluster.propose(&mut *packer(RandomFit)));
        let plan = cluster.apply_proposal(&proposal);
        let start = &plan.bundles[0].starts[0];
        counts[start.placements[0].node.0 as usize - 1] += 1;
    }
    assert_eq!(counts[3], 0, "too small");
    // Three equal shares of 400 draws; 9 standard deviations of 9.4.
    assert!(
        counts[..3].iter().all(|&n| (50..220).contains(&n)),
        "{counts:?}"
    );
}

#[test]
fn gang_is_placed_compactly_and_atomically() {
    let mut cluster = PackingFixture::new(&[(2, 64), (4, 64), (4, 64)]);
    let mut policy = packer(BestFit);
    assert_eq!(
        cluster.place(&mut *policy, gang(6, 1_000, 1)),
        [1, 1, 1, 1, 0, 0]
    );
    let job = cluster
        .submit(gang(5, 1_000, 1))
        .expect("it fits when idle");
    let proposal = cluster.propose(&mut *policy);
    let plan = cluster.apply_proposal(&proposal);
    assert!(plan.bundles.is_empty(), "four of five are not enough");
    assert!(plan.wait_reasons.contains_key(&job));
    // The failed placement holds nothing, so four workers still fit.
    let next = cluster.submit(gang(4, 1_000, 1)).expect("it fits");
    let proposal = cluster.propose(&mut *policy);
    let slot_count = proposal
        .bundles
        .iter()
        .find_map(|bundle| match &bundle.actions[..] {
            [
                PolicyAction::Start {
                    job,
                    slots: Some(slots),
                    ..
                },
            ] if *job == next => Some(slots.len()),
            _ => None,
        });
    assert_eq!(slot_count, Some(4));
}

#[test]
fn elastic_job_takes_all_free_gpus() {
    let mut cluster = PackingFixture::new(&[(2, 64), (3, 64)]);
    let mut spec = gang(2, 1_000, 1);
    spec.groups[0].max_workers = 8;
    let nodes = cluster.place(&mut *packer(BestFit), spec);
    assert_eq!(nodes.len(), 5);
}

#[test]
fn start_now_job_is_rejected_without_capacity() {
    let mut cluster = PackingFixture::new(&[(1, 64)]);
    let mut policy = packer(BestFit);
    cluster.place(&mut *policy, job(600, 1));
    let late = cluster.submit(JobSpec {
        start_now: true,
        ..job(500, 1)
    });
    let proposal = cluster.propose(&mut *policy);
    let plan = cluster.apply_proposal(&proposal);
    assert_eq!(
        plan.rejects,
        [(
            late.expect("it is accepted"),
            "no node has room for it now".to_owned()
        )]
    );
}

#[test]
fn whole_gpus_come_from_one_nvlink_group_if_that_holds_them() {
    let mut cluster = PackingFixture::new(&[(8, 64)]);
    let mut policy = packer(BestFit);
    cluster.place(&mut *policy, job(1_000, 1));
    let id = cluster.submit(job(4_000, 1)).expect("it fits");
    let proposal = cluster.propose(&mut *policy);
    cluster.apply_proposal(&proposal);
    let record = cluster.state.job(id).expect("it runs");
    let task = &record.attempt.as_ref().expect("it is placed").tasks[0];
    let gpus: Vec<u16> = task.placement.gpus.iter().map(|share| share.gpu).collect();
    assert_eq!(gpus, [4, 5, 6, 7]);
}

#[derive(Clone, Debug)]
enum ClusterOp {
    Submit(u32, usize, u32, bool),
    End(u8),
    Round,
    Drain(u8, bool),
}

fn arb_op() -> impl Strategy<Value = ClusterOp> {
    prop_oneof![
        4 => (1u32..4, 0usize..7, 0u32..9, any::<bool>())
            .prop_map(|(workers, size, cpus, now)| ClusterOp::Submit(workers, size, cpus, now)),
        2 => any::<u8>().prop_map(ClusterOp::End),
        4 => Just(ClusterOp::Round),
        1 => (any::<u8>(), any::<bool>()).prop_map(|(node, drain)| ClusterOp::Drain(node, drain)),
    ]
}

fn all_packers(mix: &TypicalWorkload) -> Vec<Box<dyn Policy>> {
    vec![
        packer(BestFit),
        packer(DotProduct),
        packer(GpuPacking),
        packer(GpuClustering),
        packer(RandomFit),
        packer(Fgd::with_workload(mix.clone())),
        packer(LearnedPacking::new(
            PackingWeights::shipped(),
            WorkloadSource::fixed(mix.clone()),
        )),
    ]
}

/// Computes FGD's fragmentation measure `F` directly from its definition.
fn reference_fragmentation(state: &State, mix: &TypicalWorkload) -> f64 {
    let mut sum = 0.0;
    for node in state.nodes.values().filter(|node| node.is_schedulable()) {
        let free: Vec<u32> = (node.gpus.iter())
            .map(|gpu| MILLI - gpu.milligpu - gpu.reserved)
            .collect();
        let total_free: u32 = free.iter().sum();
        let cpus = node.spec.millicpu - node.used_millicpu;
        for (task, count) in mix.tasks() {
            let usable_gpus = free
                .iter()
                .filter(|&&free| free >= task.milligpu_each)
                .count();
            let fits = task.gpus > 0
                && usable_gpus >= task.gpus as usize
                && cpus >= task.millicpu
                && task.accepts_model(&node.spec.gpus[0].model);
            let lost: u32 = if fits {
                free.iter().filter(|&&free| free < task.milligpu_each).sum()
            } else {
                total_free
            };
            sum += f64::from(lost) * *count as f64 / mix.weight() as f64;
        }
    }
    sum
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn cached_policy_matches_a_fresh_one(
        nodes in prop::collection::vec((1u16..9, 4u32..64), 1..6),
        ops in prop::collection::vec(arb_op(), 1..40),
        policy_index in 0usize..7,
    ) {
        let mix = workload(&[(5, 500, 2), (3, 1_000, 4), (2, 2_000, 8), (2, 0, 4)]);
        let mut cluster = PackingFixture::new(&nodes);
        let mut policy = all_packers(&mix).swap_remove(policy_index);
        let mut meter = FragmentationMeter::new(mix.clone());
        for op in ops {
            match op {
                ClusterOp::Submit(workers, size, cpus, start_now) => {
                    let milligpu = [0, 300, 500, 1_000, 1_000, 2_000, 4_000][size];
                    let mut spec = gang(workers, milligpu, cpus);
                    spec.start_now = start_now;
                    if milligpu > 0 && cpus == 0 {
                        spec.groups[0].resources.gpu_types = vec!["T4".to_owned()];
                    }
                    cluster.submit(spec);
                }
                ClusterOp::End(nth) => {
                    let active: Vec<JobId> = cluster.state.active.iter().copied().collect();
                    if let Some(job) = active.get(usize::from(nth) % active.len().max(1)) {
                        cluster.end_job(*job);
                    }
                }
                ClusterOp::Drain(nth, drain) => {
                    let nodes: Vec<_> = cluster.state.nodes.keys().copied().collect();
                    let drain = drain.then(|| berth_types::NodeDrain {
                        reason: String::new(),
                        evict: false,
                    });
                    let node = nodes[usize::from(nth) % nodes.len()];
                    cluster.commit(Command::SetDrain { node, drain });
                }
                ClusterOp::Round => {
                    let proposal = cluster.propose(&mut *policy);
                    let fresh = cluster.propose(&mut *all_packers(&mix).swap_remove(policy_index));
                    prop_assert_eq!(&proposal, &fresh);
                    let plan = cluster.apply_proposal(&proposal);
                    let placed = proposal.bundles.iter().filter(|bundle| {
                        matches!(&bundle.actions[..], [PolicyAction::Start { slots: Some(_), .. }])
                    });
                    if plan.reservation.is_none() {
                        prop_assert!(plan.stats.starts >= placed.count(), "its slots hold");
                    }
                }
            }
            let measured = meter.measure(&cluster.state).fragmented_milligpu;
            let expected = reference_fragmentation(&cluster.state, &mix);
            prop_assert!((measured - expected).abs() < 1e-6 * (1.0 + expected), "{} {}", measured, expected);
        }
    }
}
