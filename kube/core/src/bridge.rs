//! The bridge's state, inputs and reconciliation loop. Each decision handles what has changed, and a periodic sweep
//! revisits everything unsettled.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use berth_types::cluster_version::RELEASE_0_5;
use berth_types::pods::{
    OwnerResult, PodJob, PodNode, PodQuery, PodReport, PodStop, PodStopKind, PodSync, PodTask,
    PodTransition, PodUpdate,
};
use berth_types::{ApiError, JobId, JobSpec, Rank, TaskKey, TopologyLayer};
use serde_json::Value;

use crate::cache::{MultiIndex, ObjectCache, insert_or_remove};
use crate::devices::ChosenDevices;
use crate::explain::{PendingReason, PodExplanations};
use crate::inter_pod::TopologyView;
use crate::kubelets::KubeletTracker;
use crate::pod_request::PodSelector;
use crate::read::node::TOPOLOGY_LABELS;
use crate::read::owner::{UNREADABLE, WorkloadOwner};
use crate::read::pod::{MAX_REASON_BYTES, Pod};
use crate::read::workload::{GangId, GangKey};
use crate::read::{NamespacedName, ObjectKind};
use crate::reserved::PodFootprints;
use crate::steer::SteeredNodes;
use crate::write::{ApiCall, ApiVerb, CallOutcome};

/// The base interval. Every ten jobs add a millisecond.
const SWEEP_INTERVAL_MS: u64 = 2_000;
/// Selectors outlive their pods. Otherwise each pod in a series would update every node twice.
const SELECTOR_TTL_MS: u64 = 600_000;
/// A write is repeated if no watch has shown its effect within this time.
const WATCH_TIMEOUT_MS: u64 = 10_000;
/// The base delay before retrying after a refusal.
const BACKOFF_MS: u64 = 5_000;
const MAX_BACKOFF_DOUBLINGS: u32 = 6;
/// How often a failed fetch of an owner is repeated.
const MAX_FETCH_RETRIES: u32 = 2;
/// This many consecutive API server errors count as a refusal, since a webhook may be down permanently.
const MAX_FAILURES: u32 = 15;
/// Keeps a report well below the size of a log entry.
const MAX_REPORT_BYTES: usize = 256 << 10;

/// Configures which pods and GPUs Berth schedules.
#[derive(Clone, Debug)]
pub struct BridgeSettings {
    /// Distinguishes this Kubernetes cluster from others.
    pub cluster: String,
    /// Values of `schedulerName`.
    pub scheduler_names: Vec<String>,
    /// Extended resources that count whole GPUs.
    pub gpu_resources: Vec<String>,
    /// The DeviceClass through which claims request whole GPUs.
    pub device_class: String,
    /// The DRA driver that publishes the GPUs.
    pub driver: String,
    /// Node labels that name domains. For each layer, the first that a node has counts.
    pub topology_labels: Vec<(TopologyLayer, String)>,
    /// Labels or annotations that name a pod's queue if it has no `berth/queue`.
    pub queue_labels: Vec<String>,
    /// A gang is evicted if a bound pod runs no container for this long. 0 disables the timeout.
    pub start_timeout_ms: u64,
    /// Whether MIG instances and time-sliced replicas count as GPUs. By default, only on clusters that began with
    /// 0.5.0 or later.
    pub charge_gpu_slices: Option<bool>,
    /// Whether a PodGroup waits for its `minResources`. Defaults like `charge_gpu_slices`.
    pub reserve_min_resources: Option<bool>,
}

impl Default for BridgeSettings {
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

impl BridgeSettings {
    pub(crate) fn schedules(&self, spec: &Value) -> bool {
        self.scheduler_names
            .iter()
            .any(|name| spec["schedulerName"] == *name)
    }
}

/// The output of one decision, to be executed in field order. Reports and submissions must finish before the next
/// leader query; writes may take longer.
#[derive(Debug, Default)]
pub struct BridgeActions {
    /// If a report fails, the caller drops all remaining actions and calls [`resync`](Bridge::resync).
    pub reports: Vec<PodReport>,
    /// The caller passes each write's result to [`Bridge::on_outcome`].
    pub writes: Vec<ApiCall>,
    /// New jobs, oldest first.
    pub submissions: Vec<JobSpec>,
}

/// Gauges for the bridge's metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct BridgeStats {
    /// Berth's pods that wait for a node.
    pub pending_pods: usize,
    /// Unfinished jobs of pods.
    pub jobs: usize,
    /// Placements that wait for a pod to be created.
    pub kept_placements: usize,
    /// Nodes that get no pods, since their kubelets have rejected one.
    pub rejecting_nodes: usize,
}

/// Suppresses repeats of a write while the object's resource version is unchanged.
pub(crate) struct InFlightWrite {
    version: String,
    verb: ApiVerb,
    until_ms: u64,
}

/// A pod's error counts and retry state.
#[derive(Default)]
pub(crate) struct PodErrors {
    failures: u32,
    refusals: u32,
    /// The pod's gang exceeds the cluster or a limit.
    pub(crate) is_too_large: bool,
    /// Set once adding the finalizer was refused. The API server refuses every patch of a claim whose parameters were
    /// sent with unsorted keys.
    pub(crate) lacks_finalizer: bool,
    /// The time until which the pod is not placed, and why.
    backoff: Option<(u64, PendingReason)>,
}

/// The bridge's decision logic. Its state only saves work or tracks deadlines.
#[derive(Default)]
pub struct Bridge {
    pub(crate) settings: BridgeSettings,
    pub(crate) now_ms: u64,
    pub(crate) cache: ObjectCache,
    query: PodQuery,
    pub(crate) jobs: BTreeMap<JobId, Arc<PodJob>>,
    /// See [`PodSync::knows_workloads`].
    pub(crate) supports_workloads: bool,
    cluster_version: u32,
    initial_version: u32,
    /// For jobs awaiting their owner's result, the time since which no pod of the workload has run.
    pub(crate) idle_since_ms: BTreeMap<JobId, u64>,
    /// Jobs by namespace and workload.
    pub(crate) workloads: MultiIndex<NamespacedName, JobId>,
    /// By a task's pod UID, the time since which its placement has been kept for another pod. `None` once it is
    /// released.
    pub(crate) kept_since_ms: BTreeMap<String, Option<u64>>,
    pub(crate) kubelets: KubeletTracker,
    /// Job and rank by pod UID.
    ranks: BTreeMap<String, (JobId, usize)>,
    pub(crate) agents: BTreeMap<String, PodNode>,
    /// Selectors by hash, with the time of their last use.
    pub(crate) selectors: BTreeMap<u64, (PodSelector, u64)>,
    /// By selector hash, for selectors with inter-pod constraints.
    pub(crate) topologies: BTreeMap<u64, TopologyView>,
    /// By selector hash, for the selectors of steered jobs.
    pub(crate) steered_nodes: BTreeMap<u64, SteeredNodes>,
    /// Jobs that once got a placement violating their inter-pod constraints.
    pub(crate) misplaced: BTreeSet<JobId>,
    /// The selectors by rank as the masters know them, for jobs with [subgroups](crate::subgroups).
    pub(crate) subgroups: BTreeMap<JobId, Vec<u64>>,
    /// The UIDs of tasks that have not ended, by node.
    pub(crate) placed: MultiIndex<String>,
    /// Nodes that offer [replicas](crate::replicas) under the name of whole GPUs.
    pub(crate) replicated: BTreeSet<String>,
    /// Nodes that offer [slices](crate::slices) of GPUs.
    pub(crate) sliced: BTreeSet<String>,
    pub(crate) chosen_devices: ChosenDevices,
    pub(crate) footprints: PodFootprints,
    /// Pods that were found to fit, by node. They count there before a watch shows them bound.
    pub(crate) assumed: MultiIndex<String>,
    /// By node, the selectors that did not fit next to Berth's other pods, and the earliest time that each may match
    /// again.
    pub(crate) avoided: BTreeMap<String, BTreeMap<u64, u64>>,
    pub(crate) dry_run_passed: BTreeSet<String>,
    /// When each pending job was first seen waiting while the rest of its gang ran.
    pub(crate) incomplete_since_ms: BTreeMap<JobId, u64>,
    /// Each gang's size when it was last complete, by gang and workload key.
    pub(crate) complete_sizes: BTreeMap<(GangId, String), u64>,
    /// For pods submitted one at a time, by selector: the latest pod, and until when the next one waits for it.
    pub(crate) last_serial: BTreeMap<u64, (String, u64)>,
    /// Placed jobs that wait for volumes.
    pub(crate) awaiting_volumes: BTreeSet<JobId>,
    /// Keyed by the object, and by whether the write is informational.
    in_flight: BTreeMap<(ObjectKind, NamespacedName, bool), InFlightWrite>,
    pub(crate) pod_errors: BTreeMap<String, PodErrors>,
    pub(crate) explanations: PodExplanations,
    next_sweep_ms: u64,
    pub(crate) report: PodReport,
    writes: Vec<ApiCall>,
    /// New jobs, each with the creation time of its newest pod.
    pub(crate) submissions: Vec<(u64, JobSpec)>,
}

impl Bridge {
    /// Creates an empty bridge. Every object kind must be listed before the first decision.
    pub fn new(settings: BridgeSettings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    /// Applies a watch event. If `exists` is false, `object` is the last state of a deleted object.
    pub fn on_object(&mut self, kind: ObjectKind, object: &Value, exists: bool) {
        self.cache.apply_event(kind, object, exists, &self.settings);
    }

    /// Returns a message for each object that has become unreadable since the last call. The bridge goes on with the
    /// last readable version of such an object, if it has one.
    pub fn take_read_errors(&mut self) -> Vec<String> {
        self.cache.take_read_errors()
    }

    /// Starts a full list of `kind`, whose objects are then passed to `on_object`.
    pub fn begin_list(&mut self, kind: ObjectKind) {
        self.cache.begin_list(kind);
    }

    /// Ends a full list, and removes the objects that it did not include.
    pub fn end_list(&mut self, kind: ObjectKind) {
        self.cache.end_list(kind, &self.settings);
    }

    /// Returns the next query for the leader. No object may be applied between this call and [`decide`](Self::decide).
    pub fn query(&self) -> PodQuery {
        self.query
    }

    /// Returns the gauges as of the last decision.
    pub fn stats(&self) -> BridgeStats {
        BridgeStats {
            pending_pods: self.cache.pending.len(),
            jobs: self.jobs.len(),
            kept_placements: self.kept_since_ms.values().flatten().count(),
            rejecting_nodes: self
                .agents
                .keys()
                .filter_map(|node| self.active_rejection(node))
                .count(),
        }
    }

    /// Makes the next query fetch everything. Call this if the last decision was not carried out.
    pub fn resync(&mut self) {
        self.query = PodQuery::default();
    }

    /// Applies the leader's response and reconciles. `now_ms` is Unix time, and must never decrease.
    pub fn decide(&mut self, now_ms: u64, work: PodSync) -> BridgeActions {
        self.now_ms = now_ms;
        self.apply_work(work);
        self.explanations.are_due = now_ms >= self.next_sweep_ms;
        if self.explanations.are_due {
            self.sweep();
        }
        self.propagate_changes();
        self.update_replicated_nodes();
        self.update_sliced_nodes();
        self.update_topologies();
        self.record_footprints();

        for id in take(&mut self.cache.dirty.jobs) {
            self.evict_borrowers(id);
            self.reconcile_job(id);
            self.refresh_steering(id);
        }
        for id in take(&mut self.cache.dirty.gangs) {
            self.reconcile_gang(&id);
        }
        for name in take(&mut self.cache.dirty.claims) {
            self.reconcile_claim(&name);
        }
        if take(&mut self.cache.dirty.all_nodes) {
            self.cache.dirty.nodes.extend(self.agents.keys().cloned());
        }
        for name in take(&mut self.cache.dirty.nodes) {
            self.reconcile_node(&name);
        }
        self.write_explanations();

        self.submissions.sort_by_key(|(created_ms, _)| *created_ms);
        BridgeActions {
            reports: split_report(take(&mut self.report)),
            writes: take(&mut self.writes),
            submissions: self.submissions.drain(..).map(|(_, spec)| spec).collect(),
        }
    }

    /// Marks the gangs, jobs and claims that the changed objects affect.
    fn propagate_changes(&mut self) {
        let dirty = &mut self.cache.dirty;
        for uid in take(&mut dirty.pods) {
            if let Some(pod) = self.cache.pods.get(&uid)
                && let Some(member) = &pod.member
            {
                dirty.gangs.insert(member.gang.clone());
            }
            if let Some((job, _)) = self.ranks.get(&uid) {
                dirty.jobs.insert(*job);
            }
            let held = self.cache.claims_by_holder.lookup(&uid);
            dirty.claims.extend(held.cloned());
        }
        if take(&mut dirty.all_jobs) {
            dirty.jobs.extend(self.jobs.keys());
        }
        if take(&mut dirty.volumes) {
            dirty.jobs.append(&mut self.awaiting_volumes);
        }
    }

    /// Records that the masters rejected a submitted job.
    pub fn on_rejected(&mut self, spec: &JobSpec, error: &ApiError) {
        let reason = PendingReason::from_rejection(spec, error);
        for pod in spec.pods.iter().flat_map(|pods| &pods.members) {
            let errors = self.pod_errors.entry(pod.uid.clone()).or_default();
            errors.is_too_large |= ["JOB_NEVER_FITS", "QUEUE_REFUSES"].contains(&&*error.reason);
            errors.backoff = Some((self.next_sweep_ms + BACKOFF_MS, reason.clone()));
        }
    }

    /// Records the result of a write.
    pub fn on_outcome(&mut self, write: ApiCall, outcome: CallOutcome) {
        let key = (write.kind, write.name, write.is_informational);
        if let Some(sent) = self.in_flight.get_mut(&key)
            && sent.version == write.resource_version
        {
            let awaits_watch = !write.kind.is_fetched()
                && matches!(
                    outcome,
                    CallOutcome::Done | CallOutcome::Conflict | CallOutcome::Missing
                );
            sent.until_ms = if awaits_watch {
                self.now_ms + WATCH_TIMEOUT_MS
            } else {
                self.next_sweep_ms
            };
        }
        if write.is_informational {
            return;
        }
        if write.kind.is_fetched() {
            return self.on_owner_fetched(write.kind, write.pod_uid, outcome);
        }

        let reason = match outcome {
            CallOutcome::Missing if write.verb == ApiVerb::Get => {
                return self.cache.mark_deleted(write.pod_uid);
            }
            CallOutcome::Done if write.verb == ApiVerb::TryBind => {
                if let Some(sent) = self.in_flight.get(&key)
                    && sent.verb == ApiVerb::TryBind
                {
                    self.in_flight.remove(&key);
                }
                self.cache.dirty.pods.insert(write.pod_uid.clone());
                self.dry_run_passed.insert(write.pod_uid);
                return;
            }
            CallOutcome::Refused(_)
                if write.verb == ApiVerb::Patch && write.kind == ObjectKind::Claim =>
            {
                let errors = self.pod_errors.entry(write.pod_uid).or_default();
                errors.lacks_finalizer = true;
                return;
            }
            CallOutcome::Refused(reason) => reason,
            CallOutcome::Failed(reason) => {
                let errors = self.pod_errors.entry(write.pod_uid.clone()).or_default();
                errors.failures += 1;
                if errors.failures < MAX_FAILURES {
                    return;
                }
                reason
            }
            _ => return,
        };
        let reason = PendingReason::waiting(format!("the API server refuses: {reason}"));
        self.back_off(&write.pod_uid, reason);
    }

    /// Records the ConfigMap that declares a gang. If it cannot be fetched, the driver starts alone.
    fn on_owner_fetched(&mut self, kind: ObjectKind, uid: String, outcome: CallOutcome) {
        let Some(driver) = self.cache.pods.get(&uid).filter(|pod| pod.is_alive()) else {
            return;
        };
        let failures = &mut self.pod_errors.entry(uid).or_default().failures;
        let config_map = match outcome {
            CallOutcome::Found(config_map) => config_map,
            CallOutcome::Failed(_) if *failures < MAX_FETCH_RETRIES => {
                *failures += 1;
                return;
            }
            CallOutcome::Failed(_) | CallOutcome::Refused(_) => Value::Null,
            _ => return,
        };
        let owner = match kind.adapter().read(&config_map, &self.settings) {
            Ok(owner) => owner,
            Err(_) => Some(WorkloadOwner {
                unsupported: Some(UNREADABLE),
                ..WorkloadOwner::default()
            }),
        };
        let key = (kind, (driver.namespace.clone(), driver.name.clone()));
        self.cache.set_workload(key, owner);
    }

    /// Delays the pod's next placement, twice as long each time, up to five minutes.
    pub(crate) fn back_off(&mut self, uid: &str, reason: PendingReason) {
        let errors = self.pod_errors.entry(uid.into()).or_default();
        errors.refusals += 1;
        let delay_ms = BACKOFF_MS << errors.refusals.min(MAX_BACKOFF_DOUBLINGS);
        errors.backoff = Some((self.now_ms + delay_ms, reason));
    }

    /// The reason for a pod's backoff, while that lasts.
    pub(crate) fn active_backoff(&self, pod: &Pod) -> Option<&PendingReason> {
        let (until_ms, reason) = self.pod_errors.get(&pod.uid)?.backoff.as_ref()?;
        (self.now_ms < *until_ms).then_some(reason)
    }

    /// True if the gang of these pods was found to exceed the cluster or a limit.
    pub(crate) fn is_too_large(&self, pods: &[Arc<Pod>]) -> bool {
        pods.iter()
            .filter_map(|pod| self.pod_errors.get(&pod.uid))
            .any(|errors| errors.is_too_large)
    }

    fn apply_work(&mut self, mut work: PodSync) {
        self.query = PodQuery {
            changed_after: work.version,
            reasons_from: work.more_reasons,
        };
        self.cache.dirty.all_nodes |= self.supports_workloads != work.knows_workloads;
        self.supports_workloads = work.knows_workloads;
        self.cache.dirty.all_nodes |= self.cluster_version != work.cluster_version;
        self.cluster_version = work.cluster_version;
        self.initial_version = work.initial_version;

        work.jobs.retain(|job| job.cluster == self.settings.cluster);
        let jobs: BTreeMap<_, _> = work.jobs.into_iter().map(|job| (job.id, job)).collect();
        if work.is_whole {
            work.ended
                .extend(self.jobs.keys().filter(|id| !jobs.contains_key(id)));
            self.agents.clear();
        }
        for id in work.ended {
            self.set_job(id, None);
        }
        for (id, job) in jobs {
            self.set_job(id, Some(job));
        }
        for node in work.nodes {
            self.cache.dirty.nodes.insert(node.name.clone());
            self.agents.insert(node.name.clone(), node);
        }
        for (id, code, text) in work.reasons {
            if self.jobs.contains_key(&id) {
                self.explanations.reasons.insert(id, (code, text));
            }
        }
    }

    fn set_job(&mut self, id: JobId, mut job: Option<PodJob>) {
        let submitted_selectors = job.as_mut().and_then(crate::subgroups::merge);
        insert_or_remove(&mut self.subgroups, id, submitted_selectors);
        self.explanations.reasons.remove(&id);
        self.incomplete_since_ms.remove(&id);
        self.awaiting_volumes.remove(&id);

        let previous = self.jobs.remove(&id).unwrap_or_default();
        for (rank, task) in previous.tasks.iter().enumerate() {
            let uid = &task.pod.uid;
            let current = job.as_ref().and_then(|job| job.tasks.get(rank));
            let keeps_placement = current.is_some_and(|current| {
                current.node == task.node && current.pod.uid == *uid && !current.has_ended
            });
            if !keeps_placement {
                self.assumed.remove(&task.node, uid);
                self.placed.remove(&task.node, uid);
                self.dry_run_passed.remove(uid);
                self.forget_chosen_devices(task);
                self.kept_since_ms.remove(uid);
                self.cache.dirty.nodes.insert(task.node.clone());
            }
            if self.ranks.get(uid) == Some(&(id, rank)) {
                self.ranks.remove(uid);
            }
            self.cache.dirty.pods.insert(uid.clone());
        }
        self.workloads.remove(&workload_name(&previous), &id);
        let is_pending = |job: &PodJob| job.tasks.iter().all(|task| task.node.is_empty());
        if is_pending(&previous) && !job.as_ref().is_some_and(is_pending) {
            self.end_steering(job.as_ref().unwrap_or(&previous));
        }

        let Some(job) = job else { return };
        if !job.workload.is_empty() {
            self.workloads.insert(&workload_name(&job), &id);
        }
        for (rank, task) in job.tasks.iter().enumerate() {
            self.ranks.insert(task.pod.uid.clone(), (id, rank));
            if !task.node.is_empty() && !task.has_ended {
                self.placed.insert(&task.node, &task.pod.uid);
            }
            self.cache.dirty.pods.insert(task.pod.uid.clone());
        }
        self.jobs.insert(id, Arc::new(job));
    }

    fn sweep(&mut self) {
        self.sweep_kubelets();
        let now_ms = self.now_ms;
        let cache = &mut self.cache;
        self.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS + self.jobs.len() as u64 / 10;
        self.query.reasons_from = self.query.reasons_from.or(self.jobs.keys().next().copied());
        let finished = cache
            .deleted
            .iter()
            .filter(|uid| !self.ranks.contains_key(*uid));
        for uid in Vec::from_iter(finished.cloned()) {
            cache.forget_pod(&uid);
        }

        // Revisit everything that is unsettled.
        cache.dirty.pods.extend(cache.pending.iter().cloned());
        cache.dirty.jobs.extend(self.jobs.keys());
        cache.dirty.nodes.extend(self.avoided.keys().cloned());
        for agent in self.agents.values().filter(|agent| agent.is_lost) {
            cache.dirty.nodes.insert(agent.name.clone());
        }
        let expired = self
            .in_flight
            .extract_if(.., |_, sent| sent.until_ms <= now_ms);
        for ((kind, name, _), _) in expired {
            if kind == ObjectKind::Claim {
                cache.dirty.claims.insert(name);
            }
        }
        cache.volumes.expire_failures(now_ms, &mut cache.dirty);
        self.collect_garbage();
    }

    /// Drops the state of owners, pods, selectors and jobs that are gone.
    fn collect_garbage(&mut self) {
        let now_ms = self.now_ms;
        let cache = &mut self.cache;
        let owners = self
            .workloads
            .keys()
            .filter_map(|(_, workload)| GangKey::parse(workload));
        let identities = BTreeSet::from_iter(owners.map(|key| key.identity));
        cache
            .results
            .sweep(now_ms, |identity| identities.contains(identity));
        self.pod_errors
            .retain(|uid, _| cache.pods.contains_key(uid));
        self.complete_sizes
            .retain(|(id, _), _| cache.gangs.contains_key(id));
        self.last_serial
            .retain(|_, (uid, _)| cache.pending.contains(uid));
        self.dry_run_passed
            .retain(|uid| cache.pending.contains(uid));

        let unused = self
            .selectors
            .extract_if(.., |_, (_, used_ms)| *used_ms + SELECTOR_TTL_MS <= now_ms);
        cache.dirty.all_nodes |= unused.count() > 0;
        let used: BTreeSet<_> = self
            .selectors
            .values()
            .flat_map(|(selector, _)| &selector.inter_pod.repelled_by)
            .collect();
        cache
            .anti_affinity_forms
            .retain(|form, terms| !terms.is_empty() || used.contains(form));
        self.steered_nodes
            .retain(|id, _| self.selectors.contains_key(id));

        self.footprints
            .retain(|(id, _), _| self.jobs.contains_key(id));
        self.idle_since_ms
            .retain(|id, _| self.jobs.contains_key(id));
        self.misplaced.retain(|id| self.jobs.contains_key(id));
    }

    /// True if the masters know owners' results, GPU slices, and what other schedulers use.
    pub(crate) fn has_release_0_5(&self) -> bool {
        self.cluster_version >= RELEASE_0_5
    }

    /// The value of a setting that is on by default only for clusters that began with 0.5.0 or later.
    pub(crate) fn is_enabled(&self, setting: Option<bool>) -> bool {
        setting.unwrap_or(self.initial_version >= RELEASE_0_5)
    }

    pub(crate) fn selector(&self, id: u64) -> Option<&PodSelector> {
        self.selectors.get(&id).map(|(selector, _)| selector)
    }

    /// The unfinished job of a pod, and its task there.
    pub(crate) fn task_of(&self, uid: &str) -> Option<(&Arc<PodJob>, &PodTask)> {
        let (id, rank) = self.ranks.get(uid)?;
        let job = self.jobs.get(id)?;
        Some((job, job.tasks.get(*rank)?))
    }

    /// Like `task_of`, but only while the task holds a placement.
    pub(crate) fn placement_of(&self, uid: &str) -> Option<(&Arc<PodJob>, &PodTask)> {
        let (job, task) = self.task_of(uid)?;
        if task.node.is_empty() || task.has_ended {
            return None;
        }
        match self.cache.pods.get(uid) {
            Some(pod) if self.is_stuck(pod) => None,
            _ => Some((job, task)),
        }
    }

    /// Returns the last write to this version of an object, if no watch has shown its effect yet.
    pub(crate) fn in_flight_verb(
        &self,
        kind: ObjectKind,
        name: NamespacedName,
        version: &str,
    ) -> Option<ApiVerb> {
        let sent = self.in_flight.get(&(kind, name, false))?;
        (sent.version == version).then_some(sent.verb)
    }

    pub(crate) fn is_in_flight(&self, verb: ApiVerb, pod: &Pod) -> bool {
        let name = (pod.namespace.clone(), pod.name.clone());
        self.in_flight_verb(ObjectKind::Pod, name, &pod.resource_version) == Some(verb)
    }

    /// Queues a write, unless another to the same version of its object is in flight.
    pub(crate) fn send(&mut self, mut write: ApiCall) {
        let key = (write.kind, write.name.clone(), write.is_informational);
        if let Some(sent) = self.in_flight.get(&key)
            && sent.version == write.resource_version
        {
            return;
        }
        let sent = InFlightWrite {
            version: write.resource_version.clone(),
            verb: write.verb,
            until_ms: u64::MAX,
        };
        self.in_flight.insert(key, sent);
        self.warn_of_ignored(&mut write);
        self.writes.push(write);
    }

    pub(crate) fn stop_job(&mut self, job: &PodJob, kind: PodStopKind, mut reason: String) {
        berth_types::host::truncate_utf8(&mut reason, MAX_REASON_BYTES);
        self.report.stops.push(PodStop {
            job: job.id,
            epoch: job.epoch,
            kind,
            reason,
        });
    }
}

fn workload_name(job: &PodJob) -> NamespacedName {
    (job.namespace.clone(), job.workload.gang.clone())
}

/// Builds the reports that make the masters forget all pods and kubelets. Running pods continue without placements.
pub fn removal_reports(work: &PodSync) -> Vec<PodReport> {
    let nodes = work.nodes.iter().filter(|node| node.kubelet.is_some());
    let mut report = PodReport {
        kubelets: nodes.map(|node| (node.name.clone(), None)).collect(),
        ..PodReport::default()
    };
    for pod_job in &work.jobs {
        let job = pod_job.id;
        let epoch = pod_job.epoch;
        if pod_job.owner_result == Some(OwnerResult::Pending) {
            report.owner_results.insert(job, OwnerResult::Unknown);
        }
        report.stops.push(PodStop {
            job,
            epoch,
            kind: PodStopKind::Withdraw,
            reason: "the bridge was removed".into(),
        });
        for rank in (0..pod_job.tasks.len() as u32).map(Rank) {
            report.tasks.push(PodUpdate {
                uid: String::new(),
                key: TaskKey { job, epoch, rank },
                step: PodTransition::Left,
                at_ms: None,
                reason: String::new(),
            });
        }
    }
    split_report(report)
}

#[derive(Default)]
struct ReportParts {
    reports: Vec<PodReport>,
    free_bytes: usize,
}

impl ReportParts {
    /// Returns the part that takes an item of this size.
    fn reserve_bytes(&mut self, bytes: usize) -> &mut PodReport {
        if bytes > self.free_bytes {
            self.reports.push(PodReport::default());
            self.free_bytes = MAX_REPORT_BYTES;
        }
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
        self.reports.last_mut().expect("the first item adds a part")
    }
}

/// Splits a report into parts of about `MAX_REPORT_BYTES`, using an estimated size for each item.
fn split_report(report: PodReport) -> Vec<PodReport> {
    let mut parts = ReportParts::default();
    for (node, status) in report.kubelets {
        let selectors = status.as_ref().map_or(0, |status| status.selectors.len());
        let part = parts.reserve_bytes(1_200 + 10 * selectors);
        part.kubelets.push((node, status));
    }
    for stop in report.stops {
        parts.reserve_bytes(500).stops.push(stop);
    }
    for takeover in report.takeovers {
        parts.reserve_bytes(600).takeovers.push(takeover);
    }
    for (job, is_protected) in report.protected {
        parts.reserve_bytes(20).protected.insert(job, is_protected);
    }
    for (job, result) in report.owner_results {
        parts.reserve_bytes(20).owner_results.insert(job, result);
    }
    for update in report.tasks {
        parts.reserve_bytes(500).tasks.push(update);
    }
    parts.reports
}
