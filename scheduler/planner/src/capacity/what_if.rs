//! A cluster as it would be: with nodes that there are not, and jobs where they do not run.

use berth_state::apply::apply;
use berth_state::command::{Bundle, Command, LogEntry, ProposalTag};
use berth_types::{JobId, NodeId, NodeSpec};

use crate::policy::View;

/// A view that changes as the replicated state would.
#[derive(Clone, Debug)]
pub struct WhatIf {
    view: View,
    changes: u64,
}

impl WhatIf {
    /// What there is now.
    pub fn new(view: &View) -> Self {
        Self {
            view: view.clone(),
            changes: 0,
        }
    }

    /// The same once these jobs are in these queues.
    pub fn with_moves(view: &View, moves: &[(JobId, String)]) -> Self {
        let mut moved = Self::new(view);
        moved.change(Command::MoveJobs(moves.to_vec()));
        // Policies go by the numbers of events, which the log has yet to give.
        (moved.view.state.events, moved.view.state.next_event) =
            (view.state.events.clone(), view.state.next_event);
        moved
    }

    /// What there would be.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// A node joins. `None` if it is refused.
    pub fn join(&mut self, spec: NodeSpec) -> Option<NodeId> {
        let name = spec.name.clone();
        self.change(Command::RegisterNode {
            spec: spec.into(),
            incarnation: 1,
        });
        self.view.state.node_named(&name).map(|node| node.id)
    }

    /// Jobs start and stop. What is refused stays as it was.
    pub fn carry_out(&mut self, bundles: Vec<Bundle>) {
        if !bundles.is_empty() {
            self.change(Command::ApplyPlan { plan: 0, bundles });
        }
    }

    fn change(&mut self, command: Command) {
        self.changes += 1;
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: self.view.now_ms,
            commands: vec![command],
        };
        apply(&mut self.view.state, self.changes, &entry);
    }
}
