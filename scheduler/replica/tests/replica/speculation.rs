//! Tests of speculative execution, in which the leader starts copies of the last tasks of a sweep (a job of independent
//! tasks).

use berth_agent_protocol::{Directive, LaunchTask, TaskEvent};
use berth_types::{AttemptEnd, JobId, JobState, TaskKey, TaskProgress};

use crate::cluster::{
    FIRST_BOOT, RESTORE_ID_GAP, ReplicaCluster, SECOND_BOOT, exit, gang, running, task_key,
    terminated,
};

/// Four independent tasks on three nodes with two GPUs each; only the slow rank 3 is still running.
struct SweepFixture {
    cluster: ReplicaCluster,
    job: JobId,
    /// The node that runs rank 3.
    original_node: u64,
    /// The node that runs its copy; 0 before `start_copy`.
    copy_node: u64,
}

impl SweepFixture {
    fn start() -> Self {
        let mut cluster = ReplicaCluster::new(1);
        for number in 1..=3 {
            cluster.add_node(number);
        }
        let mut spec = gang(4);
        spec.groups[0].gang = false;
        spec.checkpoint.dir = "/shared".into();
        spec.speculation = Some(true);
        let job = cluster.submit(spec);
        let attempt = cluster.job(job).attempt.expect("the job should be placed");
        let tasks = attempt.tasks.iter();
        let nodes: Vec<u64> = tasks.map(|task| u64::from(task.placement.node.0)).collect();
        for (rank, node) in (0..).zip(&nodes) {
            cluster.report(*node, task_key(job, 1, rank), running());
        }
        for (rank, node) in (0..3).zip(&nodes) {
            cluster.report(*node, task_key(job, 1, rank), exit(0));
        }
        Self {
            cluster,
            job,
            original_node: nodes[3],
            copy_node: 0,
        }
    }

    /// Advances time while all agents send heartbeats.
    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 1_000 {
            self.cluster.heartbeat_and_run(1..=3, 1_000);
        }
    }

    /// Merges the directives sent to a node since the last call.
    fn take_directive(&mut self, node: u64) -> Directive {
        let mut merged = Directive::default();
        for directive in self.cluster.take_directives(node) {
            merged.launch.extend(directive.launch);
            merged.stop.extend(directive.stop);
            merged.stop_tasks.extend(directive.stop_tasks);
            merged.forget.extend(directive.forget);
        }
        merged
    }

    /// Returns the launches since the last call, with their nodes.
    fn take_launches(&mut self) -> Vec<(u64, LaunchTask)> {
        let mut launches = Vec::new();
        for node in 1..=3 {
            for launch in self.cluster.take_launches(node) {
                launches.push((node, launch));
            }
        }
        launches
    }

    fn straggler(&self) -> TaskKey {
        task_key(self.job, 1, 3)
    }

    /// Waits for the copy of rank 3 to be launched, and reports it as running.
    fn start_copy(&mut self) {
        self.take_launches();
        // A task is late once it has run 5 s longer than those that have finished.
        self.advance(3_000);
        assert_eq!(self.take_launches(), [], "the task is not late yet");
        self.advance(4_000);
        let launched = self.take_launches();
        let [(node, launch)] = launched.as_slice() else {
            panic!("expected one copy: {launched:?}");
        };
        self.copy_node = *node;
        assert_ne!(self.copy_node, self.original_node);
        assert_eq!(launch.key, self.straggler());
        let copy_dir = format!("/shared/job-{}/copy-of-3/epoch-1", self.job);
        assert_eq!((&launch.checkpoint_dir, launch.master_port), (&copy_dir, 0));
        assert_eq!(launch.env.get("BERTH_COPY").map(String::as_str), Some("1"));
        assert_eq!(
            launch.node_names[launch.node_rank as usize],
            format!("n{}", self.copy_node)
        );
        let straggler = self.straggler();
        self.cluster.report(self.copy_node, straggler, running());
        self.advance(3_000);
        assert_eq!(self.take_launches(), [], "one copy is enough");
    }

    /// Restores a backup of the current state. The straggler's node then reports `keys` as running, and the others
    /// nothing.
    fn restore(&mut self, keys: &[TaskKey]) {
        let mut backup = self.cluster.state().clone();
        backup.restore(RESTORE_ID_GAP);
        self.cluster.restart_from(&backup, 1);
        for node in 1..=3 {
            let mut tasks = Vec::new();
            if node == self.original_node {
                tasks.extend(keys.iter().map(|key| (*key, running())));
            }
            self.cluster
                .connect(node, &format!("n{node}"), FIRST_BOOT, tasks);
        }
    }

    fn assert_finished(&self) {
        assert_eq!(self.cluster.event_texts("job.finished").len(), 1);
        assert_eq!(self.cluster.event_texts("job.restarting"), [""; 0]);
    }
}

#[test]
fn original_is_stopped_when_copy_finishes_first() {
    let mut sweep = SweepFixture::start();
    sweep.start_copy();
    let reason = sweep.cluster.event_texts("job.copied").concat();
    assert!(reason.contains("3 of 4 tasks took"), "{reason}");
    let straggler = sweep.straggler();
    let original = sweep.original_node;
    let copy = sweep.copy_node;
    sweep.take_directive(original);
    sweep.cluster.report(copy, straggler, exit(0));
    assert_eq!(sweep.take_directive(copy).forget, [straggler]);
    let directive = sweep.take_directive(original);
    assert_eq!(directive.stop_tasks, [straggler]);
    assert!(directive.stop.is_empty());
    assert_eq!(sweep.cluster.job(sweep.job).state, JobState::Running);
    sweep.cluster.report(original, straggler, terminated());
    sweep.assert_finished();
}

#[test]
fn copy_is_stopped_when_original_finishes_first() {
    let mut sweep = SweepFixture::start();
    sweep.start_copy();
    let straggler = sweep.straggler();
    let original = sweep.original_node;
    let copy = sweep.copy_node;
    sweep.cluster.report(original, straggler, exit(0));
    let directive = sweep.take_directive(copy);
    assert_eq!(directive.stop_tasks, [straggler]);
    assert!(directive.stop.is_empty());
    assert_eq!(sweep.cluster.job(sweep.job).state, JobState::Running);

    // The agent reconnects before reporting the exit. It gets the stop order again, and may continue its other work.
    let tasks = vec![(straggler, running())];
    sweep
        .cluster
        .connect(copy, &format!("n{copy}"), FIRST_BOOT, tasks);
    assert_eq!(sweep.take_directive(copy).stop_tasks, [straggler]);
    sweep.cluster.report(copy, straggler, terminated());
    assert_eq!(sweep.take_directive(copy).forget, [straggler]);
    sweep.assert_finished();
}

#[test]
fn copy_yields_to_pending_job() {
    let mut sweep = SweepFixture::start();
    sweep.start_copy();
    // This needs all GPUs except the original's.
    let large = sweep.cluster.submit(gang(5));
    sweep.advance(3_000);
    let straggler = sweep.straggler();
    let copy = sweep.copy_node;
    assert_eq!(sweep.take_directive(copy).stop_tasks, [straggler]);
    sweep.cluster.report(copy, straggler, terminated());
    assert_eq!(sweep.cluster.job(large).state, JobState::Starting);
    sweep.advance(10_000);
    let copies = sweep.cluster.event_texts("job.copied");
    assert_eq!(copies.len(), 1, "{copies:?}");
}

#[test]
fn lagging_task_is_not_reported_as_hung() {
    let mut sweep = SweepFixture::start();
    // Rank 0 reaches step 500. Rank 3 then makes steady progress, but far behind it.
    let fast_steps = (1..=5).map(|step| (0, 100 * step));
    for (rank, step) in fast_steps.chain((1..=12).map(|step| (3, step))) {
        let progress = TaskProgress {
            step,
            ..TaskProgress::default()
        };
        let key = task_key(sweep.job, 1, rank);
        let events = vec![TaskEvent::Progress { key, progress }];
        sweep.cluster.queue_events(sweep.original_node, events);
        sweep.advance(1_000);
    }
    assert_eq!(sweep.cluster.event_texts("job.hangs"), [""; 0]);
}

#[test]
fn restored_attempt_launches_no_copy_of_late_task() {
    // The later backup has a copy that is still starting.
    for (backup_ms, copies) in [(0, 0), (7_000, 1)] {
        let mut sweep = SweepFixture::start();
        sweep.advance(backup_ms);
        assert_eq!(sweep.cluster.event_texts("job.copied").len(), copies);
        let straggler = sweep.straggler();
        sweep.restore(&[straggler]);
        sweep.advance(10_000);
        assert_eq!(sweep.take_launches(), []);
        sweep
            .cluster
            .report(sweep.original_node, straggler, exit(0));
        sweep.assert_finished();
    }
}

#[test]
fn restored_attempt_restarts_instead_of_replacing_lost_task() {
    let mut cluster = ReplicaCluster::new(1);
    cluster.add_node(1);
    cluster.add_node(2);
    let mut spec = gang(2);
    spec.groups[0].gang = false;
    spec.groups[0].resources.milligpu = 2_000;
    let job = cluster.submit(spec);
    let tasks = cluster.job(job).attempt.unwrap().tasks;
    let [kept, lost] = [0, 1].map(|rank: usize| u64::from(tasks[rank].placement.node.0));
    let survivor = task_key(job, 1, 0);
    cluster.report(kept, survivor, running());
    cluster.report(lost, task_key(job, 1, 1), running());
    cluster.connect(lost, &format!("n{lost}"), SECOND_BOOT, Vec::new());
    assert_eq!(cluster.state().jobs[&job].lost_tasks.len(), 1);

    // The restore adds a third node, which has room for a replacement.
    let mut sweep = SweepFixture {
        cluster,
        job,
        original_node: kept,
        copy_node: 0,
    };
    sweep.restore(&[survivor]);
    sweep.advance(10_000);
    assert_eq!(sweep.take_launches(), []);
    sweep.cluster.report(kept, survivor, exit(0));
    let end = &sweep.cluster.state().jobs[&job].past[0].end;
    assert!(matches!(end, AttemptEnd::NodeLost { .. }), "{end:?}");
}

#[test]
fn copy_missing_from_backup_is_stopped_alone() {
    let mut sweep = SweepFixture::start();
    let tasks = sweep.cluster.job(sweep.job).attempt.unwrap().tasks;
    let elsewhere = tasks
        .iter()
        .find(|task| u64::from(task.placement.node.0) != sweep.original_node);
    let copy = task_key(sweep.job, 1, elsewhere.unwrap().placement.rank.0);
    let straggler = sweep.straggler();
    sweep.restore(&[straggler, copy]);
    let directive = sweep.take_directive(sweep.original_node);
    assert_eq!(directive.stop_tasks, [copy]);
    assert!(directive.stop.is_empty());
}
