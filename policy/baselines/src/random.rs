//! `random`: any node and GPU that fits. The floor against which other policies are measured.
//!
//! Source: the random placement that Weng et al. compare (USENIX ATC 2023, section 6.1): uniform over the nodes where
//! the worker fits. A fraction of a GPU comes from any GPU that it fits on, also uniformly.

use berth_policy::packing::cluster::NodeScale;
use berth_policy::packing::node::PackingNode;
use berth_policy::packing::packer::{CachedScore, PackingRule};
use berth_policy::packing::request::PackingRequest;
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::Rng;

/// The `random` packing rule.
#[derive(Clone, Copy, Debug, Default)]
pub struct RandomFit;

impl PackingRule for RandomFit {
    fn name(&self) -> &'static str {
        "random"
    }

    fn score(&self, _node: &PackingNode, _request: &PackingRequest, _scale: NodeScale) -> i32 {
        0
    }

    fn pick_gpus(
        &self,
        node: &PackingNode,
        request: &PackingRequest,
        rng: &mut ChaCha8Rng,
    ) -> Vec<u16> {
        if !request.is_fraction() {
            return node.tightest_gpus(request);
        }
        let fitting: Vec<u16> = node.eligible_gpus(request).collect();
        random_index(fitting.len(), rng)
            .map(|nth| vec![fitting[nth]])
            .unwrap_or_default()
    }

    fn pick_node(&self, scores: &[CachedScore], rng: &mut ChaCha8Rng) -> Option<usize> {
        let mut fitting = (0..scores.len()).filter(|&index| scores[index].score().is_some());
        let nth = random_index(fitting.clone().count(), rng)?;
        fitting.nth(nth)
    }
}

/// Returns a value in `0..count`, or `None` if `count` is 0. The bias is at most `count / 2^64`.
fn random_index(count: usize, rng: &mut ChaCha8Rng) -> Option<usize> {
    let index = (u128::from(rng.next_u64()) * count as u128) >> 64;
    (count > 0).then_some(index as usize)
}
