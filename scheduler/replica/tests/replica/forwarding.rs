//! Calls that a master forwards to the leader right after it has started.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_raft::Recovered;
use berth_replica::{Effect, Input, PeerMessage, Replica, ReplicaConfig};
use berth_types::{Dependency, JobId, MasterId, MasterInfo, When};

use crate::cluster::{Cluster, gang};

const JOINER: MasterId = MasterId(4);

fn cluster_with_joiner() -> Cluster {
    let mut cluster = Cluster::new(3);
    let address = "127.0.0.1:7604".into();
    cluster.must(Request::AddMaster {
        id: JOINER,
        info: MasterInfo { address },
        replaces: None,
    });
    start_joiner(&mut cluster, 0x1111_2222_3333_4444);
    cluster
}

/// Starts the joining master on a disk that hangs, so that it knows the leader and nothing of the log.
fn start_joiner(cluster: &mut Cluster, proposer: u64) {
    let config = ReplicaConfig {
        id: JOINER,
        proposer,
        ..ReplicaConfig::default()
    };
    let (replica, effects) = Replica::new(config, Recovered::default()).unwrap();
    cluster.replicas.insert(JOINER, replica);
    cluster.hung = Some((JOINER, VecDeque::new()));
    cluster.carry_out(JOINER, effects);
    cluster.run(400);
    assert_eq!(cluster.replicas[&JOINER].state().cluster_id, 0);
}

/// Asks the joining master for a job, and returns the forwarded call instead of delivering it.
fn delayed_forward(cluster: &mut Cluster, id: u64, job: JobId) -> Vec<Effect> {
    let (request, mut effects) = (Request::GetJob { job }, Vec::new());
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
fn an_answer_to_a_call_from_before_a_restart_reaches_no_other_client() {
    let mut cluster = cluster_with_joiner();
    let [first, second] = [1, 2].map(|workers| cluster.submit(cluster.leader(), gang(workers)));
    let before = delayed_forward(&mut cluster, 100, first);
    start_joiner(&mut cluster, 0x5555_6666_7777_8888);
    let after = delayed_forward(&mut cluster, 200, second);
    for forward in [before, after] {
        cluster.carry_out(JOINER, forward);
        cluster.run(100);
    }
    let reply = &cluster.replies[&200];
    assert!(
        matches!(reply, Response::Job(job) if job.id == second),
        "{reply:?}"
    );
}

#[test]
fn a_job_keeps_its_dependencies_through_a_master_that_has_just_joined() {
    let mut cluster = cluster_with_joiner();
    let job = cluster.submit(cluster.leader(), gang(1));
    let after = [Dependency {
        job,
        when: When::Ok,
    }];
    let mut spec = gang(1);
    spec.starts.after = after.to_vec();
    let (key, spec) = (cluster.key(), Arc::new(spec));
    let call = cluster.call(JOINER, Request::Submit { key, spec });
    cluster.run(200);
    cluster.unhang();
    cluster.run(2_000);
    let reply = &cluster.replies[&call];
    let Response::Submitted { job, .. } = reply else {
        panic!("{reply:?}")
    };
    assert_eq!(cluster.state().jobs[job].spec.starts.after, after);
}
