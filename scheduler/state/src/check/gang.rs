//! Checks that an attempt has all its ranks, in order and in the sizes that its groups allow. At least one task is
//! live, unless the attempt waits for the result of its pods' owner.

use std::collections::BTreeMap;

use berth_types::{AttemptPhase, TaskPhase};

use super::ViolationReport;
use crate::{JobKind, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (id, job) in &state.jobs {
        let Some(attempt) = &job.attempt else {
            continue;
        };
        let ranks = attempt.tasks.iter().zip(0u32..);
        let ordered = ranks.clone().all(|(t, rank)| t.placement.rank.0 == rank);
        report.expect(ordered, "RANKS", || format!("ranks of job {id} have gaps"));
        for (index, group) in job.spec.groups.iter().enumerate() {
            let in_group = |t: &&berth_types::TaskRecord| usize::from(t.placement.group) == index;
            let workers = attempt.workers().filter(in_group).count() as u64;
            // An attempt that regroups may be below its minimum while it waits for more workers.
            let min_workers = attempt.generation.as_ref().map_or(group.min_workers, |_| 1);
            let sizes = u64::from(min_workers)..=u64::from(group.max_workers);
            report.expect(sizes.contains(&workers), "GROUP_SIZE", || {
                format!("group {} of job {id} has {workers} workers", group.name)
            });
            let per_node = group.resources.per_node;
            let mut on_node = BTreeMap::<_, u32>::new();
            for task in attempt.workers().filter(|_| per_node > 0).filter(in_group) {
                *on_node.entry(task.placement.node).or_default() += 1;
            }
            report.expect(on_node.values().all(|n| *n <= per_node), "PER_NODE", || {
                format!(
                    "group {} of job {id} has more than {per_node} workers on a node",
                    group.name
                )
            });
        }
        let ended = |phase| matches!(phase, TaskPhase::Ended { .. });
        let live = state.has_live_copy(*id) || attempt.tasks.iter().any(|t| !ended(t.phase));
        report.expect(live || job.awaits_owner(), "ATTEMPT_OVER", || {
            format!("every task of job {id} is gone but its attempt is not over")
        });
        let assigned = |phase| matches!(phase, TaskPhase::Assigned);
        let has_unstarted = attempt.tasks.iter().any(|t| assigned(t.phase));
        let phase_holds = match attempt.phase {
            AttemptPhase::Starting => has_unstarted || job.awaits_owner(),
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
