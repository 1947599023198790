//! Tests of a job's life on its nodes: completion, cancellation, and nodes that fall silent or report unexpected tasks.
//!
//! A job that waits for a lost node is in the state `Fencing`. A restart is charged if it counts against its limit.

use berth_api::Request;
use berth_replica::Input;
use berth_types::{AttemptEnd, Epoch, ErrorKind, JobId, JobState};

use crate::cluster::{
    FIRST_BOOT, ONE_CANCELLED, ONE_COMPLETED, ReplicaCluster, cancel_request, exit, gang, running,
    task_key, terminated,
};
use crate::scripted_agents::take_launched;

const N2_INCARNATION: u64 = 8;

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
        // The node's port range begins at 20,000.
        assert!(launch.master_port >= 20_000);
    }
    for rank in 0..2 {
        cluster.report(1, task_key(job, 1, rank), running());
    }
    assert_eq!(cluster.job(job).state, JobState::Running);
    cluster.report(1, task_key(job, 1, 0), exit(0));
    cluster.report(1, task_key(job, 1, 1), exit(0));
    // Once the exits are logged, the agent may forget the tasks.
    let forgotten: Vec<_> = cluster
        .take_directives(1)
        .into_iter()
        .flat_map(|directive| directive.forget)
        .collect();
    assert_eq!(forgotten, [task_key(job, 1, 0), task_key(job, 1, 1)]);
    let state = cluster.replicas[&follower].state();
    assert!(state.jobs.is_empty());
    assert_eq!(state.finished_by_class, ONE_COMPLETED);
}

#[test]
fn ranks_that_fail_because_a_node_died_are_not_charged_to_the_job() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    cluster.connect(2, "n2", N2_INCARNATION, Vec::new());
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
    cluster.connect(2, "n2", N2_INCARNATION, Vec::new());
    run_without_n1(&mut cluster, ms);
    (cluster, job)
}

#[test]
fn brief_node_outage_causes_no_restart() {
    // The node is lost after 4 s, but its job is still waiting for it.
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
    // The job has only just started, so it has little to lose and soon stops waiting.
    let (mut cluster, job) = cluster_with_silent_node(17_000);
    assert_eq!(take_launched(&mut cluster, 2), [task_key(job, 2, 0)]);
}

#[test]
fn job_without_alternative_placement_waits_for_its_node() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    cluster.connect(2, "n2", N2_INCARNATION, Vec::new());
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
    // Rank 1 never starts, so the job does not wait for the node, which is lost after 4 s.
    cluster.report(1, task_key(job, 1, 0), running());
    cluster.connect(2, "n2", N2_INCARNATION, Vec::new());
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
    assert_eq!(cluster.state().finished_by_class, ONE_CANCELLED);

    // Cancelling again succeeds, but cancelling an unknown job fails.
    let text = cluster.expect_done(cancel_request(job, "ada"));
    assert!(text.contains("already"), "{text}");
    let error = cluster.expect_error(cancel_request(JobId(99), "ada"));
    assert_eq!(error.kind, ErrorKind::NotFound);
}
