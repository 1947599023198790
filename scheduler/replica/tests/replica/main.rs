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

use berth_agent_protocol::{AgentReport, Directive, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::{Input, Replica};
use berth_state::command::CLUSTER_VERSION;
use berth_types::{
    Epoch, ErrorKind, HostReport, JobFilter, JobId, JobState, MasterId, MasterInfo, NodeSpec,
    NodeState, TaskKey,
};
use cluster::{ReplicaCluster, exit, gang, running, task_key};

#[test]
fn job_submitted_through_follower_runs_to_completion() {
    let mut cluster = ReplicaCluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    let follower = cluster.follower();
    let job = cluster.submit(follower, gang(2));
    let launched: Vec<_> = cluster
        .take_directives(1)
        .into_iter()
        .flat_map(|directive| directive.launch)
        .collect();
    assert_eq!(
        launched.iter().map(|launch| launch.key).collect::<Vec<_>>(),
        [task_key(job, 1, 0), task_key(job, 1, 1)]
    );
    assert!(
        launched
            .iter()
            .all(|launch| launch.world_size == 2 && launch.master_port >= 20_000)
    );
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
    assert!(state.jobs.is_empty() && state.finished_by_class == [1, 0, 0, 0]);
}

#[test]
fn submission_key_is_idempotent_across_masters() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    let follower = cluster.follower();
    let key = cluster.submission_key();
    let request = Request::Submit {
        key,
        spec: Arc::new(gang(1)),
    };
    let first = cluster.request(leader, request.clone());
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
        panic!("accepted")
    };
    assert_eq!(error.kind, ErrorKind::AlreadyExists);
}

#[test]
fn calls_survive_the_loss_of_the_leader() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
    let follower = cluster.follower();
    let key = cluster.submission_key();
    let submission = cluster.send_request(
        follower,
        Request::Submit {
            key,
            spec: Arc::new(gang(1)),
        },
    );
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
        panic!("no list")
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
        let key = cluster.submission_key();
        let spec = Arc::new(gang(1));
        calls.push(cluster.send_request(follower, Request::Submit { key, spec }));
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
    let key = cluster.submission_key();
    let write = cluster.send_request(
        leader,
        Request::Submit {
            key,
            spec: Arc::new(gang(1)),
        },
    );
    let read = cluster.send_request(leader, Request::Status);
    cluster.run(10_000);
    for id in [write, read] {
        let Response::Error(error) = &cluster.replies[&id] else {
            panic!("answered")
        };
        assert_eq!(error.kind, ErrorKind::Unavailable);
    }
}

#[test]
fn oversized_request_is_rejected() {
    let mut cluster = ReplicaCluster::new(1);
    let leader = cluster.leader();
    cluster.connect(1, "n1", 7, Vec::new());
    let drain = berth_types::NodeDrain {
        reason: "x".repeat(900_000),
        evict: false,
    };
    let request = Request::SetDrain {
        name: "n1".into(),
        drain: Some(drain),
    };
    let Response::Error(error) = cluster.request(leader, request) else {
        panic!("accepted")
    };
    assert_eq!(error.reason, "REQUEST_TOO_LARGE");
    assert!(cluster.replicas[&leader].is_serving());
}

#[test]
fn ranks_that_fail_because_a_node_died_are_not_charged_to_the_job() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 8, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(4));
    let tasks: Vec<(u64, TaskKey)> = [1, 2]
        .into_iter()
        .flat_map(|session| {
            let launches: Vec<_> = cluster
                .take_directives(session)
                .into_iter()
                .flat_map(|directive| directive.launch)
                .collect();
            launches
                .into_iter()
                .map(move |launch| (session, launch.key))
        })
        .collect();
    for (session, key) in &tasks {
        cluster.report(*session, *key, running());
    }
    // The first node dies; the ranks on the other notice at once and fail.
    cluster
        .inputs
        .push_back((leader, Input::AgentGone { session: 1 }));
    for (session, key) in tasks.iter().filter(|(session, _)| *session == 2) {
        cluster.report(*session, *key, exit(1));
    }
    for _ in 0..30 {
        let report = AgentReport::default();
        cluster
            .inputs
            .push_back((leader, Input::AgentReport { session: 2, report }));
        cluster.run(200);
    }
    let view = cluster.job(job);
    assert_eq!((view.past.len(), view.restarts), (1, 0));
    assert!(matches!(
        view.past[0].end,
        berth_types::AttemptEnd::NodeLost { .. }
    ));
}

#[test]
fn master_with_empty_state_leaves_unknown_tasks_running() {
    let mut cluster = ReplicaCluster::new(1);
    let unknown = task_key(JobId(17), 3, 0);
    cluster.connect(1, "n1", 7, vec![(unknown, running())]);
    let directives = cluster.take_directives(1);
    assert!(
        !directives.is_empty()
            && directives
                .iter()
                .all(|directive| directive.stop.is_empty() && directive.forget.is_empty())
    );
}

#[test]
fn superseded_tasks_are_stopped_before_a_lost_node_returns() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, task_key(job, 1, 0), running());
    cluster
        .inputs
        .push_back((leader, Input::AgentGone { session: 1 }));
    cluster.run(6_000);
    let fence = Request::FenceNode { name: "n1".into() };
    assert!(matches!(cluster.request(leader, fence), Response::Done(_)));
    assert_eq!(
        cluster.job(job).state,
        JobState::Pending,
        "its only node is lost"
    );
    cluster.connect(2, "n1", 7, vec![(task_key(job, 1, 0), running())]);
    let stops: Vec<_> = cluster
        .take_directives(2)
        .into_iter()
        .flat_map(|directive| directive.stop)
        .collect();
    assert_eq!(
        stops
            .iter()
            .map(|stop| (stop.job, stop.through))
            .collect::<Vec<_>>(),
        [(job, Epoch(1))]
    );
    assert_eq!(
        cluster.job(job).state,
        JobState::Pending,
        "the old copy still runs"
    );
    cluster.report(2, task_key(job, 1, 0), exit(143));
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
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.connect(2, "n2", 8, Vec::new());
    for _ in 0..ms / 200 {
        let report = AgentReport::default();
        let input = Input::AgentReport { session: 2, report };
        cluster.inputs.push_back((leader, input));
        cluster.run(200);
    }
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
    cluster.connect(3, "n1", 7, vec![(task_key(job, 1, 0), running())]);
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
    let launches: Vec<_> = cluster
        .take_directives(2)
        .into_iter()
        .flat_map(|directive| directive.launch)
        .collect();
    assert_eq!(launches.len(), 1);
    assert_eq!(launches[0].key, task_key(job, 2, 0));
}

#[test]
fn job_without_alternative_placement_waits_for_its_node() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 8, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(4));
    for (session, rank) in [(1, 0), (1, 1), (2, 2), (2, 3)] {
        cluster.report(session, task_key(job, 1, rank), running());
    }
    let advance = |cluster: &mut ReplicaCluster, ms: u64| {
        for _ in 0..ms / 200 {
            let report = AgentReport::default();
            let input = Input::AgentReport { session: 2, report };
            cluster.inputs.push_back((leader, input));
            cluster.run(200);
        }
        cluster.job(job)
    };
    let view = advance(&mut cluster, 100_000);
    assert_eq!(view.state, JobState::Fencing);
    assert!(
        view.reason_text.contains("no room elsewhere"),
        "{}",
        view.reason_text
    );
    assert!(
        cluster
            .take_directives(2)
            .iter()
            .all(|directive| directive.stop.is_empty())
    );
    // Submit a job that could use the GPUs of the waiting one.
    cluster.submit(leader, gang(1));
    advance(&mut cluster, 2_000);
    assert_eq!(
        cluster
            .take_directives(2)
            .iter()
            .map(|directive| directive.stop.len())
            .sum::<usize>(),
        1
    );
}

#[test]
fn task_missing_from_inventory_ends_attempt_uncharged() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.connect(2, "n1", 7, Vec::new());
    cluster.run(2_000);
    let view = cluster.job(job);
    assert_eq!(view.past.len(), 1, "the attempt ended");
    assert_eq!(view.restarts, 0, "and was not charged");
}

#[test]
fn silent_node_is_lost_within_timeout_and_its_job_moves() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(2));
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.connect(2, "n2", 8, Vec::new());
    for _ in 0..30 {
        let report = AgentReport::default();
        cluster
            .inputs
            .push_back((leader, Input::AgentReport { session: 2, report }));
        cluster.run(200);
    }
    let launches: Vec<_> = cluster
        .take_directives(2)
        .into_iter()
        .flat_map(|directive| directive.launch)
        .map(|launch| launch.key)
        .collect();
    assert_eq!(launches, [task_key(job, 2, 0), task_key(job, 2, 1)]);
}

#[test]
fn cancel_stops_tasks_and_ends_job() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.take_directives(1);
    let cancel = Request::Cancel {
        job,
        user: "ada".into(),
    };
    assert!(matches!(
        cluster.request(leader, cancel.clone()),
        Response::Done(_)
    ));
    assert!(
        cluster
            .take_directives(1)
            .iter()
            .any(|directive| directive.stop.len() == 1)
    );
    cluster.report(1, task_key(job, 1, 0), exit(143));
    let state = cluster.replicas[&leader].state();
    assert_eq!(state.finished_by_class, [0, 0, 1, 0]);
    let Response::Done(text) = cluster.request(leader, cancel) else {
        panic!("not done")
    };
    assert!(text.contains("already"), "{text}");
    let unknown = Request::Cancel {
        job: JobId(99),
        user: "ada".into(),
    };
    assert!(
        matches!(cluster.request(leader, unknown), Response::Error(error) if error.kind == ErrorKind::NotFound)
    );
}

#[test]
fn joining_master_replaces_another_and_becomes_voter() {
    let mut cluster = ReplicaCluster::new(3);
    let leader = cluster.leader();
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
    assert!(matches!(
        cluster.request(leader, request),
        Response::Done(_)
    ));
    cluster.run(4_000);
    let Response::Status(status) = cluster.request(leader, Request::Status) else {
        panic!("no status")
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
    let leader = cluster.leader();
    cluster.connect(1, "n1", 1, Vec::new());
    let directives = cluster.take_directives(1);
    let first = ["127.0.0.1:7601", "127.0.0.1:7602", "127.0.0.1:7603"];
    assert_eq!(announced_masters(&directives), [first]);
    assert!(!directives[0].masters.is_empty(), "in the first directive");
    let report = AgentReport::default();
    let idle = Input::AgentReport { session: 1, report };
    cluster.inputs.push_back((leader, idle));
    cluster.run(1_000);
    let directives = cluster.take_directives(1);
    assert!(!directives.is_empty());
    assert!(
        announced_masters(&directives).is_empty(),
        "once is enough: {directives:?}"
    );

    let request = Request::AddMaster {
        id: MasterId(4),
        info: MasterInfo {
            address: "127.0.0.1:7700".into(),
        },
        replaces: None,
    };
    cluster.add_master(MasterId(4), None);
    assert!(matches!(
        cluster.request(leader, request),
        Response::Done(_)
    ));
    let grown = [first[0], first[1], first[2], "127.0.0.1:7700"];
    assert_eq!(announced_masters(&cluster.take_directives(1)), [grown]);
    let request = Request::RemoveMaster { id: MasterId(4) };
    cluster.run(2_000);
    cluster.take_directives(1);
    assert!(matches!(
        cluster.request(leader, request),
        Response::Done(_)
    ));
    assert_eq!(announced_masters(&cluster.take_directives(1)), [first]);
}

#[test]
fn unhealthy_node_drains_until_it_recovers_and_other_drains_persist() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let send_event = |cluster: &mut ReplicaCluster, event: TaskEvent| {
        let report = AgentReport {
            full_inventory: false,
            events: vec![event],
        };
        let input = Input::AgentReport { session: 1, report };
        cluster.inputs.push_back((leader, input));
        cluster.run(200);
        match cluster.request(leader, Request::ListNodes) {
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
    let drain = |cluster: &mut ReplicaCluster, reason: Option<&str>| {
        let drain = reason.map(|reason| berth_types::NodeDrain {
            reason: reason.into(),
            evict: false,
        });
        let name = "n1".into();
        cluster.request(leader, Request::SetDrain { name, drain })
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
    assert_eq!(drain(&mut cluster, None), Response::Done(stays.into()));
    assert_eq!(send_event(&mut cluster, host(None)), ready);
    // An operator's drain outlasts the recovery, even if its reason looks like a health check's.
    send_event(&mut cluster, unhealthy.clone());
    drain(&mut cluster, Some("health check: by hand"));
    assert_eq!(
        send_event(&mut cluster, host(None)),
        draining("operator: by hand")
    );
    drain(&mut cluster, None);
    assert_eq!(send_event(&mut cluster, host(None)), ready);
    let hook = berth_types::NodeHook::Epilog;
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
            order: berth_types::HealthOrder::Return,
        };
        let call = cluster.send_request(cluster.leader(), request);
        cluster.run(4_000);
        cluster.replies.remove(&call).expect("an answer")
    };
    let mut cluster = ReplicaCluster::with_old_masters(3, (1..=3).map(MasterId).collect());
    cluster.connect(1, "n1", 7, Vec::new());
    let version = |cluster: &ReplicaCluster| {
        let leader = cluster.leader();
        cluster.replicas[&leader].state().cluster_version
    };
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
    cluster.connect_as(1, spec, 7, Vec::new());
    let heartbeat = |cluster: &mut ReplicaCluster| {
        let session = 1;
        let report = AgentReport::default();
        let master = cluster.leader();
        let input = Input::AgentReport { session, report };
        cluster.inputs.push_back((master, input));
        cluster.run(200);
        let state = cluster.replicas[&master].state();
        let node = state.node_named("n1").expect("registered");
        (node.spec.metrics.clone(), state.next_event)
    };
    let first = heartbeat(&mut cluster);
    assert_eq!(first.0, "");
    assert_eq!(heartbeat(&mut cluster), first, "it registers once");
    cluster.old_masters.clear();
    cluster.run(1_000);
    heartbeat(&mut cluster);
    assert_eq!(heartbeat(&mut cluster).0, "10.9.0.1:9400");
}
