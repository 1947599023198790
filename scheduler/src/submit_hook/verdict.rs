//! Parses the submit hook's output, and applies it to a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{ApiError, JobSpec, JobUpdate};
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The hook's JSON output. An absent field leaves the submitted value unchanged.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct HookVerdict {
    /// If set, the job is refused with this message.
    pub(super) refuse: Option<String>,
    queue: Option<String>,
    #[serde(alias = "team")]
    account: Option<String>,
    qos: Option<String>,
    reservation: Option<String>,
    #[serde(rename = "time_limit", deserialize_with = "deserialize_duration_ms")]
    time_limit_ms: Option<u64>,
    priority: Option<i32>,
    comment: Option<String>,
    hold: Option<bool>,
    node_labels: BTreeMap<String, String>,
    exclude_nodes: Vec<String>,
}

fn deserialize_duration_ms<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    let text = match Value::deserialize(deserializer)? {
        Value::Null => return Ok(None),
        Value::String(text) => text,
        other => other.to_string(),
    };
    let ms = berth_job::jobfile::duration_ms(&text).map(Some);
    ms.map_err(|(message, hint)| D::Error::custom(format!("time_limit: {message} ({hint})")))
}

/// Sets `target` if the hook wants a value other than the current one.
fn set_if_changed(target: &mut Option<String>, wanted: Option<&str>, current: &str) {
    if let Some(wanted) = wanted
        && wanted != current
    {
        *target = Some(wanted.to_owned());
    }
}

impl HookVerdict {
    pub(super) fn parse(output: &[u8]) -> Result<Self, String> {
        match output.trim_ascii() {
            [] => Ok(Self::default()),
            // Check for the brace, since serde would also read a struct from an array.
            text @ [b'{', ..] => {
                serde_json::from_slice(text).map_err(|error| format!("invalid output: {error}"))
            }
            _ => Err("its output is not a JSON object".to_owned()),
        }
    }

    /// Applies the verdict to a new job.
    pub(super) fn apply(&self, spec: &mut JobSpec) {
        let mut update = JobUpdate::default();
        self.merge_into(spec, &mut update);
        update.apply(spec);
        // The hook's queue replaces all queues that the job listed.
        if let Some(accounting) = spec.accounting.as_mut()
            && self.queue.is_some()
        {
            Arc::make_mut(accounting).other_queues.clear();
        }
        spec.starts.held = self.hold.unwrap_or(spec.starts.held);
        self.apply_placement(spec);
    }

    /// Applies the reservation and node constraints, which a `JobUpdate` cannot express.
    fn apply_placement(&self, spec: &mut JobSpec) {
        if let Some(name) = &self.reservation
            && name != spec.reservation()
        {
            let accounting = Arc::make_mut(spec.accounting.get_or_insert_default());
            accounting.reservation.clone_from(name);
        }
        for group in &mut spec.groups {
            group.node_labels.extend(self.node_labels.clone());
            let mut added = self.exclude_nodes.clone();
            added.retain(|node| !group.exclude_nodes.contains(node));
            group.exclude_nodes.extend(added);
        }
    }

    /// Adds the settings that differ from `spec` to `update`.
    fn merge_into(&self, spec: &JobSpec, update: &mut JobUpdate) {
        let mut anytime = update.anytime.take().unwrap_or_default();
        if let Some(priority) = self.priority
            && priority != spec.priority
        {
            anytime.priority = Some(priority);
        }
        let comment = spec.comment();
        set_if_changed(&mut anytime.comment, self.comment.as_deref(), comment);

        let mut pre_start = update.pre_start.take().unwrap_or_default();
        let account = spec.account();
        set_if_changed(&mut pre_start.account, self.account.as_deref(), account);
        let qos = spec.named_qos();
        set_if_changed(&mut pre_start.qos, self.qos.as_deref(), qos);
        // A job may list several queues, and its components may have their own. The hook's queue replaces them all.
        let components = spec.batch.iter().flat_map(|batch| &batch.components);
        let component_queues = components
            .map(|component| component.queue.as_str())
            .filter(|queue| !queue.is_empty());
        let mut current_queues = spec.queues().chain(component_queues);
        if let Some(queue) = &self.queue
            && current_queues.any(|current| current != queue)
        {
            pre_start.queue = Some(queue.clone());
            pre_start.other_queues = Vec::new();
        }

        let new_time_limit = self.time_limit_ms.filter(|ms| *ms != spec.time_limit_ms);
        *update = JobUpdate {
            time_limit_ms: new_time_limit.or(update.time_limit_ms),
            array_limit: update.array_limit,
            ..JobUpdate::new(anytime, pre_start)
        };
    }

    /// Merges the verdict into the update that leads to `after`, or refuses the change if the update cannot express it.
    /// If `update` is `None`, the job is being scaled, which can change nothing else.
    pub(crate) fn amend(
        mut self,
        after: &JobSpec,
        update: Option<&mut JobUpdate>,
    ) -> Result<(), ApiError> {
        // Scaling ignores a new comment, rather than being refused for it.
        if update.is_none() {
            self.comment = None;
        }
        // Without an update, any amendment lands in `unsupported`.
        let mut unsupported = JobUpdate::default();
        self.merge_into(after, update.unwrap_or(&mut unsupported));
        let mut placed = after.clone();
        self.apply_placement(&mut placed);
        let keeps_placement = placed == *after;
        if keeps_placement && unsupported == JobUpdate::default() {
            Ok(())
        } else {
            Err(super::refused(
                "this change needs other settings that cannot change with it; submit a new job",
            ))
        }
    }
}
