//! Calls about jobs.

use std::ops::RangeInclusive;

use berth_proto::v1;
use berth_proto::v1::change_job_request::Change;
use berth_types::{JobFilter, JobId, JobLedger, JobView, WhyView};
use tonic::Streaming;

use crate::client::{Client, jobs};
use crate::error::Error;

impl Client {
    /// One job.
    pub async fn job(&self, id: JobId) -> Result<JobView, Error> {
        let call = self.call(|c| async move { jobs(c).get(v1::GetJobRequest { job: id.0 }).await });
        Ok(JobView::try_from(call.await?)?)
    }

    /// A page of jobs, and the token of the next one.
    pub async fn list(&self, filter: &JobFilter) -> Result<(Vec<JobView>, Option<u64>), Error> {
        let request = v1::ListJobsRequest::from(filter);
        let answer = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).list(request).await }
        });
        let answer = answer.await?;
        let views = answer.jobs.into_iter().map(JobView::try_from);
        Ok((views.collect::<Result<_, _>>()?, answer.next_page_token))
    }

    /// Cancels a job; returns a sentence for people.
    pub async fn cancel(&self, id: JobId, user: &str) -> Result<String, Error> {
        let request = v1::CancelJobRequest {
            job: id.0,
            user: user.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).cancel(request).await }
        });
        Ok(call.await?.text)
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
        let call = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).scale(request).await }
        });
        Ok(call.await?.text)
    }

    /// Holds, releases or requeues a job, or changes an array; returns a sentence for people.
    pub async fn change(&self, id: JobId, change: Change, user: &str) -> Result<String, Error> {
        let request = v1::ChangeJobRequest {
            job: id.0,
            change: Some(change),
            user: user.to_owned(),
        };
        let call = self.call(|c| {
            let request = request.clone();
            async move { jobs(c).change(request).await }
        });
        Ok(call.await?.text)
    }

    /// Why a job waits.
    pub async fn why(&self, id: JobId) -> Result<WhyView, Error> {
        let call = self.call(|c| async move { jobs(c).why(v1::WhyRequest { job: id.0 }).await });
        Ok(WhyView::try_from(call.await?)?)
    }

    /// Events from a sequence number on (0: from now on), then as they happen.
    pub async fn watch(
        &self,
        from_seq: u64,
        job: Option<JobId>,
    ) -> Result<Streaming<v1::Event>, Error> {
        let request = v1::WatchRequest {
            from_seq,
            job: job.map(|j| j.0),
        };
        self.call(|c| async move { jobs(c).watch(request).await })
            .await
    }

    /// Output of a task.
    pub async fn logs(&self, request: &v1::LogsRequest) -> Result<Streaming<v1::LogChunk>, Error> {
        let call = self.call(|c| {
            let request = *request;
            async move { jobs(c).logs(request).await }
        });
        call.await
    }

    /// What the GPU time that a job held was for.
    pub async fn ledger(&self, job: JobId) -> Result<JobLedger, Error> {
        let request = v1::GetLedgerRequest { job: job.0 };
        let call = self.call(|c| async move { jobs(c).get_ledger(request).await });
        Ok(JobLedger::try_from(call.await?)?)
    }
}
