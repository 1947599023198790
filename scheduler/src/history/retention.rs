//! Optional retention limit for the job history: exports and then deletes old finished jobs.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use berth_config::ConfigSection;
use berth_state::{FinishedJob, query};
use berth_types::{ApiError, ErrorKind, JobId};

use super::archive::HistoryArchive;
use super::decode;

/// Records that are deleted at once. Appends wait meanwhile.
const PURGE_BATCH: usize = 512;
/// Fair share, reports and nightly training read recent history.
const MIN_RETENTION: Duration = Duration::from_secs(86_400);

/// The `[history]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryRetention {
    /// How long a finished job is kept; for ever if `None`.
    pub keep: Option<Duration>,
    /// The directory that jobs are written to before they are deleted.
    pub export: Option<PathBuf>,
}

impl HistoryRetention {
    pub(crate) fn read(mut section: ConfigSection<'_>) -> Self {
        let keep = section.duration("keep");
        let export = section.absolute_path("export").map(PathBuf::from);
        if keep.is_some_and(|keep| keep < MIN_RETENTION) {
            section.add_error("keep", "shorter than a day", "such as \"365d\"");
        }
        if export.is_some() && keep.is_none() && !section.has_error("keep") {
            section.add_error("export", "only deleted jobs are exported", "set `keep` too");
        }
        Self { keep, export }
    }

    /// Deletes one batch of expired records, and returns their number.
    ///
    /// Ages count from the newest record, not from the clock: a wrong clock then deletes nothing.
    pub(super) fn purge(&self, archive: &HistoryArchive) -> anyhow::Result<usize> {
        let newest_first = true;
        let last_record = archive.store.scan(u64::MAX, 1, newest_first)?.pop();
        let newest = last_record.and_then(|(.., data)| decode(&data));
        let (Some(keep), Some(newest)) = (self.keep, newest) else {
            return Ok(0);
        };
        let now_ms = newest.ended_ms.min(berth_tls::now_ms());
        let cutoff_ms = now_ms.saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));

        // Only a prefix of the history is purged, so stop at the first record that is unreadable or too young.
        let oldest = archive.store.scan(0, PURGE_BATCH, !newest_first)?;
        let jobs = oldest.iter().map_while(|(.., data)| decode(data));
        let expired: Vec<_> = jobs.take_while(|job| job.ended_ms < cutoff_ms).collect();
        let Some(last) = expired.last() else {
            return Ok(0);
        };

        if let Some(dir) = &self.export {
            export(dir, &expired).with_context(|| format!("cannot export to {}", dir.display()))?;
        }
        archive.store.purge(&oldest[..expired.len()])?;
        archive.index.forget_through(last.seq);
        Ok(expired.len())
    }
}

/// The error for a job whose record was purged. Not `NotFound`, after which clients would treat the id as a prefix of
/// another job's.
pub(crate) fn purged_error(job: JobId) -> ApiError {
    let message = format!("job {job} is over, and its record was deleted after `history.keep`");
    let hint = "an admin finds it in the directory of `history.export`, if that is set";
    ApiError::new(
        ErrorKind::FailedPrecondition,
        "HISTORY_DELETED",
        message,
        hint,
    )
}

/// Appends each job to the file of the month in which it ended, durably.
fn export(dir: &Path, jobs: &[FinishedJob]) -> std::io::Result<()> {
    let month = |job: &FinishedJob| {
        let ended = jiff::Timestamp::from_millisecond(job.ended_ms.cast_signed());
        ended.unwrap_or_default().strftime("%Y-%m").to_string()
    };
    std::fs::create_dir_all(dir)?;
    for same_month in jobs.chunk_by(|previous, next| month(previous) == month(next)) {
        let path = dir.join(format!("jobs-{}.jsonl", month(&same_month[0])));
        // The file is private because it contains the jobs' environments.
        let mut file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        let line = |job| format!("{}\n", berth_job::json::full(&query::finished_view(job)));
        let old_len = file.metadata()?.len();
        let text: String = same_month.iter().map(line).collect();
        let written = file.write_all(text.as_bytes());
        if let Err(error) = written.and_then(|()| file.sync_all()) {
            // A partial line would corrupt the next one.
            file.set_len(old_len)?;
            return Err(error);
        }
    }
    File::open(dir)?.sync_all()
}
