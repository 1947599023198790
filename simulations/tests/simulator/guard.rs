//! The learned policy with weights that are against it: the guard keeps jobs as well off as without it.

use std::sync::Arc;
use std::thread;

use berth_planner::goodput::GradientNoise;
use berth_planner::policy::{Policy, Proposal, View};
use berth_policy::flow::{Flow, FlowConfig};
use berth_policy::learned::feature_stats::{Gathered, Usual};
use berth_policy::learned::{Artifact, Learned, Network, features};
use berth_policy::{Guard, Priors};
use berth_types::{
    GpuInfo, GroupSpec, JobSpec, MILLI, NodeSpec, PolicyArtifact, PolicyChange, PolicyMode,
    Resources,
};
use berth_world::workload_sim::adaptive::{
    Adaptive, Application, Curve, Knowledge, Profile, StepTime, Tuning,
};
use berth_world::workload_sim::{
    Cluster, Outcome, Rounds, Setting, Trace, TraceJob, Truth, run, unwatched,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

const ROUND_MS: u64 = 60_000;
const JOBS: u64 = 120;
/// GPU models, the time of a sample on them, nodes, and GPUs of each.
const KINDS: [(&str, f64, usize, u16); 2] = [("a100", 0.002, 2, 8), ("t4", 0.006, 3, 4)];
/// Weights of the largest version of an application.
const SIZES: [f64; 4] = [0.3, 1.0, 3.0, 8.0];

/// Trains for `size` hours on one A100, and gains less and less from more.
fn application(size: f64) -> Arc<Application> {
    let profile = |&(model, sample_s, _, gpus_per_node): &(&str, f64, usize, u16)| {
        let curve = |nodes: u32, gpus: u32| {
            let synchronise_s = match (nodes, gpus) {
                (1, 1) => 0.0,
                (1, _) => 0.02,
                _ => 0.08,
            };
            let time = |samples: u32| StepTime {
                step_s: 0.01 + sample_s * f64::from(samples) + synchronise_s,
                synchronise_s,
            };
            let points = [8, 64, 256].map(|samples| (samples, time(samples)));
            Arc::new(Curve::new(points.to_vec()))
        };
        let spans = (1..=4).flat_map(|nodes| (nodes..=32).map(move |gpus| (nodes, gpus)));
        Arc::new(Profile {
            gpu_model: model.into(),
            gpus_per_node: gpus_per_node.into(),
            nodes_most: 4,
            local_least: 8,
            local_most: 256,
            placements: [(vec![1], curve(1, 1))].into(),
            spans: spans.map(|span| (span, curve(span.0, span.1))).collect(),
            ..Profile::default()
        })
    };
    let noise = GradientNoise {
        squared_norm: 1.0,
        variance: 4.0,
    };
    // An update of 64 samples takes 0.138 s on an A100.
    let updates = size * 3600.0 / 0.138;
    Arc::new(Application {
        name: format!("app-{size}"),
        epochs: (1..=10)
            .map(|tenth| updates * f64::from(tenth) / 10.0)
            .collect(),
        noise: vec![(64, vec![noise; 10]), (2048, vec![noise; 10])],
        restart_ms: 30_000,
        believed_restart_ms: 30_000,
        slowdown: 1.0,
        profiles: KINDS.iter().map(profile).collect(),
        ..Application::default()
    })
}

fn job(number: u64, submit_ms: u64, application: &Arc<Application>) -> TraceJob {
    let group = GroupSpec {
        name: "worker".into(),
        command: vec!["train".into()],
        min_workers: 1,
        max_workers: 16,
        gang: true,
        resources: Resources {
            milligpu: MILLI,
            ..Resources::default()
        },
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    TraceJob {
        key: format!("{}-{number}", application.name),
        submit_ms,
        spec: Arc::new(JobSpec {
            name: format!("{}-{number}", application.name),
            user: "ann".into(),
            groups: vec![group],
            labels: [("family".to_owned(), application.name.clone())].into(),
            ..JobSpec::default()
        }),
        truth: Truth::Model(Arc::new(Adaptive {
            application: Arc::clone(application),
            tuning: Tuning::PerModel,
            knowledge: Knowledge::Learned,
            asked_batch: 2048,
            most_workers: 16,
            free_moves: true,
        })),
    }
}

/// A share from 0 to 1.
fn share(random: &mut ChaCha8Rng) -> f64 {
    f64::from(random.next_u32()) / f64::from(u32::MAX)
}

fn setting(count: u64) -> Setting {
    let mut random = ChaCha8Rng::seed_from_u64(7);
    let applications = SIZES.map(application);
    let mut at_ms = 0.0;
    let mut jobs = Vec::new();
    for number in 0..count {
        at_ms -= (1.0 - 0.999 * share(&mut random)).ln() * 200_000.0;
        let size = (share(&mut random).powi(2) * 3.999) as usize;
        jobs.push(job(number, at_ms as u64, &applications[size]));
    }
    let nodes = KINDS.iter().flat_map(|&(model, _, nodes, gpus)| {
        (0..nodes).map(move |node| {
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
                gpus: (0..gpus).map(gpu).collect(),
                ..NodeSpec::default()
            }
        })
    });
    let cluster = Cluster {
        name: "two kinds".into(),
        nodes: nodes.collect(),
        ..Cluster::default()
    };
    let trace = Trace {
        name: "made up".into(),
        jobs,
    };
    let mut setting = Setting::new(Arc::new(cluster), Arc::new(trace));
    setting.rounds = Rounds::Every { ms: ROUND_MS };
    setting.checks = true;
    setting
}

fn flow() -> Flow {
    Flow::new(FlowConfig::default(), Priors::default())
}

/// Takes down what the network would see.
struct Watcher(Flow, Gathered);

impl Policy for Watcher {
    fn name(&self) -> &str {
        "flow"
    }

    fn propose(&mut self, view: &View, _rng: &mut ChaCha8Rng) -> Proposal {
        let Self(flow, gathered) = self;
        flow.round(view, |fleet, prospects| {
            gathered.add(&features::rows(fleet, view.now_ms, prospects).0);
        })
    }
}

fn mean_jct_s(outcome: &Outcome) -> f64 {
    assert_eq!(outcome.unfinished, 0);
    let jobs = outcome.jobs.iter();
    let times = jobs.map(|job| job.end_ms.expect("all ended") - job.submit_ms);
    times.sum::<u64>() as f64 / 1_000.0 / outcome.jobs.len() as f64
}

fn live(setting: &Setting, network: Network, usual: &Usual) -> Outcome {
    let mut artifact = Artifact::untrained();
    artifact.network = network;
    artifact.card.usual = Some(usual.clone());
    let version = String::from("adverse");
    let load = PolicyArtifact {
        version: version.clone(),
        file: artifact.write(),
        ..PolicyArtifact::default()
    };
    let setting = Setting {
        rollout: vec![
            PolicyChange::Load(load),
            PolicyChange::Promote(version),
            PolicyChange::Mode(PolicyMode::Live),
        ],
        ..setting.clone()
    };
    let mut guard = Guard::timeless(Box::new(flow()));
    run(&setting, &mut guard, &mut unwatched).expect("no invariant is broken")
}

/// Weights against the heuristic, by name.
fn adverse() -> Vec<(&'static str, Network)> {
    let zeros = || Artifact::untrained().network;
    let mut random = ChaCha8Rng::seed_from_u64(3);
    let mut drawn = zeros();
    for (_, weights) in drawn.tensors_mut() {
        // Larger ones would all end at the bound of a score, which changes nothing.
        weights.fill_with(|| (0.5 * share(&mut random) - 0.25) as f32);
    }
    let mut inverted = zeros();
    let index = |name: &str| features::NAMES.iter().position(|known| *known == name);
    // Slow configurations, long jobs and changes for nothing.
    for (name, weight) in [("speed", -2.0), ("left", 1.0), ("keeps", -2.0)] {
        inverted.linear[index(name).expect("there is such a feature")] = weight;
    }
    let mut constant = zeros();
    // All configurations of a round have the same.
    constant.linear[index("crowd").expect("there is such a feature")] = 0.5;
    let mut broken = zeros();
    broken.linear.fill(f32::NAN);
    vec![
        ("random", drawn),
        ("inverted", inverted),
        ("constant", constant),
        ("no numbers", broken),
    ]
}

/// Nobody stands between the network and the planner here. `DECISIONS` makes it longer.
#[test]
fn decisions_by_weights_against_it_break_nothing() {
    let wanted = std::env::var("DECISIONS").map_or(1_000, |text| text.parse().expect("a number"));
    let setting = setting(berth_testkit::seeds(JOBS / 2, JOBS));
    let mut random = ChaCha8Rng::seed_from_u64(11);
    let (mut decisions, mut jobs) = (0, 0);
    while decisions < wanted {
        let networks = adverse().into_iter().map(|(_, mut network)| {
            // Each time other ones, up to such that always end at the bound of a score.
            let most = 4.0 * share(&mut random);
            for (_, weights) in network.tensors_mut() {
                for weight in weights {
                    *weight += (most * (share(&mut random) - 0.5)) as f32;
                }
            }
            network
        });
        let networks: Vec<Network> = networks.collect();
        let decide = |network| {
            let mut learned = Learned::new(FlowConfig::default(), network, Priors::default());
            run(&setting, &mut learned, &mut unwatched).expect("no invariant is broken")
        };
        let outcomes: Vec<Outcome> = thread::scope(|scope| {
            let runs = networks
                .into_iter()
                .map(|network| scope.spawn(|| decide(network)));
            let runs: Vec<_> = runs.collect();
            let ends = runs.into_iter().map(|run| run.join().expect("it ends"));
            ends.collect()
        });
        for outcome in outcomes {
            assert_eq!(outcome.unfinished, 0);
            decisions += outcome.decisions;
            jobs += outcome.starts;
        }
    }
    println!("{decisions} decisions, {jobs} starts, no invariant broken, every job ended");
}

mod full_size {
    use super::*;

    #[test]
    fn whatever_the_weights_jobs_are_as_well_off_as_under_the_heuristic() {
        let setting = setting(JOBS);
        let mut watcher = Watcher(flow(), Gathered::default());
        let plain = run(&setting, &mut watcher, &mut unwatched).expect("it runs");
        let (usual, expected_s) = (watcher.1.usual(), mean_jct_s(&plain));
        let mut worst = 0.0;
        for (name, network) in adverse() {
            let outcome = live(&setting, network, &usual);
            let ratio = mean_jct_s(&outcome) / expected_s;
            let (tally, demotion) = (&outcome.learned, &outcome.demotion);
            println!("{name}: {ratio:.4} of the heuristic's mean JCT; {tally:?}; {demotion:?}");
            worst = f64::max(worst, ratio);
            if ["inverted", "no numbers"].contains(&name) {
                assert!(demotion.is_some(), "{name} keeps its say: {tally:?}");
            }
        }
        assert!(worst < 1.02, "{worst}");
    }
}
