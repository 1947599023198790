//! Each message that waits has an id that was given, and is counted once for its user.

use std::collections::BTreeMap;

use super::Report;
use crate::{MAX_MESSAGES, State};

pub(super) fn check(state: &State, report: &mut Report) {
    let (outbox, mut counted) = (&state.outbox, BTreeMap::<&str, u32>::new());
    for (id, message) in &outbox.waiting {
        *counted.entry(&message.user).or_default() += 1;
        let is_sound = *id == message.id && *id <= outbox.numbered;
        report.expect(is_sound, "MESSAGE_ID", || format!("message {id}"));
    }
    let known = outbox.users.iter().filter(|(_, own)| own.waiting > 0);
    let known = BTreeMap::from_iter(known.map(|(user, own)| (user.as_str(), own.waiting)));
    let is_sound = known == counted && outbox.waiting.len() <= MAX_MESSAGES.0;
    report.expect(is_sound, "MESSAGE_COUNT", || {
        format!("{known:?} are not {counted:?}")
    });
}
