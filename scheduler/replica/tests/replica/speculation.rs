//! A leader has the last tasks of a sweep copied: what it tells whom, whoever is first.

use berth_agent_protocol::{AgentReport, Directive, LaunchTask, TaskEvent};
use berth_replica::Input;
use berth_types::{JobId, JobState, TaskKey, TaskProgress};

use crate::cluster::{Cluster, exit, gang, key, running};

/// Four independent tasks on three nodes with two GPUs each; all but rank 3 are done, which takes long.
struct Sweep {
    cluster: Cluster,
    job: JobId,
    /// Where rank 3 runs, and where its copy does once there is one.
    original: u64,
    copy: u64,
}

impl Sweep {
    fn start() -> Self {
        let mut cluster = Cluster::new(1);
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
        let nodes: Vec<u64> = tasks.map(|t| u64::from(t.placement.node.0)).collect();
        for (rank, node) in (0..).zip(&nodes) {
            cluster.report(*node, key(job, 1, rank), running());
        }
        for (rank, node) in (0..3).zip(&nodes) {
            cluster.report(*node, key(job, 1, rank), exit(0));
        }
        Self {
            cluster,
            job,
            original: nodes[3],
            copy: 0,
        }
    }

    /// Agents are in contact, and tasks go on.
    fn wait(&mut self, ms: u64) {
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

    /// Everything that the agent of a node was told since the last time, in one.
    fn told(&mut self, node: u64) -> Directive {
        let mut all = Directive::default();
        for directive in self.cluster.told(node) {
            all.launch.extend(directive.launch);
            all.stop.extend(directive.stop);
            all.stop_tasks.extend(directive.stop_tasks);
            all.forget.extend(directive.forget);
        }
        all
    }

    /// What was to start since the last time, and on which node.
    fn launched(&mut self) -> Vec<(u64, LaunchTask)> {
        let launches = |node| self.told(node).launch.into_iter().map(move |l| (node, l));
        (1..=3).flat_map(launches).collect()
    }

    fn last(&self) -> TaskKey {
        key(self.job, 1, 3)
    }

    /// Waits for the copy of rank 3 and has it run.
    fn copied(&mut self) {
        self.launched();
        self.wait(3_000);
        assert_eq!(self.launched(), [], "it is not late yet");
        self.wait(4_000);
        let launched = self.launched();
        let [(node, launch)] = launched.as_slice() else {
            panic!("one copy is to start: {launched:?}");
        };
        self.copy = *node;
        assert_ne!(self.copy, self.original);
        assert_eq!(launch.key, self.last());
        let (launch, own) = (
            launch,
            format!("/shared/job-{}/copy-of-3/epoch-1", self.job),
        );
        assert_eq!((&launch.checkpoint_dir, launch.master_port), (&own, 0));
        assert_eq!(launch.env.get("BERTH_COPY").map(String::as_str), Some("1"));
        assert_eq!(
            launch.node_names[launch.node_rank as usize],
            format!("n{}", self.copy)
        );
        let last = self.last();
        self.cluster.report(self.copy, last, running());
        self.wait(3_000);
        assert_eq!(self.launched(), [], "one copy is enough");
    }

    fn events(&self, kind: &str) -> Vec<String> {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let events = state.events.iter().filter(|event| event.kind == kind);
        events.map(|event| event.text.clone()).collect()
    }

    fn ends_well(&self) {
        assert_eq!(self.events("job.finished").len(), 1);
        assert_eq!(self.events("job.restarting"), [""; 0]);
    }
}

#[test]
fn the_copy_wins_and_the_original_is_stopped() {
    let mut sweep = Sweep::start();
    sweep.copied();
    let why = sweep.events("job.copied").concat();
    assert!(why.contains("3 of 4 tasks took"), "{why}");
    let (last, original, copy) = (sweep.last(), sweep.original, sweep.copy);
    sweep.told(original);
    sweep.cluster.report(copy, last, exit(0));
    assert_eq!(sweep.told(copy).forget, [last]);
    let told = sweep.told(original);
    assert_eq!((told.stop_tasks, told.stop), (vec![last], Vec::new()));
    assert_eq!(sweep.cluster.job(sweep.job).state, JobState::Running);
    sweep.cluster.report(original, last, exit(143));
    sweep.ends_well();
}

#[test]
fn the_original_wins_and_the_copy_is_stopped() {
    let mut sweep = Sweep::start();
    sweep.copied();
    let (last, original, copy) = (sweep.last(), sweep.original, sweep.copy);
    sweep.cluster.report(original, last, exit(0));
    let told = sweep.told(copy);
    assert_eq!((told.stop_tasks, told.stop), (vec![last], Vec::new()));
    assert_eq!(sweep.cluster.job(sweep.job).state, JobState::Running);
    // The agent connects anew before it could say so: it is told again, and may go on with other work.
    let tasks = vec![(last, running())];
    sweep.cluster.connect(copy, &format!("n{copy}"), 7, tasks);
    assert_eq!(sweep.told(copy).stop_tasks, [last]);
    sweep.cluster.report(copy, last, exit(143));
    assert_eq!(sweep.told(copy).forget, [last]);
    sweep.ends_well();
}

#[test]
fn a_copy_gives_way_to_whoever_waits() {
    let mut sweep = Sweep::start();
    sweep.copied();
    let master = sweep.cluster.leader();
    let large = sweep.cluster.submit(master, gang(5));
    sweep.wait(3_000);
    let (last, copy) = (sweep.last(), sweep.copy);
    assert_eq!(sweep.told(copy).stop_tasks, [last]);
    sweep.cluster.report(copy, last, exit(143));
    assert_eq!(sweep.cluster.job(large).state, JobState::Starting);
    sweep.wait(10_000);
    let copies = sweep.events("job.copied");
    assert_eq!(copies.len(), 1, "{copies:?}");
}

#[test]
fn a_task_that_is_behind_the_others_does_not_hang() {
    let mut sweep = Sweep::start();
    let said = (1..=5).map(|step| (0, 100 * step));
    for (rank, step) in said.chain((1..=12).map(|step| (3, step))) {
        let progress = TaskProgress {
            step,
            ..TaskProgress::default()
        };
        let key = key(sweep.job, 1, rank);
        let report = AgentReport {
            full_inventory: false,
            events: vec![TaskEvent::Progress { key, progress }],
        };
        let (master, session) = (sweep.cluster.leader(), sweep.original);
        let input = Input::AgentReport { session, report };
        sweep.cluster.inputs.push_back((master, input));
        sweep.wait(1_000);
    }
    assert_eq!(sweep.events("job.hangs"), [""; 0]);
}
