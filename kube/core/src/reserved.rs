//! Reserves resources that the masters do not track for [kept placements](crate::takeover): host ports, extended
//! resources and [non-GPU devices](crate::devices). Only new jobs yield, so two kept placements never wait for each
//! other.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::JobId;
use berth_types::pods::{PodJob, PodTask, PodTransition};

use crate::Bridge;
use crate::devices::{DeviceInventory, TakenBy};
use crate::job::TaskPod;
use crate::pod_request::PodSelector;
use crate::read::amounts::PodLoad;
use crate::read::claim::DeviceRequest;
use crate::read::workload::GangKey;

/// The resources that a pod uses besides CPUs, memory and whole GPUs.
pub(crate) struct PodFootprint {
    load: PodLoad,
    claims: Vec<Arc<[DeviceRequest]>>,
}

/// Footprints by job and selector. Entries outlive both the pods and the selectors.
pub(crate) type PodFootprints = BTreeMap<(JobId, u64), PodFootprint>;

impl PodFootprint {
    fn from_selector(selector: &PodSelector) -> Self {
        Self {
            load: selector.load.clone(),
            claims: selector.devices.clone(),
        }
    }
}

impl Bridge {
    /// Records the footprints of the changed jobs that can keep placements.
    pub(crate) fn record_footprints(&mut self) {
        let changed = self
            .cache
            .dirty
            .jobs
            .iter()
            .filter_map(|id| self.jobs.get(id));
        for job in Vec::from_iter(changed.filter(|job| !job.workload.is_empty()).cloned()) {
            for group in job
                .tasks
                .chunk_by(|task, next| task.pod.selector == next.pod.selector)
            {
                let key = (job.id, group[0].pod.selector);
                if !group[0].node.is_empty()
                    && !self.footprints.contains_key(&key)
                    && let Some(footprint) = self.group_footprint(&job, group)
                {
                    self.footprints.insert(key, footprint);
                }
            }
        }
    }

    /// A restarted bridge does not have the group's selector, so it falls back to one of the group's pods, then to the
    /// template.
    fn group_footprint(&mut self, job: &PodJob, group: &[PodTask]) -> Option<PodFootprint> {
        if let Some((selector, _)) = self.selectors.get(&group[0].pod.selector) {
            return Some(PodFootprint::from_selector(selector));
        }
        let pod_of = |task: &PodTask| {
            self.cache
                .pods
                .get(&task.pod.uid)
                .filter(|pod| pod.member.is_some())
        };
        if let Some((selector, ..)) = group
            .iter()
            .find_map(|task| self.build_selector(pod_of(task)?).ok())
        {
            return Some(PodFootprint::from_selector(&selector));
        }
        let present: Vec<_> = job.tasks.iter().filter_map(pod_of).cloned().collect();
        let (_, request) = self
            .expected_pod(
                &GangKey::parse(&job.workload)?,
                &group[0].pod.role,
                &present,
            )
            .ok()?;
        Some(PodFootprint::from_selector(
            &self.selectors.get(&request.selector)?.0,
        ))
    }

    /// True if a task's pod is pending and not yet included in its node's load.
    fn is_unaccounted(&self, task: &PodTask) -> bool {
        self.cache.pending.contains(&task.pod.uid)
            && self
                .assumed
                .lookup(&task.node)
                .all(|uid| *uid != task.pod.uid)
    }

    /// The kept placements of a node, by the UIDs of their tasks.
    fn kept_placements(
        &self,
        node: &String,
        except: Option<JobId>,
    ) -> impl Iterator<Item = (&String, &PodFootprint)> {
        self.placed.lookup(node).filter_map(move |uid| {
            let (job, task) = self.task_of(uid)?;
            let footprint = self.footprints.get(&(job.id, task.pod.selector))?;
            let lacks_pod = self.cache.pods.get(uid).is_none_or(|pod| match &pod.termination {
                Some(end) => end.step != PodTransition::Exited(0),
                None => task.pod.is_late && self.is_unaccounted(task),
            });
            let is_kept = lacks_pod
                && Some(job.id) != except
                && job.stop.is_none()
                && self.kept_since_ms.get(uid) != Some(&None)
                && self.is_reusable(task)
                && job.tasks.iter().all(|task| task.pod.is_late || !self.is_unaccounted(task))
                // A task that only lends its GPUs has no deadline, and reserves nothing.
                && (task.pod.is_late && self.is_unaccounted(task) || self.borrowers(task).is_empty());
            is_kept.then_some((uid, footprint))
        })
    }

    /// The load of the pods that a node's kept placements wait for.
    pub(crate) fn reserved_load(&self, node: &String, except: Option<JobId>) -> PodLoad {
        let mut load = PodLoad::default();
        self.kept_placements(node, except)
            .for_each(|(_, footprint)| load.add(&footprint.load));
        load
    }

    /// The load that these pods of one job must leave free on their node. `None` once the job has begun to start there.
    pub(crate) fn reserved_for_other_jobs(&self, placed: &[TaskPod]) -> Option<PodLoad> {
        let (job, task) = self.task_of(&placed.first()?.1.uid)?;
        let is_bound = |task: &PodTask| {
            self.cache
                .pods
                .get(&task.pod.uid)
                .is_some_and(|pod| !pod.node.is_empty())
        };
        if task.pod.is_late || !self.is_unaccounted(task) {
            return None;
        }
        let load = self.reserved_load(&task.node, Some(job.id));
        (load != PodLoad::default() && !job.tasks.iter().any(is_bound)).then_some(load)
    }

    /// A node's devices that are free now, and that no kept placement needs.
    pub(crate) fn unreserved_devices(
        &self,
        node: &String,
        except: Option<JobId>,
    ) -> DeviceInventory<'_> {
        let mut devices = self.device_inventory(node, TakenBy::AnyPod);
        for (uid, footprint) in self.kept_placements(node, except) {
            // Skip a task whose previous pod's devices still count as taken.
            if self
                .chosen_devices
                .get(node)
                .is_none_or(|pods| !pods.contains_key(uid))
            {
                for requests in &footprint.claims {
                    _ = devices.allocate(requests);
                }
            }
        }
        devices
    }
}
