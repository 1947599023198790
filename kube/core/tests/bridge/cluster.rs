//! A bridge with the masters' state and planner, and kubelets that start every bound pod. Nodes have four GPUs and eight CPUs.

use std::collections::BTreeMap;

use berth_planner::policy::{Proposal, Rest};
use berth_pods::{Bridge, Kind, Outcome as Answer, Settings, Verb};
use berth_state::command::{LogEntry, ProposalTag};
use berth_state::{Command, Job, State, query};
use berth_types::{ApiError, JobId, Outcome, QueueChange};
use serde_json::{Value, json};

use crate::fixture::{asks, with};

#[allow(dead_code, reason = "shared with the planner's tests")]
#[path = "../../../../scheduler/planner/tests/planner/lab.rs"]
pub(crate) mod masters;

pub(crate) const GPU: &str = "nvidia.com/gpu";

pub(crate) struct Cluster {
    pub(crate) masters: masters::Lab,
    pub(crate) outcomes: BTreeMap<JobId, Outcome>,
    /// The API server's. A change here reaches the bridge only at its restart.
    pub(crate) objects: BTreeMap<(Kind, String), Value>,
    /// These, too.
    pub(crate) settings: Settings,
    bridge: Bridge,
    version: u64,
    /// The state that the bridge was last told of.
    told: Option<State>,
}

pub(crate) fn requesting(requests: Value) -> Value {
    json!({ "spec": { "containers": [asks(requests)] } })
}

impl Cluster {
    /// Each node's device plugin offers these resources.
    pub(crate) fn new(nodes: u32, offer: Value) -> Self {
        let mut cluster = Self {
            masters: masters::Lab::new(),
            outcomes: BTreeMap::new(),
            objects: BTreeMap::new(),
            settings: Settings::default(),
            bridge: Bridge::default(),
            version: 0,
            told: None,
        };
        let offer = with(
            offer,
            &json!({ "cpu": "8", "memory": "64Gi", "pods": "110" }),
        );
        let ready = json!([{ "type": "Ready", "status": "True" }]);
        for name in (1..=nodes).map(|number| format!("n{number}")) {
            cluster.masters.add_node(masters::node(&name, 4, "a100"));
            let status = json!({ "conditions": ready, "capacity": offer, "allocatable": offer });
            cluster.patch(Kind::Node, &name, json!({ "status": status }));
        }
        cluster
    }

    pub(crate) fn limit(&mut self, gpus: u64) {
        let change = QueueChange {
            limit_milligpu: Some(gpus * 1_000),
            ..QueueChange::default()
        };
        self.masters.commit(Command::SetQueue {
            name: "vision".into(),
            change,
        });
    }

    /// Creates or changes an object.
    pub(crate) fn patch(&mut self, kind: Kind, name: &str, patch: Value) {
        self.version += 1;
        let meta = json!({ "name": name, "uid": name, "namespace": "vision", "resourceVersion": self.version.to_string() });
        let object = self.objects.entry((kind, name.into())).or_default();
        *object = with(with(object.take(), &patch), &json!({ "metadata": meta }));
        self.bridge.on_object(kind, object, true);
    }

    pub(crate) fn delete(&mut self, kind: Kind, name: &str) {
        let object = self
            .objects
            .remove(&(kind, name.into()))
            .expect("it exists");
        self.bridge.on_object(kind, &object, false);
    }

    pub(crate) fn pod(&mut self, name: &str, patch: Value) {
        let now = jiff::Timestamp::from_millisecond(self.masters.now_ms as i64).expect("a date");
        let spec = json!({ "schedulerName": "berth", "containers": [asks(json!({ GPU: "1" }))] });
        let pod = json!({ "metadata": { "creationTimestamp": now.to_string() }, "spec": spec });
        self.patch(Kind::Pod, name, with(pod, &patch));
    }

    pub(crate) fn exit(&mut self, name: &str, code: i32) {
        let phase = if code == 0 { "Succeeded" } else { "Failed" };
        let containers = json!([{ "state": { "terminated": { "exitCode": code } } }]);
        self.patch(
            Kind::Pod,
            name,
            json!({ "status": { "phase": phase, "containerStatuses": containers } }),
        );
    }

    pub(crate) fn restart_bridge(&mut self) {
        (self.bridge, self.told) = (Bridge::new(self.settings.clone()), None);
        for ((kind, _), object) in &self.objects {
            self.bridge.on_object(*kind, object, true);
        }
    }

    pub(crate) fn job_of(&self, pod: &str) -> &Job {
        &self.masters.state.jobs[&self.masters.state.pods[pod]]
    }

    /// Lets eight seconds pass. Returns the pods that run then.
    pub(crate) fn settle(&mut self) -> Vec<&str> {
        for _ in 0..8 {
            self.masters.now_ms += 1_000;
            self.decide();
            self.plan();
        }
        let running = self
            .objects
            .iter()
            .filter(|(_, pod)| pod["status"]["phase"] == "Running");
        running.map(|((_, name), _)| name.as_str()).collect()
    }

    pub(crate) fn plan(&mut self) {
        let plan = self.masters.plan(&Proposal {
            rest: Rest::InTurn,
            ..Proposal::default()
        });
        self.masters.carry_out(&plan);
    }

    fn decide(&mut self) {
        let (state, now_ms) = (&mut self.masters.state, self.masters.now_ms);
        let before = self.told.replace(state.clone());
        let decision = self
            .bridge
            .decide(now_ms, query::pod_work(state, before.as_ref()));
        let commands = decision
            .reports
            .into_iter()
            .map(|report| Command::RecordPods(report.into()))
            .collect();
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: now_ms,
            commands,
        };
        let finished = berth_state::apply::apply(state, 1, &entry).finished;
        self.outcomes
            .extend(finished.iter().map(|end| (end.job.id, end.outcome)));
        assert_eq!(state.check(), Ok(()));
        for write in decision.writes {
            let (kind, name, body) = (write.kind, &write.name.1, &write.body);
            let mut answer = Answer::Done;
            match (write.verb, self.objects.get(&(kind, name.clone()))) {
                (_, None) => answer = Answer::Missing,
                (Verb::Get, Some(object)) => answer = Answer::Found(object.clone()),
                (Verb::Bind, _) => {
                    let spec = json!({ "nodeName": body["target"]["name"] });
                    self.patch(kind, name, json!({ "metadata": body["metadata"], "spec": spec, "status": { "phase": "Running" } }));
                }
                (Verb::Patch | Verb::PatchStatus, _) => self.patch(kind, name, body.clone()),
                (Verb::Delete, _) => self.delete(kind, name),
                _ => {}
            }
            self.bridge.on_outcome(write, answer);
        }
        for spec in decision.submissions {
            match query::can_ever_fit(&self.masters.state, &spec) {
                Ok(()) => _ = self.masters.submit(spec).expect("it is valid"),
                Err(faults) => self
                    .bridge
                    .on_refused(&spec, &ApiError::faults("JOB_NEVER_FITS", faults)),
            }
        }
    }
}
