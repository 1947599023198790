//! Conversions for the rollout of the learned policy.

use berth_api::{Request, Response};
use berth_types::{
    ApiError, CanaryScope, DegradedHardware, FamilySpeed, JobId, PlacementReport, PolicyArtifact,
    PolicyChange, PolicyExplanation, PolicyFeature, PolicyMode, PolicyStage, PolicyStats,
    PolicyTrial, PolicyView, RuntimePredictionError, WeekReplay,
};
use bytes::Bytes;

use super::response::into_error;
use super::{DecodeError, decode_list, decode_u16, encode_list, optional, required};
use crate::v1;
use v1::change_policy_request::Change;
use v1::policy_mode::canary::Jobs;
use v1::policy_mode::{self, Mode};

impl From<&PolicyMode> for v1::PolicyMode {
    fn from(mode: &PolicyMode) -> Self {
        let canary = |canary: &CanaryScope| {
            let jobs = match canary {
                CanaryScope::Queue(queue) => Jobs::Queue(queue.clone()),
                CanaryScope::Percent(percent) => Jobs::Percent(u32::from(*percent)),
            };
            policy_mode::Canary { jobs: Some(jobs) }
        };
        let mode = match mode {
            PolicyMode::Off => Mode::Off(policy_mode::Off {}),
            PolicyMode::Shadow => Mode::Shadow(policy_mode::Shadow {}),
            PolicyMode::Canary(jobs) => Mode::Canary(canary(jobs)),
            PolicyMode::Live => Mode::Live(policy_mode::Live {}),
        };
        Self { mode: Some(mode) }
    }
}

impl TryFrom<v1::PolicyMode> for PolicyMode {
    type Error = DecodeError;

    fn try_from(m: v1::PolicyMode) -> Result<Self, DecodeError> {
        Ok(match m.mode.ok_or_else(|| DecodeError::missing("mode"))? {
            Mode::Off(_) => PolicyMode::Off,
            Mode::Shadow(_) => PolicyMode::Shadow,
            Mode::Live(_) => PolicyMode::Live,
            Mode::Canary(canary) => {
                let jobs = canary.jobs.ok_or_else(|| {
                    let hint = "name a queue or a percentage";
                    DecodeError::new("canary.jobs", "missing", hint)
                })?;
                PolicyMode::Canary(match jobs {
                    Jobs::Queue(queue) => CanaryScope::Queue(queue),
                    // A value above `u8::MAX` saturates, and is later rejected as an invalid percentage.
                    Jobs::Percent(percent) => {
                        CanaryScope::Percent(u8::try_from(percent).unwrap_or(u8::MAX))
                    }
                })
            }
        })
    }
}

impl From<&PolicyStage> for v1::PolicyStage {
    fn from(s: &PolicyStage) -> Self {
        Self {
            mode: Some((&s.mode).into()),
            artifact: s.artifact.clone(),
        }
    }
}

impl TryFrom<v1::PolicyStage> for PolicyStage {
    type Error = DecodeError;

    fn try_from(s: v1::PolicyStage) -> Result<Self, DecodeError> {
        let mode = s.mode.ok_or_else(|| DecodeError::missing("mode"))?;
        Ok(Self {
            mode: mode.try_into()?,
            artifact: s.artifact,
        })
    }
}

impl TryFrom<v1::PolicyTrial> for PolicyTrial {
    type Error = DecodeError;

    fn try_from(t: v1::PolicyTrial) -> Result<Self, DecodeError> {
        Ok(Self {
            stage: required(t.stage, "stage")?,
            since_ms: t.since_ms,
        })
    }
}

impl From<&PolicyArtifact> for v1::PolicyArtifact {
    fn from(a: &PolicyArtifact) -> Self {
        Self {
            version: a.version.clone(),
            sha256: a.sha256.clone(),
            schema: a.schema,
            recipe: a.recipe.clone(),
            results: a.results.clone(),
        }
    }
}

impl TryFrom<v1::PolicyArtifact> for PolicyArtifact {
    type Error = DecodeError;

    fn try_from(a: v1::PolicyArtifact) -> Result<Self, DecodeError> {
        Ok(Self {
            version: a.version,
            sha256: a.sha256,
            schema: a.schema,
            recipe: a.recipe,
            results: a.results,
            file: Vec::new(),
        })
    }
}

impl From<&PolicyStats> for v1::PolicyTally {
    fn from(t: &PolicyStats) -> Self {
        Self {
            decisions: t.decisions,
            fallbacks: t.fallbacks.clone(),
            jobs: t.jobs,
            differing: t.differing,
            regret: t.regret,
        }
    }
}

impl From<v1::PolicyTally> for PolicyStats {
    fn from(t: v1::PolicyTally) -> Self {
        Self {
            decisions: t.decisions,
            fallbacks: t.fallbacks,
            jobs: t.jobs,
            differing: t.differing,
            regret: t.regret,
        }
    }
}

impl From<&PolicyView> for v1::PolicyRollout {
    fn from(p: &PolicyView) -> Self {
        Self {
            configured: p.configured.clone(),
            stage: Some((&p.stage).into()),
            since_ms: p.since_ms,
            user: p.user.clone(),
            reason: p.reason.clone(),
            before: p.before.as_ref().map(Into::into),
            artifacts: encode_list(&p.artifacts),
            tally: Some((&p.tally).into()),
            trial: p.trial.as_ref().map(|trial| v1::PolicyTrial {
                stage: Some((&trial.stage).into()),
                since_ms: trial.since_ms,
            }),
            learned: p.learned.clone(),
            replay: p.replay.map(Into::into),
            speeds: p.placement.speeds.iter().cloned().map(Into::into).collect(),
            degraded: encode_list(&p.placement.degraded),
            runtime_errors: p
                .placement
                .runtime_errors
                .iter()
                .copied()
                .map(Into::into)
                .collect(),
        }
    }
}

convert_same_fields!(FamilySpeed {
    family,
    user,
    gpu_model,
    speed,
    log_sd,
    runs
});
convert_same_fields!(WeekReplay {
    at_ms,
    jobs,
    recorded_ms,
    replayed_ms,
    fifo_ms
});
convert_same_fields!(RuntimePredictionError as RuntimeError {
    day_ms,
    jobs,
    factor
});

impl From<&DegradedHardware> for v1::DegradedHardware {
    fn from(d: &DegradedHardware) -> Self {
        let DegradedHardware {
            node,
            gpu,
            speed,
            faults_per_month,
            evidence,
        } = d.clone();
        Self {
            node,
            gpu: gpu.map(u32::from),
            speed,
            faults_per_month,
            evidence,
        }
    }
}

impl TryFrom<v1::DegradedHardware> for DegradedHardware {
    type Error = DecodeError;

    fn try_from(d: v1::DegradedHardware) -> Result<Self, DecodeError> {
        let v1::DegradedHardware {
            node,
            gpu,
            speed,
            faults_per_month,
            evidence,
        } = d;
        let gpu = gpu.map(|gpu| decode_u16(gpu, "gpu")).transpose()?;
        Ok(Self {
            node,
            gpu,
            speed,
            faults_per_month,
            evidence,
        })
    }
}

impl TryFrom<v1::PolicyRollout> for PolicyView {
    type Error = DecodeError;

    fn try_from(p: v1::PolicyRollout) -> Result<Self, DecodeError> {
        let stage = p.stage.ok_or_else(|| DecodeError::missing("stage"))?;
        Ok(Self {
            configured: p.configured,
            stage: stage.try_into()?,
            since_ms: p.since_ms,
            user: p.user,
            reason: p.reason,
            before: p.before.map(TryInto::try_into).transpose()?,
            artifacts: decode_list(p.artifacts, "artifacts")?,
            tally: p.tally.unwrap_or_default().into(),
            trial: optional(p.trial, "trial")?,
            learned: p.learned,
            replay: p.replay.map(Into::into),
            placement: PlacementReport {
                speeds: p.speeds.into_iter().map(Into::into).collect(),
                degraded: decode_list(p.degraded, "degraded")?,
                runtime_errors: p.runtime_errors.into_iter().map(Into::into).collect(),
            },
        })
    }
}

impl v1::ChangePolicyRequest {
    pub fn new(change: &PolicyChange, reason: &str, user: &str) -> Self {
        let change = match change {
            PolicyChange::Mode(mode) => Change::Mode(mode.into()),
            PolicyChange::Load(artifact) => Change::Load(Bytes::copy_from_slice(&artifact.file)),
            PolicyChange::Promote(version) => Change::Promote(version.clone()),
            PolicyChange::Try(version) => Change::Trial(version.clone()),
            PolicyChange::Drop(version) => Change::Drop(version.clone()),
            PolicyChange::RollBack => Change::RollBack(v1::change_policy_request::RollBack {}),
        };
        Self {
            change: Some(change),
            reason: reason.to_owned(),
            user: user.to_owned(),
        }
    }
}

impl From<WeekReplay> for v1::ChangePolicyRequest {
    fn from(replay: WeekReplay) -> Self {
        Self {
            change: Some(Change::Replay(replay.into())),
            ..Self::default()
        }
    }
}

/// A loaded artifact has only its `file` set. Code that knows the file format fills in the metadata.
impl TryFrom<v1::ChangePolicyRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::ChangePolicyRequest) -> Result<Self, DecodeError> {
        let change = r.change.ok_or_else(|| DecodeError::missing("change"))?;
        let change = match change {
            Change::Mode(mode) => PolicyChange::Mode(mode.try_into()?),
            Change::Load(file) => PolicyChange::Load(PolicyArtifact {
                file: file.into(),
                ..PolicyArtifact::default()
            }),
            Change::Promote(version) => PolicyChange::Promote(version),
            Change::Trial(version) => PolicyChange::Try(version),
            Change::Drop(version) => PolicyChange::Drop(version),
            Change::RollBack(_) => PolicyChange::RollBack,
            Change::Replay(replay) => return Ok(Request::RecordReplay(replay.into())),
        };
        Ok(Request::ChangePolicy {
            change,
            reason: r.reason,
            user: r.user,
        })
    }
}

impl TryFrom<v1::GetPolicyRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::GetPolicyRequest) -> Result<Self, DecodeError> {
        Ok(Request::GetPolicy)
    }
}

impl TryFrom<v1::ExplainPolicyRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::ExplainPolicyRequest) -> Result<Self, DecodeError> {
        Ok(Request::ExplainPolicy { job: JobId(r.job) })
    }
}

impl From<&PolicyExplanation> for v1::PolicyExplanation {
    fn from(e: &PolicyExplanation) -> Self {
        let feature = |f: &PolicyFeature| v1::PolicyFeature {
            name: f.name.clone(),
            value: f.value,
            moved: f.moved,
        };
        Self {
            job: e.job.0,
            at_ms: e.at_ms,
            artifact: e.artifact.clone(),
            learned: e.learned.clone(),
            configured: e.configured.clone(),
            counted: e.counted,
            configuration: e.configuration.clone(),
            score: e.score,
            features: e.features.iter().map(feature).collect(),
        }
    }
}

impl From<v1::PolicyExplanation> for PolicyExplanation {
    fn from(e: v1::PolicyExplanation) -> Self {
        let feature = |f: v1::PolicyFeature| PolicyFeature {
            name: f.name,
            value: f.value,
            moved: f.moved,
        };
        Self {
            job: JobId(e.job),
            at_ms: e.at_ms,
            artifact: e.artifact,
            learned: e.learned,
            configured: e.configured,
            counted: e.counted,
            configuration: e.configuration,
            score: e.score,
            features: e.features.into_iter().map(feature).collect(),
        }
    }
}

impl TryFrom<Response> for v1::PolicyRollout {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Policy(view) => Ok((&*view).into()),
            other => Err(into_error(other)),
        }
    }
}

impl TryFrom<Response> for v1::PolicyExplanation {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::PolicyExplained(explanation) => Ok((&*explanation).into()),
            other => Err(into_error(other)),
        }
    }
}
