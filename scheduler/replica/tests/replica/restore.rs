//! Tests of a restored cluster whose agents run tasks that are missing from the backup.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::orphan::TaskDescription;
use berth_types::{
    ArraySpec, CheckpointRecord, Epoch, IndexRanges, JobChange, JobId, JobSpec, JobState,
    NodeDrain, StepExit, StepRecord, TaskInventory, TaskKey,
};

use crate::cluster::{ReplicaCluster, exit, gang, running, task_key};

const ORPHAN: JobId = JobId(500);

/// Restores a backup with nodes n1 and n2, and with `jobs`, which are pending unless `placed`.
fn restored_cluster(jobs: Vec<JobSpec>, placed: bool) -> ReplicaCluster {
    let mut cluster = ReplicaCluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 7, Vec::new());
    cluster.policy_paused = !placed;
    for spec in jobs {
        cluster.submit(cluster.leader(), spec);
    }
    let mut backup = cluster.state().clone();
    backup.restore(1_000);
    cluster.policy_paused = false;
    cluster.restart_from(&backup, 3, 1);
    cluster
}

impl ReplicaCluster {
    /// Connects a node's agent, and describes the tasks that the leader asks about. Each task uses both GPUs.
    fn reconnect_node(&mut self, node: u64, tasks: Vec<(TaskKey, TaskInventory)>) {
        self.connect(node, &format!("n{node}"), 7, tasks);
        let requested = self.directives[&node]
            .iter()
            .flat_map(|directive| &directive.describe);
        let describe = |key: &TaskKey| TaskDescription {
            key: *key,
            job_name: "late".into(),
            user: "bob".into(),
            gpus: vec![0, 1],
            ports: vec![20_001],
            ..TaskDescription::default()
        };
        let events = requested
            .map(|key| TaskEvent::Described(Box::new(describe(key))))
            .collect();
        self.agent_sends(node, events);
    }

    fn agent_sends(&mut self, session: u64, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        self.inputs
            .push_back((self.leader(), Input::AgentReport { session, report }));
        self.run(440);
        assert_eq!(self.state().check(), Ok(()));
    }

    /// Sends heartbeats, and returns the tasks launched and the jobs stopped since the last call.
    fn take_orders(&mut self) -> (Vec<TaskKey>, Vec<JobId>) {
        for node in [1, 2] {
            self.agent_sends(node, Vec::new());
        }
        let directives = [self.take_directives(1), self.take_directives(2)].concat();
        let launched = directives
            .iter()
            .flat_map(|directive| &directive.launch)
            .map(|task| task.key);
        (
            launched.collect(),
            directives
                .iter()
                .flat_map(|directive| &directive.stop)
                .map(|stop| stop.job)
                .collect(),
        )
    }
}

#[test]
fn orphan_keeps_its_gpus_across_leaders_until_cancelled() {
    let mut cluster = restored_cluster(Vec::new(), false);
    let new = cluster.submit(cluster.leader(), gang(1));
    assert_eq!(
        (new, cluster.job(new).reason.as_str()),
        (JobId(1_001), "Restoring")
    );
    for is_first in [true, false] {
        cluster.reconnect_node(1, vec![(task_key(ORPHAN, 1, 0), running())]);
        cluster.reconnect_node(2, vec![(task_key(ORPHAN, 1, 1), running())]);
        let view = cluster.job(ORPHAN);
        assert_eq!(
            (view.state, &*view.reason, &*view.spec.user),
            (JobState::Running, "Orphaned", "bob")
        );
        assert_eq!(cluster.take_orders(), (vec![], vec![]));
        assert!(
            cluster
                .state()
                .nodes
                .values()
                .all(|node| node.is_port_leased(20_001))
        );
        if is_first {
            cluster.replicas.remove(&cluster.leader());
            cluster.run(2_000);
        }
    }
    let release = Request::ChangeJob {
        job: ORPHAN,
        change: JobChange::Release,
        user: "bob".into(),
    };
    for (request, reason) in [
        (release, "JOB_ORPHANED"),
        (Request::GetJob { job: JobId(499) }, "JOB_NOT_FOUND"),
    ] {
        assert!(
            matches!(cluster.request(cluster.leader(), request), Response::Error(error) if error.reason == reason)
        );
    }
    cluster.request(
        cluster.leader(),
        Request::Cancel {
            job: ORPHAN,
            user: "bob".into(),
        },
    );
    assert_eq!(cluster.take_orders(), (vec![], vec![ORPHAN, ORPHAN]));
    cluster.report(1, task_key(ORPHAN, 1, 0), exit(143));
    cluster.report(2, task_key(ORPHAN, 1, 1), exit(143));
    assert_eq!(cluster.take_orders().0, [task_key(new, 1_001, 0)]);
    assert!(
        cluster
            .state()
            .nodes
            .values()
            .all(|node| node.orphan_ports.is_empty())
    );
    assert_eq!(cluster.state().finished_by_class, [0, 0, 1, 0]);
}

#[test]
fn job_started_after_backup_runs_once_and_resumes_from_its_checkpoint() {
    let mut cluster = restored_cluster(vec![gang(1)], false);
    let job = JobId(1);
    cluster.reconnect_node(1, Vec::new());
    cluster.reconnect_node(2, vec![(task_key(job, 1, 0), running())]);
    assert_eq!(cluster.take_orders(), (vec![], vec![]));
    let record = CheckpointRecord {
        epoch: Epoch(1),
        step: 40,
        path: "/c".into(),
        bytes: 1,
        manifest_sha256: String::new(),
        save_ms: 1,
    };
    cluster.agent_sends(
        2,
        vec![TaskEvent::CheckpointVerified {
            job,
            record,
            trains_on: false,
        }],
    );
    assert!(
        cluster
            .take_directives(2)
            .iter()
            .any(|directive| directive.checkpoints_recorded == [(job, Epoch(1), 40)])
    );
    cluster.report(2, task_key(job, 1, 0), exit(1));
    assert_eq!(cluster.take_orders().0, [task_key(job, 1_001, 0)]);
    assert_eq!(cluster.job(job).attempt.unwrap().resumed_step, Some(40));
}

#[test]
fn later_attempt_replaces_backed_up_one_and_ends_with_its_last_task() {
    let mut cluster = restored_cluster(vec![gang(2)], true);
    let job = JobId(1);
    cluster.reconnect_node(1, vec![(task_key(job, 3, 0), exit(0))]);
    cluster.reconnect_node(2, vec![(task_key(job, 3, 1), running())]);
    assert_eq!(
        (cluster.take_orders(), cluster.job(job).state),
        ((vec![], vec![]), JobState::Running)
    );
    cluster.report(2, task_key(job, 3, 1), exit(0));
    assert_eq!(cluster.state().finished_by_class, [1, 0, 0, 0]);
}

#[test]
fn array_element_created_after_backup_keeps_running_and_is_counted() {
    let array = ArraySpec {
        indices: IndexRanges::from_sorted(0..9),
        limit: 1,
        ..ArraySpec::default()
    };
    let mut cluster = restored_cluster(
        vec![JobSpec {
            array: Some(Box::new(array)),
            ..gang(1)
        }],
        false,
    );
    let task = task_key(JobId(7), 1, 0);
    cluster.reconnect_node(1, vec![(task, running())]);
    cluster.reconnect_node(2, Vec::new());
    assert_eq!(cluster.take_orders().1, []);
    cluster.report(1, task, exit(0));
    assert_eq!(cluster.job(JobId(1)).array.unwrap().completed, 1);
}

#[test]
fn orphan_beyond_id_gap_raises_next_id_and_holds_all_gpus_of_older_agent() {
    let mut cluster = restored_cluster(Vec::new(), false);
    let high_id = JobId(5_000);
    cluster.connect(1, "n1", 7, vec![(task_key(high_id, 1, 0), running())]);
    let drain = Some(NodeDrain {
        reason: "gone".into(),
        evict: false,
    });
    cluster.request(
        cluster.leader(),
        Request::SetDrain {
            name: "n2".into(),
            drain,
        },
    );
    for _ in 0..7 {
        assert_eq!(cluster.take_orders(), (vec![], vec![]));
    }
    let new = cluster.submit(cluster.leader(), gang(1));
    assert!(new > high_id && cluster.take_orders().0.is_empty());
    // The machine has restarted.
    cluster.connect(3, "n1", 8, Vec::new());
    cluster.run(1_000);
    assert_eq!(
        (cluster.job(new).state, cluster.state().finished_by_class),
        (JobState::Starting, [0, 1, 0, 0])
    );
}

#[test]
fn silent_node_delays_planning_for_ten_minutes() {
    let mut cluster = restored_cluster(vec![gang(1)], false);
    cluster.run(590_000);
    cluster.reconnect_node(1, Vec::new());
    assert!(cluster.job(JobId(1)).reason_text.ends_with(": n2"));
    assert!((0..15).any(|_| !cluster.take_orders().0.is_empty()));
}

#[test]
fn node_added_after_backup_can_report_before_its_job_restarts() {
    let mut cluster = restored_cluster(vec![gang(1)], false);
    let job = JobId(1);
    cluster.replicas.remove(&cluster.leader());
    while !cluster
        .replicas
        .values()
        .any(|replica| replica.is_serving())
    {
        cluster.run(20);
    }
    cluster.reconnect_node(1, Vec::new());
    cluster.reconnect_node(2, Vec::new());
    cluster.reconnect_node(3, vec![(task_key(job, 1, 0), running())]);
    assert_eq!(cluster.take_orders(), (vec![], vec![]));
    assert_eq!(cluster.state().node_named("n3").unwrap().orphans.len(), 1);
}

#[test]
fn orphan_accepts_steps_and_release_once_its_node_reports() {
    let mut cluster = restored_cluster(Vec::new(), false);
    let early = cluster.request(cluster.leader(), Request::GetJob { job: ORPHAN });
    assert!(matches!(early, Response::Error(error) if error.reason == "RESTORING"));
    cluster.reconnect_node(1, vec![(task_key(ORPHAN, 1, 0), running())]);
    cluster.reconnect_node(2, Vec::new());
    let step = StepRecord {
        key: "a".into(),
        epoch: Epoch(1),
        workers: vec![0],
        ..StepRecord::default()
    };
    for (change, stopped) in [
        (JobChange::BeginStep(step.into()), vec![]),
        (
            JobChange::Finish(Epoch(1), StepExit::default()),
            vec![ORPHAN],
        ),
    ] {
        let job = ORPHAN;
        let user = "bob".into();
        cluster.request(cluster.leader(), Request::ChangeJob { job, change, user });
        assert_eq!(cluster.take_orders(), (vec![], stopped));
        assert_eq!(cluster.state().job(ORPHAN).unwrap().steps().count(), 1);
    }
    cluster.report(1, task_key(ORPHAN, 1, 0), exit(143));
    assert_eq!(cluster.state().finished_by_class, [1, 0, 0, 0]);
}

#[test]
fn silent_node_is_lost_once_operator_evicts_its_jobs() {
    let mut cluster = restored_cluster(vec![gang(2)], true);
    for evict in [false, true] {
        let drain = Some(berth_types::NodeDrain {
            reason: "gone".into(),
            evict,
        });
        cluster.request(
            cluster.leader(),
            Request::SetDrain {
                name: "n2".into(),
                drain,
            },
        );
        cluster.run(30_000);
        let lost: Vec<_> = cluster
            .state()
            .nodes
            .values()
            .map(|node| node.lost)
            .collect();
        assert_eq!(lost, [false, evict]);
    }
}

#[test]
fn starting_attempt_unknown_to_agents_gets_new_epoch() {
    let mut cluster = restored_cluster(vec![gang(2)], true);
    cluster.reconnect_node(1, Vec::new());
    cluster.reconnect_node(2, Vec::new());
    let launched: Vec<_> = (0..20).flat_map(|_| cluster.take_orders().0).collect();
    assert_eq!(launched.len(), 2, "{launched:?}");
    assert!(
        launched
            .iter()
            .all(|task| task.epoch.0 > cluster.state().epoch_floor)
    );
}

#[test]
fn cancellation_also_stops_a_later_orphan_attempt_that_is_reported_afterwards() {
    let mut cluster = restored_cluster(Vec::new(), false);
    cluster.reconnect_node(1, vec![(task_key(ORPHAN, 1, 0), running())]);
    cluster.request(
        cluster.leader(),
        Request::Cancel {
            job: ORPHAN,
            user: "bob".into(),
        },
    );
    cluster.reconnect_node(2, vec![(task_key(ORPHAN, 2, 0), running())]);
    assert_eq!(cluster.job(ORPHAN).state, JobState::Stopping);
}
