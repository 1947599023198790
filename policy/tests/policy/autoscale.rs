//! What `autoscale+` says of a pool from one round to the next.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_baselines::by_name;
use berth_planner::policy::{POOL_LABEL, Policy, Pool, View};
use berth_planner::{Plan, PlanLimits, decide};
use berth_state::State;
use berth_state::apply::apply;
use berth_state::command::{Command, LogEntry, ProposalTag};
use berth_types::{GroupSpec, JobSpec, NodeSpec, Resources};

struct Lab {
    state: State,
    policy: Box<dyn Policy>,
    log: u64,
}

fn node(name: &str) -> NodeSpec {
    NodeSpec {
        name: name.to_owned(),
        address: "127.0.0.1".to_owned(),
        millicpu: 1_000,
        mem_bytes: 1 << 30,
        port_first: 20_000,
        port_count: 100,
        labels: BTreeMap::from([(POOL_LABEL.to_owned(), "p".to_owned())]),
        ..NodeSpec::default()
    }
}

fn pool(nodes: u32) -> Pool {
    Pool {
        name: "p".to_owned(),
        node: Arc::new(node("")),
        nodes,
        coming: 0,
        min_nodes: 0,
        max_nodes: 4,
        boot_ms: 1,
        price_per_hour: 1.0,
        denied_until_ms: 0,
    }
}

impl Lab {
    fn new(nodes: u32) -> Self {
        let policy = by_name("autoscale:scan=10,idle=30+fifo").expect("it is listed");
        let state = State::new();
        let mut lab = Self {
            state,
            policy,
            log: 0,
        };
        for number in 0..nodes {
            lab.commit(Command::RegisterNode {
                spec: Arc::new(node(&format!("p-{number}"))),
                incarnation: 1,
            });
        }
        lab
    }

    fn commit(&mut self, command: Command) {
        self.log += 1;
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: 0,
            commands: vec![command],
        };
        apply(&mut self.state, self.log, &entry);
    }

    /// A job of one CPU for each worker.
    fn submit(&mut self, workers: u32) {
        let group = GroupSpec {
            name: "worker".to_owned(),
            command: vec!["true".to_owned()],
            min_workers: workers,
            max_workers: workers,
            gang: true,
            resources: Resources {
                millicpu: 1_000,
                ..Resources::default()
            },
            node_labels: BTreeMap::new(),
            ..GroupSpec::default()
        };
        let spec = Arc::new(JobSpec {
            name: "job".to_owned(),
            user: "ada".to_owned(),
            groups: vec![group],
            ..JobSpec::default()
        });
        self.commit(Command::SubmitJob {
            key: 7 << 76 | 2 << 62 | u128::from(self.log),
            hash: 0,
            spec,
        });
    }

    fn ask(&mut self, now_s: u64) -> Plan {
        let pool = pool(self.state.nodes.len() as u32);
        let view = View {
            round: 1,
            seed: 1,
            now_ms: now_s * 1_000,
            state: self.state.clone(),
            insights: Default::default(),
            pools: [pool].into(),
            telemetry: Default::default(),
        };
        decide(&mut *self.policy, &view, &PlanLimits::default())
    }
}

fn sized(plan: &Plan) -> Option<u32> {
    plan.pools.get("p").copied()
}

#[test]
fn sizes_are_told_by_scans_and_idle_nodes_are_tried_until_they_are_gone() {
    let mut lab = Lab::new(2);
    let first = lab.ask(100);
    assert_eq!((sized(&first), first.keep_nodes.len()), (Some(2), 2));
    assert_eq!(first.wake_ms, Some(130_000), "both idle since then");
    let between = lab.ask(105);
    assert_eq!(sized(&between), None, "nobody has looked");
    assert_eq!(sized(&lab.ask(125)), Some(2));
    // Their time is over before the next scan, which has to come all the same.
    assert_eq!(lab.ask(131).wake_ms, Some(135_000));
    let over = lab.ask(135);
    assert_eq!((sized(&over), over.keep_nodes.len()), (Some(0), 0));
    assert_eq!(over.wake_ms, Some(145_000));
}

#[test]
fn nodes_that_wait_for_the_others_of_a_gang_are_kept() {
    let mut lab = Lab::new(2);
    lab.ask(100);
    lab.submit(3);
    let wanting = lab.ask(140);
    assert_eq!((sized(&wanting), wanting.keep_nodes.len()), (Some(3), 2));
}

#[test]
fn consolidation_wakes_at_the_break_even_time() {
    use crate::lab;
    let mut lab = lab::Lab::new();
    let mut policy = crate::policy("autoscale:scan=1,consolidate=yes+fifo");
    let mut round = |lab: &mut lab::Lab| {
        let mut view = lab.view();
        for job in lab.state.jobs.keys() {
            let insight = berth_planner::estimate::Insight {
                restart_ms: 5_000,
                ..Default::default()
            };
            view.insights.insert(*job, Arc::new(insight));
        }
        let plan = decide(&mut *policy, &view, &PlanLimits::default());
        lab.carry_out(&plan);
        plan
    };
    for name in ["p-0", "p-1"] {
        lab.add_node(NodeSpec {
            labels: node(name).labels,
            ..lab::node(name, 2, "a100")
        });
    }
    lab.pools.push(pool(2));
    let jobs = [(); 3].map(|()| lab.submit(lab::job(1, 1_000)).unwrap());
    round(&mut lab);
    lab.now_ms += 5_000;
    jobs.iter().for_each(|job| lab.run(*job));
    let full = lab.state.nodes.values().find(|node| node.jobs.len() == 2);
    let ended = *full.unwrap().jobs.keys().next().unwrap();
    lab.end(ended, 0);
    assert_eq!(round(&mut lab).wake_ms, None, "no job has a checkpoint");
    lab.now_ms += 1_000;
    lab.save(jobs.into_iter().find(|job| *job != ended).unwrap());
    let early = round(&mut lab);
    assert!(early.bundles.is_empty());
    assert_eq!(early.wake_ms, Some(lab.now_ms + 5_001), "a start takes 5 s");
    lab.now_ms += 5_001;
    assert_eq!(round(&mut lab).bundles.len(), 1);
}
