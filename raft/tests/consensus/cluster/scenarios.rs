//! Scripted scenarios, one for each guarantee of the Raft facade.

use berth_raft::{Membership, MembershipChange, ProgressKind, ProposeError, RaftConfig, RaftRole};

use super::harness::TestGroup;

fn new_group(size: u64) -> TestGroup {
    TestGroup::new(
        size,
        RaftConfig {
            snapshot_timeout_ticks: 50,
            ..RaftConfig::default()
        },
    )
}

fn with_leader(size: u64) -> (TestGroup, u64) {
    let mut group = new_group(size);
    assert!(group.run_until(100, |group| group.leader().is_some()));
    group.deliver_all();
    let leader = group.leader().unwrap();
    (group, leader)
}

fn applied(group: &TestGroup, id: u64) -> u64 {
    group.nodes[&id].applied.last().map_or(0, |(i, _)| *i)
}

#[test]
fn lost_leader_is_replaced_within_two_election_timeouts() {
    for size in [3, 5] {
        let (mut group, leader) = with_leader(size);
        group.propose(leader, "before").unwrap();
        group.deliver_all();
        group.crash(leader);
        assert!(
            group.run_until(2 * 10, |group| group.leader().is_some_and(|l| l != leader)),
            "of {size}"
        );
        let next = group.leader().unwrap();
        group.propose(next, "after").unwrap();
        group.deliver_all();
        assert_eq!(group.nodes[&next].applied.last().unwrap().1, "after");
        group.restart(leader);
        assert!(group.run_until(10, |group| applied(group, leader) == applied(group, next)));
    }
}

#[test]
fn follower_acknowledges_only_after_its_flush() {
    let (mut group, leader) = with_leader(3);
    group.instant_disks = false;
    let before = applied(&group, leader);
    group.propose(leader, "x").unwrap();
    group.deliver_all();
    group.flush(leader, 1);
    group.deliver_all();
    assert_eq!(applied(&group, leader), before, "one flush is no majority");
    let follower = (1..=3).find(|id| *id != leader).unwrap();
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
        group.propose(leader, &format!("{i}")).unwrap();
        group.deliver_all();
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
    let slow = (1..=3).find(|id| *id != leader).unwrap();
    group.crash(slow);
    for i in 0..50 {
        group.propose(leader, &format!("{i}")).unwrap();
        group.deliver_all();
    }
    assert!(group.compact(leader, 5));
    assert!(!group.compact(leader, 5), "the same snapshot twice");
    assert_eq!(
        group.raft(leader).status().first_index,
        applied(&group, leader) - 5 + 1
    );
    group.restart(slow);
    assert!(group.run_until(20, |group| applied(group, slow) == applied(group, leader)));
    assert_eq!(group.installs, 1);
    let state = group.nodes[&leader].applied.clone();
    assert_eq!(group.nodes[&slow].applied, state);
    group.crash(slow);
    group.restart(slow);
    assert!(
        group.run_until(20, |group| applied(group, slow) == applied(group, leader)),
        "it lives on after a snapshot"
    );
}

#[test]
fn lost_snapshot_is_resent() {
    let (mut group, leader) = with_leader(3);
    let slow = (1..=3).find(|id| *id != leader).unwrap();
    group.crash(slow);
    for i in 0..20 {
        group.propose(leader, &format!("{i}")).unwrap();
        group.deliver_all();
    }
    group.compact(leader, 0);
    group.restart(slow);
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
    let peer = group
        .raft(leader)
        .status()
        .peers
        .iter()
        .find(|p| p.id == slow)
        .copied()
        .unwrap();
    assert_eq!(peer.state, ProgressKind::Snapshot);
    assert!(
        group.run_until(60, |group| applied(group, slow) == applied(group, leader)),
        "the timeout has it sent again"
    );
}

#[test]
fn members_can_be_added_promoted_and_removed() {
    let (mut group, leader) = with_leader(3);
    group.propose(leader, "old").unwrap();
    group.deliver_all();
    group.add_blank(4);
    group
        .change_membership(leader, MembershipChange::AddLearner(4))
        .unwrap();
    let second = group.change_membership(leader, MembershipChange::AddLearner(5));
    assert_eq!(second, Err(ProposeError::Busy));
    group.deliver_all();
    assert!(group.run_until(20, |group| applied(group, 4) == applied(group, leader)));
    assert_eq!(group.raft(4).membership(), Membership::new([1, 2, 3], [4]));
    assert_eq!(group.nodes[&4].applied, group.nodes[&leader].applied);
    group
        .change_membership(leader, MembershipChange::Promote(4))
        .unwrap();
    group.deliver_all();
    assert!(group.run_until(20, |group| applied(group, 4) == applied(group, leader)));
    let removed = (1..=3).find(|id| *id != leader).unwrap();
    group
        .change_membership(leader, MembershipChange::Remove(removed))
        .unwrap();
    group.deliver_all();
    assert!(group.run_until(20, |group| applied(group, 4) == applied(group, leader)));
    let members = group.raft(leader).membership();
    assert_eq!(members.voters.len(), 3);
    assert!(members.voters.contains(&4) && !members.contains(removed));
    // The change survives a restart of all voters, from the log alone.
    for id in members.voters.clone() {
        group.crash(id);
    }
    for id in members.voters.clone() {
        group.restart(id);
    }
    assert!(group.run_until(100, |group| group.leader().is_some()));
    let leader = group.leader().unwrap();
    assert!(group.run_until(20, |group| applied(group, 4) == applied(group, leader)));
    assert_eq!(group.raft(4).membership(), members);
    assert_eq!(group.raft(removed).role(), RaftRole::Follower);
}

#[test]
fn member_joins_by_snapshot() {
    let (mut group, leader) = with_leader(3);
    for i in 0..30 {
        group.propose(leader, &format!("{i}")).unwrap();
        group.deliver_all();
    }
    group.compact(leader, 0);
    group.add_blank(9);
    group
        .change_membership(leader, MembershipChange::AddLearner(9))
        .unwrap();
    assert!(group.run_until(30, |group| applied(group, 9) == applied(group, leader)));
    assert_eq!(
        (group.installs, group.raft(9).membership()),
        (1, Membership::new([1, 2, 3], [9]))
    );
}

#[test]
fn invalid_membership_changes_are_rejected() {
    let (mut group, leader) = with_leader(3);
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    for change in [
        MembershipChange::AddLearner(2),
        MembershipChange::Promote(2),
        MembershipChange::Remove(7),
        MembershipChange::Remove(leader),
    ] {
        assert!(
            matches!(
                group.change_membership(leader, change),
                Err(ProposeError::Invalid(_))
            ),
            "{change:?}"
        );
    }
    let refused = group.change_membership(follower, MembershipChange::AddLearner(4));
    assert_eq!(
        refused,
        Err(ProposeError::NotLeader {
            leader: Some(leader)
        })
    );
    group
        .change_membership(leader, MembershipChange::AddLearner(4))
        .unwrap();
    group.deliver_all();
    // Member 4 does not exist yet; the change is committed by the voters.
    assert!(group.raft(leader).membership().learners.contains(&4));
}

#[test]
fn leadership_transfers_on_request() {
    let (mut group, leader) = with_leader(3);
    let to = (1..=3).find(|id| *id != leader).unwrap();
    group.raft(leader).transfer_leader(to);
    group.execute(leader);
    assert_eq!(group.propose(leader, "x"), Err(ProposeError::Busy));
    group.deliver_all();
    assert_eq!(group.leader(), Some(to));
    assert_eq!(
        group.propose(leader, "x"),
        Err(ProposeError::NotLeader { leader: Some(to) })
    );
    group.propose(to, "y").unwrap();
    group.deliver_all();
    assert_eq!(group.nodes[&to].applied.last().unwrap().1, "y");
}

#[test]
fn partitioned_leader_serves_no_read_and_steps_down() {
    let (mut group, old) = with_leader(3);
    group.propose(old, "x").unwrap();
    group.deliver_all();
    for other in 1..=3 {
        group.cut_links.insert((old.min(other), old.max(other)));
    }
    let served = group.reads_served;
    group.read(old).unwrap();
    assert!(group.run_until(60, |group| group.leader().is_some_and(|l| l != old)));
    let new = group.leader().unwrap();
    group.propose(new, "y").unwrap();
    group.deliver_all();
    assert_eq!(group.reads_served, served);
    assert!(
        group.run_until(30, |group| group.nodes[&old].raft.as_ref().unwrap().role()
            == RaftRole::Follower)
    );
    group.read(new).unwrap();
    group.deliver_all();
    assert_eq!(group.reads_served, served + 1);
    // After the partition heals, the old leader follows without forcing an election.
    group.cut_links.clear();
    let term = group.raft(new).term();
    assert!(group.run_until(30, |group| applied(group, old) == applied(group, new)));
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
    assert!(group.run_until(100, |group| group.leader().is_some()));
    group.deliver_all();
    let leader = group.leader().unwrap();
    group.instant_disks = false;
    let accepted = (0..100)
        .take_while(|_| group.propose(leader, &"x".repeat(256)).is_ok())
        .count();
    assert_eq!(accepted, 16);
    for _ in 0..20 {
        group.deliver_all();
        (1..=3).for_each(|id| group.flush(id, usize::MAX));
    }
    assert!(group.propose(leader, "again").is_ok());
}

#[test]
fn last_voter_leads_after_a_crash_right_behind_the_removal_of_its_peer() {
    let (mut group, leader) = with_leader(2);
    let peer = 3 - leader;
    group
        .change_membership(leader, MembershipChange::Remove(peer))
        .unwrap();
    group.deliver_all();
    group.crash(peer);
    group.crash(leader);
    group.restart(leader);
    assert!(group.run_until(100, |group| group.leader() == Some(leader)));
}
