//! All services and keys, as the leader has told them last.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::GatewayReport;
use berth_types::gateway::{KeyUsage, Route};
use berth_types::{AccessKey, Routes};
use hyper::StatusCode;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use crate::error::Refusal;
use crate::replica::lock;
use crate::service::Service;

/// Names that a refusal lists.
const MOST_NAMED: usize = 10;

/// What masters keep of a key.
pub fn hash_of_key(key: &str) -> String {
    let digits = Sha256::digest(key)
        .into_iter()
        .flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// The API key of a request; `None` where no key is asked for.
#[derive(Clone, Default)]
pub(crate) struct Caller(pub(crate) Option<Arc<AccessKey>>);

impl Caller {
    fn may_call(&self, service: &Service) -> bool {
        self.0.as_ref().is_none_or(|key| key.opens(&service.name))
    }
}

#[derive(Default)]
pub(crate) struct Table {
    /// By user and name.
    services: BTreeMap<String, BTreeMap<String, Arc<Service>>>,
    /// Services that are over, with requests that are still open.
    gone: Vec<Arc<Service>>,
    /// By their hashes.
    keys: BTreeMap<String, Arc<AccessKey>>,
}

impl Table {
    pub(crate) fn update(&mut self, all: Routes, urgent: &Arc<Notify>) {
        let mut before = std::mem::take(&mut self.services);
        for route in all.routes {
            let name = route.service.clone();
            let known = before
                .get_mut(&name.user)
                .and_then(|own| own.remove(&name.name));
            let service =
                known.unwrap_or_else(|| Arc::new(Service::new(name.clone(), Arc::clone(urgent))));
            service.update(route);
            self.services
                .entry(name.user)
                .or_default()
                .insert(name.name, service);
        }
        self.gone
            .retain(|service| Arc::strong_count(service) > 1 || service.has_usage());
        for service in before.into_values().flat_map(BTreeMap::into_values) {
            service.update(Route::default());
            self.gone.push(service);
        }
        self.keys = (all
            .keys
            .into_iter()
            .map(|key| (key.sha256.clone(), Arc::new(key))))
        .collect();
    }

    /// Also the services that are over.
    fn all(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services
            .values()
            .flat_map(BTreeMap::values)
            .chain(&self.gone)
    }

    pub(crate) fn report(&self, report: &mut GatewayReport) {
        self.all().for_each(|service| service.report(report));
    }

    pub(crate) fn take_usage(&self) -> Vec<KeyUsage> {
        self.all()
            .flat_map(|service| service.take_usage())
            .collect()
    }

    /// When the oldest request arrived that is not over.
    pub(crate) fn oldest_request(&self) -> Option<berth_routing::Micros> {
        let oldest = self
            .all()
            .filter_map(|service| lock(&service.state).balancer.oldest());
        oldest.min()
    }

    pub(crate) fn key(&self, secret: &str) -> Option<Arc<AccessKey>> {
        self.keys.get(&hash_of_key(secret)).cloned()
    }

    /// The services that a caller may use.
    pub(crate) fn of<'t>(&'t self, caller: &'t Caller) -> impl Iterator<Item = &'t Arc<Service>> {
        let users = (self.services.iter())
            .filter(|(user, _)| caller.0.as_ref().is_none_or(|key| key.user == **user));
        (users.flat_map(|(_, services)| services.values()))
            .filter(|service| caller.may_call(service))
    }

    fn unknown(&self, caller: &Caller, code: &'static str, what: &str) -> Refusal {
        let message = match names(self.of(caller)) {
            names if names.is_empty() => format!("{what}: there is no service"),
            names => format!("{what}; available: {names}"),
        };
        Refusal::new(StatusCode::NOT_FOUND, code, message)
    }

    /// A service that a key does not open is as unknown as one that is not there.
    pub(crate) fn named(
        &self,
        caller: &Caller,
        user: &str,
        name: &str,
    ) -> Result<Arc<Service>, Refusal> {
        let found = self
            .services
            .get(user)
            .and_then(|services| services.get(name));
        let found = found.filter(|service| caller.may_call(service)).cloned();
        found.ok_or_else(|| {
            self.unknown(
                caller,
                "service_not_found",
                &format!("no service {user}/{name}"),
            )
        })
    }

    /// The service that has given out one of these ids.
    pub(crate) fn holding(&self, caller: &Caller, ids: &[u64]) -> Option<Arc<Service>> {
        (self
            .of(caller)
            .find(|service| lock(&service.state).balancer.knows(ids)))
        .cloned()
    }

    /// The service that `model` means.
    pub(crate) fn serving(
        &self,
        caller: &Caller,
        model: Option<&str>,
    ) -> Result<Arc<Service>, Refusal> {
        let matching = |is_meant: fn(&Service, &str) -> bool| {
            (self.of(caller))
                .filter(move |service| model.is_none_or(|model| is_meant(service, model)))
        };
        let is_meant = match matching(Service::is_called).next() {
            Some(_) => Service::is_called,
            None => Service::lists,
        };
        let mut found = matching(is_meant);
        match (found.next(), found.next()) {
            (Some(service), None) => Ok(Arc::clone(service)),
            (None, _) => {
                let what = format!(
                    "no service has the model `{}`; one that lists no models is at /services/USER/NAME/v1",
                    model.unwrap_or_default()
                );
                Err(self.unknown(caller, "model_not_found", &what))
            }
            (Some(_), Some(_)) => {
                let names = names(matching(is_meant));
                let message =
                    format!("set `model` to one of {names}, or call /services/USER/NAME/v1");
                Err(Refusal::new(
                    StatusCode::BAD_REQUEST,
                    "model_ambiguous",
                    message,
                ))
            }
        }
    }
}

fn names<'t>(services: impl Iterator<Item = &'t Arc<Service>>) -> String {
    Vec::from_iter(
        services
            .take(MOST_NAMED)
            .map(|service| service.name.to_string()),
    )
    .join(", ")
}
