//! A page of `Jobs.List` whose jobs are decoded one at a time. A [`v1::Job`] takes kilobytes, however little it holds.

use berth_types::JobView;
use prost::Message;
use prost::bytes::Bytes;

use crate::{DecodeError, v1};

/// Has the bytes of a [`v1::ListJobsResponse`].
#[derive(Clone, PartialEq, Message)]
pub struct JobPage {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    jobs: Vec<Bytes>,
    /// Absent on the last page.
    #[prost(uint64, optional, tag = "2")]
    pub next_page_token: Option<u64>,
}

impl JobPage {
    /// Its jobs.
    pub fn jobs(&self) -> impl DoubleEndedIterator<Item = Result<JobView, DecodeError>> + '_ {
        self.jobs.iter().map(decoded)
    }
}

fn decoded(bytes: &Bytes) -> Result<JobView, DecodeError> {
    let hint = "client and master may be of different versions";
    v1::Job::decode(&bytes[..])
        .map_err(|error| DecodeError::new("jobs", error.to_string(), hint))?
        .try_into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_read_as_masters_write_it() {
        let job = |id| v1::Job {
            id,
            spec: Some(v1::JobSpec::default()),
            state: v1::JobState::Pending.into(),
            ..v1::Job::default()
        };
        let sent = v1::ListJobsResponse {
            jobs: vec![job(9), job(7)],
            next_page_token: Some(7),
        };
        let mut page = JobPage::decode(&sent.encode_to_vec()[..]).unwrap();
        assert_eq!(page.next_page_token, Some(7));
        assert_eq!(
            Vec::from_iter(page.jobs().map(|job| job.unwrap().id.0)),
            [9, 7]
        );
        page.jobs.push(Bytes::from_static(b"\xff"));
        assert_eq!(page.jobs().next_back().unwrap().unwrap_err().field, "jobs");
    }
}
