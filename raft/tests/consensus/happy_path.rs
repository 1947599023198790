//! Minimal use of the facade, without faults.

use berth_raft::{
    EntryKind, Membership, RaftConfig, RaftMessage, RaftNode, RaftRole, RecoveredLog,
};
use bytes::Bytes;

struct SimpleMember {
    raft: RaftNode,
    disk: RecoveredLog,
    /// Index and data of every applied entry.
    applied: Vec<(u64, Bytes)>,
}

fn start(config: RaftConfig, disk: RecoveredLog) -> SimpleMember {
    SimpleMember {
        raft: RaftNode::new(config, disk.clone()).unwrap(),
        disk,
        applied: Vec::new(),
    }
}

/// Delivers messages through their wire form. Member `n` is at index `n - 1`.
fn deliver(members: &mut [SimpleMember], messages: Vec<RaftMessage>) {
    for message in messages {
        let decoded = RaftMessage::decode(message.encode()).unwrap();
        members[message.to as usize - 1].raft.step(decoded).unwrap();
    }
}

/// Executes all outputs at once, with a disk that never fails.
fn run_until_idle(members: &mut [SimpleMember]) {
    let mut is_idle = false;
    while !is_idle {
        is_idle = true;
        for i in 0..members.len() {
            let member = &mut members[i];
            let ready = member.raft.ready();
            if ready.is_empty() {
                continue;
            }
            is_idle = false;
            if let Some(batch) = &ready.persist {
                member.disk.apply(batch);
                member.raft.on_persisted(batch.number).unwrap();
            }
            for entry in ready.committed {
                if entry.kind == EntryKind::Membership {
                    member.raft.apply_membership(&entry).unwrap();
                }
                member.raft.on_applied(entry.index);
                member.applied.push((entry.index, entry.data));
            }
            deliver(members, ready.messages);
        }
    }
}

/// Ticks until there is a leader, and returns its index.
fn elect(members: &mut [SimpleMember]) -> usize {
    let is_leader = |member: &SimpleMember| member.raft.role() == RaftRole::Leader;
    loop {
        if let Some(leader) = members.iter().position(is_leader) {
            return leader;
        }
        for member in members.iter_mut() {
            member.raft.tick();
        }
        run_until_idle(members);
    }
}

#[test]
fn three_members_elect_a_leader_and_agree() {
    let disk = RecoveredLog::bootstrap(Membership::from_voters([1, 2, 3]));
    let mut members = [1, 2, 3].map(|id| {
        let config = RaftConfig {
            id,
            seed: id,
            ..RaftConfig::default()
        };
        start(config, disk.clone())
    });
    let leader = elect(&mut members);
    assert!(members[leader].raft.is_ready_to_lead());

    members[leader].raft.propose(Bytes::from("a")).unwrap();
    run_until_idle(&mut members);
    // Followers learn of the commit from the next heartbeat.
    for _ in 0..3 {
        members[leader].raft.tick();
        run_until_idle(&mut members);
    }
    // Index 1 is the empty entry with which a leader starts its term.
    for member in &members {
        assert_eq!(member.applied.last(), Some(&(2, Bytes::from("a"))));
    }

    // A read returns the caller's context with the commit index.
    let context = 7;
    members[leader].raft.read_index(context).unwrap();
    let mut reads = Vec::new();
    for _ in 0..10 {
        for i in 0..members.len() {
            let ready = members[i].raft.ready();
            reads.extend(ready.reads);
            deliver(&mut members, ready.messages);
        }
    }
    let read = reads.last().unwrap();
    assert_eq!((read.context, read.index), (context, 2));
}

#[test]
fn single_member_elects_itself() {
    let config = RaftConfig {
        id: 1,
        ..RaftConfig::default()
    };
    let disk = RecoveredLog::bootstrap(Membership::from_voters([1]));
    let mut members = [start(config.clone(), disk)];
    for _ in 0..30 {
        members[0].raft.tick();
        run_until_idle(&mut members);
    }
    assert_eq!(members[0].raft.role(), RaftRole::Leader);

    let proposals = [Bytes::from("x"), Bytes::from("y")];
    members[0].raft.propose_all(proposals).unwrap();
    run_until_idle(&mut members);
    // The two proposals follow the leader's empty entry.
    assert_eq!(members[0].applied.len(), 3);

    // The term and the log survive a restart.
    let restarted = start(config, members[0].disk.clone()).raft;
    assert_eq!((restarted.term(), restarted.status().last_index), (1, 3));
}
