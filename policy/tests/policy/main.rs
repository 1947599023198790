//! Integration tests of the policies: alone, in full scheduling rounds, and behind a replica.

mod autoscale;
mod evictions;
mod guarantees;
mod live;
mod offerings;
mod packing;
mod rounds;

#[path = "../../placement/tests/placement/agents.rs"]
mod agents;
// `scripts/*.txt` use berth-planner's script language. `policy NAME` selects the policy for the rounds.
#[path = "../../../scheduler/planner/tests/planner/script.rs"]
mod script;
// Reads golden files and `UPDATE_GOLDEN`, which this crate's lints otherwise forbid.
#[allow(clippy::disallowed_methods, clippy::disallowed_types)]
#[path = "../../../scheduler/planner/tests/planner/scripts.rs"]
mod scripts;

use berth_fixtures as lab;
use berth_planner::Planner;
use berth_planner::policy::Policy;

/// A planner that treats a cluster of any size as large, and so leaves slow work to background passes.
fn large_cluster_planner() -> Planner {
    let min_size = 0;
    Planner::with_background_passes(min_size)
}

fn policy(name: &str) -> Box<dyn Policy> {
    berth_baselines::by_name(name).unwrap_or_else(|error| panic!("{error}"))
}
