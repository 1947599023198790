//! From a job's places to bindings and deletions, and from its pods to news for the masters.
//!
//! ```text
//! placed --every pod fits--> volumes and claims --all of them--> bound --> over, claims free --> the task ends
//!    `--stopping, never bound--> marked, so that no binding is still on its way --claims free-----^
//! ```

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::pods::{PodJob, PodNews, PodStep, PodTask, StopKind};
use berth_types::{JobId, Rank, TaskKey};
use serde_json::Value;

use crate::Bridge;
use crate::explain::{WAITING, Why};
use crate::pod_request::Selector;
use crate::read::Kind;
use crate::read::amounts::Clash;
use crate::read::pod::{End, Pod};
use crate::read::workload::Member;
use crate::write::{Verb, Write};

/// A gang that has too many pods for a node keeps off it for so long: one of them alone would fit at once.
const CROWDED_MS: u64 = 30_000;

pub(crate) type Seat<'j> = (&'j PodTask, &'j Arc<Pod>);

/// What an unbound pod is told before its place is given up. No bridge binds it there from then on.
pub(crate) fn mark(job: &PodJob, why: &str) -> String {
    format!(
        "job {} gives up the places of attempt {}: {why}",
        job.id, job.epoch
    )
}

/// The reason of a pod's [`mark`], if it has one.
pub(crate) fn marked<'p>(pod: &'p Pod, job: &PodJob) -> Option<&'p str> {
    pod.told.1.strip_prefix(&mark(job, ""))
}

fn is_unbound((task, pod): &Seat) -> bool {
    !task.has_ended && pod.node.is_empty() && pod.end.is_none()
}

impl Bridge {
    pub(crate) fn review_job(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id).cloned() else {
            return;
        };
        let pods = Vec::from_iter(job.tasks.iter().map(|task| self.pod_of(&job, task)));
        let Some(pods) = pods.into_iter().collect::<Option<Vec<_>>>() else {
            return;
        };
        let seats = Vec::from_iter(job.tasks.iter().zip(&pods));
        if job.tasks.iter().all(|task| task.node.is_empty()) {
            let mut real = seats.iter().filter(|(task, _)| !task.pod.is_vacant);
            let asks = real.try_for_each(|(task, pod)| self.still_asks(pod, task));
            return match asks.and_then(|()| self.still_expects(&job, &pods)) {
                Ok(()) => self.explain_job(&job, &pods),
                Err(why) => self.stop(&job, StopKind::Withdraw, why),
            };
        }
        self.review_outcome(&job, &pods);
        if job.may_resume && !self.has_eviction_begun(&seats) {
            return self.stop(&job, StopKind::Resume, String::new());
        }
        if job.stop.is_none() && !self.start_gang(&job, &seats) {
            return;
        }
        self.review_protection(&job, &pods);
        let live = seats
            .into_iter()
            .enumerate()
            .filter(|(_, seat)| !seat.0.has_ended);
        let (peers, deletion) = (OnceCell::new(), OnceCell::new());
        for (rank, seat @ (task, pod)) in live {
            if task.pod.is_late && job.stop.is_none() && is_unbound(&seat) {
                self.start_late(&job, rank, seat);
            }
            self.watch_kubelet(&job, seat);
            if let Some(end) = self.follow(&job, seat)
                && (pod.end.is_none() || !self.keeps(&job, rank, end.step, &peers))
            {
                self.report.tasks.push(PodNews {
                    key: TaskKey {
                        job: id,
                        epoch: job.epoch,
                        rank: Rank(rank as u32),
                    },
                    step: match end.step {
                        PodStep::Left => *deletion.get_or_init(|| self.deletion_in(&job, &pods)),
                        step => step,
                    },
                    at_ms: end
                        .at_ms
                        .filter(|_| !self.kept_ms.contains_key(&task.pod.uid)),
                    reason: end.reason,
                    uid: if job.workload.is_empty() {
                        String::new()
                    } else {
                        task.pod.uid.clone()
                    },
                });
            }
        }
    }

    /// True if a pod of a stopping job has ended, or its deletion was requested.
    fn has_eviction_begun(&self, seats: &[Seat]) -> bool {
        let mut live = seats
            .iter()
            .filter(|(task, _)| !task.has_ended && !task.pod.is_vacant);
        live.any(|(_, pod)| {
            let name = (pod.namespace.clone(), pod.name.clone());
            !pod.is_alive() || self.under_way(Kind::Pod, name, &pod.version) == Some(Verb::Delete)
        })
    }

    /// The next step for the pods that a job was submitted with. False if it gives up its places.
    fn start_gang(&mut self, job: &PodJob, seats: &[Seat]) -> bool {
        let seats = seats
            .iter()
            .copied()
            .filter(|(task, _)| !task.pod.is_late && !task.pod.is_vacant);
        if !seats.clone().any(|seat| is_unbound(&seat)) {
            return true;
        }
        if let Some(why) = seats.clone().find_map(|(_, pod)| marked(pod, job)) {
            self.stop(job, StopKind::Retry, why.into());
            return false;
        }
        let is_open = |(task, pod): &Seat| {
            !task.runs && !task.has_ended && pod.bound_for != Some((job.id, job.epoch))
        };
        let Err(why) = self.start(job, &Vec::from_iter(seats.clone().filter(is_open))) else {
            return true;
        };
        // This fails if the watches are behind, and another bridge has bound the gang.
        for (_, pod) in seats.filter(is_unbound) {
            self.send(Write::unscheduled(
                pod,
                WAITING,
                &mark(job, &why),
                self.now_ms,
            ));
        }
        false
    }

    /// Other jobs are preempted before one under a disruption budget, and before a gang that has pods beyond its minimum.
    fn review_protection(&mut self, job: &PodJob, pods: &[Arc<Pod>]) {
        let budgets = self
            .mirror
            .budgets
            .range((job.namespace.clone(), String::new())..);
        let mut own = budgets.take_while(|((namespace, _), _)| *namespace == job.namespace);
        let is_protected = own
            .any(|(_, selector)| pods.iter().any(|pod| pod.load.has_labels(selector)))
            || pods.len() > 1 && self.peers(job).count() > pods.len() as u64;
        if self.knows_workloads && is_protected != job.is_protected {
            self.report.protected.insert(job.id, is_protected);
        }
    }

    /// That a watch has not shown a pod does not say that it is gone.
    fn pod_of(&mut self, job: &PodJob, task: &PodTask) -> Option<Arc<Pod>> {
        if task.pod.is_vacant {
            return Some(Arc::new(Pod {
                name: task.pod.name.clone(),
                end: Some(End::DELETED),
                ..Pod::default()
            }));
        }
        let (uid, pods) = (&task.pod.uid, &self.mirror.pods);
        let pod = pods
            .get(uid)
            .cloned()
            .or_else(|| task.has_ended.then(Arc::default));
        if pod.is_none() {
            let name = (job.namespace.clone(), task.pod.name.clone());
            self.send(Write::new(
                Verb::Get,
                (Kind::Pod, name),
                (uid, uid),
                Value::Null,
            ));
        }
        pod
    }

    /// The next step towards binding all of these. An error if their places will not do.
    pub(crate) fn start(&mut self, job: &PodJob, seats: &[Seat]) -> Result<(), String> {
        let mut by_node: BTreeMap<&String, (Vec<Seat>, Vec<Selector>)> = BTreeMap::new();
        for (task, pod) in seats {
            let name = (pod.namespace.clone(), pod.name.clone());
            if self.under_way(Kind::Pod, name, &pod.version) != Some(Verb::Bind) {
                let (seats, demands) = by_node.entry(&task.node).or_default();
                demands.push(self.demands(pod, task)?);
                seats.push((task, pod));
            }
        }
        let open = Vec::from_iter(by_node.values().flat_map(|(seats, _)| seats).copied());
        self.check_ties(job, &open)
            .inspect_err(|_| _ = self.strayed.insert(job.id))?;
        let (mut is_ready, mut fault) = (true, None);
        // All nodes, so that the next attempt avoids all that will not do.
        for (node, (seats, demands)) in &by_node {
            match self.seat(node, seats, demands) {
                Ok(fits) => is_ready &= fits,
                Err(why) => fault = Some(format!("node {node}: {why}")),
            }
        }
        if !is_ready || fault.is_some() {
            return fault.map_or(Ok(()), Err);
        }
        self.choose_devices(&open)?;
        is_ready = self.provide(job, &open)?;
        for (task, pod) in &open {
            for write in self.claim_devices(pod, task)? {
                is_ready = false;
                self.send(write);
            }
            // An admission policy might refuse one pod of a gang.
            if job.tasks.len() > 1 && !task.pod.is_late && !self.tried.contains(&pod.uid) {
                is_ready = false;
                self.send(Write {
                    verb: Verb::TryBind,
                    ..Write::bind(pod, job, task, false)
                });
            }
        }
        for (task, pod) in open.iter().filter(|_| is_ready) {
            let write = Write::bind(pod, job, task, pod.is_mapped || !pod.wish.claims.is_empty());
            let message = match job.tasks.len() {
                1 => format!("bound to {} by itself, as job {}", task.node, job.id),
                all => format!(
                    "bound to {} among the {all} pods of job {}",
                    task.node, job.id
                ),
            };
            self.send(write.with_event("Scheduled", &message, self.now_ms));
        }
        Ok(())
    }

    /// True if a node's kubelet would admit these pods now; false if others have yet to leave.
    fn seat(
        &mut self,
        node: &String,
        seats: &[Seat],
        demands: &[Selector],
    ) -> Result<bool, String> {
        let site = self.site(node).ok_or("Kubernetes no longer has it")?;
        let is_other = |pod: &Pod| seats.iter().all(|(_, own)| own.uid != pod.uid);
        let (mut now, mut later) = (
            site.load(is_other),
            site.load(|pod| is_other(pod) && (!pod.is_deleting || self.is_stuck(pod))),
        );
        later.add(&self.reserved_against(seats).unwrap_or_default());
        let mut fits = true;
        for (at, (task, pod)) in seats.iter().enumerate() {
            if let Some(why) = site.mismatch(&demands[at]) {
                return Err(why);
            }
            let clash = |(_, other): &Seat| {
                (pod.load.clash(&other.load)).or_else(|| other.load.clash(&pod.load))
            };
            if let Some(clash) = seats[..at].iter().find_map(clash) {
                let why = match clash {
                    Clash::Port(port) => format!("different pods of one gang need host port {port}: give them as many GPUs each, or other ports or nodes"),
                    Clash::AntiAffinity => "podAntiAffinity keeps different pods of one gang apart: give them as many GPUs each and the same terms, or other nodes".into(),
                };
                self.pause(&pod.uid, Why::unsupported(why.clone()));
                return Err(why);
            }
            if let Some(why) = site.lacks(&pod.load, &later) {
                self.crowd(task, at > 0);
                return Err(why);
            }
            fits &= site.lacks(&pod.load, &now).is_none();
            now.add(&pod.load);
            later.add(&pod.load);
        }
        for (_, pod) in seats {
            self.seated.set(node, &pod.uid, fits);
            if !fits {
                self.explain(
                    pod,
                    &Why::waiting(format!("waiting for an earlier pod to leave {node}")),
                );
            }
        }
        Ok(fits)
    }

    /// Keeps such pods off a task's node while it has no room for one; for a while longer if it is their gang that fills it.
    pub(crate) fn crowd(&mut self, task: &PodTask, by_gang: bool) {
        let until_ms = if by_gang { self.now_ms + CROWDED_MS } else { 0 };
        let crowded = self.crowded.entry(task.node.clone()).or_default();
        crowded.insert(task.pod.selector, until_ms);
        self.mirror.due.nodes.insert(task.node.clone());
    }

    /// What the masters do not know yet of a task that holds a place.
    fn follow(&mut self, job: &PodJob, (task, pod): Seat) -> Option<End> {
        let is_bound = pod.bound_for == Some((job.id, job.epoch)) || pod.node == task.node;
        let end = match (&pod.end, &job.stop) {
            (Some(end), _) if is_bound || task.runs => end.clone(),
            (Some(_), _) => End::DELETED,
            // Somebody else has bound it, so it counts as any other pod.
            (None, _) if !is_bound && !pod.node.is_empty() => {
                return self.borrowers(task).is_empty().then_some(End::DELETED);
            }
            (None, _) if self.is_stuck(pod) => return Some(End::DELETED),
            (None, Some(_)) if self.is_spared(job, (task, pod)) => {
                self.mirror.due.nodes.insert(task.node.clone());
                return Some(End::DELETED);
            }
            (None, Some(why)) if is_bound => {
                self.evict(
                    pod,
                    &format!("job {} of Berth stops: {why}", job.id),
                    job.is_disrupted,
                );
                return None;
            }
            (None, Some(_)) if marked(pod, job).is_some() => End::DELETED,
            (None, Some(why)) => {
                self.send(Write::unscheduled(
                    pod,
                    WAITING,
                    &mark(job, why),
                    self.now_ms,
                ));
                return None;
            }
            (None, None) => {
                if is_bound && !pod.runs && !pod.is_deleting {
                    // A late write of an earlier attempt may have freed its claims.
                    let writes = self
                        .claim_devices(pod, task)
                        .unwrap_or_default()
                        .into_iter();
                    writes
                        .filter(|own| own.kind == Kind::Claim)
                        .for_each(|own| self.send(own));
                }
                return (pod.runs && !task.runs).then_some(End {
                    step: PodStep::Runs,
                    ..End::DELETED
                });
            }
        };
        (self.has_no_claims(pod) && self.borrowers(task).is_empty()).then_some(end)
    }

    /// True for a Ray head or Spark driver that outlives the eviction of its workers. It then counts like another scheduler's pod.
    fn is_spared(&self, job: &PodJob, (task, pod): Seat) -> bool {
        let holds_no_device = task.gpus.is_empty() && pod.wish.claims.is_empty();
        job.is_evicted
            && pod.member.as_ref().is_some_and(Member::is_head)
            && pod.runs
            && holds_no_device
            && job.tasks.iter().filter(|task| !task.has_ended).count() > 1
            && self.agents.get(&task.node).is_some_and(|agent| {
                !agent.is_closed
                    || agent
                        .kubelet
                        .as_ref()
                        .is_some_and(|kubelet| kubelet.is_cordoned)
            })
            && !self.is_in_the_way((task, pod))
    }

    /// True if a waiting pod of a higher priority would fit on this pod's node, but not beside it.
    fn is_in_the_way(&self, (task, pod): Seat) -> bool {
        let Some(site) = self.site(&task.node) else {
            return false;
        };
        let [_, millicpu, mem_bytes] = site.room()[1];
        let waiting = self
            .mirror
            .waiting
            .iter()
            .filter_map(|uid| self.mirror.pods.get(uid));
        let higher = waiting
            .filter(|other| other.wish.priority > pod.wish.priority && !other.wish.never_preempts);
        higher
            .filter_map(|other| self.task_of(&other.uid))
            .any(|(_, other)| {
                let left = millicpu
                    .checked_sub(other.millicpu.into())
                    .zip(mem_bytes.checked_sub(other.mem_bytes));
                left.is_some_and(|(millicpu, mem_bytes)| {
                    millicpu < task.millicpu.into() || mem_bytes < task.mem_bytes
                }) && other.node.is_empty()
                    && self
                        .selectors
                        .get(&other.pod.selector)
                        .is_some_and(|(selector, _)| site.mismatch(selector).is_none())
            })
    }

    pub(crate) fn evict(&mut self, pod: &Pod, why: &str, is_disruption: bool) {
        let was_refused = self
            .troubles
            .get(&pod.uid)
            .and_then(|own| own.pause.as_ref())
            .is_some_and(|own| self.now_ms < own.0);
        if pod.is_deleting {
            return;
        }
        self.send(match is_disruption {
            true if !pod.is_disrupted && !was_refused => Write::disrupt(pod, why, self.now_ms),
            true => Write::delete(pod).with_event("Preempted", why, self.now_ms),
            false => Write::delete(pod).with_event("Stopped", why, self.now_ms),
        });
    }
}
