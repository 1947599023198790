//! What the steps around this process hold of their job's workers. A step that needs it would wait for its own caller.

use std::collections::BTreeMap;

use berth_proto::v1::StepOf;

/// `WORKER:GPUS:MILLICPU`, with commas between.
const VARIABLE: &str = "BERTH_STEP_HOLDS";
/// More would make a variable that Linux refuses.
const MAX_WORKERS: usize = 4_096;

/// GPUs and thousandths of CPUs, by worker.
#[derive(Clone, Debug, Default)]
pub struct Holds(pub(super) BTreeMap<u32, (u32, u32)>);

impl Holds {
    /// Nothing, unless this process is in a step of that job.
    pub fn around(job: u64) -> Self {
        let is_inside = std::env::var("BERTH_JOB_ID") == Ok(job.to_string());
        let text = std::env::var(VARIABLE)
            .ok()
            .filter(|_| is_inside)
            .unwrap_or_default();
        let entries = text.split(',').filter_map(|entry| {
            let mut numbers = entry
                .split(':')
                .map_while(|number| number.parse::<u32>().ok());
            Some((numbers.next()?, (numbers.next()?, numbers.next()?)))
        });
        Self(entries.collect())
    }

    pub(super) fn add(&mut self, worker: u32, wanted: &StepOf) {
        let (gpus, millicpu) = self.0.entry(worker).or_default();
        *gpus = gpus.saturating_add(wanted.gpus());
        *millicpu = millicpu.saturating_add(wanted.millicpu());
    }

    pub(super) fn variable(&self) -> (String, String) {
        let entries = self
            .0
            .iter()
            .take(MAX_WORKERS)
            .map(|(worker, (gpus, millicpu))| format!("{worker}:{gpus}:{millicpu}"));
        (VARIABLE.to_owned(), Vec::from_iter(entries).join(","))
    }
}
