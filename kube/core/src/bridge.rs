//! What a bridge is told, and one decision. It looks at what has changed, and now and then at all that is unsettled.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use berth_types::job_rules::RELEASE_0_5;
use berth_types::pods::{
    OwnerResult, PodJob, PodNews, PodNode, PodQuery, PodReport, PodStep, PodStop, PodTask, PodWork,
    StopKind,
};
use berth_types::{ApiError, JobId, JobSpec, Layer, Rank, TaskKey};
use serde_json::Value;

use crate::cache::{Index, Mirror, put};
use crate::devices::Chosen;
use crate::explain::{Explanations, Why};
use crate::inter_pod::View;
use crate::kubelets::Kubelets;
use crate::pod_request::Selector;
use crate::read::node::TOPOLOGY_LABELS;
use crate::read::owner::Workload;
use crate::read::workload::{GangId, GangKey, gang_in};
use crate::read::{Kind, Name};
use crate::reserved::Footprints;
use crate::steer::Route;
use crate::write::{Outcome, Verb, Write};

/// Between two sweeps, and a millisecond more for every ten jobs.
const SWEEP_MS: u64 = 2_000;
/// A selector outlasts its pods, or each of a row of them would change every node twice.
const SELECTOR_MS: u64 = 600_000;
/// A write that a watch has not shown by then is made again.
const ECHO_MS: u64 = 10_000;
/// Before something is tried again that was refused.
const PAUSE_MS: u64 = 5_000;
/// So many errors of the API server in a row count as a refusal: a webhook may be down for good.
const MAX_FAILURES: u32 = 15;
/// Keeps a report well below the size of a log entry.
const REPORT_BYTES: usize = 256 << 10;

/// Which pods and GPUs are Berth's.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Tells this Kubernetes from others.
    pub cluster: String,
    /// Values of `schedulerName`.
    pub scheduler_names: Vec<String>,
    /// Extended resources that count whole GPUs.
    pub gpu_resources: Vec<String>,
    /// The class by which claims ask for whole GPUs.
    pub device_class: String,
    /// The DRA driver that has them.
    pub driver: String,
    /// Node labels that name domains. For each layer, the first that a node has counts.
    pub topology_labels: Vec<(Layer, String)>,
    /// Labels or annotations that name a pod's queue if it has no `berth/queue`.
    pub queue_labels: Vec<String>,
    /// A gang is evicted if a bound pod has run no container for so long. 0 for never.
    pub start_timeout_ms: u64,
    /// Whether MIG instances and time-sliced replicas count as GPUs. By default, only on clusters that began with 0.5.0 or later.
    pub charge_gpu_slices: Option<bool>,
    /// Whether a PodGroup waits for its `minResources`, with the same default.
    pub reserve_min_resources: Option<bool>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            cluster: "kubernetes".into(),
            scheduler_names: vec!["berth".into()],
            gpu_resources: vec!["nvidia.com/gpu".into()],
            device_class: "gpu.nvidia.com".into(),
            driver: "gpu.nvidia.com".into(),
            topology_labels: TOPOLOGY_LABELS
                .map(|(layer, label)| (layer, label.into()))
                .into(),
            queue_labels: Vec::new(),
            start_timeout_ms: 1_800_000,
            charge_gpu_slices: None,
            reserve_min_resources: None,
        }
    }
}

impl Settings {
    pub(crate) fn schedules(&self, spec: &Value) -> bool {
        self.scheduler_names
            .iter()
            .any(|name| spec["schedulerName"] == *name)
    }
}

/// What is to be done, in this order. Reports and submissions are over before the leader is asked again; writes take any time.
#[derive(Debug, Default)]
pub struct Decision {
    /// If one fails, the rest is dropped, and the bridge [looks again](Bridge::look_again).
    pub reports: Vec<PodReport>,
    /// Each is answered by [`Bridge::on_outcome`].
    pub writes: Vec<Write>,
    /// The oldest first.
    pub submissions: Vec<JobSpec>,
}

/// What a bridge has in view, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Berth's pods that wait for a node.
    pub pending_pods: usize,
    /// Unfinished jobs of pods.
    pub jobs: usize,
    /// Placements that wait for a pod to be created.
    pub kept_placements: usize,
    /// Nodes that get no pods, since their kubelets have rejected one.
    pub rejecting_nodes: usize,
}

/// A write that is not made again while its object looks the same.
pub(crate) struct Sent {
    version: String,
    verb: Verb,
    until_ms: u64,
}

/// What went wrong for a pod.
#[derive(Default)]
pub(crate) struct Trouble {
    failures: u32,
    refusals: u32,
    /// Its whole gang is more than the cluster or a limit allows.
    pub(crate) is_too_large: bool,
    /// The API server refuses every patch of a claim whose parameters were sent with unsorted keys.
    pub(crate) lacks_finalizer: bool,
    /// It gets no place until then.
    pub(crate) pause: Option<(u64, Why)>,
}

/// All of a bridge that decides. What it remembers only saves work, or measures a deadline.
#[derive(Default)]
pub struct Bridge {
    pub(crate) settings: Settings,
    pub(crate) now_ms: u64,
    pub(crate) mirror: Mirror,
    query: PodQuery,
    pub(crate) jobs: BTreeMap<JobId, Arc<PodJob>>,
    /// See [`PodWork::knows_workloads`].
    pub(crate) knows_workloads: bool,
    cluster_version: u32,
    initial_version: u32,
    /// For jobs that wait for their owner's result: since when no pod of their workload has run.
    pub(crate) silent_ms: BTreeMap<JobId, u64>,
    /// Jobs by namespace and workload.
    pub(crate) workloads: Index<Name, JobId>,
    /// By the UID that a task has: since when its placement is kept for another pod. `None` once it is given up.
    pub(crate) kept_ms: BTreeMap<String, Option<u64>>,
    pub(crate) kubelets: Kubelets,
    /// Job and rank by UID.
    ranks: BTreeMap<String, (JobId, usize)>,
    pub(crate) agents: BTreeMap<String, PodNode>,
    /// With the time of their last use.
    pub(crate) selectors: BTreeMap<u64, (Selector, u64)>,
    /// By selector, for those that depend on other pods.
    pub(crate) views: BTreeMap<u64, View>,
    /// By selector, for those of steered jobs.
    pub(crate) routes: BTreeMap<u64, Route>,
    /// Jobs that were once placed against their ties.
    pub(crate) strayed: BTreeSet<JobId>,
    /// The selectors by rank as the masters know them, for jobs with [subgroups](crate::subgroups).
    pub(crate) subgroups: BTreeMap<JobId, Vec<u64>>,
    /// The UIDs of tasks that have not ended, by node.
    pub(crate) placed: Index<String>,
    /// Nodes that offer [replicas](crate::replicas) under the name of whole GPUs.
    pub(crate) replicated: BTreeSet<String>,
    /// Nodes that offer [slices](crate::slices) of GPUs.
    pub(crate) sliced: BTreeSet<String>,
    pub(crate) chosen: Chosen,
    pub(crate) footprints: Footprints,
    /// Pods that were found to fit, by node. They count there before a watch shows them bound.
    pub(crate) seated: Index<String>,
    /// By node: selectors that found no room beside Berth's other pods, and until when they keep off it at least.
    pub(crate) crowded: BTreeMap<String, BTreeMap<u64, u64>>,
    /// Pods whose binding has passed as a dry run.
    pub(crate) tried: BTreeSet<String>,
    /// Since when jobs were seen to wait while the rest of their gangs ran.
    pub(crate) missed_ms: BTreeMap<JobId, u64>,
    /// By gang and `workload`: its size when it last lacked no pod.
    pub(crate) whole_sizes: BTreeMap<(GangId, String), u64>,
    /// By selector: the last of the pods that go one by one to be submitted, and until when the next waits for it.
    pub(crate) ahead: BTreeMap<u64, (String, u64)>,
    /// Placed jobs that wait for volumes.
    pub(crate) lack_volumes: BTreeSet<JobId>,
    sent: BTreeMap<(Kind, Name, bool), Sent>,
    pub(crate) troubles: BTreeMap<String, Trouble>,
    pub(crate) explanations: Explanations,
    sweep_ms: u64,
    pub(crate) report: PodReport,
    writes: Vec<Write>,
    /// With the time of their newest pods.
    pub(crate) submissions: Vec<(u64, JobSpec)>,
}

impl Bridge {
    /// One that knows nothing yet. It may decide once every kind was listed.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    /// An object as it is, or as it was when it was deleted.
    pub fn on_object(&mut self, kind: Kind, object: &Value, exists: bool) {
        self.mirror.take(kind, object, exists, &self.settings);
    }

    /// All objects of a kind follow.
    pub fn begin_list(&mut self, kind: Kind) {
        self.mirror.begin_list(kind);
    }

    /// Those that did not are gone.
    pub fn end_list(&mut self, kind: Kind) {
        self.mirror.end_list(kind, &self.settings);
    }

    /// What to ask the leader. No object may be taken from then until [`decide`](Self::decide).
    pub fn query(&self) -> PodQuery {
        self.query
    }

    /// As of the last decision.
    pub fn counts(&self) -> Counts {
        Counts {
            pending_pods: self.mirror.waiting.len(),
            jobs: self.jobs.len(),
            kept_placements: self.kept_ms.values().flatten().count(),
            rejecting_nodes: self
                .agents
                .keys()
                .filter_map(|node| self.rejection(node))
                .count(),
        }
    }

    /// The last decision was not carried out.
    pub fn look_again(&mut self) {
        self.query = PodQuery::default();
    }

    /// Takes the leader's answer. The time is the date, and never goes back.
    pub fn decide(&mut self, now_ms: u64, work: PodWork) -> Decision {
        self.now_ms = now_ms;
        self.take_work(work);
        self.explanations.are_due = now_ms >= self.sweep_ms;
        if self.explanations.are_due {
            self.sweep();
        }
        let mirror = &mut self.mirror;
        for uid in take(&mut mirror.due.pods) {
            let member = mirror.pods.get(&uid).and_then(|pod| pod.member.as_ref());
            mirror.due.gangs.extend(member.map(|own| own.gang.clone()));
            mirror
                .due
                .jobs
                .extend(self.ranks.get(&uid).map(|own| own.0));
            mirror.due.claims.extend(mirror.held.of(&uid).cloned());
        }
        if take(&mut mirror.due.all_jobs) {
            mirror.due.jobs.extend(self.jobs.keys());
        }
        if take(&mut mirror.due.volumes) {
            mirror.due.jobs.append(&mut self.lack_volumes);
        }
        self.review_replicas();
        self.review_slices();
        self.review_views();
        self.review_footprints();
        for id in take(&mut self.mirror.due.jobs) {
            self.review_lenders(id);
            self.review_job(id);
            self.review_steering(id);
        }
        take(&mut self.mirror.due.gangs)
            .iter()
            .for_each(|id| self.review_gang(id));
        take(&mut self.mirror.due.claims)
            .iter()
            .for_each(|name| self.review_claim(name));
        if take(&mut self.mirror.due.all_nodes) {
            self.mirror.due.nodes.extend(self.agents.keys().cloned());
        }
        take(&mut self.mirror.due.nodes)
            .iter()
            .for_each(|name| self.review_node(name));
        self.write_explanations();
        self.submissions.sort_by_key(|(created_ms, _)| *created_ms);
        Decision {
            reports: in_parts(take(&mut self.report)),
            writes: take(&mut self.writes),
            submissions: self.submissions.drain(..).map(|(_, spec)| spec).collect(),
        }
    }

    /// The masters will not have this job.
    pub fn on_refused(&mut self, spec: &JobSpec, error: &ApiError) {
        let why = Why::of_refusal(spec, error);
        for pod in spec.pods.iter().flat_map(|pods| &pods.members) {
            let trouble = self.troubles.entry(pod.uid.clone()).or_default();
            trouble.is_too_large |= ["JOB_NEVER_FITS", "QUEUE_REFUSES"].contains(&&*error.reason);
            trouble.pause = Some((self.sweep_ms + PAUSE_MS, why.clone()));
        }
    }

    /// How a write has ended.
    pub fn on_outcome(&mut self, write: Write, outcome: Outcome) {
        let key = (write.kind, write.name, write.can_wait);
        if let Some(sent) = self
            .sent
            .get_mut(&key)
            .filter(|own| own.version == write.version)
        {
            let has_echo = write.kind != Kind::Spark
                && matches!(
                    outcome,
                    Outcome::Done | Outcome::Conflict | Outcome::Missing
                );
            sent.until_ms = if has_echo {
                self.now_ms + ECHO_MS
            } else {
                self.sweep_ms
            };
        }
        let why = match outcome {
            _ if write.can_wait => return,
            _ if write.kind == Kind::Spark => return self.on_spark_config(write.pod, outcome),
            Outcome::Missing if write.verb == Verb::Get => return self.mirror.bury(write.pod),
            Outcome::Done if write.verb == Verb::TryBind => {
                if self
                    .sent
                    .get(&key)
                    .is_some_and(|own| own.verb == Verb::TryBind)
                {
                    self.sent.remove(&key);
                }
                self.mirror.due.pods.insert(write.pod.clone());
                self.tried.insert(write.pod);
                return;
            }
            Outcome::Refused(_) if (write.verb, write.kind) == (Verb::Patch, Kind::Claim) => {
                self.troubles.entry(write.pod).or_default().lacks_finalizer = true;
                return;
            }
            Outcome::Refused(why) => why,
            Outcome::Failed(why) => {
                let trouble = self.troubles.entry(write.pod.clone()).or_default();
                trouble.failures += 1;
                if trouble.failures < MAX_FAILURES {
                    return;
                }
                why
            }
            _ => return,
        };
        self.pause(
            &write.pod,
            Why::waiting(format!("the API server refuses: {why}")),
        );
    }

    /// A driver whose ConfigMap cannot be read starts by itself.
    fn on_spark_config(&mut self, uid: String, outcome: Outcome) {
        let Some(driver) = self.mirror.pods.get(&uid).filter(|pod| pod.is_alive()) else {
            return;
        };
        let failures = &mut self.troubles.entry(uid).or_default().failures;
        let config_map = match outcome {
            Outcome::Found(config_map) => config_map,
            Outcome::Failed(_) if *failures < 2 => return *failures += 1,
            Outcome::Failed(_) | Outcome::Refused(_) => Value::Null,
            _ => return,
        };
        let key = (Kind::Spark, (driver.namespace.clone(), driver.name.clone()));
        self.mirror.set_workload(
            key,
            Some(Workload::read(Kind::Spark, &config_map, &self.settings)),
        );
    }

    /// Twice as long each time, up to five minutes.
    pub(crate) fn pause(&mut self, uid: &str, why: Why) {
        let trouble = self.troubles.entry(uid.into()).or_default();
        trouble.refusals += 1;
        trouble.pause = Some((self.now_ms + (PAUSE_MS << trouble.refusals.min(6)), why));
    }

    fn take_work(&mut self, mut work: PodWork) {
        self.query = PodQuery {
            changed_after: work.version,
            reasons_from: work.more_reasons,
        };
        self.mirror.due.all_nodes |= self.knows_workloads != work.knows_workloads;
        self.knows_workloads = work.knows_workloads;
        self.mirror.due.all_nodes |= self.cluster_version != work.cluster_version;
        self.cluster_version = work.cluster_version;
        self.initial_version = work.initial_version;
        work.jobs.retain(|job| job.cluster == self.settings.cluster);
        let mut jobs = BTreeMap::from_iter(work.jobs.into_iter().map(|job| (job.id, job)));
        if work.is_whole {
            work.ended
                .extend(self.jobs.keys().filter(|id| !jobs.contains_key(id)));
            self.agents.clear();
        }
        work.ended.into_iter().for_each(|id| self.set_job(id, None));
        while let Some((id, job)) = jobs.pop_first() {
            self.set_job(id, Some(job));
        }
        for node in work.nodes {
            self.mirror.due.nodes.insert(node.name.clone());
            self.agents.insert(node.name.clone(), node);
        }
        let reasons = work
            .reasons
            .into_iter()
            .filter(|own| self.jobs.contains_key(&own.0));
        (self.explanations.reasons).extend(reasons.map(|(job, code, text)| (job, (code, text))));
    }

    fn set_job(&mut self, id: JobId, mut job: Option<PodJob>) {
        put(
            &mut self.subgroups,
            id,
            job.as_mut().and_then(crate::subgroups::merge),
        );
        self.explanations.reasons.remove(&id);
        self.missed_ms.remove(&id);
        self.lack_volumes.remove(&id);
        let before = self.jobs.remove(&id).unwrap_or_default();
        for (rank, task) in before.tasks.iter().enumerate() {
            let (uid, now) = (
                &task.pod.uid,
                job.as_ref().and_then(|job| job.tasks.get(rank)),
            );
            if now.is_none_or(|now| now.node != task.node || now.pod.uid != *uid || now.has_ended) {
                self.seated.set(&task.node, uid, false);
                self.placed.set(&task.node, uid, false);
                self.tried.remove(uid);
                self.chosen
                    .get_mut(&task.node)
                    .and_then(|pods| pods.remove(uid));
                self.kept_ms.remove(uid);
                self.mirror.due.nodes.insert(task.node.clone());
            }
            if self.ranks.get(uid) == Some(&(id, rank)) {
                self.ranks.remove(uid);
            }
            self.mirror.due.pods.insert(uid.clone());
        }
        self.workloads.set(
            &(before.namespace.clone(), gang_in(&before.workload).into()),
            &id,
            false,
        );
        let waits = |job: &PodJob| job.tasks.iter().all(|task| task.node.is_empty());
        if waits(&before) && !job.as_ref().is_some_and(waits) {
            self.end_steering(job.as_ref().unwrap_or(&before));
        }
        let Some(job) = job else { return };
        self.workloads.set(
            &(job.namespace.clone(), gang_in(&job.workload).into()),
            &id,
            !job.workload.is_empty(),
        );
        for (rank, task) in job.tasks.iter().enumerate() {
            self.ranks.insert(task.pod.uid.clone(), (id, rank));
            if !task.node.is_empty() && !task.has_ended {
                self.placed.set(&task.node, &task.pod.uid, true);
            }
            self.mirror.due.pods.insert(task.pod.uid.clone());
        }
        self.jobs.insert(id, Arc::new(job));
    }

    fn sweep(&mut self) {
        self.sweep_kubelets();
        let (now_ms, mirror) = (self.now_ms, &mut self.mirror);
        self.sweep_ms = now_ms + SWEEP_MS + self.jobs.len() as u64 / 10;
        self.query.reasons_from = (self.query.reasons_from).or(self.jobs.keys().next().copied());
        let done_with = mirror
            .gone
            .iter()
            .filter(|uid| !self.ranks.contains_key(*uid));
        for uid in Vec::from_iter(done_with.cloned()) {
            mirror.forget_pod(&uid);
        }
        mirror.due.pods.extend(mirror.waiting.iter().cloned());
        mirror.due.jobs.extend(self.jobs.keys());
        let lost = self
            .agents
            .values()
            .filter(|own| own.is_lost)
            .map(|own| &own.name);
        mirror
            .due
            .nodes
            .extend(self.crowded.keys().chain(lost).cloned());
        let over = self.sent.extract_if(.., |_, sent| sent.until_ms <= now_ms);
        mirror.due.claims.extend(
            over.filter(|(key, _)| key.0 == Kind::Claim)
                .map(|(key, _)| key.1),
        );
        mirror.volumes.sweep(now_ms, &mut mirror.due);
        let owners = self
            .workloads
            .keys()
            .filter_map(|(_, workload)| GangKey::parse(workload));
        let identities = BTreeSet::from_iter(owners.map(|key| key.identity));
        mirror
            .results
            .sweep(now_ms, |identity| identities.contains(identity));
        self.troubles.retain(|uid, _| mirror.pods.contains_key(uid));
        self.whole_sizes
            .retain(|(id, _), _| mirror.gangs.of(id).next().is_some());
        self.ahead.retain(|_, own| mirror.waiting.contains(&own.0));
        self.tried.retain(|uid| mirror.waiting.contains(uid));
        let unused = self
            .selectors
            .extract_if(.., |_, own| own.1 + SELECTOR_MS <= now_ms);
        mirror.due.all_nodes |= unused.count() > 0;
        let used = BTreeSet::from_iter(
            self.selectors
                .values()
                .flat_map(|(selector, _)| &selector.ties.repelled_by),
        );
        mirror
            .repelling_forms
            .retain(|form, terms| !terms.is_empty() || used.contains(form));
        self.routes.retain(|id, _| self.selectors.contains_key(id));
        self.footprints
            .retain(|(id, _), _| self.jobs.contains_key(id));
        self.silent_ms.retain(|id, _| self.jobs.contains_key(id));
        self.strayed.retain(|id| self.jobs.contains_key(id));
    }

    /// True if the masters know owners' results, GPU slices, and what other schedulers use.
    pub(crate) fn has_release_0_5(&self) -> bool {
        self.cluster_version >= RELEASE_0_5
    }

    /// The value of a setting that is on by default only for clusters that began with 0.5.0 or later.
    pub(crate) fn is_enabled(&self, setting: Option<bool>) -> bool {
        setting.unwrap_or(self.initial_version >= RELEASE_0_5)
    }

    /// The unfinished job of a pod, and its task there.
    pub(crate) fn task_of(&self, uid: &str) -> Option<(&Arc<PodJob>, &PodTask)> {
        let (id, rank) = self.ranks.get(uid)?;
        let job = self.jobs.get(id)?;
        Some((job, job.tasks.get(*rank)?))
    }

    /// The same while it holds a place.
    pub(crate) fn place_of(&self, uid: &str) -> Option<(&Arc<PodJob>, &PodTask)> {
        self.task_of(uid)
            .filter(|(_, task)| !task.node.is_empty() && !task.has_ended)
            .filter(|_| {
                self.mirror
                    .pods
                    .get(uid)
                    .is_none_or(|pod| !self.is_stuck(pod))
            })
    }

    /// What was last done with this version of an object, if no watch has shown it yet.
    pub(crate) fn under_way(&self, kind: Kind, name: Name, version: &str) -> Option<Verb> {
        let sent = self.sent.get(&(kind, name, false))?;
        (sent.version == version).then_some(sent.verb)
    }

    pub(crate) fn send(&mut self, mut write: Write) {
        let key = (write.kind, write.name.clone(), write.can_wait);
        if self
            .sent
            .get(&key)
            .is_none_or(|sent| sent.version != write.version)
        {
            self.sent.insert(
                key,
                Sent {
                    version: write.version.clone(),
                    verb: write.verb,
                    until_ms: u64::MAX,
                },
            );
            self.warn_of_ignored(&mut write);
            self.writes.push(write);
        }
    }

    pub(crate) fn stop(&mut self, job: &PodJob, kind: StopKind, mut reason: String) {
        berth_types::host::shorten(&mut reason, 400);
        self.report.stops.push(PodStop {
            job: job.id,
            epoch: job.epoch,
            kind,
            reason,
        });
    }
}

/// What makes masters forget all pods and kubelets. Pods that run go on, without their places.
pub fn forget(work: &PodWork) -> Vec<PodReport> {
    let nodes = work.nodes.iter().filter(|node| node.kubelet.is_some());
    let mut report = PodReport {
        kubelets: nodes.map(|node| (node.name.clone(), None)).collect(),
        ..PodReport::default()
    };
    for own in &work.jobs {
        let (job, epoch) = (own.id, own.epoch);
        if own.owner_result == Some(OwnerResult::Pending) {
            report.owner_results.insert(job, OwnerResult::Unknown);
        }
        report.stops.push(PodStop {
            job,
            epoch,
            kind: StopKind::Withdraw,
            reason: "the bridge was removed".into(),
        });
        report
            .tasks
            .extend((0..own.tasks.len() as u32).map(Rank).map(|rank| PodNews {
                uid: String::new(),
                key: TaskKey { job, epoch, rank },
                step: PodStep::Left,
                at_ms: None,
                reason: String::new(),
            }));
    }
    in_parts(report)
}

fn in_parts(whole: PodReport) -> Vec<PodReport> {
    fn room<'p>(
        parts: &'p mut Vec<PodReport>,
        left: &mut usize,
        bytes: usize,
    ) -> &'p mut PodReport {
        if bytes > *left {
            parts.push(PodReport::default());
            *left = REPORT_BYTES;
        }
        *left = left.saturating_sub(bytes);
        parts.last_mut().expect("nothing is left before the first")
    }
    let (mut parts, mut left) = (Vec::new(), 0);
    for node in whole.kubelets {
        let selectors = node.1.as_ref().map_or(0, |own| own.selectors.len());
        room(&mut parts, &mut left, 1_200 + 10 * selectors)
            .kubelets
            .push(node);
    }
    for stop in whole.stops {
        room(&mut parts, &mut left, 500).stops.push(stop);
    }
    for takeover in whole.takeovers {
        room(&mut parts, &mut left, 600).takeovers.push(takeover);
    }
    for (job, is_protected) in whole.protected {
        room(&mut parts, &mut left, 20)
            .protected
            .insert(job, is_protected);
    }
    for (job, result) in whole.owner_results {
        room(&mut parts, &mut left, 20)
            .owner_results
            .insert(job, result);
    }
    for news in whole.tasks {
        room(&mut parts, &mut left, 500).tasks.push(news);
    }
    parts
}
