//! Tests of how often masters take snapshots.

use berth_raft::RecoveredLog;
use berth_replica::{Bootstrap, Input, ReplicaConfig};
use berth_state::codec;
use berth_types::{MasterId, MasterInfo};

use crate::cluster::{ReplicaCluster, gang};

#[test]
fn the_snapshots_of_a_growing_queue_take_linear_time() {
    let id = MasterId(1);
    let address = "127.0.0.1:7601".to_owned();
    let config = ReplicaConfig {
        id,
        proposer: 1,
        bootstrap: Some(Bootstrap {
            cluster_id: 42,
            masters: vec![(id, MasterInfo { address })],
        }),
        snapshot_bytes: 1_000,
        ..ReplicaConfig::default()
    };
    let mut cluster = ReplicaCluster::new(0);
    cluster.policy_paused = true;
    cluster.start_master(config, RecoveredLog::default());
    cluster.run(1_000);

    let mut sizes = Vec::new();
    for _ in 0..500 {
        cluster.submit(gang(1));
        if let Some((index, state)) = cluster.snapshot_request.take() {
            let data = codec::encode_state(&state);
            sizes.push(data.len());
            let taken = Input::SnapshotTaken { index, data };
            cluster.inputs.push_back((id, taken));
        }
    }

    assert!(sizes.len() >= 3, "{sizes:?}");
    let total: usize = sizes.iter().sum();
    assert!(total < 3 * sizes.last().unwrap(), "{sizes:?}");
}
