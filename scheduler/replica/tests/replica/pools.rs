//! Pools grow by what is wanted, once, and give back what idles.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_agent_protocol::AgentReport;
use berth_api::{Request, Response};
use berth_planner::policy::POOL_LABEL;
use berth_replica::Input;
use berth_replica::{GIVEN_BACK, PoolConfig, ProviderRequest};
use berth_types::{Drain, JobState, NodeId, NodeSpec};

use crate::cluster::{Cluster, exit, gang, key, node, running};

const BOOT_MS: u64 = 10_000;
/// From then on a leader takes nodes away.
const SETTLED_MS: u64 = 31_000;

/// A cluster that can have up to four nodes, and has none.
struct Elastic {
    cluster: Cluster,
    /// Nodes that speak, by session.
    here: BTreeSet<u64>,
}

fn of_pool(name: &str) -> NodeSpec {
    let mut spec = node(name);
    spec.labels.insert(POOL_LABEL.to_owned(), "big".to_owned());
    spec
}

impl Elastic {
    fn start(masters: u64, min_nodes: u32) -> Self {
        let pool = PoolConfig {
            name: "big".to_owned(),
            node: Arc::new(of_pool("")),
            min_nodes,
            max_nodes: 4,
            boot_ms: BOOT_MS,
            price_per_hour: 1.0,
        };
        Self {
            cluster: Cluster::with(masters, BTreeSet::new(), &[pool]),
            here: BTreeSet::new(),
        }
    }

    /// The policy wants so many nodes; it is asked because somebody waits.
    fn wants(&mut self, nodes: u32) {
        self.cluster.targets.insert("big".to_owned(), nodes);
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms.div_ceil(1_000) {
            let master = self.cluster.leader();
            for session in self.here.clone() {
                let report = AgentReport::default();
                let input = Input::AgentReport { session, report };
                self.cluster.inputs.push_back((master, input));
            }
            self.cluster.run(1_000);
        }
    }

    fn comes(&mut self, number: u64) {
        self.comes_as(of_pool(&format!("big-{number}")));
    }

    fn comes_as(&mut self, spec: NodeSpec) {
        let number = self.here.len() as u64;
        let session = 100 + number + self.cluster.next_id * 1_000;
        self.cluster.next_id += 1;
        self.cluster.connect_as(session, spec, session, Vec::new());
        self.here.insert(session);
    }

    /// A node says nothing any more.
    fn lose(&mut self, number: usize) {
        let session = *self.here.iter().nth(number).expect("it is there");
        self.here.remove(&session);
    }

    fn answer(&mut self, number: u64, wanted: ProviderRequest, ok: bool) {
        let node = format!("big-{number}");
        let master = self.cluster.leader();
        let input = Input::Provided { node, wanted, ok };
        self.cluster.inputs.push_back((master, input));
        self.cluster.run(20);
    }

    /// What was asked since.
    fn asked(&mut self) -> Vec<(String, ProviderRequest)> {
        std::mem::take(&mut self.cluster.requests)
    }

    /// All of these are wanted and come.
    fn gets(&mut self, numbers: std::ops::Range<u64>) {
        let numbers: Vec<u64> = numbers.collect();
        assert_eq!(self.asked(), bring(&numbers));
        for number in numbers {
            self.answer(number, ProviderRequest::Bring, true);
            self.comes(number);
        }
        self.pass(1_000);
    }

    /// Nodes that take work.
    fn ready(&self) -> usize {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let ready = state.nodes.values().filter(|node| node.is_schedulable());
        ready.count()
    }

    fn drain_reason(&self, node: u32) -> Option<String> {
        let state = self.cluster.replicas[&self.cluster.leader()].state();
        let drain = state.nodes[&NodeId(node)].drain.as_ref();
        drain.map(|drain| drain.reason.clone())
    }
}

fn bring(numbers: &[u64]) -> Vec<(String, ProviderRequest)> {
    let names = numbers.iter().map(|number| format!("big-{number}"));
    names.map(|name| (name, ProviderRequest::Bring)).collect()
}

fn take_away(number: u64) -> Vec<(String, ProviderRequest)> {
    vec![(format!("big-{number}"), ProviderRequest::TakeAway)]
}

#[test]
fn a_gang_gets_its_nodes_once_and_they_go_when_it_is_over() {
    let mut elastic = Elastic::start(1, 0);
    elastic.pass(SETTLED_MS);
    assert_eq!(elastic.asked(), [], "nobody wants anything");
    elastic.wants(2);
    let master = elastic.cluster.leader();
    let job = elastic.cluster.submit(master, gang(4));
    elastic.pass(3_000);
    assert_eq!(elastic.asked(), bring(&[0, 1]));
    elastic.answer(0, ProviderRequest::Bring, true);
    elastic.answer(1, ProviderRequest::Bring, true);
    elastic.pass(5_000);
    assert_eq!(elastic.asked(), [], "they are on their way");
    elastic.comes(0);
    elastic.comes(1);
    elastic.pass(2_000);
    assert_eq!(elastic.cluster.job(job).state, JobState::Starting);
    let told: Vec<u64> = elastic.here.iter().copied().collect();
    for rank in 0..4 {
        let session = told[rank as usize / 2];
        elastic
            .cluster
            .report(session, key(job, 1, rank), running());
    }
    // Nothing is taken from a job, whatever the policy says.
    elastic.wants(0);
    elastic.cluster.submit(master, gang(8));
    elastic.pass(3_000);
    assert_eq!((elastic.asked(), elastic.drain_reason(1)), (vec![], None));
    for rank in 0..4 {
        let session = told[rank as usize / 2];
        elastic.cluster.report(session, key(job, 1, rank), exit(0));
    }
    elastic.pass(3_000);
    let gone: BTreeSet<_> = elastic.asked().into_iter().collect();
    assert_eq!(
        gone,
        [take_away(0), take_away(1)].concat().into_iter().collect()
    );
    assert_eq!(elastic.drain_reason(1).as_deref(), Some(GIVEN_BACK));
    elastic.answer(0, ProviderRequest::TakeAway, true);
    elastic.answer(1, ProviderRequest::TakeAway, true);
    elastic.here.clear();
    elastic.pass(6_000);
    assert_eq!(elastic.asked(), []);
    // The same names again, and they take work as soon as they are there.
    elastic.wants(1);
    elastic.cluster.submit(master, gang(2));
    elastic.pass(3_000);
    assert_eq!(elastic.asked(), bring(&[0]));
    assert_eq!(elastic.drain_reason(1).as_deref(), Some(GIVEN_BACK));
    elastic.answer(0, ProviderRequest::Bring, true);
    elastic.comes(0);
    elastic.pass(1_000);
    assert_eq!((elastic.asked(), elastic.drain_reason(1)), (vec![], None));
}

#[test]
fn a_node_idles_when_its_job_is_over_though_nobody_waits() {
    let mut elastic = Elastic::start(1, 0);
    elastic.wants(1);
    let master = elastic.cluster.leader();
    let job = elastic.cluster.submit(master, gang(2));
    elastic.pass(1_000);
    elastic.gets(0..1);
    let session = *elastic.here.first().unwrap();
    elastic.cluster.report(session, key(job, 1, 0), running());
    elastic.cluster.report(session, key(job, 1, 1), running());
    elastic.wants(0);
    elastic.pass(SETTLED_MS);
    assert_eq!(elastic.asked(), []);
    elastic.cluster.report(session, key(job, 1, 0), exit(0));
    elastic.cluster.report(session, key(job, 1, 1), exit(0));
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), take_away(0));
}

#[test]
fn a_node_whose_agent_forgot_the_label_belongs_to_the_pool_that_named_it() {
    let mut elastic = Elastic::start(1, 1);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), bring(&[0]));
    elastic.answer(0, ProviderRequest::Bring, true);
    elastic.comes_as(node("big-0"));
    elastic.pass(SETTLED_MS);
    assert_eq!(elastic.asked(), [], "one after the other would come");
}

#[test]
fn a_node_that_comes_by_itself_is_not_too_many() {
    let mut elastic = Elastic::start(1, 0);
    elastic.wants(1);
    let master = elastic.cluster.leader();
    elastic.cluster.submit(master, gang(2));
    elastic.pass(1_000);
    elastic.gets(0..1);
    elastic.pass(SETTLED_MS);
    // From here on the policy has nothing to say of sizes.
    elastic.cluster.targets.clear();
    elastic.comes(3);
    elastic.pass(5_000);
    assert_eq!((elastic.asked(), elastic.ready()), (vec![], 2));
}

#[test]
fn real_nodes_say_what_others_will_offer() {
    let mut elastic = Elastic::start(1, 1);
    let master = elastic.cluster.leader();
    let mut large = gang(1);
    // More than the configuration promises. But there is no node yet, and those to come need not all be of the pool.
    large.groups[0].resources.mem_bytes = 1 << 35;
    elastic.cluster.submit(master, large.clone());
    elastic.pass(1_000);
    assert_eq!(elastic.cluster.shown[0].node.mem_bytes, 1 << 34);
    let mut smaller = of_pool("big-0");
    smaller.mem_bytes -= 1;
    elastic.comes_as(smaller);
    elastic.pass(1_000);
    let shown = &elastic.cluster.shown[0].node;
    assert_eq!((shown.mem_bytes, &*shown.name), ((1 << 34) - 1, ""));
    large.groups[0].resources.mem_bytes = 1 << 34;
    let key = elastic.cluster.key();
    let spec = Arc::new(large);
    let answer = elastic.cluster.ask(master, Request::Submit { key, spec });
    let Response::Error(refused) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!(refused.reason, "JOB_NEVER_FITS");
}

#[test]
fn who_is_being_taken_away_stays_so_and_keeps_its_place_until_it_is_gone() {
    let mut elastic = Elastic::start(1, 4);
    elastic.pass(1_000);
    elastic.gets(0..4);
    let master = elastic.cluster.leader();
    elastic.cluster.submit(master, gang(2));
    elastic.pass(SETTLED_MS);
    // An operator's word counts for a node that stays.
    let undrain = |name: &str| Request::SetDrain {
        name: name.to_owned(),
        drain: None,
    };
    let answer = elastic.cluster.ask(master, undrain("big-0"));
    assert!(matches!(answer, Response::Done(_)), "{answer:?}");
    elastic.lose(3);
    elastic.pass(3 * BOOT_MS + 70_000);
    assert_eq!(elastic.asked(), take_away(3), "its place is not free yet");
    let answer = elastic.cluster.ask(master, undrain("big-3"));
    let Response::Error(refused) = answer else {
        panic!("{answer:?}")
    };
    assert_eq!(refused.reason, "NODE_LEAVING");
    elastic.answer(3, ProviderRequest::TakeAway, true);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), bring(&[3]));
}

#[test]
fn a_new_leader_asks_for_the_same_nodes() {
    let mut elastic = Elastic::start(3, 1);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), bring(&[0]), "the least that there must be");
    let leader = elastic.cluster.leader();
    elastic.cluster.replicas.remove(&leader);
    elastic.cluster.run(3_000);
    assert_eq!(elastic.asked(), [], "the first command may still run");
    elastic.pass(BOOT_MS);
    assert_eq!(elastic.asked(), bring(&[0]));
}

#[test]
fn the_provider_is_called_only_after_the_log_has_the_launch() {
    let mut elastic = Elastic::start(1, 0);
    let master = elastic.cluster.leader();
    elastic.cluster.submit(master, gang(2));
    elastic.cluster.hung = Some((master, Default::default()));
    elastic.wants(1);
    elastic.pass(3_000);
    assert_eq!(
        (elastic.asked(), elastic.cluster.shown[0].coming),
        (vec![], 1)
    );
    elastic.cluster.unhang();
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), bring(&[0]));
}

#[test]
fn an_instance_that_never_boots_is_launched_once_and_terminated_by_later_leaders() {
    let mut elastic = Elastic::start(3, 1);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), bring(&[0]));
    elastic.answer(0, ProviderRequest::Bring, true);
    elastic.pass(1_000);
    elastic.cluster.change_leader();
    elastic.pass(3 * BOOT_MS + 62_000);
    assert_eq!(elastic.asked(), take_away(0));
    elastic.cluster.change_leader();
    elastic.pass(SETTLED_MS + 1_000);
    assert_eq!(elastic.asked(), [bring(&[1]), take_away(0)].concat());
}

/// Three masters, and a node that was drained for scale-down a moment ago.
fn scaling_down() -> Elastic {
    let mut elastic = Elastic::start(3, 0);
    elastic.wants(1);
    elastic.cluster.submit(elastic.cluster.leader(), gang(8));
    elastic.pass(1_000);
    elastic.gets(0..1);
    elastic.pass(SETTLED_MS);
    elastic.wants(0);
    assert!((0..100).any(|_| {
        elastic.cluster.run(20);
        elastic.drain_reason(1).is_some()
    }));
    elastic
}

#[test]
fn a_node_that_is_lost_between_its_drain_and_its_termination_is_terminated() {
    let mut elastic = scaling_down();
    elastic.cluster.change_leader();
    assert_eq!(elastic.asked(), []);
    elastic.pass(SETTLED_MS + 1_000);
    assert_eq!(elastic.asked(), take_away(0));
    elastic.answer(0, ProviderRequest::TakeAway, true);
    elastic.pass(1_000);
    assert!(elastic.cluster.state().operations.instances.is_empty());
}

#[test]
fn a_new_leader_gives_no_work_to_a_node_that_is_being_terminated() {
    let mut elastic = scaling_down();
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), take_away(0));
    elastic.cluster.change_leader();
    elastic.wants(1);
    elastic.comes(0);
    elastic.pass(3_000);
    assert_eq!((elastic.asked(), elastic.ready()), (bring(&[1]), 0));
}

#[test]
fn a_new_leader_waits_for_nodes_to_report_before_it_takes_any_away() {
    let mut elastic = Elastic::start(3, 0);
    elastic.wants(1);
    let master = elastic.cluster.leader();
    let job = elastic.cluster.submit(master, gang(2));
    elastic.pass(1_000);
    elastic.gets(0..1);
    elastic.wants(0);
    let cancel = Request::Cancel {
        job,
        user: "ada".to_owned(),
    };
    elastic.cluster.ask(master, cancel);
    elastic.pass(20_000);
    assert_eq!((elastic.asked(), elastic.ready()), (vec![], 1));
}

#[test]
fn who_is_refused_asks_again_later_and_who_never_comes_is_taken_away() {
    let mut elastic = Elastic::start(1, 1);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), bring(&[0]));
    elastic.answer(0, ProviderRequest::Bring, false);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), take_away(0), "half of it may be there");
    elastic.answer(0, ProviderRequest::TakeAway, false);
    elastic.pass(25_000);
    assert_eq!(elastic.asked(), [], "not before half a minute");
    elastic.pass(7_000);
    let asked: BTreeSet<_> = elastic.asked().into_iter().collect();
    let both = [take_away(0), bring(&[1])].concat();
    assert_eq!(asked, both.into_iter().collect());
    elastic.answer(0, ProviderRequest::TakeAway, true);
    elastic.answer(1, ProviderRequest::Bring, false);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), take_away(1));
    elastic.answer(1, ProviderRequest::TakeAway, true);
    elastic.pass(55_000);
    assert_eq!(elastic.asked(), [], "twice as long");
    elastic.pass(7_000);
    assert_eq!(elastic.asked(), bring(&[0]));
    elastic.answer(0, ProviderRequest::Bring, true);
    elastic.pass(3 * BOOT_MS + 61_000);
    assert_eq!(elastic.asked(), take_away(0));
    // Too late: nothing may start there any more.
    elastic.comes(0);
    elastic.pass(1_000);
    assert_eq!(elastic.drain_reason(1).as_deref(), Some(GIVEN_BACK));
}

#[test]
fn a_machine_that_is_lost_for_good_is_replaced() {
    let mut elastic = Elastic::start(1, 1);
    elastic.pass(1_000);
    elastic.answer(0, ProviderRequest::Bring, true);
    elastic.comes(0);
    elastic.pass(2_000);
    assert_eq!(elastic.asked(), bring(&[0]));
    elastic.here.clear();
    elastic.pass(60_000);
    assert_eq!(elastic.asked(), [], "it may come back");
    elastic.pass(3 * BOOT_MS + 10_000);
    assert_eq!(elastic.asked(), bring(&[1]), "all are away: the network?");
    elastic.answer(1, ProviderRequest::Bring, true);
    elastic.comes(1);
    elastic.pass(1_000);
    assert_eq!(elastic.asked(), take_away(0));
}

#[test]
fn a_lost_node_that_an_operator_holds_is_not_taken_away() {
    let mut elastic = Elastic::start(1, 3);
    elastic.pass(1_000);
    elastic.gets(0..3);
    let master = elastic.cluster.leader();
    let drain = Request::SetDrain {
        name: "big-0".to_owned(),
        drain: Some(Drain {
            reason: "a new fan".to_owned(),
            evict: false,
        }),
    };
    elastic.cluster.ask(master, drain);
    elastic.lose(0);
    elastic.pass(3 * BOOT_MS + 70_000);
    assert_eq!(elastic.asked(), []);
}
