//! The distribution of typical worker requests, against which fragmentation is measured.
//!
//! Weng et al. (USENIX ATC 2023, section 3.2) weight fragments by the popularity of the target workload's tasks. As in
//! their simulator, only the most frequent requests are kept, which together cover 95 % of all workers.

use std::collections::BTreeMap;

use berth_planner::State;
use berth_types::suitability::accepts_model;
use berth_types::{JobSpec, MILLI};

/// Share of all workers that the kept requests must cover.
const POPULAR_PERCENT: u64 = 95;
/// Number of unfinished jobs that [`TypicalWorkload::recent`] samples.
const RECENT_JOBS: usize = 2_000;
/// Caps a group's weight, so that one large job does not hide all others.
const MAX_WORKERS_PER_GROUP: u32 = 64;
/// Submissions after which the recent workload is sampled again.
const REFRESH_EVERY_JOBS: u64 = 100;

/// A request as far as fragmentation is concerned: memory and labels do not count.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypicalTask {
    pub millicpu: u32,
    /// Thousandths taken of each device.
    pub milligpu_each: u32,
    /// GPU devices.
    pub gpus: u32,
    /// Acceptable GPU models; any if empty.
    pub gpu_types: Vec<String>,
}

impl TypicalTask {
    pub fn accepts_model(&self, model: &str) -> bool {
        accepts_model(&self.gpu_types, model)
    }

    /// Returns the total over all devices.
    pub fn milligpu(&self) -> u64 {
        u64::from(self.gpus) * u64::from(self.milligpu_each)
    }
}

/// Typical requests with their weights.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TypicalWorkload {
    tasks: Vec<(TypicalTask, u64)>,
    weight: u64,
}

impl TypicalWorkload {
    /// Collects the popular requests of `jobs`. A group's weight is its minimum worker count, up to a cap.
    pub fn from_specs<'a>(jobs: impl Iterator<Item = &'a JobSpec>) -> Self {
        let mut counts: BTreeMap<TypicalTask, u64> = BTreeMap::new();
        for group in jobs.flat_map(|job| &job.groups) {
            let resources = &group.resources;
            let task = TypicalTask {
                millicpu: resources.millicpu,
                milligpu_each: resources.milligpu.min(MILLI),
                gpus: resources.devices(),
                gpu_types: resources.gpu_types.clone(),
            };
            *counts.entry(task).or_insert(0) +=
                u64::from(group.min_workers.min(MAX_WORKERS_PER_GROUP));
        }
        let total: u64 = counts.values().sum();
        let mut tasks: Vec<(TypicalTask, u64)> = counts.into_iter().collect();
        // Ties go to the larger request, as in the authors' simulator.
        tasks.sort_by(|(a, a_count), (b, b_count)| b_count.cmp(a_count).then_with(|| b.cmp(a)));

        let mut weight = 0_u64;
        let mut popular = 0;
        for (_, count) in &tasks {
            if weight * 100 >= total * POPULAR_PERCENT {
                break;
            }
            weight += *count;
            popular += 1;
        }
        tasks.truncate(popular);
        Self { tasks, weight }
    }

    /// Samples the newest unfinished jobs.
    pub fn recent(state: &State) -> Self {
        let newest = state.jobs.values().rev().take(RECENT_JOBS);
        Self::from_specs(newest.map(|job| &*job.spec))
    }

    /// Typical requests, the most frequent first, each with the number of workers that asked for it.
    pub fn tasks(&self) -> &[(TypicalTask, u64)] {
        &self.tasks
    }

    /// Returns the total number of workers behind `tasks`.
    pub fn weight(&self) -> u64 {
        self.weight
    }
}

/// Supplies the typical workload: either a fixed one, or a sample of recent jobs.
#[derive(Clone, Debug, Default)]
pub struct WorkloadSource {
    fixed: Option<TypicalWorkload>,
    /// The next job id at the last refresh. Ids are sequential, so the difference counts submissions.
    refreshed_at_job: Option<u64>,
}

impl WorkloadSource {
    /// Always supplies `workload`, unless it is empty.
    pub fn fixed(workload: TypicalWorkload) -> Self {
        Self {
            fixed: (workload.weight() > 0).then_some(workload),
            refreshed_at_job: None,
        }
    }

    /// Returns the workload if a refresh is due, or if the caller's copy is not current.
    pub fn refresh(&mut self, state: &State, is_current: bool) -> Option<TypicalWorkload> {
        let next = state.next_job;
        let is_due = match self.refreshed_at_job {
            None => true,
            Some(last) => self.fixed.is_none() && next.abs_diff(last) >= REFRESH_EVERY_JOBS,
        };
        if !is_due && is_current {
            return None;
        }
        self.refreshed_at_job = Some(next);
        let fixed = self.fixed.clone();
        Some(fixed.unwrap_or_else(|| TypicalWorkload::recent(state)))
    }
}

#[cfg(test)]
mod tests {
    use berth_types::{GroupSpec, WorkerResources};

    use super::*;

    fn jobs(count: usize, millicpu: u32, milligpu: u32) -> Vec<JobSpec> {
        let group = GroupSpec {
            name: "worker".into(),
            command: vec!["train".into()],
            min_workers: 1,
            max_workers: 1,
            gang: true,
            resources: WorkerResources {
                millicpu,
                milligpu,
                ..WorkerResources::default()
            },
            ..GroupSpec::default()
        };
        let spec = JobSpec {
            groups: vec![group].into(),
            ..JobSpec::default()
        };
        vec![spec; count]
    }

    /// Returns each request's thousandths per GPU, GPU count and weight.
    fn gpu_requests(workload: &TypicalWorkload) -> Vec<(u32, u32, u64)> {
        workload
            .tasks()
            .iter()
            .map(|(task, count)| (task.milligpu_each, task.gpus, *count))
            .collect()
    }

    #[test]
    fn frequent_requests_are_kept_until_95_percent_are_covered() {
        let mut specs = jobs(60, 1_000, 500);
        specs.extend(jobs(35, 1_000, 2_000));
        specs.extend(jobs(5, 1_000, 0));
        let workload = TypicalWorkload::from_specs(specs.iter());
        assert_eq!(gpu_requests(&workload), [(500, 1, 60), (1_000, 2, 35)]);
        assert_eq!(workload.weight(), 95);
    }

    #[test]
    fn tie_at_the_cutoff_goes_to_larger_request() {
        let mut specs = jobs(94, 1_000, 500);
        specs.extend(jobs(3, 2_000, 1_000));
        specs.extend(jobs(3, 4_000, 1_000));
        let workload = TypicalWorkload::from_specs(specs.iter());
        assert_eq!(workload.tasks().len(), 2);
        let (second, _) = &workload.tasks()[1];
        assert_eq!(second.millicpu, 4_000);
    }
}
