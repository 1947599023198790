//! Calls about jobs.

use std::ops::RangeInclusive;

use berth_api::WhyView;
use berth_proto::page::{Codec, JobPage};
use berth_proto::v1::change_job_request::Change;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use berth_types::{JobFilter, JobId, JobLedger, JobView};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Status, Streaming};

use crate::client::{Client, jobs};
use crate::error::Error;

/// After so many jobs the connection gets a turn, since it may share the thread.
const DECODED_AT_ONCE: usize = 64;

async fn decode(page: JobPage, all: &mut Vec<JobView>) -> Result<(), Error> {
    for (at, job) in page.jobs().enumerate() {
        all.push(job?);
        if at % DECODED_AT_ONCE == 0 {
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

impl Client {
    /// One job.
    pub async fn job(&self, id: JobId) -> Result<JobView, Error> {
        let call = self.call(|c| async move { jobs(c).get(v1::GetJobRequest { job: id.0 }).await });
        Ok(JobView::try_from(call.await?)?)
    }

    /// A page of jobs, and the token of the next one.
    pub async fn list(&self, filter: &JobFilter) -> Result<(Vec<JobView>, Option<u64>), Error> {
        let page = self.page(filter.into()).await?;
        Ok((page.jobs().collect::<Result<_, _>>()?, page.next_page_token))
    }

    /// The jobs of all pages, up to one whose last job `is_enough`. With `outlines`, their settings may be only those that other users
    /// see.
    pub async fn list_until(
        &self,
        filter: &JobFilter,
        outlines: bool,
        is_enough: impl Fn(&JobView) -> bool,
    ) -> Result<Vec<JobView>, Error> {
        let ask = |page_token| {
            self.page(v1::ListJobsRequest {
                page_token,
                outlines,
                ..filter.into()
            })
        };
        let (mut all, mut page) = (Vec::new(), ask(filter.page_token).await?);
        loop {
            let last = page.jobs().next_back().transpose()?;
            if page.next_page_token.is_none() || last.as_ref().is_some_and(&is_enough) {
                decode(page, &mut all).await?;
                return Ok(all);
            }
            // The master makes the next page meanwhile.
            let next = ask(page.next_page_token);
            page = tokio::try_join!(next, decode(page, &mut all))?.0;
        }
    }

    async fn page(&self, request: v1::ListJobsRequest) -> Result<JobPage, Error> {
        self.call(|channel| {
            let request = tonic::Request::new(request.clone());
            async move {
                let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
                grpc.ready()
                    .await
                    .map_err(|error| Status::unavailable(error.to_string()))?;
                let path = PathAndQuery::from_static("/berth.v1.Jobs/List");
                grpc.unary(request, path, Codec::default()).await
            }
        })
        .await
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
