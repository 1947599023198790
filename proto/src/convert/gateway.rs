//! Protobuf conversions for gateway reports, routes and API keys.

use berth_api::gateway::{BucketStats, RequestCounts};
use berth_api::{GatewayReport, Request, Response};
use berth_types::gateway::{KeyUpdate, KeyUsage, ReplicaEndpoint, ServiceRoute, TokenCounts};
use berth_types::{AccessKey, ApiError, Epoch, GatewayRoutes, JobId, ServiceName};

use super::response::into_error;
use super::{DecodeError, encode_list};
use crate::v1;

impl From<&ReplicaEndpoint> for v1::Endpoint {
    fn from(e: &ReplicaEndpoint) -> Self {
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

fn decode_endpoints(endpoints: Vec<v1::Endpoint>) -> Vec<ReplicaEndpoint> {
    let endpoint = |e: v1::Endpoint| ReplicaEndpoint {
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
    endpoints.into_iter().map(endpoint).collect()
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
        let answered = |a: &BucketStats| v1::counts::Answered {
            requests: a.requests,
            late: a.late,
            busy_us: a.busy_us,
        };
        let counts = |c: &RequestCounts| v1::Counts {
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
            holds: encode_list(&r.holds),
            counts: r.counts.iter().map(counts).collect(),
            is_last: r.is_last,
            usage: encode_list(&r.usage),
            usage_serial: r.usage_serial,
        }
    }
}

impl TryFrom<v1::GatewayReport> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::GatewayReport) -> Result<Self, DecodeError> {
        let answered = |a: v1::counts::Answered| BucketStats {
            requests: a.requests,
            late: a.late,
            busy_us: a.busy_us,
        };
        let counts = |c: v1::Counts| RequestCounts {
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
            holds: decode_endpoints(r.holds),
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
        let Response::Routes(table) = response else {
            return Err(into_error(response));
        };
        let route = |r: ServiceRoute| v1::Route {
            user: r.service.user,
            name: r.service.name,
            models: r.models,
            within_ms: r.within_ms,
            hold_ms: r.hold_ms,
            endpoints: encode_list(&r.endpoints),
            max_concurrency: r.max_concurrency,
            waited_ms: r.waited_ms,
        };
        let (restricted, keys): (Vec<_>, Vec<_>) =
            table.keys.into_iter().partition(AccessKey::is_restricted);
        Ok(Self {
            routes: table.routes.into_iter().map(route).collect(),
            keys: encode_list(&keys),
            restricted_keys: encode_list(&restricted),
        })
    }
}

impl From<v1::Routes> for GatewayRoutes {
    fn from(table: v1::Routes) -> Self {
        let route = |r: v1::Route| ServiceRoute {
            service: ServiceName {
                user: r.user,
                name: r.name,
            },
            models: r.models,
            within_ms: r.within_ms,
            hold_ms: r.hold_ms,
            endpoints: decode_endpoints(r.endpoints),
            max_concurrency: r.max_concurrency,
            waited_ms: r.waited_ms,
        };
        Self {
            routes: table.routes.into_iter().map(route).collect(),
            keys: (table.keys.into_iter().chain(table.restricted_keys))
                .map(Into::into)
                .collect(),
        }
    }
}

impl TryFrom<Response> for v1::ListKeysResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Keys(keys) => Ok(Self {
                keys: encode_list(&keys),
            }),
            other => Err(into_error(other)),
        }
    }
}
