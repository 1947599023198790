//! What a change would do to a cluster that runs, from a state as masters have it.

use std::sync::Arc;

use berth_planner::PlanLimits;
use berth_planner::policy::View;
use berth_policy::Fifo;
use berth_policy::history::History;
use berth_sim::cli::{Arguments, Command};
use berth_sim::cluster;
use berth_sim::whatif::ask;
use berth_sim::whatif::report::{Answer, JobAnswer};
use berth_sim::whatif::snapshot::Snapshot;
use berth_sim::whatif::speeds::Speeds;
use berth_state::apply::{CommandResult, apply};
use berth_state::command::{CLUSTER_VERSION, Command as Order, LogEntry, ProposalTag};
use berth_state::{State, codec};
use berth_types::{
    ArraySpec, Dependency, GroupSpec, Indices, JobId, JobSpec, MILLI, Resources, When,
};
use clap::Parser;

/// Two racks of T4s, and a node of A100s.
const CLUSTER: &str = r#"
[gpu_models.t4]
[gpu_models.a100]

[wiring]
nodes_per_rack = 2

[[pools]]
name = "plenty"
gpu = "t4"
nodes = 4
gpus_per_node = 4

[[pools]]
name = "fast"
gpu = "a100"
nodes = 1
gpus_per_node = 4
"#;

const HOUR_MS: u64 = 3_600_000;

/// A gang of so many workers with a GPU each, which is said to take an hour.
fn job(name: &str, workers: (u32, u32)) -> JobSpec {
    let group = GroupSpec {
        name: "worker".into(),
        command: vec!["train".into()],
        min_workers: workers.0,
        max_workers: workers.1,
        gang: true,
        resources: Resources {
            milligpu: MILLI,
            ..Resources::default()
        },
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    JobSpec {
        name: name.into(),
        user: "u".into(),
        groups: vec![group],
        expected_ms: HOUR_MS,
        ..JobSpec::default()
    }
}

/// The cluster with these jobs, as many as fit placed at time 1 s, half an hour later.
fn snapshot(cluster: &str, jobs: &[JobSpec]) -> Snapshot {
    let mut state = State {
        cluster_version: CLUSTER_VERSION,
        ..State::new()
    };
    let mut index = 0;
    let mut commit = |state: &mut State, commands: Vec<Order>| {
        index += 1;
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: 1_000,
            commands,
        };
        let refused = |result: &CommandResult| matches!(result, CommandResult::Rejected(_));
        let applied = apply(state, index, &entry);
        assert!(
            !applied.results.iter().any(refused),
            "{:?}",
            applied.results
        );
    };
    let nodes = cluster::read("c.toml", cluster).expect("it is sound");
    let offers = nodes.cluster.nodes.into_iter().map(|mut spec| {
        (spec.port_first, spec.port_count) = (20_000, 1_000);
        spec.admission.abilities.services = true;
        Order::RegisterNode {
            spec: Arc::new(spec),
            incarnation: 1,
        }
    });
    commit(&mut state, offers.collect());
    let submitted = (1u128..).zip(jobs).map(|(number, spec)| Order::SubmitJob {
        // A UUID of version 7, made at that time.
        key: 1_000 << 80 | 7 << 76 | 0b10 << 62 | number,
        hash: number,
        spec: Arc::new(spec.clone()),
    });
    commit(&mut state, submitted.collect());
    let view = View {
        round: 0,
        seed: 0,
        now_ms: 1_000,
        state: state.clone(),
        insights: Default::default(),
        pools: Default::default(),
        telemetry: Default::default(),
    };
    let plan = berth_planner::decide(&mut Fifo::default(), &view, &PlanLimits::default());
    commit(
        &mut state,
        vec![Order::ApplyPlan {
            plan: 1,
            bundles: plan.bundles,
        }],
    );
    // As a backup has it.
    let state = codec::decode_state(&codec::encode_state(&state)).expect("it is whole");
    let known = cluster::open("sia-het64").expect("it is shipped").cluster;
    Snapshot {
        speeds: Speeds::of(&state, &known),
        state,
        now_ms: 1_000 + HOUR_MS / 2,
        history: History::default(),
    }
}

fn answer(snapshot: &Snapshot, change: &str) -> Answer {
    let line = format!("berth-sim what-if --snapshot none {change}");
    let parsed = Arguments::try_parse_from(line.split_whitespace()).expect("it is a command line");
    let Command::WhatIf(options) = parsed.command else {
        panic!("it asks")
    };
    ask(&options, snapshot).expect("it can be simulated")
}

fn of<'a>(answer: &'a Answer, name: &str) -> &'a JobAnswer {
    let mut jobs = answer.jobs.iter();
    jobs.find(|job| job.name == name).expect("it is there")
}

/// Five gangs fill all nodes, and one waits.
fn full() -> Snapshot {
    let jobs = ["a", "b", "c", "d", "e", "waits"].map(|name| job(name, (4, 4)));
    snapshot(CLUSTER, &jobs)
}

#[test]
fn a_rack_that_is_drained_finishes_what_it_has_and_takes_nothing_new() {
    let both = answer(&full(), "--drain rack0 --drain rack1 --drain fast");
    assert_eq!((both.now.gpus, both.changed.gpus), (20.0, 0.0));
    let waits = of(&both, "waits");
    assert!(waits.wait_s.is_some(), "{waits:?}");
    assert_eq!(waits.wait_changed_s, None, "nowhere to go");
    assert!(both.now.all_done_s.is_some(), "{both:?}");
    assert_eq!(both.changed.all_done_s, None, "one is never done");
    for name in ["a", "b", "c", "d", "e"] {
        let runs = of(&both, name);
        assert!(runs.running && runs.end_s.is_some(), "{runs:?}");
        assert_eq!(runs.end_s, runs.end_changed_s, "it finishes");
    }
    let one = answer(&full(), "--drain rack0");
    assert_eq!(one.changed.gpus, 12.0);
    assert!(of(&one, "waits").wait_changed_s.is_some());
}

#[test]
fn nodes_that_are_added_take_what_waits_and_faster_ones_end_it_earlier() {
    let full = full();
    let more = answer(&full, "--add-nodes plenty=2");
    assert_eq!(more.changed.gpus, 28.0);
    let waits = of(&more, "waits");
    assert!(waits.wait_s > Some(0.0), "{waits:?}");
    assert_eq!(
        (waits.wait_changed_s, waits.end_changed_s),
        (Some(0.0), Some(3_600.0))
    );

    let faster = answer(&full, "--add-nodes fast=1");
    let end_s = of(&faster, "waits").end_changed_s.expect("it ends");
    assert_eq!(end_s.round(), 3_600.0 / 2.4, "an A100 is 2.4 T4s");
    let told = faster.assumptions.join("\n");
    assert!(told.contains("a100 2.40, t4 1.00"), "{told}");
    assert!(told.contains("needs 30s to restart"), "{told}");
    assert!(told.contains("last checkpoint, saved every 30m"), "{told}");
}

#[test]
fn gpus_that_nobody_knows_are_taken_to_be_alike() {
    let strange = CLUSTER.replace("a100", "z1");
    let jobs = ["a", "b", "c", "d", "e", "waits"].map(|name| job(name, (4, 4)));
    let answer = answer(&snapshot(&strange, &jobs), "--add-nodes fast=1");
    assert_eq!(of(&answer, "waits").end_changed_s, Some(3_600.0));
    let told = answer.assumptions.join("\n");
    assert!(told.contains("the speed of z1 is unknown"), "{told}");
}

#[test]
fn a_policy_that_resizes_jobs_shows_what_it_gains() {
    let small = CLUSTER.split("[wiring]").next().expect("a part").to_owned()
        + "[[pools]]\nname = \"p\"\ngpu = \"t4\"\nnodes = 1\ngpus_per_node = 8\n";
    let mut now = snapshot(&small, &[job("first", (1, 8)), job("second", (1, 8))]);
    let kept = answer(&now, "--policy sia");
    assert_eq!(
        of(&kept, "second").wait_changed_s,
        of(&kept, "second").wait_s,
        "no job has opted in"
    );
    for id in [1, 2].map(berth_types::JobId) {
        Arc::make_mut(&mut Arc::make_mut(&mut now.state.jobs[&id]).spec).borrow = Some(true);
    }
    let asked = answer(&now, "--policy sia");
    let second = of(&asked, "second");
    assert!(
        second.wait_s > Some(60.0),
        "the first has all GPUs: {second:?}"
    );
    assert!(second.wait_changed_s < second.wait_s, "{second:?}");
    let told = asked.assumptions.join("\n");
    assert!(told.contains("2 elastic jobs"), "{told}");
}

#[test]
fn arrays_and_jobs_that_wait_for_others_take_their_turn() {
    let mut sweep = job("sweep", (4, 4));
    sweep.array = Some(Box::new(ArraySpec {
        indices: Indices::of_numbers(0..10),
        limit: 2,
        ..ArraySpec::default()
    }));
    let mut report = job("report", (1, 1));
    let when = When::Ok;
    let after = &mut report.starts.after;
    after.push(Dependency {
        job: JobId(1),
        when,
    });
    let mut held = job("held", (1, 1));
    held.starts.held = true;
    let asked = answer(
        &snapshot(CLUSTER, &[sweep, report, held]),
        "--add-nodes plenty=4",
    );
    let elements: Vec<&JobAnswer> = asked
        .jobs
        .iter()
        .filter(|job| job.name == "sweep")
        .collect();
    assert_eq!(
        elements.len(),
        10,
        "each of them, also those that are no jobs yet"
    );
    assert_eq!(elements.iter().filter(|job| job.running).count(), 2);
    let last = elements
        .iter()
        .filter_map(|job| job.end_changed_s)
        .fold(0.0, f64::max);
    assert!(
        last >= 4.0 * 3_600.0,
        "two at a time, however many nodes there are: {last}"
    );
    assert!(
        of(&asked, "report").wait_changed_s >= Some(last),
        "it comes after the last"
    );
    assert_eq!(of(&asked, "held").wait_s, None, "nobody releases it");
}

#[test]
fn jobs_with_ports_of_their_own_start_together_and_are_simulated() {
    let mut spec = job("serves", (1, 1));
    spec.groups[0].resources.ports = 3;
    let snapshot = snapshot(CLUSTER, &vec![spec; 6]);
    assert!(snapshot.state.pending.is_empty());
    assert_eq!(answer(&snapshot, "").jobs.len(), 6);
}

#[test]
fn a_service_keeps_its_gpus_moves_off_a_drained_node_and_can_be_larger() {
    let service = berth_types::ServiceSpec {
        min_replicas: 2,
        max_replicas: 2,
        ..Default::default()
    };
    let chat = JobSpec {
        service: Some(service.into()),
        ..job("chat", (4, 4))
    };
    let jobs = [chat, job("fits", (12, 12)), job("large", (16, 16))];
    let (snapshot, without_large) = (snapshot(CLUSTER, &jobs), snapshot(CLUSTER, &jobs[..2]));
    let replicas = |answer: &Answer| {
        let one = answer.services[0].changed;
        (one.wanted, one.placed, one.wait_s > 1.0)
    };
    let as_it_is = answer(&snapshot, "");
    assert_eq!(
        (as_it_is.jobs.len(), replicas(&as_it_is)),
        (2, (2, 2, false))
    );
    assert_eq!(of(&as_it_is, "large").wait_s, None);
    assert!(
        of(&answer(&snapshot, "--replicas chat=0"), "large")
            .end_changed_s
            .is_some()
    );
    assert_eq!(
        replicas(&answer(&without_large, "--replicas u/chat=9")),
        (9, 5, true)
    );
    assert_eq!(replicas(&answer(&without_large, "--drain plenty")).1, 1);
}
