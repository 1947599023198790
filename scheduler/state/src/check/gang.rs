//! Checks that an attempt has all its ranks, in order and in the sizes that its groups allow. At least one task is
//! live, unless the attempt waits for the result of its pods' owner or for its last upload.

use std::collections::BTreeMap;

use berth_types::{Attempt, AttemptPhase, TaskPhase, TaskRecord};

use super::{ViolationReport, is_live};
use crate::{Job, JobKind, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in &state.jobs {
        let Some(attempt) = &job.attempt else {
            continue;
        };
        let mut ranks = attempt.tasks.iter().zip(0u32..);
        let ordered = ranks.all(|(task, rank)| task.placement.rank.0 == rank);
        report.expect(ordered, "RANKS", || format!("ranks of job {id} have gaps"));
        check_groups(job, attempt, report);

        let live = state.has_live_copy(*id) || attempt.tasks.iter().any(is_live);
        let waits = job.awaits_owner() || state.awaits_upload(job);
        report.expect(live || waits, "ATTEMPT_OVER", || {
            format!("every task of job {id} is gone but its attempt is not over")
        });
        let mut tasks = attempt.tasks.iter();
        let has_unstarted = tasks.any(|task| task.phase == TaskPhase::Assigned);
        let phase_holds = match attempt.phase {
            AttemptPhase::Starting => has_unstarted || job.awaits_owner(),
            // Workers that join in place, and replacement pods, start while the attempt is running.
            AttemptPhase::Running => {
                !has_unstarted || attempt.generation.is_some() || job.kind() == JobKind::Pods
            }
            AttemptPhase::Stopping(_) => true,
        };
        report.expect(phase_holds, "ATTEMPT_PHASE", || {
            format!("attempt of job {id} is {:?}", attempt.phase)
        });
    }
}

fn check_groups(job: &Job, attempt: &Attempt, report: &mut ViolationReport) {
    let id = job.id;
    for (index, group) in job.spec.groups.iter().enumerate() {
        let name = &group.name;
        let in_group = |task: &&TaskRecord| usize::from(task.placement.group) == index;
        let workers = attempt.workers().filter(in_group).count() as u64;
        // An attempt that regroups may be below its minimum while it waits for more workers.
        let regroups = attempt.generation.is_some();
        let min_workers = if regroups { 1 } else { group.min_workers };
        let sizes = u64::from(min_workers)..=u64::from(group.max_workers);
        report.expect(sizes.contains(&workers), "GROUP_SIZE", || {
            format!("group {name} of job {id} has {workers} workers")
        });

        let per_node = group.resources.per_node;
        // 0 means no limit.
        if per_node == 0 {
            continue;
        }
        let mut on_node = BTreeMap::<_, u32>::new();
        for task in attempt.workers().filter(in_group) {
            *on_node.entry(task.placement.node).or_default() += 1;
        }
        report.expect(on_node.values().all(|n| *n <= per_node), "PER_NODE", || {
            format!("group {name} of job {id} has more than {per_node} workers on a node")
        });
    }
}
