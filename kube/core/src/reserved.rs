//! A [kept placement](crate::takeover) also reserves what the masters do not count: host ports, extended resources and
//! [other devices](crate::devices). Only new jobs give way, so two kept placements never wait for each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::JobId;
use berth_types::pods::{PodJob, PodStep, PodTask};

use crate::Bridge;
use crate::devices::Stock;
use crate::job::Seat;
use crate::pod_request::Selector;
use crate::read::amounts::Load;
use crate::read::claim::Request;
use crate::read::workload::GangKey;

/// What one pod takes besides CPUs, memory and whole GPUs.
pub(crate) struct Footprint {
    load: Load,
    claims: Vec<Arc<[Request]>>,
}

/// By job and selector. They outlast the pods, and the selectors.
pub(crate) type Footprints = BTreeMap<(JobId, u64), Footprint>;

impl Footprint {
    fn of(selector: &Selector) -> Self {
        Self {
            load: selector.load.clone(),
            claims: selector.devices.clone(),
        }
    }
}

impl Bridge {
    /// Records the footprints of the changed jobs that can keep placements.
    pub(crate) fn review_footprints(&mut self) {
        let due = self
            .mirror
            .due
            .jobs
            .iter()
            .filter_map(|id| self.jobs.get(id));
        for job in Vec::from_iter(due.filter(|job| !job.workload.is_empty()).cloned()) {
            for group in job
                .tasks
                .chunk_by(|task, next| task.pod.selector == next.pod.selector)
            {
                let key = (job.id, group[0].pod.selector);
                if !group[0].node.is_empty()
                    && !self.footprints.contains_key(&key)
                    && let Some(footprint) = self.footprint(&job, group)
                {
                    self.footprints.insert(key, footprint);
                }
            }
        }
    }

    /// A new bridge lacks the selector, and goes by a pod of the group or by its template.
    fn footprint(&mut self, job: &PodJob, group: &[PodTask]) -> Option<Footprint> {
        if let Some((selector, _)) = self.selectors.get(&group[0].pod.selector) {
            return Some(Footprint::of(selector));
        }
        let pod_of = |task: &PodTask| {
            self.mirror
                .pods
                .get(&task.pod.uid)
                .filter(|pod| pod.member.is_some())
        };
        if let Some((selector, ..)) = group
            .iter()
            .find_map(|task| self.selector_of(pod_of(task)?).ok())
        {
            return Some(Footprint::of(&selector));
        }
        let present = Vec::from_iter(job.tasks.iter().filter_map(pod_of).cloned());
        let (_, ask) = self
            .expected(
                &GangKey::parse(&job.workload)?,
                &group[0].pod.role,
                &present,
            )
            .ok()?;
        Some(Footprint::of(&self.selectors.get(&ask.selector)?.0))
    }

    /// True if a task's pod is pending, and does not count on its node yet.
    fn is_unseated(&self, task: &PodTask) -> bool {
        self.mirror.waiting.contains(&task.pod.uid)
            && self.seated.of(&task.node).all(|uid| *uid != task.pod.uid)
    }

    /// The kept placements of a node, by the UIDs of their tasks.
    fn reservations(
        &self,
        node: &String,
        except: Option<JobId>,
    ) -> impl Iterator<Item = (&String, &Footprint)> {
        self.placed.of(node).filter_map(move |uid| {
            let (job, task) = self.task_of(uid)?;
            let footprint = self.footprints.get(&(job.id, task.pod.selector))?;
            let lacks_pod = self.mirror.pods.get(uid).is_none_or(|pod| match &pod.end {
                Some(end) => end.step != PodStep::Exited(0),
                None => task.pod.is_late && self.is_unseated(task),
            });
            let is_kept = lacks_pod
                && Some(job.id) != except
                && job.stop.is_none()
                && self.kept_ms.get(uid) != Some(&None)
                && self.is_reusable(task)
                && job.tasks.iter().all(|task| task.pod.is_late || !self.is_unseated(task))
                // A task that only lends its GPUs has no deadline, and reserves nothing.
                && (task.pod.is_late && self.is_unseated(task) || self.borrowers(task).is_empty());
            is_kept.then_some((uid, footprint))
        })
    }

    /// The load of the pods that a node's kept placements wait for.
    pub(crate) fn reserved_load(&self, node: &String, except: Option<JobId>) -> Load {
        let mut load = Load::default();
        self.reservations(node, except)
            .for_each(|(_, footprint)| load.add(&footprint.load));
        load
    }

    /// What these pods of one job must leave free on their node. Nothing once the job has begun to start there.
    pub(crate) fn reserved_against(&self, seats: &[Seat]) -> Option<Load> {
        let (job, task) = self.task_of(&seats.first()?.1.uid)?;
        let is_bound = |task: &PodTask| {
            self.mirror
                .pods
                .get(&task.pod.uid)
                .is_some_and(|pod| !pod.node.is_empty())
        };
        if task.pod.is_late || !self.is_unseated(task) {
            return None;
        }
        let load = self.reserved_load(&task.node, Some(job.id));
        (load != Load::default() && !job.tasks.iter().any(is_bound)).then_some(load)
    }

    /// A node's devices that are free now, and that no kept placement needs.
    pub(crate) fn unreserved_stock(&self, node: &String, except: Option<JobId>) -> Stock<'_> {
        let mut stock = self.stock(node, true);
        for (uid, footprint) in self.reservations(node, except) {
            // The devices that were chosen for its last pod are still taken.
            if self
                .chosen
                .get(node)
                .is_none_or(|pods| !pods.contains_key(uid))
            {
                for requests in &footprint.claims {
                    _ = stock.take(requests);
                }
            }
        }
        stock
    }
}
