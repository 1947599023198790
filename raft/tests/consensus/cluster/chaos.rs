//! Seeded chaos: loss, duplication, reordering, partitions, crashes that lose unflushed batches, slow disks, snapshots
//! and membership changes. The harness checks safety at every step. Finally all faults are healed, and the group must
//! make progress.

use berth_raft::{MembershipChange, RaftConfig, RaftRole};

use super::harness::{SplitMix64, TestGroup};

const STEPS: usize = 4_000;
/// Time that a healed group gets to elect a leader, and again to converge.
const RECOVERY_TICKS: usize = 400;
/// Id of the first member that a run adds. Above those of all initial members.
const FIRST_ADDED_MEMBER: u64 = 10;
const MAX_VOTERS: usize = 6;

struct ChaosRun {
    cluster: TestGroup,
    rng: SplitMix64,
    proposals: u64,
    next_member: u64,
    /// The chance that a member picked for a crash does crash.
    crash_percent: u64,
}

impl ChaosRun {
    fn new(seed: u64) -> ChaosRun {
        let mut rng = SplitMix64(seed);
        let size = rng.choose(&[1, 3, 3, 3, 5]);
        let config = RaftConfig {
            max_size_per_msg: rng.choose(&[0, 64, 1 << 20]),
            max_inflight_msgs: rng.choose(&[1, 4, 256]),
            tail_max_bytes: rng.choose(&[0, 200, 1 << 20]),
            snapshot_timeout_ticks: 40,
            broadcast_commits: rng.chance(50),
            ..RaftConfig::default()
        };
        let crash_percent = rng.choose(&[5, 30, 100]);
        let mut cluster = TestGroup::new(size, config);
        cluster.instant_disks = false;
        ChaosRun {
            cluster,
            rng,
            proposals: 0,
            next_member: FIRST_ADDED_MEMBER,
            crash_percent,
        }
    }

    fn random_node(&mut self) -> u64 {
        self.rng.choose(&self.cluster.ids())
    }

    /// Performs one random action. The width of each range is the action's probability in percent.
    fn step(&mut self) {
        match self.rng.below(100) {
            0..45 => self.deliver_message(),
            45..65 => {
                let id = self.random_node();
                self.cluster.tick(id);
            }
            65..82 => {
                let id = self.random_node();
                let count = 1 + self.rng.below(4);
                self.cluster.flush(id, count);
            }
            82..92 => self.client_request(),
            92..95 => {
                let id = self.random_node();
                let keep = self.rng.below(8) as u64;
                self.cluster.compact(id, keep);
            }
            95 => self.change_membership(),
            96 => self.cut_or_heal_links(),
            97 => self.disturb_leader(),
            _ => self.crash_or_restart(),
        }
    }

    fn deliver_message(&mut self) {
        if self.cluster.queue.is_empty() {
            return;
        }
        // Most messages arrive in order.
        let index = if self.rng.chance(70) {
            0
        } else {
            self.rng.below(self.cluster.queue.len())
        };
        let message = self.cluster.queue.remove(index).unwrap();
        // One message in 20 is lost, and one is duplicated.
        match self.rng.below(20) {
            0 => {}
            1 => {
                self.cluster.queue.push_back(message.clone());
                self.cluster.deliver(message);
            }
            _ => self.cluster.deliver(message),
        }
    }

    fn client_request(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        if self.rng.chance(30) {
            let _ = self.cluster.read(leader);
        } else {
            self.proposals += 1;
            let _ = self
                .cluster
                .propose(leader, &format!("p{}", self.proposals));
        }
    }

    fn change_membership(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let members = self.cluster.raft(leader).membership();
        let change = match self.rng.below(3) {
            0 if members.learners.is_empty() && members.voters.len() < MAX_VOTERS => {
                MembershipChange::AddLearner(self.next_member)
            }
            1 if !members.learners.is_empty() => MembershipChange::Promote(members.learners[0]),
            2 if members.voters.len() > 1 => {
                MembershipChange::Remove(self.rng.choose(&members.voters))
            }
            _ => return,
        };
        let result = self.cluster.change_membership(leader, change);
        if result.is_ok() && change == MembershipChange::AddLearner(self.next_member) {
            self.cluster.add_blank(self.next_member);
            self.next_member += 1;
        }
    }

    fn cut_or_heal_links(&mut self) {
        if self.rng.chance(60) {
            self.cluster.cut_links.clear();
            return;
        }
        let a = self.random_node();
        let b = self.random_node();
        self.cluster.cut_links.insert((a.min(b), a.max(b)));
    }

    /// Asks the leader to hand over, or gives it a random report from the transport.
    fn disturb_leader(&mut self) {
        let Some(leader) = self.cluster.leader() else {
            return;
        };
        let other = self.random_node();
        match self.rng.below(3) {
            0 => self.cluster.raft(leader).transfer_leader(other),
            1 => self.cluster.raft(leader).report_unreachable(other),
            _ => {
                let ok = self.rng.chance(50);
                self.cluster.raft(leader).report_snapshot(other, ok);
            }
        }
        self.cluster.process_ready(leader);
    }

    fn crash_or_restart(&mut self) {
        let id = self.random_node();
        if self.cluster.nodes[&id].raft.is_none() {
            self.cluster.restart(id);
        } else if self.rng.chance(self.crash_percent) {
            self.cluster.crash(id);
        }
    }

    /// Ends all faults. A leader must then emerge and accept a proposal, and all members must converge.
    fn heal(&mut self, seed: u64) {
        self.cluster.cut_links.clear();
        for id in self.cluster.ids() {
            if self.cluster.nodes[&id].raft.is_none() {
                self.cluster.restart(id);
            }
            self.cluster.flush(id, usize::MAX);
        }
        self.cluster.instant_disks = true;

        let has_leader = self.cluster.run_until(RECOVERY_TICKS, has_ready_leader);
        assert!(has_leader, "seed {seed}: no leader after the faults ended");
        let leader = self.cluster.leader().unwrap();
        // A leader refuses proposals during a transfer.
        if self.cluster.raft(leader).status().transferring_to.is_none() {
            assert_eq!(self.cluster.propose(leader, "final"), Ok(()), "seed {seed}");
        }

        let converged = self.cluster.run_until(RECOVERY_TICKS, has_converged);
        assert!(converged, "seed {seed}: the members do not converge");
        let leader = self.cluster.leader().unwrap();
        assert_eq!(self.cluster.raft(leader).role(), RaftRole::Leader);
        let members = self.cluster.raft(leader).membership();
        self.cluster.assert_converged(&members);
        self.cluster.assert_logs_match();
    }
}

fn has_ready_leader(cluster: &TestGroup) -> bool {
    cluster
        .leader()
        .is_some_and(|id| cluster.nodes[&id].raft().is_ready_to_lead())
}

/// Whether the leader and all members have applied the leader's whole log.
fn has_converged(cluster: &TestGroup) -> bool {
    let Some(leader) = cluster.leader() else {
        return false;
    };
    let raft = cluster.nodes[&leader].raft();
    let last_index = raft.status().last_index;
    let is_current = |id: u64| cluster.nodes[&id].applied.len() as u64 == last_index;
    is_current(leader) && raft.membership().members().all(is_current)
}

fn run(seed: u64) -> ChaosRun {
    println!("seed {seed}");
    let mut chaos = ChaosRun::new(seed);
    for step in 0..STEPS {
        chaos.step();
        if step % 500 == 0 {
            chaos.cluster.assert_logs_match();
        }
    }
    chaos.heal(seed);
    chaos
}

#[test]
#[allow(clippy::disallowed_methods)] // `make soak` sets other seeds
fn invariants_hold_under_chaos_and_progress_resumes() {
    let env_number =
        |name: &str, default| std::env::var(name).map_or(default, |n| n.parse().unwrap());
    let first: u64 = env_number("BERTH_RAFT_FIRST_SEED", 0);
    let seeds: u64 = env_number("BERTH_RAFT_SEEDS", 300);
    let mut proposals = 0;
    let mut reads = 0;
    let mut installs = 0;
    let mut members = 0;
    for seed in first..first + seeds {
        let chaos = run(seed);
        proposals += chaos.proposals;
        reads += chaos.cluster.reads_served;
        installs += chaos.cluster.snapshots_installed;
        members += chaos.next_member - FIRST_ADDED_MEMBER;
    }
    // Guard against vacuous runs, which never reach a read, a snapshot or a membership change.
    println!(
        "{proposals} proposals, {reads} reads, {installs} snapshots installed, {members} members added"
    );
    assert!(proposals > seeds);
    assert!(reads as u64 > seeds / 10);
    assert!(installs as u64 > seeds / 10);
    assert!(members > seeds / 10);
}

#[test]
fn same_seed_gives_the_same_run() {
    let state = |seed| {
        let chaos = run(seed);
        let nodes = chaos
            .cluster
            .nodes
            .values()
            .map(|n| (n.applied.clone(), n.disk.clone()));
        nodes.collect::<Vec<_>>()
    };
    assert!(state(7) == state(7));
    assert!(state(7) != state(8));
}
