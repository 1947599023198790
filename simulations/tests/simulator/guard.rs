//! Tests the learned policy with adversarial weights: it must break no invariant, and its guard must keep it as good as
//! the heuristic `flow`.

use std::sync::Arc;
use std::thread;

use berth_planner::goodput::GradientNoise;
use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::learned::feature_stats::{FeatureAccumulator, FeatureStats};
use berth_policy::learned::{LearnedPolicy, ModelArtifact, ScoringNetwork, features};
use berth_policy::{FamilyPriors, PolicyGuard};
use berth_types::{GpuInfo, JobSpec, NodeSpec, PolicyArtifact, PolicyChange, PolicyMode};
use berth_world::workload_sim::adaptive::{
    AdaptiveModel, BatchTuning, MeasuredStepTime, SpeedKnowledge, StepTimeCurve, ThroughputProfile,
    TrainingApplication,
};
use berth_world::workload_sim::{
    JobTruth, RoundSchedule, SimCluster, SimOutcome, SimSettings, TraceJob, WorkloadTrace,
    ignore_progress, run,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use crate::support::gpu_workers;

const ROUND_MS: u64 = 60_000;
const JOBS: u64 = 120;
const MEAN_ARRIVAL_GAP_MS: f64 = 200_000.0;

struct GpuPool {
    model: &'static str,
    /// Seconds to compute one sample.
    sample_s: f64,
    nodes: usize,
    gpus_per_node: u16,
}

const POOLS: [GpuPool; 2] = [
    GpuPool {
        model: "a100",
        sample_s: 0.002,
        nodes: 2,
        gpus_per_node: 8,
    },
    GpuPool {
        model: "t4",
        sample_s: 0.006,
        nodes: 3,
        gpus_per_node: 4,
    },
];
/// Application sizes, in hours of training on one A100.
const SIZES: [f64; 4] = [0.3, 1.0, 3.0, 8.0];

/// Builds an application that trains for `size` hours on one A100, with diminishing returns from more GPUs.
fn application(size: f64) -> Arc<TrainingApplication> {
    let profile = |pool: &GpuPool| {
        let curve = |nodes: u32, gpus: u32| {
            let synchronise_s = match (nodes, gpus) {
                (1, 1) => 0.0,
                (1, _) => 0.02,
                _ => 0.08,
            };
            let time = |samples: u32| MeasuredStepTime {
                step_s: 0.01 + pool.sample_s * f64::from(samples) + synchronise_s,
                synchronise_s,
            };
            let points = [8, 64, 256].map(|samples| (samples, time(samples)));
            Arc::new(StepTimeCurve::new(points.to_vec()))
        };
        let spans = (1..=4).flat_map(|nodes| (nodes..=32).map(move |gpus| (nodes, gpus)));
        Arc::new(ThroughputProfile {
            gpu_model: pool.model.into(),
            gpus_per_node: pool.gpus_per_node.into(),
            max_nodes: 4,
            min_local_batch: 8,
            max_local_batch: 256,
            placements: [(vec![1], curve(1, 1))].into(),
            by_size: spans
                .map(|(nodes, gpus)| ((nodes, gpus), curve(nodes, gpus)))
                .collect(),
            ..ThroughputProfile::default()
        })
    };
    let noise = GradientNoise {
        squared_norm: 1.0,
        variance: 4.0,
    };
    // An update of 64 samples takes 0.138 s on an A100.
    let updates = size * 3600.0 / 0.138;
    Arc::new(TrainingApplication {
        name: format!("app-{size}"),
        epoch_ends: (1..=10)
            .map(|tenth| updates * f64::from(tenth) / 10.0)
            .collect(),
        noise: vec![(64, vec![noise; 10]), (2048, vec![noise; 10])],
        restart_ms: 30_000,
        estimated_restart_ms: 30_000,
        slowdown: 1.0,
        profiles: POOLS.iter().map(profile).collect(),
        ..TrainingApplication::default()
    })
}

fn job(number: u64, submit_ms: u64, application: &Arc<TrainingApplication>) -> TraceJob {
    TraceJob {
        key: format!("{}-{number}", application.name),
        submit_ms,
        spec: Arc::new(JobSpec {
            name: format!("{}-{number}", application.name),
            user: "ann".into(),
            groups: vec![gpu_workers(1, 16)].into(),
            labels: [("family".to_owned(), application.name.clone())].into(),
            ..JobSpec::default()
        }),
        truth: JobTruth::Model(Arc::new(AdaptiveModel {
            application: Arc::clone(application),
            tuning: BatchTuning::PerModel,
            knowledge: SpeedKnowledge::Learned,
            requested_batch: 2048,
            max_workers: 16,
            free_moves: true,
        })),
    }
}

/// Samples uniformly from 0 to 1.
fn uniform(rng: &mut ChaCha8Rng) -> f64 {
    f64::from(rng.next_u32()) / f64::from(u32::MAX)
}

fn setting(job_count: u64) -> SimSettings {
    let mut rng = ChaCha8Rng::seed_from_u64(7);
    let applications = SIZES.map(application);
    let mut at_ms = 0.0;
    let mut jobs = Vec::new();
    for number in 0..job_count {
        // Poisson arrivals, with sizes skewed towards the small applications. `uniform` may return 1, so 0.999 keeps
        // the logarithm finite and 3.999 keeps the index in range.
        at_ms -= (1.0 - 0.999 * uniform(&mut rng)).ln() * MEAN_ARRIVAL_GAP_MS;
        let size = (uniform(&mut rng).powi(2) * 3.999) as usize;
        jobs.push(job(number, at_ms as u64, &applications[size]));
    }

    let nodes = POOLS.iter().flat_map(|pool| {
        let model = pool.model;
        (0..pool.nodes).map(move |node| {
            let gpu = |gpu: u16| GpuInfo {
                uuid: format!("{model}-{node}-{gpu}"),
                model: model.into(),
                mem_bytes: 1 << 34,
                nvlink_group: 0,
                numa: 0,
            };
            NodeSpec {
                name: format!("{model}-{node}"),
                millicpu: 64_000,
                mem_bytes: 1 << 38,
                gpus: (0..pool.gpus_per_node).map(gpu).collect(),
                ..NodeSpec::default()
            }
        })
    });
    let cluster = SimCluster {
        name: "two kinds".into(),
        nodes: nodes.collect(),
        ..SimCluster::default()
    };
    let trace = WorkloadTrace {
        name: "made up".into(),
        jobs,
    };
    let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    setting.rounds = RoundSchedule::Every { ms: ROUND_MS };
    setting.checks = true;
    setting
}

fn flow() -> Flow {
    Flow::new(FlowConfig::default(), FamilyPriors::default())
}

/// Runs the heuristic, and records the features that the network would receive.
struct FeatureRecorder {
    flow: Flow,
    samples: FeatureAccumulator,
}

impl Policy for FeatureRecorder {
    fn name(&self) -> &str {
        "flow"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        self.flow.propose_with(view, |fleet, prospects| {
            let (rows, ..) = features::rows(fleet, view.now_ms, prospects);
            self.samples.add(&rows);
        })
    }
}

fn mean_jct_s(outcome: &SimOutcome) -> f64 {
    assert_eq!(outcome.unfinished, 0);
    let jobs = outcome.jobs.iter();
    let times = jobs.map(|job| job.end_ms.expect("every job has ended") - job.submit_ms);
    times.sum::<u64>() as f64 / 1_000.0 / outcome.jobs.len() as f64
}

/// Rolls `network` out as the live model, and runs it under the guard.
fn run_live(setting: &SimSettings, network: ScoringNetwork, stats: &FeatureStats) -> SimOutcome {
    let mut artifact = ModelArtifact::untrained();
    artifact.sizing = network;
    artifact.card.feature_stats = Some(stats.clone());
    let version = String::from("adverse");
    let load = PolicyArtifact {
        version: version.clone(),
        file: artifact.to_bytes(),
        ..PolicyArtifact::default()
    };
    let setting = SimSettings {
        rollout: vec![
            PolicyChange::Load(load),
            PolicyChange::Promote(version),
            PolicyChange::Mode(PolicyMode::Live),
        ],
        ..setting.clone()
    };
    let mut guard = PolicyGuard::without_deadline(Box::new(flow()));
    run(&setting, &mut guard, &mut ignore_progress).expect("no invariant is broken")
}

/// Returns named networks whose weights work against the heuristic.
fn adversarial_networks() -> Vec<(&'static str, ScoringNetwork)> {
    let zeros = || ModelArtifact::untrained().sizing;
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let mut random = zeros();
    for (_, weights) in random.tensors_mut() {
        // Larger weights would saturate every score, and so have no effect.
        weights.fill_with(|| (0.5 * uniform(&mut rng) - 0.25) as f32);
    }
    let mut inverted = zeros();
    let index = |name: &str| features::NAMES.iter().position(|feature| *feature == name);
    // Prefer slow configurations, long jobs and needless changes.
    for (name, weight) in [("speed", -2.0), ("left", 1.0), ("keeps", -2.0)] {
        inverted.linear[index(name).expect("the feature exists")] = weight;
    }
    let mut constant = zeros();
    // This feature is equal for all configurations of a round.
    constant.linear[index("crowd").expect("the feature exists")] = 0.5;
    let mut nan = zeros();
    nan.linear.fill(f32::NAN);
    vec![
        ("random", random),
        ("inverted", inverted),
        ("constant", constant),
        ("NaN", nan),
    ]
}

/// Runs without the guard. Set `DECISIONS` for a longer run.
#[test]
fn adversarial_weights_violate_no_invariant() {
    let min_decisions =
        std::env::var("DECISIONS").map_or(1_000, |text| text.parse().expect("a number"));
    let setting = setting(berth_testkit::seed_count(JOBS / 2, JOBS));
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    let mut decisions = 0;
    let mut starts = 0;
    while decisions < min_decisions {
        let mut networks = adversarial_networks();
        for (_, network) in &mut networks {
            // Perturb the weights differently each time, up to values that saturate every score.
            let amplitude = 4.0 * uniform(&mut rng);
            for (_, weights) in network.tensors_mut() {
                for weight in weights {
                    *weight += (amplitude * (uniform(&mut rng) - 0.5)) as f32;
                }
            }
        }
        let decide = |network| {
            let mut learned =
                LearnedPolicy::new(FlowConfig::default(), network, FamilyPriors::default());
            run(&setting, &mut learned, &mut ignore_progress).expect("no invariant is broken")
        };
        let outcomes: Vec<SimOutcome> = thread::scope(|scope| {
            let runs: Vec<_> = networks
                .into_iter()
                .map(|(_, network)| scope.spawn(|| decide(network)))
                .collect();
            runs.into_iter().map(|run| run.join().unwrap()).collect()
        });
        for outcome in outcomes {
            assert_eq!(outcome.unfinished, 0);
            decisions += outcome.decisions;
            starts += outcome.starts;
        }
    }
    println!("{decisions} decisions, {starts} starts, no invariant broken, every job ended");
}

mod full_size {
    use super::*;

    #[test]
    fn guard_keeps_mean_jct_near_heuristic_for_any_weights() {
        let setting = setting(JOBS);
        let mut recorder = FeatureRecorder {
            flow: flow(),
            samples: FeatureAccumulator::default(),
        };
        let baseline = run(&setting, &mut recorder, &mut ignore_progress).unwrap();
        let stats = recorder.samples.stats();
        let expected_s = mean_jct_s(&baseline);
        let mut worst = 0.0;
        for (name, network) in adversarial_networks() {
            let outcome = run_live(&setting, network, &stats);
            let ratio = mean_jct_s(&outcome) / expected_s;
            let counters = &outcome.learned;
            let demotion = &outcome.demotion;
            println!("{name}: {ratio:.4} of the heuristic's mean JCT; {counters:?}; {demotion:?}");
            worst = f64::max(worst, ratio);
            // These two are certain to be harmful, so the guard must take them out of service.
            if ["inverted", "NaN"].contains(&name) {
                assert!(demotion.is_some(), "{name} was not demoted: {counters:?}");
            }
        }
        assert!(worst < 1.02, "{worst}");
    }
}
