//! A PodGroup's `minResources`: the group starts only if they fit, so that drivers cannot starve their executors.
//!
//! What the first pods do not request becomes placeholders in their job. The later pods' size is unknown, so a placeholder has one
//! GPU, or else the CPUs of a first pod. A later pod of that size takes one over. Any other becomes a job at the head of the queue, and
//! the placeholders that it stands for are released.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::MILLI;
use berth_types::pods::{MAX_PODS, PodJob, PodTask};
use serde_json::json;

use crate::Bridge;
use crate::pod_request::Ask;
use crate::read::amounts::Amounts;
use crate::read::pod::Pod;
use crate::read::workload::{GangId, GangKey};
use crate::vacancy::PENDING_MS;

/// The role of placeholders. The pods of a PodGroup have none.
const ROLE: &str = "min-resources";
/// Most placeholders for CPUs and memory alone.
const MAX_WITHOUT_GPUS: u64 = 64;

/// True if a task was submitted as a placeholder. A pod may have taken it over since.
pub(crate) fn is_placeholder(task: &PodTask) -> bool {
    task.pod.role == ROLE
}

/// True if a pod would leave nothing of a placeholder unused that other pods need. `minResources` often omit memory overhead.
pub(crate) fn fills(task: &PodTask, ask: Ask) -> bool {
    task.gpus.len() == ask.gpus as usize
        && task.slice_milligpu == ask.slice_milligpu
        && (ask.gpus > 0 || ask.slice_milligpu > 0 || task.millicpu == ask.millicpu)
}

impl Bridge {
    /// What is left of a group's `minResources` beside these pods.
    fn remainder<'p>(&self, id: &GangId, pods: impl IntoIterator<Item = &'p Arc<Pod>>) -> Amounts {
        let group = self.owner(id.kind, &id.namespace, &id.name);
        let group = group.filter(|_| self.is_enabled(self.settings.reserve_min_resources));
        let Some(group) = group.filter(|group| !group.min_resources.0.is_empty()) else {
            return Amounts::default();
        };
        let mut left = group.min_resources.clone();
        for pod in pods {
            for (name, amount) in &mut left.0 {
                *amount = amount.saturating_sub(pod.load.amounts.of(name));
            }
        }
        left.0.retain(|name, amount| {
            *amount > 0
                && (name == "cpu" || name == "memory" || self.settings.is_gpu_or_slice(name))
        });
        left
    }

    /// How many placeholders go with a group's first pods, and what each requests.
    fn placeholder_size(&self, id: &GangId, first: &[Arc<Pod>]) -> Option<(u64, Amounts)> {
        let mut left = self.remainder(id, first);
        let gpus = left
            .0
            .iter()
            .filter(|(name, _)| self.settings.is_gpu_or_slice(name));
        let count = gpus.map(|(_, count)| *count).max().or_else(|| {
            let (name, amount) = left.0.first_key_value()?;
            let least = if name == "cpu" { MILLI.into() } else { 1 << 30 };
            let each = first
                .iter()
                .map(|pod| pod.load.amounts.of(name))
                .fold(least, u64::max);
            Some(amount.div_ceil(each).min(MAX_WITHOUT_GPUS))
        })?;
        left.0.values_mut().for_each(|amount| *amount /= count);
        left.0.retain(|_, amount| *amount > 0);
        (count <= MAX_PODS.saturating_sub(first.len()) as u64).then_some((count, left))
    }

    /// The placeholders that start with a group's first pods. None if the cluster or a limit can never hold them.
    pub(crate) fn placeholders(
        &mut self,
        id: &GangId,
        first: &[Arc<Pod>],
    ) -> Option<Vec<(Arc<Pod>, Ask)>> {
        let (count, each) = self.placeholder_size(id, first)?;
        let mut troubles = first.iter().filter_map(|pod| self.troubles.get(&pod.uid));
        if !self.knows_workloads || troubles.any(|trouble| trouble.is_too_large) {
            return None;
        }
        let sibling = first.iter().min_by_key(|pod| &pod.uid)?;
        let requests = BTreeMap::from_iter(each.0.iter().map(|(name, amount)| {
            (
                name,
                format!("{amount}{}", if name == "cpu" { "m" } else { "" }),
            )
        }));
        // GPU nodes are commonly tainted with the name of their resource.
        let gpus = each
            .0
            .keys()
            .filter(|name| self.settings.is_gpu_or_slice(name));
        let tolerations =
            Vec::from_iter(gpus.map(|name| json!({ "key": name, "operator": "Exists" })));
        let container =
            json!({ "image": sibling.wish.image, "resources": { "requests": requests } });
        let template = json!({ "spec": { "tolerations": tolerations, "containers": [container] } });
        let mut pod = Pod::expected(&template, ROLE, sibling, &self.settings).ok()?;
        // A driver without GPUs often selects other nodes than its executors with GPUs do.
        if tolerations.is_empty() || !sibling.wish.gpu_users.is_empty() {
            pod.wish.rules = sibling.wish.rules.clone();
        }
        let ask = self.ask(&pod).ok()?;
        Some(vec![(Arc::new(pod), ask); count as usize])
    }

    /// An error unless a pending job's placeholders still match its PodGroup.
    pub(crate) fn still_reserves(&mut self, job: &PodJob, pods: &[Arc<Pod>]) -> Result<(), String> {
        let first = Vec::from_iter(pods.iter().filter(|pod| !pod.uid.is_empty()).cloned());
        let wanted = first
            .first()
            .and_then(|pod| self.placeholders(pod.gang()?, &first));
        let wanted = wanted
            .iter()
            .flatten()
            .map(|(_, ask)| (ask.selector, ask.millicpu, ask.mem_bytes));
        let submitted = job.tasks.iter().filter(|task| is_placeholder(task));
        match wanted.eq(submitted.map(|task| (task.pod.selector, task.millicpu, task.mem_bytes))) {
            true => Ok(()),
            false => Err("the minResources of its PodGroup have changed".into()),
        }
    }

    /// How many of a placed job's placeholders are still needed for pods that have no job yet.
    pub(crate) fn needed_placeholders(&self, job: &PodJob, key: &GangKey<'_>) -> Option<usize> {
        let each = job.tasks.iter().find(|task| is_placeholder(task))?;
        let alive = self
            .mirror
            .members(&job.namespace, key)
            .filter(|pod| pod.is_alive());
        let known =
            Vec::from_iter(alive.filter(|pod| !pod.waits() || self.task_of(&pod.uid).is_some()));
        // The placeholders may be what keeps such a pod from fitting.
        let is_stuck = |pod: &&Arc<Pod>| {
            pod.waits()
                && self.place_of(&pod.uid).is_none()
                && pod.wish.created_ms + PENDING_MS <= self.now_ms
        };
        if known.iter().any(is_stuck) {
            return None;
        }
        let left = self.remainder(known.first()?.gang()?, known.iter().copied());
        let count = if each.gpus.is_empty() && each.slice_milligpu == 0 {
            left.of("cpu")
                .checked_div(each.millicpu.into())
                .or_else(|| left.of("memory").checked_div(each.mem_bytes))
        } else {
            left.0
                .iter()
                .filter(|(name, _)| self.settings.is_gpu_or_slice(name))
                .map(|(_, count)| *count)
                .max()
        };
        count?.try_into().ok()
    }

    /// How many of these later pods, in their order, the group's `minResources` cover.
    pub(crate) fn covered(&self, id: &GangId, later: &[Arc<Pod>]) -> usize {
        let members = self
            .mirror
            .gangs
            .of(id)
            .filter_map(|uid| self.mirror.pods.get(uid));
        let mut left = self.remainder(
            id,
            members.filter(|pod| pod.is_alive() && later.iter().all(|other| other.uid != pod.uid)),
        );
        if left.0.len() > 1 {
            left.0.remove("memory");
        }
        let fits = |pod: &&Arc<Pod>| {
            !left.0.is_empty()
                && left.0.iter_mut().all(|(name, amount)| {
                    let rest = amount.checked_sub(pod.load.amounts.of(name));
                    *amount = rest.unwrap_or(0);
                    rest.is_some()
                })
        };
        later.iter().take_while(fits).count()
    }
}
