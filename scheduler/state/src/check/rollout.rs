//! Checks that every rollout stage, including rollback targets, refers to a loaded artifact, and that policy data is
//! bounded.

use berth_types::MAX_ARTIFACT_BYTES;

use super::ViolationReport;
use crate::apply::{MAX_ARTIFACTS, MAX_STAGES};
use crate::{MAX_ENDED_USAGE, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let rollout = &*state.rollout;
    let trial = rollout.trial.iter().map(|trial| &trial.stage);
    for stage in rollout
        .previous_stages
        .iter()
        .chain([&rollout.stage])
        .chain(trial)
    {
        let artifact = &stage.artifact;
        report.expect(rollout.has_artifact(artifact), "POLICY_ARTIFACT", || {
            format!("there is no artifact {artifact} of the learned policy")
        });
        report.expect(stage.mode.validate().is_empty(), "POLICY_MODE", || {
            format!("the learned policy's mode {:?} does not hold", stage.mode)
        });
    }

    let is_within_limits =
        state.learned_state.is_valid() && state.ended_usage.len() <= MAX_ENDED_USAGE;
    report.expect(is_within_limits, "POLICY_NOTES", || {
        "what is kept for policies is too much, or miscounted".to_owned()
    });
    let sizes = rollout.artifacts.iter().map(|artifact| artifact.file.len());
    let is_bounded = rollout.artifacts.len() <= MAX_ARTIFACTS
        && rollout.previous_stages.len() <= MAX_STAGES
        && sizes.max().unwrap_or(0) <= MAX_ARTIFACT_BYTES;
    report.expect(is_bounded, "POLICY_BOUNDS", || {
        let artifacts = rollout.artifacts.len();
        let before = rollout.previous_stages.len();
        format!("{artifacts} artifacts and {before} stages of the learned policy")
    });
}
