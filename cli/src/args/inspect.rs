//! `berth jobs`, `berth logs`, `berth events` and `berth report`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_job::timestamp::{self, Nearest};
use clap::Args;

use super::values::duration;
use crate::submitter::LocalFiles;

/// `berth jobs`.
#[derive(Debug, Args)]
pub(crate) struct Jobs {
    /// Only jobs in these states (comma-separated): pending, running, failed …, or Slurm's codes PD, R, F …
    #[arg(short = 't', long, value_delimiter = ',', visible_alias = "states")]
    pub(crate) state: Vec<String>,
    /// Only this user's jobs
    #[arg(short, long)]
    pub(crate) user: Option<String>,
    /// Only my jobs
    #[arg(long, conflicts_with = "user")]
    pub(crate) me: bool,
    /// Only jobs of this queue
    #[arg(short, long, visible_alias = "partition")]
    pub(crate) queue: Option<String>,
    /// Only jobs of this team and of the teams below it
    #[arg(long, value_name = "NAME")]
    pub(crate) team: Option<String>,
    /// Only jobs whose name has this prefix
    #[arg(short, long)]
    pub(crate) name: Option<String>,
    /// List the elements of this job array
    #[arg(long, value_name = "ID")]
    pub(crate) array: Option<u64>,
    /// Include finished jobs; tables show them at the end, newest last
    #[arg(short, long)]
    pub(crate) all: bool,
    /// Maximum number of jobs to list [default: 100, or all with `-o name`]
    #[arg(long)]
    pub(crate) limit: Option<u32>,
    /// Continue a previous listing from its page token; jobs can be skipped or repeated if the queue has changed since
    #[arg(long, value_name = "TOKEN")]
    pub(crate) page_token: Option<u64>,
    /// Refresh the list until Ctrl-C
    #[arg(short, long)]
    pub(crate) watch: bool,
    /// Refresh interval for --watch
    #[arg(long, value_parser = duration, default_value = "2s")]
    pub(crate) interval: Duration,
}

/// `berth logs`.
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Job id, id prefix or name
    pub(crate) id: String,
    /// Stream the output until the job ends
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Rank of the worker
    #[arg(short, long, default_value_t = 0)]
    pub(crate) rank: u32,
    /// Show all workers, with each line prefixed by its rank
    #[arg(long, conflicts_with = "rank")]
    pub(crate) all: bool,
    /// Attempt of a restarted job, counted from 1 [default: the latest]
    #[arg(short, long)]
    pub(crate) attempt: Option<u32>,
    /// Only standard error
    #[arg(long)]
    pub(crate) stderr: bool,
    /// Only standard output
    #[arg(long, conflicts_with = "stderr")]
    pub(crate) stdout: bool,
    /// Only the last lines of standard output, and of standard error
    #[arg(long, value_name = "LINES")]
    pub(crate) tail: Option<u64>,
    /// Only the last bytes of standard output, and of standard error
    #[arg(long, value_name = "BYTES", conflicts_with = "tail")]
    pub(crate) tail_bytes: Option<u64>,
}

/// `berth events`.
#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Stream events as they happen
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Only events of this job (id, id prefix or name)
    #[arg(long)]
    pub(crate) job: Option<String>,
    /// Only newer events: 5m, 2h or 1d ago, a date, or a time such as 14:30 (UTC), 14:30+02:00 or "14:30 Europe/Berlin"; or the number of an event
    #[arg(long, value_name = "WHEN", value_parser = since, default_value = "1", hide_default_value = true)]
    pub(crate) since: Since,
    /// With --follow: skip past events
    #[arg(long, requires = "follow")]
    pub(crate) new: bool,
}

/// `berth report`.
#[derive(Debug, Args)]
pub(crate) struct Report {
    /// Group by queue, with utilisation, for up to 31 days; or by team, for any period
    #[arg(long, value_name = "GROUP", value_parser = ["queue", "team"], default_value = "queue")]
    pub(crate) by: String,
    /// Start of the period: 24h, a date, or a time such as "08:00 Europe/Berlin"; counted in whole hours
    #[arg(long, value_name = "WHEN", value_parser = start, default_value = "24h")]
    pub(crate) since: Moment,
    /// With --by team: end of the period; a date means the start of that day, in UTC [default: now]
    #[arg(long, value_name = "WHEN", value_parser = end)]
    pub(crate) until: Option<Moment>,
}

/// A time that is given as a span or as a date.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// Since the Unix epoch.
    pub(crate) at_ms: u64,
    /// `None` in the future.
    pub(crate) ago: Option<Duration>,
}

/// Where events begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Since {
    /// At this number.
    Number(u64),
    /// So long before now.
    Ago(Duration),
    /// At this time, in milliseconds since the Unix epoch.
    At(u64),
}

fn since(text: &str) -> Result<Since, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    since_at(text.trim(), now.unwrap_or_default())
}

fn since_at(text: &str, now: Duration) -> Result<Since, String> {
    if let Ok(number) = text.parse() {
        return Ok(Since::Number(number));
    }
    super::values::refuse_months(text)?;
    if let Ok(ago) = humantime::parse_duration(text) {
        return Ok(Since::Ago(ago));
    }
    let at = past(text, now)?;
    Ok(Since::At(u64::try_from(at.as_millis()).unwrap_or(u64::MAX)))
}

fn start(text: &str) -> Result<Moment, String> {
    let past = Some(end(text)?).filter(|moment| moment.ago.is_some());
    past.ok_or_else(|| "that time is in the future; give an earlier time".to_owned())
}

fn end(text: &str) -> Result<Moment, String> {
    moment_at(text.trim(), UNIX_EPOCH.elapsed().unwrap_or_default())
}

fn moment_at(text: &str, now: Duration) -> Result<Moment, String> {
    super::values::refuse_months(text)?;
    let at = humantime::parse_duration(text)
        .map_or_else(|_| past(text, now), |ago| Ok(now.saturating_sub(ago)))?;
    Ok(Moment {
        at_ms: u64::try_from(at.as_millis()).unwrap_or(u64::MAX),
        ago: now.checked_sub(at),
    })
}

/// Since the epoch. A time of day that is still to come was yesterday's.
fn past(text: &str, now: Duration) -> Result<Duration, String> {
    let at = timestamp::read(text, now, Nearest::Previous, &LocalFiles);
    let at = at.map_err(|wrong| format!("it {}; {}", wrong.what, wrong.hint))?;
    let hint = "give how long ago, such as 5m, 2h or 1d; a date such as 2026-12-24; or a time such as 14:30 (UTC) or \
         \"2026-12-24 14:30 Europe/Berlin\"";
    at.ok_or_else(|| hint.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_begin_at_a_number_a_span_or_a_time() {
        // 2026-12-24 12:00:00 UTC.
        let now = Duration::from_secs(1_798_113_600);
        let hours = |h: u64| Since::At((now.as_secs() - h * 3_600) * 1_000);
        for (text, expected) in [
            ("1", Since::Number(1)),
            ("5m", Since::Ago(Duration::from_secs(300))),
            ("2h", Since::Ago(Duration::from_secs(7_200))),
            ("2026-12-24", hours(12)),
            ("2026-12-24 10:00", hours(2)),
            ("2026-12-24T10:00:00Z", hours(2)),
            ("10:00", hours(2)),
            ("11:00:00", hours(1)),
            ("13:00", hours(23)),
            ("13:00+02:00", hours(1)),
            ("2026-12-24 10:00 Europe/Berlin", hours(3)),
            ("yesterday", hours(36)),
        ] {
            assert_eq!(since_at(text, now), Ok(expected), "{text}");
        }
        for text in ["3h", "10:00 Europe/Berlin"] {
            assert_eq!(
                moment_at(text, now).unwrap().ago,
                Some(Duration::from_secs(3 * 3_600))
            );
        }
        assert!(start("tomorrow").is_err());
        for bad in ["", "soon", "2026-13-01", "25:00", "-5m"] {
            assert!(since_at(bad, now).is_err(), "{bad}");
        }
    }
}
