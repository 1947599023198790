//! Scheduled backups, which the leader writes to an object store.
//!
//! ```text
//! backups/SERIES/NUMBER-TIME.backup             the file of `berth backup`, written once its chunks are there
//! backups/SERIES/NUMBER-TIME.chunks             the paths of the chunks that it needs, for the retention
//! backups/SERIES/uploads/USER_HASH/CHUNK_HASH   as in a data directory, and shared by the series' backups
//! ```
//!
//! The store is the only record of the schedule, so any leader continues it, and reports only backups that exist.

pub(crate) mod names;
mod schedule;
pub(crate) mod series;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow};
use berth_api::BackupStatus;
use berth_object_store::{CancellationToken, StoreClient};
use berth_proto::chunk::parse_index;
use berth_replica::Input;
use berth_tls::now_ms;
use tokio::task::{JoinSet, spawn_blocking};
use tracing::{info, warn};

use crate::chunk_store::{chunk_path, get_or_fetch};
use crate::config::BackupConfig;
use crate::inbox::InboxMessage;
use crate::service::backup::{self, BackupWriter};
use crate::shared::MasterContext;
use names::{BACKUPS_DIR, BackupName, series_name};
use series::{BackupSeries, SeriesListing};

const RETRY_PAUSE_MS: u64 = 120_000;
const BOOTSTRAP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many chunks of uploads travel at a time.
pub(crate) const PARALLEL_CHUNKS: usize = 16;

/// Makes backups whenever this master leads. Returns only once the event loop has ended.
pub(crate) async fn run(shared: &MasterContext, config: Option<&BackupConfig>) {
    let Some(config) = config else {
        return std::future::pending().await;
    };
    let Some(every) = config.every else {
        return std::future::pending().await;
    };
    let mut leader = shared.leader.clone();
    while leader.wait_for(|leader| leader.is_self).await.is_ok() {
        let mut task = BackupTask {
            shared,
            config,
            cancellation: CancellationToken::new(),
            status: BackupStatus {
                interval_ms: every.as_millis() as u64,
                ..BackupStatus::default()
            },
        };
        tokio::select! {
            _ = leader.wait_for(|leader| !leader.is_self) => {}
            () = task.follow_schedule() => {}
        }
        drop(task);
        publish(shared, None).await;
    }
}

async fn publish(shared: &MasterContext, status: Option<BackupStatus>) {
    let input = Input::BackupsChecked(status);
    shared.inbox.send(InboxMessage::Input(input)).await;
}

/// Lives as long as this master leads.
struct BackupTask<'a> {
    shared: &'a MasterContext,
    config: &'a BackupConfig,
    cancellation: CancellationToken,
    status: BackupStatus,
}

impl Drop for BackupTask<'_> {
    /// Blocking calls outlive their future, and a deposed leader must stop writing and deleting.
    fn drop(&mut self) {
        self.cancellation.cancel();
    }
}

impl BackupTask<'_> {
    async fn follow_schedule(&mut self) {
        loop {
            let interval_ms = self.status.interval_ms;
            let pause_ms = match self.back_up_if_due().await {
                Ok(()) => schedule::due_in_ms(self.status.last_ms, now_ms(), interval_ms),
                Err(error) => {
                    self.status.error = format!("{error:#}");
                    RETRY_PAUSE_MS.min(interval_ms)
                }
            };
            if !self.status.error.is_empty() {
                warn!(error = %self.status.error, "scheduled backups are failing");
            }
            publish(self.shared, Some(self.status.clone())).await;
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    async fn back_up_if_due(&mut self) -> Result<()> {
        let series = self.open_series().await?;
        let reader = series.clone();
        let listing = spawn_blocking(move || reader.list()).await??;
        self.set_newest(&series, listing.backups.last().copied())?;
        if schedule::due_in_ms(self.status.last_ms, now_ms(), self.status.interval_ms) > 0 {
            self.status.error.clear();
            return Ok(());
        }
        publish(self.shared, Some(self.status.clone())).await;

        let name = BackupName::after(listing.backups.last().copied(), now_ms());
        let backup = backup::prepare(self.shared)
            .await
            .map_err(|error| anyhow!(error.message))?;
        let chunks = self.store_uploads(&series, &listing, &backup).await?;
        let writer = series.clone();
        spawn_blocking(move || writer.write_backup(name, &backup)).await??;
        self.set_newest(&series, Some(name))?;
        self.status.error.clear();
        info!(url = %self.status.last_url, "made a backup");

        let retention = self.config.retention;
        let prune = move || {
            series.write_chunk_list(name, &chunks)?;
            series.prune(listing, name, retention)
        };
        // The backup is complete, so this is tried again only after the next one.
        if let Err(error) = spawn_blocking(prune).await? {
            self.status.error = format!("cannot delete old backups: {error}");
        }
        Ok(())
    }

    fn set_newest(&mut self, series: &BackupSeries, newest: Option<BackupName>) -> Result<()> {
        self.status.last_ms = newest.map(BackupName::created_ms);
        self.status.last_url = match newest {
            Some(name) => series.backup_url(name)?.to_string(),
            None => String::new(),
        };
        Ok(())
    }

    /// Reads the keys afresh, so that they can be rotated.
    async fn open_series(&self) -> Result<BackupSeries> {
        while self.shared.cluster_id() == 0 {
            tokio::time::sleep(BOOTSTRAP_POLL_INTERVAL).await;
        }
        let state = self.shared.current_state().await?;
        let name = series_name(&state);
        let credentials = self
            .config
            .connection
            .credentials()
            .map_err(anyhow::Error::msg)?;
        let root = self.config.url.clone();
        let url = root.join(BACKUPS_DIR)?.join(&name)?;
        let store = spawn_blocking(move || StoreClient::open(&root, &credentials)).await??;
        let store = store.with_cancellation(self.cancellation.clone());
        Ok(BackupSeries { store, url })
    }

    /// Stores the chunks of the backup's uploads that the series lacks, and returns the paths of all.
    async fn store_uploads(
        &self,
        series: &BackupSeries,
        listing: &SeriesListing,
        backup: &BackupWriter,
    ) -> Result<BTreeSet<String>> {
        let mut needed = BTreeSet::new();
        let mut writes = JoinSet::new();
        for (user, index) in &backup.uploads {
            let index_data = get_or_fetch(self.shared, user, index).await;
            let mut hashes = parse_index(&index_data.unwrap_or_default());
            hashes.push(index.clone());
            for sha256 in hashes {
                let path = chunk_path(user, &sha256);
                if !needed.insert(path.clone()) || listing.chunks.contains(&path) {
                    continue;
                }
                // One broken job must not keep the whole cluster from being backed up.
                let Some(data) = get_or_fetch(self.shared, user, &sha256).await else {
                    warn!(%user, %index, "no master has all of an upload, so the backup lacks it");
                    break;
                };
                let url = series.url.join(&path)?;
                let store = series.store.clone();
                writes.spawn_blocking(move || store.put(&url, &data));
                if writes.len() >= PARALLEL_CHUNKS
                    && let Some(written) = writes.join_next().await
                {
                    written??;
                }
            }
        }
        while let Some(written) = writes.join_next().await {
            written??;
        }
        Ok(needed)
    }
}
