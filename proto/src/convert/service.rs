//! Conversions for inference services and the health checks of their replicas.

use berth_types::service::ServiceTraffic;
use berth_types::{
    JobId, ProbeOrder, ProbeStatus, ReplicaState, ReplicaView, ServiceProbe, ServiceSpec,
    ServiceView, TaskKey,
};

use super::{DecodeError, decode_u16, required};
use crate::v1;
use crate::v1::check::Kind;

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

impl From<&ServiceSpec> for v1::ServiceSpec {
    fn from(s: &ServiceSpec) -> Self {
        Self {
            min_replicas: Some(s.min_replicas),
            max_replicas: Some(s.max_replicas),
            ready: Some((&s.ready).into()),
            live: s.live.as_ref().map(Into::into),
            start_timeout_ms: Some(s.start_timeout_ms),
            drain_ms: Some(s.drain_ms),
            share_ppm: Some(s.share_ppm),
            within_ms: Some(s.within_ms),
            in_place: s.in_place,
            max_concurrency: s.max_concurrency,
            files_digest: s.files_digest,
        }
    }
}

impl From<v1::ServiceSpec> for ServiceSpec {
    fn from(s: v1::ServiceSpec) -> Self {
        let default = Self::default();
        let min_replicas = s.min_replicas.unwrap_or(default.min_replicas);
        Self {
            min_replicas,
            max_replicas: s.max_replicas.unwrap_or(min_replicas),
            ready: s.ready.map(Into::into).unwrap_or_default(),
            live: s.live.map(Into::into),
            start_timeout_ms: s.start_timeout_ms.unwrap_or(default.start_timeout_ms),
            drain_ms: s.drain_ms.unwrap_or(default.drain_ms),
            share_ppm: s.share_ppm.unwrap_or(default.share_ppm),
            within_ms: s.within_ms.unwrap_or(default.within_ms),
            in_place: s.in_place,
            max_concurrency: s.max_concurrency,
            files_digest: s.files_digest,
        }
    }
}

impl From<&ServiceView> for v1::ServiceStatus {
    fn from(s: &ServiceView) -> Self {
        let replica = |r: &ReplicaView| v1::Replica {
            job: r.job.0,
            state: r.state as i32,
            address: r.address.clone(),
            node: r.node.clone(),
            text: r.text.clone(),
            open: r.open,
        };
        Self {
            wanted: s.desired,
            replicas: s.replicas.iter().map(replica).collect(),
            last_replica: s.last_replica.map(|job| job.0),
            models: s.models.clone(),
            urls: s.urls.clone(),
            last_restart_cause: s.last_restart_cause.clone(),
            traffic: s.traffic.map(|t| v1::Traffic {
                span_ms: t.span_ms,
                requests: t.requests,
                missed: t.missed,
                held: t.held,
            }),
        }
    }
}

impl From<v1::ServiceStatus> for ServiceView {
    fn from(s: v1::ServiceStatus) -> Self {
        let replica = |r: v1::Replica| ReplicaView {
            job: JobId(r.job),
            state: ReplicaState::ALL[r.state() as usize],
            address: r.address,
            node: r.node,
            text: r.text,
            open: r.open,
        };
        Self {
            desired: s.wanted,
            replicas: s.replicas.into_iter().map(replica).collect(),
            last_replica: s.last_replica.map(JobId),
            models: s.models,
            urls: s.urls,
            last_restart_cause: s.last_restart_cause,
            traffic: s.traffic.map(|t| ServiceTraffic {
                span_ms: t.span_ms,
                requests: t.requests,
                missed: t.missed,
                held: t.held,
            }),
        }
    }
}

impl From<&ProbeOrder> for v1::CheckOrder {
    fn from(o: &ProbeOrder) -> Self {
        Self {
            key: Some((&o.key).into()),
            port: o.port.into(),
            ready: Some((&o.ready).into()),
            live: o.live.as_ref().map(Into::into),
            was_ready: o.was_ready,
        }
    }
}

impl TryFrom<v1::CheckOrder> for ProbeOrder {
    type Error = DecodeError;

    fn try_from(o: v1::CheckOrder) -> Result<Self, DecodeError> {
        Ok(Self {
            key: required(o.key, "key")?,
            port: decode_u16(o.port, "port")?,
            ready: o.ready.map(Into::into).unwrap_or_default(),
            live: o.live.map(Into::into),
            was_ready: o.was_ready,
        })
    }
}

pub(super) fn encode_readiness(key: &TaskKey, readiness: &ProbeStatus) -> v1::Readiness {
    let mut wire = v1::Readiness {
        key: Some(key.into()),
        ..v1::Readiness::default()
    };
    match readiness.clone() {
        ProbeStatus::Ready(models) => (wire.ready, wire.models) = (true, models),
        ProbeStatus::NotReady(reason) => wire.reason = reason,
        ProbeStatus::Dead(reason) => (wire.dead, wire.reason) = (true, reason),
    }
    wire
}

pub(super) fn decode_readiness(
    r: v1::Readiness,
) -> Result<berth_agent_protocol::TaskEvent, DecodeError> {
    let readiness = match (r.dead, r.ready) {
        (true, _) => ProbeStatus::Dead(r.reason),
        (false, true) => ProbeStatus::Ready(r.models),
        (false, false) => ProbeStatus::NotReady(r.reason),
    };
    Ok(berth_agent_protocol::TaskEvent::Readiness(
        required(r.key, "readiness.key")?,
        readiness,
    ))
}
