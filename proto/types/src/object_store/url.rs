//! Store URLs, and the layout of a job's checkpoints under one.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Epoch, JobId};

/// S3's limit.
const MAX_KEY_BYTES: usize = 1024;

/// `s3://bucket/key` or `file:///dir`. The key is literal, as in AWS's CLI: nothing is percent-decoded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct StoreUrl {
    bucket: Option<String>,
    key: String,
}

/// No message repeats the URL, which may hold credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreUrlError {
    #[error("neither an s3:// URL nor an absolute path")]
    UnknownScheme,
    #[error("Google Cloud Storage is only reached through its S3 API")]
    GoogleScheme,
    #[error("an HTTP address names an endpoint, not a bucket")]
    HttpScheme,
    #[error("s3a:// and s3n:// are Hadoop's schemes")]
    HadoopScheme,
    #[error("the URL contains credentials")]
    Credentials,
    #[error("the URL has no valid bucket name")]
    Bucket,
    #[error("the path has an empty, `.` or `..` segment, or a control character")]
    Segment,
    #[error("the path is longer than {} bytes", MAX_KEY_BYTES)]
    TooLong,
}

impl StoreUrlError {
    pub fn hint(&self) -> &'static str {
        match self {
            Self::UnknownScheme | Self::HadoopScheme => "write s3://BUCKET/PREFIX",
            Self::GoogleScheme => {
                "write s3://BUCKET/PREFIX, use HMAC keys, and set AWS_ENDPOINT_URL to https://storage.googleapis.com"
            }
            Self::HttpScheme => {
                "write s3://BUCKET/PREFIX, and put the address into AWS_ENDPOINT_URL"
            }
            Self::Credentials => {
                "remove them, and run `berth secret set` for AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            Self::Bucket => {
                "a bucket has 3 to 63 letters, digits, `.`, `-` and `_`; a host and port go into AWS_ENDPOINT_URL"
            }
            Self::Segment => "separate plain names with single slashes",
            Self::TooLong => "choose a shorter one",
        }
    }
}

impl StoreUrl {
    /// Also takes an absolute path, and ignores one trailing slash.
    pub fn parse(text: &str) -> Result<Self, StoreUrlError> {
        let path = text.strip_prefix("file://").unwrap_or(text);
        if let Some(key) = path.strip_prefix('/') {
            return Self::root(None).join(key);
        }
        let location = match text.split_once("://") {
            Some(("s3", location)) => location,
            Some(("gs" | "gcs", _)) => return Err(StoreUrlError::GoogleScheme),
            Some(("http" | "https", _)) => return Err(StoreUrlError::HttpScheme),
            Some(("s3a" | "s3n", _)) => return Err(StoreUrlError::HadoopScheme),
            _ => return Err(StoreUrlError::UnknownScheme),
        };
        let (bucket, key) = location.split_once('/').unwrap_or((location, ""));
        if is_bucket_name(bucket) {
            Self::root(Some(bucket.to_owned())).join(key)
        } else if location.contains('@') {
            // A secret key may contain slashes, so the `@` can come after the first.
            Err(StoreUrlError::Credentials)
        } else {
            Err(StoreUrlError::Bucket)
        }
    }

    fn root(bucket: Option<String>) -> Self {
        Self {
            bucket,
            key: String::new(),
        }
    }

    /// `None` for a directory.
    pub fn bucket(&self) -> Option<&str> {
        self.bucket.as_deref()
    }

    /// Has no leading or trailing slash, and is empty at the root.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Appends a relative path. The result is never outside `self`.
    pub fn join(&self, relative: &str) -> Result<Self, StoreUrlError> {
        let mut url = self.clone();
        for segment in relative.split_terminator('/') {
            if matches!(segment, "" | "." | "..") || segment.contains(char::is_control) {
                return Err(StoreUrlError::Segment);
            }
            url.push(segment);
        }
        if url.key.len() > MAX_KEY_BYTES {
            return Err(StoreUrlError::TooLong);
        }
        Ok(url)
    }

    /// True if `other` is this URL or lies under it.
    pub fn contains(&self, other: &Self) -> bool {
        let Some(rest) = other.key.strip_prefix(self.key.as_str()) else {
            return false;
        };
        self.bucket == other.bucket
            && (self.key.is_empty() || rest.is_empty() || rest.starts_with('/'))
    }

    fn push(&mut self, segment: &str) {
        if !self.key.is_empty() {
            self.key.push('/');
        }
        self.key.push_str(segment);
    }
}

/// Wider than AWS's rule for new buckets, since old ones and other providers have capitals and underscores.
fn is_bucket_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_alphanumeric();
    (3..=63).contains(&name.len())
        && name.starts_with(is_alphanumeric)
        && name.ends_with(is_alphanumeric)
        && name
            .chars()
            .all(|c| is_alphanumeric(c) || ".-_".contains(c))
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.bucket {
            Some(bucket) if self.key.is_empty() => write!(f, "s3://{bucket}"),
            Some(bucket) => write!(f, "s3://{bucket}/{}", self.key),
            None => write!(f, "file:///{}", self.key),
        }
    }
}

impl TryFrom<String> for StoreUrl {
    type Error = StoreUrlError;

    fn try_from(text: String) -> Result<Self, StoreUrlError> {
        Self::parse(&text)
    }
}

impl From<StoreUrl> for String {
    fn from(url: StoreUrl) -> Self {
        url.to_string()
    }
}

/// `ROOT/job-ID-SUBMITTED_MS`. The time keeps apart the jobs of clusters that share a root.
pub fn job_dir_url(root: &StoreUrl, job: JobId, submitted_ms: u64) -> StoreUrl {
    let mut url = root.clone();
    url.push(&format!("job-{job}-{submitted_ms}"));
    url
}

/// `JOB_DIR/epoch-E/step-S`.
pub fn checkpoint_url(job_dir: &StoreUrl, epoch: Epoch, step: u64) -> StoreUrl {
    let mut url = job_dir.clone();
    url.push(&format!("epoch-{epoch}"));
    url.push(&format!("step-{step}"));
    url
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> StoreUrl {
        StoreUrl::parse(text).expect(text)
    }

    #[test]
    fn url_is_split_literally_and_survives_printing() {
        for (text, bucket, key) in [
            ("s3://lab", Some("lab"), ""),
            ("s3://lab/", Some("lab"), ""),
            ("s3://lab/a%2Fb/c d@e?f/", Some("lab"), "a%2Fb/c d@e?f"),
            ("file:///srv/berth", None, "srv/berth"),
            ("/srv/berth/", None, "srv/berth"),
        ] {
            let parsed = url(text);
            assert_eq!((parsed.bucket(), parsed.key()), (bucket, key));
            assert_eq!(url(&parsed.to_string()), parsed);
        }
    }

    #[test]
    fn bad_url_is_refused_with_its_cause() {
        for (text, error) in [
            ("runs", StoreUrlError::UnknownScheme),
            ("file://host/runs", StoreUrlError::UnknownScheme),
            ("gs://lab", StoreUrlError::GoogleScheme),
            ("https://store.example/lab", StoreUrlError::HttpScheme),
            ("s3a://lab", StoreUrlError::HadoopScheme),
            ("s3://id:se/cret@lab/runs", StoreUrlError::Credentials),
            ("s3://", StoreUrlError::Bucket),
            ("s3://minio:9000/lab", StoreUrlError::Bucket),
            ("s3://lab//runs", StoreUrlError::Segment),
            ("s3://lab/a/../b", StoreUrlError::Segment),
            ("/srv/a\nb", StoreUrlError::Segment),
        ] {
            assert_eq!(StoreUrl::parse(text), Err(error), "{text}");
        }
    }

    #[test]
    fn join_cannot_leave_its_base() {
        let base = url("s3://lab/ann");
        assert_eq!(base.join("a/b"), Ok(url("s3://lab/ann/a/b")));
        for relative in ["../bob", "/bob", "a/./b"] {
            assert_eq!(base.join(relative), Err(StoreUrlError::Segment));
        }
        assert_eq!(
            base.join(&"a".repeat(MAX_KEY_BYTES)),
            Err(StoreUrlError::TooLong)
        );
    }

    #[test]
    fn contains_compares_whole_segments() {
        let base = url("s3://lab/ann");
        assert!(base.contains(&base) && base.contains(&url("s3://lab/ann/a")));
        assert!(url("s3://lab").contains(&base));
        for outside in ["s3://lab/anna", "s3://lab", "s3://other/ann", "/ann"] {
            assert!(!base.contains(&url(outside)), "{outside}");
        }
    }

    #[test]
    fn checkpoint_url_names_job_epoch_and_step() {
        let job_dir = job_dir_url(&url("s3://lab"), JobId(7), 99);
        assert_eq!(
            checkpoint_url(&job_dir, Epoch(2), 30),
            url("s3://lab/job-7-99/epoch-2/step-30")
        );
    }
}
