//! Workflows: clients submit some jobs together, and may die before they get the response.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::{DependencyKind, NamedDependency, WorkflowJob, WorkflowSpec};

use super::ChaosSim;
use super::clients::CORRECT_RESPONSES;
use crate::checkers::CheckResult;
use crate::client::{CallPurpose, SentWorkflow};
use crate::report::ChaosViolation;

const WORKFLOW_JOBS: usize = 3;
const DEPENDENCY_KINDS: [DependencyKind; 3] = [
    DependencyKind::Any,
    DependencyKind::Ok,
    DependencyKind::Started,
];
/// Probability that a client dies while it waits for the response.
const CLIENT_DIES_PER_MILLE: u32 = 300;

impl ChaosSim<'_> {
    /// Submits the client's next jobs as a workflow, for one in seven job numbers.
    pub(super) fn next_workflow(&mut self, client: usize) -> Option<(CallPurpose, Request)> {
        let queue = &mut self.clients[client].unsubmitted;
        if queue.len() < WORKFLOW_JOBS || queue[0] % 7 != 1 {
            return None;
        }
        let planned: Vec<usize> = queue.drain(..WORKFLOW_JOBS).collect();
        let mut jobs = Vec::new();
        for (index, &number) in planned.iter().enumerate() {
            let spec = Arc::clone(&self.workload.jobs[number].spec);
            // Each job depends on the next one, so that ids are not in request order.
            let mut after = Vec::new();
            if index + 1 < WORKFLOW_JOBS && !spec.start_now {
                after.push(NamedDependency {
                    name: (index + 1).to_string(),
                    when: DEPENDENCY_KINDS[number % DEPENDENCY_KINDS.len()],
                });
            }
            let key = index.to_string();
            jobs.push(WorkflowJob { key, after, spec });
        }
        let key = self.draw_key();
        // The checker goes by a unique name, since the rest of an id depends on the cluster version.
        let id = format!("{key:x}");
        let workflow = Arc::new(WorkflowSpec {
            name: id.clone(),
            jobs,
        });
        self.checkers.workflows.on_sent(id.clone(), WORKFLOW_JOBS);
        let dies = self.healing.is_none() && self.rng.client.chance(CLIENT_DIES_PER_MILLE);
        let request = Request::SubmitWorkflow {
            key,
            workflow,
            earlier: BTreeMap::new(),
        };
        let sent = SentWorkflow {
            planned,
            key,
            id,
            dies,
        };
        Some((CallPurpose::SubmitWorkflow(sent), request))
    }

    pub(super) fn on_workflow_response(
        &mut self,
        client: usize,
        sent: &SentWorkflow,
        response: &Response,
    ) -> CheckResult {
        let SentWorkflow { planned, id, .. } = sent;
        let may_not_fit = planned.iter().any(|job| !self.workload.jobs[*job].fits);
        match response {
            Response::WorkflowSubmitted(accepted) if accepted.jobs.len() == planned.len() => {
                self.checkers.workflows.on_answered(id, true);
                // The submission checker expects a distinct key for each job.
                let keys = (0u128..).map(|index| sent.key ^ index);
                for ((number, job), key) in planned.iter().zip(&accepted.jobs).zip(keys) {
                    self.on_acknowledged(client, *number, key, *job, accepted.duplicate)?;
                }
                Ok(())
            }
            Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED" => {
                self.clients[client].unsubmitted.extend(planned);
                Ok(())
            }
            Response::Error(error) if may_not_fit && error.reason == "JOB_NEVER_FITS" => {
                self.checkers.workflows.on_answered(id, false);
                self.counts.refused += 1;
                Ok(())
            }
            _ => Err(ChaosViolation::new(
                CORRECT_RESPONSES,
                format!("workflow {id} was answered {response:?}"),
            )),
        }
    }
}
