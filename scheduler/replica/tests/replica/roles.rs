//! Tests of job roles, using two trainers and a server on one node. The server is task 0.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_agent_protocol::TaskEvent;
use berth_types::{
    AttemptEnd, CheckpointWatch, GroupSpec, JobId, JobSpec, JobState, LauncherSpec, ProbeStatus,
    RoleSpec, ServiceProbe, TaskInventory, TaskKey, TimeLimitSignal,
};

use crate::cluster::{
    FIRST_BOOT, ONE_CANCELLED, ONE_COMPLETED, ReplicaCluster, cancel_request, exit, gang, node,
    running, task_key, terminated,
};

/// Indices of the job's groups.
const SERVER: usize = 0;
const TRAINERS: usize = 1;
const READY: ProbeStatus = ProbeStatus::Ready(Vec::new());
const SIGUSR1: u8 = 10;

fn not_ready() -> ProbeStatus {
    ProbeStatus::NotReady("503".into())
}

fn role(spec: &mut JobSpec, group: usize) -> &mut RoleSpec {
    Arc::make_mut(spec.groups[group].role.get_or_insert_default())
}

fn connect(cluster: &mut ReplicaCluster, session: u64, tasks: Vec<(TaskKey, TaskInventory)>) {
    let mut node = node("n1");
    node.admission.capabilities.services = true;
    cluster.connect_as(session, node, FIRST_BOOT, tasks);
}

/// Submits a job whose trainers start once the server is ready, and reports the server as running.
fn start_job(change: fn(&mut JobSpec)) -> (ReplicaCluster, JobId) {
    let mut spec = gang(2);
    spec.groups.insert(
        0,
        GroupSpec {
            name: "server".into(),
            command: vec!["serve".into(), "$BERTH_PORT".into()],
            ..GroupSpec::default()
        },
    );
    role(&mut spec, SERVER).ready = Some(ServiceProbe::Port);
    role(&mut spec, TRAINERS).after = vec!["server".into()];
    change(&mut spec);
    spec.normalise_roles();
    let mut cluster = ReplicaCluster::new(3);
    connect(&mut cluster, 1, Vec::new());
    let job = cluster.submit(spec);
    cluster.report(1, task_key(job, 1, 0), running());
    (cluster, job)
}

fn report_readiness(
    cluster: &mut ReplicaCluster,
    session: u64,
    key: TaskKey,
    readiness: ProbeStatus,
) {
    cluster.queue_events(session, vec![TaskEvent::Readiness(key, readiness)]);
    cluster.run(1_000);
}

#[test]
fn trainers_wait_for_the_server_and_the_job_ends_without_it() {
    let (mut cluster, job) = start_job(|spec| {
        role(spec, TRAINERS)
            .env
            .insert("URL".into(), "http://$BERTH_ROLE_SERVER_ADDR/v1".into());
        spec.checkpoint.watch = Some(Arc::new(CheckpointWatch {
            pattern: "last.pt".into(),
            complete: String::new(),
        }));
    });
    report_readiness(&mut cluster, 1, task_key(job, 1, 0), not_ready());
    let [server] = cluster.take_launches(1).try_into().unwrap();
    assert_eq!(
        cluster.job(job).reason_text,
        "group worker waits for group server: task 0: 503"
    );

    // The trainers start with their own ranks and ports, and get the server's address.
    report_readiness(&mut cluster, 1, server.key, READY);
    let [first, second] = cluster.take_launches(1).try_into().unwrap();
    let tasks = [&server, &first, &second];
    assert_eq!(tasks.map(|task| task.rank()), [0, 0, 1]);
    assert_eq!(tasks.map(|task| task.local_rank), [0, 0, 1]);
    assert_eq!(tasks.map(|task| task.world_size), [1, 2, 2]);
    assert_eq!(tasks.map(|task| task.watch.is_some()), [false, true, true]);
    assert_eq!(first.master_port, second.master_port);
    let ports = BTreeSet::from([first.master_port, server.master_port, server.ports[0]]);
    assert_eq!(ports.len(), 3);
    assert_eq!(server.command[1], server.ports[0].to_string());
    assert_eq!(
        first.env["URL"],
        format!("http://127.0.0.1:{}/v1", server.ports[0])
    );
    assert!(!server.env.contains_key("URL"));

    // When the trainers finish, the server is stopped and the job completes.
    cluster.report(1, first.key, exit(0));
    cluster.report(1, second.key, exit(0));
    assert_eq!(cluster.job(job).state, JobState::Stopping);
    cluster.report(1, server.key, terminated());
    assert_eq!(cluster.state().finished_by_class, ONE_COMPLETED);
    assert!(cluster.state().node_named("n1").unwrap().ports.is_empty());
}

#[test]
fn gang_sees_other_groups_unless_its_launcher_reads_the_peer_list() {
    fn without_roles(spec: &mut JobSpec) {
        spec.groups.iter_mut().for_each(|group| group.role = None);
        spec.groups[SERVER].gang = false;
        spec.groups[SERVER].resources.ports = 1;
    }
    let (mut cluster, _) = start_job(without_roles);
    let tasks = cluster.take_launches(1);
    assert_eq!(tasks[1].world_size, 2);
    assert_eq!(
        tasks[1].env["BERTH_PEERS"],
        format!(
            r#"{{"server":["127.0.0.1:{}"],"worker":[]}}"#,
            tasks[0].ports[0]
        )
    );

    // A launcher that reads `BERTH_PEERS` gets only the trainers' group.
    let (mut cluster, _) = start_job(|spec| {
        without_roles(spec);
        role(spec, SERVER).own_world = Some(true);
        spec.groups[TRAINERS].resources.ports = 1;
        spec.launcher = Some(Arc::new(LauncherSpec {
            name: "tf".into(),
            prepare: "CLUSTER=$BERTH_PEERS".into(),
            ..LauncherSpec::default()
        }));
    });
    assert_eq!(cluster.take_launches(1)[1].peers.len(), 1);
}

#[test]
fn server_that_is_never_ready_or_exits_fails_the_attempt() {
    let (mut cluster, job) = start_job(|spec| role(spec, SERVER).start_timeout_ms = Some(500));
    // In the first attempt the server times out.
    report_readiness(&mut cluster, 1, task_key(job, 1, 0), not_ready());
    cluster.run(1_000);
    cluster.report(1, task_key(job, 1, 0), terminated());
    cluster.run(500);
    // In the second it exits, as a server that puts itself in the background does.
    cluster.report(1, task_key(job, 2, 0), exit(0));
    cluster.run(200);
    let view = cluster.job(job);
    assert!(
        matches!(&view.past[0].end, AttemptEnd::Hung { reason } if reason.ends_with("503")),
        "{view:?}"
    );
    assert!(
        matches!(&view.past[1].end, AttemptEnd::Failed { reason, .. } if reason.contains("foreground"))
    );
    assert_eq!(view.restarts, 2);
    for task in cluster.take_launches(1) {
        assert_eq!(task.group.name, "server");
    }
}

#[test]
fn new_leader_awaits_readiness_report_before_timing_out_server() {
    let (mut cluster, job) = start_job(|spec| role(spec, SERVER).start_timeout_ms = Some(2_500));
    let server = task_key(job, 1, 0);
    report_readiness(&mut cluster, 1, server, not_ready());
    cluster.replicas.remove(&cluster.leader());
    cluster.run(3_000);
    connect(&mut cluster, 2, vec![(server, running())]);
    cluster.run(1_000);
    assert!(cluster.take_launches(2).is_empty());
    report_readiness(&mut cluster, 2, server, READY);
    assert_eq!(cluster.take_launches(2).len(), 2);

    // The agent restarts before it has started the trainers.
    connect(&mut cluster, 3, vec![(server, running())]);
    assert_eq!(cluster.take_launches(3).len(), 2);
}

#[test]
fn independent_servers_are_all_awaited_and_a_crash_restarts_all_roles() {
    let (mut cluster, job) = start_job(|spec| {
        let server = &mut spec.groups[SERVER];
        server.gang = false;
        server.min_workers = 2;
        server.max_workers = 2;
    });
    report_readiness(&mut cluster, 1, task_key(job, 1, 0), READY);
    let [first, second] = cluster.take_launches(1).try_into().unwrap();
    assert_ne!(first.command, second.command);
    report_readiness(&mut cluster, 1, second.key, READY);
    assert_eq!(cluster.take_launches(1).len(), 2);
    cluster.report(1, first.key, exit(1));
    assert_eq!(cluster.job(job).state, JobState::Stopping);
    for rank in 1..4 {
        cluster.report(1, task_key(job, 1, rank), terminated());
    }
    cluster.run(500);
    let keys: Vec<TaskKey> = cluster
        .take_launches(1)
        .iter()
        .map(|task| task.key)
        .collect();
    assert_eq!(keys, [task_key(job, 2, 0), task_key(job, 2, 1)]);
}

#[test]
fn only_a_liveness_probe_ends_a_server_that_was_ready() {
    let with_probe = start_job(|spec| role(spec, SERVER).live = Some(ServiceProbe::Port));
    for ((mut cluster, job), should_stop) in [(start_job(|_| {}), false), (with_probe, true)] {
        report_readiness(&mut cluster, 1, task_key(job, 1, 0), READY);
        let dead = ProbeStatus::Dead("silent".into());
        report_readiness(&mut cluster, 1, task_key(job, 1, 0), dead);
        assert_eq!(cluster.job(job).state == JobState::Stopping, should_stop);
    }
}

#[test]
fn server_starts_after_download_role_exits() {
    // Moving the probe turns the first group into the download, and the second into the server.
    let (mut cluster, job) =
        start_job(|spec| role(spec, TRAINERS).ready = role(spec, SERVER).ready.take());
    assert_eq!(cluster.take_launches(1).len(), 1);
    cluster.report(1, task_key(job, 1, 0), exit(0));
    assert_eq!(cluster.take_launches(1).len(), 2);
}

#[test]
fn cancel_does_not_wait_for_unstarted_roles() {
    let (mut cluster, job) = start_job(|_| {});
    cluster.call(cancel_request(job, "ada"));
    cluster.report(1, task_key(job, 1, 0), terminated());
    assert_eq!(cluster.state().finished_by_class, ONE_CANCELLED);
}

#[test]
fn time_limit_signal_accounts_for_delayed_role_start() {
    let (mut cluster, job) = start_job(|spec| {
        spec.time_limit_ms = 60_000;
        spec.tasks.signal = Some(TimeLimitSignal {
            signal: SIGUSR1,
            before_ms: 10_000,
        });
    });
    assert_eq!(cluster.take_launches(1)[0].rules.signal, None);
    report_readiness(&mut cluster, 1, task_key(job, 1, 0), READY);
    let since_ms = cluster.job(job).attempt.unwrap().started_ms + 900;
    cluster.report(1, task_key(job, 1, 1), TaskInventory::Running { since_ms });
    let last = cluster
        .take_directives(1)
        .into_iter()
        .flat_map(|directive| directive.signals)
        .next_back();
    // The signal is due 50 s into the attempt, and the trainer started 900 ms into it.
    assert_eq!(last.unwrap().after_ms, 49_100);
}
