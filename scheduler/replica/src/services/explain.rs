//! Explains autoscaling decisions to users.

use berth_scaling::forecast::MIN_HISTORY_MINUTES;
use berth_scaling::scaler::{ScalingDecision, ScalingParams, ScalingReason};
use berth_types::ServiceSpec;
use berth_types::service::ServiceTraffic;
use berth_types::units::approx_duration;

use super::load::{LastDecision, ServiceLoadView};

pub(super) const NO_GATEWAY_TEXT: &str =
    "no gateway counts its requests, so the number of replicas stays; `berth gateway` starts one";

/// One sentence on why the autoscaler chose its replica count. Loads are measured in replicas.
pub(super) fn scaling_reason(decision: &ScalingDecision, params: &ScalingParams) -> String {
    let ScalingDecision { load, expected, .. } = decision;
    let startup = approx_duration((params.startup_s * 1_000.0) as u64);
    let expectation = match decision.reason {
        ScalingReason::Idle => {
            return "no request has come for a while, and none is expected".to_owned();
        }
        ScalingReason::Backlog => {
            return "requests keep queueing and missing the target".to_owned();
        }
        ScalingReason::Misses => {
            return "with fewer replicas, requests kept missing the target".to_owned();
        }
        ScalingReason::Learned => {
            format!("{expected:.1} are forecast for when a new one is ready, in {startup}")
        }
        ScalingReason::Rule | ScalingReason::NoHistory | ScalingReason::Guard => {
            format!("{expected:.1} at the last peak")
        }
    };
    format!("its requests keep {load:.1} replicas busy, and {expectation}")
}

/// The lines for `berth why`: recent traffic, the last decision, a replica's capacity, and which rule decided.
pub(super) fn scaling_evidence(load: &ServiceLoadView, spec: &ServiceSpec) -> Vec<String> {
    let ServiceTraffic {
        requests,
        missed,
        held,
        span_ms,
    } = load.traffic;
    let span = approx_duration(span_ms);
    let target = spec.target_text();
    let mut lines = vec![format!(
        "{requests} requests in the last {span}, of which {missed} missed the target of {target}; {held} wait now"
    )];
    let Some(LastDecision {
        decision,
        params,
        capacity,
    }) = &load.last_decision
    else {
        return lines;
    };

    lines.push(scaling_reason(decision, params));
    lines.push(match capacity {
        Some(capacity) if capacity.observed_rpm < capacity.rpm => format!(
            "a replica serves about {:.0} requests a minute; none was seen saturated, so {:.0} are assumed, {:.0} at once",
            capacity.observed_rpm, capacity.rpm, capacity.concurrency
        ),
        Some(capacity) => format!(
            "a replica serves about {:.0} requests a minute, {:.0} at once",
            capacity.rpm, capacity.concurrency
        ),
        None => "no request was answered yet, so what a replica can serve is not known".to_owned(),
    });
    if let Some(capacity) = capacity
        && capacity.base_late_share > params.miss_budget
    {
        let percent = 100.0 * capacity.base_late_share;
        lines.push(format!("{percent:.0}% are late even on an otherwise idle replica: more replicas cannot meet the target"));
    }

    let decided_by = match decision.reason {
        // The reason above explains these in full.
        ScalingReason::Idle | ScalingReason::Backlog | ScalingReason::Misses => return lines,
        ScalingReason::Learned => "the learned policy".to_owned(),
        ScalingReason::Rule => "the learned policy is not live, so the reactive rule".to_owned(),
        ScalingReason::Guard => {
            "the latency target was missed for too long, so for an hour the reactive rule"
                .to_owned()
        }
        ScalingReason::NoHistory => format!(
            "with {} of the {MIN_HISTORY_MINUTES} minutes that a forecast needs, the reactive rule",
            load.history_minutes
        ),
    };
    let (wanted, kept) = decision.band;
    lines.push(format!(
        "{decided_by} wants at least {} and keeps up to {}; `replicas` is {}",
        wanted.max(1),
        kept.max(1),
        spec.replicas_text()
    ));
    lines
}
