//! Tests of speculative execution, in which the leader starts copies of a sweep's last tasks.

use berth_agent_protocol::{AgentReport, Directive, LaunchTask, TaskEvent};
use berth_replica::Input;
use berth_types::{JobId, JobState, TaskKey, TaskProgress};

use crate::cluster::{ReplicaCluster, exit, gang, running, task_key};

/// Four independent tasks on three nodes with two GPUs each; only the slow rank 3 is still running.
struct SweepFixture {
    cluster: ReplicaCluster,
    job: JobId,
    /// The node that runs rank 3. `copy` is the node of its copy, once there is one.
    original: u64,
    copy: u64,
}

impl SweepFixture {
    fn start() -> Self {
        let mut cluster = ReplicaCluster::new(1);
        for (session, name) in [(1, "n1"), (2, "n2"), (3, "n3")] {
            cluster.connect(session, name, 7, Vec::new());
        }
        let mut spec = gang(4);
        spec.groups[0].gang = false;
        spec.checkpoint.dir = "/shared".into();
        spec.speculation = Some(true);
        let master = cluster.leader();
        let job = cluster.submit(master, spec);
        let attempt = cluster.job(job).attempt.expect("it fits");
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
            original: nodes[3],
            copy: 0,
        }
    }

    /// Advances time while all agents send heartbeats.
    fn advance(&mut self, ms: u64) {
        for _ in 0..ms / 1_000 {
            let master = self.cluster.leader();
            for session in 1..=3 {
                let report = AgentReport::default();
                let input = Input::AgentReport { session, report };
                self.cluster.inputs.push_back((master, input));
            }
            self.cluster.run(1_000);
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
        let launches = |node| {
            self.take_directive(node)
                .launch
                .into_iter()
                .map(move |launch| (node, launch))
        };
        (1..=3).flat_map(launches).collect()
    }

    fn straggler(&self) -> TaskKey {
        task_key(self.job, 1, 3)
    }

    /// Waits for the copy of rank 3 to be launched, and reports it as running.
    fn start_copy(&mut self) {
        self.take_launches();
        self.advance(3_000);
        assert_eq!(self.take_launches(), [], "it is not late yet");
        self.advance(4_000);
        let launched = self.take_launches();
        let [(node, launch)] = launched.as_slice() else {
            panic!("one copy is to start: {launched:?}");
        };
        self.copy = *node;
        assert_ne!(self.copy, self.original);
        assert_eq!(launch.key, self.straggler());
        let launch = launch;
        let copy_dir = format!("/shared/job-{}/copy-of-3/epoch-1", self.job);
        assert_eq!((&launch.checkpoint_dir, launch.master_port), (&copy_dir, 0));
        assert_eq!(launch.env.get("BERTH_COPY").map(String::as_str), Some("1"));
        assert_eq!(
            launch.node_names[launch.node_rank as usize],
            format!("n{}", self.copy)
        );
        let straggler = self.straggler();
        self.cluster.report(self.copy, straggler, running());
        self.advance(3_000);
        assert_eq!(self.take_launches(), [], "one copy is enough");
    }

    fn events(&self, kind: &str) -> Vec<String> {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let events = state.events.iter().filter(|event| event.kind == kind);
        events.map(|event| event.text.clone()).collect()
    }

    fn assert_finished(&self) {
        assert_eq!(self.events("job.finished").len(), 1);
        assert_eq!(self.events("job.restarting"), [""; 0]);
    }
}

#[test]
fn original_is_stopped_when_copy_finishes_first() {
    let mut sweep = SweepFixture::start();
    sweep.start_copy();
    let reason = sweep.events("job.copied").concat();
    assert!(reason.contains("3 of 4 tasks took"), "{reason}");
    let straggler = sweep.straggler();
    let original = sweep.original;
    let copy = sweep.copy;
    sweep.take_directive(original);
    sweep.cluster.report(copy, straggler, exit(0));
    assert_eq!(sweep.take_directive(copy).forget, [straggler]);
    let directive = sweep.take_directive(original);
    assert_eq!(
        (directive.stop_tasks, directive.stop),
        (vec![straggler], Vec::new())
    );
    assert_eq!(sweep.cluster.job(sweep.job).state, JobState::Running);
    sweep.cluster.report(original, straggler, exit(143));
    sweep.assert_finished();
}

#[test]
fn copy_is_stopped_when_original_finishes_first() {
    let mut sweep = SweepFixture::start();
    sweep.start_copy();
    let straggler = sweep.straggler();
    let original = sweep.original;
    let copy = sweep.copy;
    sweep.cluster.report(original, straggler, exit(0));
    let directive = sweep.take_directive(copy);
    assert_eq!(
        (directive.stop_tasks, directive.stop),
        (vec![straggler], Vec::new())
    );
    assert_eq!(sweep.cluster.job(sweep.job).state, JobState::Running);
    // The agent reconnects before reporting the exit. It gets the stop order again, and may continue its other work.
    let tasks = vec![(straggler, running())];
    sweep.cluster.connect(copy, &format!("n{copy}"), 7, tasks);
    assert_eq!(sweep.take_directive(copy).stop_tasks, [straggler]);
    sweep.cluster.report(copy, straggler, exit(143));
    assert_eq!(sweep.take_directive(copy).forget, [straggler]);
    sweep.assert_finished();
}

#[test]
fn copy_yields_to_pending_job() {
    let mut sweep = SweepFixture::start();
    sweep.start_copy();
    let master = sweep.cluster.leader();
    let large = sweep.cluster.submit(master, gang(5));
    sweep.advance(3_000);
    let straggler = sweep.straggler();
    let copy = sweep.copy;
    assert_eq!(sweep.take_directive(copy).stop_tasks, [straggler]);
    sweep.cluster.report(copy, straggler, exit(143));
    assert_eq!(sweep.cluster.job(large).state, JobState::Starting);
    sweep.advance(10_000);
    let copies = sweep.events("job.copied");
    assert_eq!(copies.len(), 1, "{copies:?}");
}

#[test]
fn lagging_task_is_not_reported_as_hung() {
    let mut sweep = SweepFixture::start();
    let fast_steps = (1..=5).map(|step| (0, 100 * step));
    for (rank, step) in fast_steps.chain((1..=12).map(|step| (3, step))) {
        let progress = TaskProgress {
            step,
            ..TaskProgress::default()
        };
        let key = task_key(sweep.job, 1, rank);
        let report = AgentReport {
            full_inventory: false,
            events: vec![TaskEvent::Progress { key, progress }],
        };
        let master = sweep.cluster.leader();
        let session = sweep.original;
        let input = Input::AgentReport { session, report };
        sweep.cluster.inputs.push_back((master, input));
        sweep.advance(1_000);
    }
    assert_eq!(sweep.events("job.hangs"), [""; 0]);
}
