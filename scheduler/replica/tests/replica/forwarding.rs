//! Tests of calls that a master forwards to the leader right after it has started.

use std::collections::VecDeque;

use berth_api::{Request, Response};
use berth_raft::RecoveredLog;
use berth_replica::{Effect, Input, PeerMessage, ReplicaConfig};
use berth_types::{DependencyKind, JobDependency, JobId, MasterId, MasterInfo};

use crate::cluster::{ReplicaCluster, gang};

const JOINER: MasterId = MasterId(4);

fn cluster_with_joiner() -> ReplicaCluster {
    let mut cluster = ReplicaCluster::new(3);
    let address = "127.0.0.1:7604".into();
    cluster.expect_done(Request::AddMaster {
        id: JOINER,
        info: MasterInfo { address },
        replaces: None,
    });
    start_joiner(&mut cluster, 0x1111_2222_3333_4444);
    cluster
}

/// Starts the joining master on a disk that hangs, so that it knows the leader and nothing of the log. `proposer`
/// stands for the random id that a master draws at each start.
fn start_joiner(cluster: &mut ReplicaCluster, proposer: u64) {
    let config = ReplicaConfig {
        id: JOINER,
        proposer,
        ..ReplicaConfig::default()
    };
    cluster.hung_disk = Some((JOINER, VecDeque::new()));
    cluster.start_master(config, RecoveredLog::default());
    cluster.run(400);
    assert_eq!(cluster.replicas[&JOINER].state().cluster_id, 0);
}

/// Asks the joining master for a job, and returns the forwarded call instead of delivering it.
fn delayed_forward(cluster: &mut ReplicaCluster, id: u64, job: JobId) -> Vec<Effect> {
    let request = Request::GetJob { job };
    let mut effects = Vec::new();
    let joiner = cluster.replicas.get_mut(&JOINER).unwrap();
    joiner.step(cluster.now_ms, Input::Request { id, request }, &mut effects);
    assert!(matches!(
        effects[..],
        [Effect::SendPeer {
            message: PeerMessage::Forward { .. },
            ..
        }]
    ));
    effects
}

#[test]
fn reply_to_call_from_before_restart_reaches_no_other_client() {
    let mut cluster = cluster_with_joiner();
    let first = cluster.submit(gang(1));
    let second = cluster.submit(gang(2));
    let old_call = 100;
    let new_call = 200;
    let before = delayed_forward(&mut cluster, old_call, first);
    start_joiner(&mut cluster, 0x5555_6666_7777_8888);
    let after = delayed_forward(&mut cluster, new_call, second);
    // The reply to the old call arrives first, and must not be taken for that of the new one.
    for forward in [before, after] {
        cluster.apply_effects(JOINER, forward);
        cluster.run(100);
    }
    let reply = &cluster.replies[&new_call];
    assert!(
        matches!(reply, Response::Job(job) if job.id == second),
        "{reply:?}"
    );
}

/// The joiner does not know the cluster version yet, and must not forward the job in a layout that lacks newer fields.
#[test]
fn job_forwarded_by_newly_joined_master_keeps_its_dependencies() {
    let mut cluster = cluster_with_joiner();
    let job = cluster.submit(gang(1));
    let after = [JobDependency {
        job,
        when: DependencyKind::Ok,
    }];
    let mut spec = gang(1);
    spec.starts.after = after.to_vec();
    let call = cluster.send_submission(JOINER, spec);
    cluster.run(200);
    cluster.resume_disk();
    cluster.run(2_000);
    let reply = &cluster.replies[&call];
    let Response::Submitted { job, .. } = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(cluster.state().jobs[job].spec.starts.after, after);
}
