//! `dot-product`: picks the node whose free capacity has the smallest dot product with the request.
//!
//! Source: Weng et al. (USENIX ATC 2023, section 6.1), after Tetris (Grandl et al., "Multi-resource packing for cluster
//! schedulers", SIGCOMM 2014, section 3.2): `100 * (1 - (free . requested) / 2)` over CPUs and GPUs as fractions of the
//! largest node, truncated to an integer; the highest score wins.
//!
//! Deviations: the largest node in service stands for the authors' 128 CPUs and 8 GPUs. Tetris itself prefers the
//! larger dot product; this module reproduces the variant of Weng et al.

use berth_policy::packing::cluster::NodeScale;
use berth_policy::packing::node::PackingNode;
use berth_policy::packing::packer::PackingRule;
use berth_policy::packing::request::PackingRequest;

/// The `dot-product` packing rule.
#[derive(Clone, Copy, Debug, Default)]
pub struct DotProduct;

impl PackingRule for DotProduct {
    fn name(&self) -> &'static str {
        "dot-product"
    }

    fn score(&self, node: &PackingNode, request: &PackingRequest, scale: NodeScale) -> i32 {
        let cpus = f64::from(scale.millicpu);
        let gpus = f64::from(scale.milligpu);
        let cpu = f64::from(node.free_millicpu) / cpus * (f64::from(request.millicpu) / cpus);
        let gpu = node.free_milligpu() as f64 / gpus * (request.milligpu() as f64 / gpus);
        (100.0 * (1.0 - (cpu + gpu) / 2.0)) as i32
    }
}
