//! Services as callers and gateways see them.

use std::collections::BTreeSet;

use berth_types::gateway::{Endpoint, Route};
use berth_types::{AttemptPhase, ReplicaState, ReplicaView, Routes, ServiceName, ServiceView};

use crate::{Job, ServiceProgress, State};

/// A request waits for a replica twice as long as a start takes, within these bounds.
const HOLD_MS: (u64, u64) = (60_000, 600_000);

pub(super) fn outline(service: &ServiceProgress) -> ServiceView {
    ServiceView {
        wanted: service.wanted,
        last_replica: service.last_replica,
        models: service.models.clone(),
        last_restart_cause: service.last_restart_cause.clone(),
        ..ServiceView::default()
    }
}

pub(super) fn view(state: &State, service: &ServiceProgress) -> ServiceView {
    ServiceView {
        replicas: state
            .replicas_of(service)
            .map(|job| replica_view(state, job))
            .collect(),
        models: models_of(state, [service].into_iter()),
        ..outline(service)
    }
}

fn replica_view(state: &State, job: &Job) -> ReplicaView {
    let of = job.replica.as_deref().cloned().unwrap_or_default();
    let (replica_state, text) = match job.attempt.as_ref().map(|attempt| &attempt.phase) {
        None => (ReplicaState::Waiting, None),
        Some(AttemptPhase::Stopping(_)) => (ReplicaState::Stopping, None),
        Some(_) if job.serves() => {
            let leaves = state.why_to_leave(job);
            (
                ReplicaState::Ready,
                leaves.map(|why| format!("leaves once another is ready: {why}")),
            )
        }
        Some(_) if of.was_ready => (
            ReplicaState::NotReady,
            of.unready.or(state.why_to_leave(job)),
        ),
        Some(_) => (ReplicaState::Starting, of.unready),
    };
    let node = job.door().and_then(|(node, _)| state.nodes.get(&node));
    ReplicaView {
        job: job.id,
        state: replica_state,
        address: state.address_of(job).unwrap_or_default(),
        node: node.map(|node| node.name().to_owned()).unwrap_or_default(),
        text: text.unwrap_or_else(|| super::reason::of(state, job, None).1),
        open: 0,
    }
}

/// Code and text for a service that has begun.
pub(super) fn reason(
    state: &State,
    job: &Job,
    service: &ServiceProgress,
) -> (&'static str, String) {
    if let Some((_, why)) = &service.end {
        return (
            "Cancelled",
            format!("its replicas answer their last requests: {why}"),
        );
    }
    let ready = state
        .replicas_of(service)
        .filter(|job| job.serves())
        .count();
    let versions = state.versions(&ServiceName::of(&job.spec));
    let mut text = format!("{ready} of {} replicas are ready", service.wanted);
    match versions[..] {
        [.., (last, _)] if last.id != job.id => {
            text = format!("job {} is taking over; {ready} replicas are left", last.id)
        }
        [.., (before, _), _] => text += &format!("; it is taking over from job {}", before.id),
        _ => {}
    }
    if service.is_canary && service.is_proven() {
        text += "; its first replica has yet to answer requests";
    }
    if service.failures > 0 {
        text += &format!("; {}", service.failure);
    }
    ("", text)
}

/// The models of a replica. Before cluster version 17, only its service has a list.
fn listed_by<'s>(replica: &'s Job, service: &'s ServiceProgress) -> &'s [String] {
    let listed = replica.replica.as_ref().map(|of| &of.models);
    listed
        .filter(|models| !models.is_empty())
        .unwrap_or(&service.models)
}

/// The models that these versions or any of their ready replicas list, each once.
fn models_of<'s>(
    state: &'s State,
    versions: impl Iterator<Item = &'s ServiceProgress>,
) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let listed = versions.flat_map(|service| {
        let ready = state.replicas_of(service).filter(|job| job.serves());
        (service.models.iter()).chain(ready.flat_map(move |job| listed_by(job, service)))
    });
    listed
        .filter(|model| seen.insert(*model))
        .cloned()
        .collect()
}

/// Where the requests of every service go.
pub fn routes(state: &State) -> Routes {
    let mut all = Routes::default();
    for name in state.served.keys() {
        let versions = state.versions(name);
        let Some((job, _)) = versions.last() else {
            continue;
        };
        let newest_first = versions.iter().rev().map(|(_, service)| *service);
        let start_ms = newest_first.clone().find_map(|service| service.start_ms);
        let models = models_of(state, newest_first);
        let replicas = versions
            .iter()
            .flat_map(|(_, service)| state.replicas_of(service).map(move |job| (job, *service)));
        let ready = replicas.filter(|(job, _)| job.serves());
        let endpoints = ready.filter_map(|(job, service)| {
            let listed = listed_by(job, service);
            Some(Endpoint {
                job: job.id,
                epoch: job.epoch,
                address: state.address_of(job)?,
                is_canary: service.is_canary,
                models: if listed == models {
                    Vec::new()
                } else {
                    listed.to_vec()
                },
                ..Endpoint::default()
            })
        });
        if all
            .routes
            .last()
            .is_none_or(|last| last.service.user != name.user)
        {
            all.keys.extend(state.keys_of(&name.user).cloned());
        }
        let is_paused = job
            .spec
            .service
            .as_ref()
            .is_some_and(|spec| spec.max_replicas == 0);
        let hold_ms = start_ms.map_or(HOLD_MS.1, |ms| {
            ms.saturating_mul(2).clamp(HOLD_MS.0, HOLD_MS.1)
        });
        all.routes.push(Route {
            service: name.clone(),
            endpoints: endpoints.collect(),
            models,
            within_ms: job.spec.service.as_ref().map_or(0, |spec| spec.within_ms),
            hold_ms: if is_paused { 0 } else { hold_ms },
            max_concurrency: (job.spec.service.as_ref()).and_then(|spec| spec.max_concurrency),
            waited_ms: 0,
        });
    }
    all
}
