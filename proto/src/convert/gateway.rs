//! What gateways and the leader tell each other, and keys.

use berth_api::gateway::{Answered, Counts};
use berth_api::{GatewayReport, Request, Response};
use berth_types::gateway::{Endpoint, KeyUpdate, KeyUsage, Route, TokenCounts};
use berth_types::{AccessKey, ApiError, Epoch, JobId, Routes, ServiceName};

use super::response::unexpected;
use super::{DecodeError, wire};
use crate::v1;

impl From<&Endpoint> for v1::Endpoint {
    fn from(e: &Endpoint) -> Self {
        Self {
            job: e.job.0,
            epoch: e.epoch.0,
            address: e.address.clone(),
            open: e.open,
            models: e.models.clone(),
            succeeded: e.succeeded,
            failed: e.failed,
            ejections: e.ejections,
            is_canary: e.is_canary,
        }
    }
}

fn endpoints(all: Vec<v1::Endpoint>) -> Vec<Endpoint> {
    let endpoint = |e: v1::Endpoint| Endpoint {
        job: JobId(e.job),
        epoch: Epoch(e.epoch),
        address: e.address,
        open: e.open,
        models: e.models,
        succeeded: e.succeeded,
        failed: e.failed,
        ejections: e.ejections,
        is_canary: e.is_canary,
    };
    all.into_iter().map(endpoint).collect()
}

impl From<&AccessKey> for v1::AccessKey {
    fn from(k: &AccessKey) -> Self {
        Self {
            user: k.user.clone(),
            name: k.name.clone(),
            sha256: k.sha256.clone(),
            created_ms: k.created_ms,
            services: k.services.clone(),
            expires_ms: k.expires_ms,
            used_ms: k.used_ms,
        }
    }
}

impl From<v1::AccessKey> for AccessKey {
    fn from(k: v1::AccessKey) -> Self {
        Self {
            user: k.user,
            name: k.name,
            sha256: k.sha256,
            created_ms: k.created_ms,
            services: k.services,
            expires_ms: k.expires_ms,
            used_ms: k.used_ms,
        }
    }
}

impl From<v1::UpdateKeyRequest> for KeyUpdate {
    fn from(request: v1::UpdateKeyRequest) -> Self {
        Self {
            user: request.user,
            name: request.name,
            services: request.scope.map(|scope| scope.services),
            expires_ms: request.expiry.map(|expiry| expiry.expires_ms),
        }
    }
}

impl From<&KeyUsage> for v1::KeyUsage {
    fn from(u: &KeyUsage) -> Self {
        Self {
            user: u.service.user.clone(),
            service: u.service.name.clone(),
            key: u.key.clone(),
            requests: u.tokens.requests,
            counted_requests: u.tokens.counted,
            input_tokens: u.tokens.input,
            output_tokens: u.tokens.output,
        }
    }
}

impl From<v1::KeyUsage> for KeyUsage {
    fn from(u: v1::KeyUsage) -> Self {
        Self {
            service: ServiceName {
                user: u.user,
                name: u.service,
            },
            key: u.key,
            tokens: TokenCounts {
                requests: u.requests,
                counted: u.counted_requests,
                input: u.input_tokens,
                output: u.output_tokens,
            },
        }
    }
}

impl From<&GatewayReport> for v1::GatewayReport {
    fn from(r: &GatewayReport) -> Self {
        let answered = |a: &Answered| v1::counts::Answered {
            requests: a.requests,
            late: a.late,
            busy_us: a.busy_us,
        };
        let counts = |c: &Counts| v1::Counts {
            user: c.service.user.clone(),
            name: c.service.name.clone(),
            requests: c.requests,
            missed: c.missed,
            held: c.held,
            answered: c.answered.iter().map(answered).collect(),
            light: c.light,
            waited_ms: c.waited_ms,
        };
        Self {
            gateway: r.gateway,
            serial: r.serial,
            url: r.url.clone(),
            holds: wire(&r.holds),
            counts: r.counts.iter().map(counts).collect(),
            is_last: r.is_last,
            usage: wire(&r.usage),
            usage_serial: r.usage_serial,
        }
    }
}

impl TryFrom<v1::GatewayReport> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::GatewayReport) -> Result<Self, DecodeError> {
        let answered = |a: v1::counts::Answered| Answered {
            requests: a.requests,
            late: a.late,
            busy_us: a.busy_us,
        };
        let counts = |c: v1::Counts| Counts {
            service: ServiceName {
                user: c.user,
                name: c.name,
            },
            requests: c.requests,
            missed: c.missed,
            held: c.held,
            answered: c.answered.into_iter().map(answered).collect(),
            light: c.light,
            waited_ms: c.waited_ms,
        };
        Ok(Request::Route(Box::new(GatewayReport {
            gateway: r.gateway,
            serial: r.serial,
            url: r.url,
            holds: endpoints(r.holds),
            counts: r.counts.into_iter().map(counts).collect(),
            is_last: r.is_last,
            usage: r.usage.into_iter().map(Into::into).collect(),
            usage_serial: r.usage_serial,
        })))
    }
}

impl TryFrom<v1::ListServicesRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::ListServicesRequest) -> Result<Self, DecodeError> {
        Ok(Request::ListServices)
    }
}

impl TryFrom<Response> for v1::Routes {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Routes(all) = response else {
            return Err(unexpected(response));
        };
        let route = |r: Route| v1::Route {
            user: r.service.user,
            name: r.service.name,
            models: r.models,
            within_ms: r.within_ms,
            hold_ms: r.hold_ms,
            endpoints: wire(&r.endpoints),
            max_concurrency: r.max_concurrency,
            waited_ms: r.waited_ms,
        };
        let (restricted, keys): (Vec<_>, Vec<_>) =
            all.keys.into_iter().partition(AccessKey::is_restricted);
        Ok(Self {
            routes: all.routes.into_iter().map(route).collect(),
            keys: wire(&keys),
            restricted_keys: wire(&restricted),
        })
    }
}

impl From<v1::Routes> for Routes {
    fn from(all: v1::Routes) -> Self {
        let route = |r: v1::Route| Route {
            service: ServiceName {
                user: r.user,
                name: r.name,
            },
            models: r.models,
            within_ms: r.within_ms,
            hold_ms: r.hold_ms,
            endpoints: endpoints(r.endpoints),
            max_concurrency: r.max_concurrency,
            waited_ms: r.waited_ms,
        };
        Self {
            routes: all.routes.into_iter().map(route).collect(),
            keys: (all.keys.into_iter().chain(all.restricted_keys))
                .map(Into::into)
                .collect(),
        }
    }
}

impl TryFrom<Response> for v1::ListKeysResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Keys(keys) => Ok(Self { keys: wire(&keys) }),
            other => Err(unexpected(other)),
        }
    }
}
