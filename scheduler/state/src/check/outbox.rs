//! Checks that each queued notification has an issued id, and is counted once for its user.

use std::collections::BTreeMap;

use super::ViolationReport;
use crate::{MAX_NOTIFICATIONS, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let outbox = &state.outbox;
    let mut counted = BTreeMap::<&str, u32>::new();
    for (id, message) in &outbox.waiting {
        *counted.entry(&message.user).or_default() += 1;
        let is_valid = *id == message.id && *id <= outbox.last_id;
        report.expect(is_valid, "MESSAGE_ID", || format!("message {id}"));
    }
    let recorded = outbox
        .users
        .iter()
        .filter(|(_, subscription)| subscription.waiting > 0);
    let recorded = BTreeMap::from_iter(
        recorded.map(|(user, subscription)| (user.as_str(), subscription.waiting)),
    );
    let is_valid = recorded == counted && outbox.waiting.len() <= MAX_NOTIFICATIONS;
    report.expect(is_valid, "MESSAGE_COUNT", || {
        format!("{recorded:?} are not {counted:?}")
    });
}
