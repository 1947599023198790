//! Explains why a pod is pending, for `kubectl describe pod`. Explanations are written only during sweeps, so most pods
//! are bound before they get one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::pods::PodJob;
use berth_types::{ApiError, JobId, JobSpec};

use crate::Bridge;
use crate::read::pod::Pod;
use crate::write::{ApiCall, ApiVerb};

pub(crate) const WAITING: &str = "Waiting";
/// Cluster autoscalers add nodes for this reason, so it is never used for a quota.
const UNSCHEDULABLE: &str = "Unschedulable";
const MAX_WRITES_PER_SWEEP: usize = 200;
/// The minimum interval between messages that differ only in their numbers.
const REFRESH_INTERVAL_MS: u64 = 30_000;

/// Reason and message of the condition `PodScheduled`.
#[derive(Clone)]
pub(crate) struct PendingReason {
    reason: &'static str,
    pub(crate) text: String,
}

#[derive(Default)]
pub(crate) struct PodExplanations {
    pub(crate) are_due: bool,
    /// The leader's reason code and text for each pending job.
    pub(crate) reasons: BTreeMap<JobId, (String, String)>,
    /// The results of `node_summary` in this sweep, by selector hash.
    node_summaries: BTreeMap<u64, (bool, String)>,
    updates: Vec<(Arc<Pod>, PendingReason)>,
    written_ms: BTreeMap<String, u64>,
}

impl PendingReason {
    pub(crate) fn waiting(text: String) -> Self {
        Self {
            reason: WAITING,
            text,
        }
    }

    pub(crate) fn unschedulable(text: String) -> Self {
        Self {
            reason: UNSCHEDULABLE,
            text,
        }
    }

    pub(crate) fn unsupported(text: String) -> Self {
        Self {
            reason: "Unsupported",
            text,
        }
    }

    pub(crate) fn from_rejection(spec: &JobSpec, error: &ApiError) -> Self {
        let never_fits = error.reason == "JOB_NEVER_FITS";
        let by_queue = error.fields.iter().any(|(field, ..)| field == "queue");
        // The fields and their hints are those of a job file.
        let details = if never_fits {
            error
                .fields
                .iter()
                .map(|field| &*field.1)
                .collect::<Vec<_>>()
                .join("; ")
        } else {
            error.message.clone()
        };
        let mut text = format!("Berth refuses it: {details}");
        if error
            .fields
            .iter()
            .any(|(field, ..)| ["queue", "account", "qos"].contains(&field.as_str()))
        {
            text += ". A pod chooses with the labels berth/queue, berth/team and berth/qos";
        }
        if never_fits && spec.min_workers() > 1 {
            text += &format!(
                ". Its {} pods start together, unless they have the annotation berth/gang: \"false\"",
                spec.min_workers()
            );
        }
        Self {
            reason: if never_fits && !by_queue {
                UNSCHEDULABLE
            } else {
                WAITING
            },
            text,
        }
    }

    /// Returns true if this differs from the pod's current condition in more than numbers.
    fn is_changed(&self, pod: &Pod) -> bool {
        let without_digits = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        pod.scheduled_condition.0 != self.reason
            || without_digits(&pod.scheduled_condition.1) != without_digits(&self.text)
    }
}

impl Bridge {
    pub(crate) fn explain(&mut self, pod: &Arc<Pod>, pending: &PendingReason) {
        let state = &mut self.explanations;
        if !state.are_due
            || pod.uid.is_empty()
            || (pod.scheduled_condition.0 == pending.reason
                && pod.scheduled_condition.1 == pending.text)
        {
            return;
        }
        if state
            .written_ms
            .get(&pod.uid)
            .is_none_or(|ms| ms + REFRESH_INTERVAL_MS <= self.now_ms)
            || pending.is_changed(pod)
        {
            state.updates.push((Arc::clone(pod), pending.clone()));
        }
    }

    pub(crate) fn explain_job(&mut self, job: &PodJob, pods: &[Arc<Pod>]) {
        if !self.explanations.are_due {
            return;
        }
        let nodes: Vec<_> = job
            .tasks
            .iter()
            .map(|task| self.node_summary(task.pod.selector))
            .collect();
        let unmatched = pods
            .iter()
            .zip(&nodes)
            .find(|(_, (has_match, _))| !has_match);
        let id = job.id;
        let job_reason = self.explanations.reasons.get(&job.id).cloned();
        for (pod, (_, details)) in pods.iter().zip(&nodes) {
            let (reason, text) = match (unmatched, &job_reason) {
                (Some((pod, (_, mismatches))), _) => (
                    UNSCHEDULABLE,
                    format!("job {id} waits: no node suits pod {}{mismatches}", pod.name),
                ),
                (None, Some((code, text))) if code != "None" => {
                    let lacks_capacity =
                        ["Resources", "Priority", "ReqNodeNotAvail", "BadConstraints"]
                            .contains(&code.as_str());
                    let text = format!(
                        "job {id} waits: {code}: {text}{details}. `berth why {id}` has more"
                    );
                    (
                        if lacks_capacity {
                            UNSCHEDULABLE
                        } else {
                            WAITING
                        },
                        text,
                    )
                }
                _ => return,
            };
            self.explain(pod, &PendingReason { reason, text });
        }
    }

    /// Attaches an event that lists the pod's ignored settings to its binding, and to its first explanation.
    pub(crate) fn warn_of_ignored(&self, write: &mut ApiCall) {
        let is_due = |pod: &&Arc<Pod>| {
            write.verb == ApiVerb::Bind
                || (write.is_informational && pod.scheduled_condition.0.is_empty())
        };
        let Some(pod) = self.cache.pods.get(&write.pod_uid).filter(is_due) else {
            return;
        };
        let [queue, ..] = self.accounting(pod);
        let mut ignored = BTreeSet::new();
        let queue = queue.as_ref().unwrap_or(&pod.namespace);
        for hints in self.cache.hints_of(pod) {
            ignored.extend(hints.ignored.iter().cloned());
            for (key, _) in hints
                .foreign_queues
                .iter()
                .filter(|(_, name)| name != queue)
            {
                ignored.insert(format!(
                    "{key} (the queue is {queue}; berth/queue names another)"
                ));
            }
        }
        let claims = pod
            .claim_names()
            .filter_map(|name| self.cache.claims.get(&name));
        if claims
            .flat_map(|claim| claim.supported_requests())
            .any(|request| request.has_tolerations)
        {
            ignored
                .insert("tolerations in a ResourceClaim (no tainted device is allocated)".into());
        }
        if !ignored.is_empty() {
            let mut message = format!("no effect in Berth: {}", Vec::from_iter(ignored).join("; "));
            berth_types::host::truncate_utf8(&mut message, 1_000);
            write.add_event("NoEffect", &message, self.now_ms);
        }
        if write.verb == ApiVerb::Bind
            && let caveats @ [_, ..] = &self.caveats(pod)[..]
        {
            let message = format!("not checked by Berth: {}", caveats.join("; "));
            write.add_event("NotChecked", &message, self.now_ms);
        }
    }

    /// Returns whether any node matches a selector, and why the others do not.
    pub(crate) fn node_summary(&mut self, id: u64) -> (bool, String) {
        if let Some(cached) = self.explanations.node_summaries.get(&id) {
            return cached.clone();
        }
        let mut counts = BTreeMap::<String, u32>::new();
        let mut has_match = false;
        for (name, node) in &self.cache.nodes {
            // Most nodes are ruled out before their pods are counted.
            let refusal = self.selectors.get(&id).and_then(|(selector, _)| {
                if self.agents.contains_key(name) {
                    selector
                        .rules
                        .mismatch_reason(node)
                        .or_else(|| self.joined_node(name)?.exclusion_reason(id, selector))
                } else {
                    Some("no Berth agent has this node's name".into())
                }
            });
            match refusal {
                Some(reason) => *counts.entry(reason).or_default() += 1,
                None => has_match = true,
            }
        }
        let parts = counts.iter().take(8).map(|(reason, count)| {
            format!(
                "; {count} node{}: {reason}",
                if *count == 1 { "" } else { "s" }
            )
        });
        self.explanations
            .node_summaries
            .entry(id)
            .or_insert((has_match, parts.collect()))
            .clone()
    }

    /// Writes the queued explanations, starting with the pods that were updated least recently.
    pub(crate) fn write_explanations(&mut self) {
        let state = &mut self.explanations;
        let now_ms = self.now_ms;
        if !state.are_due {
            return;
        }
        state.node_summaries.clear();
        state
            .written_ms
            .retain(|uid, _| self.cache.pending.contains(uid));
        let mut updates = std::mem::take(&mut state.updates);
        updates.sort_by_cached_key(|(pod, _)| state.written_ms.get(&pod.uid).copied());
        for (pod, pending) in updates.into_iter().take(MAX_WRITES_PER_SWEEP) {
            let mut write = ApiCall::unscheduled(&pod, pending.reason, &pending.text, now_ms);
            if pending.is_changed(&pod) {
                write = write.with_event("FailedScheduling", &pending.text, now_ms);
            }
            self.explanations.written_ms.insert(pod.uid.clone(), now_ms);
            self.send(ApiCall {
                is_informational: true,
                ..write
            });
        }
    }
}
