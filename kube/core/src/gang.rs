//! Which waiting pods become one job.
//!
//! A gang's first job has its least size, with the pods that are yet to be created. Later pods [take over](crate::takeover) its
//! placements. If there is none for them, those that the gang lacks are a second job, and those beyond its size are a job each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::JobId;
use berth_types::pods::{MAX_PODS, PodJob, PodStep, StopKind};
use serde_json::Value;

use crate::Bridge;
use crate::explain::Why;
use crate::min_resources::is_placeholder;
use crate::pod_request::Ask;
use crate::read::Kind;
use crate::read::owner::{Role, Workload};
use crate::read::pod::Pod;
use crate::read::workload::{GangId, GangKey, Member};
use crate::takeover::OWNER_IS_OVER;
use crate::write::{Verb, Write};

/// A gang that has begun waits so long for pods that it lacks to appear. It may have been scaled down.
const PATIENCE_MS: u64 = 60_000;
/// A gang holds its GPUs so long while a replacement finds no room. Two such halves might wait for each other.
const HALF_MS: u64 = 300_000;
/// A pod waits so long for a watch to show its Kubeflow job or Ray cluster. The bridge may have no right to read those.
const OWNER_MS: u64 = 30_000;

/// The pods of one stage of a gang, by how far they are.
#[derive(Default)]
struct Census {
    /// In no job.
    free: Vec<Arc<Pod>>,
    /// So many at the end of `free` are beyond the size of their roles.
    surplus: usize,
    queued: BTreeMap<JobId, Arc<PodJob>>,
    placed: BTreeMap<JobId, Arc<PodJob>>,
    /// Pods that have a place to stay in, or are done.
    present: u64,
    /// When the newest of its pods was made.
    newest_ms: u64,
    /// Its pods need each other. Those of Ray and Spark only start together.
    is_coupled: bool,
    /// A job whose pods are about to be deleted.
    evicted: Option<JobId>,
    /// Empty if the masters keep no placements for later pods.
    workload: String,
    /// Those that are yet to be created.
    expected: Vec<(Arc<Pod>, Ask)>,
}

impl Census {
    fn of(free: Vec<Arc<Pod>>) -> Self {
        Self {
            free,
            ..Self::default()
        }
    }
}

/// A pod's [replica](Member::replica) and role.
fn replica_of(pod: &Pod) -> Option<(&Option<String>, &String)> {
    pod.member
        .as_ref()
        .map(|member| (&member.replica, &member.role))
}

/// How many tasks of a job count towards its gang's size.
fn members_in(job: &PodJob) -> usize {
    job.tasks
        .iter()
        .filter(|task| !is_placeholder(task))
        .count()
}

/// False for a pod that can run without the others.
fn is_coupled(pod: &Pod) -> bool {
    pod.member.as_ref().is_some_and(|member| member.is_coupled)
}

/// How many pods of a JobSet's role will not run again.
fn done_in((name, role): (&String, &Role), pods: &[Arc<Pod>]) -> u64 {
    let own = pods
        .iter()
        .filter(|pod| pod.role() == name && !pod.is_deleting);
    let succeeded = own
        .clone()
        .flat_map(|pod| &pod.end)
        .filter(|end| end.step == PodStep::Exited(0));
    let alive = own.filter(|pod| pod.is_alive()).count() as u64;
    role.done
        .max(succeeded.count() as u64)
        .min(role.count.saturating_sub(alive))
}

/// The size of a stage without the pods that are done, and its roles that come late with their sizes.
fn left_to_run<'r>(
    kind: Kind,
    roles: impl Iterator<Item = (&'r String, &'r Role)>,
    mut size: u64,
    pods: &[Arc<Pod>],
    has_succeeded: impl Fn(&String) -> bool,
) -> (u64, Vec<(String, u64)>) {
    let mut late = Vec::new();
    for (name, role) in roles {
        let count = match kind {
            Kind::JobSet => {
                let done = match role.job.as_ref().is_some_and(&has_succeeded) {
                    true => role.count,
                    false => done_in((name, role), pods),
                };
                size = size.saturating_sub(done);
                role.count - done
            }
            // A leader gets the workers of its own revision.
            Kind::LeaderWorkerSet => size.saturating_sub(1),
            _ => role.count,
        };
        late.extend((role.late.is_some() && count > 0).then(|| (name.clone(), count.min(size))));
    }
    (size, late)
}

impl Bridge {
    pub(crate) fn review_gang(&mut self, id: &GangId) {
        let mut stages: BTreeMap<String, (u64, Vec<Arc<Pod>>)> = BTreeMap::new();
        let pods = self
            .mirror
            .gangs
            .of(id)
            .filter_map(|uid| self.mirror.pods.get(uid));
        for pod in Vec::from_iter(pods.cloned()) {
            if let Some(name) = self.unread_config_map(&pod) {
                let object = (Kind::Spark, (pod.namespace.clone(), name.clone()));
                self.send(Write::new(
                    Verb::Get,
                    object,
                    (&pod.uid, &pod.uid),
                    Value::Null,
                ));
            }
            match pod
                .member
                .as_ref()
                .map(|member| self.stage_of(&pod, member))
            {
                Some(Ok((stage, size))) => {
                    let (least, pods) = stages.entry(stage).or_default();
                    if pod.end.is_none() && !pod.is_deleting {
                        *least = size.max(*least);
                    }
                    pods.push(pod);
                }
                Some(Err(why)) if pod.waits() && self.task_of(&pod.uid).is_none() => {
                    self.explain(&pod, &why)
                }
                _ => {}
            }
        }
        for (stage, (size, pods)) in stages {
            self.review_stage(id, &stage, size, &pods);
        }
    }

    /// For a [Job](Role::job) of a JobSet, whose status only counts those.
    fn has_succeeded(&self, set: &GangId, job: &str) -> bool {
        self.owner(Kind::Job, &set.namespace, &format!("{}-{job}", set.name))
            .is_some_and(|job| job.has_succeeded)
    }

    fn unread_config_map<'p>(&self, pod: &'p Pod) -> Option<&'p String> {
        let name = pod.member.as_ref()?.config_map.as_ref()?;
        (pod.is_alive() && self.owner(Kind::Spark, &pod.namespace, &pod.name).is_none())
            .then_some(name)
    }

    fn review_stage(&mut self, id: &GangId, stage: &str, size: u64, pods: &[Arc<Pod>]) {
        let owner = self.owner(id.kind, &id.namespace, &id.name);
        let identity = owner
            .map(|owner| owner.identity.clone())
            .unwrap_or_default();
        let roles = owner.into_iter().flat_map(|owner| owner.roles_in(stage));
        let (size, mut late) = left_to_run(id.kind, roles, size, pods, |job| {
            self.has_succeeded(id, job)
        });
        let is_too_large = pods.iter().any(|pod| {
            self.troubles
                .get(&pod.uid)
                .is_some_and(|trouble| trouble.is_too_large)
        });
        let goes_in_turns = is_too_large && owner.is_some_and(|owner| owner.may_be_sequence);
        let (key, mut census) = (GangKey::of(id, stage, &identity), self.census(id, pods));
        let mut kept = Vec::new();
        if self.knows_workloads && (size > 1 || id.kind != Kind::Pod) {
            census.workload = key.text();
            // A gang that restarts on a part of its placements would fail for the lack of the rest, again and again.
            let least = if census.present == 0 { size } else { 0 };
            kept = self.take_over(
                &id.namespace,
                &census.workload,
                &mut census.free,
                least,
                &census.queued,
            );
            census.present += kept.len() as u64;
            if census.is_coupled && (1..=census.present).contains(&size) {
                self.whole_sizes
                    .insert((id.clone(), census.workload.clone()), size);
            }
        }
        if size == 1 && census.free.len() == 1 && id.kind == Kind::LeaderWorkerSet {
            return self.gather(id, census, 1, false);
        }
        if size <= 1 && self.starts_with_placeholders(id, &census) {
            return self.complete(id, census, 1);
        }
        if size <= 1 || is_too_large && id.kind.is_elastic() {
            return self.add_surplus(id, census);
        }
        let mut lacking = size.saturating_sub(census.present);
        let counts = |pod: &Pod| pod.is_alive() || census.present > 0 && pod.end.is_some();
        late.retain(|(role, _)| {
            !kept.contains(role) && !pods.iter().any(|pod| pod.role() == role && counts(pod))
        });
        for (role, count) in late {
            if census.present > 0 || !self.knows_workloads || goes_in_turns {
                lacking = lacking.saturating_sub(count);
            } else if census.queued.is_empty() && !census.free.is_empty() {
                match self.expected(&key, &role, &census.free) {
                    Ok(pod) => census
                        .expected
                        .extend(std::iter::repeat_n(pod, count as usize)),
                    Err(why) => return census.free.iter().for_each(|pod| self.explain(pod, &why)),
                }
            }
        }
        match lacking > 0 {
            true => self.complete(id, census, lacking as usize),
            false => self.add_surplus(id, census),
        }
    }

    /// True if a group of one member has yet to start, and its `minResources` ask for more than that pod.
    fn starts_with_placeholders(&mut self, id: &GangId, census: &Census) -> bool {
        census.present == 0
            && match census.queued.values().next() {
                Some(job) => job.tasks.iter().any(is_placeholder),
                None => census
                    .free
                    .get(..1)
                    .and_then(|first| self.placeholders(id, first))
                    .is_some(),
            }
    }

    /// Schedules the pods beyond a gang's size.
    fn add_surplus(&mut self, id: &GangId, mut census: Census) {
        let has_reserved = |job: &Arc<PodJob>| job.tasks.iter().any(is_placeholder);
        if !census.free.is_empty() && census.placed.values().any(has_reserved) {
            let has_placeholders =
                self.take_placeholders(&id.namespace, &census.workload, &mut census.free);
            let (covered, first) = (self.covered(id, &census.free), self.submissions.len());
            self.one_by_one(id, census.free.drain(..covered).collect(), true);
            // Placeholders that are left will be released for these jobs, so they need no victims.
            for pods in self.submissions[first..]
                .iter_mut()
                .flat_map(|(_, spec)| &mut spec.pods)
            {
                Arc::make_mut(pods).never_preempts |= has_placeholders;
            }
        }
        self.one_by_one(id, census.free, false);
    }

    /// Makes a job of each pod, or of each multi-host replica of Ray.
    fn one_by_one(&mut self, id: &GangId, pods: Vec<Arc<Pod>>, completes: bool) {
        let mut replicas: BTreeMap<_, Vec<Arc<Pod>>> = BTreeMap::new();
        for pod in &pods {
            let owner = self.owner(id.kind, &id.namespace, &id.name);
            match owner.and_then(|owner| owner.roles.get(pod.role())?.hosts) {
                Some(hosts @ 2..) => replicas
                    .entry((replica_of(pod), hosts as usize))
                    .or_default()
                    .push(Arc::clone(pod)),
                _ => self.gather(id, Census::of(vec![Arc::clone(pod)]), 1, completes),
            }
        }
        for ((replica, hosts), mut free) in replicas {
            let all = self
                .mirror
                .gangs
                .of(id)
                .filter_map(|uid| self.mirror.pods.get(uid));
            let alive = all
                .filter(|pod| pod.is_alive() && replica_of(pod) == replica)
                .count();
            let mut lacking = hosts - alive.saturating_sub(free.len()) % hosts;
            while !free.is_empty() {
                let next = free.drain(..lacking.min(free.len())).collect();
                self.gather(id, Census::of(next), lacking, completes);
                lacking = hosts;
            }
        }
    }

    /// An error if a pod's owner or PodGroup keeps it from starting.
    fn check_owner(&self, pod: &Pod, gang: &GangId, group: Option<&Workload>) -> Result<(), Why> {
        let owner = self.owner(gang.kind, &gang.namespace, &gang.name);
        if let Some(field) = group.and_then(|own| own.unsupported) {
            Err(Why::unsupported(format!(
                "its PodGroup has {field}, which is not supported: drop it. The annotation berth/within keeps a gang together"
            )))
        } else if let Some(fault) = owner.and_then(|owner| owner.unsupported) {
            Err(Why::unsupported(format!(
                "its owner {} has {fault}: correct it",
                gang.name
            )))
        } else if gang.kind.is_kubeflow() && owner.is_some_and(|owner| owner.is_over) {
            Err(Why::waiting(OWNER_IS_OVER.into()))
        } else if let Some(name) = self.unread_config_map(pod).filter(|_| pod.waits()) {
            Err(Why::waiting(format!(
                "waiting for the ConfigMap {name}, which declares its executors"
            )))
        } else {
            Ok(())
        }
    }

    /// With whom a pod starts, and how many they must be.
    fn stage_of(&self, pod: &Pod, member: &Member) -> Result<(String, u64), Why> {
        let GangId {
            kind,
            namespace,
            name,
            ..
        } = &member.gang;
        let find = |kind, name: &String| self.owner(kind, namespace, name);
        let group = member
            .group
            .as_ref()
            .and_then(|(kind, name)| find(*kind, name));
        self.check_owner(pod, &member.gang, group)?;
        let (stage, size) = match find(*kind, name).or(group) {
            _ if !is_coupled(pod) => (String::new(), 1),
            // Only the driver waits for others.
            own if *kind == Kind::Spark && (own.is_none() || !member.is_head()) => {
                (String::new(), 1)
            }
            None if (kind.is_kubeflow() || *kind == Kind::RayCluster)
                && pod.wish.created_ms + OWNER_MS <= self.now_ms =>
            {
                (String::new(), 1)
            }
            Some(own) if own.takes_turns && !member.is_forced => (String::new(), 1),
            Some(own) if let Some(role) = own.roles.get(&member.role) => (
                role.stage.clone(),
                member.size.or(own.size_of(&role.stage)).unwrap_or(1),
            ),
            Some(own) if own.leads_apart => {
                let workers = member.size.filter(|_| member.role == "worker");
                (
                    member.role.clone(),
                    workers.map_or(1, |all| all.saturating_sub(1)),
                )
            }
            own => {
                let (api, plural, _) = kind.resource();
                let missing = || {
                    Why::waiting(format!(
                        "it belongs to {name} of {plural}.{api}, which does not exist in its namespace"
                    ))
                };
                (
                    String::new(),
                    own.and_then(|own| own.size)
                        .or(member.size)
                        .ok_or_else(missing)?,
                )
            }
        };
        match size <= MAX_PODS as u64 {
            true => Ok((stage, size)),
            false if kind.is_elastic() => Ok((stage, 1)),
            false => Err(Why::unsupported(format!(
                "a gang of {size} pods: at most {MAX_PODS}. With the annotation berth/gang: \"false\" each starts by itself"
            ))),
        }
    }

    fn census(&self, id: &GangId, pods: &[Arc<Pod>]) -> Census {
        let owner = self.owner(id.kind, &id.namespace, &id.name);
        let mut census = Census::default();
        let live = pods
            .iter()
            .filter(|pod| pod.end.is_none() && !pod.is_deleting);
        for pod in live.clone() {
            census.is_coupled |= is_coupled(pod) && !id.kind.is_elastic();
            census.newest_ms = census.newest_ms.max(pod.wish.created_ms);
            match self.task_of(&pod.uid) {
                None if pod.waits() => census.free.push(Arc::clone(pod)),
                None => census.present += u64::from(!pod.node.is_empty()),
                Some((job, task)) if task.node.is_empty() => {
                    _ = census.queued.insert(job.id, Arc::clone(job))
                }
                Some((job, _)) if job.stop.is_none() => {
                    census.placed.insert(job.id, Arc::clone(job));
                    census.present += 1;
                }
                Some((job, _)) if job.is_evicted && !pod.node.is_empty() => {
                    census.evicted = Some(job.id)
                }
                Some(_) => {}
            }
        }
        // A group's name may have served an earlier run. The size of a Job or JobSet leaves out what is done.
        let owners = BTreeSet::from_iter(
            live.clone()
                .map(|pod| &pod.wish.owner)
                .filter(|own| !own.is_empty()),
        );
        let oldest_ms = live.map(|pod| pod.wish.created_ms).min();
        let is_done = |pod: &&Arc<Pod>| {
            let end = pod.end.as_ref().filter(|end| {
                end.step == PodStep::Exited(0)
                    && !matches!(id.kind, Kind::Job | Kind::JobSet)
                    && !pod.is_deleting
            });
            end.is_some_and(|end| {
                let has_met = end.at_ms.map(|ms| ms - 999) > oldest_ms;
                has_met || owners.contains(&pod.wish.owner)
            })
        };
        census.present += pods.iter().filter(is_done).count() as u64;
        census.free.sort_by_cached_key(|pod| {
            (
                replica_of(pod).map(|(name, _)| name.clone()),
                pod.wish.created_ms,
                pod.name.len(),
                pod.name.clone(),
            )
        });
        if let Some(owner) = owner.filter(|owner| !owner.roles.is_empty()) {
            // Surplus workers must not take the place of the master.
            let mut counts: BTreeMap<String, u64> = BTreeMap::new();
            let surplus = Vec::from_iter(census.free.extract_if(.., |pod| {
                let count = counts.entry(pod.role().into()).or_default();
                *count += 1;
                owner
                    .roles
                    .get(pod.role())
                    .is_some_and(|role| *count > role.count)
            }));
            census.surplus = surplus.len();
            census.free.extend(surplus);
        }
        census
    }

    /// True if a gang lacks pods only because it was scaled up. A new bridge takes its largest job for its earlier size.
    fn has_grown(&self, id: &GangId, census: &Census) -> bool {
        let largest = census
            .placed
            .values()
            .map(|job| members_in(job) as u64)
            .max()
            .filter(|size| *size > 1);
        let whole = self
            .whole_sizes
            .get(&(id.clone(), census.workload.clone()))
            .copied();
        self.knows_workloads && whole.or(largest).is_some_and(|size| size <= census.present)
    }

    /// A gang lacks so many pods.
    fn complete(&mut self, id: &GangId, mut census: Census, mut lacking: usize) {
        let has_grown = self.has_grown(id, &census);
        let is_stalled = census.is_coupled && !has_grown;
        if let Some(evicted) = census
            .evicted
            .filter(|_| is_stalled && !census.placed.is_empty())
        {
            for job in census.placed.values() {
                self.stop(
                    job,
                    StopKind::Evict,
                    format!("its gang cannot go on without job {evicted}"),
                );
            }
            return;
        }
        // Or one that was scaled beyond what is free would wait for its own pods to end.
        if census.present > 0 && !census.is_coupled {
            return self.one_by_one(id, census.free, !census.placed.is_empty());
        }
        let queued: usize = census.queued.values().map(|job| job.tasks.len()).sum();
        if census.present > 0 && self.now_ms >= census.newest_ms + PATIENCE_MS {
            lacking = lacking.min(census.free.len() + queued).max(1);
        } else if census.present > 0 && queued > 0 && census.free.len() + queued < lacking {
            // Replacements stay in the queue until the next ones exist.
            return;
        }
        let kept = census
            .queued
            .values()
            .find(|job| members_in(job) == lacking)
            .map(|job| job.id);
        for job in census.queued.values().filter(|job| Some(job.id) != kept) {
            self.stop(
                job,
                StopKind::Withdraw,
                format!("its gang needs {lacking} pods at once now"),
            );
        }
        if let Some(job) = kept {
            for rest in census.placed.values().filter(|_| is_stalled) {
                if *self.missed_ms.entry(job).or_insert(self.now_ms) + HALF_MS <= self.now_ms {
                    self.stop(
                        rest,
                        StopKind::Evict,
                        format!("job {job}, the rest of its gang, does not fit"),
                    );
                }
            }
            let why = Why::waiting(format!(
                "the minimum members of its gang are scheduled first, as job {job}"
            ));
            census.free.iter().for_each(|pod| self.explain(pod, &why));
        } else if census.queued.is_empty() {
            if census.present == 0 && (id.kind.is_kubeflow() || id.kind.is_elastic()) {
                let why =
                    Why::waiting("the minimum members of its gang are scheduled first".into());
                let surplus = census
                    .free
                    .split_off(census.free.len().saturating_sub(census.surplus));
                surplus.iter().for_each(|pod| self.explain(pod, &why));
            }
            let completes = !census.placed.is_empty() && !has_grown;
            self.gather(id, census, lacking, completes);
        }
    }

    /// Makes one job of the first `count` of these pods that can have a place.
    fn gather(&mut self, id: &GangId, census: Census, mut count: usize, completes: bool) {
        if census.free.len() + census.expected.len() < count && !self.explanations.are_due {
            return;
        }
        let (mut ready, mut fault) = (Vec::new(), None);
        for pod in census.free {
            // A new job must not take over a claim that is about to be freed.
            let releasing = self.release_mark(&pod).map(Why::waiting);
            match releasing.map_or_else(|| self.ask(&pod), Err) {
                Ok(ask) => ready.push((pod, ask)),
                Err(why) => {
                    self.explain(&pod, &why);
                    fault.get_or_insert_with(|| {
                        format!("pod {} of its gang cannot start: {}", pod.name, why.text)
                    });
                }
            }
        }
        if !ready.is_empty() {
            ready.extend(census.expected);
        }
        if census.present == 0 && !census.workload.is_empty() && ready.len() >= count {
            let first = Vec::from_iter(ready[..count].iter().map(|(pod, _)| Arc::clone(pod)));
            let placeholders = self.placeholders(id, &first).unwrap_or_default();
            let end = count;
            count += placeholders.len();
            ready.splice(end..end, placeholders);
        }
        let short = || {
            format!(
                "its gang {} starts with {count} pods at once, and has {} that wait for Berth. If no more will come, as under a ResourceQuota or with a launcher that waits for its workers, lower its size, or give the pods the annotation berth/gang: \"false\"",
                id.name,
                ready.len()
            )
        };
        let why = match ready
            .get(..count)
            .map(|pods| self.submit(id, pods, completes, &census.workload))
        {
            Some(Ok(())) => return,
            Some(Err(why)) => why,
            None => Why::waiting(fault.unwrap_or_else(short)),
        };
        ready.iter().for_each(|(pod, _)| self.explain(pod, &why));
    }
}
