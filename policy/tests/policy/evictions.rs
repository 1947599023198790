//! Nobody is evicted for a job that does not start: at least 20,000 small clusters (100,000 under `make soak`), a tenth of them in
//! each test, under every policy that evicts.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_baselines::by_name;
use berth_planner::estimate::{Configuration, Insight, Insights, Speed};
use berth_planner::policy::{Backfill, Policy, Proposal, Rest, View};
use berth_planner::{Plan, PlanLimits, decide, plan};
use berth_state::apply::{CommandResult, apply};
use berth_state::command::{CLUSTER_VERSION, ProposalTag};
use berth_state::{Command, LogEntry, State};
use berth_types::{
    GpuInfo, GroupSpec, JobId, JobSpec, NodeSpec, Resources, TaskExit, TaskInventory, TaskKey,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

/// Most clusters of one test.
const CLUSTERS: u32 = 10_000;
/// Fewest evictions of each policy in one test.
const LEAST: usize = 50;
/// Policies that evict, in turn.
const POLICIES: [&str; 9] = [
    "fifo:preempt=yes",
    "fifo:preempt=yes,patience=0",
    "fifo:preempt=yes,victims=lowest,patience=0",
    "srtf:preempt=yes",
    "las:queues=1",
    "soft:price=1000,min_run=0+fifo:preempt=yes,patience=0",
    "gavel",
    "sia",
    "flow",
];
const MODELS: [&str; 2] = ["a100", "v100"];

/// Speed of a job's workers by GPU model; more of them are worth less each.
#[derive(Debug)]
struct Pace([f64; 2]);

impl Speed for Pace {
    fn goodput(&self, configuration: &Configuration<'_>) -> Option<f64> {
        let model = MODELS.iter().position(|m| *m == configuration.gpu_model)?;
        Some(self.0[model] * f64::from(configuration.workers).sqrt())
    }

    fn steps_per_s(&self, configuration: &Configuration<'_>) -> Option<f64> {
        self.goodput(configuration)
    }
}

struct Lab {
    insights: Insights,
    state: State,
    now_ms: u64,
    rng: ChaCha8Rng,
    limits: PlanLimits,
}

impl Lab {
    fn new(seed: u64) -> Self {
        let mut lab = Self {
            insights: Insights::new(),
            state: State {
                cluster_version: CLUSTER_VERSION,
                ..State::new()
            },
            now_ms: 1_000_000,
            rng: ChaCha8Rng::seed_from_u64(seed),
            limits: PlanLimits {
                explain: false,
                ..PlanLimits::default()
            },
        };
        let nodes = 1 + lab.below(4);
        let nodes: Vec<Command> = (0..nodes).map(|n| lab.node(n)).collect();
        lab.commit(nodes);
        lab
    }

    fn below(&mut self, bound: u32) -> u32 {
        self.rng.next_u32() % bound
    }

    fn node(&mut self, number: u32) -> Command {
        let name = format!("n{number}");
        let model = MODELS[self.below(4) as usize / 3];
        let gpu = |index: u32| GpuInfo {
            uuid: format!("{name}/{index}"),
            model: model.to_owned(),
            mem_bytes: 1 << 30,
            nvlink_group: 0,
            numa: 0,
        };
        let gpus = 1 + self.below(4);
        let spec = NodeSpec {
            address: "127.0.0.1".to_owned(),
            millicpu: 1_000 * (1 + self.below(8)),
            mem_bytes: 1 << 30,
            gpus: (0..gpus).map(gpu).collect(),
            port_first: 20_000,
            port_count: 8,
            name: name.clone(),
            ..NodeSpec::default()
        };
        Command::RegisterNode {
            spec: Arc::new(spec),
            incarnation: 1,
        }
    }

    fn job(&mut self) -> Command {
        let workers = 1 + self.below(3);
        let resources = Resources {
            milligpu: [500, 1_000, 1_000, 2_000][self.below(4) as usize],
            millicpu: 1_000 * self.below(3),
            gpu_types: match self.below(4) {
                0 => vec![MODELS[self.below(2) as usize].to_owned()],
                _ => Vec::new(),
            },
            ..Resources::default()
        };
        let spec = JobSpec {
            name: "job".to_owned(),
            user: "ann".to_owned(),
            priority: self.below(4) as i32,
            expected_ms: 1_000 * u64::from(1 + self.below(1_000)),
            groups: vec![GroupSpec {
                name: "worker".to_owned(),
                command: vec!["train".to_owned()],
                min_workers: workers,
                max_workers: workers + self.below(2),
                gang: true,
                resources,
                node_labels: Default::default(),
                ..GroupSpec::default()
            }],
            ..JobSpec::default()
        };
        let number = u128::from(self.state.next_job) << 32 | u128::from(self.rng.next_u32());
        Command::SubmitJob {
            key: (u128::from(self.now_ms) << 80) | (7 << 76) | (2 << 62) | number,
            hash: 0,
            spec: Arc::new(spec),
        }
    }

    fn submit(&mut self, jobs: u32) {
        for _ in 0..jobs {
            let job = self.job();
            self.commit(vec![job]);
        }
    }

    /// Commits commands that must all be accepted.
    fn commit(&mut self, commands: Vec<Command>) {
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: self.now_ms,
            commands,
        };
        for result in apply(&mut self.state, 1, &entry).results {
            match result {
                CommandResult::Done | CommandResult::Submitted { .. } => {}
                CommandResult::Bundles(bundles) if bundles.iter().all(Result::is_ok) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    fn view(&self) -> View {
        View {
            round: 1,
            seed: 1,
            now_ms: self.now_ms,
            state: self.state.clone(),
            insights: self.insights.clone(),
            pools: Arc::default(),
            telemetry: Default::default(),
        }
    }

    /// Starts what fits, in the order of the queue; without `queue`, only who has a place kept.
    fn start(&mut self, queue: bool) {
        let proposal = Proposal {
            rest: if queue { Rest::InTurn } else { Rest::Nothing },
            backfill: Backfill::Greedy,
            ..Proposal::default()
        };
        let plan = plan(&self.view(), &proposal, &self.limits);
        self.carry_out(&plan);
    }

    fn carry_out(&mut self, plan: &Plan) {
        let bundles = plan.bundles.clone();
        self.commit(vec![Command::ApplyPlan { plan: 1, bundles }]);
    }

    /// Every task of a job ends.
    fn end(&mut self, job: JobId, code: i32) {
        let exit = TaskExit {
            code,
            at_ms: self.now_ms,
            reason: String::new(),
            node_fault: false,
            usage: None,
        };
        self.record(job, &TaskInventory::Ended(exit));
    }

    /// The same is told of every task of a job.
    fn record(&mut self, job: JobId, told: &TaskInventory) {
        let record = Arc::clone(self.state.job(job).expect("it is there"));
        let attempt = record.attempt.as_ref().expect("it is placed");
        let tasks = attempt.tasks.iter().map(|task| {
            let key = TaskKey {
                job,
                epoch: attempt.epoch,
                rank: task.placement.rank,
            };
            Command::RecordTasks {
                node: task.placement.node,
                tasks: vec![(key, told.clone())],
            }
        });
        let tasks = tasks.collect();
        self.commit(tasks);
    }

    /// All jobs were seen to run before, and how fast on which GPUs.
    fn observe(&mut self) {
        for job in self.state.jobs.keys().copied().collect::<Vec<_>>() {
            let mut speed = || f64::from(1 + self.below(8));
            let insight = Insight {
                speed: Some(Arc::new(Pace([speed(), speed()]))),
                saves: true,
                resizes: true,
                ..Insight::default()
            };
            self.insights.insert(job, Arc::new(insight));
        }
    }

    /// One round of a policy on a busy cluster, then everybody who was evicted is gone. How many evictions there were.
    fn round(&mut self, policy: &mut dyn Policy) -> usize {
        self.submit(6);
        self.start(true);
        self.now_ms += 1_000 * u64::from(1 + self.rng.next_u32() % 100);
        let running: Vec<JobId> = self.state.active.iter().copied().collect();
        for job in running {
            // Leaves holes.
            if self.below(4) == 0 {
                self.end(job, 0);
            } else {
                let since_ms = self.now_ms;
                self.record(job, &TaskInventory::Running { since_ms });
            }
        }
        self.submit(3);
        self.observe();
        let plan = decide(policy, &self.view(), &self.limits);
        self.carry_out(&plan);
        let evicting = || plan.bundles.iter().filter(|b| !b.evictions.is_empty());
        assert!(evicting().all(|bundle| !bundle.starts.is_empty()));
        let evicted: Vec<JobId> = evicting()
            .flat_map(|b| &b.evictions)
            .map(|e| e.job)
            .collect();
        for job in &evicted {
            self.end(*job, 143);
        }
        self.start(false);
        for start in evicting().flat_map(|bundle| &bundle.starts) {
            let job = self.state.job(start.job).expect("it is unfinished");
            let placed = job.attempt.as_ref().map(|attempt| attempt.tasks.len());
            assert_eq!(
                placed,
                Some(start.placements.len()),
                "for {} went {evicted:?}",
                job.id
            );
        }
        evicted.len()
    }
}

fn nobody_goes_in_vain(tenth: u64) {
    let mut evictions: BTreeMap<&str, usize> = BTreeMap::new();
    let enough = berth_testkit::seeds(2_000, CLUSTERS.into());
    for number in 0..CLUSTERS {
        if u64::from(number) >= enough && evictions.values().all(|count| *count > LEAST) {
            break;
        }
        let seed = tenth << 32 | u64::from(number);
        let name = POLICIES[number as usize % POLICIES.len()];
        let mut policy = by_name(name).expect("it is listed");
        *evictions.entry(name).or_default() += Lab::new(seed).round(policy.as_mut());
    }
    for (name, evictions) in evictions {
        assert!(
            evictions > LEAST,
            "only {evictions} evictions by {name}: the test tests little"
        );
    }
}

/// One test for each tenth, so that they run side by side.
macro_rules! tenths {
    ($($name:ident: $tenth:literal,)*) => {
        $(#[test]
        fn $name() {
            nobody_goes_in_vain($tenth);
        })*
    };
}

tenths! {
    clusters_0: 0, clusters_1: 1, clusters_2: 2, clusters_3: 3, clusters_4: 4,
    clusters_5: 5, clusters_6: 6, clusters_7: 7, clusters_8: 8, clusters_9: 9,
}
