//! Checks that when a job overtakes an equal earlier one, the oldest job that wants those nodes has a FIFO start time,
//! so that its delay is counted. Under sustained overload, other users may overtake a user who is above their share.
//!
//! A job's FIFO start time, or turn, is when it would have started but for later submissions.

use berth_planner::{ClusterSnapshot, Plan};

use super::fair_share::may_be_above_share;
use super::rentals::may_pass;
use super::{GuaranteeResult, are_interchangeable, left_waiting, new_starts, same_team_queue};

pub(super) fn check(view: &ClusterSnapshot, plan: &Plan) -> GuaranteeResult {
    for (job, start) in new_starts(view, plan) {
        let earlier =
            left_waiting(view, plan).take_while(|other| other.pending_key() < job.pending_key());
        for other in earlier {
            if other.spec.priority != job.spec.priority || !same_team_queue(view, other, job) {
                continue;
            }
            // One FIFO start time is enough, since only the oldest job must have it.
            if other.delay.fifo_start_ms.is_some() || plan.fifo_starts.contains(&other.id) {
                break;
            }
            if are_interchangeable(view, job, other)
                && !may_pass(view, plan, start, other)
                && (job.spec.user == other.spec.user || !may_be_above_share(view, other))
            {
                return Err(format!(
                    "DELAY: job {} passes job {}, and no job up to that has its turn",
                    job.id, other.id
                ));
            }
        }
    }
    Ok(())
}
