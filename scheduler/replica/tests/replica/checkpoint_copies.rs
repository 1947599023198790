//! Who is told to copy a checkpoint and to drop the copy, and whom a task's node asks for it.

use berth_agent_protocol::{AgentReport, TaskEvent};
use berth_api::Request;
use berth_replica::Input;
use berth_types::{
    CheckpointKey, CheckpointRecord, CopyOrder, CopyStore, Drain, Epoch, JobId, NodeId,
};

use crate::cluster::{Cluster, exit, gang, key, running};

/// A job of one worker on one of four nodes, each with a connection of its own number.
struct Saving {
    cluster: Cluster,
    job: JobId,
    on: u64,
}

impl Saving {
    fn start(copies: u32) -> Self {
        let mut cluster = Cluster::new(1);
        for session in 1..=4 {
            cluster.connect(session, &format!("n{session}"), 7, Vec::new());
        }
        let mut spec = gang(1);
        spec.checkpoint.copies = Some(copies);
        let master = cluster.leader();
        let job = cluster.submit(master, spec);
        let on = node_of(&mut cluster, job);
        cluster.report(on, key(job, 1, 0), running());
        let mut saving = Self { cluster, job, on };
        (1..=4).for_each(|node| saving.keeps(node, Vec::new()));
        saving.told();
        saving
    }

    fn report(&mut self, session: u64, event: TaskEvent) {
        self.say(session, vec![event]);
        self.cluster.run(600);
    }

    fn say(&mut self, session: u64, events: Vec<TaskEvent>) {
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        let master = self.cluster.leader();
        let input = Input::AgentReport { session, report };
        self.cluster.inputs.push_back((master, input));
    }

    /// Time passes, and agents are in contact.
    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            (1..=4).for_each(|session| self.say(session, Vec::new()));
            self.cluster.run(1_000);
        }
    }

    fn keeps(&mut self, node: u64, copies: Vec<CheckpointKey>) {
        let address = format!("n{node}:7601");
        let store = CopyStore { address, copies };
        self.report(node, TaskEvent::CopyStore(store));
    }

    fn saves(&mut self, step: u64) -> CheckpointKey {
        let record = CheckpointRecord {
            epoch: Epoch(1),
            step,
            path: format!("/data/{step}"),
            bytes: 9,
            manifest_sha256: "ab".repeat(32),
            save_ms: 5,
        };
        let (job, on) = (self.job, self.on);
        let saved = record.key(job);
        self.report(
            on,
            TaskEvent::CheckpointVerified {
                job,
                record,
                trains_on: false,
            },
        );
        saved
    }

    /// What nodes were told to copy since the last look.
    fn told(&mut self) -> Vec<(u64, CopyOrder)> {
        let told = (1..=4).flat_map(|node| {
            let directives = self.cluster.told(node).into_iter();
            let orders = directives.flat_map(|directive| directive.copy);
            orders.map(|order| (node, order)).collect::<Vec<_>>()
        });
        told.collect()
    }

    fn copied_to(&mut self) -> Vec<NodeId> {
        let places = self.cluster.job(self.job).places;
        places
            .into_iter()
            .flat_map(|place| place.copied_to)
            .collect()
    }
}

fn node_of(cluster: &mut Cluster, job: JobId) -> u64 {
    let attempt = cluster.job(job).attempt.expect("it fits");
    attempt.tasks[0].placement.node.0.into()
}

#[test]
fn nobody_copies_before_the_saver_can_be_asked() {
    let mut saving = Saving::start(1);
    let nowhere = CopyStore {
        address: String::new(),
        copies: Vec::new(),
    };
    saving.report(saving.on, TaskEvent::CopyStore(nowhere));
    let saved = saving.saves(10);
    assert_eq!(saving.told(), []);
    saving.keeps(saving.on, Vec::new());
    saving.pass(6);
    let told: Vec<_> = saving.told().iter().map(|(_, o)| o.key()).collect();
    assert_eq!(told, [saved]);
}

#[test]
fn each_checkpoint_is_copied_once_and_dropped_with_its_job() {
    let mut saving = Saving::start(1);
    let first = saving.saves(10);
    let told = saving.told();
    let [(keeper, order)] = told.as_slice() else {
        panic!("one node is told: {told:?}");
    };
    assert_ne!(*keeper, saving.on);
    assert_eq!(order.key(), first);
    let from: Vec<_> = order.holders.iter().map(|h| h.address.clone()).collect();
    assert_eq!(from, [format!("n{}:7601", saving.on)]);
    // While that is under way nothing else is asked for; then the newest.
    saving.saves(20);
    let newest = saving.saves(30);
    assert_eq!(saving.told(), []);
    saving.keeps(*keeper, vec![first]);
    assert_eq!(saving.copied_to(), [NodeId(*keeper as u32)]);
    let told = saving.told();
    assert_eq!(told.len(), 1, "{told:?}");
    assert_eq!((told[0].0, told[0].1.key()), (*keeper, newest));
    saving.keeps(*keeper, vec![first, newest]);
    saving.pass(10);
    assert_eq!(saving.told(), [], "there are enough");

    let (job, user) = (saving.job, "ada".to_owned());
    let master = saving.cluster.leader();
    saving.cluster.ask(master, Request::Cancel { job, user });
    let on = saving.on;
    saving.cluster.report(on, key(job, 1, 0), exit(143));
    saving.pass(6);
    let told = saving.cluster.told(*keeper);
    let dropped: Vec<_> = told.into_iter().flat_map(|d| d.drop_copies).collect();
    assert_eq!(dropped, [first, newest]);
}

#[test]
fn another_node_is_asked_if_one_cannot() {
    let mut saving = Saving::start(1);
    let checkpoint = saving.saves(10);
    let mut asked = vec![saving.on];
    for _ in 0..3 {
        let told = saving.told();
        assert_eq!(told.len(), 1, "{told:?}");
        let (node, _) = told[0];
        assert!(!asked.contains(&node), "node {node} is asked again");
        asked.push(node);
        let reason = "no room".to_owned();
        saving.report(node, TaskEvent::CopyFailed { checkpoint, reason });
    }
    assert_eq!(saving.told(), [], "nobody is left");
    saving.pass(70);
    assert_eq!(saving.told().len(), 1, "after a while they are asked again");
}

#[test]
fn a_task_is_told_who_has_its_checkpoint() {
    let mut saving = Saving::start(0);
    saving.saves(10);
    assert_eq!(saving.told(), [], "no copies are wanted");
    let (job, on) = (saving.job, saving.on);
    // It goes on somewhere else.
    let master = saving.cluster.leader();
    let drain = Drain {
        reason: "maintenance".into(),
        evict: false,
    };
    let (name, drain) = (format!("n{on}"), Some(drain));
    saving
        .cluster
        .ask(master, Request::SetDrain { name, drain });
    saving.cluster.report(on, key(job, 1, 0), exit(1));
    saving.pass(3);
    let now_on = node_of(&mut saving.cluster, job);
    assert_ne!(now_on, on);
    let told = saving.cluster.told(now_on);
    let launch = told.into_iter().flat_map(|d| d.launch).next();
    let launch = launch.expect("its task starts there");
    let holders: Vec<_> = launch
        .holders
        .iter()
        .map(|h| (h.step, h.node.clone()))
        .collect();
    assert_eq!(holders, [(10, format!("n{on}"))]);
}
