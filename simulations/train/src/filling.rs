//! A cluster that fills up with recorded workers until it is full, without the rest of the simulator.
//!
//! As in Weng et al. (USENIX ATC 2023, section 6), workers come one at a time, start at once or never, and never leave. A test
//! holds what comes out equal to the simulator's.

use std::path::Path;
use std::sync::Arc;

use berth_baselines::Fgd;
use berth_planner::ClusterSnapshot;
use berth_planner::estimate::JobEstimates;
use berth_policy::packing::request::PackingRequest;
use berth_policy::packing::{
    BinPacker, LearnedPacking, PackingRule, PackingWeights, TypicalWorkload, WorkloadSource,
};
use berth_sim::reproduce::openb::{POD_LISTS, PackingExperiment};
use berth_sim::runner::in_parallel;
use berth_state::apply::apply;
use berth_state::command::ProposalTag;
use berth_state::{Command, LogEntry, State};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::SeedableRng;

use crate::workloads::traces;

/// What has arrived while it is looked at what is unallocated, as shares of the cluster.
const LOOKED_AT: std::ops::Range<f64> = 0.955..1.045;

/// A recorded order of workers for a cluster that starts empty.
#[derive(Debug)]
pub struct Filling {
    view: ClusterSnapshot,
    asks: Vec<PackingRequest>,
    workload: TypicalWorkload,
    milligpu: f64,
    /// What `fgd` leaves unallocated.
    by_fgd: f64,
}

impl Filling {
    /// Prepares a recorded order.
    pub fn new(packing: &PackingExperiment) -> Self {
        let nodes = packing.cluster.nodes.iter();
        let commands = nodes.map(|node| Command::RegisterNode {
            spec: Arc::new(node.clone()),
            incarnation: 1,
        });
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: 1,
            commands: commands.collect(),
        };
        let mut state = State::new();
        apply(&mut state, 1, &entry);
        let groups = packing.trace.jobs.iter().flat_map(|job| &job.spec.groups);
        let mut filling = Self {
            view: ClusterSnapshot {
                round: 0,
                seed: 0,
                now_ms: 1,
                state,
                estimates: JobEstimates::new(),
                pools: Arc::default(),
                telemetry: Default::default(),
            },
            asks: groups.map(PackingRequest::for_worker).collect(),
            workload: packing.workload.clone(),
            milligpu: packing.cluster.milligpu() as f64,
            by_fgd: 1.0,
        };
        let fgd = Fgd::with_workload(filling.workload.clone());
        filling.by_fgd = filling.unallocated(fgd, LOOKED_AT);
        filling
    }

    /// Of all lists with orders of these seeds, list by list.
    ///
    /// # Errors
    /// If a file is missing or wrong.
    pub fn all(seeds: &[u64], threads: usize) -> anyhow::Result<Vec<Self>> {
        let traces: &Path = &traces()?;
        in_parallel(threads, POD_LISTS.len() * seeds.len(), &|turn| {
            let list = POD_LISTS[turn / seeds.len()];
            let seed = seeds[turn % seeds.len()];
            Ok(Self::new(&PackingExperiment::read(traces, list, seed)?))
        })
    }

    /// The share of all GPUs that a rule leaves unallocated: the mean over those who come while so much has arrived, in shares of
    /// the cluster.
    pub fn unallocated(&self, rule: impl PackingRule, arrived: std::ops::Range<f64>) -> f64 {
        let mut so_far = 0;
        let shares = self.asks.iter().map(|ask| {
            so_far += ask.milligpu();
            so_far as f64 / self.milligpu
        });
        let shares: Vec<f64> = shares.take_while(|share| *share < arrived.end).collect();
        let asks: Vec<&PackingRequest> = self.asks.iter().take(shares.len()).collect();
        let mut random = ChaCha8Rng::seed_from_u64(0);
        let seated = BinPacker::new(rule).fill(&self.view, &asks, &mut random);
        let mut used = 0;
        let mut sum = 0.0;
        let mut count = 0.0;
        for ((ask, share), is_seated) in asks.iter().zip(shares).zip(seated) {
            used += if is_seated { ask.milligpu() } else { 0 };
            if share >= arrived.start {
                sum += 1.0 - used as f64 / self.milligpu;
                count += 1.0;
            }
        }
        sum / f64::max(count, 1.0)
    }

    /// What these weights leave, relative to `fgd`.
    pub fn cost(&self, weights: &PackingWeights) -> f64 {
        let typical = WorkloadSource::fixed(self.workload.clone());
        let rule = LearnedPacking::new(*weights, typical);
        self.unallocated(rule, LOOKED_AT) / self.by_fgd
    }
}
