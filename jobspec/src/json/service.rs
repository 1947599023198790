//! A service, and what it was told to be.

use berth_types::{Check, ReplicaView, ServiceSpec, ServiceView};
use serde_json::{Value, json};

use super::units::seconds;

pub(super) fn check_value(check: &Check) -> Value {
    match check {
        Check::Port => Value::Null,
        Check::Http(path) => json!({ "http": path }),
        Check::Grpc(service) => json!({ "grpc": service }),
        Check::Command(words) => json!({ "command": words }),
    }
}

pub(super) fn spec_value(spec: &ServiceSpec) -> Value {
    json!({
        "min_replicas": spec.min_replicas,
        "max_replicas": spec.max_replicas,
        "target": spec.target_text(),
        "max_concurrency": spec.max_concurrency,
        "ready": check_value(&spec.ready),
        "live": spec.live.as_ref().map(check_value),
        "start_timeout_seconds": seconds(spec.start_timeout_ms),
        "drain_seconds": seconds(spec.drain_ms),
        "update": if spec.in_place { "in-place" } else { "beside" },
    })
}

pub(super) fn view_value(view: &ServiceView) -> Value {
    let replica = |one: &ReplicaView| {
        json!({
            "id": one.job.to_string(),
            "state": one.state.name(),
            "node": one.node,
            "address": one.address,
            "open": one.open,
            "reason_text": one.text,
        })
    };
    let traffic = (view.traffic).map(|t| json!({ "seconds": seconds(t.span_ms), "requests": t.requests, "missed": t.missed, "held": t.held }));
    json!({
        "wanted": view.wanted,
        "ready": view.ready().count(),
        "replicas": Vec::from_iter(view.replicas.iter().map(replica)),
        "models": view.models,
        "urls": view.urls,
        "traffic": traffic,
        "last_restart_cause": Some(&view.last_restart_cause).filter(|cause| !cause.is_empty()),
    })
}
