//! Minimal use of the facade, without faults.

use berth_raft::{EntryKind, Membership, RaftConfig, RaftNode, RaftReady, RaftRole, RecoveredLog};
use bytes::Bytes;

/// Executes all outputs at once, with a disk that never fails, and appends committed entries to `applied`.
fn run_until_idle(nodes: &mut [(RaftNode, RecoveredLog)], applied: &mut [Vec<(u64, Bytes)>]) {
    loop {
        let mut idle = true;
        for i in 0..nodes.len() {
            let ready: RaftReady = nodes[i].0.ready();
            if ready.is_empty() {
                continue;
            }
            idle = false;
            if let Some(batch) = &ready.persist {
                nodes[i].1.apply(batch);
                nodes[i].0.on_persisted(batch.number).unwrap();
            }
            for entry in ready.committed {
                if entry.kind == EntryKind::Membership {
                    nodes[i].0.apply_membership(&entry).unwrap();
                }
                nodes[i].0.on_applied(entry.index);
                applied[i].push((entry.index, entry.data));
            }
            for message in ready.messages {
                let to = message.to as usize - 1;
                let message = berth_raft::RaftMessage::decode(message.encode()).unwrap();
                if let Some(node) = nodes.get_mut(to) {
                    node.0.step(message).unwrap();
                }
            }
        }
        if idle {
            return;
        }
    }
}

#[test]
fn three_members_elect_a_leader_and_agree() {
    let members = Membership::from_voters([1, 2, 3]);
    let mut nodes: Vec<(RaftNode, RecoveredLog)> = (1..=3)
        .map(|id| {
            let config = RaftConfig {
                id,
                seed: id,
                ..RaftConfig::default()
            };
            let recovered = RecoveredLog::bootstrap(members.clone());
            (RaftNode::new(config, recovered.clone()).unwrap(), recovered)
        })
        .collect();
    let mut applied = vec![Vec::new(); 3];
    let leader = loop {
        if let Some(leader) = nodes
            .iter()
            .position(|node| node.0.role() == RaftRole::Leader)
        {
            break leader;
        }
        for node in &mut nodes {
            node.0.tick();
        }
        run_until_idle(&mut nodes, &mut applied);
    };
    assert!(nodes[leader].0.is_ready_to_lead());
    nodes[leader].0.propose(Bytes::from_static(b"a")).unwrap();
    run_until_idle(&mut nodes, &mut applied);
    for _ in 0..3 {
        nodes[leader].0.tick();
        run_until_idle(&mut nodes, &mut applied);
    }
    for log in &applied {
        assert_eq!(log.last().unwrap(), &(2, Bytes::from_static(b"a")));
    }
    nodes[leader].0.read_index(7).unwrap();
    let mut read = None;
    for _ in 0..10 {
        for i in 0..3 {
            let ready = nodes[i].0.ready();
            read = ready.reads.first().copied().or(read);
            for message in ready.messages {
                nodes[message.to as usize - 1].0.step(message).unwrap();
            }
        }
    }
    let read = read.unwrap();
    assert_eq!((read.context, read.index), (7, 2));
}

#[test]
fn single_member_elects_itself() {
    let recovered = RecoveredLog::bootstrap(Membership::from_voters([1]));
    let raft = RaftNode::new(
        RaftConfig {
            id: 1,
            ..RaftConfig::default()
        },
        recovered.clone(),
    )
    .unwrap();
    let mut nodes = vec![(raft, recovered)];
    let mut applied = vec![Vec::new()];
    for _ in 0..30 {
        nodes[0].0.tick();
        run_until_idle(&mut nodes, &mut applied);
    }
    assert_eq!(nodes[0].0.role(), RaftRole::Leader);
    nodes[0]
        .0
        .propose_all(["x", "y"].map(|s| Bytes::from(s.to_owned())))
        .unwrap();
    run_until_idle(&mut nodes, &mut applied);
    assert_eq!(applied[0].len(), 3);
    let restarted = RaftNode::new(
        RaftConfig {
            id: 1,
            ..RaftConfig::default()
        },
        nodes[0].1.clone(),
    )
    .unwrap();
    assert_eq!((restarted.term(), restarted.status().last_index), (1, 3));
}
