//! Kubelets that reject a pod, never start it, or never end it.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_types::pods::{PodJob, StopKind};

use crate::Bridge;
use crate::job::Seat;
use crate::read::pod::{Pod, Rejection, SILENT, STARTING};

/// A node gets no pods for so long after its first rejection, and twice as long after each further one.
const AVOIDED_MS: u64 = 30_000;
const MAX_DOUBLINGS: u32 = 5;
/// After a start that has timed out, the next pod comes only once the gang is gone.
const TIMEOUT_DOUBLINGS: u32 = 3;
/// A pod that shows no error may be pulling a large image, and gets so many start timeouts.
const PULL_TIMEOUTS: u64 = 4;
/// An owner's pods keep off a node for so long, if its kubelet has not started one for what it asks.
const MISFIT_MS: u64 = 300_000;
const FORGIVEN_MS: u64 = 3_600_000;
/// Beyond a pod's grace period.
const TERMINATION_MS: u64 = 300_000;
/// Its GPUs are withheld well before its task ends, so that no late report of another bridge offers them.
const OVERDUE_MS: u64 = 120_000;

#[derive(Default)]
struct Rejections {
    count: u32,
    until_ms: u64,
    /// The last pod's UID, and the reason.
    last: (String, String),
}

#[derive(Default)]
pub(crate) struct Kubelets {
    /// By node.
    rejections: BTreeMap<String, Rejections>,
    /// By [`origin`]: nodes that its pods keep off, and until when.
    misfits: BTreeMap<String, BTreeMap<String, u64>>,
    /// By UID: since when a bound pod was seen without a running container.
    stalled_ms: BTreeMap<String, u64>,
}

/// The same for pods that are likely to ask a kubelet for the same.
fn origin(pod: &Pod) -> String {
    match pod.wish.owner.as_str() {
        "" => format!("{}/{}", pod.namespace, pod.wish.image),
        owner => owner.into(),
    }
}

impl Bridge {
    /// The pod that a node has rejected and why, while it is avoided for that.
    pub(crate) fn rejection(&self, node: &str) -> Option<&str> {
        let known = self.kubelets.rejections.get(node)?;
        (self.now_ms < known.until_ms).then_some(&known.last.1)
    }

    pub(crate) fn rejected_by(&self, pod: &Pod) -> Vec<String> {
        let nodes = self.kubelets.misfits.get(&origin(pod));
        nodes
            .into_iter()
            .flat_map(BTreeMap::keys)
            .cloned()
            .collect()
    }

    /// True if a pod should long be gone. It then counts like another scheduler's, and nobody waits for it.
    pub(crate) fn is_stuck(&self, pod: &Pod) -> bool {
        self.has_outlived(pod, TERMINATION_MS)
    }

    /// True if a pod is stuck, or is about to be.
    pub(crate) fn is_overdue(&self, pod: &Pod) -> bool {
        self.has_outlived(pod, OVERDUE_MS)
    }

    fn has_outlived(&self, pod: &Pod, beyond_grace_ms: u64) -> bool {
        pod.end.is_none()
            && pod
                .grace_ends_ms
                .is_some_and(|ms| ms + beyond_grace_ms <= self.now_ms)
    }

    /// Looks at what its kubelet has done with a bound pod.
    pub(crate) fn watch_kubelet(&mut self, job: &PodJob, (task, pod): Seat) {
        match pod
            .end
            .as_ref()
            .and_then(|end| Some((end.rejection?, &end.reason)))
        {
            Some((Rejection::Any, why)) => self.count_against((task, pod), why, 0),
            Some((Rejection::Similar, _)) => {
                self.keep_owner_off((task, pod));
                self.give_up(job.id, task);
            }
            None => {}
        }
        if self.is_overdue(pod) {
            self.mirror.due.nodes.insert(task.node.clone());
        }
        if job.stop.is_none()
            && let Some(why) = self.start_timeout(pod)
        {
            // One user's wrong image or missing Secret must not close nodes to others.
            match pod.stall.as_deref() {
                Some(SILENT) => self.count_against((task, pod), &why, TIMEOUT_DOUBLINGS),
                _ => self.keep_owner_off((task, pod)),
            }
            self.stop(job, StopKind::Evict, why);
        }
    }

    /// The reason for its eviction, once a bound pod has been stalled for too long.
    fn start_timeout(&mut self, pod: &Pod) -> Option<String> {
        let mut timeout_ms = self.settings.start_timeout_ms;
        // Nothing would create a bare pod again, and nobody waits for it.
        let is_bare = pod.wish.owner.is_empty() && pod.gang().is_none();
        let is_awaited = pod.is_alive() && timeout_ms > 0 && !is_bare;
        let Some(state) = pod.stall.as_ref().filter(|_| is_awaited) else {
            self.kubelets.stalled_ms.remove(&pod.uid);
            return None;
        };
        if STARTING.contains(&state.as_str()) {
            timeout_ms = timeout_ms.saturating_mul(PULL_TIMEOUTS);
        }
        let since_ms = *self
            .kubelets
            .stalled_ms
            .entry(pod.uid.clone())
            .or_insert(self.now_ms);
        let timeout = humantime::format_duration(Duration::from_millis(timeout_ms));
        (self.now_ms - since_ms >= timeout_ms).then(|| {
            format!(
                "pod {}: not started within {timeout} ({state:.60})",
                pod.name
            )
        })
    }

    /// The start timeout also holds for pods that a fence or a restore has left without a job.
    fn watch_orphans(&mut self) {
        let orphans = self.mirror.pods.values().filter(|pod| {
            pod.stall.is_some()
                && pod.is_alive()
                && pod.bound_for.is_some()
                && self.place_of(&pod.uid).is_none()
        });
        for pod in Vec::from_iter(orphans.cloned()) {
            if let Some(why) = self.start_timeout(&pod) {
                self.evict(&pod, &why, true);
            }
        }
    }

    fn keep_owner_off(&mut self, (task, pod): Seat) {
        let nodes = self.kubelets.misfits.entry(origin(pod)).or_default();
        nodes.insert(task.node.clone(), self.now_ms + MISFIT_MS);
    }

    fn count_against(&mut self, (task, pod): Seat, why: &str, least_doublings: u32) {
        let known = self
            .kubelets
            .rejections
            .entry(task.node.clone())
            .or_default();
        // Pods that were bound together count once.
        if known.until_ms <= self.now_ms && known.last.0 != pod.uid {
            known.until_ms =
                self.now_ms + (AVOIDED_MS << known.count.clamp(least_doublings, MAX_DOUBLINGS));
            (known.count, known.last) = (known.count + 1, (pod.uid.clone(), why.to_owned()));
            self.mirror.due.nodes.insert(task.node.clone());
        }
    }

    pub(crate) fn sweep_kubelets(&mut self) {
        self.watch_orphans();
        let Kubelets {
            rejections,
            misfits,
            stalled_ms,
        } = &mut self.kubelets;
        self.mirror.due.nodes.extend(rejections.keys().cloned());
        rejections.retain(|_, known| self.now_ms < known.until_ms + FORGIVEN_MS);
        misfits.retain(|_, nodes| {
            nodes.retain(|_, until_ms| self.now_ms < *until_ms);
            !nodes.is_empty()
        });
        stalled_ms.retain(|uid, _| {
            self.mirror
                .pods
                .get(uid)
                .is_some_and(|pod| pod.stall.is_some())
        });
    }
}
