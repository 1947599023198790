//! The `berth.v1.Jobs` service: submitting, inspecting and changing jobs.

use berth_api::Request as ApiRequest;
use berth_proto::rpc::Encoded;
use berth_proto::v1::change_job_request::Change;
use berth_proto::{to_status, v1};
use berth_types::JobId;
use berth_types::cluster_version::RELEASE_0_5;
use tonic::{Request, Response, Status, Streaming};

use super::access::caller;
use super::admission::{self, is_admin};
use super::changes::ReturnPreference;
use super::privacy::{JobDetail, ResponseRedactor};
use super::submit_batch::{self, BatchSource};
use super::{
    ResponseStream, attach, job_certificates, job_files, logs, requeue, submission, watch,
};
use crate::shared::MasterContext;

pub(super) struct JobsService(pub(super) MasterContext);

impl v1::jobs_server::Jobs for JobsService {
    async fn submit(
        &self,
        request: Request<v1::SubmitRequest>,
    ) -> Result<Response<v1::SubmitResponse>, Status> {
        let caller = caller(&request);
        let prepared =
            submission::prepare_job(&self.0, caller.as_deref(), request.into_inner()).await;
        let job = prepared.map_err(|e| to_status(&e))?;
        let response = job.submit(&self.0).await;
        response.map(Response::new).map_err(|e| to_status(&e))
    }

    async fn submit_batch(
        &self,
        request: Request<v1::SubmitBatchRequest>,
    ) -> Result<Response<v1::SubmitBatchResponse>, Status> {
        let caller = caller(&request);
        let source = BatchSource::User(caller.as_deref());
        let response = submit_batch::submit(&self.0, source, request.into_inner()).await;
        Ok(Response::new(response))
    }

    async fn submit_workflow(
        &self,
        request: Request<v1::SubmitWorkflowRequest>,
    ) -> Result<Response<v1::SubmitWorkflowResponse>, Status> {
        let caller = caller(&request);
        let response =
            submission::submit_workflow(&self.0, caller.as_deref(), request.into_inner()).await;
        response.map(Response::new).map_err(|e| to_status(&e))
    }

    async fn submit_file(
        &self,
        request: Request<v1::SubmitFileRequest>,
    ) -> Result<Response<v1::SubmitWorkflowResponse>, Status> {
        let caller = caller(&request);
        let response = job_files::submit(&self.0, caller.as_deref(), request.into_inner()).await;
        response.map(Response::new).map_err(|e| to_status(&e))
    }

    async fn requeue(
        &self,
        request: Request<v1::RequeueJobRequest>,
    ) -> Result<Response<v1::SubmitResponse>, Status> {
        let caller = caller(&request);
        let request = request.into_inner();
        self.0
            .check_owner(caller.as_deref(), JobId(request.job), "requeue it")
            .await?;
        let response = requeue::requeue(&self.0, caller, request).await;
        response.map(Response::new).map_err(|e| to_status(&e))
    }

    async fn get(&self, request: Request<v1::GetJobRequest>) -> Result<Response<v1::Job>, Status> {
        let is_requested = |job: JobId| job.0 == request.get_ref().job;
        job_certificates::check(caller(&request).as_deref(), is_requested)
            .map_err(|e| to_status(&e))?;
        self.0.serve_redacted(request).await
    }

    async fn list(
        &self,
        request: Request<v1::ListJobsRequest>,
    ) -> Result<Response<Encoded>, Status> {
        if request.get_ref().snapshot {
            admission::require_version(&self.0, RELEASE_0_5)
                .await
                .map_err(|e| to_status(&e))?;
        }
        let detail = if request.get_ref().outlines {
            JobDetail::Outline
        } else {
            JobDetail::Full
        };
        self.0.serve_job_page(request, detail).await
    }

    async fn cancel(
        &self,
        request: Request<v1::CancelJobRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let preference = ReturnPreference::of(&request);
        let caller = caller(&request);
        let mut request = request.into_inner();
        let job = JobId(request.job);
        self.0
            .check_owner(caller.as_deref(), job, "cancel it")
            .await?;
        // The authenticated name overrides the one in the request, here and in the calls below.
        if let Some(leaf) = caller {
            request.user.clone_from(&leaf.identity.name);
        }
        let call = ApiRequest::try_from(request)?;
        self.0.make_change(call, preference).await
    }

    async fn scale(
        &self,
        request: Request<v1::ScaleJobRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let preference = ReturnPreference::of(&request);
        let caller = caller(&request);
        let mut request = request.into_inner();
        let job = JobId(request.job);
        self.0
            .check_owner(caller.as_deref(), job, "scale it")
            .await?;
        if let Some(leaf) = &caller {
            request.user.clone_from(&leaf.identity.name);
        }
        let call = request.try_into()?;
        if !is_admin(caller.as_deref()) {
            admission::run_scale_hook(&self.0, &call)
                .await
                .map_err(|e| to_status(&e))?;
        }
        self.0.make_change(call, preference).await
    }

    async fn change(
        &self,
        request: Request<v1::ChangeJobRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let preference = ReturnPreference::of(&request);
        let caller = caller(&request);
        let mut request = request.into_inner();
        let job = JobId(request.job);
        crate::audit::set_action(|| audit_action(request.change.as_ref()).to_owned());
        self.0
            .check_owner(caller.as_deref(), job, "change it")
            .await?;
        let is_allowed = |_| job_certificates::is_allowed_change(request.change.as_ref());
        job_certificates::check(caller.as_deref(), is_allowed).map_err(|e| to_status(&e))?;
        if let Some(leaf) = &caller {
            request.user.clone_from(&leaf.identity.name);
        }

        // Read this flag now, since the conversion drops it.
        let owner_may_release =
            matches!(&request.change, Some(Change::Hold(hold)) if hold.for_owner);
        let mut call = ApiRequest::try_from(request)?;
        if let ApiRequest::ChangeJob { change, .. } = &mut call {
            let is_admin = is_admin(caller.as_deref());
            admission::prepare_change(&self.0, job, change, is_admin, owner_may_release)
                .await
                .map_err(|e| to_status(&e))?;
        }
        self.0.make_change(call, preference).await
    }

    async fn why(
        &self,
        request: Request<v1::WhyRequest>,
    ) -> Result<Response<v1::WhyResponse>, Status> {
        self.0.serve_redacted(request).await
    }

    async fn get_ledger(
        &self,
        request: Request<v1::GetLedgerRequest>,
    ) -> Result<Response<v1::JobLedger>, Status> {
        self.0.serve(request.into_inner()).await
    }

    type WatchStream = ResponseStream<v1::Event>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let redactor = ResponseRedactor::for_request(&request);
        let events = watch::watch(self.0.clone(), redactor, request.into_inner()).await?;
        Ok(Response::new(events))
    }

    type AttachStream = ResponseStream<v1::AttachResponse>;

    async fn attach(
        &self,
        request: Request<Streaming<v1::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        attach::attach(&self.0, request).await.map(Response::new)
    }

    type LogsStream = ResponseStream<v1::LogChunk>;

    async fn logs(
        &self,
        request: Request<v1::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        logs::logs(&self.0, request).await.map(Response::new)
    }
}

fn audit_action(change: Option<&Change>) -> &'static str {
    match change {
        Some(Change::Hold(_)) => "hold",
        Some(Change::Rollback(_)) => "rollback",
        Some(Change::Release(_)) => "release",
        Some(Change::Requeue(_)) => "requeue",
        Some(Change::Limit(_)) => "limit",
        Some(Change::TimeLimitMs(_)) => "limit time",
        Some(Change::Cancel(_)) => "cancel elements",
        Some(Change::Step(_) | Change::BeginStep(_) | Change::EndStep(_)) => "note a step",
        Some(Change::Finish(_)) => "finish",
        Some(Change::Signal(_)) => "signal",
        Some(Change::Update(_) | Change::Amend(_) | Change::Revise(_)) => "amend",
        None => "nothing",
    }
}
