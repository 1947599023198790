//! Tests that the cluster recovers from faults in time, and finishes operations that a leader change interrupts.
//!
//! Recovery is timed in virtual time, with the daemons' default timeouts. The scenarios of `berth-tests` check the
//! same outcomes on real processes, where a busy machine could miss any bound.

use std::sync::Arc;

use berth_api::Request;
use berth_planner::policy::{ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle};
use berth_replica::ReplicaConfig;
use berth_types::{JobId, JobState, LostNodePolicy, QueueChange};
use rand_chacha::ChaCha8Rng;

use super::replay::fault_free_options;
use super::setup::SETUP_RNG_STREAM;
use super::{CHECK_INTERVAL_MS, ChaosEvent, ChaosSim};
use crate::client::{CallPurpose, SimClient};
use crate::network::NetworkEndpoint::{Machine, Master};
use crate::rng::SimRng;
use crate::workload::{ChaosWorkload, ExitPattern, PlannedJob, gang_job, node_spec};
use crate::{FaultKind, MaxLatencies, SeedOptions};

const MASTERS: usize = 3;
const MACHINES: usize = 2;
const GPUS_PER_NODE: usize = 2;
const PORTS_PER_NODE: u16 = 20;
/// The index of the only client.
const CLIENT: usize = 0;
const SHORT_RUN_MS: u64 = 1_000;
/// Maximum time from a leader failure to the next accepted write.
const FAILOVER_BOUND_MS: u64 = 2_000;
/// Maximum time from a fault, or its end, to the expected state.
const RECOVERY_BOUND_MS: u64 = 5_000;

struct FifoPolicy;

impl Policy for FifoPolicy {
    fn name(&self) -> &str {
        "in order"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _: &mut ChaCha8Rng) -> Proposal {
        let bundles = view.state.pending.iter().map(|key| ProposedBundle {
            actions: vec![PolicyAction::Start {
                job: key.job,
                workers: None,
                slots: None,
            }],
            score: 0.0,
            reason: "next in the queue".into(),
        });
        Proposal {
            bundles: bundles.collect(),
            ..Proposal::default()
        }
    }
}

fn fifo_policy(_: u64) -> Box<dyn Policy> {
    Box::new(FifoPolicy)
}

/// One idle cluster per seed, with a leader elected and all nodes registered.
fn clusters() -> impl Iterator<Item = ChaosSim<'static>> {
    (1..=4).map(|seed| {
        let mut options = fault_free_options(seed, MASTERS, &MaxLatencies::default());
        options.tick_ms = ReplicaConfig::default().tick_ms;
        options.network.delay_max_ms = 2;
        options.disk.flush_max_ms = 5;
        let workload = ChaosWorkload { jobs: Vec::new() };
        let verbose = false;
        let mut sim = ChaosSim::empty(options, workload, &fifo_policy, verbose);
        sim.replica_config = ReplicaConfig::default();
        sim.add_masters();
        let nodes =
            (0..MACHINES).map(|number| node_spec(number, GPUS_PER_NODE, "a100", PORTS_PER_NODE));
        sim.add_machines(nodes.collect(), &mut SimRng::new(seed, SETUP_RNG_STREAM));
        sim.clients.push(SimClient {
            submits_only: true,
            ..SimClient::default()
        });
        sim.calendar
            .schedule_at(CHECK_INTERVAL_MS, ChaosEvent::Check);
        sim.run_for(5_000);
        sim
    })
}

impl ChaosSim<'_> {
    #[track_caller]
    fn expect_within(&mut self, bound_ms: u64, is_done: impl Fn(&Self) -> bool) {
        assert!(!is_done(self), "the awaited condition already holds");
        let deadline_ms = self.now() + bound_ms;
        while !is_done(self) {
            let Some(event) = self.calendar.pop(deadline_ms) else {
                panic!("not within {bound_ms} ms:\n{}", self.log.lines().join("\n"));
            };
            self.on_event(event);
            assert_eq!(self.violation, None);
        }
    }

    fn run_for(&mut self, ms: u64) {
        let until_ms = self.now() + ms;
        // Time advances only with events, and the periodic check guarantees one.
        self.expect_within(ms + CHECK_INTERVAL_MS, |sim| sim.now() >= until_ms);
    }

    /// Submits a job, by default an endless one with one GPU. It must be accepted within [`FAILOVER_BOUND_MS`].
    #[track_caller]
    fn submit(&mut self, customise: impl FnOnce(&mut PlannedJob)) -> JobId {
        let number = self.workload.jobs.len();
        let mut job = gang_job(number, 1, 1_000);
        job.behaviour.ending = ExitPattern::NeverExits;
        customise(&mut job);
        self.workload.jobs.push(job);
        self.clients[CLIENT].unsubmitted.push_back(number);
        self.on_client_acts(CLIENT);
        self.expect_within(FAILOVER_BOUND_MS, |sim| sim.clients[CLIENT].is_idle());
        self.clients[CLIENT].jobs[number]
    }

    /// Returns the running job and its machine.
    fn start(&mut self, customise: impl FnOnce(&mut PlannedJob)) -> (JobId, usize) {
        let job = self.submit(customise);
        self.expect_within(RECOVERY_BOUND_MS, |sim| sim.is_running(job, 1));
        let mut machines = self.machines.iter();
        let machine = machines.position(|machine| machine.spawned.iter().any(|key| key.job == job));
        (job, machine.expect("a running job has a task"))
    }

    /// Whether the job runs its attempt number `epoch`, counted from 1.
    fn is_running(&self, job: JobId, epoch: u32) -> bool {
        self.latest
            .state
            .job(job)
            .is_some_and(|job| job.state() == JobState::Running && job.epoch.0 == epoch)
    }

    fn is_lost(&self, machine: usize) -> bool {
        self.latest
            .state
            .node_named(&self.machines[machine].spec.name)
            .is_some_and(|node| node.lost)
    }

    fn has_completed(&self) -> bool {
        let [completed, ..] = self.latest.state.finished_by_class;
        completed == 1 && self.latest.state.nodes.values().all(|node| node.is_idle())
    }

    fn isolate_machine(&mut self, machine: usize) {
        for host in self.member_hosts() {
            self.cut_both(Machine(machine), Master(host));
        }
        self.expect_within(RECOVERY_BOUND_MS, |sim| sim.is_lost(machine));
    }
}

/// Makes the job succeed after [`SHORT_RUN_MS`], and wait for a lost node instead of restarting.
fn make_short(job: &mut PlannedJob) {
    job.behaviour.ending = ExitPattern::Succeeds;
    job.behaviour.run_ms = SHORT_RUN_MS;
    Arc::make_mut(&mut job.spec).restart.on_lost_node = LostNodePolicy::Wait;
}

/// The daemon holds back writes to a full disk, so the replica cannot tell it from a hanging disk.
#[test]
fn leader_with_hung_or_full_disk_hands_over() {
    for mut sim in clusters() {
        let old = sim.leader().expect("a leader");
        sim.hosts[old].disk.stall_ms = 60_000;
        sim.submit(|_| ());
        assert_ne!(sim.leader(), Some(old));
    }
}

#[test]
fn isolated_leader_is_replaced_and_later_catches_up() {
    for mut sim in clusters() {
        let old = sim.leader().expect("a leader");
        sim.isolate_master(old);
        sim.expect_within(FAILOVER_BOUND_MS, |sim| {
            sim.leader().is_some_and(|new| new != old)
        });
        sim.network.heal_all();
        sim.expect_within(RECOVERY_BOUND_MS, |sim| {
            sim.hosts[old].applied == sim.latest.index
        });
    }
}

#[test]
fn job_that_ends_during_failover_completes() {
    for mut sim in clusters() {
        sim.start(make_short);
        sim.run_for(SHORT_RUN_MS - 100);
        sim.crash_master(sim.leader().expect("a leader"));
        sim.expect_within(RECOVERY_BOUND_MS, ChaosSim::has_completed);
    }
}

#[test]
fn job_leaves_isolated_node_and_its_old_task_stops_on_contact() {
    for mut sim in clusters() {
        let (job, machine) = sim.start(|_| ());
        sim.isolate_machine(machine);
        // The bound is long, because the job first waits for its node to return.
        sim.expect_within(60_000, |sim| sim.is_running(job, 2));
        sim.network.heal_all();
        sim.expect_within(RECOVERY_BOUND_MS, |sim| {
            !sim.is_lost(machine) && sim.machines[machine].keeper.processes.is_empty()
        });
    }
}

#[test]
fn job_that_ends_on_isolated_node_completes_on_contact() {
    for mut sim in clusters() {
        let (_, machine) = sim.start(make_short);
        sim.isolate_machine(machine);
        sim.network.heal_all();
        sim.expect_within(RECOVERY_BOUND_MS, ChaosSim::has_completed);
    }
}

#[test]
fn job_that_ends_while_its_agent_is_down_completes() {
    for mut sim in clusters() {
        let (_, machine) = sim.start(make_short);
        sim.crash_agent(machine);
        sim.run_for(2 * SHORT_RUN_MS);
        sim.on_agent_starts(machine);
        sim.expect_within(RECOVERY_BOUND_MS, ChaosSim::has_completed);
    }
}

#[test]
fn job_restarts_after_whole_cluster_loses_power() {
    for mut sim in clusters() {
        let (job, _) = sim.start(|_| ());
        (0..MASTERS).for_each(|host| sim.crash_master(host));
        (0..MACHINES).for_each(|machine| sim.cut_power(machine));
        sim.run_for(1_000);
        (0..MASTERS).for_each(|host| sim.on_master_starts(host));
        (0..MACHINES).for_each(|machine| sim.on_machine_starts(machine));
        sim.expect_within(RECOVERY_BOUND_MS, |sim| sim.is_running(job, 2));
    }
}

#[test]
fn scaled_job_restarts_promptly() {
    for mut sim in clusters() {
        let (job, _) = sim.start(|_| ());
        for (epoch, workers) in [(2, 4), (3, 2)] {
            let scale = Request::Scale {
                job,
                group: None,
                min_workers: workers,
                max_workers: workers,
                user: "user-0".into(),
            };
            sim.start_call(CLIENT, CallPurpose::Look, scale);
            sim.expect_within(RECOVERY_BOUND_MS, |sim| sim.is_running(job, epoch));
        }
    }
}

#[test]
fn queue_reclaims_its_quota_from_a_borrower() {
    let in_queue = |queue: &'static str| {
        move |job: &mut PlannedJob| {
            let spec = Arc::make_mut(&mut job.spec);
            spec.queue = queue.into();
            spec.groups[0].resources.milligpu = 2_000;
        }
    };
    for mut sim in clusters() {
        for name in ["owner", "guest"].map(String::from) {
            let change = QueueChange {
                quota_milligpu: Some(2_000),
                ..QueueChange::default()
            };
            sim.start_call(
                CLIENT,
                CallPurpose::Look,
                Request::SetQueue { name, change },
            );
            sim.run_for(200);
        }
        // Each job fills a node, so the second one borrows the owner's quota.
        sim.start(in_queue("guest"));
        sim.start(in_queue("guest"));
        let owner = sim.submit(in_queue("owner"));
        sim.expect_within(4_000, |sim| sim.is_running(owner, 1));
    }
}

#[test]
fn operations_finish_although_leaders_change_between_their_steps() {
    use FaultKind::{
        BackupRestored, MasterReplaced, MastersResized, OperationInterrupted, PoolResized,
    };
    for kind in [MasterReplaced, MastersResized, PoolResized, BackupRestored] {
        let mut injected = Vec::new();
        for seed in [1, 9] {
            let options = SeedOptions {
                masters: MASTERS,
                machines: MACHINES,
                jobs: 6,
                safety_ms: 30_000,
                tick_ms: 50,
                faults: vec![(kind, 5_000), (OperationInterrupted, 1_000)],
                ..SeedOptions::from_seed(seed)
            };
            let report = crate::run_options(options, &fifo_policy, false);
            let log = report.lines.join("\n");
            assert_eq!(report.violation, None, "{kind}, seed {seed}:\n{log}");
            injected.extend(report.faults.into_keys());
        }
        assert!(injected.contains(&kind), "{kind} was never injected");
        if kind != BackupRestored {
            assert!(injected.contains(&OperationInterrupted), "{kind}");
        }
    }
}
