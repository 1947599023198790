//! Pods beside the plain jobs. Two bridges work at once, without a lease: their watches lag and expire, their writes come late or
//! get no answer, and they are killed. Pods come late and fail, and kubelets reject them, never start them or never stop them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_pods::{Bridge, Kind, Outcome, Settings, Verb, Write};
use berth_types::pods::OwnerResult;
use berth_types::{AttemptEnd, AttemptPhase, ErrorKind};
use serde_json::json;

use super::{EPOCH_MS, Event, LOOK_MS, World};
use crate::checkers::Checked;
use crate::client::{Client, Purpose};
use crate::event_log::Actor;
use crate::kubernetes::{Gang, Kubernetes, OVERDUE, STUCK, text};
use crate::report::Violation;
use crate::rng::Dice;
use crate::workload::QUEUES;

const GANGS: usize = 6;
const START_TIMEOUT_MS: u64 = 8_000;

#[derive(Default)]
struct Process {
    client: usize,
    /// Counts its starts.
    life: u64,
    bridge: Bridge,
    /// How much of Kubernetes' log it has seen; `None` if it must list.
    watched: Option<usize>,
    calls: VecDeque<Request>,
    /// They leave after the reports.
    writes: Vec<Write>,
}

#[derive(Default)]
pub(crate) struct Pods {
    kubernetes: Kubernetes,
    bridges: Vec<Process>,
    /// When each arrives, and from which bridge in which life.
    writes: Vec<(u64, (usize, u64), Write)>,
    /// Pods that were placed on a node while it was lost. An operator may have given them up.
    cut_off: BTreeSet<String>,
}

impl Pods {
    /// Every gang is done, and no claim is left.
    pub(super) fn are_done(&self) -> bool {
        let own = &self.kubernetes;
        own.gangs.iter().all(|gang| gang.is_done)
            && own.all(Kind::Claim).next().is_none()
            && self.writes.is_empty()
    }

    /// For the report of a run that is stuck.
    pub(super) fn left(&self) -> impl Iterator<Item = String> {
        let pods = self
            .kubernetes
            .all(Kind::Pod)
            .filter(|(_, pod)| pod["status"]["phase"] != "Succeeded");
        pods.chain(self.kubernetes.all(Kind::Claim))
            .map(|(_, object)| object.to_string())
    }
}

impl Process {
    fn new(client: usize, life: u64) -> Self {
        let settings = Settings {
            start_timeout_ms: START_TIMEOUT_MS,
            ..Settings::default()
        };
        Self {
            client,
            life,
            bridge: Bridge::new(settings),
            ..Self::default()
        }
    }

    fn watch(&mut self, kubernetes: &Kubernetes, most: usize) {
        let Some(watched) = &mut self.watched else {
            for kind in Kind::ALL {
                self.bridge.begin_list(kind);
                kubernetes
                    .all(kind)
                    .for_each(|(_, own)| self.bridge.on_object(kind, own, true));
                self.bridge.end_list(kind);
            }
            self.watched = Some(kubernetes.log.len());
            return;
        };
        for (kind, object, exists) in kubernetes.log[*watched..].iter().take(most) {
            self.bridge.on_object(*kind, object, *exists);
            *watched += 1;
        }
    }
}

impl World<'_> {
    /// In a seventh of the worlds.
    pub(super) fn add_pods(&mut self) {
        let gpus: usize = self
            .machines
            .iter()
            .map(|own| own.full_spec.gpus.len())
            .sum();
        if self.options.seed % 7 != 3 || gpus == 0 {
            return;
        }
        let (mut dice, own) = (Dice::new(self.options.seed, 34), &mut self.pods.kubernetes);
        self.machines
            .iter()
            .for_each(|machine| own.add_node(&machine.full_spec));
        for namespace in QUEUES.into_iter().cycle().take(GANGS) {
            // The limit of a queue leaves room for its largest plain job.
            let plain = self
                .load
                .jobs
                .iter()
                .filter(|job| job.spec.queue == namespace);
            let largest = plain.map(|job| job.spec.min_milligpu() / 1_000).max();
            let most = gpus.min(largest.unwrap_or(0) as usize).min(3);
            let size = 1 + dice.index(most.max(1));
            own.gangs.extend((most > 0).then(|| Gang {
                namespace,
                size,
                has_launcher: size > 1 && dice.chance(500),
                from_ms: dice.between(0, self.options.safety_ms),
                left_ms: dice.between(500, 8_000),
                waited_ms: 0,
                is_done: false,
            }));
        }
        for think_ms in [100, 1_000] {
            let client = self.clients.len();
            self.calendar.at(1_000, Event::ClientActs(client));
            self.clients.push(Client {
                think_ms,
                ..Client::default()
            });
            self.pods.bridges.push(Process::new(client, 0));
        }
    }

    /// What a bridge does next; `None` for any other client.
    pub(super) fn about_pods(&mut self, client: usize) -> Option<Option<(Purpose, Request)>> {
        let number = self
            .pods
            .bridges
            .iter()
            .position(|own| own.client == client)?;
        let (now, is_healed) = (self.now(), self.healing.is_some());
        let is_over = self.pods.are_done() && self.newest.1.jobs.is_empty();
        if is_healed && (number > 0 || is_over) {
            return Some(None);
        }
        let (own, dice) = (&mut self.pods.bridges[number], &mut self.fates.client);
        let mut fault = |per_mille| !is_healed && dice.chance(per_mille);
        if fault(15) {
            *own = Process::new(client, own.life + 1);
        }
        if !matches!(own.calls.front(), Some(Request::ReportPods(_))) {
            let timed = own.writes.drain(..).map(|write| {
                (
                    now + if fault(200) { 4_000 } else { 0 },
                    (number, own.life),
                    write,
                )
            });
            self.pods.writes.extend(timed);
        }
        let request = own.calls.pop_front().unwrap_or_else(|| {
            own.watched = own.watched.filter(|_| !fault(20));
            own.watch(
                &self.pods.kubernetes,
                if fault(600) { 1 } else { usize::MAX },
            );
            Request::ListPods(own.bridge.query())
        });
        Some(Some((Purpose::Bridge(number), request)))
    }

    pub(super) fn on_bridge_answered(
        &mut self,
        number: usize,
        request: &Request,
        answer: Response,
    ) -> Checked {
        if let Request::ReportPods(report) = request {
            for takeover in &report.takeovers {
                let text = format!("{} takes over from {}", takeover.pod.uid, takeover.before);
                self.say(
                    Actor::World,
                    "bridge {} reports",
                    [number as u64, 0, 0, 0],
                    &text,
                );
            }
        }
        let now_ms = EPOCH_MS + self.now();
        let own = &mut self.pods.bridges[number];
        match (answer, request) {
            (Response::Pods(work), _) => {
                let decision = own.bridge.decide(now_ms, *work);
                own.writes = decision.writes;
                own.calls.extend(
                    decision
                        .reports
                        .into_iter()
                        .map(|report| Request::ReportPods(report.into())),
                );
                for spec in decision.submissions {
                    let (key, spec) = (self.draw_key(), Arc::new(spec));
                    self.pods.bridges[number]
                        .calls
                        .push_back(Request::Submit { key, spec });
                }
            }
            (Response::Done(_) | Response::Submitted { .. }, _) => {}
            (Response::Error(error), _) if error.reason == "CLUSTER_NOT_UPGRADED" => {
                own.bridge.look_again()
            }
            (Response::Error(error), Request::Submit { spec, .. })
                if error.kind == ErrorKind::InvalidArgument =>
            {
                own.bridge.on_refused(spec, &error)
            }
            (other, _) => {
                return Err(Violation::new(
                    super::clients::DESERVED,
                    format!("a bridge was answered {other:?}"),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn look_at_pods(&mut self) -> Checked {
        if self.pods.bridges.is_empty() {
            return Ok(());
        }
        let (now, state) = (self.now(), &self.newest.1);
        let cut_off = state
            .pods
            .iter()
            .filter(|(_, id)| state.jobs[*id].fencing.is_some());
        self.pods
            .cut_off
            .extend(cut_off.map(|(uid, _)| uid.clone()));
        for (_, (number, life), write) in
            Vec::from_iter(self.pods.writes.extract_if(.., |own| own.0 <= now))
        {
            let outcome = self.pods.kubernetes.call(&write);
            self.say(
                Actor::World,
                "bridge {} writes",
                [number as u64, 0, 0, 0],
                &format!("{:?} {}: {outcome:?}", write.verb, write.name.1),
            );
            if write.verb == Verb::Bind && outcome == Outcome::Done {
                self.check_binding(&write)?;
            }
            if write.verb == Verb::Delete && outcome == Outcome::Done {
                self.check_deletion(&write.pod)?;
            }
            let is_lost = self.healing.is_none() && self.fates.client.chance(100);
            if let Some(own) = self
                .pods
                .bridges
                .get_mut(number)
                .filter(|own| own.life == life)
            {
                own.bridge
                    .on_outcome(write, if is_lost { Outcome::Lost } else { outcome });
            }
        }
        self.check_owner_results()?;
        self.disturb_pods();
        self.stall_terminations();
        self.pods.kubernetes.control(now, LOOK_MS);
        self.run_kubelets()
    }

    /// No owner of the model fails or is aborted, whatever becomes of its pods.
    fn check_owner_results(&self) -> Checked {
        let mut jobs = self.newest.1.jobs.values().flat_map(|job| &job.spec.pods);
        jobs.try_for_each(|pods| {
            let mut gangs = self.pods.kubernetes.gangs.iter().enumerate();
            let is_true = match pods.owner_result {
                Some(OwnerResult::Succeeded) => gangs.any(|(number, gang)| {
                    gang.is_done && pods.workload.contains(&format!("/gang-{number}/"))
                }),
                Some(OwnerResult::Failed | OwnerResult::Aborted) => false,
                _ => true,
            };
            Violation::unless(is_true, "a workload's result is its owner's", || {
                format!("{pods:?}")
            })
        })
    }

    fn check_binding(&self, write: &Write) -> Checked {
        let (state, node) = (&self.newest.1, text(&write.body["target"]["name"]));
        let job = state.pods.get(&write.pod).and_then(|id| state.job(*id));
        let has_place = job
            .zip(state.node_ids.get(node))
            .is_some_and(|(job, node)| {
                let members = job.spec.pods.as_ref().map_or(&[][..], |own| &own.members);
                state
                    .tasks_on(job, *node)
                    .any(|task| members[task.placement.rank.0 as usize].uid == write.pod)
            });
        Violation::unless(
            has_place || self.pods.cut_off.contains(&write.pod),
            "a pod is bound to a place that it holds",
            || format!("{write:?} with {job:?}"),
        )
    }

    fn check_deletion(&self, uid: &String) -> Checked {
        let (state, objects) = (&self.newest.1, &self.pods.kubernetes.objects);
        let job = state.pods.get(uid).and_then(|id| state.job(*id));
        let phase = job.and_then(|job| Some(&job.attempt.as_ref()?.phase));
        let mut members = job
            .iter()
            .flat_map(|job| &job.spec.pods)
            .flat_map(|own| &own.members);
        let is_bound = members.all(|pod| {
            objects
                .get(&(Kind::Pod, pod.uid.clone()))
                .is_some_and(|own| own["spec"]["nodeName"].is_string())
        });
        let is_undone = matches!(
            phase,
            Some(AttemptPhase::Stopping(AttemptEnd::NotStarted { .. }))
        );
        Violation::unless(
            !(is_bound && is_undone),
            "a gang that is bound has started",
            || format!("{job:?}"),
        )
    }

    /// People delete pods and cordon nodes.
    fn disturb_pods(&mut self) {
        let (own, dice, is_healed) = (
            &mut self.pods.kubernetes,
            &mut self.fates.client,
            self.healing.is_some(),
        );
        let pod = dice.pick(&Vec::from_iter(
            own.all(Kind::Pod).map(|(name, _)| name.clone()),
        ));
        if let Some(name) = pod.filter(|_| !is_healed && dice.chance(30)) {
            own.delete(Kind::Pod, &name);
        }
        let nodes = own
            .all(Kind::Node)
            .map(|(name, node)| (name.clone(), node["spec"]["unschedulable"] == true));
        for (name, is_cordoned) in Vec::from_iter(nodes) {
            if if is_healed {
                is_cordoned
            } else {
                dice.chance(if is_cordoned { 150 } else { 30 })
            } {
                own.patch(
                    Kind::Node,
                    &name,
                    &json!({ "spec": { "unschedulable": !is_cordoned } }),
                );
            }
        }
    }

    /// A run is shorter than the bridge's deadlines, so grace periods are backdated. The minutes between overdue and stuck have passed
    /// once every bridge has seen the first.
    fn stall_terminations(&mut self) {
        let seen = self
            .pods
            .bridges
            .iter()
            .map(|own| own.watched)
            .min()
            .flatten();
        let pods = self
            .pods
            .kubernetes
            .all(Kind::Pod)
            .filter(|_| self.healing.is_none());
        let stalled = Vec::from_iter(pods.filter_map(|(name, pod)| {
            let grace_ends = match pod["metadata"]["deletionTimestamp"].as_str()? {
                STUCK => None,
                OVERDUE => (text(&pod["metadata"]["resourceVersion"])
                    .parse::<usize>()
                    .ok()
                    < seen)
                    .then_some(STUCK),
                _ => self.fates.client.chance(20).then_some(OVERDUE),
            };
            Some((
                name.clone(),
                json!({ "metadata": { "deletionTimestamp": grace_ends? } }),
            ))
        }));
        for (name, patch) in stalled {
            self.pods.kubernetes.patch(Kind::Pod, &name, &patch);
        }
    }

    fn run_kubelets(&mut self) -> Checked {
        let (own, mut used) = (&mut self.pods.kubernetes, BTreeSet::new());
        let live = own
            .all(Kind::Pod)
            .filter(|(_, pod)| !["Succeeded", "Failed"].contains(&text(&pod["status"]["phase"])));
        for (name, pod) in Vec::from_iter(live.map(|(name, pod)| (name.clone(), pod.clone()))) {
            let node = text(&pod["spec"]["nodeName"]);
            let Some(machine) = self.machines.iter().find(|own| own.full_spec.name == node) else {
                continue;
            };
            let (gpu, runs) = (
                own.gpu_of(&pod)
                    .filter(|own| own.0 == node)
                    .map(|own| own.1),
                pod["status"]["phase"] == "Running",
            );
            let grace_ends = text(&pod["metadata"]["deletionTimestamp"]);
            let may_stop = !grace_ends.is_empty()
                && (![OVERDUE, STUCK].contains(&grace_ends) || self.healing.is_some());
            if !machine.power || may_stop && self.fates.client.chance(200) {
                own.remove(Kind::Pod, &name);
            } else if gpu.is_some() || runs {
                let mut plain = machine
                    .keeper
                    .processes
                    .values()
                    .flat_map(|process| &process.launch.gpus);
                let is_own = gpu.is_some_and(|gpu| {
                    used.insert((machine.number, gpu)) && plain.all(|share| share.gpu != gpu)
                });
                Violation::unless(is_own, "a pod has its GPU to itself", || {
                    format!("{pod} has {gpu:?}")
                })?;
                let mut fault =
                    |per_mille| self.healing.is_none() && self.fates.client.chance(per_mille);
                let status = match runs {
                    true if fault(10) => json!({ "phase": "Failed" }),
                    // An image that never comes.
                    _ if runs || pod["status"]["phase"] == "Pending" => continue,
                    _ if fault(30) => json!({ "phase": "Pending" }),
                    _ if fault(40) => {
                        json!({ "phase": "Failed", "reason": "UnexpectedAdmissionError" })
                    }
                    _ => json!({ "phase": "Running" }),
                };
                own.patch(Kind::Pod, &name, &json!({ "status": status }));
            }
        }
        Ok(())
    }
}
