//! Records the steps of [operations](crate::operations) that a new leader must be able to finish: retiring a master,
//! changing a pool's instances, and rebalancing a job's batch.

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
                instances.insert(name.clone(), instance.clone());
            }
            OperationStep::SetInstance(name, None) => {
                instances.remove(name);
            }
            OperationStep::SplitBatch(job, split) => self.split_batch(*job, split),
        }
        Ok(())
    }

    /// Stores a job's new batch split after its previous one, and drops the splits of jobs that no longer run.
    fn split_batch(&mut self, job: JobId, split: &BatchSplit) {
        let by_job = &mut self.state.operations.splits;
        let splits = by_job.entry(job).or_default();
        // The previous split stays in force until the job reaches the first step of the new one.
        splits.drain(..splits.len().saturating_sub(1));
        splits.push(split.clone());

        let ended = by_job.keys().filter(|id| !self.state.active.contains(*id));
        for id in Vec::from_iter(ended.copied()) {
            by_job.remove(&id);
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
        if let Some(successor) = successor
            && (successor == id || !masters.contains_key(&successor))
        {
            return Err(Rejection::BadMaster(successor));
        }
        let previous = self.state.operations.retiring.insert(id, successor);
        if previous != Some(successor) {
            let text = match successor {
                Some(new) => format!("master {id} will be removed once master {new} votes"),
                None => format!("master {id} will be removed once another master leads"),
            };
            self.event("master.retiring", None, None, text);
        }
        Ok(())
    }
}
