//! What the submit hook prints, and what that does to a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{Amendment, ApiError, JobSpec, JobUpdate, Revision};
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// What is absent stays as it was submitted.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Verdict {
    pub(super) refuse: Option<String>,
    queue: Option<String>,
    #[serde(alias = "team")]
    account: Option<String>,
    qos: Option<String>,
    reservation: Option<String>,
    #[serde(deserialize_with = "milliseconds")]
    time_limit: Option<u64>,
    priority: Option<i32>,
    comment: Option<String>,
    hold: Option<bool>,
    node_labels: BTreeMap<String, String>,
    exclude_nodes: Vec<String>,
}

fn milliseconds<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let text = match serde_json::Value::deserialize(from)? {
        serde_json::Value::Null => return Ok(None),
        serde_json::Value::String(text) => text,
        other => other.to_string(),
    };
    let ms = berth_job::jobfile::duration_ms(&text).map(Some);
    ms.map_err(|(what, hint)| D::Error::custom(format!("time_limit: {what} ({hint})")))
}

impl Verdict {
    pub(super) fn parse(output: &[u8]) -> Result<Self, String> {
        match output.trim_ascii() {
            [] => Ok(Self::default()),
            text @ [b'{', ..] => {
                serde_json::from_slice(text).map_err(|error| format!("invalid output: {error}"))
            }
            _ => Err("its output is not a JSON object".to_owned()),
        }
    }

    pub(super) fn apply(&self, spec: &mut JobSpec) {
        let mut update = JobUpdate::default();
        self.merge(spec, &mut update);
        update.apply(spec);
        if let Some(booking) = spec.booking.as_mut().filter(|_| self.queue.is_some()) {
            Arc::make_mut(booking).other_queues.clear();
        }
        spec.starts.held = self.hold.unwrap_or(spec.starts.held);
        self.place(spec);
    }

    /// Sets what no update can carry.
    fn place(&self, spec: &mut JobSpec) {
        if let Some(name) = self
            .reservation
            .as_ref()
            .filter(|name| *name != spec.booked(|booking| &booking.reservation))
        {
            Arc::make_mut(spec.booking.get_or_insert_default())
                .reservation
                .clone_from(name);
        }
        for group in &mut spec.groups {
            group.node_labels.extend(self.node_labels.clone());
            let new = self
                .exclude_nodes
                .iter()
                .filter(|node| !group.exclude_nodes.contains(node));
            let new = Vec::from_iter(new.cloned());
            group.exclude_nodes.extend(new);
        }
    }

    /// Puts what differs from `spec` into an update.
    fn merge(&self, spec: &JobSpec, update: &mut JobUpdate) {
        let other = |wanted: &Option<String>, present: &str| {
            wanted.clone().filter(|wanted| wanted != present)
        };
        let amendment = update.amendment.take().unwrap_or_default();
        let amendment = Amendment {
            priority: (self.priority.filter(|priority| *priority != spec.priority))
                .or(amendment.priority),
            comment: other(&self.comment, spec.booked(|booking| &booking.comment))
                .or(amendment.comment),
            ..amendment
        };
        let revision = update.revision.take().unwrap_or_default();
        let mut revision = Revision {
            account: other(&self.account, spec.booked(|booking| &booking.account))
                .or(revision.account),
            qos: other(&self.qos, spec.booked(|booking| &booking.qos)).or(revision.qos),
            ..revision
        };
        let components = spec.batch.iter().flat_map(|batch| &batch.components);
        let of_components = components
            .map(|component| component.queue.as_str())
            .filter(|queue| !queue.is_empty());
        if let Some(queue) = &self.queue
            && spec
                .queues()
                .chain(of_components)
                .any(|present| present != queue)
        {
            (revision.queue, revision.other_queues) = (Some(queue.clone()), Vec::new());
        }
        *update = JobUpdate {
            time_limit_ms: (self.time_limit.filter(|ms| *ms != spec.time_limit_ms))
                .or(update.time_limit_ms),
            array_limit: update.array_limit,
            ..JobUpdate::of(amendment, revision)
        };
    }

    /// Amends the update that leads to `after`. Without one, the job is being scaled, which can change nothing else.
    pub(crate) fn amend(
        mut self,
        after: &JobSpec,
        update: Option<&mut JobUpdate>,
    ) -> Result<(), ApiError> {
        let (mut placed, mut impossible) = (after.clone(), JobUpdate::default());
        self.comment = self.comment.filter(|_| update.is_some());
        self.merge(after, update.unwrap_or(&mut impossible));
        self.place(&mut placed);
        match placed == *after && impossible == JobUpdate::default() {
            true => Ok(()),
            false => Err(super::refused(
                "this change needs other settings that cannot change with it; submit a new job",
            )),
        }
    }
}
