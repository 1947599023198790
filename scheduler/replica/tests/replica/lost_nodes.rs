//! Jobs that wait for a lost node: when they move, and for whom they make way.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_agent_protocol::AgentReport;
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_replica::PoolConfig;
use berth_types::{Drain, JobId, JobSpec, JobState, NodeSpec};

use crate::cluster::{Cluster, gang, key, node, running};

/// Nodes `n1`, `n2` and so on, by session, each with two GPUs.
struct Ground {
    cluster: Cluster,
    here: BTreeSet<u64>,
}

impl Ground {
    fn new(pools: &[PoolConfig]) -> Self {
        Self {
            cluster: Cluster::with(1, BTreeSet::new(), pools),
            here: BTreeSet::new(),
        }
    }

    fn connect_as(&mut self, session: u64, spec: NodeSpec) {
        self.cluster.connect_as(session, spec, session, Vec::new());
        self.here.insert(session);
    }

    fn connect(&mut self, session: u64) {
        self.connect_as(session, node(&format!("n{session}")));
    }

    fn speak(&mut self) {
        let master = self.cluster.leader();
        for session in self.here.clone() {
            let report = AgentReport::default();
            let input = Input::AgentReport { session, report };
            self.cluster.inputs.push_back((master, input));
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 200 {
            self.speak();
            self.cluster.run(200);
        }
    }

    fn submit(&mut self, spec: JobSpec) -> JobId {
        let master = self.cluster.leader();
        self.speak();
        self.cluster.submit(master, spec)
    }

    /// A job that takes all GPUs of these nodes, which come for it.
    fn fill(&mut self, sessions: &[u64]) -> JobId {
        for session in sessions {
            self.connect(*session);
        }
        let ranks = 2 * sessions.len() as u32;
        let job = self.submit(gang(ranks));
        for (rank, session) in (0..ranks).zip(sessions.iter().flat_map(|s| [s, s])) {
            self.cluster.report(*session, key(job, 1, rank), running());
        }
        self.speak();
        assert_eq!(self.state(job), JobState::Running);
        job
    }

    /// They say nothing any more.
    fn lose(&mut self, sessions: &[u64]) {
        self.here.retain(|session| !sessions.contains(session));
    }

    fn state(&mut self, job: JobId) -> JobState {
        self.speak();
        self.cluster.job(job).state
    }

    /// Tasks that this node was told to stop since it was asked last.
    fn stops(&mut self, session: u64) -> usize {
        let told = self.cluster.told(session);
        told.iter().map(|directive| directive.stop.len()).sum()
    }
}

fn with_priority(priority: i32) -> JobSpec {
    JobSpec {
        priority,
        ..gang(1)
    }
}

#[test]
fn one_free_node_is_the_way_out_for_one_job() {
    let mut ground = Ground::new(&[]);
    let jobs = [1, 2, 3].map(|session| ground.fill(&[session]));
    ground.connect(4);
    ground.lose(&[1, 2, 3]);
    ground.pass(25_000);
    let states = jobs.map(|job| ground.state(job));
    let count = |state| states.iter().filter(|s| **s == state).count();
    assert_eq!(count(JobState::Starting), 1, "{states:?}");
    assert_eq!(count(JobState::Fencing), 2, "{states:?}");
}

#[test]
fn nobody_follows_a_gang_that_is_on_its_way() {
    let mut ground = Ground::new(&[]);
    ground.fill(&[1, 2]);
    let other = ground.fill(&[3, 4]);
    ground.connect(5);
    ground.lose(&[1, 3]);
    // The first one's other ranks take their time to stop.
    ground.pass(25_000);
    assert_eq!((ground.stops(2), ground.stops(4)), (1, 0));
    assert_eq!(ground.state(other), JobState::Fencing);
}

#[test]
fn nobody_follows_a_job_that_is_queued_for_its_new_place() {
    let mut ground = Ground::new(&[]);
    let jobs = [1, 2, 3].map(|session| ground.fill(&[session]));
    ground.connect(4);
    ground.lose(&[1, 2, 3]);
    ground.cluster.ponders = true;
    ground.pass(25_000);
    let states = jobs.map(|job| ground.state(job));
    let count = |state| states.iter().filter(|s| **s == state).count();
    assert_eq!(count(JobState::Pending), 1, "{states:?}");
    assert_eq!(count(JobState::Fencing), 2, "{states:?}");
}

#[test]
fn who_waits_makes_way_at_once_for_a_higher_priority() {
    let mut ground = Ground::new(&[]);
    ground.connect_as(3, {
        let mut spec = node("n3");
        spec.gpus
            .iter_mut()
            .for_each(|gpu| gpu.model = "big".into());
        spec
    });
    let big = |ranks: u32| {
        let mut spec = JobSpec {
            priority: 10,
            ..gang(ranks)
        };
        spec.groups[0].resources.gpu_types = vec!["big".into()];
        spec
    };
    ground.submit(big(2));
    let job = ground.fill(&[1, 2]);
    ground.pass(300_000);
    ground.lose(&[1]);
    ground.pass(40_000);
    ground.submit(gang(1));
    ground.submit(big(1));
    ground.pass(5_000);
    assert_eq!(ground.stops(2), 0, "it would lose more than they wait");
    assert_eq!(ground.state(job), JobState::Fencing);
    ground.submit(with_priority(10));
    ground.pass(2_000);
    assert_eq!(ground.stops(2), 1);
}

#[test]
fn idle_nodes_are_not_held_for_days() {
    let mut ground = Ground::new(&[]);
    let job = ground.fill(&[1, 2]);
    for _ in 0..240 {
        ground.cluster.now_ms += 3_600_000;
        ground.speak();
        ground.cluster.run(200);
    }
    assert_eq!(ground.state(job), JobState::Running);
    ground.lose(&[1]);
    ground.submit(gang(1));
    ground.pass(2_400_000);
    assert_eq!(ground.stops(2), 0, "its node may still come back");
    ground.pass(200_000);
    assert_eq!(ground.stops(2), 1);
}

#[test]
fn a_drain_takes_nothing_from_a_job_with_nowhere_else_to_go() {
    let mut ground = Ground::new(&[]);
    let job = ground.fill(&[1, 2]);
    ground.pass(60_000);
    ground.lose(&[1]);
    ground.pass(30_000);
    let master = ground.cluster.leader();
    let drain = Some(Drain {
        reason: String::new(),
        evict: true,
    });
    let name = "n2".to_owned();
    let answer = ground
        .cluster
        .ask(master, Request::SetDrain { name, drain });
    assert!(matches!(answer, Response::Done(_)), "{answer:?}");
    ground.pass(10_000);
    assert_eq!(ground.stops(2), 0);
    let view = ground.cluster.job(job);
    assert_eq!(view.state, JobState::Fencing);
    let at_stake_ms = view.at_stake_ms.expect("it has work to lose");
    assert!((60_000..100_000).contains(&at_stake_ms), "{at_stake_ms}");
    assert!(!view.saves_first, "half of it is gone");
    // Once there is room it goes.
    ground.connect(3);
    ground.connect(4);
    ground.pass(2_000);
    assert_eq!(ground.stops(2), 1);
}

#[test]
fn a_pool_counts_as_far_as_it_can_bring_what_a_job_needs() {
    let pool = |model: &str, max_nodes: u32| {
        let mut spec = node("");
        spec.gpus
            .iter_mut()
            .for_each(|gpu| gpu.model = model.into());
        PoolConfig {
            name: model.to_owned(),
            node: Arc::new(spec),
            min_nodes: 0,
            max_nodes,
            boot_ms: 10_000,
            price_per_hour: 1.0,
        }
    };
    let waits_with = |pools: &[PoolConfig]| {
        let mut ground = Ground::new(pools);
        let spec = {
            let mut spec = gang(2);
            spec.groups[0].resources.gpu_types = vec!["sim".into()];
            spec
        };
        ground.connect(1);
        ground.connect(2);
        let jobs = [1, 2].map(|session| {
            let job = ground.submit(spec.clone());
            for rank in 0..2 {
                ground.cluster.report(session, key(job, 1, rank), running());
            }
            job
        });
        ground.lose(&[1, 2]);
        ground.pass(25_000);
        let states = jobs.map(|job| ground.state(job));
        states.iter().filter(|s| **s == JobState::Fencing).count()
    };
    assert_eq!(waits_with(&[pool("other", 8)]), 2, "other GPUs");
    assert_eq!(waits_with(&[pool("sim", 0)]), 2, "it is at its maximum");
    assert_eq!(waits_with(&[pool("sim", 1)]), 1, "one may come");
    assert_eq!(waits_with(&[pool("sim", 8)]), 0);
}

#[test]
fn a_policy_that_is_switched_on_during_a_round_gets_a_round_of_its_own() {
    let mut cluster = Cluster::for_all_kinds();
    let leader = cluster.leader();
    cluster.submit(leader, gang(1));
    cluster.obey(2);
    cluster.ponders = true;
    for mode in [
        berth_types::PolicyMode::Shadow,
        berth_types::PolicyMode::Live,
    ] {
        cluster.must(Request::ChangePolicy {
            change: berth_types::PolicyChange::Mode(mode),
            reason: String::new(),
            user: "ada".into(),
        });
        cluster.run(100);
    }
    let [round] = cluster.pondered[..] else {
        panic!("{:?}", cluster.pondered);
    };
    let plan = Some(Box::default());
    (cluster.inputs).push_back((leader, Input::PolicyAnswer { round, plan }));
    cluster.run(1_000);
    assert_eq!(cluster.pondered, [round, round + 1]);
}
