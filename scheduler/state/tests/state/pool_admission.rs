//! Tests which jobs fit a cluster whose pools are at their maximum size.

use std::sync::Arc;

use berth_fixtures::{GIB, TestCluster, job, node};
use berth_state::pools::{GrownCluster, PoolStatus};
use berth_types::JobSpec;
use berth_types::pool::{CapacityType, InstanceShape, PoolSpec, ProviderCatalogue};

/// At most two nodes, with one or four GPUs each.
fn pool(capacity_type: CapacityType) -> PoolStatus {
    let shape = |gpus| InstanceShape {
        gpus,
        gpu_model: "a100".into(),
        gpu_mem_bytes: GIB,
        millicpu: 8_000,
        mem_bytes: GIB,
    };
    let mut status = PoolStatus::new(Arc::new(PoolSpec {
        instance_types: vec!["one".into(), "four".into()],
        capacity_types: vec![capacity_type],
        max_nodes: 2,
        ..PoolSpec::default()
    }));
    status.catalogue = Some(Arc::new(ProviderCatalogue {
        shapes: [("one".into(), shape(1)), ("four".into(), shape(4))].into(),
        zones: Vec::new(),
    }));
    status
}

/// Returns the field of the first error.
fn refusal(pool: &PoolStatus, spec: &JobSpec) -> Option<String> {
    let mut cluster = TestCluster::new();
    cluster.add_node(node("login", 0, ""));
    let mut grown = GrownCluster::new(&cluster.state);
    grown.add_pool("p", pool);
    Some(grown.check_fit(spec).err()?[0].field.clone())
}

#[test]
fn instance_types_share_max_nodes_once_they_are_known() {
    let mut pool = pool(CapacityType::OnDemand);
    assert_eq!(refusal(&pool, &job(2, 4_000)), None);
    assert!(refusal(&pool, &job(9, 1_000)).is_some());
    pool.catalogue = None;
    assert_eq!(refusal(&pool, &job(9, 1_000)), None);
}

#[test]
fn future_node_names_count() {
    let pool = pool(CapacityType::OnDemand);
    let mut spec = job(2, 4_000);
    spec.groups[0].nodes = vec!["p-0".into(), "p-1".into()];
    assert_eq!(refusal(&pool, &spec), None);
    spec.groups[0].nodes.pop();
    assert!(refusal(&pool, &spec).is_some());
}

#[test]
fn spot_only_pool_asks_for_spot() {
    let pool = pool(CapacityType::Spot);
    let mut spec = job(1, 1_000);
    assert_eq!(refusal(&pool, &spec).as_deref(), Some("spot"));
    assert_eq!(refusal(&pool, &job(1, 0)), None);
    spec.spot = true;
    assert_eq!(refusal(&pool, &spec), None);
}
