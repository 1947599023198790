//! Clients submit some of their jobs together, and may die before they hear the answer.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::{After, When, Workflow, WorkflowJob};

use super::World;
use crate::client::{Purpose, SentWorkflow};
use crate::report::Violation;

/// Jobs of a workflow.
const JOBS: usize = 3;
/// Clients that die while they wait for the answer, in thousandths.
const DIES_PER_MILLE: u32 = 300;

impl World<'_> {
    /// The client's next jobs as a workflow, if it is their turn to be one.
    pub(super) fn workflow(&mut self, number: usize) -> Option<(Purpose, Request)> {
        let queue = &mut self.clients[number].queue;
        if queue.len() < JOBS || queue[0] % 7 != 1 {
            return None;
        }
        let planned: Vec<usize> = queue.drain(..JOBS).collect();
        let job = |(at, planned): (usize, &usize)| {
            let spec = Arc::clone(&self.load.jobs[*planned].spec);
            // Each names the one behind it, so that ids are not in the order of the request.
            let after = After {
                name: (at + 1).to_string(),
                when: [When::Any, When::Ok, When::Started][planned % 3],
            };
            let waits = at + 1 < JOBS && !spec.start_now;
            WorkflowJob {
                key: at.to_string(),
                after: Vec::from_iter(waits.then_some(after)),
                spec,
            }
        };
        let workflow = Arc::new(Workflow {
            name: "flow".to_owned(),
            jobs: planned.iter().enumerate().map(job).collect(),
        });
        let key = self.draw_key();
        let id = workflow.id(key);
        self.checkers.workflows.on_sent(id.clone(), JOBS);
        let dies = self.healing.is_none() && self.fates.client.chance(DIES_PER_MILLE);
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
        Some((Purpose::SubmitWorkflow(sent), request))
    }

    pub(super) fn on_workflow_answered(
        &mut self,
        client: usize,
        SentWorkflow {
            planned, key, id, ..
        }: &SentWorkflow,
        answer: &Response,
    ) -> Result<(), Violation> {
        let may_misfit = planned.iter().any(|job| !self.load.jobs[*job].fits);
        match answer {
            Response::WorkflowSubmitted(accepted) if accepted.jobs.len() == planned.len() => {
                self.checkers.workflows.on_answered(id, true);
                // The checker of keys knows one job for each.
                let keys = (0u128..).map(|at| key ^ at);
                for ((planned, job), key) in planned.iter().zip(&accepted.jobs).zip(keys) {
                    self.on_acknowledged(client, *planned, key, *job, accepted.duplicate)?;
                }
                Ok(())
            }
            Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED" => {
                self.clients[client].queue.extend(planned);
                Ok(())
            }
            Response::Error(error) if may_misfit && error.reason == "JOB_NEVER_FITS" => {
                self.checkers.workflows.on_answered(id, false);
                self.counts.refused += 1;
                Ok(())
            }
            _ => Err(Violation::new(
                super::clients::DESERVED,
                format!("workflow {id} was answered {answer:?}"),
            )),
        }
    }
}
