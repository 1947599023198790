//! Tests of the lean simulator, alone and against the full one, and of training on it.

#[path = "../../../../policy/placement/tests/placement/agents.rs"]
mod agents;
mod full_size;
mod gradients;
mod lean;
mod training;

use std::sync::Arc;

use berth_rl::Episode;
use berth_rl::workloads::{FIRST_TEST, generated};
use berth_world::workload_sim::SimSettings;

/// Returns the first `jobs` jobs of the `index`th test workload.
fn workload(index: u64, jobs: usize) -> SimSettings {
    let mut settings = generated(FIRST_TEST + index);
    Arc::make_mut(&mut settings.trace).jobs.truncate(jobs);
    settings
}

/// Like `workload`, but the jobs arrive fast enough for even a few of them to form a queue.
fn crowded_workload(index: u64, jobs: usize) -> SimSettings {
    let mut settings = workload(index, jobs);
    for job in &mut Arc::make_mut(&mut settings.trace).jobs {
        job.submit_ms /= 4;
    }
    settings
}

fn episode_of(settings: &SimSettings) -> Episode {
    Episode::new(settings).expect("a generated workload has jobs")
}
