//! Checks that unsent notifications stay within their limit, have issued ids, and are counted once for their users.

use std::collections::BTreeMap;

use super::ViolationReport;
use crate::{MAX_NOTIFICATIONS, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let outbox = &state.outbox;
    let total = outbox.unsent.len();
    report.expect(total <= MAX_NOTIFICATIONS, "MESSAGE_COUNT", || {
        format!("{total} notifications are unsent, above the limit of {MAX_NOTIFICATIONS}")
    });

    let last_id = outbox.last_id;
    let mut counted = BTreeMap::<&str, u32>::new();
    for (key, notification) in &outbox.unsent {
        *counted.entry(&notification.user).or_default() += 1;
        let id = notification.id;
        report.expect(id == *key, "MESSAGE_ID", || {
            format!("notification {id} is stored under id {key}")
        });
        report.expect(id <= last_id, "MESSAGE_ID", || {
            format!("notification {id} is beyond the last issued id, {last_id}")
        });
    }

    let recorded: BTreeMap<_, _> = outbox
        .users
        .iter()
        .map(|(user, subscription)| (user.as_str(), subscription.waiting))
        .filter(|(_, count)| *count > 0)
        .collect();
    report.expect(recorded == counted, "MESSAGE_COUNT", || {
        format!("subscriptions count {recorded:?} notifications, but the outbox has {counted:?}")
    });
}
