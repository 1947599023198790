//! Round trips of queue and policy messages.

use berth_proto::v1;
use berth_types::{
    DegradedHardware, FamilySpeed, GpuSharing, PlacementReport, PolicyTrial, QueueLimits,
    RuntimePredictionError, WeekReplay,
};

use super::*;

#[test]
fn queue_round_trips() {
    for limit_milligpu in [0, 64_000, NO_LIMIT] {
        assert_round_trip::<v1::Queue, _>(&QueueView {
            name: "night".into(),
            quota: QueueQuota {
                quota_milligpu: 500,
                weight: 3,
                limit_milligpu,
            },
            used_milligpu: 4_000,
            pending: 7,
            served_per_mille: 1_250,
            limits: QueueLimits {
                idle_limit_ms: 5,
                share_gpus: GpuSharing::All,
                ..QueueLimits::default()
            },
            averages: [("ada".to_owned(), 1_500)].into(),
        });
    }
}

#[test]
fn queue_change_round_trips() {
    for limit_milligpu in [None, Some(0), Some(NO_LIMIT)] {
        let change = QueueChange {
            quota_milligpu: Some(0),
            weight: None,
            limit_milligpu,
            time_limit_ms: None,
            max_priority: None,
            users: None,
            idle_limit_ms: limit_milligpu,
            share_gpus: limit_milligpu.map(|_| GpuSharing::Off),
            ..super::batch::partition()
        };
        let name = "night".to_owned();
        let wire = v1::SetQueueRequest::new(&name, &change);
        let request = Request::SetQueue { name, change };
        assert_eq!(Request::try_from(wire), Ok(request));
    }
}

#[test]
fn policy_rollout_round_trips() {
    let modes = [
        PolicyMode::Off,
        PolicyMode::Shadow,
        PolicyMode::Canary(CanaryScope::Queue("night".into())),
        PolicyMode::Canary(CanaryScope::Percent(7)),
        PolicyMode::Live,
    ];
    for mode in modes {
        let stage = PolicyStage {
            mode: mode.clone(),
            artifact: "a".into(),
        };
        assert_round_trip::<v1::PolicyRollout, _>(&PolicyView {
            configured: "fifo".into(),
            stage: stage.clone(),
            since_ms: 5,
            user: "ada".into(),
            reason: "why".into(),
            before: Some(stage.clone()),
            artifacts: vec![PolicyArtifact {
                version: "a".into(),
                sha256: "ab".into(),
                schema: 1,
                recipe: "r".into(),
                results: "| t |".into(),
                file: Vec::new(),
            }],
            tally: PolicyStats {
                decisions: 9,
                fallbacks: BTreeMap::from([("deadline".into(), 2)]),
                jobs: 8,
                differing: 3,
                regret: 0.25,
            },
            trial: Some(PolicyTrial { stage, since_ms: 4 }),
            learned: [("pairs".into(), 3)].into(),
            replay: Some(WeekReplay {
                at_ms: 1,
                jobs: 2,
                recorded_ms: 3,
                replayed_ms: 4,
                fifo_ms: 5,
            }),
            placement: placement_report(),
        });

        let change = PolicyChange::Mode(mode);
        let wire = v1::ChangePolicyRequest::new(&change, "why", "ada");
        let request = Request::ChangePolicy {
            change,
            reason: "why".into(),
            user: "ada".into(),
        };
        assert_eq!(Request::try_from(wire), Ok(request));
    }
}

#[test]
fn policy_explanation_round_trips() {
    let explanation = PolicyExplanation {
        job: JobId(7),
        at_ms: 5,
        artifact: "a".into(),
        learned: "waits".into(),
        configured: "starts with 4 workers".into(),
        counted: true,
        configuration: "4 x a100".into(),
        score: -0.5,
        features: vec![PolicyFeature {
            name: "speed".into(),
            value: 1.0,
            moved: -0.5,
        }],
    };
    let wire = v1::PolicyExplanation::from(&explanation);
    assert_eq!(PolicyExplanation::from(wire), explanation);
}

fn placement_report() -> PlacementReport {
    PlacementReport {
        speeds: vec![FamilySpeed {
            family: "ada/train".into(),
            user: "ada".into(),
            gpu_model: "t4".into(),
            speed: 0.25,
            log_sd: 0.1,
            runs: 3,
        }],
        degraded: vec![DegradedHardware {
            node: "n1".into(),
            gpu: Some(0),
            speed: 0.6,
            faults_per_month: 0.5,
            evidence: "hot".into(),
        }],
        runtime_errors: vec![RuntimePredictionError {
            day_ms: 86_400_000,
            jobs: 7,
            factor: 1.5,
        }],
    }
}
