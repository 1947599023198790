//! The steps of a job's submission before and after the leader decides, which single calls and batches share.

use berth_api::{Request, Response};
use berth_proto::v1;
use berth_types::ApiError;

use super::{admission, deadline_warning};
use crate::shared::MasterContext;

pub(super) struct PreparedJob {
    /// The submission before the hook has amended it.
    call: Request,
    /// What to send to the leader. An error is not final, since the call may repeat one that was accepted.
    pub(super) admitted: Result<Request, ApiError>,
    is_resolved: bool,
}

impl PreparedJob {
    pub(super) async fn admit(shared: &MasterContext, call: Request, is_admin: bool) -> Self {
        let admitted = admission::admit(shared, &call, is_admin).await;
        Self {
            call,
            admitted,
            is_resolved: true,
        }
    }

    /// A job whose account, upload or store cannot be used.
    pub(super) fn unresolved(call: Request, error: ApiError) -> Self {
        Self {
            call,
            admitted: Err(error),
            is_resolved: false,
        }
    }

    /// Sends the job to the leader by itself.
    pub(super) async fn submit(
        &self,
        shared: &MasterContext,
    ) -> Result<v1::SubmitResponse, ApiError> {
        let outcome = match &self.admitted {
            Ok(admitted) => shared.call(admitted.clone()).await,
            Err(error) => Err(error.clone()),
        };
        self.finish(shared, outcome).await
    }

    /// Builds the response from the leader's answer, or from the error that came instead.
    pub(super) async fn finish(
        &self,
        shared: &MasterContext,
        outcome: Result<Response, ApiError>,
    ) -> Result<v1::SubmitResponse, ApiError> {
        let call = &self.call;
        let response = match outcome {
            Err(error) if !self.is_resolved => {
                admission::refuse_unless_accepted(shared, call, error).await?
            }
            outcome => admission::recognise_retry(shared, call, outcome).await?,
        };
        let mut response = v1::SubmitResponse::try_from(response)?;
        crate::audit::set_object(|| Some(format!("job {}", response.job)));
        // A bridge has nobody to show a warning to.
        if let Request::Submit { spec, .. } = call
            && spec.pods.is_none()
        {
            if shared.output_loss.concerns(shared, spec) {
                response.warning = Box::pin(shared.output_loss.warning(shared)).await;
            }
            let deadlines = deadline_warning::jobs_with_deadlines(call);
            if !deadlines.is_empty() {
                let warning = &mut response.warning;
                Box::pin(deadline_warning::append(shared, &deadlines, warning)).await;
            }
        }
        Ok(response)
    }
}
