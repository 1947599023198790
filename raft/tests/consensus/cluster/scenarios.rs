//! Scripted scenarios, one for each guarantee of the Raft facade.

use berth_raft::MembershipChange::{AddLearner, Promote, Remove};
use berth_raft::{Membership, ProgressKind, ProposeError, RaftConfig, RaftRole};

use super::harness::TestGroup;

/// The default of `RaftConfig::election_ticks`.
const ELECTION_TICKS: usize = 10;

/// Starts a group of `size` voters, and returns it with the id of its elected leader.
fn with_leader(size: u64) -> (TestGroup, u64) {
    let config = RaftConfig {
        snapshot_timeout_ticks: 50,
        ..RaftConfig::default()
    };
    let mut group = TestGroup::new(size, config);
    let leader = elect(&mut group);
    (group, leader)
}

fn elect(group: &mut TestGroup) -> u64 {
    assert!(group.run_until(100, |group| group.leader().is_some()));
    group.deliver_all();
    group.leader().unwrap()
}

fn first_follower(leader: u64) -> u64 {
    if leader == 1 { 2 } else { 1 }
}

fn applied(group: &TestGroup, id: u64) -> u64 {
    group.nodes[&id].applied_index()
}

fn last_applied_data(group: &TestGroup, id: u64) -> &[u8] {
    let (_, data) = group.nodes[&id].applied.last().unwrap();
    data
}

/// Proposes an entry and delivers all messages.
fn replicate(group: &mut TestGroup, leader: u64, data: &str) {
    group.propose(leader, data).unwrap();
    group.deliver_all();
}

#[track_caller]
fn assert_catches_up(group: &mut TestGroup, id: u64, leader: u64, ticks: usize) {
    let caught_up = group.run_until(ticks, |group| applied(group, id) == applied(group, leader));
    assert!(caught_up, "member {id} still lags after {ticks} ticks");
}

#[test]
fn lost_leader_is_replaced_within_two_election_timeouts() {
    for size in [3, 5] {
        let (mut group, leader) = with_leader(size);
        replicate(&mut group, leader, "before");
        group.crash(leader);
        let is_replaced = |group: &TestGroup| group.leader().is_some_and(|id| id != leader);
        assert!(
            group.run_until(2 * ELECTION_TICKS, is_replaced),
            "no new leader in a group of {size}"
        );
        let next = group.leader().unwrap();
        replicate(&mut group, next, "after");
        assert_eq!(last_applied_data(&group, next), b"after");
        group.restart(leader);
        assert_catches_up(&mut group, leader, next, 10);
    }
}

#[test]
fn follower_acknowledges_only_after_its_flush() {
    let (mut group, leader) = with_leader(3);
    group.instant_disks = false;
    let before = applied(&group, leader);
    replicate(&mut group, leader, "x");
    group.flush(leader, 1);
    group.deliver_all();
    assert_eq!(applied(&group, leader), before, "committed by a minority");
    let follower = first_follower(leader);
    assert_eq!(group.nodes[&follower].unflushed.len(), 1);
    group.flush(follower, 1);
    group.deliver_all();
    assert_eq!(applied(&group, leader), before + 1);
}

#[test]
fn one_flush_acknowledges_several_batches() {
    let (mut group, leader) = with_leader(3);
    group.instant_disks = false;
    let before = applied(&group, leader);
    for i in 0..5 {
        replicate(&mut group, leader, &format!("{i}"));
    }
    for id in 1..=3 {
        assert_eq!(group.nodes[&id].unflushed.len(), 5);
        group.flush(id, 5);
    }
    group.deliver_all();
    assert_eq!(applied(&group, leader), before + 5);
}

#[test]
fn member_behind_the_log_tail_gets_a_snapshot() {
    let (mut group, leader) = with_leader(3);
    let slow = first_follower(leader);
    group.crash(slow);
    for i in 0..50 {
        replicate(&mut group, leader, &format!("{i}"));
    }
    assert!(group.compact(leader, 5));
    assert!(!group.compact(leader, 5), "compacted twice at one index");
    assert_eq!(
        group.raft(leader).status().first_index,
        applied(&group, leader) - 5 + 1
    );
    group.restart(slow);
    assert_catches_up(&mut group, slow, leader, 20);
    assert_eq!(group.snapshots_installed, 1);
    assert_eq!(group.nodes[&slow].applied, group.nodes[&leader].applied);

    // The member can restart from the installed snapshot.
    group.crash(slow);
    group.restart(slow);
    assert_catches_up(&mut group, slow, leader, 20);
}

#[test]
fn lost_snapshot_is_resent() {
    let (mut group, leader) = with_leader(3);
    let slow = first_follower(leader);
    group.crash(slow);
    for i in 0..20 {
        replicate(&mut group, leader, &format!("{i}"));
    }
    group.compact(leader, 0);
    group.restart(slow);
    // Drop the first snapshot, and stop short of the snapshot timeout of 50 ticks.
    let mut lost = false;
    for _ in 0..40 {
        group.tick_all();
        while let Some(message) = group.queue.pop_front() {
            if message.snapshot_data().is_some() && !lost {
                lost = true;
            } else {
                group.deliver(message);
            }
        }
    }
    assert!(lost);
    let peers = group.raft(leader).status().peers;
    let peer = peers.iter().find(|peer| peer.id == slow).unwrap();
    assert_eq!(peer.state, ProgressKind::Snapshot);
    // The leader resends the snapshot after its timeout.
    assert_catches_up(&mut group, slow, leader, 60);
}

#[test]
fn members_can_be_added_promoted_and_removed() {
    let (mut group, leader) = with_leader(3);
    replicate(&mut group, leader, "old");
    group.add_blank(4);
    group.change_membership(leader, AddLearner(4)).unwrap();
    // Only one change may be in progress at a time.
    let second = group.change_membership(leader, AddLearner(5));
    assert_eq!(second, Err(ProposeError::Busy));
    group.deliver_all();
    assert_catches_up(&mut group, 4, leader, 20);
    assert_eq!(group.raft(4).membership(), Membership::new([1, 2, 3], [4]));
    assert_eq!(group.nodes[&4].applied, group.nodes[&leader].applied);

    group.change_membership(leader, Promote(4)).unwrap();
    group.deliver_all();
    assert_catches_up(&mut group, 4, leader, 20);

    let removed = first_follower(leader);
    group.change_membership(leader, Remove(removed)).unwrap();
    group.deliver_all();
    assert_catches_up(&mut group, 4, leader, 20);
    let members = group.raft(leader).membership();
    assert_eq!(members.voters.len(), 3);
    assert!(members.voters.contains(&4) && !members.contains(removed));

    // The change survives a restart of all voters, from the log alone.
    for &id in &members.voters {
        group.crash(id);
    }
    for &id in &members.voters {
        group.restart(id);
    }
    assert!(group.run_until(100, |group| group.leader().is_some()));
    let leader = group.leader().unwrap();
    assert_catches_up(&mut group, 4, leader, 20);
    assert_eq!(group.raft(4).membership(), members);
    assert_eq!(group.raft(removed).role(), RaftRole::Follower);
}

#[test]
fn member_joins_by_snapshot() {
    let (mut group, leader) = with_leader(3);
    for i in 0..30 {
        replicate(&mut group, leader, &format!("{i}"));
    }
    group.compact(leader, 0);
    group.add_blank(9);
    group.change_membership(leader, AddLearner(9)).unwrap();
    assert_catches_up(&mut group, 9, leader, 30);
    assert_eq!(group.snapshots_installed, 1);
    assert_eq!(group.raft(9).membership(), Membership::new([1, 2, 3], [9]));
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let (mut group, leader) = with_leader(3);
    let follower = first_follower(leader);
    // Member 2 is already a voter, 7 is not a member, and a leader may not remove itself.
    for change in [AddLearner(2), Promote(2), Remove(7), Remove(leader)] {
        let result = group.change_membership(leader, change);
        assert!(
            matches!(result, Err(ProposeError::Invalid(_))),
            "{change:?}"
        );
    }

    // A valid change is refused by a follower, and accepted by the leader.
    let refused = group.change_membership(follower, AddLearner(4));
    assert_eq!(
        refused,
        Err(ProposeError::NotLeader {
            leader: Some(leader)
        })
    );
    group.change_membership(leader, AddLearner(4)).unwrap();
    group.deliver_all();
    // Member 4 does not exist yet; the change is committed by the voters.
    assert!(group.raft(leader).membership().learners.contains(&4));
}

#[test]
fn leadership_transfers_on_request() {
    let (mut group, leader) = with_leader(3);
    let to = first_follower(leader);
    group.raft(leader).transfer_leader(to);
    group.process_ready(leader);
    assert_eq!(group.propose(leader, "x"), Err(ProposeError::Busy));
    group.deliver_all();
    assert_eq!(group.leader(), Some(to));
    assert_eq!(
        group.propose(leader, "x"),
        Err(ProposeError::NotLeader { leader: Some(to) })
    );
    replicate(&mut group, to, "y");
    assert_eq!(last_applied_data(&group, to), b"y");
}

#[test]
fn partitioned_leader_serves_no_read_and_steps_down() {
    let (mut group, old) = with_leader(3);
    replicate(&mut group, old, "x");
    for other in 1..=3 {
        group.cut_links.insert((old.min(other), old.max(other)));
    }
    let served = group.reads_served;
    group.read(old).unwrap();
    assert!(group.run_until(60, |group| group.leader().is_some_and(|l| l != old)));
    let new = group.leader().unwrap();
    replicate(&mut group, new, "y");
    assert_eq!(group.reads_served, served);
    let has_stepped_down =
        |group: &TestGroup| group.nodes[&old].raft().role() == RaftRole::Follower;
    assert!(group.run_until(30, has_stepped_down));
    group.read(new).unwrap();
    group.deliver_all();
    assert_eq!(group.reads_served, served + 1);

    // After the partition heals, the old leader follows without forcing an election.
    group.cut_links.clear();
    let term = group.raft(new).term();
    assert_catches_up(&mut group, old, new, 30);
    assert_eq!((group.leader(), group.raft(new).term()), (Some(new), term));
}

#[test]
fn too_many_uncommitted_bytes_make_the_leader_busy() {
    let config = RaftConfig {
        max_uncommitted_bytes: 4_096,
        max_size_per_msg: 1_024,
        ..RaftConfig::default()
    };
    let mut group = TestGroup::new(3, config);
    let leader = elect(&mut group);
    group.instant_disks = false;
    let accepted = (0..100)
        .take_while(|_| group.propose(leader, &"x".repeat(256)).is_ok())
        .count();
    assert_eq!(accepted, 4_096 / 256);

    // Committing the entries makes room again.
    for _ in 0..20 {
        group.deliver_all();
        for id in 1..=3 {
            group.flush(id, usize::MAX);
        }
    }
    assert!(group.propose(leader, "again").is_ok());
}

/// The crash loses the commit index, and the removed peer is no longer there to vote.
#[test]
fn last_voter_leads_after_a_crash_just_after_the_removal_of_its_peer() {
    let (mut group, leader) = with_leader(2);
    let peer = first_follower(leader);
    group.change_membership(leader, Remove(peer)).unwrap();
    group.deliver_all();
    group.crash(peer);
    group.crash(leader);
    group.restart(leader);
    assert!(group.run_until(100, |group| group.leader() == Some(leader)));
}
