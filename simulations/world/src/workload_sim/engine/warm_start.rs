//! Starts a run from a cluster that is already busy: running jobs are put in their recorded placements before
//! scheduling begins.

use std::collections::BTreeSet;

use berth_planner::policy::{
    BackfillMode, ClusterSnapshot, PolicyAction, Proposal, ProposedBundle,
};
use berth_state::command::Command;
use berth_types::{NodeDrain, NodeId};

use super::{SimEngine, WorkloadSimError, job_id};
use crate::workload_sim::settings::WarmStart;

impl<'a> SimEngine<'a> {
    /// The configured warm start, unless it has been applied.
    pub(super) fn pending_warm_start(&self) -> Option<&'a WarmStart> {
        self.settings
            .warm_start
            .as_ref()
            .filter(|_| !self.has_warm_started)
    }

    /// Places the running jobs, drains the listed nodes and requests the first round.
    pub(super) fn apply_warm_start(
        &mut self,
        start: &WarmStart,
        now_ms: u64,
    ) -> Result<(), WorkloadSimError> {
        self.has_warm_started = true;
        let bundles = start.running.iter().map(|(index, slots)| ProposedBundle {
            actions: vec![PolicyAction::Start {
                job: job_id(*index),
                workers: None,
                slots: Some(slots.clone()),
            }],
            score: 0.0,
            reason: "it runs there".to_owned(),
        });
        let proposal = Proposal {
            bundles: bundles.collect(),
            backfill: BackfillMode::Greedy,
            ..Proposal::default()
        };
        let view = ClusterSnapshot {
            round: 0,
            seed: self.settings.seed,
            now_ms,
            state: self.log.state.clone(),
            estimates: self.estimates.clone(),
            pools: self.pools.snapshot(&self.settings.cluster),
            telemetry: Default::default(),
        };
        let limits = berth_planner::PlanLimits {
            max_starts: usize::MAX,
            ..self.settings.limits.clone()
        };
        let plan = berth_planner::plan(&view, &proposal, &limits);
        drop(view);
        self.apply_plan(plan, now_ms)?;
        self.set_site(now_ms)?;
        let state = &self.log.state;
        let drained = start
            .drained
            .iter()
            .filter_map(|name| state.node_named(name));
        let drained: BTreeSet<NodeId> = drained.map(|node| node.id).collect();
        let commands: Vec<Command> = drained
            .iter()
            .map(|&node| Command::SetDrain {
                node,
                drain: Some(NodeDrain {
                    reason: "out of service from here on".to_owned(),
                    evict: false,
                }),
            })
            .collect();
        if !commands.is_empty() {
            let applied = self.log.commit(now_ms, commands)?;
            self.on_applied(&applied, now_ms, None)?;
            self.meter.update(&self.log.state, &drained);
        }
        self.request_round(now_ms);
        Ok(())
    }
}
