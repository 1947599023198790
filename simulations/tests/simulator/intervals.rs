//! Tests that a periodic policy runs again after its interval, even if no event occurs.

use std::sync::Arc;

use berth_baselines::registry;
use berth_sim::cluster;
use berth_sim::input::InputSource;
use berth_sim::load::{self, ClusterLimits, LoadOptions, TraceFormat};
use berth_world::workload_sim::{self, SimSettings};

const CLUSTER: &str = r#"
[gpu_models.a]

[[pools]]
name = "only"
gpu = "a"
nodes = 1
gpus_per_node = 4
"#;

/// One short job per second, all before the next round, and then no more events.
const JOBS: &str = "job_id,submit_s,user,family,gpus,run_s,end,expected_s
0,0,u,f,1,3,completed,0
1,1,u,f,1,3,completed,0
2,2,u,f,2,3,completed,0
3,3,u,f,4,3,completed,0
";

#[test]
fn jobs_arriving_between_rounds_finish_under_every_policy() {
    for name in registry::NAMES {
        let cluster = cluster::read("c.toml", CLUSTER)
            .expect("it is sound")
            .cluster;
        let source = InputSource::from_bytes("jobs.csv", JOBS).expect("it is in memory");
        let limits = ClusterLimits::from_cluster(&cluster);
        let loaded = load::load(
            TraceFormat::BerthCsv,
            source,
            &LoadOptions::default(),
            &limits,
        );
        let trace = loaded.expect("it is sound").trace;
        let setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
        let mut policy = registry::by_name(name).expect("it is listed");
        let outcome = workload_sim::run(&setting, &mut *policy, &mut workload_sim::ignore_progress)
            .expect("it runs");
        assert_eq!(outcome.unfinished, 0, "{name}");
    }
}
