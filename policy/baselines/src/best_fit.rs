//! `best-fit`: places each worker on the node with the least capacity left afterwards.
//!
//! Source: best fit as Weng et al. compare it (USENIX ATC 2023, section 6.1), after Protean (Hadary et al., OSDI 2020,
//! section 4): `100 * (1 - sum of w * (free - requested) / largest)` over CPUs and GPUs with equal weights, truncated
//! to an integer; the highest score wins. A fraction of a GPU comes from the fullest GPU that it fits on.
//!
//! Jobs start in the order of the queue. Those that start in one round are placed largest first (best fit
//! decreasing; Johnson, Journal of Computer and System Sciences 8, 1974), so that small ones fill gaps instead of
//! breaking up nodes that a larger one needs whole.
//!
//! Deviations:
//! - `largest` is the largest node in service; in the authors' simulator it is 128 CPUs and 8 GPUs.
//! - There, scores are stretched to 0..100 over the nodes that fit before they are compared. That keeps their order.

use berth_policy::packing::cluster::NodeScale;
use berth_policy::packing::node::PackingNode;
use berth_policy::packing::packer::PackingRule;
use berth_policy::packing::request::PackingRequest;

/// The `best-fit` packing rule.
#[derive(Clone, Copy, Debug, Default)]
pub struct BestFit;

impl PackingRule for BestFit {
    fn name(&self) -> &'static str {
        "best-fit"
    }

    fn repacks(&self) -> bool {
        true
    }

    fn score(&self, node: &PackingNode, request: &PackingRequest, scale: NodeScale) -> i32 {
        let cpu_left = f64::from(node.free_millicpu) - f64::from(request.millicpu);
        let gpu_left = node.free_milligpu() as f64 - request.milligpu() as f64;
        let left =
            cpu_left / f64::from(scale.millicpu) * 0.5 + gpu_left / f64::from(scale.milligpu) * 0.5;
        ((1.0 - left) * 100.0) as i32
    }
}
