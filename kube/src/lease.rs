//! Leader election among bridges. The leader pauses while it cannot renew the Lease, and stops once another bridge has
//! taken over.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use tokio::time::{sleep, timeout};

pub(crate) struct BridgeLease {
    api: Api<api::Lease>,
    name: String,
    holder: String,
    duration: Duration,
    /// The Lease's resource version, and the local time at which it was first seen. Other hosts' clocks are not
    /// trusted.
    last_observed: (Option<String>, Instant),
    /// The time until which this bridge is certain to hold the Lease.
    pub(crate) valid_until: Rc<Cell<Instant>>,
}

impl BridgeLease {
    pub(crate) fn new(kube: &kube::Client, name: String, duration: Duration) -> Self {
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "berth-kube".into());
        Self {
            api: Api::default_namespaced(kube.clone()),
            name,
            holder: format!("{host}_{}", uuid::Uuid::now_v7()),
            duration,
            last_observed: (None, Instant::now()),
            valid_until: Rc::new(Instant::now().into()),
        }
    }

    /// Keeps acquiring or renewing the Lease. Returns once this bridge holds it (`is_held`), or once another does
    /// (`!is_held`).
    pub(crate) async fn poll_until(&mut self, is_held: bool) {
        loop {
            match timeout(crate::CALL_TIMEOUT, self.try_acquire()).await {
                Ok(Ok(acquired)) if acquired == is_held => return,
                Ok(Err(kube::Error::Api(status))) if status.code == 409 => {}
                Ok(Err(error)) => {
                    tracing::warn!(
                        "cannot take the lease: {}",
                        crate::writes::error_message(&error)
                    )
                }
                Ok(Ok(_)) | Err(_) => {}
            }
            sleep(self.duration / 7).await;
        }
    }

    async fn try_acquire(&mut self) -> kube::Result<bool> {
        let started = Instant::now();
        let mut lease = self.api.get_opt(&self.name).await?.unwrap_or_default();
        if self.last_observed.0 != lease.metadata.resource_version {
            self.last_observed = (lease.metadata.resource_version.clone(), Instant::now());
        }
        let spec = lease.spec.get_or_insert_default();
        let now = Some(MicroTime(Timestamp::now()));
        let holder = spec
            .holder_identity
            .replace(self.holder.clone())
            .unwrap_or_default();
        if holder != self.holder {
            let duration_secs = spec.lease_duration_seconds.unwrap_or(0).unsigned_abs();
            if !holder.is_empty() && self.last_observed.1.elapsed().as_secs() < duration_secs.into()
            {
                return Ok(false);
            }
            spec.acquire_time.clone_from(&now);
            spec.lease_transitions = Some(
                spec.lease_transitions
                    .map_or(0, |count| count.saturating_add(1)),
            );
        }
        spec.renew_time = now;
        spec.lease_duration_seconds = Some(self.duration.as_secs() as i32);
        match lease.metadata.name.replace(self.name.clone()) {
            Some(_) => {
                self.api
                    .replace(&self.name, &PostParams::default(), &lease)
                    .await?
            }
            None => self.api.create(&PostParams::default(), &lease).await?,
        };
        self.valid_until.set(started + self.duration);
        Ok(true)
    }

    /// Releases the Lease on a best-effort basis, so that the next bridge need not wait for it to expire.
    pub(crate) async fn release(&self) {
        let release = async {
            let mut lease = self.api.get(&self.name).await.ok()?;
            lease
                .spec
                .as_mut()?
                .holder_identity
                .take()
                .filter(|holder| *holder == self.holder)?;
            self.api
                .replace(&self.name, &PostParams::default(), &lease)
                .await
                .ok()
        };
        let _ = timeout(2 * crate::RETRY_DELAY, release).await;
    }
}
