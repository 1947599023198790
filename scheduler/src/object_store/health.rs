//! Every master probes the site's store, since each has its own keys and mounts, and may become the leader.

use std::sync::PoisonError;
use std::time::Duration;

use berth_object_store::StoreClient;
use tracing::{info, warn};

use super::probes::PROBE_TIMEOUT;
use super::workers::StorePurpose;
use super::{MasterStores, site_location, with_store};
use crate::shared::MasterContext;

const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// Short, so that an admin soon sees whether a repair has worked.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl MasterStores {
    /// `None` without a store, and until the first probe has ended.
    pub(crate) fn site_health(&self) -> Option<Result<(), String>> {
        let health = self.site_health.lock();
        health.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_site_health(&self, result: Result<(), String>) {
        let mut health = self
            .site_health
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let was_failing = matches!(*health, Some(Err(_)));
        match &result {
            Err(error) if !was_failing => warn!(%error, "the site's object store fails"),
            Ok(()) if was_failing => info!("the site's object store works again"),
            _ => {}
        }
        *health = Some(result);
    }
}

/// Never returns.
pub(crate) async fn run(shared: &MasterContext) {
    let Some(site) = &shared.object_store.site else {
        return std::future::pending().await;
    };
    loop {
        let result = with_store(
            shared,
            site_location(site),
            StorePurpose::Maintenance,
            PROBE_TIMEOUT,
            StoreClient::probe_write,
        )
        .await;
        let pause = if result.is_ok() {
            PROBE_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        shared
            .stores
            .set_site_health(result.map_err(|error| error.to_string()));
        tokio::time::sleep(pause).await;
    }
}
