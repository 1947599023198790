//! Checks that queues are valid and bounded in number. None may exceed its GPU limit, except by the allocation that it
//! had when the limit was set.

use berth_types::DEFAULT_QUEUE;

use super::ViolationReport;
use crate::State;
use crate::apply::MAX_QUEUES;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let has_default = state.queues.is_empty() || state.queues.contains_key(DEFAULT_QUEUE);
    report.expect(has_default, "QUEUE_DEFAULT", || {
        "there are queues, but not the one of all other jobs".to_owned()
    });
    // `default` may come on top of the configured queues.
    let count = state.queues.len();
    report.expect(count <= MAX_QUEUES + 1, "QUEUES_TOO_MANY", || {
        format!("{count} queues")
    });
    for (name, queue) in &state.queues {
        let limit = queue.quota.limit_milligpu.max(queue.grandfathered_milligpu);
        let used = queue.used_milligpu;
        report.expect(used <= limit, "QUEUE_LIMIT", || {
            format!("queue {name} holds {used} thousandths of GPUs, its limit is {limit}")
        });
        let errors = queue.quota.validate(name);
        report.expect(errors.is_empty(), "QUEUE_RULES", || {
            format!("the rules of queue {name} do not hold: {errors:?}")
        });
    }
}
