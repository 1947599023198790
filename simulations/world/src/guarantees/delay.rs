//! When a job starts before an equal earlier one, the clock of the oldest job that wants those nodes runs. Under sustained overload,
//! other users may pass a user who is above their share.

use berth_planner::{Plan, View};

use super::fair_share::may_be_above_share;
use super::{Checked, are_alike, left_waiting, same_lane, starts};

pub(super) fn check(view: &View, plan: &Plan) -> Checked {
    for (job, _) in starts(view, plan) {
        let earlier =
            left_waiting(view, plan).take_while(|other| other.pending_key() < job.pending_key());
        for other in earlier
            .filter(|other| other.spec.priority == job.spec.priority && same_lane(view, other, job))
        {
            if other.delay.turn_ms.is_some() || plan.turns.contains(&other.id) {
                break;
            }
            if are_alike(view, job, other)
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
