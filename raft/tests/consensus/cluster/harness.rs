//! A single-threaded Raft group with a message queue and disks that lose unflushed batches. It checks Raft's safety
//! invariants as it runs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_raft::{
    EntryKind, Membership, MembershipChange, PeerId, PersistBatch, ProposeError, RaftConfig,
    RaftEntry, RaftError, RaftMessage, RaftNode, RaftRole, RaftSnapshot, RecoveredLog,
    SnapshotMeta,
};
use bytes::{Buf, Bytes};

/// A small seeded random number generator.
pub(crate) struct SplitMix64(pub u64);

impl SplitMix64 {
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    pub(crate) fn below(&mut self, n: usize) -> usize {
        (self.next_u64() % n.max(1) as u64) as usize
    }

    pub(crate) fn choose<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.below(options.len())]
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.next_u64() % 100 < percent
    }
}

/// A member with its disk.
pub(crate) struct TestMember {
    /// `None` while the member is down.
    pub(crate) raft: Option<RaftNode>,
    /// The flushed state, which survives a crash.
    pub(crate) disk: RecoveredLog,
    pub(crate) unflushed: VecDeque<PersistBatch>,
    /// Everything applied, in order: index and data. Rebuilt from snapshot and log after a crash.
    pub(crate) applied: Vec<(u64, Bytes)>,
    /// The lowest index that each pending read may return, by its context.
    reads: BTreeMap<u64, u64>,
}

impl TestMember {
    pub(crate) fn raft(&self) -> &RaftNode {
        self.raft.as_ref().expect("the member is down")
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.last().map_or(0, |(index, _)| *index)
    }
}

/// The group and the network.
pub(crate) struct TestGroup {
    pub(crate) nodes: BTreeMap<PeerId, TestMember>,
    pub(crate) queue: VecDeque<RaftMessage>,
    /// Partitioned pairs of members, lower id first.
    pub(crate) cut_links: BTreeSet<(PeerId, PeerId)>,
    /// Whether batches are flushed at once, without a call to `flush`.
    pub(crate) instant_disks: bool,
    pub(crate) reads_served: usize,
    pub(crate) snapshots_installed: usize,
    config: RaftConfig,
    /// The leader of each term.
    leaders: BTreeMap<u64, PeerId>,
    /// The term and data that were first applied at each index.
    history: BTreeMap<u64, (u64, Bytes)>,
    /// The highest index that a leader has applied in its own term.
    acknowledged: u64,
    next_read: u64,
}

impl TestGroup {
    pub(crate) fn new(size: u64, config: RaftConfig) -> TestGroup {
        let members = Membership::from_voters(1..=size);
        let mut cluster = TestGroup {
            nodes: BTreeMap::new(),
            queue: VecDeque::new(),
            cut_links: BTreeSet::new(),
            instant_disks: true,
            reads_served: 0,
            snapshots_installed: 0,
            config,
            leaders: BTreeMap::new(),
            history: BTreeMap::new(),
            acknowledged: 0,
            next_read: 0,
        };
        for id in 1..=size {
            cluster.add(id, RecoveredLog::bootstrap(members.clone()));
        }
        cluster
    }

    /// Adds a member with an empty disk, which waits to join the group.
    pub(crate) fn add_blank(&mut self, id: PeerId) {
        self.add(id, RecoveredLog::default());
    }

    fn add(&mut self, id: PeerId, disk: RecoveredLog) {
        let node = TestMember {
            raft: None,
            disk,
            unflushed: VecDeque::new(),
            applied: Vec::new(),
            reads: BTreeMap::new(),
        };
        self.nodes.insert(id, node);
        self.restart(id);
    }

    pub(crate) fn crash(&mut self, id: PeerId) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.raft = None;
        node.unflushed.clear();
    }

    pub(crate) fn restart(&mut self, id: PeerId) {
        let config = RaftConfig {
            id,
            seed: id.wrapping_mul(7_919),
            ..self.config.clone()
        };
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk.validate().unwrap();
        node.applied = node
            .disk
            .snapshot
            .as_ref()
            .map_or_else(Vec::new, |s| decode_state(&s.data));
        node.reads.clear();
        node.raft = Some(RaftNode::new(config, node.disk.clone()).unwrap());
    }

    pub(crate) fn ids(&self) -> Vec<PeerId> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn raft(&mut self, id: PeerId) -> &mut RaftNode {
        self.nodes.get_mut(&id).unwrap().raft.as_mut().unwrap()
    }

    /// The live leader of the highest term.
    pub(crate) fn leader(&self) -> Option<PeerId> {
        self.nodes
            .iter()
            .filter_map(|(id, node)| Some((*id, node.raft.as_ref()?)))
            .filter(|(_, raft)| raft.role() == RaftRole::Leader)
            .max_by_key(|(_, raft)| raft.term())
            .map(|(id, _)| id)
    }

    pub(crate) fn tick(&mut self, id: PeerId) {
        if let Some(raft) = &mut self.nodes.get_mut(&id).unwrap().raft {
            raft.tick();
        }
        self.process_ready(id);
    }

    pub(crate) fn tick_all(&mut self) {
        for id in self.ids() {
            self.tick(id);
        }
    }

    /// Delivers messages until the queue is empty.
    pub(crate) fn deliver_all(&mut self) {
        while let Some(message) = self.queue.pop_front() {
            self.deliver(message);
        }
    }

    /// Ticks and delivers until `done`, for at most `ticks`.
    pub(crate) fn run_until(
        &mut self,
        ticks: usize,
        mut done: impl FnMut(&TestGroup) -> bool,
    ) -> bool {
        for _ in 0..ticks {
            if done(self) {
                return true;
            }
            self.tick_all();
            self.deliver_all();
        }
        done(self)
    }

    pub(crate) fn deliver(&mut self, message: RaftMessage) {
        let pair = (message.from.min(message.to), message.from.max(message.to));
        let to = message.to;
        if self.cut_links.contains(&pair) {
            return;
        }
        let message = RaftMessage::decode(message.encode()).unwrap();
        if let Some(raft) = self.nodes.get_mut(&to).and_then(|n| n.raft.as_mut()) {
            match raft.step(message) {
                // A member that was removed, or not yet added, may still answer.
                Ok(()) | Err(RaftError::Refused { .. }) => {}
                Err(e) => panic!("member {to}: {e}"),
            }
            self.process_ready(to);
        }
    }

    /// Flushes the oldest `count` batches of a member's disk.
    pub(crate) fn flush(&mut self, id: PeerId, count: usize) {
        let node = self.nodes.get_mut(&id).unwrap();
        let mut last = None;
        for _ in 0..count {
            let Some(batch) = node.unflushed.pop_front() else {
                break;
            };
            node.disk.apply(&batch);
            last = Some(batch.number);
        }
        if let (Some(number), Some(raft)) = (last, &mut node.raft) {
            node.disk.validate().unwrap();
            raft.on_persisted(number).unwrap();
            self.process_ready(id);
        }
    }

    /// Carries out a member's pending output, and checks that each term has one leader and that no read is stale.
    pub(crate) fn process_ready(&mut self, id: PeerId) {
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(raft) = &mut node.raft else { return };
        let ready = raft.ready();
        assert_eq!(raft.failure(), None, "member {id}");
        self.queue.extend(ready.messages);
        if let Some((role, term, _)) = ready.role_changed {
            // Pending reads do not survive a change of role.
            node.reads.clear();
            if role == RaftRole::Leader {
                let first = *self.leaders.entry(term).or_insert(id);
                assert_eq!(first, id, "two leaders in term {term}");
            }
        }
        if let Some(snapshot) = ready.install {
            node.applied = decode_state(&snapshot.data);
            raft.on_applied(snapshot.meta.index);
            self.snapshots_installed += 1;
        }
        for read in ready.reads {
            let min_index = node
                .reads
                .remove(&read.context)
                .expect("only requested reads are served");
            assert!(read.index >= min_index, "member {id} served a stale read");
            self.reads_served += 1;
        }
        if let Some(batch) = ready.persist {
            node.unflushed.push_back(batch);
        }
        self.apply(id, ready.committed);
        if self.instant_disks {
            self.flush(id, usize::MAX);
        }
    }

    /// Applies committed entries, and checks that they leave no gap and equal what other members applied.
    fn apply(&mut self, id: PeerId, committed: Vec<RaftEntry>) {
        let node = self.nodes.get_mut(&id).unwrap();
        let raft = node.raft.as_mut().unwrap();
        for entry in committed {
            let expected = node.applied.last().map_or(0, |(i, _)| *i) + 1;
            assert_eq!(entry.index, expected, "member {id} skips entries");
            if entry.kind == EntryKind::Membership {
                raft.apply_membership(&entry).unwrap();
            }
            raft.on_applied(entry.index);
            let agreed = self
                .history
                .entry(entry.index)
                .or_insert((entry.term, entry.data.clone()));
            assert_eq!(
                agreed,
                &(entry.term, entry.data.clone()),
                "member {id} disagrees at {}",
                entry.index
            );
            node.applied.push((entry.index, entry.data));
            if raft.role() == RaftRole::Leader && entry.term == raft.term() {
                self.acknowledged = self.acknowledged.max(entry.index);
            }
        }
    }

    pub(crate) fn propose(&mut self, id: PeerId, data: &str) -> Result<(), ProposeError> {
        let result = self.raft(id).propose(Bytes::from(data.to_owned()));
        self.process_ready(id);
        result
    }

    pub(crate) fn change_membership(
        &mut self,
        id: PeerId,
        change: MembershipChange,
    ) -> Result<(), ProposeError> {
        let result = self
            .raft(id)
            .propose_membership(change, Bytes::from(format!("{change:?}")));
        self.process_ready(id);
        result
    }

    /// Starts a read, which must observe everything acknowledged so far.
    pub(crate) fn read(&mut self, id: PeerId) -> Result<(), ProposeError> {
        self.next_read += 1;
        let context = self.next_read;
        self.raft(id).read_index(context)?;
        let node = self.nodes.get_mut(&id).unwrap();
        node.reads.insert(context, self.acknowledged);
        self.process_ready(id);
        Ok(())
    }

    /// Takes a snapshot of a member's state and compacts its log. Returns false if it is down or has nothing new.
    pub(crate) fn compact(&mut self, id: PeerId, keep: u64) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        let (Some(raft), Some((index, _))) = (&mut node.raft, node.applied.last()) else {
            return false;
        };
        let meta = SnapshotMeta {
            index: *index,
            ..SnapshotMeta::default()
        };
        let data = encode_state(&node.applied);
        let compacted = raft.compact(RaftSnapshot { meta, data }, keep);
        self.process_ready(id);
        compacted
    }

    /// Log matching: where two durable logs have an entry of the same index and term, they are equal up to there.
    pub(crate) fn assert_logs_match(&self) {
        let disks: Vec<&RecoveredLog> = self.nodes.values().map(|n| &n.disk).collect();
        for (i, log) in disks.iter().enumerate() {
            for other in &disks[i + 1..] {
                assert_common_prefix(&log.entries, &other.entries);
            }
        }
    }

    /// Asserts that all members have the same state, and that it includes every acknowledged entry.
    pub(crate) fn assert_converged(&self, members: &Membership) {
        let nodes: Vec<&TestMember> = members.members().map(|id| &self.nodes[&id]).collect();
        for node in &nodes {
            assert_eq!(node.applied, nodes[0].applied);
            assert!(
                node.applied_index() >= self.acknowledged,
                "an acknowledged entry is gone"
            );
        }
    }
}

fn assert_common_prefix(log: &[RaftEntry], other: &[RaftEntry]) {
    let by_index: BTreeMap<u64, &RaftEntry> = other.iter().map(|e| (e.index, e)).collect();
    // Walk back from the last index at which both logs have the same term.
    let pairs = log
        .iter()
        .rev()
        .filter_map(|ours| Some((ours, *by_index.get(&ours.index)?)))
        .skip_while(|(ours, theirs)| ours.term != theirs.term);
    for (ours, theirs) in pairs {
        assert!(ours == theirs, "logs differ at {}", ours.index);
    }
}

fn encode_state(applied: &[(u64, Bytes)]) -> Bytes {
    let mut out = Vec::new();
    for (index, data) in applied {
        out.extend_from_slice(&index.to_le_bytes());
        out.extend_from_slice(&(data.len() as u32).to_le_bytes());
        out.extend_from_slice(data);
    }
    out.into()
}

fn decode_state(data: &Bytes) -> Vec<(u64, Bytes)> {
    let mut rest = data.clone();
    let mut applied = Vec::new();
    while !rest.is_empty() {
        let index = rest.get_u64_le();
        let length = rest.get_u32_le() as usize;
        applied.push((index, rest.split_to(length)));
    }
    applied
}
