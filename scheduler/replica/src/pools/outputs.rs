//! Saves the logs and results of pools' drained nodes, which are not terminated until then.
//!
//! They go to the site's store, or else to a *holder*: a node outside the pools. The log has the destination and the
//! outcome. A new leader repeats the order, and agents skip what is saved already.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::Node;
use berth_state::command::{Command, RELEASE_0_5};
use berth_state::operations::{InstancePhase, OperationStep};
use berth_state::outputs::OutputStep;
use berth_types::outputs::{OutputOrder, OutputProgress};
use berth_types::units::pluralise;
use berth_types::{NodeId, StoreAccess};

use crate::leader::Leader;
use crate::object_store::may_use_store;

const ORDER_INTERVAL_MS: u64 = 500;
/// Without progress for this long, another holder is tried, if there is one.
const SWITCH_AFTER_MS: u64 = 60_000;
const MAX_HOLDERS_TRIED: usize = 3;
/// Without progress for this long, the outputs are given up, since an idle machine costs money.
const GIVE_UP_AFTER_MS: u64 = 600_000;

/// The drained nodes whose outputs are not settled.
#[derive(Default)]
pub(super) struct OutputSaves(BTreeMap<NodeId, OutputSave>);

#[derive(Default)]
struct OutputSave {
    drained_ms: u64,
    has_destination: bool,
    /// `None` for the site's store.
    holder: Option<NodeId>,
    tried: BTreeSet<NodeId>,
    /// The session whose answers count.
    session: Option<u64>,
    next_order_ms: u64,
    /// The last answer, with the most bytes that this session has reported.
    progress: OutputProgress,
    progressed_ms: u64,
}

impl OutputSaves {
    pub(super) fn holds_back(&self, node: &Node) -> bool {
        self.0
            .get(&node.id)
            .is_some_and(|save| save.has_destination)
    }
}

impl OutputSave {
    fn loss_text(&self) -> String {
        let jobs = match self.progress.jobs_left {
            Some(count) => pluralise(count, "job"),
            None => "its jobs".to_owned(),
        };
        let reason = match self.progress.error.as_str() {
            "" => "the transfer makes no progress",
            error => error,
        };
        format!("has not saved the logs, results or checkpoints of {jobs}: {reason}")
    }
}

impl Leader<'_> {
    pub(super) fn save_outputs(&mut self) {
        let state = self.state;
        if state.cluster_version < RELEASE_0_5 || !self.config.save_pool_outputs {
            return;
        }
        let mut earlier = std::mem::take(&mut self.pools.outputs.0);
        let phases = [InstancePhase::Running, InstancePhase::Draining];
        for node in self.pools.watched_nodes(state, &phases) {
            if node.lost
                || node.drain.is_none()
                || !node.is_idle()
                || state.has_settled_outputs(node)
            {
                continue;
            }
            let mut save = match earlier.remove(&node.id) {
                Some(save) if save.drained_ms == node.since_ms => save,
                _ => self.begin_save(node, BTreeSet::new()),
            };
            if save.has_destination && save.next_order_ms <= self.now_ms {
                save.next_order_ms = self.now_ms + ORDER_INTERVAL_MS;
                self.advance_save(node, &mut save);
            }
            self.pools.outputs.0.insert(node.id, save);
        }
    }

    fn begin_save(&mut self, node: &Node, mut tried: BTreeSet<NodeId>) -> OutputSave {
        let site = self.config.site_store.as_ref();
        let has_store = site.is_some()
            && may_use_store(
                site,
                self.state.pool_names(),
                &node.spec,
                &StoreAccess::site(""),
            );
        let holder = if has_store {
            None
        } else {
            self.choose_holder(node, &tried)
        };
        tried.extend(holder);
        let has_destination = has_store || holder.is_some();
        if has_destination {
            self.record_output_step(node, OutputStep::Begin(holder));
        }
        OutputSave {
            drained_ms: node.since_ms,
            has_destination,
            holder,
            tried,
            progressed_ms: self.now_ms,
            ..OutputSave::default()
        }
    }

    /// Prefers the node's last holder, so that a new leader continues its transfer. Otherwise spreads the nodes evenly.
    fn choose_holder(&self, node: &Node, tried: &BTreeSet<NodeId>) -> Option<NodeId> {
        let state = self.state;
        if !node.spec.admission.capabilities.object_store
            || !state.copy_stores.contains_key(&node.id)
        {
            return None;
        }
        let mut candidates: Vec<&Node> = state.nodes.values().map(|other| &**other).collect();
        candidates.retain(|other| {
            !other.lost
                && !tried.contains(&other.id)
                && other
                    .spec
                    .admission
                    .may_hold_outputs_of(&node.spec.admission)
                && !self.pools.owns(other)
        });
        // A drained node may be about to be removed.
        if candidates.iter().any(|other| other.drain.is_none()) {
            candidates.retain(|other| other.drain.is_none());
        }
        if let Some(outputs) = state.operations.outputs.get(&node.id)
            && let Some(last) = outputs.moves.last()
            && candidates.iter().any(|other| other.id == last.holder)
        {
            return Some(last.holder);
        }
        let index = (node.id.0 as usize).checked_rem(candidates.len())?;
        Some(candidates[index].id)
    }

    fn advance_save(&mut self, node: &Node, save: &mut OutputSave) {
        let stalled_ms = self.now_ms.saturating_sub(save.progressed_ms);
        if save.progress.jobs_left == Some(0) {
            self.record_output_step(node, OutputStep::Finish(save.holder));
            return;
        }
        if stalled_ms >= GIVE_UP_AFTER_MS {
            self.record_output_step(node, OutputStep::Abandon(save.loss_text()));
            return;
        }
        if stalled_ms >= SWITCH_AFTER_MS
            && save.holder.is_some()
            && save.tried.len() < MAX_HOLDERS_TRIED
            && self.choose_holder(node, &save.tried).is_some()
        {
            *save = self.begin_save(node, std::mem::take(&mut save.tried));
        }

        let state = self.state;
        let order = OutputOrder {
            node: node.name().to_owned(),
            drained_ms: save.drained_ms,
            address: state
                .copy_stores
                .get(&node.id)
                .map(ToString::to_string)
                .unwrap_or_default(),
            holder: save
                .holder
                .and_then(|id| state.name_of_node(id))
                .unwrap_or_default()
                .to_owned(),
        };
        let mut session = self.agents.order_outputs(node.id, order.clone());
        if let Some(holder) = save.holder {
            session = self.agents.order_outputs(holder, order);
        }
        if session != save.session {
            // A restarted agent counts from zero.
            save.progress.bytes = 0;
            save.session = session;
        }
    }

    fn record_output_step(&mut self, node: &Node, step: OutputStep) {
        let step = OperationStep::SaveOutputs {
            node: node.id,
            drained_ms: node.since_ms,
            step,
        };
        self.proposals.push(Command::RecordOperation(step), None);
    }

    pub(crate) fn on_output_progress(&mut self, session: u64, mut progress: OutputProgress) {
        if let Some(node) = self.state.node_named(&progress.node)
            && let Some(save) = self.pools.outputs.0.get_mut(&node.id)
            && save.session == Some(session)
            && save.drained_ms == progress.drained_ms
        {
            if progress.bytes > save.progress.bytes {
                save.progressed_ms = self.now_ms;
            }
            if progress.jobs_left == Some(0) {
                save.next_order_ms = 0;
            }
            progress.bytes = progress.bytes.max(save.progress.bytes);
            save.progress = progress;
        }
    }
}
