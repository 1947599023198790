//! ResourceClaims that several pods use. Those pods run on one node, and the claim is freed after the last of them.
//!
//! One task, the *lender*, holds the GPUs of such a claim, and the other pods ask the masters for none. That task lasts as long as any
//! of them has the claim, so the GPUs stay allocated and count towards a quota. If it must stop, they are all evicted.

use std::sync::Arc;

use berth_types::JobId;
use berth_types::pods::{PodJob, PodTask, StopKind};

use crate::Bridge;
use crate::explain::Why;
use crate::read::claim::{Claim, gpus_in};
use crate::read::pod::Pod;
use crate::read::{Kind, Name};
use crate::write::Verb;

type Placement<'b> = (&'b Arc<PodJob>, &'b PodTask);

impl Bridge {
    /// The other live pods that name a claim of this pod, while that is not allocated.
    pub(crate) fn rivals<'b>(
        &'b self,
        pod: &'b Pod,
        claim: &str,
    ) -> impl Iterator<Item = &'b Arc<Pod>> + use<'b> {
        let name = (pod.namespace.clone(), claim.to_owned());
        let is_open = self
            .mirror
            .claims
            .get(&name)
            .is_some_and(|claim| claim.devices.is_none());
        let uids = self.mirror.claimants.of(&name).take_while(move |_| is_open);
        uids.filter_map(|uid| self.mirror.pods.get(uid))
            .filter(|other| other.uid != pod.uid && other.is_alive())
    }

    /// True if a claim is yet to be allocated, for this pod and others of its gang.
    pub(crate) fn is_shared_in_gang(&self, pod: &Pod, claim: &str) -> bool {
        !pod.uid.is_empty()
            && pod.member.as_ref().is_some_and(|member| member.is_coupled)
            && self
                .rivals(pod, claim)
                .any(|other| other.gang() == pod.gang())
    }

    /// True if a pod of a lower rank, which starts together with this one, allocates the claim.
    pub(crate) fn is_left_to_sibling(&self, pod: &Pod, name: &Name) -> bool {
        let Some((job, task)) = self.place_of(&pod.uid) else {
            return false;
        };
        let earlier = job
            .tasks
            .iter()
            .take_while(|other| other.pod.uid != pod.uid);
        let mut siblings = earlier
            .filter(|other| !other.pod.is_late && !other.has_ended)
            .filter_map(|other| self.mirror.pods.get(&other.pod.uid));
        !task.pod.is_late
            && self.is_shared_in_gang(pod, &name.1)
            && siblings.any(|sibling| {
                let key = (sibling.namespace.clone(), sibling.name.clone());
                sibling.waits()
                    && sibling.claim_names().any(|other| other == *name)
                    && self.under_way(Kind::Pod, key, &sibling.version) != Some(Verb::Bind)
            })
    }

    /// The task that holds this GPU for a claim. A deleted pod no longer says which claims it had.
    pub(crate) fn lender_at(&self, name: &Name, node: &String, gpu: u16) -> Option<Placement<'_>> {
        let claim = self.mirror.claims.get(name)?;
        let ended = self.gpu_holders.of(node).filter(|uid| {
            self.mirror
                .pods
                .get(*uid)
                .is_none_or(|pod| pod.end.is_some())
        });
        let mut placements = claim
            .holders()
            .iter()
            .chain(ended)
            .filter_map(|uid| self.place_of(uid));
        placements.find(|(job, task)| {
            job.namespace == name.0 && task.node == *node && task.gpus.contains(&gpu)
        })
    }

    /// The task that holds the GPUs of a claim.
    pub(crate) fn lender(&self, name: &Name, claim: &Claim) -> Option<Placement<'_>> {
        let (_, task) = claim.holders().iter().find_map(|uid| self.place_of(uid))?;
        let first = claim.devices.as_ref()?.first()?;
        let gpu = self
            .gpu_devices(&task.node)
            .iter()
            .position(|device| device.is_some_and(|device| device.id == *first))?;
        self.lender_at(name, &task.node, gpu as u16)
    }

    /// The placements of the other pods that use a task's GPUs.
    pub(crate) fn borrowers(&self, task: &PodTask) -> Vec<Placement<'_>> {
        let (devices, mut borrowers) = (self.gpu_devices(&task.node), Vec::new());
        for gpu in &task.gpus {
            let device = devices.get(usize::from(*gpu)).copied().flatten();
            let names = device
                .into_iter()
                .flat_map(|device| self.mirror.allocated.of(&device.id));
            let lent = names.filter(|name| {
                self.lender_at(name, &task.node, *gpu)
                    .is_some_and(|(_, lender)| lender.pod.uid == task.pod.uid)
            });
            let users = lent
                .filter_map(|name| self.mirror.claims.get(name))
                .flat_map(Claim::holders);
            borrowers.extend(
                users
                    .filter(|uid| **uid != task.pod.uid)
                    .filter_map(|uid| self.place_of(uid))
                    .filter(|(_, other)| other.node == task.node),
            );
        }
        borrowers
    }

    /// An error unless a pod may use a claim that is allocated for others.
    pub(crate) fn may_join(&self, pod: &Pod, name: &Name, claim: &Claim) -> Result<(), Why> {
        let job_of = |uid| self.place_of(uid).map(|(job, _)| job.id);
        let has_gpus = gpus_in(claim.supported_requests()) > 0;
        // Another job may yet give up its placement, which would evict those who use its GPUs.
        let is_settled = claim
            .users
            .iter()
            .filter_map(|uid| self.mirror.pods.get(uid))
            .any(|user| {
                let is_coming =
                    job_of(&user.uid).is_some_and(|id| !has_gpus || job_of(&pod.uid) == Some(id));
                user.end.is_none() && (!user.node.is_empty() || is_coming)
            });
        let what = match self.lender(name, claim) {
            _ if !is_settled => "is allocated, but no bound pod uses it",
            _ if !has_gpus => return Ok(()),
            None => "has GPUs that no job of Berth holds",
            Some((job, _)) if job.stop.is_some() => "has the GPUs of a job that is stopping",
            Some(_) => return Ok(()),
        };
        Err(Why::waiting(format!(
            "the ResourceClaim {} {what}: wait, or give each pod its own claim with a ResourceClaimTemplate",
            name.1
        )))
    }

    /// Evicts the pods that use the GPUs of a stopping job, and keeps replacements out of placements whose GPUs are lent.
    pub(crate) fn review_lenders(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id).cloned() else {
            return;
        };
        for task in job
            .tasks
            .iter()
            .filter(|task| !task.has_ended && !task.gpus.is_empty())
        {
            let uid = &task.pod.uid;
            let is_over = self
                .mirror
                .pods
                .get(uid)
                .is_some_and(|pod| pod.end.is_some());
            if !is_over && job.stop.is_none() {
                continue;
            }
            // If the task ends while the claim stays allocated, the same report must withhold the GPUs.
            self.mirror.due.nodes.insert(task.node.clone());
            let mut others = Vec::from_iter(
                self.borrowers(task)
                    .into_iter()
                    .map(|(job, _)| Arc::clone(job)),
            );
            others.sort_by_key(|other| other.id);
            others.dedup_by_key(|other| other.id);
            if is_over && !others.is_empty() {
                self.kept_ms.insert(uid.clone(), None);
                self.chosen
                    .get_mut(&task.node)
                    .and_then(|pods| pods.remove(uid));
            }
            let Some(why) = &job.stop else { continue };
            for other in others.iter().filter(|other| other.stop.is_none()) {
                self.stop(
                    other,
                    StopKind::Evict,
                    format!("it shares the GPUs of job {id}, which stops: {why}"),
                );
            }
        }
    }
}
