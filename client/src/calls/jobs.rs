//! Calls about jobs.

use std::ops::RangeInclusive;

use berth_api::WhyView;
use berth_proto::page::JobPage;
use berth_proto::v1::change_job_request::Change;
use berth_proto::{DecodeError, rpc, v1};
use berth_types::{JobBrief, JobFilter, JobId, JobLedger, JobView};
use futures_util::future::BoxFuture;
use tonic::Streaming;

use crate::client::{Client, jobs};
use crate::error::Error;

/// After so many jobs the connection gets a turn, since it may share the thread.
const DECODED_AT_ONCE: usize = 64;

/// The jobs of all pages of a list.
#[derive(Debug, Default)]
pub struct Listing {
    /// Those that are not among the briefs.
    pub jobs: Vec<JobView>,
    /// Empty unless [`JobFilter::briefs`] is set.
    pub briefs: Vec<JobBrief>,
}

async fn decode<T>(
    items: impl Iterator<Item = Result<T, DecodeError>>,
    all: &mut Vec<T>,
) -> Result<(), Error> {
    for (at, item) in items.enumerate() {
        all.push(item?);
        if at % DECODED_AT_ONCE == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

impl Listing {
    async fn add(&mut self, page: JobPage) -> Result<(), Error> {
        decode(page.jobs(), &mut self.jobs).await?;
        decode(page.briefs(), &mut self.briefs).await
    }
}

impl Client {
    /// One job.
    pub fn job(&self, id: JobId) -> BoxFuture<'_, Result<JobView, Error>> {
        Box::pin(async move {
            let call = self.unary(rpc::JOBS_GET, v1::GetJobRequest { job: id.0 });
            Ok(JobView::try_from(call.await?)?)
        })
    }

    /// A page of jobs, and the token of the next one.
    pub async fn list(&self, filter: &JobFilter) -> Result<(Vec<JobView>, Option<u64>), Error> {
        let page = self.page(filter.into()).await?;
        Ok((page.jobs().collect::<Result<_, _>>()?, page.next_page_token))
    }

    /// The jobs of all pages. With `outlines`, their settings may be only those that other users see.
    pub async fn list_all(&self, filter: &JobFilter, outlines: bool) -> Result<Listing, Error> {
        // Older masters do not filter by time. Finished jobs come last, the latest end first.
        let is_early = |job: &JobView| job.ended_ms.is_some_and(|ms| ms < filter.ended_since_ms);
        let ask = |page_token| {
            self.page(v1::ListJobsRequest {
                page_token,
                outlines,
                ..filter.into()
            })
        };
        let (mut all, mut page) = (Listing::default(), ask(filter.page_token).await?);
        loop {
            let last = page.jobs().next_back().transpose()?;
            if page.next_page_token.is_none() || last.as_ref().is_some_and(is_early) {
                all.add(page).await?;
                all.jobs.retain(|job| !is_early(job));
                return Ok(all);
            }
            // The master makes the next page meanwhile.
            let next = ask(page.next_page_token);
            page = tokio::try_join!(next, all.add(page))?.0;
        }
    }

    /// A page whose jobs are still encoded.
    pub async fn page(&self, request: v1::ListJobsRequest) -> Result<JobPage, Error> {
        self.unary(rpc::JOBS_LIST_PAGE, request).await
    }

    /// Cancels a job; returns a sentence for people.
    pub async fn cancel(&self, id: JobId, user: &str) -> Result<String, Error> {
        let request = v1::CancelJobRequest {
            job: id.0,
            user: user.to_owned(),
        };
        Ok(self.unary(rpc::JOBS_CANCEL, request).await?.text)
    }

    /// Gives a job another number of workers; returns a sentence for people.
    pub async fn scale(
        &self,
        id: JobId,
        group: Option<&str>,
        workers: &RangeInclusive<u32>,
        user: &str,
    ) -> Result<String, Error> {
        let request = v1::ScaleJobRequest {
            job: id.0,
            group: group.map(str::to_owned),
            min_workers: *workers.start(),
            max_workers: Some(*workers.end()),
            user: user.to_owned(),
        };
        Ok(self.unary(rpc::JOBS_SCALE, request).await?.text)
    }

    /// Holds, releases or requeues a job, or changes an array; returns a sentence for people.
    pub async fn change(&self, id: JobId, change: Change, user: &str) -> Result<String, Error> {
        let request = v1::ChangeJobRequest {
            job: id.0,
            change: Some(change),
            user: user.to_owned(),
        };
        Ok(self.unary(rpc::JOBS_CHANGE, request).await?.text)
    }

    /// Why a job waits.
    pub async fn why(&self, id: JobId) -> Result<WhyView, Error> {
        let call = self.unary(rpc::JOBS_WHY, v1::WhyRequest { job: id.0 });
        Ok(WhyView::try_from(call.await?)?)
    }

    /// Events from a sequence number on (0: from now on), then as they happen.
    pub fn watch(
        &self,
        from_seq: u64,
        job: Option<JobId>,
    ) -> BoxFuture<'_, Result<Streaming<v1::Event>, Error>> {
        let request = v1::WatchRequest {
            from_seq,
            job: job.map(|j| j.0),
        };
        self.call(move |c| async move { jobs(c).watch(request).await })
    }

    /// Output of a task.
    pub fn logs(
        &self,
        &request: &v1::LogsRequest,
    ) -> BoxFuture<'_, Result<Streaming<v1::LogChunk>, Error>> {
        self.call(move |c| async move { jobs(c).logs(request).await })
    }

    /// What the GPU time that a job held was for.
    pub async fn ledger(&self, job: JobId) -> Result<JobLedger, Error> {
        let request = v1::GetLedgerRequest { job: job.0 };
        let call = self.unary(rpc::JOBS_GET_LEDGER, request);
        Ok(JobLedger::try_from(call.await?)?)
    }
}
