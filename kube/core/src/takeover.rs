//! A gang's placements outlive its pods: they are kept for pods that are yet to be created, and for replacements.
//!
//! ```text
//! vacant, or its pod has failed --a pod of that role fits--> taken over --> bound by itself
//!    |                                                          `--cannot be bound--> marked, and let go
//!    `--no pod will come, the node will not do, or the time is up--> the task ends <------'
//! ```
//!
//! A pod that finds no placement kept for it becomes a job of its own. [`vacancy`](crate::vacancy) has the deadlines.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::pods::{PodJob, PodRef, PodStep, PodTakeover, PodTask, StopKind};
use berth_types::{JobId, Rank, TaskKey};

use crate::Bridge;
use crate::explain::{WAITING, Why};
use crate::job::{Seat, mark, marked};
use crate::min_resources::{fills, is_placeholder};
use crate::pod_request::Ask;
use crate::read::Kind;
use crate::read::owner::Workload;
use crate::read::pod::Pod;
use crate::read::workload::{GangKey, has_accounting};
use crate::write::Write;

/// Kubeflow's operators leave pending pods behind, and some of those would never exit.
pub(crate) const OWNER_IS_OVER: &str = "its owner has finished or is suspended";

/// A job, a rank, and whether that can be taken over now.
type Opening = (Arc<PodJob>, usize, bool);

/// What stays in a job of a pod that it has let go.
fn left_uid(pod: &Pod) -> String {
    format!("{}/left", pod.uid)
}

impl Bridge {
    pub(crate) fn owner(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Workload> {
        self.mirror
            .workloads
            .get(&(kind, (namespace.into(), name.into())))
    }

    /// A pod without a UID that stands for those of a role that are yet to be created, and what it asks for.
    pub(crate) fn expected(
        &mut self,
        key: &GangKey<'_>,
        role: &str,
        present: &[Arc<Pod>],
    ) -> Result<(Arc<Pod>, Ask), Why> {
        let unknown = || {
            Why::waiting(format!(
                "{} has no pod template for its role {role}",
                key.name
            ))
        };
        let real = present.iter().filter(|pod| !pod.uid.is_empty());
        let sibling = real
            .min_by_key(|pod| (pod.claim_names().next().is_none(), &pod.uid))
            .ok_or_else(unknown)?;
        let owner = self.owner(key.kind, &sibling.namespace, key.name);
        let template = owner
            .and_then(|owner| owner.roles.get(role)?.late.as_ref())
            .ok_or_else(unknown)?;
        let about =
            |why: String| Why::waiting(format!("the role {role} of its gang cannot start: {why}"));
        let pod = Pod::expected(template, role, sibling, &self.settings).map_err(about)?;
        let ask = self.ask(&pod).map_err(|why| about(why.text))?;
        Ok((Arc::new(pod), ask))
    }

    /// An error unless the pods that a waiting job expects would still ask for the same.
    pub(crate) fn still_expects(&mut self, job: &PodJob, pods: &[Arc<Pod>]) -> Result<(), String> {
        if let [task] = &job.tasks[..]
            && task.pod.is_vacant
        {
            return self.still_lacks(job, task);
        }
        let has_placeholders = job.tasks.iter().any(is_placeholder);
        if let Some(key) = GangKey::parse(&job.workload) {
            let reason = self.explanations.reasons.get(&job.id);
            if (key.kind.is_elastic() || has_placeholders)
                && pods.len() > 1
                && reason.is_some_and(|(code, _)| {
                    ["ReqNodeNotAvail", "BadConstraints"].contains(&code.as_str())
                })
            {
                for pod in pods {
                    self.troubles
                        .entry(pod.uid.clone())
                        .or_default()
                        .is_too_large = true;
                }
                return Err("its nodes cannot hold all of it, so it starts pod by pod".into());
            }
            match self.owner(key.kind, &job.namespace, key.name) {
                // A new bridge has yet to read its properties, which never change.
                None if key.kind == Kind::Spark => return Ok(()),
                Some(owner) if owner.is_over && key.kind.is_kubeflow() => {
                    return Err(OWNER_IS_OVER.into());
                }
                _ => {}
            }
        }
        if has_placeholders {
            return self.still_reserves(job, pods);
        }
        let mut vacant = Vec::from_iter(
            job.tasks
                .iter()
                .map(|task| &task.pod)
                .filter(|pod| pod.is_vacant),
        );
        vacant.dedup_by_key(|pod| &pod.role);
        vacant.into_iter().try_for_each(|pod| {
            let key = GangKey::parse(&job.workload).ok_or("its workload is of an unknown kind")?;
            let (_, ask) = self
                .expected(&key, &pod.role, pods)
                .map_err(|why| why.text)?;
            (ask.selector == pod.selector)
                .then_some(())
                .ok_or_else(|| format!("the role {} asks for something else now", pod.role))
        })
    }

    /// True if another pod could start in a task's placement.
    pub(crate) fn is_reusable(&self, task: &PodTask) -> bool {
        let is_open = self
            .agents
            .get(&task.node)
            .is_some_and(|agent| !agent.is_closed)
            && self
                .mirror
                .nodes
                .get(&task.node)
                .is_some_and(|node| node.is_ready && !node.is_cordoned);
        let is_let_go = task.pod.is_vacant && task.pod.is_late;
        is_open && !is_let_go && !task.has_ended && self.rejection(&task.node).is_none()
    }

    /// The tasks of a workload's jobs that have no pod or are losing it.
    fn openings(&self, namespace: &str, workload: &str) -> Vec<Opening> {
        let ids = self.workloads.of(&(namespace.into(), workload.into()));
        let mut openings = Vec::new();
        for job in ids
            .filter_map(|id| self.jobs.get(id))
            .filter(|job| job.stop.is_none())
        {
            let pod = |task: &PodTask| self.mirror.pods.get(&task.pod.uid);
            let mut first = job
                .tasks
                .iter()
                .filter(|task| !task.pod.is_late && !task.pod.is_vacant && !task.has_ended);
            let has_begun = first.all(|task| pod(task).is_some_and(|pod| !pod.waits()));
            for (rank, task) in job.tasks.iter().enumerate() {
                let is_free = match pod(task) {
                    Some(pod)
                        if pod
                            .end
                            .as_ref()
                            .map_or(!pod.is_deleting, |end| end.step == PodStep::Exited(0)) =>
                    {
                        continue;
                    }
                    Some(pod) => pod.end.is_some() && self.has_no_claims(pod),
                    None => task.pod.is_vacant,
                };
                if self.is_reusable(task) && self.kept_ms.get(&task.pod.uid) != Some(&None) {
                    openings.push((Arc::clone(job), rank, is_free && has_begun));
                }
            }
        }
        openings
    }

    /// How many of a workload's placements have live pods. In a restart, the first new pod may come before those are deleted.
    fn occupied(&self, namespace: &str, workload: &str) -> usize {
        let ids = self.workloads.of(&(namespace.into(), workload.into()));
        let jobs = ids
            .filter_map(|id| self.jobs.get(id))
            .filter(|job| job.stop.is_none());
        let tasks = jobs
            .flat_map(|job| &job.tasks)
            .filter(|task| self.is_reusable(task));
        tasks
            .filter_map(|task| self.mirror.pods.get(&task.pod.uid))
            .filter(|pod| pod.is_alive())
            .count()
    }

    /// Takes the pods for which a placement is kept out of `free`. Returns the roles of all such placements, taken or not.
    /// Fewer than `least` are given up. Pods in `queued` jobs are withdrawn for those that are left.
    pub(crate) fn take_over(
        &mut self,
        namespace: &str,
        workload: &str,
        free: &mut Vec<Arc<Pod>>,
        least: u64,
        queued: &BTreeMap<JobId, Arc<PodJob>>,
    ) -> Vec<String> {
        let (mut openings, mut roles) = (self.openings(namespace, workload), Vec::new());
        openings.retain(|(job, rank, _)| !is_placeholder(&job.tasks[*rank]));
        if least > 0 && ((openings.len() + self.occupied(namespace, workload)) as u64) < least {
            for (job, rank, _) in openings.drain(..) {
                self.give_up(job.id, &job.tasks[rank]);
            }
        }
        let mut unmatched = Vec::new();
        for pod in std::mem::take(free) {
            let asked =
                (!openings.is_empty() && self.release_mark(&pod).is_none()).then(|| self.ask(&pod));
            let Some(Ok(ask)) = asked else {
                free.push(pod);
                continue;
            };
            let Some(at) = self.best_opening(&openings, &pod, ask) else {
                unmatched.push(pod.role().to_owned());
                free.push(pod);
                continue;
            };
            let (job, rank, is_free) = openings.remove(at);
            roles.push(pod.role().to_owned());
            if is_free {
                self.hand_over(&job, rank, &pod, false);
            } else {
                let why = format!(
                    "job {} keeps a placement for it on {}, which is not free yet",
                    job.id, job.tasks[rank].node
                );
                self.explain(&pod, &Why::waiting(why));
            }
        }
        let mut queued = Vec::from_iter(queued.values());
        for (job, rank, is_free) in openings {
            let task = &job.tasks[rank];
            match unmatched.iter().position(|role| *role == task.pod.role) {
                Some(at) => {
                    unmatched.swap_remove(at);
                    self.give_up(job.id, task);
                }
                None => {
                    roles.push(task.pod.role.clone());
                    let has_role = |other: &&Arc<PodJob>| {
                        is_free
                            && other.tasks.iter().any(|own| {
                                self.mirror
                                    .pods
                                    .get(&own.pod.uid)
                                    .is_some_and(|pod| pod.role() == task.pod.role)
                            })
                    };
                    if let Some(at) = queued.iter().position(has_role) {
                        let why = format!("job {} keeps a placement for it", job.id);
                        self.stop(queued.remove(at), StopKind::Withdraw, why);
                    }
                }
            }
        }
        roles
    }

    /// Takes the pods that fill a [placeholder](crate::min_resources) out of `free`. True if placeholders are left.
    pub(crate) fn take_placeholders(
        &mut self,
        namespace: &str,
        workload: &str,
        free: &mut Vec<Arc<Pod>>,
    ) -> bool {
        let mut openings = self.openings(namespace, workload);
        openings.retain(|(job, rank, _)| is_placeholder(&job.tasks[*rank]));
        free.retain(|pod| {
            let asked =
                (!openings.is_empty() && self.release_mark(pod).is_none()).then(|| self.ask(pod));
            let Some(Ok(ask)) = asked else { return true };
            let suits = |(job, rank, _): &Opening| {
                fills(&job.tasks[*rank], ask) && self.suits(job, *rank, pod, ask)
            };
            let found = openings
                .iter()
                .position(suits)
                .map(|at| openings.remove(at));
            if let Some((job, rank, true)) = &found {
                self.hand_over(job, *rank, pod, false);
            }
            found.is_none()
        });
        !openings.is_empty()
    }

    fn best_opening(&self, openings: &[Opening], pod: &Pod, ask: Ask) -> Option<usize> {
        let mut order = Vec::from_iter((0..openings.len()).filter(|at| {
            let task = &openings[*at].0.tasks[openings[*at].1];
            task.pod.role == pod.role() && task.gpus.len() >= ask.gpus as usize
        }));
        order.sort_by_key(|at| {
            let (job, rank, is_free) = &openings[*at];
            (
                job.tasks[*rank].millicpu.abs_diff(ask.millicpu),
                job.tasks[*rank].pod.name != pod.name,
                !is_free,
            )
        });
        order
            .into_iter()
            .find(|at| self.suits(&openings[*at].0, openings[*at].1, pod, ask))
    }

    pub(crate) fn give_up(&mut self, job: JobId, task: &PodTask) {
        self.kept_ms.insert(task.pod.uid.clone(), None);
        self.mirror.due.jobs.insert(job);
    }

    /// Webhooks add sidecars to a template, so a pod may be larger than its placement. Its kubelet's room is checked before it is bound.
    fn suits(&self, job: &PodJob, rank: usize, pod: &Pod, ask: Ask) -> bool {
        if !self.has_gpus_for(&job.tasks[rank], pod, ask) {
            return false;
        }
        let (site, left) = (self.site(&job.tasks[rank].node), left_uid(pod));
        site.zip(self.selectors.get(&ask.selector))
            .is_some_and(|(site, (selector, _))| site.mismatch(selector).is_none())
            && has_accounting(&job.workload, &self.accounting(pod))
            && job.tasks.iter().all(|task| task.pod.uid != left)
    }

    fn hand_over(&mut self, job: &PodJob, rank: usize, pod: &Pod, is_let_go: bool) {
        let pod = PodRef {
            name: pod.name.clone(),
            uid: if is_let_go {
                left_uid(pod)
            } else {
                pod.uid.clone()
            },
            is_vacant: is_let_go,
            is_late: true,
            ..job.tasks[rank].pod.clone()
        };
        self.report_takeover(job, rank, pod);
    }

    pub(crate) fn report_takeover(&mut self, job: &PodJob, rank: usize, pod: PodRef) {
        self.report.takeovers.push(PodTakeover {
            key: TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank: Rank(rank as u32),
            },
            before: job.tasks[rank].pod.uid.clone(),
            pod,
        });
    }

    /// The next step for an unbound pod that has taken over a placement.
    pub(crate) fn start_late(&mut self, job: &PodJob, rank: usize, seat: Seat) {
        let pod = seat.1;
        if marked(pod, job).is_some() {
            if self.has_no_claims(pod) {
                self.hand_over(job, rank, pod, true);
            }
        } else if let Err(why) = self.start(job, &[seat]) {
            self.send(Write::unscheduled(
                pod,
                WAITING,
                &mark(job, &why),
                self.now_ms,
            ));
        }
    }
}
