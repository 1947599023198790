//! The names of backups and their directories in a store.

use std::fmt;

use berth_state::State;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

pub(crate) const BACKUPS_DIR: &str = "backups";
pub(crate) const BACKUP_SUFFIX: &str = ".backup";
const TIME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ";

/// The cluster's id and its first job id. A restore thus begins a new series, and neither a rehearsal nor a restore of
/// the wrong backup displaces the original's.
pub(super) fn series_name(state: &State) -> String {
    format!(
        "{:016x}-{}",
        state.cluster_id,
        state.restored.first_job.max(1)
    )
}

pub(crate) fn is_series_name(name: &str) -> bool {
    let Some((cluster, first_job)) = name.split_once('-') else {
        return false;
    };
    cluster.len() == 16
        && u64::from_str_radix(cluster, 16).is_ok()
        && first_job.parse::<u64>().is_ok()
}

/// Ordered by number first, so that a wrong clock cannot make an old backup the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    number: u64,
    /// In whole seconds.
    created: Timestamp,
}

impl BackupName {
    pub(super) fn after(newest: Option<Self>, now_ms: u64) -> Self {
        Self {
            number: newest.map_or(1, |name| name.number.saturating_add(1)),
            created: Timestamp::from_second((now_ms / 1_000) as i64).unwrap_or_default(),
        }
    }

    /// Accepts only what `Display` writes, followed by `suffix`.
    pub(super) fn parse(file: &str, suffix: &str) -> Option<Self> {
        let text = file.strip_suffix(suffix)?;
        let (number, time) = text.split_once('-')?;
        let time = DateTime::strptime(TIME_FORMAT, time).ok()?;
        let name = Self {
            number: number.parse().ok()?,
            created: Offset::UTC.to_timestamp(time).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }

    pub(super) fn created_ms(self) -> u64 {
        u64::try_from(self.created.as_millisecond()).unwrap_or(0)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:06}-{}",
            self.number,
            self.created.strftime(TIME_FORMAT)
        )
    }
}
