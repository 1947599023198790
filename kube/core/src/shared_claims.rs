//! ResourceClaims that several pods use. Those pods run on one node, and the claim is freed after the last of them.
//!
//! One task, the *lender*, holds the GPUs of such a claim, and the other pods ask the masters for none. That task lasts as long as any
//! of them has the claim, so the GPUs stay allocated and count towards a quota. If it must stop, they are all evicted.
//! A replacement that names the claim takes that task over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::JobId;
use berth_types::pods::{PodJob, PodTask, StopKind};

use crate::Bridge;
use crate::explain::Why;
use crate::joined_node::Site;
use crate::pod_request::Ask;
use crate::read::claim::{Claim, gpus_in};
use crate::read::pod::Pod;
use crate::read::{Kind, Name};
use crate::steer::Room;
use crate::write::Verb;

/// In so many attempts the first user of a claim looks for a node that holds the others too. The masters may withhold such nodes.
const PICKY_ATTEMPTS: u32 = 3;
/// It keeps off the other nodes for so long, and so do all pods with its selector.
const PICKY_MS: u64 = 10_000;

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

    /// The unallocated claims that a pod shares with others.
    fn contested<'b>(&'b self, pod: &'b Pod) -> impl Iterator<Item = &'b Claim> {
        pod.claim_names()
            .filter(|name| self.rivals(pod, &name.1).next().is_some())
            .filter_map(|name| self.mirror.claims.get(&name))
    }

    /// What a pod needs on the node of its shared claims. `None` if it cannot start.
    fn need_as_sharer(&self, pod: &Pod) -> Option<Room> {
        let (_, gpus, _) = self.selector_of(pod).ok()?;
        let shared = self.contested(pod).map(Claim::supported_requests);
        let gpus = u64::from(gpus).saturating_sub(shared.map(gpus_in).sum());
        Some([
            gpus,
            pod.load.amounts.of("cpu"),
            pod.load.amounts.of("memory"),
        ])
    }

    /// True if a node has `more` free, besides room for the pending pods that must follow this pod and the earlier jobs there.
    fn holds_sharers(&self, site: &Site, (id, pod): (JobId, &Pod), more: Room) -> bool {
        let earlier = self
            .placed
            .of(&site.node.name)
            .filter(|uid| self.task_of(uid).is_some_and(|(job, _)| job.id < id));
        let users = earlier
            .filter_map(|uid| Some(&**self.mirror.pods.get(uid)?))
            .chain([pod]);
        let claims = BTreeSet::from_iter(users.flat_map(Pod::claim_names));
        let uids = BTreeSet::from_iter(
            claims
                .iter()
                .flat_map(|name| self.mirror.claimants.of(name)),
        );
        let pending = uids
            .into_iter()
            .filter_map(|uid| self.mirror.pods.get(uid))
            .filter(|other| other.waits() && self.place_of(&other.uid).is_none());
        let mut needs = pending
            .filter_map(|other| self.need_as_sharer(other))
            .chain([more]);
        needs
            .try_fold(site.room()[0], |free, need| {
                let [gpus, millicpu, mem_bytes] =
                    [0, 1, 2].map(|at| free[at].checked_sub(need[at]));
                Some([gpus?, millicpu?, mem_bytes?])
            })
            .is_some()
    }

    /// An error if a pod would tie a claim to a node that is too full for its other users, while another node holds them all.
    /// Its next attempt avoids the full nodes.
    pub(crate) fn leave_room_for_sharers(
        &mut self,
        pod: &Pod,
        task: &PodTask,
    ) -> Result<(), String> {
        let (Some((job, _)), Some((selector, _))) = (
            self.task_of(&pod.uid),
            self.selectors.get(&task.pod.selector),
        ) else {
            return Ok(());
        };
        let is_picky = job.tasks.len() == 1 && !task.pod.is_late && job.epoch.0 <= PICKY_ATTEMPTS;
        if !is_picky
            || self.contested(pod).next().is_none()
            || !self.has_no_claims(pod)
            || self
                .site(&task.node)
                .is_none_or(|site| self.holds_sharers(&site, (job.id, pod), [0; 3]))
        {
            return Ok(());
        }
        let own = [task.gpus.len() as u64, task.millicpu.into(), task.mem_bytes];
        let open = self
            .agents
            .values()
            .filter(|agent| !agent.is_closed && !agent.is_lost);
        let (roomy, full): (Vec<_>, Vec<_>) =
            open.map(|agent| agent.name.clone()).partition(|node| {
                self.site(node).is_some_and(|site| {
                    site.refusal(task.pod.selector, selector).is_none()
                        && self.holds_sharers(&site, (job.id, pod), own)
                })
            });
        if roomy.is_empty() {
            return Ok(());
        }
        for node in full {
            let crowded = self.crowded.entry(node.clone()).or_default();
            let until_ms = crowded.entry(task.pod.selector).or_default();
            *until_ms = (self.now_ms + PICKY_MS).max(*until_ms);
            self.mirror.due.nodes.insert(node);
        }
        Err(format!(
            "node {} has no room for the other pods that share its ResourceClaim",
            task.node
        ))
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
        let holders = claim.holders().iter().filter_map(|uid| self.place_of(uid));
        let others = self
            .placed
            .of(node)
            .filter_map(|uid| self.place_of(uid))
            .filter(|(_, task)| {
                // A replacement has the task before the claim is reserved for it, and may be let go again.
                let is_inherited = task.pod.is_late && claim.made_for.is_none();
                match self.mirror.pods.get(&task.pod.uid) {
                    Some(pod) => {
                        pod.end.is_some()
                            || is_inherited && pod.claim_names().any(|named| named == *name)
                    }
                    None => !task.pod.is_vacant || is_inherited,
                }
            });
        let mut placements = holders.chain(others);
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

    /// The claims through which other pods use a task's GPUs.
    fn lent_claims(&self, task: &PodTask) -> BTreeMap<&Name, &Claim> {
        let (devices, mut lent) = (self.gpu_devices(&task.node), BTreeMap::new());
        for gpu in &task.gpus {
            let device = devices.get(usize::from(*gpu)).copied().flatten();
            let names = device
                .into_iter()
                .flat_map(|device| self.mirror.allocated.of(&device.id));
            let claims = names.filter_map(|name| self.mirror.claims.get_key_value(name));
            lent.extend(claims.filter(|(name, claim)| {
                claim.serves_others(&task.pod.uid)
                    && self
                        .lender_at(name, &task.node, *gpu)
                        .is_some_and(|(_, lender)| lender.pod.uid == task.pod.uid)
            }));
        }
        lent
    }

    /// The placements of the other pods that use a task's GPUs.
    pub(crate) fn borrowers(&self, task: &PodTask) -> Vec<Placement<'_>> {
        let users = self
            .lent_claims(task)
            .into_values()
            .flat_map(Claim::holders);
        users
            .filter(|uid| **uid != task.pod.uid)
            .filter_map(|uid| self.place_of(uid))
            .filter(|(_, other)| other.node == task.node)
            .collect()
    }

    /// True if a pod names every claim to which a task lends GPUs, and asks for as many as are left.
    pub(crate) fn has_gpus_for(&self, task: &PodTask, pod: &Pod, ask: Ask) -> bool {
        let lent = self.lent_claims(task);
        let gpus: u64 = lent
            .values()
            .map(|claim| gpus_in(claim.supported_requests()))
            .sum();
        task.gpus.len() as u64 == u64::from(ask.gpus) + gpus
            && ask.slice_milligpu <= task.slice_milligpu
            && lent
                .into_keys()
                .all(|name| pod.claim_names().any(|named| named == *name))
    }

    /// A pod that asks the masters for the same, and will allocate this claim. The current decision counts too.
    pub(crate) fn first_claimant<'b>(
        &'b self,
        pod: &'b Pod,
        claim: &str,
        ask: Ask,
    ) -> Option<&'b Arc<Pod>> {
        self.rivals(pod, claim)
            .filter(|rival| rival.wish.priority >= pod.wish.priority)
            .find(|rival| {
                let known = self.task_of(&rival.uid).map(|(_, task)| &task.pod);
                let submitted = self
                    .submissions
                    .iter()
                    .flat_map(|(_, spec)| &spec.pods)
                    .flat_map(|pods| &pods.members);
                let late = self.report.takeovers.iter().map(|takeover| &takeover.pod);
                known
                    .into_iter()
                    .chain(submitted)
                    .chain(late)
                    .any(|other| other.selector == ask.selector && other.uid == rival.uid)
            })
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

    /// Evicts the pods that use the GPUs of a stopping job.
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
            let is_changing_hands = task.pod.is_late && !task.runs;
            if !is_over && !is_changing_hands && job.stop.is_none() {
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
