//! All services and keys, as the leader has told them last.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::GatewayReport;
use berth_types::Routes;
use berth_types::gateway::Route;
use hyper::StatusCode;
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

use crate::refusal::Refusal;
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

#[derive(Default)]
pub(crate) struct Table {
    /// False until a leader has answered.
    pub(crate) is_known: bool,
    /// By user and name.
    services: BTreeMap<String, BTreeMap<String, Arc<Service>>>,
    /// Services that are over, with requests that are still open.
    gone: Vec<Arc<Service>>,
    /// Users by the hashes of their keys.
    keys: BTreeMap<String, Arc<str>>,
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
        self.gone.retain(|service| Arc::strong_count(service) > 1);
        for service in before.into_values().flat_map(BTreeMap::into_values) {
            service.update(Route::default());
            self.gone.push(service);
        }
        self.keys = (all
            .keys
            .into_iter()
            .map(|key| (key.sha256, key.user.into())))
        .collect();
        self.is_known = true;
    }

    pub(crate) fn report(&self, report: &mut GatewayReport) {
        for service in self.of(None).chain(&self.gone) {
            report.counts.extend(service.report(&mut report.holds));
        }
    }

    pub(crate) fn owner(&self, key: &str) -> Option<Arc<str>> {
        self.keys.get(&hash_of_key(key)).cloned()
    }

    /// The services of a user, or all.
    pub(crate) fn of<'t>(
        &'t self,
        user: Option<&'t str>,
    ) -> impl Iterator<Item = &'t Arc<Service>> {
        let users = self
            .services
            .iter()
            .filter(move |(own, _)| user.is_none_or(|user| user == *own));
        users.flat_map(|(_, services)| services.values())
    }

    fn unknown(&self, caller: Option<&str>, code: &'static str, what: &str) -> Refusal {
        let names = self
            .of(caller)
            .take(MOST_NAMED)
            .map(|service| service.name.to_string());
        let message = match Vec::from_iter(names).join(", ") {
            names if names.is_empty() => format!("{what}: there is no service"),
            names => format!("{what}; available: {names}"),
        };
        Refusal::new(StatusCode::NOT_FOUND, code, message)
    }

    /// Another user's service is as unknown as one that is not there.
    pub(crate) fn named(
        &self,
        caller: Option<&str>,
        user: &str,
        name: &str,
    ) -> Result<Arc<Service>, Refusal> {
        let own = self
            .services
            .get(user)
            .filter(|_| caller.is_none_or(|caller| caller == user));
        let found = own.and_then(|own| own.get(name)).cloned();
        found.ok_or_else(|| {
            self.unknown(
                caller,
                "service_not_found",
                &format!("no service {user}/{name}"),
            )
        })
    }

    /// The service that `model` means, and what its replicas call the model if that is something else.
    pub(crate) fn serving(
        &self,
        caller: Option<&str>,
        model: Option<&str>,
    ) -> Result<(Arc<Service>, Option<String>), Refusal> {
        let is_named = |service: &&Arc<Service>| {
            let name = &service.name;
            model.is_none_or(|model| {
                model == name.name || model.split_once('/') == Some((&name.user, &name.name))
            })
        };
        let lists = |service: &&Arc<Service>| {
            lock(&service.state)
                .route
                .models
                .iter()
                .any(|own| Some(&**own) == model)
        };
        let mut found = Vec::from_iter(self.of(caller).filter(is_named));
        if found.is_empty() {
            found.extend(self.of(caller).filter(lists));
        }
        match found[..] {
            [] => Err(self.unknown(
                caller,
                "model_not_found",
                &format!(
                    "no service has the model `{}`; one that lists no models is at /services/USER/NAME/v1",
                    model.unwrap_or_default()
                ),
            )),
            [service] => {
                let first = lock(&service.state).route.models.first().cloned();
                Ok((Arc::clone(service), first.filter(|_| !lists(&service))))
            }
            _ => {
                let names = Vec::from_iter(
                    found
                        .iter()
                        .take(MOST_NAMED)
                        .map(|service| service.name.to_string()),
                )
                .join(", ");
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
