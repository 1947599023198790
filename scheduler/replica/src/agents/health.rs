//! What agents tell of their GPUs: kept in the leader's memory, and made into evidence.

use std::sync::Arc;

use berth_types::health::MAX_EVIDENCE_BYTES;
use berth_types::node::MAX_GPUS;
use berth_types::{
    Evidence, Finding, GpuDigest, GpuEvent, HealthCheck, HealthStage, NodeId, Outage, Sign,
};

use super::Agents;
use super::session::Session;
use crate::leader::Leader;
use berth_state::State;
use berth_state::command::{Command, REQUESTS_SINCE};
use berth_state::health;
use berth_state::health::Surroundings;

/// What drivers advise has words of its own in the log since this cluster version.
const ADVISED_SINCE: u32 = 5;
/// A warning that still holds is repeated so often, which keeps the node suspect.
const WARN_AGAIN_MS: u64 = 600_000;

impl Leader<'_> {
    pub(super) fn on_gpu_event(&mut self, session: u64, event: GpuEvent) {
        let Some(node) = self.agents.node_of(session) else {
            return;
        };
        let findings = match event {
            GpuEvent::Xid { gpu, xid, at_ms } => vec![Finding {
                gpu: Some(gpu),
                evidence: Evidence::Xid { xid, at_ms },
            }],
            GpuEvent::Digests(mut digests) => {
                self.read_pods(session, node, &mut digests);
                let findings = self.on_digests(node, digests);
                self.agents.note_answering(session, node);
                findings
            }
            GpuEvent::Checked {
                check,
                passed,
                mut text,
            } => {
                shorten(&mut text);
                let number = check.number;
                vec![Finding {
                    gpu: check.gpu,
                    evidence: Evidence::Checked {
                        number,
                        passed,
                        text,
                    },
                }]
            }
        };
        self.propose_findings(node, findings);
    }

    /// Proposes a warning about a node as a whole, unless one of this kind was proposed lately.
    pub(super) fn warn_of_node(&mut self, node: NodeId, kind: &'static str, text: String) {
        let last_ms = self.agents.warned_ms.get(&(node, kind));
        if last_ms.is_none_or(|last_ms| self.now_ms >= last_ms + WARN_AGAIN_MS) {
            self.agents.warned_ms.insert((node, kind), self.now_ms);
            let (gpu, evidence) = (None, Evidence::Warning { text });
            self.propose_findings(node, vec![Finding { gpu, evidence }]);
        }
    }

    /// Proposes what is new of them, as the operator's rules weigh it and as all masters can read it.
    pub(super) fn propose_findings(&mut self, node: NodeId, findings: Vec<Finding>) {
        let is_old = self.state.cluster_version < REQUESTS_SINCE;
        let weighed = |Finding { gpu, evidence }| {
            let evidence = match self.config.health.weigh(evidence)? {
                Evidence::Warning { .. } if is_old => return None,
                Evidence::DriverError { .. } if is_old => Evidence::Out(Outage::Unresponsive),
                evidence => evidence,
            };
            Some(Finding { gpu, evidence })
        };
        let news: Vec<Finding> = findings
            .into_iter()
            .filter_map(weighed)
            .filter(|finding| is_news(self.state, node, finding))
            .collect();
        if !news.is_empty() {
            let command = Command::RecordHealth {
                node,
                findings: news,
            };
            self.proposals.push(command, None);
        }
    }

    fn on_digests(&mut self, node: NodeId, mut digests: Vec<GpuDigest>) -> Vec<Finding> {
        digests.truncate(MAX_GPUS);
        let offered = self.state.nodes.get(&node).map_or(0, |n| n.spec.gpus.len());
        digests.retain(|digest| usize::from(digest.gpu) < offered);
        let texts = digests.iter_mut().filter_map(|d| d.occupied.as_mut());
        texts.for_each(shorten);
        let watch = self.agents.watches.entry(node).or_default();
        let mut findings = watch.take(&digests, &Surroundings::of(self.state, node));
        if self.state.cluster_version < ADVISED_SINCE {
            findings.retain_mut(is_known_to_older_masters);
        }
        let newest: Vec<GpuDigest> = watch.newest().cloned().collect();
        self.agents.telemetry.insert(node, Arc::new(newest));
        if self
            .state
            .nodes
            .get(&node)
            .is_some_and(|node| !node.jobs.is_empty())
        {
            self.rounds.want_to_read(self.now_ms);
        }
        findings
    }

    /// Proposes what time alone changes.
    pub(crate) fn watch_health(&mut self) {
        let now_ms = self.now_ms.max(self.state.time_ms);
        let due = health::due(self.state, now_ms);
        let ready = due
            .into_iter()
            .filter(|(node, _)| self.agents.is_connected(*node));
        for (node, gpu) in ready {
            self.proposals
                .push(Command::ReviewHealth { node, gpu }, None);
        }
    }
}

impl Agents {
    fn note_answering(&mut self, session: u64, node: NodeId) {
        let readings = self
            .telemetry
            .get(&node)
            .into_iter()
            .flat_map(|all| all.iter());
        let answering =
            readings.filter(|gpu| gpu.condition == berth_types::GpuCondition::Answering);
        if let Some(session) = self.sessions.get_mut(&session) {
            session.gpus_answer =
                session.spec.simulated_gpus || answering.count() >= session.spec.gpus.len();
        }
    }

    /// A node has registered: nobody reads GPUs any more that it no longer offers.
    pub(super) fn trim_readings(&mut self, state: &State, name: &str) {
        let node = state.node_ids.get(name).and_then(|id| state.nodes.get(id));
        if let Some(node) = node
            && let Some(watch) = self.watches.get_mut(&node.id)
        {
            watch.trim(node.spec.gpus.len());
            let left = watch.newest().cloned().collect();
            self.telemetry.insert(node.id, Arc::new(left));
        }
    }
}

/// An agent's words; more would only make entries large.
fn shorten(text: &mut String) {
    let end = (0..=MAX_EVIDENCE_BYTES.min(text.len())).rfind(|at| text.is_char_boundary(*at));
    text.truncate(end.unwrap_or(0));
}

/// As masters of an older version can read it. False if they cannot.
fn is_known_to_older_masters(finding: &mut Finding) -> bool {
    match &mut finding.evidence {
        Evidence::Out(outage) => {
            if *outage == Outage::RestartRequired {
                *outage = Outage::ResetRequired;
            }
            true
        }
        Evidence::Sign { sign, .. } => *sign != Sign::DrainAdvised,
        Evidence::Xid { .. }
        | Evidence::Back
        | Evidence::Forecast { .. }
        | Evidence::Checked { .. }
        | Evidence::Occupied { .. }
        | Evidence::Warning { .. }
        | Evidence::DriverError { .. } => true,
    }
}

/// False for what the record has: inventories repeat XIDs.
fn is_news(state: &State, node: NodeId, finding: &Finding) -> bool {
    let record = state.health.get(&node).and_then(|h| h.of(finding.gpu));
    match finding.evidence {
        Evidence::Xid { xid, at_ms } => {
            !record.is_some_and(|record| record.xids.contains(&(at_ms, xid)))
        }
        Evidence::Out(outage) => record.and_then(|record| record.out) != Some(outage),
        _ => true,
    }
}

/// Adds tests that the state wants on the node and that the session has not been told of. True if there are any.
pub(super) fn ask_for_tests(state: &State, node: NodeId, session: &mut Session) -> bool {
    let Some(health) = state.health.get(&node) else {
        return false;
    };
    let machine = std::iter::once((None, &health.machine));
    let gpus = health.gpus.iter().map(|(gpu, record)| (Some(*gpu), record));
    let mut added = false;
    for (gpu, record) in machine.chain(gpus) {
        let number = record.tests;
        let check = HealthCheck { gpu, number };
        if record.stage == HealthStage::Testing && session.told_checks.insert(check) {
            session
                .told_checks
                .retain(|told| told.gpu != gpu || told.number == number);
            session.out.checks.push(check);
            added = true;
        }
    }
    added
}
