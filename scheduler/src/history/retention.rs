//! Deleting old finished jobs, if the operator asks for it, after they are exported.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use berth_config::Section;
use berth_state::{FinishedJob, query};
use berth_types::{ApiError, ErrorKind, JobId};

use super::archive::Archive;
use super::decode;

/// Records that are deleted at once. Appends wait meanwhile.
const AT_ONCE: usize = 512;
/// Fair share, reports and nightly training read the last days.
const LEAST: Duration = Duration::from_secs(86_400);

/// `[history]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// How long a finished job is kept; for ever if `None`.
    pub keep: Option<Duration>,
    /// The directory that jobs are written to before they are deleted.
    pub export: Option<PathBuf>,
}

impl Retention {
    pub(crate) fn read(mut section: Section<'_>) -> Self {
        let keep = section.duration("keep");
        let export = section.absolute("export").map(PathBuf::from);
        if keep.is_some_and(|keep| keep < LEAST) {
            section.fault("keep", "shorter than a day", "such as \"365d\"");
        }
        if export.is_some() && keep.is_none() && !section.is_faulty("keep") {
            section.fault("export", "only deleted jobs are exported", "set `keep` too");
        }
        Self { keep, export }
    }

    /// Deletes some of the oldest records, and says how many.
    ///
    /// Ages count from the newest record, not from the clock: a wrong clock then deletes nothing.
    pub(super) fn purge(&self, archive: &Archive) -> anyhow::Result<usize> {
        let newest = archive.store.scan(u64::MAX, 1, true)?.pop();
        let (Some(keep), Some(newest)) = (self.keep, newest.and_then(|(.., data)| decode(&data)))
        else {
            return Ok(0);
        };
        let now_ms = newest.ended_ms.min(berth_tls::now_ms());
        let before_ms = now_ms.saturating_sub(u64::try_from(keep.as_millis()).unwrap_or(u64::MAX));
        let records = archive.store.scan(0, AT_ONCE, false)?;
        let jobs = records.iter().map_while(|(.., data)| decode(data));
        let old = Vec::from_iter(jobs.take_while(|job| job.ended_ms < before_ms));
        let Some(last) = old.last() else {
            return Ok(0);
        };
        if let Some(dir) = &self.export {
            export(dir, &old).with_context(|| format!("cannot export to {}", dir.display()))?;
        }
        archive.store.purge(&records[..old.len()])?;
        archive.index.forget_through(last.seq);
        Ok(old.len())
    }
}

/// The answer about a job whose record is deleted. After `NotFound`, clients would take the id for the start of another job's.
pub(crate) fn deleted(job: JobId) -> ApiError {
    let what = format!("job {job} is over, and its record was deleted after `history.keep`");
    let hint = "an admin finds it in the directory of `history.export`, if that is set";
    ApiError::new(ErrorKind::FailedPrecondition, "HISTORY_DELETED", what, hint)
}

/// Appends each job to the file of the month in which it ended, durably.
fn export(dir: &Path, jobs: &[FinishedJob]) -> std::io::Result<()> {
    let month = |job: &FinishedJob| {
        let ended = jiff::Timestamp::from_millisecond(job.ended_ms.cast_signed());
        ended.unwrap_or_default().strftime("%Y-%m").to_string()
    };
    std::fs::create_dir_all(dir)?;
    for jobs in jobs.chunk_by(|one, next| month(one) == month(next)) {
        let path = dir.join(format!("jobs-{}.jsonl", month(&jobs[0])));
        // Jobs' environments are in it.
        let mut file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        let line = |job| format!("{}\n", berth_job::json::full(&query::finished_view(job)));
        let length = file.metadata()?.len();
        let written = file.write_all(String::from_iter(jobs.iter().map(line)).as_bytes());
        if let Err(error) = written.and_then(|()| file.sync_all()) {
            // Half a line would spoil the next one.
            file.set_len(length)?;
            return Err(error);
        }
    }
    File::open(dir)?.sync_all()
}
