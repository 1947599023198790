//! `fgd`: the place that adds least to fragmentation.
//!
//! Source: Weng et al., "Beware of Fragmentation: Scheduling GPU-Sharing Workloads with Fragmentation Gradient Descent",
//! USENIX ATC 2023, sections 3 and 4 (algorithm 1). A worker goes where the cluster's fragmentation
//! ([`fragment`]) grows least or falls most. As in the authors' simulator, the score of a place is
//! `100 * sigmoid((F before - F after) / 1000)`, cut to an integer, and a part of a GPU goes to the GPU of the node with
//! the best score, ties to the first.
//!
//! Deviations:
//! - Typical workers are those of the newest 2,000 unfinished jobs, looked at again after every 100 submissions,
//!   unless a workload is given. The published figures take the distribution of the whole list, which a scheduler does
//!   not know in advance: reproducing them gives it.
//! - `F` is exact, in integers.

use berth_planner::policy::View;
use berth_policy::packing::cluster::{Fleet, Scale};
use berth_policy::packing::fragment::{self, Gauge};
use berth_policy::packing::node::Seat;
use berth_policy::packing::packer::Rule;
use berth_policy::packing::request::Ask;
use berth_policy::packing::workload::{Typical, Workload};
use berth_types::MILLI;
use rand_chacha::ChaCha8Rng;

/// Fragmentation gradient descent.
#[derive(Clone, Debug, Default)]
pub struct Fgd {
    typical: Typical,
    gauge: Gauge,
}

impl Fgd {
    /// By what jobs typically ask for.
    pub fn new(typical: Typical) -> Self {
        Self {
            typical,
            gauge: Gauge::default(),
        }
    }

    /// Takes this workload as what is typical.
    pub fn with_workload(workload: Workload) -> Self {
        Self::new(Typical::given(workload))
    }

    /// The best GPUs and their score.
    fn best(&self, seat: &Seat, ask: &Ask) -> (i32, Vec<u16>) {
        let before = fragment::of_seat(&self.gauge, seat);
        seat.best_gpus(ask, |free| {
            let millicpu = seat.millicpu - ask.millicpu;
            let after = self.gauge.node(&seat.parts, millicpu, free);
            let gained = before as f64 - after as f64;
            let gained = gained / (self.gauge.weight() as f64 * f64::from(MILLI));
            (100.0 / (1.0 + (-gained).exp())) as i32
        })
    }
}

impl Rule for Fgd {
    fn name(&self) -> &'static str {
        "fgd"
    }

    fn observe(&mut self, view: &View, fleet: &Fleet) -> bool {
        let is_known = self.gauge.covers(fleet.models());
        let Some(workload) = self.typical.renew(&view.state, is_known) else {
            return false;
        };
        self.gauge = Gauge::new(&workload, fleet.models());
        true
    }

    fn score(&self, seat: &Seat, ask: &Ask, _scale: Scale) -> i32 {
        self.best(seat, ask).0
    }

    fn gpus(&self, seat: &Seat, ask: &Ask, _rng: &mut ChaCha8Rng) -> Vec<u16> {
        self.best(seat, ask).1
    }
}
