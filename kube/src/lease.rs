//! One bridge works at a time. It pauses while it cannot renew the lease, and stops once another has taken over.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1 as api;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, PostParams};
use tokio::time::{sleep, timeout};

pub(crate) struct Lease {
    api: Api<api::Lease>,
    name: String,
    holder: String,
    duration: Duration,
    /// Its version, and since when. No clock of another host is trusted.
    seen: (Option<String>, Instant),
    /// Until when it is this bridge's for certain.
    pub(crate) ends: Rc<Cell<Instant>>,
}

impl Lease {
    pub(crate) fn new(kube: &kube::Client, name: String, duration: Duration) -> Self {
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "berth-kube".into());
        Self {
            api: Api::default_namespaced(kube.clone()),
            name,
            holder: format!("{host}_{}", uuid::Uuid::now_v7()),
            duration,
            seen: (None, Instant::now()),
            ends: Rc::new(Instant::now().into()),
        }
    }

    /// Takes or renews it again and again, until it is this bridge's or another's.
    pub(crate) async fn until(&mut self, is_held: bool) {
        loop {
            match timeout(crate::TIMEOUT, self.take()).await {
                Ok(Ok(found)) if found == is_held => return,
                Ok(Err(kube::Error::Api(status))) if status.code == 409 => {}
                Ok(Err(error)) => {
                    tracing::warn!("cannot take the lease: {}", crate::writes::words(&error))
                }
                Ok(Ok(_)) | Err(_) => {}
            }
            sleep(self.duration / 7).await;
        }
    }

    async fn take(&mut self) -> kube::Result<bool> {
        let began = Instant::now();
        let mut lease = self.api.get_opt(&self.name).await?.unwrap_or_default();
        if self.seen.0 != lease.metadata.resource_version {
            self.seen = (lease.metadata.resource_version.clone(), Instant::now());
        }
        let (spec, now) = (
            lease.spec.get_or_insert_default(),
            Some(MicroTime(Timestamp::now())),
        );
        let holder = spec
            .holder_identity
            .replace(self.holder.clone())
            .unwrap_or_default();
        if holder != self.holder {
            let lasts = spec.lease_duration_seconds.unwrap_or(0).unsigned_abs();
            if !holder.is_empty() && self.seen.1.elapsed().as_secs() < lasts.into() {
                return Ok(false);
            }
            spec.acquire_time.clone_from(&now);
            spec.lease_transitions = Some(
                spec.lease_transitions
                    .map_or(0, |count| count.saturating_add(1)),
            );
        }
        (spec.renew_time, spec.lease_duration_seconds) =
            (now, Some(self.duration.as_secs() as i32));
        match lease.metadata.name.replace(self.name.clone()) {
            Some(_) => {
                self.api
                    .replace(&self.name, &PostParams::default(), &lease)
                    .await?
            }
            None => self.api.create(&PostParams::default(), &lease).await?,
        };
        self.ends.set(began + self.duration);
        Ok(true)
    }

    /// Spares the next bridge the wait, if the API server answers.
    pub(crate) async fn release(&self) {
        let release = async {
            let mut lease = self.api.get(&self.name).await.ok()?;
            lease
                .spec
                .as_mut()?
                .holder_identity
                .take()
                .filter(|own| *own == self.holder)?;
            self.api
                .replace(&self.name, &PostParams::default(), &lease)
                .await
                .ok()
        };
        let _ = timeout(2 * crate::PAUSE, release).await;
    }
}
