//! Conversions for inference services and the health checks of their replicas.

use berth_agent_protocol::TaskEvent;
use berth_types::service::ServiceTraffic;
use berth_types::{
    ProbeOrder, ProbeStatus, ReplicaState, ReplicaView, ServiceProbe, ServiceSpec, ServiceView,
    TaskKey,
};

use super::{DecodeError, required};
use crate::v1;
use crate::v1::check::Kind;

convert! { field ServiceProbe as v1::Check }

impl From<&ServiceProbe> for v1::Check {
    fn from(check: &ServiceProbe) -> Self {
        let kind = match check.clone() {
            ServiceProbe::Port => None,
            ServiceProbe::Http(path) => Some(Kind::Http(path)),
            ServiceProbe::Grpc(service) => Some(Kind::Grpc(service)),
            ServiceProbe::Command(words) => Some(Kind::Command(v1::check::Command { words })),
        };
        Self { kind }
    }
}

impl From<v1::Check> for ServiceProbe {
    fn from(check: v1::Check) -> Self {
        match check.kind {
            None => ServiceProbe::Port,
            Some(Kind::Http(path)) => ServiceProbe::Http(path),
            Some(Kind::Grpc(service)) => ServiceProbe::Grpc(service),
            Some(Kind::Command(command)) => ServiceProbe::Command(command.words),
        }
    }
}

convert! {
    ServiceSpec: From<v1::ServiceSpec> |value, wire| {
        min_replicas: or(Self::default().min_replicas),
        max_replicas: or(wire.min_replicas.unwrap_or(Self::default().min_replicas)),
        ready: or_default,
        live,
        start_timeout_ms: or(Self::default().start_timeout_ms),
        drain_ms: or(Self::default().drain_ms),
        share_ppm: or(Self::default().share_ppm),
        within_ms: or(Self::default().within_ms),
        in_place, max_concurrency, files_digest,
    }
}

convert! {
    ReplicaView: From<v1::Replica> |value, wire| { job, address, node, text, open }
    encode { state: value.state as i32 }
    decode {
        // `ALL` is in the order of the protobuf values. An unknown value decodes as the first.
        state: ReplicaState::ALL[v1::ReplicaState::try_from(wire.state).unwrap_or_default() as usize],
    }
}

convert! { ServiceTraffic: From<v1::Traffic> { span_ms, requests, missed, held } }

convert! {
    ServiceView: From<v1::ServiceStatus> {
        desired as wanted, replicas, last_replica, models, urls, last_restart_cause, traffic,
    }
}

convert! {
    ProbeOrder: TryFrom<v1::CheckOrder> { key: required, port, ready: or_default, live, was_ready }
}

pub(super) fn encode_readiness(key: &TaskKey, readiness: &ProbeStatus) -> v1::Readiness {
    let mut wire = v1::Readiness {
        key: Some(key.into()),
        ..v1::Readiness::default()
    };
    match readiness.clone() {
        ProbeStatus::Ready(models) => {
            wire.ready = true;
            wire.models = models;
        }
        ProbeStatus::NotReady(reason) => wire.reason = reason,
        ProbeStatus::Dead(reason) => {
            wire.dead = true;
            wire.reason = reason;
        }
    }
    wire
}

pub(super) fn decode_readiness(wire: v1::Readiness) -> Result<TaskEvent, DecodeError> {
    let key = required(wire.key, "readiness.key")?;
    let status = if wire.dead {
        ProbeStatus::Dead(wire.reason)
    } else if wire.ready {
        ProbeStatus::Ready(wire.models)
    } else {
        ProbeStatus::NotReady(wire.reason)
    };
    Ok(TaskEvent::Readiness(key, status))
}
