//! Durable checkpoints, which are in an object store: a job's settings for them, and their status.

use serde::{Deserialize, Serialize};

use crate::validation::ErrorList;
use crate::{CheckpointRecord, CheckpointSpec, JobId, JobSpec, JobView, StoreUrl, ValidationError};

/// Begins a `checkpoint.from` that names a job: by its id, or until a workflow is accepted, by its key there.
pub const FROM_JOB_PREFIX: &str = "job:";

/// Leaves half of S3's longest key to the job's directory and the names of its files.
const MAX_ROOT_BYTES: usize = 512;

/// The kind of the event for a checkpoint that has been committed in the store.
pub const DURABLE_EVENT: &str = "job.checkpoint_durable";
/// The kind of the event for the first of consecutive failures of a job's store.
pub const STORE_FAILED_EVENT: &str = "job.store_failed";
/// The kind of the event for a job that ends before its last checkpoint is durable.
pub const NOT_DURABLE_EVENT: &str = "job.checkpoint_not_durable";

/// How far a job's checkpoints have reached its store, for job views.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurableStatus {
    /// The job's directory in the store.
    pub url: String,
    /// Newest first.
    pub checkpoints: Vec<CheckpointRecord>,
    pub uploading_step: Option<u64>,
    /// Why the last use of the store failed; empty after a success.
    pub error: String,
}

impl JobView {
    /// The newest checkpoint on a disk or in the store. For one that is in both, the store's record.
    pub fn newest_checkpoint(&self) -> Option<&CheckpointRecord> {
        let durable = self.durable.iter().flat_map(|status| &status.checkpoints);
        let all = self.checkpoints.iter().chain(durable);
        all.max_by_key(|record| (record.epoch, record.step, record.is_durable()))
    }
}

impl CheckpointSpec {
    /// The id or key of the job that `from` names.
    pub fn source_name(&self) -> Option<&str> {
        self.from.strip_prefix(FROM_JOB_PREFIX)
    }

    pub fn source_job(&self) -> Option<JobId> {
        self.source_name()?.parse().ok().map(JobId)
    }

    pub fn set_source_job(&mut self, job: JobId) {
        self.from = format!("{FROM_JOB_PREFIX}{}", job.0);
    }

    /// True if `dir` is in the user's object store. Its scheme and bucket never come from placeholders.
    pub fn has_store_dir(&self) -> bool {
        self.dir.starts_with("s3://")
    }

    /// True if tasks write into `dir`. Otherwise they write into the agent's own directory on each node.
    pub fn has_shared_dir(&self) -> bool {
        !self.dir.is_empty() && !self.has_store_dir()
    }

    /// The segments of an S3 `dir` before the first with a placeholder, which all elements of an array share.
    pub fn store_prefix(&self) -> Option<StoreUrl> {
        crate::object_store::dataset::fixed_prefix(&self.dir)
    }
}

/// Validates a URL in `checkpoint.dir`, as written or with its placeholders expanded.
pub fn store_dir_error(dir: &str) -> Option<ValidationError> {
    let reject =
        |problem: String, hint: &str| Some(ValidationError::new("checkpoint.dir", problem, hint));
    match StoreUrl::parse(dir) {
        Err(error) => reject(error.to_string(), error.hint()),
        Ok(url) if url.bucket().is_none() => {
            reject("a file:// URL".to_owned(), "write the path alone")
        }
        Ok(url) if url.key().len() > MAX_ROOT_BYTES => reject(
            format!("the prefix is longer than {MAX_ROOT_BYTES} bytes"),
            "choose a shorter one",
        ),
        Ok(_) => None,
    }
}

/// True if `text` begins with a scheme, such as `gs://`. A mistyped `s3:/` or `s3//` counts, so that it is refused
/// and does not become a local directory.
pub fn has_scheme(text: &str) -> bool {
    text.starts_with("s3:")
        || text.starts_with("s3//")
        || text
            .split_once("://")
            .is_some_and(|(scheme, _)| !scheme.contains('/'))
}

impl JobSpec {
    /// True if the job cannot write or find its checkpoints without an object store. The site's store alone does not
    /// count, since a job runs as well without it.
    pub fn needs_checkpoint_store(&self) -> bool {
        let mut inherited = self.inherited_checkpoints().iter();
        self.checkpoint.has_store_dir()
            || !self.checkpoint.from.is_empty()
            || inherited.any(|checkpoint| checkpoint.record.is_durable())
    }

    pub(crate) fn validate_checkpoint_urls(&self, errors: &mut Vec<ValidationError>) {
        let CheckpointSpec { dir, from, .. } = &self.checkpoint;
        if !dir.is_empty() && has_scheme(dir) {
            // The rules for paths do not apply, and their errors would repeat any credentials.
            errors.retain(|error| error.field != "checkpoint.dir");
            errors.extend(store_dir_error(dir));
        }
        if self.pods.is_some() && self.needs_checkpoint_store() {
            errors.reject(
                "checkpoint",
                "Berth does not store the checkpoints of pods",
                "let the program reach the store itself",
            );
        }
        if from.is_empty() {
            return;
        }
        if self
            .checkpoint
            .source_name()
            .is_some_and(|name| name.is_empty() || name.len() > MAX_ROOT_BYTES)
        {
            errors.reject(
                "checkpoint.from",
                "it names no job",
                "write `job:ID`, or `job:KEY` in a workflow",
            );
        } else if self.checkpoint.source_name().is_none()
            && let Err(error) = StoreUrl::parse(from)
        {
            errors.reject("checkpoint.from", error.to_string(), error.hint());
        } else if self.service.is_some() {
            errors.reject(
                "checkpoint.from",
                "a service does not resume from checkpoints",
                "name the URL in `datasets`",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_version::RELEASE_0_5;

    #[test]
    fn store_dir_needs_its_cluster_version() {
        let mut spec = JobSpec::default();
        spec.checkpoint.dir = "s3://lab/runs".to_owned();
        let is_refused = |version| {
            spec.validate_for_version(version)
                .iter()
                .any(|error| error.field == "checkpoint.dir")
        };
        assert!(is_refused(RELEASE_0_5 - 1) && !is_refused(RELEASE_0_5));
        assert_eq!(spec.min_cluster_version(), RELEASE_0_5);
    }

    #[test]
    fn store_prefix_ends_before_placeholders() {
        for (dir, prefix) in [
            ("s3://lab/runs/", "s3://lab/runs"),
            ("s3://lab/runs/lr-{lr}/a", "s3://lab/runs"),
            ("s3://lab/$BERTH_JOB_ID", "s3://lab"),
        ] {
            let spec = CheckpointSpec {
                dir: dir.to_owned(),
                ..CheckpointSpec::default()
            };
            assert_eq!(spec.store_prefix().expect(dir).to_string(), prefix);
        }
    }
}
