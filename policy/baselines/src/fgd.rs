//! `fgd`: picks the placement that adds least to fragmentation.
//!
//! Source: Weng et al., "Beware of Fragmentation: Scheduling GPU-Sharing Workloads with Fragmentation Gradient
//! Descent", USENIX ATC 2023, sections 3 and 4 (algorithm 1). A worker goes where the cluster's fragmentation
//! ([`fragment`]) grows least or falls most. As in the authors' simulator, the score of a placement is
//! `100 * sigmoid((F before - F after) / 1000)`, truncated to an integer, where `F` is the fragmentation in milli-GPUs.
//! A fraction of a GPU goes to the node's best-scoring GPU, or to the first of several.
//!
//! Deviations:
//! - Typical workers are those of the newest 2,000 unfinished jobs, sampled again after every 100 submissions,
//!   unless a workload is given. The published results use the distribution of the whole trace, which a scheduler does
//!   not know in advance: the reproduction supplies it.
//! - `F` is exact, in integers.

use berth_planner::policy::ClusterSnapshot;
use berth_policy::packing::cluster::{NodeScale, PackingCluster};
use berth_policy::packing::fragment::{self, FragmentationModel};
use berth_policy::packing::node::PackingNode;
use berth_policy::packing::packer::PackingRule;
use berth_policy::packing::request::PackingRequest;
use berth_policy::packing::workload::{TypicalWorkload, WorkloadSource};
use berth_types::MILLI;
use rand_chacha::ChaCha8Rng;

/// Fragmentation gradient descent.
#[derive(Clone, Debug, Default)]
pub struct Fgd {
    workload_source: WorkloadSource,
    model: FragmentationModel,
}

impl Fgd {
    pub fn new(workload_source: WorkloadSource) -> Self {
        Self {
            workload_source,
            model: FragmentationModel::default(),
        }
    }

    /// Uses a fixed typical workload.
    pub fn with_workload(workload: TypicalWorkload) -> Self {
        Self::new(WorkloadSource::fixed(workload))
    }

    /// Returns the best score on `node`, and its GPUs.
    fn best_gpus(&self, node: &PackingNode, request: &PackingRequest) -> (i32, Vec<u16>) {
        let before = fragment::node_fragmentation(&self.model, node);
        node.best_gpus(request, |free| {
            let millicpu = node.free_millicpu - request.millicpu;
            let after = self.model.of_node(&node.gpu_groups, millicpu, free);
            // The model scales `F` by its weight to keep it an integer.
            let unit = self.model.weight() as f64 * f64::from(MILLI);
            let reduction = (before as f64 - after as f64) / unit;
            (100.0 / (1.0 + (-reduction).exp())) as i32
        })
    }
}

impl PackingRule for Fgd {
    fn name(&self) -> &'static str {
        "fgd"
    }

    fn observe(&mut self, view: &ClusterSnapshot, cluster: &PackingCluster) -> bool {
        let is_current = self.model.covers(cluster.models());
        let Some(workload) = self.workload_source.refresh(&view.state, is_current) else {
            return false;
        };
        self.model = FragmentationModel::new(&workload, cluster.models());
        true
    }

    fn score(&self, node: &PackingNode, request: &PackingRequest, _scale: NodeScale) -> i32 {
        let (score, _) = self.best_gpus(node, request);
        score
    }

    fn pick_gpus(
        &self,
        node: &PackingNode,
        request: &PackingRequest,
        _rng: &mut ChaCha8Rng,
    ) -> Vec<u16> {
        let (_, gpus) = self.best_gpus(node, request);
        gpus
    }
}
