//! Packing: policies that choose a node for every worker by a score, so that little of the GPUs is left in pieces that
//! nobody can use.
//!
//! One walk, one rule for each policy. [`packer`] goes through the queue in order and seats each job's workers one after the other on
//! the node with the highest score; a [`Rule`] is the score and the choice of GPUs on that node. The rules are those
//! that Weng et al. compare in "Beware of Fragmentation: Scheduling GPU-Sharing Workloads with Fragmentation Gradient
//! Descent" (USENIX ATC 2023), in `berth-baselines`, and [`learned`], which was trained to beat them.
//!
//! Start reading at [`packer`]; [`cluster`] is what rules look at.

pub mod cluster;
pub mod features;
pub mod fragment;
pub mod learned;
pub mod node;
pub mod packer;
pub mod request;
pub mod workload;

pub use fragment::FragmentMeter;
pub use learned::{LearnedPacking, Weights};
pub use packer::{Packer, Rule};
pub use workload::{Typical, Workload};
