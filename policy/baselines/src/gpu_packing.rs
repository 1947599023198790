//! `gpu-packing`: prefers partly used GPUs, then partly used nodes, to free ones.
//!
//! Source: the GPU packing that Weng et al. compare (USENIX ATC 2023, section 6.1), after MLaaS in the wild (Weng et
//! al., NSDI 2022, section 6). With `n` GPUs on a node, scores are:
//! - the node is empty: `33 - n`, at least `n`;
//! - the worker takes `k` free GPUs of a partly used node: `50 - k`, at least 33;
//! - it fits on partly used GPUs: 100 minus a tenth of their free percentage, at least 50;
//! - a worker without GPUs: 0 everywhere.

use berth_policy::packing::cluster::NodeScale;
use berth_policy::packing::node::PackingNode;
use berth_policy::packing::packer::PackingRule;
use berth_policy::packing::request::PackingRequest;
use berth_types::MILLI;

/// The scores that separate empty nodes from partly used ones, and those from partly used GPUs.
const USED_NODE_SCORE: i32 = 33;
const USED_GPU_SCORE: i32 = 50;

/// The `gpu-packing` packing rule.
#[derive(Clone, Copy, Debug, Default)]
pub struct GpuPacking;

impl PackingRule for GpuPacking {
    fn name(&self) -> &'static str {
        "gpu-packing"
    }

    fn score(&self, node: &PackingNode, request: &PackingRequest, _scale: NodeScale) -> i32 {
        if request.gpus == 0 {
            return 0;
        }
        let gpus = as_score(node.free_per_gpu.len());
        if node.whole_gpus() == node.free_per_gpu.len() {
            return (USED_NODE_SCORE - gpus).max(gpus);
        }
        let taken = node.tightest_gpus(request);
        let free = || taken.iter().map(|&gpu| node.free_per_gpu[usize::from(gpu)]);
        let whole = as_score(free().filter(|&free| free == MILLI).count());
        if whole > 0 {
            return (USED_GPU_SCORE - whole).max(USED_NODE_SCORE);
        }
        let free_pct: u32 = free().map(|free| free * 100 / MILLI).sum();
        (100 - as_score((free_pct / 10) as usize)).max(USED_GPU_SCORE)
    }
}

fn as_score(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}
