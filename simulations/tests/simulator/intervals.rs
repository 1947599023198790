//! Tests that a periodic policy runs again after its interval, even if no event occurs.

use berth_baselines::registry;

use crate::support::{csv_setting, simulate};

const CLUSTER: &str = r#"
[gpu_models.a]

[[pools]]
name = "only"
gpu = "a"
nodes = 1
gpus_per_node = 4
"#;

/// One short job per second, all before the next round, and then no more events.
const JOBS: &str = "\
0,0,u,f,1,3,completed,0
1,1,u,f,1,3,completed,0
2,2,u,f,2,3,completed,0
3,3,u,f,4,3,completed,0
";

#[test]
fn jobs_arriving_between_rounds_finish_under_every_policy() {
    let setting = csv_setting(CLUSTER, JOBS);
    for policy in registry::NAMES {
        assert_eq!(simulate(&setting, policy).unfinished, 0, "{policy}");
    }
}
