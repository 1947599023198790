//! Tests that Raft membership changes complete under any leader, and are announced to agents.

use berth_agent_protocol::Directive;
use berth_api::{Request, Response};
use berth_types::{MasterId, MasterInfo};

use crate::cluster::ReplicaCluster;

fn add_request(id: u64, replaces: Option<MasterId>) -> Request {
    let address = format!("127.0.0.1:{}", 7600 + id);
    Request::AddMaster {
        id: MasterId(id),
        info: MasterInfo { address },
        replaces,
    }
}

/// Asserts that the voters soon are masters 1 to `last` except `removed`, with no change still pending.
#[track_caller]
fn assert_voters(cluster: &mut ReplicaCluster, last: u64, removed: &[MasterId]) {
    cluster.run(4_000);
    let expected: Vec<_> = (1..=last)
        .filter(|id| !removed.contains(&MasterId(*id)))
        .collect();
    let status = cluster.replicas[&cluster.leader()].status();
    assert_eq!(status.membership.voters, expected);
    assert_eq!(cluster.state().masters.len(), expected.len());
    assert!(cluster.state().operations.retiring.is_empty());
}

#[test]
fn all_masters_are_replaced_at_once_the_leader_included() {
    for count in [1, 3] {
        let mut cluster = ReplicaCluster::new(count);
        let old: Vec<_> = (1..=count).map(MasterId).collect();
        for id in &old {
            cluster.expect_done(add_request(id.0 + count, Some(*id)));
        }
        for id in &old {
            cluster.add_master(MasterId(id.0 + count), None);
        }
        assert_voters(&mut cluster, 2 * count, &old);
    }
}

#[test]
fn replacement_finishes_whenever_the_leader_dies() {
    // The leader dies at various points of the replacement.
    for after_ms in (20..700).step_by(60) {
        for choose in [ReplicaCluster::leader, ReplicaCluster::follower] {
            let mut cluster = ReplicaCluster::new(3);
            let leader = cluster.leader();
            let old = choose(&cluster);
            cluster.add_master(MasterId(4), None);
            cluster.send_request(leader, add_request(4, Some(old)));
            cluster.run(after_ms);
            cluster.replicas.remove(&leader);
            assert_voters(&mut cluster, 4, &[old]);
        }
    }
}

#[test]
fn existing_voter_can_replace_another_master() {
    let mut cluster = ReplicaCluster::new(4);
    let old = MasterId(1);
    cluster.expect_done(add_request(4, Some(old)));
    assert_voters(&mut cluster, 4, &[old]);
}

#[test]
fn one_call_removes_the_leader_even_if_it_dies() {
    for dies in [false, true] {
        let mut cluster = ReplicaCluster::new(3);
        let id = cluster.leader();
        let call = cluster.send_request(id, Request::RemoveMaster { id });
        cluster.drain_inputs();
        if dies {
            cluster.replicas.remove(&id);
        }
        assert_voters(&mut cluster, 3, &[id]);
        let reply = cluster.replies.get(&call);
        assert_eq!(matches!(reply, Some(Response::Done(_))), !dies, "{reply:?}");
    }
}

#[test]
fn removal_that_risks_quorum_is_rejected() {
    let mut cluster = ReplicaCluster::new(3);
    let dead = cluster.follower();
    cluster.replicas.remove(&dead);
    cluster.run(1_000);
    for id in [cluster.leader(), cluster.follower()] {
        let error = cluster.expect_error(Request::RemoveMaster { id });
        assert_eq!(error.reason, "QUORUM_AT_RISK");
    }
    cluster.expect_done(Request::RemoveMaster { id: dead });
    assert_voters(&mut cluster, 3, &[dead]);
}

#[test]
fn master_blocking_an_upgrade_is_replaced_with_a_warning() {
    let mut cluster = ReplicaCluster::with_old_masters(3, (1..=3).map(MasterId).collect());
    let old = cluster.follower();
    cluster.add_master(MasterId(4), None);
    let text = cluster.expect_done(add_request(4, Some(old)));
    // The log cannot record the replacement yet, so the response says how to finish it after a leader change.
    assert!(
        text.contains(&format!("berth masters remove {old}")),
        "{text}"
    );
    assert_voters(&mut cluster, 4, &[old]);
}

#[test]
fn repeated_replacement_is_not_logged_again() {
    let mut cluster = ReplicaCluster::new(3);
    let old = cluster.follower();
    cluster.expect_done(add_request(4, Some(old)));
    let text = cluster.expect_done(add_request(4, Some(old)));
    assert!(text.contains("nothing to do"), "{text}");
    cluster.add_master(MasterId(4), None);
    assert_voters(&mut cluster, 4, &[old]);
}

#[test]
fn joining_master_replaces_another_and_becomes_voter() {
    let mut cluster = ReplicaCluster::new(3);
    let old = cluster.follower();
    let info = MasterInfo {
        address: "127.0.0.1:7700".into(),
    };
    cluster.replicas.remove(&old);
    cluster.add_master(MasterId(4), None);
    let request = Request::AddMaster {
        id: MasterId(4),
        info,
        replaces: Some(old),
    };
    cluster.expect_done(request);
    cluster.run(4_000);
    let Response::Status(status) = cluster.call(Request::Status) else {
        panic!("expected a status")
    };
    let ids: Vec<_> = status
        .masters
        .iter()
        .map(|master| (master.id.0, master.voter))
        .collect();
    let expected: Vec<_> = (1..=4)
        .filter(|id| *id != old.0)
        .map(|id| (id, true))
        .collect();
    assert_eq!(ids, expected);
    assert_eq!(cluster.replicas[&MasterId(4)].state().masters.len(), 3);
}

/// Returns the lists of master addresses that `directives` contain.
fn announced_masters(directives: &[Directive]) -> Vec<&[String]> {
    let has_masters = |directive: &&Directive| !directive.masters.is_empty();
    directives
        .iter()
        .filter(has_masters)
        .map(|directive| directive.masters.as_slice())
        .collect()
}

#[test]
fn agents_receive_master_addresses_on_connect_and_on_change() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.connect(1, "n1", 1, Vec::new());
    let directives = cluster.take_directives(1);
    let first = ["127.0.0.1:7601", "127.0.0.1:7602", "127.0.0.1:7603"];
    assert_eq!(announced_masters(&directives), [first]);
    assert!(!directives[0].masters.is_empty(), "in the first directive");
    cluster.heartbeat_and_run([1], 1_000);
    let directives = cluster.take_directives(1);
    assert!(!directives.is_empty());
    assert!(
        announced_masters(&directives).is_empty(),
        "unchanged addresses were sent again: {directives:?}"
    );

    let request = Request::AddMaster {
        id: MasterId(4),
        info: MasterInfo {
            address: "127.0.0.1:7700".into(),
        },
        replaces: None,
    };
    cluster.add_master(MasterId(4), None);
    cluster.expect_done(request);
    let grown = [first[0], first[1], first[2], "127.0.0.1:7700"];
    assert_eq!(announced_masters(&cluster.take_directives(1)), [grown]);
    cluster.run(2_000);
    cluster.take_directives(1);
    cluster.expect_done(Request::RemoveMaster { id: MasterId(4) });
    assert_eq!(announced_masters(&cluster.take_directives(1)), [first]);
}
