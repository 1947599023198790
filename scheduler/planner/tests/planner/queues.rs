//! What queues promise over time: parts by weight, a quota whenever it is asked for, and nobody stopped in vain.

use std::collections::BTreeMap;

use berth_planner::policy::Backfill;
use berth_state::Command;
use berth_state::apply::CommandResult;
use berth_state::command::CLUSTER_VERSION;
use berth_state::held_milligpu;
use berth_types::{CheckpointRecord, Epoch, JobId, JobSpec, Progress, QueueChange};
use proptest::prelude::*;

use crate::lab::{self, Lab};

const HOUR_MS: u64 = 3_600_000;

fn set(lab: &mut Lab, name: &str, quota: u64, weight: u32) {
    let change = QueueChange {
        quota_milligpu: Some(1_000 * quota),
        weight: Some(weight),
        limit_milligpu: None,
        time_limit_ms: None,
        max_priority: None,
        users: None,
        idle_limit_ms: None,
        share_gpus: None,
        ..Default::default()
    };
    let name = name.to_owned();
    let result = lab.commit(Command::SetQueue { name, change });
    assert_eq!(result, CommandResult::Done);
}

fn job(queue: &str, gpus: u32) -> JobSpec {
    JobSpec {
        queue: queue.to_owned(),
        ..lab::job(1, 1_000 * gpus)
    }
}

/// Starts what fits, in turns. Returns what was evicted, and for whom.
fn round(lab: &mut Lab) -> Vec<(Vec<JobId>, JobId)> {
    let backfill = Backfill::BehindReservation;
    let plan = lab.plan(&lab::in_order(&lab.state, backfill));
    lab.says_the_same_in_turn(backfill, &plan);
    lab.carry_out(&plan);
    let mut evicted = Vec::new();
    for bundle in &plan.bundles {
        let stopped: Vec<JobId> = bundle.evictions.iter().map(|e| e.job).collect();
        for start in &bundle.starts {
            match stopped.is_empty() {
                true => lab.run(start.job),
                false => evicted.push((stopped.clone(), start.job)),
            }
        }
    }
    evicted
}

/// Three queues that always have more to do than there is room: over some weeks each gets GPU time by its weight.
#[test]
fn saturated_queues_get_parts_by_weight() {
    let mut lab = Lab::new();
    lab.add_node(lab::node("n1", 8, "a100"));
    lab.add_node(lab::node("n2", 2, "a100"));
    let weights = [("a", 1), ("b", 2), ("c", 2)];
    for (queue, weight) in weights {
        set(&mut lab, queue, 0, weight);
    }
    let mut ends: BTreeMap<JobId, u64> = BTreeMap::new();
    let mut had: BTreeMap<String, u64> = BTreeMap::new();
    for hour in 0..21 * 24 {
        lab.now_ms += HOUR_MS;
        let over: Vec<JobId> = (ends.iter())
            .filter(|(_, end)| **end <= hour)
            .map(|(job, _)| *job)
            .collect();
        for job in over {
            ends.remove(&job);
            lab.end(job, 0);
        }
        for (number, (queue, _)) in weights.iter().enumerate() {
            // Jobs of one queue are larger than those of the others, which must not matter.
            let gpus = 1 + u32::from(number == 2);
            while pending_of(&lab, queue) < 10 {
                lab.submit(job(queue, gpus)).expect("it is sound");
            }
        }
        round(&mut lab);
        for id in lab.state.active.clone() {
            let running = lab.state.job(id).expect("it runs");
            *had.entry(running.spec.queue.clone()).or_default() += held_milligpu(running);
            ends.entry(id).or_insert(hour + 2 + id.0 % 9);
        }
    }
    let all: u64 = had.values().sum();
    for (queue, weight) in weights {
        let share = had[queue] as f64 / all as f64;
        let due = f64::from(weight) / 5.0;
        assert!((share - due).abs() < 0.02, "{queue} has {share}: {had:?}");
    }
}

fn pending_of(lab: &Lab, queue: &str) -> usize {
    let lines = lab.state.lines.iter();
    let own = lines.filter(|(asked, _)| asked.queue() == Some(queue));
    own.map(|(_, line)| line.len()).sum()
}

/// A gang as large as the cluster waits in one queue while others send small jobs for ever: it has its turn.
#[test]
fn a_large_gang_does_not_starve_behind_other_queues() {
    let mut lab = Lab::new();
    lab.add_node(lab::node("n1", 8, "a100"));
    set(&mut lab, "small", 0, 100);
    set(&mut lab, "other", 0, 100);
    set(&mut lab, "large", 0, 1);
    let gang = lab.submit(job("large", 8)).expect("it is sound");
    let mut ends: BTreeMap<JobId, u64> = BTreeMap::new();
    for minute in 0..6_000 {
        lab.now_ms += 60_000;
        let over: Vec<JobId> = (ends.iter())
            .filter(|(_, end)| **end <= minute)
            .map(|(job, _)| *job)
            .collect();
        for job in over {
            ends.remove(&job);
            lab.end(job, 0);
        }
        for queue in ["small", "other"] {
            while pending_of(&lab, queue) < 4 {
                lab.submit(job(queue, 1)).expect("it is sound");
            }
        }
        round(&mut lab);
        if lab.state.active.contains(&gang) {
            return;
        }
        for id in lab.state.active.clone() {
            ends.entry(id).or_insert(minute + 5 + id.0 % 20);
        }
    }
    panic!("the gang has not started in 100 hours");
}

/// Of two guests the one makes room that loses less: not the younger one, but the one that has just saved.
#[test]
fn who_has_saved_is_stopped_before_who_has_not() {
    let mut lab = Lab::new();
    let version = CLUSTER_VERSION;
    lab.commit(Command::SetClusterVersion { version });
    lab.add_node(lab::node("n1", 2, "a100"));
    set(&mut lab, "owner", 1, 1);
    let old = lab.submit(job("guest", 1)).expect("it is sound");
    round(&mut lab);
    lab.now_ms += 2 * HOUR_MS;
    lab.submit(job("guest", 1)).expect("it is sound");
    round(&mut lab);
    lab.now_ms += HOUR_MS;
    let epoch = Epoch(1);
    let progress = Progress {
        step: 100,
        step_us: Some(108_000_000),
        at_ms: lab.now_ms,
        ..Progress::default()
    };
    lab.commit(Command::RecordProgress {
        progress: vec![(old, epoch, progress)],
    });
    let record = CheckpointRecord {
        epoch,
        step: 100,
        path: "/checkpoints/100".to_owned(),
        bytes: 1,
        manifest_sha256: "ab".repeat(32),
        save_ms: 1,
    };
    let saved = lab.commit(Command::RecordCheckpoint {
        job: old,
        record,
        trains_on: false,
    });
    assert_eq!(saved, CommandResult::Done);
    let owner = lab.submit(job("owner", 1)).expect("it is sound");
    assert_eq!(round(&mut lab), [(vec![old], owner)]);
}

/// Jobs in a queue that is named by its number, each with its GPUs.
type Asked<'a> = &'a [(usize, u32)];

/// Guests fill a cluster; then owners ask. Whoever is stopped makes room for a job that starts there in the next round, and
/// no queue is taken below its quota.
fn nobody_is_stopped_in_vain(nodes: &[u16], quotas: &[u64], guests: Asked<'_>, owners: Asked<'_>) {
    let names = ["default", "a", "b"];
    let mut lab = Lab::new();
    for (number, gpus) in nodes.iter().enumerate() {
        lab.add_node(lab::node(&format!("n{number}"), *gpus, "a100"));
    }
    for (name, quota) in names.iter().zip(quotas) {
        set(&mut lab, name, *quota, 1);
    }
    let ask = |lab: &mut Lab, jobs: Asked<'_>| {
        for &(queue, gpus) in jobs {
            // One that no cluster of these nodes can hold is refused.
            let _ = lab.submit(job(names[queue], gpus));
        }
    };
    ask(&mut lab, guests);
    round(&mut lab);
    lab.stop_stopping();
    round(&mut lab);
    lab.now_ms += HOUR_MS;
    ask(&mut lab, owners);
    let before = lab.state.clone();
    let evicted = round(&mut lab);
    for job in evicted.iter().flat_map(|(stopped, _)| stopped) {
        let queue = (before.queue_of(&before.jobs[job].spec)).expect("queues have rules");
        let queue = &before.queues[queue];
        assert!(queue.used_milligpu > queue.rules.quota_milligpu);
    }
    lab.stop_stopping();
    round(&mut lab);
    for (_, started) in evicted {
        assert!(
            lab.state.active.contains(&started),
            "{started} did not start"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn nobody_is_stopped_in_vain_on_any_cluster(
        nodes in prop::collection::vec(1u16..9, 1..6),
        quotas in prop::collection::vec(0u64..9, 3),
        guests in prop::collection::vec((0usize..3, 1u32..5), 1..24),
        owners in prop::collection::vec((0usize..3, 1u32..5), 1..6),
    ) {
        nobody_is_stopped_in_vain(&nodes, &quotas, &guests, &owners);
    }
}

/// Found by a random case: behind a job that took its quota back, the next one was passed over that waits for the same.
#[test]
fn who_waits_behind_a_reclaimed_start_is_promised_a_place() {
    let (guests, owners) = ([(0, 1), (1, 2), (1, 2)], [(2, 2), (0, 1), (2, 2)]);
    nobody_is_stopped_in_vain(&[2, 5], &[2, 0, 2], &guests, &owners);
}

/// Found by a random case: a queue within its quota borrowed in a round, and one of its older jobs was stopped for that.
#[test]
fn what_a_round_starts_is_no_reason_to_stop_what_ran() {
    let guests = [
        (2, 3),
        (2, 2),
        (2, 4),
        (1, 2),
        (2, 1),
        (0, 1),
        (2, 1),
        (1, 2),
        (0, 1),
    ];
    let owners = [(1, 4), (0, 3), (1, 1)];
    nobody_is_stopped_in_vain(&[2, 4, 6, 7, 2], &[3, 5, 0], &guests, &owners);
}
