//! How long a task without a pod keeps its placement, and what becomes of it if its node takes no other pod.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::pods::{PodJob, PodStep, PodTask};

use crate::Bridge;
use crate::min_resources::is_placeholder;
use crate::read::Kind;
use crate::read::pod::Pod;
use crate::read::workload::GangKey;

/// For a replacement, or for the restart of a whole gang.
const REPLACEMENT_MS: u64 = 120_000;
/// The Job controller backs off for up to ten minutes.
pub(crate) const BACK_OFF_MS: u64 = 660_000;
/// For a pod that is created once others are ready.
const READINESS_MS: u64 = 1_800_000;
/// A pod that is pending for so long lacks room.
pub(crate) const PENDING_MS: u64 = 10_000;
/// For the masters to accept a placeholder.
const SUBMISSION_MS: u64 = 2_000;

/// The live pods of a job's gang, in all of its jobs or in none.
#[derive(Default)]
pub(crate) struct Peers {
    /// Those with a node or a placement, by role.
    placed: BTreeMap<String, Vec<Arc<Pod>>>,
    /// The others by role: whether each is in a job.
    waiting: BTreeMap<String, Vec<bool>>,
    /// A pod of another stage finds no room, perhaps for the placements of this one.
    is_other_stage_stuck: bool,
    /// The UIDs of the job's [placeholders](crate::min_resources) that have no pod and are still needed.
    placeholders: BTreeSet<String>,
}

impl Peers {
    pub(crate) fn count(&self) -> u64 {
        self.placed.values().map(|pods| pods.len() as u64).sum()
    }
}

impl Bridge {
    pub(crate) fn peers(&self, job: &PodJob) -> Peers {
        let mut peers = Peers::default();
        let Some(key) = GangKey::parse(&job.workload) else {
            return peers;
        };
        let owner = self.owner(key.kind, &job.namespace, key.name);
        for pod in self
            .mirror
            .members(&job.namespace, &key)
            .filter(|pod| pod.is_alive())
        {
            if owner
                .and_then(|owner| owner.roles.get(pod.role()))
                .is_some_and(|role| role.stage != key.stage)
            {
                peers.is_other_stage_stuck |= pod.waits()
                    && self.place_of(&pod.uid).is_none()
                    && pod.wish.created_ms + PENDING_MS <= self.now_ms;
                continue;
            }
            match pod.node.is_empty() && self.place_of(&pod.uid).is_none() {
                true => peers
                    .waiting
                    .entry(pod.role().into())
                    .or_default()
                    .push(self.task_of(&pod.uid).is_some()),
                false => peers
                    .placed
                    .entry(pod.role().into())
                    .or_default()
                    .push(Arc::clone(pod)),
            }
        }
        let has_pod = |task: &PodTask| {
            self.mirror
                .pods
                .get(&task.pod.uid)
                .is_some_and(|pod| pod.is_alive())
        };
        let empty = job
            .tasks
            .iter()
            .filter(|task| is_placeholder(task) && !task.has_ended && !has_pod(task));
        let needed = empty.take(self.needed_placeholders(job, &key).unwrap_or(0));
        peers.placeholders = needed.map(|task| task.pod.uid.clone()).collect();
        peers
    }

    /// How many more pods of a task's role its gang needs to have placed, if that is known.
    fn unplaced(&self, job: &PodJob, task: &PodTask, peers: &Peers) -> Option<u64> {
        let key = GangKey::parse(&job.workload)?;
        let owner = self.owner(key.kind, &job.namespace, key.name);
        if let Some(role) = owner.and_then(|owner| owner.roles.get(&task.pod.role)) {
            let placed = peers.placed.get(&task.pod.role).map_or(0, Vec::len) as u64;
            return Some(role.count.saturating_sub(role.done).saturating_sub(placed));
        }
        let counted = || {
            peers
                .placed
                .values()
                .flatten()
                .next()?
                .member
                .as_ref()?
                .size
        };
        Some(
            owner
                .and_then(|owner| owner.size)
                .or_else(counted)?
                .saturating_sub(peers.count()),
        )
    }

    /// For how long a task without a pod waits for one.
    fn patience_ms(&self, job: &PodJob, task: &PodTask, peers: &Peers) -> Option<u64> {
        let (key, alive) = (GangKey::parse(&job.workload)?, peers.count());
        let owner = self.owner(key.kind, &job.namespace, key.name);
        let role = owner.and_then(|owner| owner.roles.get(&task.pod.role));
        match key.kind {
            _ if is_placeholder(task) => {
                let patience_ms = if task.pod.is_vacant {
                    READINESS_MS
                } else {
                    REPLACEMENT_MS
                };
                return peers
                    .placeholders
                    .contains(&task.pod.uid)
                    .then_some(patience_ms);
            }
            _ if self.unplaced(job, task, peers) == Some(0) => return None,
            // A group does not say whether pods will come.
            kind if kind.is_group() => return (alive > 0).then_some(REPLACEMENT_MS),
            Kind::Spark => {
                self.mirror
                    .pods
                    .get(key.part)
                    .filter(|driver| driver.is_alive())?;
                return Some(if task.pod.is_vacant {
                    READINESS_MS
                } else {
                    REPLACEMENT_MS
                });
            }
            _ => {}
        }
        let owner = owner.filter(|owner| !owner.is_over && owner.identity == key.identity)?;
        let is_surplus = owner
            .groups
            .zip(key.part.parse::<u64>().ok())
            .is_some_and(|(groups, index)| index >= groups);
        match key.kind {
            // A rolling update may run more groups than the set has.
            _ if alive == 0 => {
                (!is_surplus && !peers.is_other_stage_stuck).then_some(REPLACEMENT_MS)
            }
            _ if role.is_some_and(|role| role.late.is_some()) => Some(READINESS_MS),
            Kind::Job | Kind::JobSet | Kind::MpiJob => Some(BACK_OFF_MS),
            _ => Some(REPLACEMENT_MS),
        }
    }

    /// `None` once the placement is given up.
    fn kept_for_ms(&mut self, task: &PodTask) -> Option<u64> {
        let since_ms = *self
            .kept_ms
            .entry(task.pod.uid.clone())
            .or_insert(Some(self.now_ms));
        Some(self.now_ms - since_ms?)
    }

    /// True while a task whose pod has ended so keeps its placement.
    pub(crate) fn keeps(
        &mut self,
        job: &PodJob,
        rank: usize,
        step: PodStep,
        peers: &OnceCell<Peers>,
    ) -> bool {
        if job.stop.is_some() || matches!(step, PodStep::Runs | PodStep::Exited(0)) {
            return false;
        }
        let (task, peers) = (&job.tasks[rank], peers.get_or_init(|| self.peers(job)));
        let Some((patience_ms, kept_ms)) = self
            .patience_ms(job, task, peers)
            .and_then(|ms| Some((ms, self.kept_for_ms(task)?)))
        else {
            return false;
        };
        if !self.is_reusable(task) {
            // The task ends once its placeholder waits, or another job would take what it frees of a limit.
            return self.submit_placeholder(job, task, peers).is_some() && kept_ms < SUBMISSION_MS;
        }
        if task.runs {
            // So the masters know that nothing runs there.
            self.report_takeover(job, rank, task.pod.clone());
        }
        kept_ms < patience_ms
    }

    /// Asks for another placement before the controller has created the replacement. A pod of the same role stands for that.
    fn submit_placeholder(&mut self, job: &PodJob, task: &PodTask, peers: &Peers) -> Option<()> {
        let (uid, role) = (format!("{}/next", task.pod.uid), &task.pod.role);
        let model = peers.placed.get(role)?.first()?;
        let id = model
            .gang()
            .filter(|id| !id.kind.is_group() && !id.kind.is_elastic())?;
        let exists = peers.waiting.get(role).map_or(0, Vec::len) as u64
            >= self.unplaced(job, task, peers)?;
        if task.pod.is_vacant || exists || self.task_of(&uid).is_some() {
            return None;
        }
        let (ask, at) = (self.ask(model).ok()?, self.submissions.len());
        self.submit(id, &[(Arc::clone(model), ask)], true, &job.workload)
            .ok()?;
        let pods = Arc::make_mut(self.submissions.get_mut(at)?.1.pods.as_mut()?);
        // The replacement may never come.
        pods.never_preempts = true;
        let pod = pods.members.first_mut()?;
        (pod.name, pod.uid, pod.is_vacant) =
            (format!("{:.200}-replacement", task.pod.name), uid, true);
        Some(())
    }

    /// An error unless a placeholder that waits is still of use.
    pub(crate) fn still_lacks(&mut self, job: &PodJob, task: &PodTask) -> Result<(), String> {
        let peers = self.peers(job);
        let waiting = peers.waiting.get(&task.pod.role).into_iter().flatten();
        if Some(waiting.filter(|is_queued| **is_queued).count() as u64)
            >= self.unplaced(job, task, &peers)
        {
            return Err("the replacement has a job of its own, or is not needed".into());
        }
        // A new bridge learns the selector from this.
        if let Some(model) = peers
            .placed
            .get(&task.pod.role)
            .and_then(|pods| pods.first())
        {
            self.ask(model).map_err(|why| why.text)?;
        }
        match self
            .patience_ms(job, task, &peers)
            .zip(self.kept_for_ms(task))
        {
            Some((patience_ms, kept_ms)) if kept_ms < patience_ms && peers.count() > 0 => Ok(()),
            _ => Err("its gang expects no replacement any more".into()),
        }
    }
}
