//! Jobs that are submitted together.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::{Accepted, Request, Response};
use berth_types::{After, ApiError, JobId, JobSpec, Workflow, WorkflowJob};
use uuid::Uuid;

use super::request::key_from;
use super::response::unexpected;
use super::rules::{when_from, when_to};
use super::{DecodeError, list, required, wire};
use crate::v1;

impl v1::SubmitWorkflowRequest {
    /// A submission under `key`, a UUIDv7 as a number.
    pub fn new(key: u128, workflow: &Workflow) -> Self {
        Self {
            key: Uuid::from_u128(key).to_string(),
            name: workflow.name.clone(),
            jobs: wire(&workflow.jobs),
        }
    }
}

impl TryFrom<v1::SubmitWorkflowRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::SubmitWorkflowRequest) -> Result<Self, DecodeError> {
        Ok(Request::SubmitWorkflow {
            key: key_from(&r.key)?,
            workflow: Arc::new(Workflow {
                name: r.name,
                jobs: list(r.jobs, "jobs")?,
            }),
            earlier: BTreeMap::new(),
        })
    }
}

impl From<&WorkflowJob> for v1::WorkflowJob {
    fn from(j: &WorkflowJob) -> Self {
        let after = |after: &After| v1::After {
            name: after.name.clone(),
            when: when_to(after.when),
        };
        Self {
            key: j.key.clone(),
            spec: Some(j.spec.as_ref().into()),
            after: j.after.iter().map(after).collect(),
        }
    }
}

impl TryFrom<v1::WorkflowJob> for WorkflowJob {
    type Error = DecodeError;

    fn try_from(j: v1::WorkflowJob) -> Result<Self, DecodeError> {
        let mut spec: JobSpec = required(j.spec, "spec")?;
        if spec.name.is_empty() {
            spec.name.clone_from(&j.key);
        }
        Ok(Self {
            key: j.key,
            spec: Arc::new(spec),
            after: list(j.after, "after")?,
        })
    }
}

impl TryFrom<v1::After> for After {
    type Error = DecodeError;

    fn try_from(a: v1::After) -> Result<Self, DecodeError> {
        Ok(Self {
            name: a.name,
            when: when_from(a.when)?,
        })
    }
}

impl TryFrom<Response> for v1::SubmitWorkflowResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::WorkflowSubmitted(accepted) => Ok(Self {
                workflow: accepted.workflow,
                jobs: accepted.jobs.into_iter().map(|job| job.0).collect(),
                duplicate: accepted.duplicate,
            }),
            other => Err(unexpected(other)),
        }
    }
}

impl From<v1::SubmitWorkflowResponse> for Accepted {
    fn from(r: v1::SubmitWorkflowResponse) -> Self {
        Self {
            workflow: r.workflow,
            jobs: r.jobs.into_iter().map(JobId).collect(),
            duplicate: r.duplicate,
        }
    }
}
