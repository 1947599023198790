//! Kubernetes pods alongside native jobs. Two bridges run concurrently without a lease: their watches lag and expire,
//! their writes are delayed or unanswered, and they are killed. Pods appear late and fail, and kubelets reject them,
//! never start them or never stop them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_pods::{ApiCall, ApiVerb, Bridge, BridgeSettings, CallOutcome, ObjectKind};
use berth_types::pods::OwnerResult;
use berth_types::{AttemptEnd, AttemptPhase, ErrorKind};
use serde_json::json;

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

#[derive(Default)]
pub(crate) struct PodModel {
    kubernetes: FakeKubernetes,
    bridges: Vec<BridgeProcess>,
    /// Writes in flight, each with its arrival time and its bridge's index and incarnation.
    writes: Vec<(u64, (usize, u64), ApiCall)>,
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

    fn watch(&mut self, kubernetes: &FakeKubernetes, max_events: usize) {
        let Some(watch_position) = &mut self.watch_position else {
            for kind in ObjectKind::ALL {
                self.bridge.begin_list(kind);
                kubernetes
                    .list(kind)
                    .for_each(|(_, object)| self.bridge.on_object(kind, object, true));
                self.bridge.end_list(kind);
            }
            self.watch_position = Some(kubernetes.watch_log.len());
            return;
        };
        for (kind, object, exists) in kubernetes.watch_log[*watch_position..]
            .iter()
            .take(max_events)
        {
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
        let mut rng = SimRng::new(self.options.seed, 34);
        let kubernetes = &mut self.pods.kubernetes;
        self.machines
            .iter()
            .for_each(|machine| kubernetes.add_node(&machine.full_spec));
        for namespace in QUEUES.into_iter().cycle().take(GANGS) {
            // A queue's limit is only guaranteed to fit its largest native job.
            let native = self
                .workload
                .jobs
                .iter()
                .filter(|job| job.spec.queue == namespace);
            let largest = native.map(|job| job.spec.min_milligpu() / 1_000).max();
            let max_size = gpus.min(largest.unwrap_or(0) as usize).min(3);
            let size = 1 + rng.index(max_size.max(1));
            kubernetes.gangs.extend((max_size > 0).then(|| SimPodGang {
                namespace,
                size,
                has_launcher: size > 1 && rng.chance(500),
                created_ms: rng.between(0, self.options.safety_ms),
                work_left_ms: rng.between(500, 8_000),
                waited_ms: 0,
                is_done: false,
            }));
        }
        for think_ms in [100, 1_000] {
            let client = self.clients.len();
            self.calendar
                .schedule_at(1_000, ChaosEvent::ClientActs(client));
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
        if is_healed && (index > 0 || is_over) {
            return Some(None);
        }
        let process = &mut self.pods.bridges[index];
        let rng = &mut self.rng.client;
        let mut draw_fault = |per_mille| !is_healed && rng.chance(per_mille);
        if draw_fault(15) {
            *process = BridgeProcess::new(client, process.incarnation + 1);
        }
        if !matches!(process.calls.front(), Some(Request::ReportPods(_))) {
            let delayed = process.writes.drain(..).map(|write| {
                (
                    now + if draw_fault(200) { 4_000 } else { 0 },
                    (index, process.incarnation),
                    write,
                )
            });
            self.pods.writes.extend(delayed);
        }
        let request = process.calls.pop_front().unwrap_or_else(|| {
            process.watch_position = process.watch_position.filter(|_| !draw_fault(20));
            process.watch(
                &self.pods.kubernetes,
                if draw_fault(600) { 1 } else { usize::MAX },
            );
            Request::ListPods(process.bridge.query())
        });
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
                let text = format!("{} takes over from {}", takeover.pod.uid, takeover.before);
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
                process.calls.extend(
                    decision
                        .reports
                        .into_iter()
                        .map(|report| Request::ReportPods(report.into())),
                );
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
                return Err(ChaosViolation::new(
                    super::clients::CORRECT_RESPONSES,
                    format!("a bridge was answered {other:?}"),
                ));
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
        let cut_off = state
            .pods
            .iter()
            .filter(|(_, id)| state.jobs[*id].fencing.is_some());
        self.pods
            .cut_off
            .extend(cut_off.map(|(uid, _)| uid.clone()));
        for (_, (index, incarnation), write) in
            Vec::from_iter(self.pods.writes.extract_if(.., |write| write.0 <= now))
        {
            let outcome = self.pods.kubernetes.apply_write(&write);
            self.log_text(
                Actor::World,
                "bridge {} writes",
                [index as u64, 0, 0, 0],
                &format!("{:?} {}: {outcome:?}", write.verb, write.name.1),
            );
            if write.verb == ApiVerb::Bind && outcome == CallOutcome::Done {
                self.check_binding(&write)?;
            }
            if write.verb == ApiVerb::Delete && outcome == CallOutcome::Done {
                self.check_deletion(&write.pod_uid)?;
            }
            let is_lost = self.healing.is_none() && self.rng.client.chance(100);
            if let Some(process) = self
                .pods
                .bridges
                .get_mut(index)
                .filter(|process| process.incarnation == incarnation)
            {
                process
                    .bridge
                    .on_outcome(write, if is_lost { CallOutcome::Lost } else { outcome });
            }
        }
        self.check_owner_results()?;
        self.disturb_pods();
        self.stall_terminations();
        self.pods.kubernetes.run_controllers(now, CHECK_INTERVAL_MS);
        self.run_kubelets()
    }

    /// Checks the recorded owner results. A simulated owner never fails or aborts, whatever happens to its pods.
    fn check_owner_results(&self) -> CheckResult {
        let mut jobs = self
            .latest
            .state
            .jobs
            .values()
            .flat_map(|job| &job.spec.pods);
        jobs.try_for_each(|pods| {
            let mut gangs = self.pods.kubernetes.gangs.iter().enumerate();
            let is_correct = match pods.owner_result {
                Some(OwnerResult::Succeeded) => gangs.any(|(index, gang)| {
                    gang.is_done && pods.workload.contains(&format!("/gang-{index}/"))
                }),
                Some(OwnerResult::Failed | OwnerResult::Aborted) => false,
                _ => true,
            };
            ChaosViolation::ensure(is_correct, "a workload's result is its owner's", || {
                format!("{pods:?}")
            })
        })
    }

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
        let pod = rng.pick(&Vec::from_iter(
            kubernetes
                .list(ObjectKind::Pod)
                .map(|(name, _)| name.clone()),
        ));
        if let Some(name) = pod
            && !is_healed
            && rng.chance(30)
        {
            kubernetes.delete(ObjectKind::Pod, &name);
        }
        let nodes = kubernetes
            .list(ObjectKind::Node)
            .map(|(name, node)| (name.clone(), node["spec"]["unschedulable"] == true));
        for (name, is_cordoned) in Vec::from_iter(nodes) {
            if if is_healed {
                is_cordoned
            } else {
                rng.chance(if is_cordoned { 150 } else { 30 })
            } {
                kubernetes.patch(
                    ObjectKind::Node,
                    &name,
                    &json!({ "spec": { "unschedulable": !is_cordoned } }),
                );
            }
        }
    }

    /// Backdates grace periods, because a run is shorter than the bridge's deadlines. A pod goes from overdue to stuck
    /// once every bridge has seen it overdue.
    fn stall_terminations(&mut self) {
        let seen = self
            .pods
            .bridges
            .iter()
            .map(|process| process.watch_position)
            .min()
            .flatten();
        let pods = self
            .pods
            .kubernetes
            .list(ObjectKind::Pod)
            .filter(|_| self.healing.is_none());
        let stalled: Vec<_> = pods
            .filter_map(|(name, pod)| {
                let grace_ends = match pod["metadata"]["deletionTimestamp"].as_str()? {
                    STUCK_DELETION_TIME => None,
                    OVERDUE_DELETION_TIME => (str_or_empty(&pod["metadata"]["resourceVersion"])
                        .parse::<usize>()
                        .ok()
                        < seen)
                        .then_some(STUCK_DELETION_TIME),
                    _ => self.rng.client.chance(20).then_some(OVERDUE_DELETION_TIME),
                };
                Some((
                    name.clone(),
                    json!({ "metadata": { "deletionTimestamp": grace_ends? } }),
                ))
            })
            .collect();
        for (name, patch) in stalled {
            self.pods.kubernetes.patch(ObjectKind::Pod, &name, &patch);
        }
    }

    fn run_kubelets(&mut self) -> CheckResult {
        let kubernetes = &mut self.pods.kubernetes;
        let mut used = BTreeSet::new();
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
            let gpu = kubernetes
                .gpu_of(&pod)
                .filter(|gpu| gpu.0 == node)
                .map(|gpu| gpu.1);
            let is_running = pod["status"]["phase"] == "Running";
            let grace_ends = str_or_empty(&pod["metadata"]["deletionTimestamp"]);
            let may_stop = !grace_ends.is_empty()
                && (![OVERDUE_DELETION_TIME, STUCK_DELETION_TIME].contains(&grace_ends)
                    || self.healing.is_some());
            if !machine.has_power || may_stop && self.rng.client.chance(200) {
                kubernetes.remove(ObjectKind::Pod, &name);
            } else if gpu.is_some() || is_running {
                let mut native = machine
                    .keeper
                    .processes
                    .values()
                    .flat_map(|process| &process.launch.gpus);
                let is_exclusive = gpu.is_some_and(|gpu| {
                    used.insert((machine.number, gpu)) && native.all(|share| share.gpu != gpu)
                });
                ChaosViolation::ensure(is_exclusive, "a pod has its GPU to itself", || {
                    format!("{pod} has {gpu:?}")
                })?;
                let mut draw_fault =
                    |per_mille| self.healing.is_none() && self.rng.client.chance(per_mille);
                let status = match is_running {
                    true if draw_fault(10) => json!({ "phase": "Failed" }),
                    // A pending pod stays pending, as if its image pull never finished.
                    _ if is_running || pod["status"]["phase"] == "Pending" => continue,
                    _ if draw_fault(30) => json!({ "phase": "Pending" }),
                    _ if draw_fault(40) => {
                        json!({ "phase": "Failed", "reason": "UnexpectedAdmissionError" })
                    }
                    _ => json!({ "phase": "Running" }),
                };
                kubernetes.patch(ObjectKind::Pod, &name, &json!({ "status": status }));
            }
        }
        Ok(())
    }
}
