//! Three replicas in one thread with disks that always work: calls, agents, rounds and membership.
//!
//! Faults are the simulator's business (`berth-world`); this holds what each input must lead to.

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
use cluster::{Cluster, exit, gang, key, running};

#[test]
fn a_job_runs_from_submission_through_a_follower_to_its_end() {
    let mut cluster = Cluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    let follower = cluster.follower();
    let job = cluster.submit(follower, gang(2));
    let launched: Vec<_> = cluster.told(1).into_iter().flat_map(|d| d.launch).collect();
    assert_eq!(
        launched.iter().map(|l| l.key).collect::<Vec<_>>(),
        [key(job, 1, 0), key(job, 1, 1)]
    );
    assert!(
        launched
            .iter()
            .all(|l| l.world_size == 2 && l.master_port >= 20_000)
    );
    for rank in 0..2 {
        cluster.report(1, key(job, 1, rank), running());
    }
    assert_eq!(cluster.job(job).state, JobState::Running);
    cluster.report(1, key(job, 1, 0), exit(0));
    cluster.report(1, key(job, 1, 1), exit(0));
    let forgotten: Vec<_> = cluster.told(1).into_iter().flat_map(|d| d.forget).collect();
    assert_eq!(forgotten, [key(job, 1, 0), key(job, 1, 1)]);
    let state = cluster.replicas[&follower].state();
    assert!(state.jobs.is_empty() && state.finished_by_class == [1, 0, 0, 0]);
}

#[test]
fn the_same_key_is_the_same_job_whichever_master_is_asked() {
    let mut cluster = Cluster::new(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let key = cluster.key();
    let request = Request::Submit {
        key,
        spec: Arc::new(gang(1)),
    };
    let first = cluster.ask(leader, request.clone());
    let Response::Submitted {
        job,
        duplicate: false,
    } = first
    else {
        panic!("{first:?}")
    };
    assert_eq!(
        cluster.ask(follower, request),
        Response::Submitted {
            job,
            duplicate: true
        }
    );
    let other = Request::Submit {
        key,
        spec: Arc::new(gang(2)),
    };
    let Response::Error(error) = cluster.ask(follower, other) else {
        panic!("accepted")
    };
    assert_eq!(error.kind, ErrorKind::AlreadyExists);
}

#[test]
fn calls_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::new(3);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let key = cluster.key();
    let submission = cluster.call(
        follower,
        Request::Submit {
            key,
            spec: Arc::new(gang(1)),
        },
    );
    // The leader dies before it hears of the call.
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
        cluster.ask(follower, Request::ListJobs(JobFilter::default()))
    else {
        panic!("no list")
    };
    assert_eq!(jobs.len(), 1);
}

#[test]
fn calls_that_wait_at_followers_are_served_as_soon_as_there_is_a_leader() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.remove(&leader);
    let followers: Vec<_> = cluster.replicas.keys().copied().collect();
    let mut calls = Vec::new();
    for follower in followers {
        let key = cluster.key();
        let spec = Arc::new(gang(1));
        calls.push(cluster.call(follower, Request::Submit { key, spec }));
    }
    while !cluster.replicas.values().any(Replica::is_serving) {
        cluster.run(20);
    }
    // Far less than a follower waits before it asks again.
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
fn without_a_majority_calls_fail_as_unavailable_and_change_nothing() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.replicas.retain(|id, _| *id == leader);
    let key = cluster.key();
    let write = cluster.call(
        leader,
        Request::Submit {
            key,
            spec: Arc::new(gang(1)),
        },
    );
    let read = cluster.call(leader, Request::Status);
    cluster.run(10_000);
    for id in [write, read] {
        let Response::Error(error) = &cluster.replies[&id] else {
            panic!("answered")
        };
        assert_eq!(error.kind, ErrorKind::Unavailable);
    }
}

#[test]
fn a_call_too_large_to_be_read_back_is_refused() {
    let mut cluster = Cluster::new(1);
    let leader = cluster.leader();
    cluster.connect(1, "n1", 7, Vec::new());
    let drain = berth_types::Drain {
        reason: "x".repeat(900_000),
        evict: false,
    };
    let request = Request::SetDrain {
        name: "n1".into(),
        drain: Some(drain),
    };
    let Response::Error(error) = cluster.ask(leader, request) else {
        panic!("accepted")
    };
    assert_eq!(error.reason, "REQUEST_TOO_LARGE");
    assert!(cluster.replicas[&leader].is_serving());
}

#[test]
fn ranks_that_fail_because_a_node_died_are_not_charged_to_the_job() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 8, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(4));
    let tasks: Vec<(u64, TaskKey)> = [1, 2]
        .into_iter()
        .flat_map(|session| {
            let launches: Vec<_> = cluster
                .told(session)
                .into_iter()
                .flat_map(|d| d.launch)
                .collect();
            launches.into_iter().map(move |l| (session, l.key))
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
fn a_master_that_knows_nothing_stops_nothing() {
    let mut cluster = Cluster::new(1);
    let unknown = key(JobId(17), 3, 0);
    cluster.connect(1, "n1", 7, vec![(unknown, running())]);
    let told = cluster.told(1);
    assert!(
        !told.is_empty()
            && told
                .iter()
                .all(|d| d.stop.is_empty() && d.forget.is_empty())
    );
}

#[test]
fn superseded_tasks_are_stopped_before_a_lost_node_returns() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, key(job, 1, 0), running());
    cluster
        .inputs
        .push_back((leader, Input::AgentGone { session: 1 }));
    cluster.run(6_000);
    let fence = Request::FenceNode { name: "n1".into() };
    assert!(matches!(cluster.ask(leader, fence), Response::Done(_)));
    assert_eq!(
        cluster.job(job).state,
        JobState::Pending,
        "its only node is lost"
    );
    cluster.connect(2, "n1", 7, vec![(key(job, 1, 0), running())]);
    let stops: Vec<_> = cluster.told(2).into_iter().flat_map(|d| d.stop).collect();
    assert_eq!(
        stops.iter().map(|t| (t.job, t.through)).collect::<Vec<_>>(),
        [(job, Epoch(1))]
    );
    assert_eq!(
        cluster.job(job).state,
        JobState::Pending,
        "the old copy still runs"
    );
    cluster.report(2, key(job, 1, 0), exit(143));
    cluster.run(2_000);
    let told = cluster.told(2);
    assert!(told.iter().any(|d| d.forget == [key(job, 1, 0)]));
    assert!(
        told.iter()
            .flat_map(|d| &d.launch)
            .any(|l| l.key == key(job, 2, 0))
    );
}

/// Two nodes, a job that has run on the first for a while, and that node is silent for so long.
fn one_of_two_is_away(ms: u64) -> (Cluster, JobId) {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, key(job, 1, 0), running());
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
fn a_node_that_is_away_for_seconds_costs_no_restart() {
    let (mut cluster, job) = one_of_two_is_away(7_000);
    let view = cluster.job(job);
    assert_eq!(view.state, JobState::Fencing);
    assert!(
        view.reason_text.contains("waits for its return until"),
        "{}",
        view.reason_text
    );
    cluster.connect(3, "n1", 7, vec![(key(job, 1, 0), running())]);
    cluster.run(1_000);
    assert_eq!(cluster.job(job).state, JobState::Running);
    let told = [cluster.told(2), cluster.told(3)].concat();
    assert!(
        told.iter()
            .all(|d| d.launch.is_empty() && d.stop.is_empty())
    );
}

#[test]
fn a_dead_node_is_waited_for_only_while_that_is_cheaper() {
    let (mut cluster, job) = one_of_two_is_away(17_000);
    let launches: Vec<_> = cluster.told(2).into_iter().flat_map(|d| d.launch).collect();
    assert_eq!(launches.len(), 1);
    assert_eq!(launches[0].key, key(job, 2, 0));
}

#[test]
fn a_job_with_nowhere_else_to_go_waits_for_its_node() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 8, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(4));
    for (session, rank) in [(1, 0), (1, 1), (2, 2), (2, 3)] {
        cluster.report(session, key(job, 1, rank), running());
    }
    let pass = |cluster: &mut Cluster, ms: u64| {
        for _ in 0..ms / 200 {
            let report = AgentReport::default();
            let input = Input::AgentReport { session: 2, report };
            cluster.inputs.push_back((leader, input));
            cluster.run(200);
        }
        cluster.job(job)
    };
    let view = pass(&mut cluster, 100_000);
    assert_eq!(view.state, JobState::Fencing);
    assert!(
        view.reason_text.contains("no room elsewhere"),
        "{}",
        view.reason_text
    );
    assert!(cluster.told(2).iter().all(|d| d.stop.is_empty()));
    // Somebody else can use what it holds.
    cluster.submit(leader, gang(1));
    pass(&mut cluster, 2_000);
    assert_eq!(
        cluster.told(2).iter().map(|d| d.stop.len()).sum::<usize>(),
        1
    );
}

#[test]
fn a_task_that_a_node_has_no_trace_of_is_not_waited_for() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, key(job, 1, 0), running());
    cluster.connect(2, "n1", 7, Vec::new());
    cluster.run(2_000);
    let view = cluster.job(job);
    assert_eq!(view.past.len(), 1, "the attempt ended");
    assert_eq!(view.restarts, 0, "and was not charged");
}

#[test]
fn a_node_out_of_contact_is_lost_within_the_timeout_and_its_job_moves() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(2));
    cluster.report(1, key(job, 1, 0), running());
    cluster.connect(2, "n2", 8, Vec::new());
    for _ in 0..30 {
        let report = AgentReport::default();
        cluster
            .inputs
            .push_back((leader, Input::AgentReport { session: 2, report }));
        cluster.run(200);
    }
    let launches: Vec<_> = cluster
        .told(2)
        .into_iter()
        .flat_map(|d| d.launch)
        .map(|l| l.key)
        .collect();
    assert_eq!(launches, [key(job, 2, 0), key(job, 2, 1)]);
}

#[test]
fn cancelling_tells_the_agent_and_ends_the_job() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let job = cluster.submit(leader, gang(1));
    cluster.report(1, key(job, 1, 0), running());
    cluster.told(1);
    let cancel = Request::Cancel {
        job,
        user: "ada".into(),
    };
    assert!(matches!(
        cluster.ask(leader, cancel.clone()),
        Response::Done(_)
    ));
    assert!(cluster.told(1).iter().any(|d| d.stop.len() == 1));
    cluster.report(1, key(job, 1, 0), exit(143));
    let state = cluster.replicas[&leader].state();
    assert_eq!(state.finished_by_class, [0, 0, 1, 0]);
    let Response::Done(text) = cluster.ask(leader, cancel) else {
        panic!("not done")
    };
    assert!(text.contains("already"), "{text}");
    let unknown = Request::Cancel {
        job: JobId(99),
        user: "ada".into(),
    };
    assert!(
        matches!(cluster.ask(leader, unknown), Response::Error(e) if e.kind == ErrorKind::NotFound)
    );
}

#[test]
fn a_master_joins_replaces_another_and_gets_its_vote() {
    let mut cluster = Cluster::new(3);
    let (leader, old) = (cluster.leader(), cluster.follower());
    let info = MasterInfo {
        address: "127.0.0.1:7700".into(),
    };
    cluster.replicas.remove(&old);
    cluster.add(MasterId(4), None);
    let request = Request::AddMaster {
        id: MasterId(4),
        info,
        replaces: Some(old),
    };
    assert!(matches!(cluster.ask(leader, request), Response::Done(_)));
    cluster.run(4_000);
    let Response::Status(status) = cluster.ask(leader, Request::Status) else {
        panic!("no status")
    };
    let ids: Vec<_> = status.masters.iter().map(|m| (m.id.0, m.voter)).collect();
    let expected: Vec<_> = (1..=4)
        .filter(|id| *id != old.0)
        .map(|id| (id, true))
        .collect();
    assert_eq!(ids, expected);
    assert_eq!(cluster.replicas[&MasterId(4)].state().masters.len(), 3);
}

/// What agents were told of where the masters are.
fn masters_told(directives: &[Directive]) -> Vec<&[String]> {
    let said = |d: &&Directive| !d.masters.is_empty();
    directives
        .iter()
        .filter(said)
        .map(|d| d.masters.as_slice())
        .collect()
}

#[test]
fn agents_are_told_where_the_masters_are_and_when_that_changes() {
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader();
    cluster.connect(1, "n1", 1, Vec::new());
    let told = cluster.told(1);
    let first = ["127.0.0.1:7601", "127.0.0.1:7602", "127.0.0.1:7603"];
    assert_eq!(masters_told(&told), [first]);
    assert!(!told[0].masters.is_empty(), "in the first directive");
    let report = AgentReport::default();
    let idle = Input::AgentReport { session: 1, report };
    cluster.inputs.push_back((leader, idle));
    cluster.run(1_000);
    let told = cluster.told(1);
    assert!(!told.is_empty());
    assert!(masters_told(&told).is_empty(), "once is enough: {told:?}");

    let request = Request::AddMaster {
        id: MasterId(4),
        info: MasterInfo {
            address: "127.0.0.1:7700".into(),
        },
        replaces: None,
    };
    cluster.add(MasterId(4), None);
    assert!(matches!(cluster.ask(leader, request), Response::Done(_)));
    let grown = [first[0], first[1], first[2], "127.0.0.1:7700"];
    assert_eq!(masters_told(&cluster.told(1)), [grown]);
    let request = Request::RemoveMaster { id: MasterId(4) };
    cluster.run(2_000);
    cluster.told(1);
    assert!(matches!(cluster.ask(leader, request), Response::Done(_)));
    assert_eq!(masters_told(&cluster.told(1)), [first]);
}

#[test]
fn a_node_that_says_it_is_unfit_drains_until_it_is_fit_or_an_operator_has_spoken() {
    let mut cluster = Cluster::new(1);
    cluster.connect(1, "n1", 7, Vec::new());
    let leader = cluster.leader();
    let say = |cluster: &mut Cluster, event: TaskEvent| {
        let report = AgentReport {
            full_inventory: false,
            events: vec![event],
        };
        let input = Input::AgentReport { session: 1, report };
        cluster.inputs.push_back((leader, input));
        cluster.run(200);
        match cluster.ask(leader, Request::ListNodes) {
            Response::Nodes(nodes) => (nodes[0].state, nodes[0].reason.clone()),
            other => panic!("{other:?}"),
        }
    };
    let host = |unfit: Option<&str>| {
        TaskEvent::Host(HostReport {
            unfit: unfit.map(str::to_owned),
            ..HostReport::default()
        })
    };
    let drain = |cluster: &mut Cluster, reason: Option<&str>| {
        let drain = reason.map(|reason| berth_types::Drain {
            reason: reason.into(),
            evict: false,
        });
        let name = "n1".into();
        cluster.ask(leader, Request::SetDrain { name, drain })
    };
    let ready = (NodeState::Ready, String::new());
    let draining = |reason: &str| (NodeState::Draining, reason.to_owned());
    assert_eq!(say(&mut cluster, host(None)), ready);
    let unfit = host(Some("ib0 is down"));
    assert_eq!(
        say(&mut cluster, unfit.clone()),
        draining("health check: ib0 is down")
    );
    let stays = "node n1 stays drained: health check: ib0 is down";
    assert_eq!(drain(&mut cluster, None), Response::Done(stays.into()));
    assert_eq!(say(&mut cluster, host(None)), ready);
    // What an operator says meanwhile stays, whatever the words.
    say(&mut cluster, unfit.clone());
    drain(&mut cluster, Some("health check: by hand"));
    assert_eq!(say(&mut cluster, host(None)), draining("operator: by hand"));
    drain(&mut cluster, None);
    assert_eq!(say(&mut cluster, host(None)), ready);
    let hook = berth_types::Hook::Epilog;
    let (key, reason) = (key(JobId(3), 1, 0), "exit code 1".to_owned());
    let failed = TaskEvent::HookFailed { key, hook, reason };
    assert_eq!(
        say(&mut cluster, failed),
        draining("epilog of job 3: exit code 1")
    );
    assert_eq!(
        say(&mut cluster, host(None)),
        draining("epilog of job 3: exit code 1")
    );
}

#[test]
fn what_an_old_master_cannot_apply_waits_for_its_upgrade() {
    let order = |cluster: &mut Cluster| {
        let request = Request::SetHealth {
            name: "n1".into(),
            gpu: None,
            order: berth_types::HealthOrder::Return,
        };
        let call = cluster.call(cluster.leader(), request);
        cluster.run(4_000);
        cluster.replies.remove(&call).expect("an answer")
    };
    let mut cluster = Cluster::with_old(3, (1..=3).map(MasterId).collect());
    cluster.connect(1, "n1", 7, Vec::new());
    let version = |cluster: &Cluster| {
        let leader = cluster.leader();
        cluster.replicas[&leader].state().cluster_version
    };
    assert_eq!(version(&cluster), 1);
    let refused = order(&mut cluster);
    assert!(
        matches!(&refused, Response::Error(e) if e.reason == "CLUSTER_NOT_UPGRADED"),
        "{refused:?}"
    );
    // One after the other; the last one opens it.
    let follower = cluster.follower();
    cluster.old.remove(&follower);
    cluster.run(1_000);
    assert_eq!(version(&cluster), 1);
    cluster.old.clear();
    cluster.run(1_000);
    assert_eq!(version(&cluster), CLUSTER_VERSION);
    let done = order(&mut cluster);
    assert!(matches!(done, Response::Done(_)), "{done:?}");
}

#[test]
fn what_an_old_master_cannot_keep_of_a_node_follows_after_its_upgrade() {
    let mut cluster = Cluster::with_old(3, (1..=3).map(MasterId).collect());
    let spec = NodeSpec {
        metrics: "10.9.0.1:9400".into(),
        ..cluster::node("n1")
    };
    cluster.connect_as(1, spec, 7, Vec::new());
    let beat = |cluster: &mut Cluster| {
        let (session, report) = (1, AgentReport::default());
        let master = cluster.leader();
        let input = Input::AgentReport { session, report };
        cluster.inputs.push_back((master, input));
        cluster.run(200);
        let state = cluster.replicas[&master].state();
        let node = state.node_named("n1").expect("registered");
        (node.spec.metrics.clone(), state.next_event)
    };
    let first = beat(&mut cluster);
    assert_eq!(first.0, "");
    assert_eq!(beat(&mut cluster), first, "it registers once");
    cluster.old.clear();
    cluster.run(1_000);
    beat(&mut cluster);
    assert_eq!(beat(&mut cluster).0, "10.9.0.1:9400");
}
