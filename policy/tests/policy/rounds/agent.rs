//! Tests of what the placement agent can and cannot make the planner do, with hand-made weights.

use berth_placement::AgentNetwork;
use berth_planner::policy::FallbackReason;
use berth_policy::PolicyGuard;
use berth_scaling::network::{ScalerNetwork, TENSOR_PREFIX};
use berth_state::command::PolicyCommand;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{CanaryScope, NodeId, PolicyArtifact, PolicyChange, PolicyMode};

use super::order::{LearnedHarness, user_job};
use super::placement::{
    is_placed, job_of_hours, on_model, placement_of, probe, report_peak_memory, start, with_nodes,
};
use super::*;

/// Weights from before the agent, with a sizing, an order and a placement network.
const RELEASED: &[u8] = include_bytes!("../released.safetensors");
const RULE: &str = "learned:weights=no";
/// Node indexes in `mixed_cluster`.
const SLOW: u32 = 0;
const FAST: u32 = 1;

/// Returns a new cluster under the rule, with `gpus` GPUs of a slow model and as many H100s.
fn mixed_cluster(slow_model: &str, gpus: u16) -> LearnedHarness {
    let mut harness = with_nodes(&[(slow_model, 80, gpus), ("h100", 80, gpus)]);
    harness.cluster.state.initial_version = RELEASE_0_5;
    harness.policy = crate::policy(RULE);
    harness
}

/// Like `mixed_cluster`, with further H100s that are in use. On an idle cluster, the agent has only the rule's offer.
fn half_busy_cluster(slow_model: &str, gpus: u16) -> LearnedHarness {
    let mut harness = with_nodes(&[(slow_model, 80, gpus), ("h100", 80, 3 * gpus)]);
    harness.cluster.state.initial_version = RELEASE_0_5;
    harness.policy = crate::policy(RULE);
    for _ in 0..2 * gpus {
        start(&mut harness, on_model("h100", job_of_hours(72, "load")));
    }
    harness
}

/// The job ends soon enough for any other to wait for it.
fn occupy_fast_gpu(harness: &mut LearnedHarness) -> JobId {
    let spec = JobSpec {
        expected_ms: 1_800_000,
        ..user_job("ann", "holder")
    };
    start(harness, on_model("h100", spec))
}

fn prefers_slow_gpus() -> AgentNetwork {
    linear_agent(EAGER, &[("speed", -9.0)])
}

fn file_with(agent: AgentNetwork) -> Vec<u8> {
    let mut artifact = ModelArtifact::untrained();
    artifact.agent = Some(agent);
    artifact.to_bytes()
}

/// Runs the weights in `file` under the guard, which falls back to the rule.
fn roll_out(harness: &mut LearnedHarness, file: Vec<u8>, mode: PolicyMode) {
    let artifact = PolicyArtifact {
        version: "ours".into(),
        file,
        ..PolicyArtifact::default()
    };
    for change in [
        PolicyChange::Load(artifact),
        PolicyChange::Promote("ours".into()),
        PolicyChange::Mode(mode),
    ] {
        harness.cluster.commit(Command::ChangePolicy(PolicyCommand {
            change,
            reason: String::new(),
            user: "ann".into(),
        }));
    }
    assert_eq!(harness.cluster.state.rollout.stage.artifact, "ours");
    harness.policy = Box::new(PolicyGuard::without_deadline(crate::policy(RULE)));
}

#[test]
fn agent_starts_a_job_on_a_model_that_the_rule_avoids() {
    let mut harness = mixed_cluster("t4", 1);
    occupy_fast_gpu(&mut harness);
    let long = start(&mut harness, job_of_hours(48, "long"));
    assert!(!is_placed(&harness, long));
    harness.set_agent(linear_agent(-0.5, &[("rule_too_slow", 1.0)]));
    harness.advance_minutes(0);
    assert_eq!(placement_of(&harness, long).node, SLOW);
}

#[test]
fn agent_waits_for_a_faster_model_with_a_reservation_and_a_reason() {
    let mut harness = mixed_cluster("t4", 1);
    let holder = occupy_fast_gpu(&mut harness);
    let brief = harness.submit(timed_job(1, 60));
    assert_eq!(
        started_jobs(&harness.plan()),
        [brief.0],
        "the rule would not wait"
    );

    harness.set_agent(linear_agent(RELUCTANT, &[]));
    let plan = harness.plan();
    assert!(
        plan.bundles.is_empty() && plan.wake_ms.is_some(),
        "{plan:?}"
    );
    let reason = &plan.wait_reasons[&brief].text;
    assert!(reason.contains("waits for faster GPUs than t4"), "{reason}");
    let reservation = plan.reservation.expect("the job keeps its place");
    assert_eq!(reservation.job, brief);
    assert_eq!(reservation.waits_for, [holder]);
}

#[test]
fn agent_cannot_wait_for_a_faster_model_for_ever() {
    let mut harness = mixed_cluster("t4", 1);
    harness.set_agent(linear_agent(RELUCTANT, &[]));
    occupy_fast_gpu(&mut harness);
    let brief = start(&mut harness, timed_job(1, 60));
    assert!(!is_placed(&harness, brief));
    harness.advance_minutes(10 * 24 * 60);
    assert_eq!(placement_of(&harness, brief).node, SLOW);
}

#[test]
fn placement_reason_names_the_agent_only_where_it_departs_from_the_rule() {
    for (weight, node) in [(-1.0, SLOW), (1.0, FAST)] {
        let mut harness = half_busy_cluster("t4", 1);
        harness.set_agent(linear_agent(EAGER, &[("rule_choice", weight)]));
        let placed = probe(&mut harness, job_of_hours(1, "train"));
        assert_eq!(placed.node, node);
        let reason = placed.reason;
        assert_eq!(
            reason.contains("chosen by the placement agent"),
            node == SLOW,
            "{reason}"
        );
    }
}

#[test]
fn no_weights_risk_a_time_limit_on_a_slower_model() {
    for (time_limit_ms, node) in [(0, SLOW), (7_200_000, FAST)] {
        let mut harness = half_busy_cluster("t4", 1);
        harness.set_agent(prefers_slow_gpus());
        let spec = JobSpec {
            time_limit_ms,
            ..job_of_hours(1, "train")
        };
        assert_eq!(probe(&mut harness, spec).node, node);
    }
}

#[test]
fn no_weights_start_a_job_on_too_little_memory() {
    let mut harness = with_nodes(&[("a100", 24, 2), ("t4", 48, 1)]);
    harness.cluster.state.initial_version = RELEASE_0_5;
    start(&mut harness, on_model("a100", job_of_hours(72, "load")));
    harness.set_agent(linear_agent(EAGER, &[("speed", 9.0)]));
    let first = start(&mut harness, on_model("t4", user_job("ann", "train")));
    report_peak_memory(&mut harness, first, 30);
    harness.advance_minutes(60);
    harness.cluster.end(first);
    assert_eq!(probe(&mut harness, user_job("ann", "train")).node, 1);

    start(&mut harness, on_model("t4", job_of_hours(1, "holder")));
    let job = start(&mut harness, user_job("ann", "train"));
    assert!(!is_placed(&harness, job));
}

#[test]
fn canary_agent_places_only_its_own_jobs() {
    // An A100 is fast enough for the guard to accept it.
    let mut harness = half_busy_cluster("a100", 2);
    let mode = PolicyMode::Canary(CanaryScope::Queue("trial".into()));
    roll_out(&mut harness, file_with(prefers_slow_gpus()), mode);
    let jobs = ["trial", "default"].map(|queue| {
        harness.submit(JobSpec {
            queue: queue.into(),
            ..timed_job(1, 60)
        })
    });
    harness.advance_minutes(0);
    assert_eq!(
        jobs.map(|job| placement_of(&harness, job).node),
        [SLOW, FAST]
    );
}

#[test]
fn guard_overrules_and_demotes_a_harmful_agent() {
    for (agent, fallback) in [
        (prefers_slow_gpus(), FallbackReason::Regret),
        (linear_agent(f32::NAN, &[]), FallbackReason::NotFinite),
    ] {
        let mut harness = half_busy_cluster("t4", 1);
        roll_out(&mut harness, file_with(agent), PolicyMode::Live);
        harness.submit(job_of_hours(48, "long"));
        // The guard demotes a policy after five fallbacks.
        for round in 1..=5 {
            harness.cluster.now_ms += 120_000;
            let plan = harness.plan();
            assert_eq!(
                plan.bundles[0].starts[0].placements[0].node,
                NodeId(FAST + 1)
            );
            let verdict = plan.verdict.expect("a check is due");
            assert_eq!(verdict.fallback, Some(fallback));
            assert_eq!(verdict.demotion.is_some(), round == 5);
        }
    }
}

#[test]
fn released_weights_keep_their_hash_and_their_sizing_network() {
    let artifact = ModelArtifact::from_bytes(RELEASED).unwrap();
    assert!(artifact.weights_hash().starts_with("8b22aa42"));
    assert_eq!(
        artifact.retirement_notice().unwrap(),
        "the artifact's order and placement networks are no longer used, and the rule places jobs"
    );
    let mut policy =
        LearnedPolicy::from_artifact(&ModelArtifact::untrained(), FamilyPriors::default());
    policy.placement.agent = Some(Arc::new(prefers_slow_gpus()));
    policy.set_weights(&artifact);
    assert!(!policy.sizing_network().is_zero());
    assert!(policy.placement.agent.is_none());
}

#[test]
fn scaling_network_is_read_beside_retired_networks() {
    let scaler = ScalerNetwork::shipped();
    let mut artifact = ModelArtifact::from_bytes(RELEASED).unwrap();
    artifact
        .scalers
        .insert("ann/chat".into(), scaler.0.to_vec());
    let file = artifact.to_bytes();
    assert_eq!(ModelArtifact::from_bytes(&file), Ok(artifact));
    let name = format!("{TENSOR_PREFIX}ann/chat");
    assert_eq!(ScalerNetwork::from_safetensors(&file, &name), Some(scaler));
}

#[test]
fn guard_accepts_released_weights() {
    let mut harness = mixed_cluster("t4", 1);
    roll_out(&mut harness, RELEASED.to_vec(), PolicyMode::Live);
    let job = harness.submit(job_of_hours(1, "train"));
    let plan = harness.plan();
    assert_eq!(started_jobs(&plan), [job.0]);
    assert_eq!(plan.verdict.expect("a check is due").fallback, None);
}

#[test]
fn start_on_an_avoided_model_is_a_blunder_only_if_a_far_better_one_is_free() {
    for (gpus, fallback, node) in [(1, None, SLOW), (2, Some(FallbackReason::Regret), FAST)] {
        let mut harness = mixed_cluster("t4", gpus);
        occupy_fast_gpu(&mut harness);
        let agent = linear_agent(EAGER, &[("rule_too_slow", 1.0)]);
        roll_out(&mut harness, file_with(agent), PolicyMode::Live);
        let long = harness.submit(job_of_hours(48, "long"));
        let plan = harness.plan();
        assert_eq!(
            plan.bundles[0].starts[0].placements[0].node,
            NodeId(node + 1)
        );
        let verdict = plan.verdict.expect("a check is due");
        assert_eq!(verdict.fallback, fallback);
        assert_eq!(
            verdict.explanations[&long].features[0].name,
            "rule_too_slow"
        );
    }
}

#[test]
fn guard_lets_a_short_job_try_a_slow_model_or_wait_for_a_fast_one() {
    for (gpus, agent, starts) in [
        (2, prefers_slow_gpus(), 1),
        (1, linear_agent(RELUCTANT, &[]), 0),
    ] {
        let mut harness = mixed_cluster("t4", gpus);
        occupy_fast_gpu(&mut harness);
        roll_out(&mut harness, file_with(agent), PolicyMode::Live);
        harness.submit(timed_job(1, 60));
        let plan = harness.plan();
        assert_eq!(plan.stats.starts, starts);
        assert_eq!(plan.verdict.expect("a check is due").regret, 0.0);
    }
}

#[test]
fn yielding_job_lets_another_go_first_and_is_no_blunder() {
    // The brief job is first in the order. Nobody yields, only the brief job does, or both do.
    for (bias, first) in [(EAGER, 0), (0.0, 1), (RELUCTANT, 0)] {
        let mut harness = LearnedHarness::new(&[2]);
        start(&mut harness, job_of_hours(1, "holder"));
        let agent = linear_agent(bias, &[("typical_runtime", 1.0)]);
        roll_out(&mut harness, file_with(agent), PolicyMode::Live);
        let jobs = [timed_job(1, 60), job_of_hours(48, "long")].map(|spec| harness.submit(spec));
        let plan = harness.plan();
        assert_eq!(started_jobs(&plan), [jobs[first].0], "bias {bias}");
        assert_eq!(plan.verdict.expect("a check is due").fallback, None);
    }
}

#[test]
fn agent_that_always_waits_fills_one_model_by_fair_share() {
    let [eager, reluctant] = [EAGER, RELUCTANT].map(|bias| {
        let mut harness = LearnedHarness::new(&[4]);
        harness.set_agent(linear_agent(bias, &[]));
        for user in ["ann", "bob"] {
            for _ in 0..4 {
                harness.submit(JobSpec {
                    user: user.into(),
                    ..job_of_hours(48, "long")
                });
            }
        }
        harness.advance_minutes(0)
    });
    assert_eq!(reluctant.len(), 4);
    assert_eq!(reluctant, eager);
}

#[test]
fn job_that_has_yielded_is_not_forced_onto_a_slow_model() {
    let mut harness = mixed_cluster("t4", 2);
    occupy_fast_gpu(&mut harness);
    harness.set_agent(linear_agent(RELUCTANT, &[]));
    for _ in 0..4 {
        harness.submit(job_of_hours(48, "long"));
    }
    let plan = harness.plan();
    assert_eq!(plan.stats.starts, 1);
    assert_eq!(
        plan.bundles[0].starts[0].placements[0].node,
        NodeId(FAST + 1)
    );
}

#[test]
fn no_weights_pick_slow_gpus_on_an_idle_cluster() {
    let contrary = [prefers_slow_gpus(), linear_agent(RELUCTANT, &[])];
    for agent in (0..4).map(random_agent).chain(contrary) {
        let mut harness = mixed_cluster("t4", 1);
        harness.set_agent(agent);
        assert_eq!(probe(&mut harness, job_of_hours(1, "train")).node, FAST);
    }
}

#[test]
fn only_canary_jobs_avoid_the_models_that_the_learned_policy_finds_slow() {
    for queue in ["trial", "default"] {
        let mut harness = mixed_cluster("t4", 1);
        occupy_fast_gpu(&mut harness);
        let mode = PolicyMode::Canary(CanaryScope::Queue("trial".into()));
        roll_out(&mut harness, ModelArtifact::untrained().to_bytes(), mode);
        harness.policy = Box::new(PolicyGuard::without_deadline(crate::policy("fifo")));
        let long = harness.submit(JobSpec {
            queue: queue.into(),
            ..job_of_hours(48, "long")
        });
        let plan = harness.plan();
        if queue == "trial" {
            let reason = &plan.wait_reasons[&long].text;
            assert!(reason.contains("waits for faster GPUs than t4"), "{reason}");
        } else {
            assert_eq!(started_jobs(&plan), [long.0]);
        }
    }
}

#[test]
fn declined_preemption_is_explained_and_does_not_block_other_jobs() {
    let mut harness = LearnedHarness::new(&[1]);
    let long = start(&mut harness, job_of_hours(1_000, "long"));
    harness.set_agent(linear_agent(0.0, &[("typical_runtime", 1.0)]));
    harness.cluster.checkpoint(long);
    let brief = harness.submit(JobSpec {
        expected_ms: 60_000,
        ..user_job("ann", "brief")
    });
    let medium = harness.submit(job_of_hours(4, "medium"));
    harness.cluster.now_ms += 600_000;
    let plan = harness.plan();
    assert_eq!(started_jobs(&plan), [medium.0]);
    let estimates = plan.start_estimates.expect("estimates are due");
    let text = &estimates[&brief].text;
    assert!(text.contains("it could preempt"), "{text}");
}
