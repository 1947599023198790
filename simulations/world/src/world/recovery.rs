//! Recovery times with the daemons' default timeouts, in virtual time. The scenarios of `berth-tests` with the same names check the
//! outcomes on real processes, where a busy machine could miss any bound.

use std::sync::Arc;

use berth_api::Request;
use berth_planner::policy::{Action, Policy, Proposal, ProposedBundle, View};
use berth_replica::ReplicaConfig;
use berth_types::{JobId, JobState, LostNodeRule, QueueChange};
use rand_chacha::ChaCha8Rng;

use super::{Event, LOOK_MS, World};
use crate::client::{Client, Purpose};
use crate::network::Place;
use crate::rng::Dice;
use crate::workload::{Ending, PlannedJob, Workload, large_job, machine};
use crate::{FaultKind, Latency, Options};

/// From a failure of the leader to the next accepted write.
const NEXT_WRITE_MS: u64 = 2_000;
/// From a fault or its end to the right state.
const HEAL_MS: u64 = 5_000;

struct InOrder;

impl Policy for InOrder {
    fn name(&self) -> &str {
        "in order"
    }

    fn propose(&mut self, view: &View, _: &mut ChaCha8Rng) -> Proposal {
        let bundles = view.state.pending.iter().map(|key| ProposedBundle {
            actions: vec![Action::Start {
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

fn in_order(_: u64) -> Box<dyn Policy> {
    Box::new(InOrder)
}

/// Idle clusters of three masters and two nodes with two GPUs each.
fn clusters() -> impl Iterator<Item = World<'static>> {
    (1..=4).map(|seed| {
        let mut options = super::replay::options(seed, 3, &Latency::default());
        options.tick_ms = ReplicaConfig::default().tick_ms;
        (options.network.delay_max_ms, options.disk.flush_max_ms) = (2, 5);
        let mut world = World::empty(options, Workload { jobs: Vec::new() }, &in_order, false);
        world.replica_config = ReplicaConfig::default();
        world.add_masters();
        let nodes = (0..2).map(|number| machine(number, 2, "a100", 20));
        world.add_machines(nodes.collect(), &mut Dice::new(seed, 2));
        world.clients.push(Client {
            prompt: true,
            ..Client::default()
        });
        world.calendar.at(LOOK_MS, Event::Look);
        world.pass(5_000);
        world
    })
}

impl World<'_> {
    #[track_caller]
    fn within(&mut self, bound_ms: u64, is_done: impl Fn(&Self) -> bool) {
        assert!(!is_done(self), "there is nothing to wait for");
        let deadline_ms = self.now() + bound_ms;
        while !is_done(self) {
            let Some(event) = self.calendar.pop(deadline_ms) else {
                panic!("not within {bound_ms} ms:\n{}", self.log.lines().join("\n"));
            };
            self.on_event(event);
            assert_eq!(self.violation, None);
        }
    }

    fn pass(&mut self, ms: u64) {
        let until_ms = self.now() + ms;
        self.within(ms + LOOK_MS, |world| world.now() >= until_ms);
    }

    /// By default an endless job of one GPU.
    #[track_caller]
    fn submit(&mut self, change: impl FnOnce(&mut PlannedJob)) -> JobId {
        let number = self.load.jobs.len();
        let mut job = large_job(number, 1, 1_000);
        job.behaviour.ending = Ending::Never;
        change(&mut job);
        self.load.jobs.push(job);
        self.clients[0].queue.push_back(number);
        self.on_client_acts(0);
        self.within(NEXT_WRITE_MS, |world| world.clients[0].is_idle());
        self.clients[0].jobs[number]
    }

    /// Returns the running job and its machine.
    fn start(&mut self, change: impl FnOnce(&mut PlannedJob)) -> (JobId, usize) {
        let job = self.submit(change);
        self.within(HEAL_MS, |world| world.is_running(job, 1));
        let has_task = |machine: &usize| {
            self.machines[*machine]
                .spawned
                .iter()
                .any(|key| key.job == job)
        };
        (job, (0..2).find(has_task).expect("it runs"))
    }

    fn is_running(&self, job: JobId, epoch: u32) -> bool {
        (self.newest.1.job(job))
            .is_some_and(|job| job.state() == JobState::Running && job.epoch.0 == epoch)
    }

    fn is_lost(&self, machine: usize) -> bool {
        (self.newest.1.node_named(&self.machines[machine].spec.name)).is_some_and(|node| node.lost)
    }

    fn has_completed(&self) -> bool {
        self.newest.1.finished_by_class[0] == 1
            && self.newest.1.nodes.values().all(|node| node.is_idle())
    }

    fn cut_off(&mut self, machine: usize) {
        for host in self.members() {
            self.cut_both(Place::Machine(machine), Place::Master(host));
        }
        self.within(HEAL_MS, |world| world.is_lost(machine));
    }
}

fn short(job: &mut PlannedJob) {
    (job.behaviour.ending, job.behaviour.run_ms) = (Ending::Well, 1_000);
    Arc::make_mut(&mut job.spec).restart.on_lost_node = LostNodeRule::Wait;
}

/// The daemon holds back writes to a full disk, so the replica sees the same in both.
#[test]
fn disk_hangs_and_disk_full() {
    for mut world in clusters() {
        let old = world.leader().expect("a leader");
        world.hosts[old].disk.hangs_ms = 60_000;
        world.submit(|_| ());
        assert_ne!(world.leader(), Some(old));
    }
}

#[test]
fn cut_leader() {
    for mut world in clusters() {
        let old = world.leader().expect("a leader");
        world.isolate_master(old);
        world.within(NEXT_WRITE_MS, |world| {
            world.leader().is_some_and(|new| new != old)
        });
        world.network.mend_all();
        world.within(HEAL_MS, |world| world.hosts[old].applied == world.newest.0);
    }
}

#[test]
fn around_failover() {
    for mut world in clusters() {
        world.start(short);
        world.pass(900);
        world.crash_master(world.leader().expect("a leader"));
        world.within(HEAL_MS, World::has_completed);
    }
}

#[test]
fn away_and_back() {
    for mut world in clusters() {
        let (job, machine) = world.start(|_| ());
        world.cut_off(machine);
        world.within(60_000, |world| world.is_running(job, 2));
        world.network.mend_all();
        world.within(HEAL_MS, |world| {
            !world.is_lost(machine) && world.machines[machine].keeper.processes.is_empty()
        });
    }
}

#[test]
fn ends_alone() {
    for mut world in clusters() {
        let (_, machine) = world.start(short);
        world.cut_off(machine);
        world.network.mend_all();
        world.within(HEAL_MS, World::has_completed);
    }
}

#[test]
fn adopted() {
    for mut world in clusters() {
        let (_, machine) = world.start(short);
        world.crash_agent(machine);
        world.pass(2_000);
        world.on_agent_starts(machine);
        world.within(HEAL_MS, World::has_completed);
    }
}

#[test]
fn power_cut() {
    for mut world in clusters() {
        let (job, _) = world.start(|_| ());
        (0..3).for_each(|host| world.crash_master(host));
        (0..2).for_each(|machine| world.lose_machine(machine));
        world.pass(1_000);
        (0..3).for_each(|host| world.on_master_starts(host));
        (0..2).for_each(|machine| world.on_machine_starts(machine));
        world.within(HEAL_MS, |world| world.is_running(job, 2));
    }
}

#[test]
fn elastic() {
    for mut world in clusters() {
        let (job, _) = world.start(|_| ());
        for (epoch, workers) in [(2, 4), (3, 2)] {
            let scale = Request::Scale {
                job,
                group: None,
                min_workers: workers,
                max_workers: workers,
                user: "user-0".into(),
            };
            world.call(0, Purpose::Look, scale);
            world.within(HEAL_MS, |world| world.is_running(job, epoch));
        }
    }
}

#[test]
fn quota() {
    let in_queue = |queue: &'static str| {
        move |job: &mut PlannedJob| {
            let spec = Arc::make_mut(&mut job.spec);
            (spec.queue, spec.groups[0].resources.milligpu) = (queue.into(), 2_000);
        }
    };
    for mut world in clusters() {
        for name in ["owner", "guest"].map(String::from) {
            let change = QueueChange {
                quota_milligpu: Some(2_000),
                ..QueueChange::default()
            };
            world.call(0, Purpose::Look, Request::SetQueue { name, change });
            world.pass(200);
        }
        world.start(in_queue("guest"));
        world.start(in_queue("guest"));
        let owner = world.submit(in_queue("owner"));
        world.within(4_000, |world| world.is_running(owner, 1));
    }
}

#[test]
fn operations_finish_although_leaders_change_between_their_steps() {
    use FaultKind::{
        BackupRestored, MasterReplaced, MastersResized, OperationInterrupted, PoolResized,
    };
    for kind in [MasterReplaced, MastersResized, PoolResized, BackupRestored] {
        let reports = [1, 9].map(|seed| {
            let faults = vec![(kind, 5_000), (OperationInterrupted, 1_000)];
            crate::run_options(
                Options {
                    masters: 3,
                    machines: 2,
                    jobs: 6,
                    safety_ms: 30_000,
                    tick_ms: 50,
                    faults,
                    ..Options::draw(seed)
                },
                &in_order,
                false,
            )
        });
        for report in &reports {
            assert_eq!(
                report.violation,
                None,
                "{kind}, seed {}:\n{}",
                report.seed,
                report.lines.join("\n")
            );
        }
        let has_struck = |kind| {
            reports
                .iter()
                .any(|report| report.faults.contains_key(&kind))
        };
        assert!(
            has_struck(kind) && (kind == BackupRestored || has_struck(OperationInterrupted)),
            "{kind}"
        );
    }
}
