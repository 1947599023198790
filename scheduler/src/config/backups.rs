//! The `[backups]` table.

use std::ops::RangeInclusive;
use std::time::Duration;

use berth_config::ConfigSection;
use berth_types::StoreUrl;

use super::object_store::{ObjectStoreConfig, StoreConnection, read_url};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(3_600);
const INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(30 * 86_400);
const MAX_KEPT: u64 = 1_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupConfig {
    /// The root of the table's own store, or else of the site's.
    pub url: StoreUrl,
    pub connection: StoreConnection,
    /// `None` if the leader makes no backups.
    pub every: Option<Duration>,
    pub retention: BackupRetention,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupRetention {
    /// How many of the newest backups stay.
    pub keep: usize,
    /// How many days keep their last backup too. Days without a backup do not count.
    pub keep_daily: usize,
}

/// Returns `None` if there is no store for backups.
pub(super) fn read(
    mut section: ConfigSection<'_>,
    store: &ObjectStoreConfig,
) -> Option<BackupConfig> {
    let is_off = section.take_if_equals("every", "off");
    let every = section.duration_within("every", INTERVAL_RANGE);
    let keep = section.count("keep", 1..=MAX_KEPT);
    let keep_daily = section.count("keep_daily", 0..=MAX_KEPT);
    let own_url = read_url(&mut section);
    let mut connection = StoreConnection::read(&mut section, own_url.as_ref());
    let url = if let Some(url) = own_url {
        url
    } else if let Some(site) = &store.site {
        connection = store.connection.clone();
        site.url.clone()
    } else {
        let expects_backups = every.is_some() || keep.is_some() || keep_daily.is_some();
        if expects_backups && !is_off && !section.has_error("url") {
            section.add_error(
                "url",
                "backups have no store",
                "set it, or `object_store.url`",
            );
        }
        return None;
    };
    Some(BackupConfig {
        url,
        connection,
        every: (!is_off).then_some(every.unwrap_or(DEFAULT_INTERVAL)),
        retention: BackupRetention {
            keep: keep.unwrap_or(24) as usize,
            keep_daily: keep_daily.unwrap_or(7) as usize,
        },
    })
}
