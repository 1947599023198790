//! A restored cluster meets agents that run what the backup lacks.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_types::orphan::TaskDescription;
use berth_types::{
    ArraySpec, CheckpointRecord, Drain, Epoch, Indices, JobChange, JobId, JobSpec, JobState,
    StepExit, StepRecord, TaskInventory, TaskKey,
};

use crate::cluster::{Cluster, exit, gang, key, running};

const LOST: JobId = JobId(500);

/// The backup has the nodes n1 and n2, and these jobs, which wait unless `placed`.
fn restored(jobs: Vec<JobSpec>, placed: bool) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.connect(1, "n1", 7, Vec::new());
    cluster.connect(2, "n2", 7, Vec::new());
    cluster.ponders = !placed;
    for spec in jobs {
        cluster.submit(cluster.leader(), spec);
    }
    let mut backup = cluster.state().clone();
    backup.restore(1_000);
    cluster.ponders = false;
    cluster.reopen(&backup, 3, 1);
    cluster
}

impl Cluster {
    /// The agent of this node connects, and describes its tasks when asked. Each has both GPUs.
    fn returns(&mut self, node: u64, tasks: Vec<(TaskKey, TaskInventory)>) {
        self.connect(node, &format!("n{node}"), 7, tasks);
        let asked = self.directives[&node]
            .iter()
            .flat_map(|told| &told.describe);
        let describe = |key: &TaskKey| TaskDescription {
            key: *key,
            job_name: "late".into(),
            user: "bob".into(),
            gpus: vec![0, 1],
            ports: vec![20_001],
            ..TaskDescription::default()
        };
        let events = asked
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

    /// Tasks to launch and jobs to stop, since the last look. The nodes stay in contact.
    fn orders(&mut self) -> (Vec<TaskKey>, Vec<JobId>) {
        for node in [1, 2] {
            self.agent_sends(node, Vec::new());
        }
        let told = [self.told(1), self.told(2)].concat();
        let launched = told
            .iter()
            .flat_map(|told| &told.launch)
            .map(|task| task.key);
        (
            launched.collect(),
            told.iter()
                .flat_map(|told| &told.stop)
                .map(|stop| stop.job)
                .collect(),
        )
    }
}

#[test]
fn a_job_that_the_backup_lacks_keeps_its_gpus_under_the_next_leader_until_it_is_cancelled() {
    let mut cluster = restored(Vec::new(), false);
    let new = cluster.submit(cluster.leader(), gang(1));
    assert_eq!(
        (new, cluster.job(new).reason.as_str()),
        (JobId(1_001), "Restoring")
    );
    for is_first in [true, false] {
        cluster.returns(1, vec![(key(LOST, 1, 0), running())]);
        cluster.returns(2, vec![(key(LOST, 1, 1), running())]);
        let view = cluster.job(LOST);
        assert_eq!(
            (view.state, &*view.reason, &*view.spec.user),
            (JobState::Running, "Orphaned", "bob")
        );
        assert_eq!(cluster.orders(), (vec![], vec![]));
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
        job: LOST,
        change: JobChange::Release,
        user: "bob".into(),
    };
    for (request, reason) in [
        (release, "JOB_ORPHANED"),
        (Request::GetJob { job: JobId(499) }, "JOB_NOT_FOUND"),
    ] {
        assert!(
            matches!(cluster.ask(cluster.leader(), request), Response::Error(error) if error.reason == reason)
        );
    }
    cluster.ask(
        cluster.leader(),
        Request::Cancel {
            job: LOST,
            user: "bob".into(),
        },
    );
    assert_eq!(cluster.orders(), (vec![], vec![LOST, LOST]));
    cluster.report(1, key(LOST, 1, 0), exit(143));
    cluster.report(2, key(LOST, 1, 1), exit(143));
    assert_eq!(cluster.orders().0, [key(new, 1_001, 0)]);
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
fn a_waiting_job_that_has_started_since_runs_once_and_restarts_from_its_checkpoint() {
    let (mut cluster, job) = (restored(vec![gang(1)], false), JobId(1));
    cluster.returns(1, Vec::new());
    cluster.returns(2, vec![(key(job, 1, 0), running())]);
    assert_eq!(cluster.orders(), (vec![], vec![]));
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
            .told(2)
            .iter()
            .any(|told| told.checkpoints_recorded == [(job, Epoch(1), 40)])
    );
    cluster.report(2, key(job, 1, 0), exit(1));
    assert_eq!(cluster.orders().0, [key(job, 1_001, 0)]);
    assert_eq!(cluster.job(job).attempt.unwrap().resumed_step, Some(40));
}

#[test]
fn a_later_attempt_replaces_that_of_the_backup_and_ends_with_its_last_task() {
    let (mut cluster, job) = (restored(vec![gang(2)], true), JobId(1));
    cluster.returns(1, vec![(key(job, 3, 0), exit(0))]);
    cluster.returns(2, vec![(key(job, 3, 1), running())]);
    assert_eq!(
        (cluster.orders(), cluster.job(job).state),
        ((vec![], vec![]), JobState::Running)
    );
    cluster.report(2, key(job, 3, 1), exit(0));
    assert_eq!(cluster.state().finished_by_class, [1, 0, 0, 0]);
}

#[test]
fn an_element_that_was_no_job_yet_runs_on_and_counts_for_its_array() {
    let array = ArraySpec {
        indices: Indices::of_numbers(0..9),
        limit: 1,
        ..ArraySpec::default()
    };
    let mut cluster = restored(
        vec![JobSpec {
            array: Some(Box::new(array)),
            ..gang(1)
        }],
        false,
    );
    let task = key(JobId(7), 1, 0);
    cluster.returns(1, vec![(task, running())]);
    cluster.returns(2, Vec::new());
    assert_eq!(cluster.orders().1, []);
    cluster.report(1, task, exit(0));
    assert_eq!(cluster.job(JobId(1)).array.unwrap().completed, 1);
}

#[test]
fn an_id_beyond_the_leap_moves_it_and_an_older_agent_keeps_all_its_gpus() {
    let (mut cluster, far) = (restored(Vec::new(), false), JobId(5_000));
    cluster.connect(1, "n1", 7, vec![(key(far, 1, 0), running())]);
    let drain = Some(Drain {
        reason: "gone".into(),
        evict: false,
    });
    cluster.ask(
        cluster.leader(),
        Request::SetDrain {
            name: "n2".into(),
            drain,
        },
    );
    for _ in 0..7 {
        assert_eq!(cluster.orders(), (vec![], vec![]));
    }
    let new = cluster.submit(cluster.leader(), gang(1));
    assert!(new > far && cluster.orders().0.is_empty());
    // The machine has restarted.
    cluster.connect(3, "n1", 8, Vec::new());
    cluster.run(1_000);
    assert_eq!(
        (cluster.job(new).state, cluster.state().finished_by_class),
        (JobState::Starting, [0, 1, 0, 0])
    );
}

#[test]
fn a_node_that_never_reports_holds_up_planning_for_ten_minutes() {
    let mut cluster = restored(vec![gang(1)], false);
    cluster.run(590_000);
    cluster.returns(1, Vec::new());
    assert!(cluster.job(JobId(1)).reason_text.ends_with(": n2"));
    assert!((0..15).any(|_| !cluster.orders().0.is_empty()));
}

#[test]
fn a_node_that_joined_after_the_backup_is_heard_before_its_job_starts_again() {
    let (mut cluster, job) = (restored(vec![gang(1)], false), JobId(1));
    cluster.replicas.remove(&cluster.leader());
    while !cluster
        .replicas
        .values()
        .any(|replica| replica.is_serving())
    {
        cluster.run(20);
    }
    cluster.returns(1, Vec::new());
    cluster.returns(2, Vec::new());
    cluster.returns(3, vec![(key(job, 1, 0), running())]);
    assert_eq!(cluster.orders(), (vec![], vec![]));
    assert_eq!(cluster.state().node_named("n3").unwrap().orphans.len(), 1);
}

#[test]
fn the_caller_of_an_orphan_waits_for_its_node_runs_steps_and_releases_it() {
    let mut cluster = restored(Vec::new(), false);
    let early = cluster.ask(cluster.leader(), Request::GetJob { job: LOST });
    assert!(matches!(early, Response::Error(error) if error.reason == "RESTORING"));
    cluster.returns(1, vec![(key(LOST, 1, 0), running())]);
    cluster.returns(2, Vec::new());
    let step = StepRecord {
        key: "a".into(),
        epoch: Epoch(1),
        workers: vec![0],
        ..StepRecord::default()
    };
    for (change, stopped) in [
        (JobChange::BeginStep(step.into()), vec![]),
        (JobChange::Finish(Epoch(1), StepExit::default()), vec![LOST]),
    ] {
        let (job, user) = (LOST, "bob".into());
        cluster.ask(cluster.leader(), Request::ChangeJob { job, change, user });
        assert_eq!(cluster.orders(), (vec![], stopped));
        assert_eq!(cluster.state().job(LOST).unwrap().steps().count(), 1);
    }
    cluster.report(1, key(LOST, 1, 0), exit(143));
    assert_eq!(cluster.state().finished_by_class, [1, 0, 0, 0]);
}

#[test]
fn a_silent_node_is_lost_once_an_operator_evicts_its_jobs() {
    let mut cluster = restored(vec![gang(2)], true);
    for evict in [false, true] {
        let drain = Some(berth_types::Drain {
            reason: "gone".into(),
            evict,
        });
        cluster.ask(
            cluster.leader(),
            Request::SetDrain {
                name: "n2".into(),
                drain,
            },
        );
        cluster.run(30_000);
        let lost = Vec::from_iter(cluster.state().nodes.values().map(|node| node.lost));
        assert_eq!(lost, [false, evict]);
    }
}

#[test]
fn an_attempt_that_was_starting_in_the_backup_and_left_no_trace_gets_a_new_epoch() {
    let mut cluster = restored(vec![gang(2)], true);
    cluster.returns(1, Vec::new());
    cluster.returns(2, Vec::new());
    let launched = Vec::from_iter((0..20).flat_map(|_| cluster.orders().0));
    assert_eq!(launched.len(), 2, "{launched:?}");
    assert!(
        launched
            .iter()
            .all(|task| task.epoch.0 > cluster.state().epoch_floor)
    );
}
