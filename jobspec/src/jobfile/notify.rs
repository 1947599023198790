//! `notify`: what a job's owner is told of it.

use berth_types::Fault;
use berth_types::notifications::{Notify, Occasion};

use super::keys::{Key, Kind, key};
use super::reader::{Table, clip};

pub(super) const KEYS: &[Key] = &[
    key(
        "on",
        Kind::Texts,
        "`end`",
        "The [events that trigger a notification](../jobs/watching.md#notifications): `end`, `failure`, `wait` or `idle`; an empty list for none",
    ),
    key(
        "to",
        Kind::Texts,
        "as `berth notify` shows",
        "Up to 8 webhooks and email addresses",
    ),
    key(
        "wait",
        Kind::Duration,
        "`1h`",
        "How long a job must be pending to trigger `wait`",
    ),
    key(
        "idle",
        Kind::Duration,
        "`30m`",
        "How long a GPU must be idle to trigger `idle`",
    ),
];

pub(super) fn read(job: &Table<'_>, faults: &mut Vec<Fault>) -> Option<Notify> {
    job.get("notify")?;
    let (table, default) = (job.table("notify", faults), Notify::default());
    let on = table.texts("on", faults).map(|names| {
        let known = names.iter().filter_map(|name| {
            let occasion = Occasion::named(name);
            if occasion.is_none() {
                let what = format!("`{}` is not known", clip(name));
                let hint = "one of end, failure, wait and idle";
                faults.push(Fault::new(table.path("on"), what, hint));
            }
            occasion
        });
        Vec::from_iter(std::collections::BTreeSet::from_iter(known))
    });
    Some(Notify {
        on: on.unwrap_or(default.on),
        to: table.texts("to", faults).unwrap_or_default(),
        wait_ms: table.duration_ms("wait", faults).unwrap_or(default.wait_ms),
        idle_ms: table.duration_ms("idle", faults).unwrap_or(default.idle_ms),
    })
}
