//! Records the steps of [operations](crate::operations).

use berth_types::{JobId, MasterId};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::operations::{BatchSplit, OperationStep};

impl Transition<'_> {
    pub(in crate::apply) fn record_operation(
        &mut self,
        step: &OperationStep,
    ) -> Result<(), Rejection> {
        let instances = &mut self.state.operations.instances;
        match step {
            OperationStep::RetireMaster { id, successor } => {
                return self.retire_master(*id, *successor);
            }
            OperationStep::SetInstance(name, Some(instance)) => {
                _ = instances.insert(name.clone(), instance.clone())
            }
            OperationStep::SetInstance(name, None) => _ = instances.remove(name),
            OperationStep::SplitBatch(job, split) => self.split_batch(*job, split),
        }
        Ok(())
    }

    fn split_batch(&mut self, job: JobId, split: &BatchSplit) {
        let by_job = &mut self.state.operations.splits;
        let previous = by_job.remove(&job).and_then(|mut splits| splits.pop());
        by_job.insert(job, previous.into_iter().chain([split.clone()]).collect());
        for ended in by_job
            .keys()
            .copied()
            .filter(|job| !self.state.active.contains(job))
            .collect::<Vec<_>>()
        {
            by_job.remove(&ended);
        }
    }

    fn retire_master(
        &mut self,
        id: MasterId,
        successor: Option<MasterId>,
    ) -> Result<(), Rejection> {
        let masters = &self.state.masters;
        if !masters.contains_key(&id) || masters.len() == 1 {
            return Err(Rejection::BadMaster(id));
        }
        if let Some(bad) = successor.filter(|new| *new == id || !masters.contains_key(new)) {
            return Err(Rejection::BadMaster(bad));
        }
        if self.state.operations.retiring.insert(id, successor) != Some(successor) {
            let text = match successor {
                Some(new) => format!("master {id} will be removed once master {new} votes"),
                None => format!("master {id} will be removed once another master leads"),
            };
            self.event("master.retiring", None, None, text);
        }
        Ok(())
    }
}
