//! Kubernetes pods alongside native jobs. Two bridges run concurrently without a lease: their watches lag and expire,
//! their writes are delayed or unanswered, and they are killed. Pods appear late and fail, and kubelets reject them,
//! never start them or never stop them.
//!
//! A bridge is the process that submits pods to the masters as jobs, and binds them to the nodes that they are given.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_pods::{ApiCall, ApiVerb, Bridge, BridgeSettings, CallOutcome, ObjectKind};
use berth_types::pods::OwnerResult;
use berth_types::{AttemptEnd, AttemptPhase, ErrorKind};
use serde_json::{Value, json};

use super::clients::CORRECT_RESPONSES;
use super::{CHECK_INTERVAL_MS, ChaosEvent, ChaosSim, EPOCH_MS};
use crate::checkers::CheckResult;
use crate::client::{CallPurpose, SimClient};
use crate::event_log::Actor;
use crate::kubernetes::{
    FakeKubernetes, OVERDUE_DELETION_TIME, STUCK_DELETION_TIME, SimPodGang, str_or_empty,
};
use crate::report::ChaosViolation;
use crate::rng::SimRng;
use crate::workload::QUEUES;

const GANGS: usize = 6;
const START_TIMEOUT_MS: u64 = 8_000;
const MAX_GANG_SIZE: usize = 3;
const WRITE_DELAY_MS: u64 = 4_000;
const RNG_STREAM: u64 = 34;
const BRIDGE_START_MS: u64 = 1_000;
/// Each bridge's mean pause between calls. The slower one often acts on stale information.
const BRIDGE_THINK_MS: [u64; 2] = [100, 1_000];

// Probabilities of a bridge's faults, per call or write.
const BRIDGE_KILLED_PER_MILLE: u32 = 15;
const WATCH_EXPIRES_PER_MILLE: u32 = 20;
const WATCH_LAGS_PER_MILLE: u32 = 600;
const WRITE_DELAYED_PER_MILLE: u32 = 200;
const OUTCOME_LOST_PER_MILLE: u32 = 100;

// Probabilities of what users and kubelets do, per periodic check.
const DELETE_PER_MILLE: u32 = 30;
const CORDON_PER_MILLE: u32 = 30;
const UNCORDON_PER_MILLE: u32 = 150;
const STOPS_PER_MILLE: u32 = 200;
const NEVER_STOPS_PER_MILLE: u32 = 20;
const NEVER_STARTS_PER_MILLE: u32 = 30;
const REJECTED_PER_MILLE: u32 = 40;
const FAILS_PER_MILLE: u32 = 10;

#[derive(Default)]
struct BridgeProcess {
    client: usize,
    /// Incremented at each restart.
    incarnation: u64,
    bridge: Bridge,
    /// Position in the Kubernetes change log; `None` if the bridge must list again.
    watch_position: Option<usize>,
    calls: VecDeque<Request>,
    /// Writes to Kubernetes, held back until the reports to the masters are sent.
    writes: Vec<ApiCall>,
}

/// A write on its way from a bridge to Kubernetes.
struct PendingWrite {
    arrives_ms: u64,
    bridge: usize,
    incarnation: u64,
    call: ApiCall,
}

#[derive(Default)]
pub(crate) struct PodModel {
    kubernetes: FakeKubernetes,
    bridges: Vec<BridgeProcess>,
    writes: Vec<PendingWrite>,
    /// Pods that were placed on a node while it was lost. An operator may have given them up.
    cut_off: BTreeSet<String>,
}

impl PodModel {
    /// True if every gang is done, and no claim or write remains.
    pub(super) fn are_done(&self) -> bool {
        let kubernetes = &self.kubernetes;
        kubernetes.gangs.iter().all(|gang| gang.is_done)
            && kubernetes.list(ObjectKind::Claim).next().is_none()
            && self.writes.is_empty()
    }

    /// Lists the remaining pods and claims, for the report of a stuck run.
    pub(super) fn describe_unfinished(&self) -> impl Iterator<Item = String> {
        let pods = self
            .kubernetes
            .list(ObjectKind::Pod)
            .filter(|(_, pod)| pod["status"]["phase"] != "Succeeded");
        pods.chain(self.kubernetes.list(ObjectKind::Claim))
            .map(|(_, object)| object.to_string())
    }
}

impl BridgeProcess {
    fn new(client: usize, incarnation: u64) -> Self {
        let settings = BridgeSettings {
            start_timeout_ms: START_TIMEOUT_MS,
            ..BridgeSettings::default()
        };
        Self {
            client,
            incarnation,
            bridge: Bridge::new(settings),
            ..Self::default()
        }
    }

    /// Feeds the bridge up to `max_events` changes, or a full listing if it has no watch.
    fn watch(&mut self, kubernetes: &FakeKubernetes, max_events: usize) {
        let Some(watch_position) = &mut self.watch_position else {
            for kind in ObjectKind::ALL {
                self.bridge.begin_list(kind);
                for (_, object) in kubernetes.list(kind) {
                    self.bridge.on_object(kind, object, true);
                }
                self.bridge.end_list(kind);
            }
            self.watch_position = Some(kubernetes.watch_log.len());
            return;
        };
        let unseen = &kubernetes.watch_log[*watch_position..];
        for (kind, object, exists) in unseen.iter().take(max_events) {
            self.bridge.on_object(*kind, object, *exists);
            *watch_position += 1;
        }
    }
}

impl ChaosSim<'_> {
    /// Adds gangs of pods and two bridges for one seed in seven.
    pub(super) fn add_pods(&mut self) {
        let gpus: usize = self
            .machines
            .iter()
            .map(|machine| machine.full_spec.gpus.len())
            .sum();
        if self.options.seed % 7 != 3 || gpus == 0 {
            return;
        }
        let mut rng = SimRng::new(self.options.seed, RNG_STREAM);
        let kubernetes = &mut self.pods.kubernetes;
        for machine in &self.machines {
            kubernetes.add_node(&machine.full_spec);
        }
        for namespace in QUEUES.into_iter().cycle().take(GANGS) {
            // A queue's limit is only guaranteed to fit its largest native job.
            let native = self
                .workload
                .jobs
                .iter()
                .filter(|job| job.spec.queue == namespace);
            let largest = native.map(|job| job.spec.min_milligpu() / 1_000).max();
            let max_size = gpus.min(largest.unwrap_or(0) as usize).min(MAX_GANG_SIZE);
            let size = 1 + rng.index(max_size.max(1));
            if max_size == 0 {
                continue;
            }
            kubernetes.gangs.push(SimPodGang {
                namespace,
                size,
                has_launcher: size > 1 && rng.chance(500),
                created_ms: rng.between(0, self.options.safety_ms),
                work_left_ms: rng.between(500, 8_000),
                waited_ms: 0,
                is_done: false,
            });
        }

        for think_ms in BRIDGE_THINK_MS {
            let client = self.clients.len();
            self.calendar
                .schedule_at(BRIDGE_START_MS, ChaosEvent::ClientActs(client));
            self.clients.push(SimClient {
                think_ms,
                ..SimClient::default()
            });
            self.pods.bridges.push(BridgeProcess::new(client, 0));
        }
    }

    /// A bridge's next call, if any. The outer `None` means that the client is not a bridge.
    pub(super) fn next_bridge_call(
        &mut self,
        client: usize,
    ) -> Option<Option<(CallPurpose, Request)>> {
        let index = self
            .pods
            .bridges
            .iter()
            .position(|process| process.client == client)?;
        let now = self.now();
        let is_healed = self.healing.is_some();
        let is_over = self.pods.are_done() && self.latest.state.jobs.is_empty();
        // After healing, only the first bridge carries on, until nothing is left to do.
        if is_healed && (index > 0 || is_over) {
            return Some(None);
        }

        let process = &mut self.pods.bridges[index];
        let rng = &mut self.rng.client;
        let mut draw_fault = |per_mille| !is_healed && rng.chance(per_mille);
        let is_killed = draw_fault(BRIDGE_KILLED_PER_MILLE);
        if is_killed {
            *process = BridgeProcess::new(client, process.incarnation + 1);
        }
        if !matches!(process.calls.front(), Some(Request::ReportPods(_))) {
            for call in process.writes.drain(..) {
                let is_delayed = draw_fault(WRITE_DELAYED_PER_MILLE);
                let delay_ms = if is_delayed { WRITE_DELAY_MS } else { 0 };
                self.pods.writes.push(PendingWrite {
                    arrives_ms: now + delay_ms,
                    bridge: index,
                    incarnation: process.incarnation,
                    call,
                });
            }
        }
        if let Some(request) = process.calls.pop_front() {
            return Some(Some((CallPurpose::Bridge(index), request)));
        }

        let watch_expires = process.watch_position.is_some() && draw_fault(WATCH_EXPIRES_PER_MILLE);
        if watch_expires {
            process.watch_position = None;
        }
        let watch_lags = draw_fault(WATCH_LAGS_PER_MILLE);
        let max_events = if watch_lags { 1 } else { usize::MAX };
        process.watch(&self.pods.kubernetes, max_events);
        let request = Request::ListPods(process.bridge.query());
        Some(Some((CallPurpose::Bridge(index), request)))
    }

    pub(super) fn on_bridge_response(
        &mut self,
        index: usize,
        request: &Request,
        response: Response,
    ) -> CheckResult {
        if let Request::ReportPods(report) = request {
            for takeover in &report.takeovers {
                let text = format!(
                    "{} takes over from {}",
                    takeover.pod.uid, takeover.previous_uid
                );
                self.log_text(
                    Actor::World,
                    "bridge {} reports",
                    [index as u64, 0, 0, 0],
                    &text,
                );
            }
        }
        let now_ms = EPOCH_MS + self.now();
        let process = &mut self.pods.bridges[index];
        match (response, request) {
            (Response::Pods(work), _) => {
                let decision = process.bridge.decide(now_ms, *work);
                process.writes = decision.writes;
                for report in decision.reports {
                    process.calls.push_back(Request::ReportPods(report.into()));
                }
                for spec in decision.submissions {
                    let key = self.draw_key();
                    let spec = Arc::new(spec);
                    self.pods.bridges[index]
                        .calls
                        .push_back(Request::Submit { key, spec });
                }
            }
            (Response::Done(_) | Response::Submitted { .. }, _) => {}
            (Response::Error(error), _) if error.reason == "CLUSTER_NOT_UPGRADED" => {
                process.bridge.resync()
            }
            (Response::Error(error), Request::Submit { spec, .. })
                if error.kind == ErrorKind::InvalidArgument =>
            {
                process.bridge.on_rejected(spec, &error)
            }
            (other, _) => {
                let detail = format!("a bridge was answered {other:?}");
                return Err(ChaosViolation::new(CORRECT_RESPONSES, detail));
            }
        }
        Ok(())
    }

    pub(super) fn advance_pods(&mut self) -> CheckResult {
        if self.pods.bridges.is_empty() {
            return Ok(());
        }
        let now = self.now();
        let state = &self.latest.state;
        for (uid, id) in state.pods.iter() {
            if state.jobs[id].fencing.is_some() {
                self.pods.cut_off.insert(uid.clone());
            }
        }
        let writes = &mut self.pods.writes;
        let arrived: Vec<_> = writes
            .extract_if(.., |write| write.arrives_ms <= now)
            .collect();
        for write in arrived {
            self.deliver_write(write)?;
        }
        self.check_owner_results()?;
        self.disturb_pods();
        self.stall_terminations();
        self.pods.kubernetes.run_controllers(now, CHECK_INTERVAL_MS);
        self.run_kubelets()
    }

    /// Applies and checks a write, and tells its bridge the outcome unless that has restarted.
    fn deliver_write(&mut self, write: PendingWrite) -> CheckResult {
        let call = write.call;
        let outcome = self.pods.kubernetes.apply_write(&call);
        let (_, name) = &call.name;
        let text = format!("{:?} {name}: {outcome:?}", call.verb);
        let numbers = [write.bridge as u64, 0, 0, 0];
        self.log_text(Actor::World, "bridge {} writes", numbers, &text);
        match (&call.verb, &outcome) {
            (ApiVerb::Bind, CallOutcome::Done) => self.check_binding(&call)?,
            (ApiVerb::Delete, CallOutcome::Done) => self.check_deletion(&call.pod_uid)?,
            _ => {}
        }

        let is_lost = self.healing.is_none() && self.rng.client.chance(OUTCOME_LOST_PER_MILLE);
        let reported = if is_lost { CallOutcome::Lost } else { outcome };
        let process = &mut self.pods.bridges[write.bridge];
        if process.incarnation == write.incarnation {
            process.bridge.on_outcome(call, reported);
        }
        Ok(())
    }

    /// Checks the recorded owner results. A simulated owner never fails or aborts, whatever happens to its pods.
    fn check_owner_results(&self) -> CheckResult {
        let jobs = self.latest.state.jobs.values();
        for pods in jobs.flat_map(|job| &job.spec.pods) {
            let mut gangs = self.pods.kubernetes.gangs.iter().enumerate();
            let is_correct = match pods.owner_result {
                Some(OwnerResult::Succeeded) => gangs.any(|(index, gang)| {
                    gang.is_done && pods.workload.gang.contains(&format!("/gang-{index}/"))
                }),
                Some(OwnerResult::Failed | OwnerResult::Aborted) => false,
                _ => true,
            };
            ChaosViolation::ensure(is_correct, "a workload's result is its owner's", || {
                format!("{pods:?}")
            })?;
        }
        Ok(())
    }

    /// Checks that a pod is only bound to the node on which the masters placed it.
    fn check_binding(&self, write: &ApiCall) -> CheckResult {
        let state = &self.latest.state;
        let node = str_or_empty(&write.body["target"]["name"]);
        let job = state.pods.get(&write.pod_uid).and_then(|id| state.job(*id));
        let is_placed = job
            .zip(state.node_ids.get(node))
            .is_some_and(|(job, node)| {
                let members = job.spec.pods.as_ref().map_or(&[][..], |pods| &pods.members);
                state
                    .tasks_on(job, *node)
                    .any(|task| members[task.placement.rank.0 as usize].uid == write.pod_uid)
            });
        ChaosViolation::ensure(
            is_placed || self.pods.cut_off.contains(&write.pod_uid),
            "a pod is bound to a place that it holds",
            || format!("{write:?} with {job:?}"),
        )
    }

    /// Checks that a gang whose pods are all bound is not being rolled back as never started.
    fn check_deletion(&self, uid: &String) -> CheckResult {
        let state = &self.latest.state;
        let objects = &self.pods.kubernetes.objects;
        let job = state.pods.get(uid).and_then(|id| state.job(*id));
        let phase = job.and_then(|job| Some(&job.attempt.as_ref()?.phase));
        let mut members = job
            .iter()
            .flat_map(|job| &job.spec.pods)
            .flat_map(|pods| &pods.members);
        let is_bound = members.all(|pod| {
            objects
                .get(&(ObjectKind::Pod, pod.uid.clone()))
                .is_some_and(|object| object["spec"]["nodeName"].is_string())
        });
        let is_rolled_back = matches!(
            phase,
            Some(AttemptPhase::Stopping(AttemptEnd::NotStarted { .. }))
        );
        ChaosViolation::ensure(
            !(is_bound && is_rolled_back),
            "a gang that is bound has started",
            || format!("{job:?}"),
        )
    }

    /// Deletes pods and cordons nodes at random, as users would.
    fn disturb_pods(&mut self) {
        let kubernetes = &mut self.pods.kubernetes;
        let rng = &mut self.rng.client;
        let is_healed = self.healing.is_some();
        let pods: Vec<String> = kubernetes
            .list(ObjectKind::Pod)
            .map(|(name, _)| name.clone())
            .collect();
        if let Some(name) = rng.pick(&pods)
            && !is_healed
            && rng.chance(DELETE_PER_MILLE)
        {
            kubernetes.delete(ObjectKind::Pod, &name);
        }

        let nodes = kubernetes
            .list(ObjectKind::Node)
            .map(|(name, node)| (name.clone(), node["spec"]["unschedulable"] == true));
        for (name, is_cordoned) in Vec::from_iter(nodes) {
            let toggle_per_mille = if is_cordoned {
                UNCORDON_PER_MILLE
            } else {
                CORDON_PER_MILLE
            };
            let toggles = if is_healed {
                is_cordoned
            } else {
                rng.chance(toggle_per_mille)
            };
            if toggles {
                let patch = json!({ "spec": { "unschedulable": !is_cordoned } });
                kubernetes.patch(ObjectKind::Node, &name, &patch);
            }
        }
    }

    /// Backdates grace periods, because a run is shorter than the bridge's deadlines. A pod goes from overdue to stuck
    /// once every bridge has seen it overdue.
    fn stall_terminations(&mut self) {
        if self.healing.is_some() {
            return;
        }
        // A resource version is a position in the change log.
        let is_seen_by_all = |pod: &Value| {
            let version = str_or_empty(&pod["metadata"]["resourceVersion"]);
            let position: usize = version.parse().unwrap_or(0);
            let mut bridges = self.pods.bridges.iter();
            bridges.all(|process| process.watch_position.is_some_and(|next| position < next))
        };
        let mut stalled = Vec::new();
        for (name, pod) in self.pods.kubernetes.list(ObjectKind::Pod) {
            let grace_ends = match pod["metadata"]["deletionTimestamp"].as_str() {
                Some(OVERDUE_DELETION_TIME) if is_seen_by_all(pod) => STUCK_DELETION_TIME,
                Some(OVERDUE_DELETION_TIME | STUCK_DELETION_TIME) | None => continue,
                Some(_) if self.rng.client.chance(NEVER_STOPS_PER_MILLE) => OVERDUE_DELETION_TIME,
                Some(_) => continue,
            };
            stalled.push((name.clone(), grace_ends));
        }
        for (name, grace_ends) in stalled {
            let patch = json!({ "metadata": { "deletionTimestamp": grace_ends } });
            self.pods.kubernetes.patch(ObjectKind::Pod, &name, &patch);
        }
    }

    /// Starts, fails and removes bound pods, and checks that none shares its GPU.
    fn run_kubelets(&mut self) -> CheckResult {
        let kubernetes = &mut self.pods.kubernetes;
        let mut pods_by_gpu = BTreeMap::new();
        let live = kubernetes.list(ObjectKind::Pod).filter(|(_, pod)| {
            !["Succeeded", "Failed"].contains(&str_or_empty(&pod["status"]["phase"]))
        });
        for (name, pod) in Vec::from_iter(live.map(|(name, pod)| (name.clone(), pod.clone()))) {
            let node = str_or_empty(&pod["spec"]["nodeName"]);
            let Some(machine) = self
                .machines
                .iter()
                .find(|machine| machine.full_spec.name == node)
            else {
                continue;
            };
            let grace_ends = str_or_empty(&pod["metadata"]["deletionTimestamp"]);
            let is_stalled = self.healing.is_none()
                && matches!(grace_ends, OVERDUE_DELETION_TIME | STUCK_DELETION_TIME);
            let may_stop = !grace_ends.is_empty() && !is_stalled;
            if !machine.has_power || (may_stop && self.rng.client.chance(STOPS_PER_MILLE)) {
                kubernetes.remove(ObjectKind::Pod, &name);
                continue;
            }

            let phase = str_or_empty(&pod["status"]["phase"]);
            let gpu = match kubernetes.gpu_of(&pod) {
                Some((gpu_node, gpu)) if gpu_node == node => Some(gpu),
                _ => None,
            };
            // A pod waits for a GPU on its node. One that already runs without it fails the check below.
            if gpu.is_none() && phase != "Running" {
                continue;
            }
            let other_pod = pods_by_gpu.insert((machine.number, gpu), name.clone());
            let processes = machine.keeper.processes.values();
            let native_task = processes
                .map(|process| &process.launch)
                .find(|launch| launch.gpus.iter().any(|share| Some(share.gpu) == gpu))
                .map(|launch| launch.key);
            let is_exclusive = gpu.is_some() && other_pod.is_none() && native_task.is_none();
            ChaosViolation::ensure(is_exclusive, "a pod has its GPU to itself", || {
                format!("{pod} has {gpu:?}, beside {other_pod:?} and {native_task:?}")
            })?;

            let draw_fault =
                |per_mille| self.healing.is_none() && self.rng.client.chance(per_mille);
            if let Some(status) = next_status(phase, draw_fault) {
                kubernetes.patch(ObjectKind::Pod, &name, &json!({ "status": status }));
            }
        }
        Ok(())
    }
}

/// The status that a kubelet gives a pod in this phase, if it changes.
fn next_status(phase: &str, mut draw_fault: impl FnMut(u32) -> bool) -> Option<Value> {
    let status = match phase {
        "Running" if draw_fault(FAILS_PER_MILLE) => json!({ "phase": "Failed" }),
        // A pending pod stays pending, as if its image pull never finished.
        "Running" | "Pending" => return None,
        _ if draw_fault(NEVER_STARTS_PER_MILLE) => json!({ "phase": "Pending" }),
        _ if draw_fault(REJECTED_PER_MILLE) => {
            json!({ "phase": "Failed", "reason": "UnexpectedAdmissionError" })
        }
        _ => json!({ "phase": "Running" }),
    };
    Some(status)
}
