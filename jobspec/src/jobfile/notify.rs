//! The `notify` table: when and where a job's notifications are sent.

use berth_types::ValidationError;
use berth_types::notifications::{NotifySettings, NotifyTrigger};

use super::keys::{KeySpec, ValueKind, key};
use super::reader::{KeyReader, truncate};

pub(super) const KEYS: &[KeySpec] = &[
    key(
        "on",
        ValueKind::StringList,
        "`end`",
        "The [events that trigger a notification](../jobs/watching.md#notifications): `end`, `failure`, `wait` or `idle`; an empty list for none",
    ),
    key(
        "to",
        ValueKind::StringList,
        "as `berth notify` shows",
        "Up to 8 webhooks and email addresses",
    ),
    key(
        "wait",
        ValueKind::Duration,
        "`1h`",
        "How long a job must be pending to trigger `wait`",
    ),
    key(
        "idle",
        ValueKind::Duration,
        "`30m`",
        "How long a GPU must be idle to trigger `idle`",
    ),
];

pub(super) fn read(
    job: &KeyReader<'_>,
    errors: &mut Vec<ValidationError>,
) -> Option<NotifySettings> {
    job.get("notify")?;
    let table = job.table("notify", errors);
    let default = NotifySettings::default();
    let on = table.strings("on", errors).map(|names| {
        let triggers = names.iter().filter_map(|name| {
            let trigger = NotifyTrigger::from_name(name);
            if trigger.is_none() {
                let message = format!("`{}` is not known", truncate(name));
                let hint = "one of end, failure, wait and idle";
                errors.push(ValidationError::new(table.path("on"), message, hint));
            }
            trigger
        });
        Vec::from_iter(std::collections::BTreeSet::from_iter(triggers))
    });
    Some(NotifySettings {
        on: on.unwrap_or(default.on),
        to: table.strings("to", errors).unwrap_or_default(),
        wait_ms: table.duration_ms("wait", errors).unwrap_or(default.wait_ms),
        idle_ms: table.duration_ms("idle", errors).unwrap_or(default.idle_ms),
    })
}
