//! Berth's jobs, steps, nodes and queues in the formats of Slurm's commands. What Berth does not know is empty or `N/A`.

mod format;
mod job_fields;
pub mod json;
mod json_defaults;
pub mod nodes;
pub mod rows;
pub mod sacct;
pub mod sacctmgr;
pub mod scontrol;
pub mod select;
pub mod sinfo;
pub mod squeue;
pub mod sreport;
pub mod sshare;
mod teams;
pub(crate) mod units;

use std::collections::BTreeMap;

use jiff::tz::TimeZone;

pub use format::names;

/// What a host knows by itself.
#[derive(Clone, Debug)]
pub struct Site {
    /// Its clock.
    pub now_ms: u64,
    /// Its time zone.
    pub zone: TimeZone,
    /// `SLURM_TIME_FORMAT`, for `strftime`; ISO 8601 if it has no `%`.
    pub time_format: String,
    /// Who asks.
    pub user: String,
    /// The users that it has accounts for.
    pub accounts: BTreeMap<String, Ids>,
    /// Sizes stay in MiB.
    pub keeps_units: bool,
}

/// Of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ids {
    /// Their number.
    pub uid: u32,
    /// That of their group.
    pub gid: u32,
    /// Its name.
    pub group: String,
}

impl Site {
    /// A moment in the caller's zone and format.
    pub fn time(&self, ms: u64) -> String {
        let usual = "%Y-%m-%dT%H:%M:%S";
        let own = Some(self.time_format.as_str()).filter(|own| own.contains('%'));
        own.and_then(|own| self.formatted(own, ms))
            .or_else(|| self.formatted(usual, ms))
            .unwrap_or_default()
    }

    fn formatted(&self, format: &str, ms: u64) -> Option<String> {
        let at = jiff::Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()?;
        jiff::fmt::strtime::format(format, &at.to_zoned_datetime(self.zone.clone())).ok()
    }

    /// The first line of long lists.
    pub fn date_line(&self) -> String {
        self.formatted("%a %b %d %H:%M:%S %Y\n", self.now_ms)
            .unwrap_or_default()
    }

    fn time_or(&self, ms: Option<u64>, none: &str) -> String {
        ms.map_or_else(|| none.to_owned(), |ms| self.time(ms))
    }

    /// Something of a user's account; `N/A` if this host does not know the user.
    fn account_field(&self, user: &str, field: fn(&Ids) -> String) -> String {
        self.accounts
            .get(user)
            .map_or_else(|| job_fields::NONE.to_owned(), field)
    }
}

/// Users' text must not move a terminal's cursor or begin a line.
fn plain(text: impl Into<String>) -> String {
    let text = text.into();
    match text.bytes().any(|byte| !matches!(byte, b' '..=b'~')) {
        true => text.replace(char::is_control, " "),
        false => text,
    }
}
