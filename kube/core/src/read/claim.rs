//! Claims of devices, their templates and their classes.

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

use super::api;
use super::cel::Filter;
use super::node::DeviceId;
use super::node_constraints::Terms;
use crate::Settings;

/// Bounds the search through the alternatives of one claim.
const MAX_COMBINATIONS: usize = 64;

/// The claim that the bridge makes for a pod which asks for GPUs by number.
pub(crate) fn own_name(uid: &str) -> String {
    format!("berth-{uid}")
}

#[derive(Serialize)]
pub(crate) struct Request {
    /// `REQUEST/SUBREQUEST` for an alternative of `firstAvailable`.
    pub(crate) name: String,
    pub(crate) class: String,
    /// True for whole GPUs, which the masters choose. The bridge chooses all other devices.
    pub(crate) is_gpu: bool,
    pub(crate) filters: Vec<Filter>,
    /// `None` for all matching devices of the node.
    pub(crate) count: Option<u64>,
    /// The path of the attribute in which the devices of all such requests of the claim agree.
    pub(crate) shared_attribute: Option<String>,
    pub(crate) has_tolerations: bool,
    /// The further alternatives of `firstAvailable`. Each has as many whole GPUs as this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fallbacks: Vec<Request>,
}

impl Request {
    /// In the order of preference.
    pub(crate) fn alternatives(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.fallbacks)
    }
}

/// True if a name in a constraint or configuration means this request or subrequest.
pub(crate) fn refers_to(name: &str, request: &str) -> bool {
    name == request || request.split('/').next() == Some(name)
}

/// The requests of one claim, or what of them is not supported, with advice.
pub(crate) type Requests = Result<Arc<[Request]>, String>;

/// The number of whole GPUs in a claim.
pub(crate) fn gpus_in(requests: &[Request]) -> u64 {
    requests
        .iter()
        .filter(|request| request.is_gpu)
        .filter_map(|request| request.count)
        .fold(0, u64::saturating_add)
}

pub(crate) struct Claim {
    pub(crate) version: String,
    pub(crate) finalizers: Vec<String>,
    pub(crate) is_deleting: bool,
    /// The pod for which the bridge has made it.
    pub(crate) made_for: Option<String>,
    pub(crate) requests: Requests,
    /// For the driver.
    pub(crate) config: Vec<Value>,
    /// `None` until it is allocated.
    pub(crate) devices: Option<Vec<DeviceId>>,
    /// The nodes that can use those devices.
    pub(crate) reach: Terms,
    /// UIDs of those for whom it is reserved.
    pub(crate) users: Vec<String>,
}

pub(crate) struct DeviceClass {
    /// The extended resource that it stands for, if any.
    pub(crate) resource: String,
    pub(crate) filters: Result<Vec<Filter>, String>,
    pub(crate) config: Vec<Value>,
}

fn filters(selectors: &[api::DeviceSelector]) -> Result<Vec<Filter>, String> {
    selectors
        .iter()
        .map(|selector| Filter::parse(&selector.cel.expression))
        .collect()
}

fn first_available(
    mut alternatives: impl Iterator<Item = Result<Request, String>>,
) -> Result<Request, String> {
    let mut first = alternatives
        .next()
        .ok_or("a request of an unknown kind: use `exactly` or `firstAvailable`")??;
    for other in alternatives {
        let other = other?;
        if other.is_gpu != first.is_gpu || first.is_gpu && other.count != first.count {
            return Err("firstAvailable with different numbers of whole GPUs: keep only alternatives with the same number".into());
        }
        first.has_tolerations |= other.has_tolerations;
        first.fallbacks.push(other);
    }
    Ok(first)
}

fn requests(claim: &api::DeviceClaim, settings: &Settings) -> Requests {
    let constraint = match &claim.constraints[..] {
        [] => None,
        [
            api::Constraint {
                requests,
                match_attribute: Some(attribute),
            },
        ] => Some((requests, attribute)),
        _ => {
            return Err(
                "constraints other than one matchAttribute: drop them, or split the claim".into(),
            );
        }
    };
    let counts = claim
        .requests
        .iter()
        .map(|request| request.first_available.len().max(1));
    if counts.fold(1, usize::saturating_mul) > MAX_COMBINATIONS {
        return Err(format!(
            "more than {MAX_COMBINATIONS} combinations of firstAvailable: drop some alternatives, or split the claim"
        ));
    }
    let read = |request: &api::Request| match &request.exactly {
        Some(exact) => exactly(request.name.clone(), exact, constraint, settings),
        None => first_available(request.first_available.iter().map(|exact| {
            exactly(
                format!("{}/{}", request.name, exact.name),
                exact,
                constraint,
                settings,
            )
        })),
    };
    claim.requests.iter().map(read).collect()
}

/// Reads a request or subrequest. `constraint` has the requests and the attribute of the claim's `matchAttribute`.
fn exactly(
    name: String,
    exact: &api::ExactRequest,
    constraint: Option<(&Vec<String>, &String)>,
    settings: &Settings,
) -> Result<Request, String> {
    let is_gpu = exact.device_class_name == settings.device_class;
    let takes_all = exact.allocation_mode == "All";
    let constraint = constraint.filter(|(names, _)| {
        names.is_empty() || names.iter().any(|listed| refers_to(listed, &name))
    });
    let unsupported = [
        (
            is_gpu && takes_all,
            "allocationMode All for GPUs: give their count",
        ),
        (
            is_gpu && constraint.is_some(),
            "a constraint on GPUs: drop it, or list only the other requests in it",
        ),
        (
            exact.admin_access,
            "adminAccess: remove schedulerName, since such a pod takes no device from others",
        ),
        (
            exact.capacity.is_some(),
            "a capacity request: drop it, and request a whole device",
        ),
    ];
    if let Some((_, what)) = unsupported.into_iter().find(|(is_there, _)| *is_there) {
        return Err(what.to_owned());
    }
    Ok(Request {
        name,
        class: exact.device_class_name.clone(),
        is_gpu,
        filters: filters(&exact.selectors)?,
        count: (!takes_all).then(|| exact.count.unwrap_or(1)),
        shared_attribute: constraint.map(|(_, attribute)| format!("attributes/{attribute}")),
        has_tolerations: !exact.tolerations.is_empty(),
        fallbacks: Vec::new(),
    })
}

pub(crate) fn read_template(template: &Value, settings: &Settings) -> Requests {
    requests(
        &api::parse::<api::ClaimTemplate>(template).spec.spec.devices,
        settings,
    )
}

impl Claim {
    pub(crate) fn read(claim: &Value, settings: &Settings) -> Self {
        let api::Claim {
            metadata,
            spec,
            status,
        } = api::parse(claim);
        let nodes = status
            .allocation
            .as_ref()
            .and_then(|allocation| allocation.node_selector.as_ref());
        let reach = nodes
            .map(|nodes| Terms::any_of(&nodes.node_selector_terms))
            .unwrap_or_default();
        let devices = status.allocation.map(|allocation| {
            let held = allocation
                .devices
                .results
                .into_iter()
                .filter(|result| !result.admin_access);
            held.map(|result| DeviceId {
                name: result.device,
                pool: result.pool,
                driver: result.driver,
            })
            .collect()
        });
        let owner = metadata.owner_references.into_iter().next();
        Self {
            version: metadata.resource_version,
            finalizers: metadata.finalizers,
            is_deleting: metadata.deletion_timestamp.is_some(),
            made_for: owner
                .map(|owner| owner.uid)
                .filter(|uid| metadata.name == own_name(uid)),
            requests: requests(&spec.devices, settings),
            config: spec.devices.config,
            devices,
            reach,
            users: status
                .reserved_for
                .into_iter()
                .map(|user| user.uid)
                .collect(),
        }
    }

    /// Empty if one of them is not supported.
    pub(crate) fn supported_requests(&self) -> &[Request] {
        self.requests.as_deref().unwrap_or_default()
    }

    /// The pods that it is for.
    pub(crate) fn holders(&self) -> &[String] {
        self.made_for
            .as_ref()
            .map_or(&self.users, std::slice::from_ref)
    }

    /// True if it is allocated, and not for this pod alone.
    pub(crate) fn serves_others(&self, uid: &str) -> bool {
        self.devices.is_some() && self.holders() != [uid]
    }
}

impl DeviceClass {
    pub(crate) fn read(class: &Value) -> Self {
        let api::DeviceClass { spec } = api::parse(class);
        Self {
            resource: spec.extended_resource_name,
            filters: filters(&spec.selectors),
            config: spec.config,
        }
    }
}
