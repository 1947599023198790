//! `gpu-clustering`: places workers of the same size on the same nodes.
//!
//! Source: the GPU clustering that Weng et al. compare (USENIX ATC 2023, section 6.1), after Gandiva (Xiao et al., OSDI
//! 2018, section 3.3), which keeps jobs of one size on servers of their own. Sizes are: a fraction of a GPU, one GPU,
//! two GPUs and so on. With `q = 25 * (largest - free) / largest`, from the GPUs of the largest node and the free GPUs
//! of this one, scores are:
//! - only workers of this size run there: `75 + q`;
//! - of this and other sizes: `50 + q`;
//! - none: `25 + q`;
//! - only of other sizes: `q`;
//! - a worker without GPUs: 0 everywhere.
//!
//! Deviations: the largest node in service stands for the authors' 8 GPUs.

use berth_policy::packing::cluster::NodeScale;
use berth_policy::packing::node::PackingNode;
use berth_policy::packing::packer::PackingRule;
use berth_policy::packing::request::PackingRequest;

/// The `gpu-clustering` packing rule.
#[derive(Clone, Copy, Debug, Default)]
pub struct GpuClustering;

impl PackingRule for GpuClustering {
    fn name(&self) -> &'static str {
        "gpu-clustering"
    }

    fn score(&self, node: &PackingNode, request: &PackingRequest, scale: NodeScale) -> i32 {
        let Some(kind) = request.kind() else {
            return 0;
        };
        let runs_same_size = node.workers_by_kind.contains_key(&kind);
        let sizes_running = node.workers_by_kind.len();
        let base = match (runs_same_size, sizes_running) {
            (true, 1) => 75,
            (true, _) => 50,
            (false, 0) => 25,
            (false, _) => 0,
        };
        let largest = u64::from(scale.milligpu);
        let used = largest.saturating_sub(node.free_milligpu());
        base + i32::try_from(25 * used / largest).unwrap_or(25)
    }
}
