//! Why a pod waits, as `kubectl describe pod` shows it. Told at sweeps, so that most pods are bound before anything is written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::pods::PodJob;
use berth_types::{ApiError, JobId, JobSpec};

use crate::Bridge;
use crate::read::pod::Pod;
use crate::write::{Verb, Write};

pub(crate) const WAITING: &str = "Waiting";
/// Autoscalers add nodes for this reason, so a quota is never told by it.
const UNSCHEDULABLE: &str = "Unschedulable";
/// Most pods that are written to in one sweep.
const MOST_WRITES: usize = 200;
/// A message that differs in its numbers alone is not written more often.
const RECOUNT_MS: u64 = 30_000;

/// Reason and message of the condition `PodScheduled`.
#[derive(Clone)]
pub(crate) struct Why {
    reason: &'static str,
    pub(crate) text: String,
}

#[derive(Default)]
pub(crate) struct Explanations {
    pub(crate) are_due: bool,
    /// The leader's: code and text.
    pub(crate) reasons: BTreeMap<JobId, (String, String)>,
    /// Of this sweep, by selector: whether any node suits, and what is wrong with the others.
    nodes: BTreeMap<u64, (bool, String)>,
    news: Vec<(Arc<Pod>, Why)>,
    written_ms: BTreeMap<String, u64>,
}

impl Why {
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

    pub(crate) fn of_refusal(spec: &JobSpec, error: &ApiError) -> Self {
        let never_fits = error.reason == "JOB_NEVER_FITS";
        let by_queue = error.fields.iter().any(|(field, ..)| field == "queue");
        // The fields and their hints are those of a job file.
        let what = match never_fits {
            true => Vec::from_iter(error.fields.iter().map(|own| &*own.1)).join("; "),
            false => error.message.clone(),
        };
        let mut text = format!("Berth refuses it: {what}");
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

    /// True if more than numbers differ from what a pod was told.
    fn is_news(&self, pod: &Pod) -> bool {
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        pod.told.0 != self.reason || words(&pod.told.1) != words(&self.text)
    }
}

impl Bridge {
    pub(crate) fn explain(&mut self, pod: &Arc<Pod>, why: &Why) {
        let own = &mut self.explanations;
        if !own.are_due
            || pod.uid.is_empty()
            || (pod.told.0 == why.reason && pod.told.1 == why.text)
        {
            return;
        }
        if own
            .written_ms
            .get(&pod.uid)
            .is_none_or(|ms| ms + RECOUNT_MS <= self.now_ms)
            || why.is_news(pod)
        {
            own.news.push((Arc::clone(pod), why.clone()));
        }
    }

    pub(crate) fn explain_job(&mut self, job: &PodJob, pods: &[Arc<Pod>]) {
        if !self.explanations.are_due {
            return;
        }
        let nodes = Vec::from_iter(
            job.tasks
                .iter()
                .map(|task| self.nodes_for(task.pod.selector)),
        );
        let homeless = pods.iter().zip(&nodes).find(|(_, (suits, _))| !suits);
        let (id, known) = (job.id, self.explanations.reasons.get(&job.id).cloned());
        for (pod, (_, others)) in pods.iter().zip(&nodes) {
            let (reason, text) = match (homeless, &known) {
                (Some((pod, (_, all))), _) => (
                    UNSCHEDULABLE,
                    format!("job {id} waits: no node suits pod {}{all}", pod.name),
                ),
                (None, Some((code, text))) if code != "None" => {
                    let lacks_room = ["Resources", "Priority", "ReqNodeNotAvail", "BadConstraints"]
                        .contains(&code.as_str());
                    let text = format!(
                        "job {id} waits: {code}: {text}{others}. `berth why {id}` has more"
                    );
                    (if lacks_room { UNSCHEDULABLE } else { WAITING }, text)
                }
                _ => return,
            };
            self.explain(pod, &Why { reason, text });
        }
    }

    /// Adds an event about all that a pod asks for in vain, to its binding and to the first reason that it is told.
    pub(crate) fn warn_of_ignored(&self, write: &mut Write) {
        let is_due =
            |pod: &&Arc<Pod>| write.verb == Verb::Bind || (write.can_wait && pod.told.0.is_empty());
        let Some(pod) = self.mirror.pods.get(&write.pod).filter(is_due) else {
            return;
        };
        let ([queue, ..], mut ignored) = (self.accounting(pod), BTreeSet::new());
        let queue = queue.as_ref().unwrap_or(&pod.namespace);
        for hints in self.mirror.hints_of(pod) {
            ignored.extend(hints.ignored.iter().cloned());
            for (key, _) in hints.other_queues.iter().filter(|(_, name)| name != queue) {
                ignored.insert(format!(
                    "{key} (the queue is {queue}; berth/queue names another)"
                ));
            }
        }
        let claims = pod
            .claim_names()
            .filter_map(|name| self.mirror.claims.get(&name));
        if claims
            .flat_map(|claim| claim.supported_requests())
            .any(|request| request.has_tolerations)
        {
            ignored
                .insert("tolerations in a ResourceClaim (no tainted device is allocated)".into());
        }
        if !ignored.is_empty() {
            let mut message = format!("no effect in Berth: {}", Vec::from_iter(ignored).join("; "));
            berth_types::host::shorten(&mut message, 1_000);
            write.add_event("NoEffect", &message, self.now_ms);
        }
        if write.verb == Verb::Bind
            && let caveats @ [_, ..] = &self.caveats(pod)[..]
        {
            let message = format!("not checked by Berth: {}", caveats.join("; "));
            write.add_event("NotChecked", &message, self.now_ms);
        }
    }

    pub(crate) fn nodes_for(&mut self, id: u64) -> (bool, String) {
        if let Some(known) = self.explanations.nodes.get(&id) {
            return known.clone();
        }
        let (mut counts, mut suits) = (BTreeMap::<String, u32>::new(), false);
        for (name, node) in &self.mirror.nodes {
            // Most nodes are ruled out before their pods are counted.
            let refusal =
                self.selectors
                    .get(&id)
                    .and_then(|(own, _)| match self.agents.contains_key(name) {
                        true => own
                            .rules
                            .mismatch(node)
                            .or_else(|| self.site(name)?.refusal(id, own)),
                        false => Some("no Berth agent has this node's name".into()),
                    });
            match refusal {
                Some(why) => *counts.entry(why).or_default() += 1,
                None => suits = true,
            }
        }
        let told = counts.iter().take(8).map(|(why, count)| {
            format!(
                "; {count} node{}: {why}",
                if *count == 1 { "" } else { "s" }
            )
        });
        self.explanations
            .nodes
            .entry(id)
            .or_insert((suits, told.collect()))
            .clone()
    }

    /// Who was told nothing for longest comes first.
    pub(crate) fn write_explanations(&mut self) {
        let (own, now_ms) = (&mut self.explanations, self.now_ms);
        if !own.are_due {
            return;
        }
        own.nodes.clear();
        own.written_ms
            .retain(|uid, _| self.mirror.waiting.contains(uid));
        let mut news = std::mem::take(&mut own.news);
        news.sort_by_cached_key(|(pod, _)| own.written_ms.get(&pod.uid).copied());
        for (pod, why) in news.into_iter().take(MOST_WRITES) {
            let mut write = Write::unscheduled(&pod, why.reason, &why.text, now_ms);
            if why.is_news(&pod) {
                write = write.with_event("FailedScheduling", &why.text, now_ms);
            }
            self.explanations.written_ms.insert(pod.uid.clone(), now_ms);
            self.send(Write {
                can_wait: true,
                ..write
            });
        }
    }
}
