//! Checks that each queued notification has an issued id, and is counted once for its user.

use std::collections::BTreeMap;

use super::ViolationReport;
use crate::{MAX_NOTIFICATIONS, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let outbox = &state.outbox;
    let mut counted = BTreeMap::<&str, u32>::new();
    for (id, notification) in &outbox.waiting {
        *counted.entry(&notification.user).or_default() += 1;
        let is_valid = *id == notification.id && *id <= outbox.last_id;
        report.expect(is_valid, "MESSAGE_ID", || format!("message {id}"));
    }

    let recorded: BTreeMap<_, _> = outbox
        .users
        .iter()
        .map(|(user, subscription)| (user.as_str(), subscription.waiting))
        .filter(|(_, waiting)| *waiting > 0)
        .collect();
    let is_valid = recorded == counted && outbox.waiting.len() <= MAX_NOTIFICATIONS;
    report.expect(is_valid, "MESSAGE_COUNT", || {
        format!("{recorded:?} are not {counted:?}")
    });
}
