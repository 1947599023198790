//! Tests of replicas running in one thread: calls, agents, scheduling rounds and membership.
//!
//! These check the expected effect of each input. Fault injection is left to the chaos simulation (`berth-world`).

#![allow(clippy::unwrap_used)]

mod bridge_versions;
mod checkpoint_copies;
mod clocks;
mod cluster;
mod consolidation;
#[cfg(debug_assertions)]
mod cost;
mod disk;
mod failure_cause;
mod forwarding;
mod gangs;
mod gateway_reports;
mod gpus;
mod helper_groups;
mod job_kinds;
mod job_requests;
mod lease;
mod lost_nodes;
mod lost_tasks;
mod membership;
mod nodes;
mod pools;
mod reads;
mod reconnects;
mod restart;
mod restore;
mod roles;
mod scripted_agents;
mod slow_links;
mod speculation;
mod start_timeout;
mod stragglers;
mod teams;

use std::sync::Arc;

use berth_agent_protocol::{Directive, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::{Input, Replica};
use berth_state::command::CLUSTER_VERSION;
use berth_types::{
    AttemptEnd, Epoch, ErrorKind, HealthOrder, HostReport, JobFilter, JobId, JobState, MasterId,
    MasterInfo, NodeHook, NodeSpec, NodeState,
};
use cluster::{
    FIRST_BOOT, ReplicaCluster, cancel_request, drain_request, exit, gang, running, task_key,
    terminated,
};
use scripted_agents::take_launched;

/// One master, and a job that runs on node n1.
fn cluster_with_running_job() -> (ReplicaCluster, JobId) {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let job = cluster.submit(gang(1));
    cluster.report(1, task_key(job, 1, 0), running());
    (cluster, job)
}

/// Advances time while only node n2 sends heartbeats.
fn run_without_n1(cluster: &mut ReplicaCluster, ms: u64) {
    for _ in 0..ms / 200 {
        cluster.heartbeat_and_run([2], 200);
    }
}

#[test]
fn job_submitted_through_follower_runs_to_completion() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.add_node(1);
    let follower = cluster.follower();
    let job = cluster.submit_via(follower, gang(2));
    let launched = cluster.take_launches(1);
    assert_eq!(
        launched.iter().map(|launch| launch.key).collect::<Vec<_>>(),
        [task_key(job, 1, 0), task_key(job, 1, 1)]
    );
    for launch in &launched {
        assert_eq!(launch.world_size, 2);
        assert!(launch.master_port >= 20_000);
    }
    for rank in 0..2 {
        cluster.report(1, task_key(job, 1, rank), running());
    }
    assert_eq!(cluster.job(job).state, JobState::Running);
    cluster.report(1, task_key(job, 1, 0), exit(0));
    cluster.report(1, task_key(job, 1, 1), exit(0));
    let forgotten: Vec<_> = cluster
        .take_directives(1)
        .into_iter()
        .flat_map(|directive| directive.forget)
        .collect();
    assert_eq!(forgotten, [task_key(job, 1, 0), task_key(job, 1, 1)]);
    let state = cluster.replicas[&follower].state();
    assert!(state.jobs.is_empty());
    assert_eq!(state.finished_by_class, [1, 0, 0, 0]);
}

#[test]
fn submission_key_is_idempotent_across_masters() {
    let mut cluster = ReplicaCluster::new(3);
    let follower = cluster.follower();
    let key = cluster.submission_key();
    let request = Request::Submit {
        key,
        spec: Arc::new(gang(1)),
    };
    let first = cluster.call(request.clone());
    let Response::Submitted {
        job,
        duplicate: false,
    } = first
    else {
        panic!("{first:?}")
    };
    assert_eq!(
        cluster.request(follower, request),
        Response::Submitted {
            job,
            duplicate: true
        }
    );
    let other = Request::Submit {
        key,
        spec: Arc::new(gang(2)),
    };
    let Response::Error(error) = cluster.request(follower, other) else {
        panic!("expected an error")
    };
    assert_eq!(error.kind, ErrorKind::AlreadyExists);
}

#[test]
fn calls_survive_the_loss_of_the_leader() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    let follower = cluster.follower();
    let submission = cluster.send_submission(follower, gang(1));

    // The leader dies before it receives the call.
    cluster.replicas.remove(&leader);
    cluster.run(2_000);
    assert!(matches!(
        cluster.replies[&submission],
        Response::Submitted {
            duplicate: false,
            ..
        }
    ));
    let Response::Jobs { jobs, .. } =
        cluster.request(follower, Request::ListJobs(JobFilter::default()))
    else {
        panic!("expected a job list")
    };
    assert_eq!(jobs.len(), 1);
}

#[test]
fn calls_waiting_at_followers_are_served_right_after_election() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.remove(&leader);
    let followers: Vec<_> = cluster.replicas.keys().copied().collect();
    let mut calls = Vec::new();
    for follower in followers {
        calls.push(cluster.send_submission(follower, gang(1)));
    }
    while !cluster.replicas.values().any(Replica::is_serving) {
        cluster.run(20);
    }

    // This is far shorter than a follower's retry interval.
    cluster.run(100);
    for call in calls {
        let reply = cluster.replies.get(&call);
        assert!(
            matches!(reply, Some(Response::Submitted { .. })),
            "{reply:?}"
        );
    }
}

#[test]
fn calls_fail_as_unavailable_without_a_majority() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.retain(|id, _| *id == leader);
    let write = cluster.send_submission(leader, gang(1));
    let read = cluster.send_request(leader, Request::Status);
    cluster.run(10_000);
    for id in [write, read] {
        let Response::Error(error) = &cluster.replies[&id] else {
            panic!("expected an error")
        };
        assert_eq!(error.kind, ErrorKind::Unavailable);
    }
}

#[test]
fn oversized_request_is_rejected() {
    let mut cluster = ReplicaCluster::new(1);
    let leader = cluster.leader();
    cluster.add_node(1);
    let error = cluster.expect_error(drain_request("n1", &"x".repeat(900_000)));
    assert_eq!(error.reason, "REQUEST_TOO_LARGE");
    assert!(cluster.replicas[&leader].is_serving());
}

#[test]
fn ranks_that_fail_because_a_node_died_are_not_charged_to_the_job() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    cluster.connect(2, "n2", 8, Vec::new());
    let job = cluster.submit(gang(4));
    let on_n1 = take_launched(&mut cluster, 1);
    let on_n2 = take_launched(&mut cluster, 2);
    for (session, tasks) in [(1, &on_n1), (2, &on_n2)] {
        for task in tasks {
            cluster.report(session, *task, running());
        }
    }

    // The first node dies; the ranks on the other notice at once and fail.
    cluster.send_to_leader(Input::AgentGone { session: 1 });
    for task in on_n2 {
        cluster.report(2, task, exit(1));
    }
    run_without_n1(&mut cluster, 6_000);
    let view = cluster.job(job);
    assert_eq!((view.past.len(), view.restarts), (1, 0));
    assert!(matches!(view.past[0].end, AttemptEnd::NodeLost { .. }));
}

#[test]
fn master_with_empty_state_leaves_unknown_tasks_running() {
    let mut cluster = ReplicaCluster::new(1);
    let unknown = task_key(JobId(17), 3, 0);
    cluster.connect(1, "n1", FIRST_BOOT, vec![(unknown, running())]);
    let directives = cluster.take_directives(1);
    assert!(!directives.is_empty());
    for directive in directives {
        assert!(directive.stop.is_empty() && directive.forget.is_empty());
    }
}

#[test]
fn superseded_tasks_are_stopped_before_a_lost_node_returns() {
    let (mut cluster, job) = cluster_with_running_job();
    cluster.send_to_leader(Input::AgentGone { session: 1 });
    cluster.run(6_000);
    cluster.expect_done(Request::FenceNode { name: "n1".into() });
    assert_eq!(
        cluster.job(job).state,
        JobState::Pending,
        "its only node is lost"
    );
    cluster.connect(2, "n1", FIRST_BOOT, vec![(task_key(job, 1, 0), running())]);
    assert_eq!(cluster.take_stops(2), [(job, Epoch(1))]);
    assert_eq!(
        cluster.job(job).state,
        JobState::Pending,
        "the old copy still runs"
    );
    cluster.report(2, task_key(job, 1, 0), terminated());
    cluster.run(2_000);
    let directives = cluster.take_directives(2);
    assert!(
        directives
            .iter()
            .any(|directive| directive.forget == [task_key(job, 1, 0)])
    );
    assert!(
        directives
            .iter()
            .flat_map(|directive| &directive.launch)
            .any(|launch| launch.key == task_key(job, 2, 0))
    );
}

/// Returns a two-node cluster with a job on the first node, which has been silent for `ms`.
fn cluster_with_silent_node(ms: u64) -> (ReplicaCluster, JobId) {
    let (mut cluster, job) = cluster_with_running_job();
    cluster.connect(2, "n2", 8, Vec::new());
    run_without_n1(&mut cluster, ms);
    (cluster, job)
}

#[test]
fn brief_node_outage_causes_no_restart() {
    let (mut cluster, job) = cluster_with_silent_node(7_000);
    let view = cluster.job(job);
    assert_eq!(view.state, JobState::Fencing);
    assert!(
        view.reason_text.contains("waits for its return until"),
        "{}",
        view.reason_text
    );
    cluster.connect(3, "n1", FIRST_BOOT, vec![(task_key(job, 1, 0), running())]);
    cluster.run(1_000);
    assert_eq!(cluster.job(job).state, JobState::Running);
    let directives = [cluster.take_directives(2), cluster.take_directives(3)].concat();
    assert!(
        directives
            .iter()
            .all(|directive| directive.launch.is_empty() && directive.stop.is_empty())
    );
}

#[test]
fn job_waits_for_lost_node_only_while_cheaper_than_restarting() {
    let (mut cluster, job) = cluster_with_silent_node(17_000);
    assert_eq!(take_launched(&mut cluster, 2), [task_key(job, 2, 0)]);
}

#[test]
fn job_without_alternative_placement_waits_for_its_node() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    cluster.connect(2, "n2", 8, Vec::new());
    let job = cluster.submit(gang(4));
    for (session, rank) in [(1, 0), (1, 1), (2, 2), (2, 3)] {
        cluster.report(session, task_key(job, 1, rank), running());
    }
    let advance = |cluster: &mut ReplicaCluster, ms: u64| {
        run_without_n1(cluster, ms);
        cluster.job(job)
    };
    let view = advance(&mut cluster, 100_000);
    assert_eq!(view.state, JobState::Fencing);
    assert!(
        view.reason_text.contains("no room elsewhere"),
        "{}",
        view.reason_text
    );
    assert_eq!(cluster.take_stops(2), []);

    // Submit a job that could use the GPUs of the waiting one.
    cluster.submit(gang(1));
    advance(&mut cluster, 2_000);
    assert_eq!(cluster.take_stops(2).len(), 1);
}

#[test]
fn task_missing_from_inventory_ends_attempt_uncharged() {
    let (mut cluster, job) = cluster_with_running_job();
    cluster.connect(2, "n1", FIRST_BOOT, Vec::new());
    cluster.run(2_000);
    let view = cluster.job(job);
    assert_eq!(view.past.len(), 1, "the attempt ended");
    assert_eq!(view.restarts, 0, "the restart is not charged");
}

#[test]
fn silent_node_is_lost_within_timeout_and_its_job_moves() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let job = cluster.submit(gang(2));
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.connect(2, "n2", 8, Vec::new());
    run_without_n1(&mut cluster, 6_000);
    let launches = take_launched(&mut cluster, 2);
    assert_eq!(launches, [task_key(job, 2, 0), task_key(job, 2, 1)]);
}

#[test]
fn cancel_stops_tasks_and_ends_job() {
    let (mut cluster, job) = cluster_with_running_job();
    cluster.take_directives(1);
    cluster.expect_done(cancel_request(job, "ada"));
    assert!(
        cluster
            .take_directives(1)
            .iter()
            .any(|directive| directive.stop.len() == 1)
    );
    cluster.report(1, task_key(job, 1, 0), terminated());
    assert_eq!(cluster.state().finished_by_class, [0, 0, 1, 0]);

    let text = cluster.expect_done(cancel_request(job, "ada"));
    assert!(text.contains("already"), "{text}");
    let error = cluster.expect_error(cancel_request(JobId(99), "ada"));
    assert_eq!(error.kind, ErrorKind::NotFound);
}

#[test]
fn joining_master_replaces_another_and_becomes_voter() {
    let mut cluster = ReplicaCluster::new(3);
    let old = cluster.follower();
    let info = MasterInfo {
        address: "127.0.0.1:7700".into(),
    };
    cluster.replicas.remove(&old);
    cluster.add_master(MasterId(4), None);
    let request = Request::AddMaster {
        id: MasterId(4),
        info,
        replaces: Some(old),
    };
    cluster.expect_done(request);
    cluster.run(4_000);
    let Response::Status(status) = cluster.call(Request::Status) else {
        panic!("expected a status")
    };
    let ids: Vec<_> = status
        .masters
        .iter()
        .map(|master| (master.id.0, master.voter))
        .collect();
    let expected: Vec<_> = (1..=4)
        .filter(|id| *id != old.0)
        .map(|id| (id, true))
        .collect();
    assert_eq!(ids, expected);
    assert_eq!(cluster.replicas[&MasterId(4)].state().masters.len(), 3);
}

/// Returns the lists of master addresses that `directives` contain.
fn announced_masters(directives: &[Directive]) -> Vec<&[String]> {
    let has_masters = |directive: &&Directive| !directive.masters.is_empty();
    directives
        .iter()
        .filter(has_masters)
        .map(|directive| directive.masters.as_slice())
        .collect()
}

#[test]
fn agents_receive_master_addresses_on_connect_and_on_change() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.connect(1, "n1", 1, Vec::new());
    let directives = cluster.take_directives(1);
    let first = ["127.0.0.1:7601", "127.0.0.1:7602", "127.0.0.1:7603"];
    assert_eq!(announced_masters(&directives), [first]);
    assert!(!directives[0].masters.is_empty(), "in the first directive");
    cluster.heartbeat_and_run([1], 1_000);
    let directives = cluster.take_directives(1);
    assert!(!directives.is_empty());
    assert!(
        announced_masters(&directives).is_empty(),
        "unchanged addresses were sent again: {directives:?}"
    );

    let request = Request::AddMaster {
        id: MasterId(4),
        info: MasterInfo {
            address: "127.0.0.1:7700".into(),
        },
        replaces: None,
    };
    cluster.add_master(MasterId(4), None);
    cluster.expect_done(request);
    let grown = [first[0], first[1], first[2], "127.0.0.1:7700"];
    assert_eq!(announced_masters(&cluster.take_directives(1)), [grown]);
    cluster.run(2_000);
    cluster.take_directives(1);
    cluster.expect_done(Request::RemoveMaster { id: MasterId(4) });
    assert_eq!(announced_masters(&cluster.take_directives(1)), [first]);
}

#[test]
fn unhealthy_node_drains_until_it_recovers_and_other_drains_persist() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    let send_event = |cluster: &mut ReplicaCluster, event: TaskEvent| {
        cluster.queue_events(1, vec![event]);
        cluster.run(200);
        match cluster.call(Request::ListNodes) {
            Response::Nodes(nodes) => (nodes[0].state, nodes[0].reason.clone()),
            other => panic!("{other:?}"),
        }
    };
    let host = |problem: Option<&str>| {
        TaskEvent::Host(HostReport {
            unhealthy_reason: problem.map(str::to_owned),
            ..HostReport::default()
        })
    };
    let undrain = || Request::SetDrain {
        name: "n1".into(),
        drain: None,
    };
    let ready = (NodeState::Ready, String::new());
    let draining = |reason: &str| (NodeState::Draining, reason.to_owned());

    assert_eq!(send_event(&mut cluster, host(None)), ready);
    let unhealthy = host(Some("ib0 is down"));
    assert_eq!(
        send_event(&mut cluster, unhealthy.clone()),
        draining("health check: ib0 is down")
    );
    let stays = "node n1 stays drained: health check: ib0 is down";
    assert_eq!(cluster.expect_done(undrain()), stays);
    assert_eq!(send_event(&mut cluster, host(None)), ready);

    // An operator's drain outlasts the recovery, even if its reason looks like a health check's.
    send_event(&mut cluster, unhealthy.clone());
    cluster.call(drain_request("n1", "health check: by hand"));
    assert_eq!(
        send_event(&mut cluster, host(None)),
        draining("operator: by hand")
    );
    cluster.call(undrain());
    assert_eq!(send_event(&mut cluster, host(None)), ready);

    // So does the drain after a failed hook.
    let hook = NodeHook::Epilog;
    let key = task_key(JobId(3), 1, 0);
    let reason = "exit code 1".to_owned();
    let failed = TaskEvent::HookFailed { key, hook, reason };
    assert_eq!(
        send_event(&mut cluster, failed),
        draining("epilog of job 3: exit code 1")
    );
    assert_eq!(
        send_event(&mut cluster, host(None)),
        draining("epilog of job 3: exit code 1")
    );
}

#[test]
fn new_command_is_rejected_until_all_masters_are_upgraded() {
    let set_health = |cluster: &mut ReplicaCluster| {
        let request = Request::SetHealth {
            name: "n1".into(),
            gpu: None,
            order: HealthOrder::Return,
        };
        let call = cluster.send_request(cluster.leader(), request);
        cluster.run(4_000);
        cluster
            .replies
            .remove(&call)
            .expect("the call got no reply")
    };
    let mut cluster = ReplicaCluster::with_old_masters(3, (1..=3).map(MasterId).collect());
    cluster.add_node(1);
    let version = |cluster: &ReplicaCluster| cluster.state().cluster_version;
    assert_eq!(version(&cluster), 1);
    let refused = set_health(&mut cluster);
    assert!(
        matches!(&refused, Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED"),
        "{refused:?}"
    );

    // Upgrade the masters in stages. The cluster version rises only with the last one.
    let follower = cluster.follower();
    cluster.old_masters.remove(&follower);
    cluster.run(1_000);
    assert_eq!(version(&cluster), 1);
    cluster.old_masters.clear();
    cluster.run(1_000);
    assert_eq!(version(&cluster), CLUSTER_VERSION);
    let done = set_health(&mut cluster);
    assert!(matches!(done, Response::Done(_)), "{done:?}");
}

#[test]
fn new_node_fields_are_recorded_once_all_masters_are_upgraded() {
    let mut cluster = ReplicaCluster::with_old_masters(3, (1..=3).map(MasterId).collect());
    let spec = NodeSpec {
        metrics: "10.9.0.1:9400".into(),
        ..cluster::node("n1")
    };
    cluster.connect_as(1, spec, FIRST_BOOT, Vec::new());
    let metrics_after_heartbeat = |cluster: &mut ReplicaCluster| {
        cluster.heartbeat_and_run([1], 200);
        let node = cluster.state().node_named("n1").unwrap();
        node.spec.metrics.clone()
    };
    assert_eq!(metrics_after_heartbeat(&mut cluster), "");
    let next_event = cluster.state().next_event;
    assert_eq!(metrics_after_heartbeat(&mut cluster), "");
    assert_eq!(cluster.state().next_event, next_event, "registered twice");

    cluster.old_masters.clear();
    cluster.run(1_000);
    cluster.heartbeat_and_run([1], 200);
    assert_eq!(metrics_after_heartbeat(&mut cluster), "10.9.0.1:9400");
}
