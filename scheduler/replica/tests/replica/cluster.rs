//! Replicas in one thread with disks that always work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use berth_agent_protocol::{AgentReport, Directive, MAX_TASKS, TaskEvent};
use berth_api::{Request, Response};
use berth_planner::PlanLimits;
use berth_planner::policy::Pool;
use berth_planner::{Action, Backfill, Proposal, View};
use berth_raft::Recovered;
use berth_replica::{Bootstrap, PeerMessage, PoolConfig, ProviderRequest};
use berth_replica::{Effect, Input, Replica, ReplicaConfig};
use berth_types::{
    Epoch, GpuInfo, GroupSpec, JobId, JobSpec, MasterId, MasterInfo, NodeSpec, Rank, Resources,
    TaskExit, TaskInventory, TaskKey,
};

struct Fifo;

impl berth_planner::policy::Policy for Fifo {
    fn name(&self) -> &str {
        "fifo"
    }

    fn propose(&mut self, view: &View, _: &mut rand_chacha::ChaCha8Rng) -> Proposal {
        let start = |key: &berth_state::PendingKey| berth_planner::policy::ProposedBundle {
            actions: vec![Action::Start {
                job: key.job,
                workers: None,
                slots: None,
            }],
            score: 0.0,
            reason: "its turn".into(),
        };
        let bundles = view.state.pending.iter().map(start).collect();
        Proposal {
            bundles,
            backfill: Backfill::BehindReservation,
            ..Proposal::default()
        }
    }
}

/// Masters joined by perfect wires, and the agents' ends of their connections.
pub(crate) struct Cluster {
    pub(crate) replicas: BTreeMap<MasterId, Replica>,
    pub(crate) now_ms: u64,
    pub(crate) inputs: VecDeque<(MasterId, Input)>,
    pub(crate) replies: BTreeMap<u64, Response>,
    /// Jobs that a master's watchers have heard of.
    news: BTreeSet<(MasterId, JobId)>,
    pub(crate) directives: BTreeMap<u64, Vec<Directive>>,
    pub(crate) closed: BTreeMap<u64, String>,
    /// Masters whose binary is older: they never say what they can apply.
    pub(crate) old: BTreeSet<MasterId>,
    /// The master whose disk takes nothing, and what waits for it.
    pub(crate) hung: Option<(MasterId, VecDeque<u64>)>,
    /// The policy does not answer.
    pub(crate) ponders: bool,
    /// The rounds that were left without an answer for that.
    pub(crate) pondered: Vec<u64>,
    /// Reads are collected here instead of being answered.
    pub(crate) reads: Option<Vec<berth_replica::Read>>,
    pub(crate) next_id: u64,
    /// Sizes that the policy wants pools to have.
    pub(crate) targets: BTreeMap<String, u32>,
    /// Pools as the policy was shown them last.
    pub(crate) shown: Arc<[Pool]>,
    /// What was asked of whoever has the machines.
    pub(crate) requests: Vec<(String, ProviderRequest)>,
    /// How many tasks agents hold that connect from now on.
    pub(crate) most_tasks: u32,
    /// Carries the large messages between masters, if they take time.
    pub(crate) slow_link: Option<crate::slow_links::SlowLink>,
}

impl Cluster {
    pub(crate) fn new(masters: u64) -> Self {
        Self::with_old(masters, BTreeSet::new())
    }

    pub(crate) fn with_old(masters: u64, old: BTreeSet<MasterId>) -> Self {
        Self::with(masters, old, &[])
    }

    pub(crate) fn with(masters: u64, old: BTreeSet<MasterId>, pools: &[PoolConfig]) -> Self {
        let list: Vec<_> = (1..=masters)
            .map(|id| {
                let address = format!("127.0.0.1:{}", 7600 + id);
                (MasterId(id), MasterInfo { address })
            })
            .collect();
        let mut cluster = Cluster {
            replicas: BTreeMap::new(),
            now_ms: 1_700_000_000_000,
            inputs: VecDeque::new(),
            replies: BTreeMap::new(),
            news: BTreeSet::new(),
            directives: BTreeMap::new(),
            closed: BTreeMap::new(),
            old,
            hung: None,
            ponders: false,
            pondered: Vec::new(),
            reads: None,
            next_id: 0,
            targets: BTreeMap::new(),
            shown: Arc::default(),
            requests: Vec::new(),
            most_tasks: MAX_TASKS,
            slow_link: None,
        };
        for (id, _) in &list {
            let bootstrap = Some(Bootstrap {
                cluster_id: 42,
                masters: list.clone(),
            });
            cluster.add_with(*id, bootstrap, pools);
        }
        cluster.run(1_000);
        cluster
    }

    pub(crate) fn add(&mut self, id: MasterId, bootstrap: Option<Bootstrap>) {
        self.add_with(id, bootstrap, &[]);
    }

    fn add_with(&mut self, id: MasterId, bootstrap: Option<Bootstrap>, pools: &[PoolConfig]) {
        let config = ReplicaConfig {
            id,
            seed: id.0,
            proposer: 1_000 + id.0,
            bootstrap,
            check_every: 1,
            pools: pools.to_vec(),
            ..ReplicaConfig::default()
        };
        let (replica, effects) = Replica::new(config, Recovered::default()).unwrap();
        self.replicas.insert(id, replica);
        self.carry_out(id, effects);
    }

    pub(crate) fn state(&self) -> &berth_state::State {
        self.replicas[&self.leader()].state()
    }

    /// All masters stop. Three days later, the first `present` of them start from this state.
    pub(crate) fn reopen(&mut self, state: &berth_state::State, present: u64, check_every: u64) {
        self.now_ms += 3 * 86_400_000;
        self.replicas.clear();
        self.directives.clear();
        for id in (1..=present).map(MasterId) {
            let membership = berth_raft::Membership::of_voters(state.masters.keys().map(|id| id.0));
            let meta = berth_raft::SnapshotMeta {
                index: 9,
                term: 9,
                membership: membership.clone(),
            };
            let snapshot = Some(berth_raft::Snapshot {
                meta,
                data: berth_state::codec::encode_state(state),
            });
            let mut recovered = Recovered {
                snapshot,
                membership,
                ..Recovered::default()
            };
            (recovered.hard_state.term, recovered.hard_state.commit) = (9, 9);
            let config = ReplicaConfig {
                id,
                seed: id.0,
                proposer: 2_000 + id.0,
                check_every,
                ..ReplicaConfig::default()
            };
            let (replica, effects) = Replica::new(config, recovered).unwrap();
            self.replicas.insert(id, replica);
            self.carry_out(id, effects);
        }
        self.run(3_000);
    }

    pub(crate) fn leader(&self) -> MasterId {
        let serving = self.replicas.iter().find(|(_, r)| r.is_serving());
        *serving.expect("somebody leads").0
    }

    pub(crate) fn follower(&self) -> MasterId {
        let following = self.replicas.iter().find(|(_, r)| !r.is_serving());
        *following.expect("somebody follows").0
    }

    /// Whoever leads hands over to another master.
    pub(crate) fn change_leader(&mut self) {
        let (leader, mut effects) = (self.leader(), Vec::new());
        self.replicas
            .get_mut(&leader)
            .unwrap()
            .step_aside(&mut effects);
        self.carry_out(leader, effects);
        self.run(100);
    }

    /// Lets virtual time pass.
    pub(crate) fn run(&mut self, ms: u64) {
        for _ in 0..ms / 20 {
            self.now_ms += 20;
            if let Some(link) = &mut self.slow_link {
                self.inputs.extend(link.tick());
            }
            let ids: Vec<_> = self.replicas.keys().copied().collect();
            for id in ids {
                self.inputs.push_back((id, Input::Tick));
            }
            self.settle();
        }
    }

    /// Handles all inputs, while time stands still.
    pub(crate) fn settle(&mut self) {
        while let Some((id, input)) = self.inputs.pop_front() {
            let Some(replica) = self.replicas.get_mut(&id) else {
                continue;
            };
            let mut effects = Vec::new();
            replica.step(self.now_ms, input, &mut effects);
            self.carry_out(id, effects);
        }
    }

    pub(crate) fn carry_out(&mut self, id: MasterId, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Persist(batch) => match &mut self.hung {
                    Some((hung, waiting)) if *hung == id => waiting.push_back(batch.number),
                    _ => self.inputs.push_back((id, Input::Persisted(batch.number))),
                },
                Effect::SendPeer {
                    message: PeerMessage::Version { .. } | PeerMessage::Clock { .. },
                    ..
                } if self.old.contains(&id) => {}
                Effect::SendPeer { to, message } => self.send_peer(id, to, &message),
                Effect::SendAgent { session, directive } => {
                    self.directives.entry(session).or_default().push(directive);
                }
                Effect::CloseAgent {
                    session, reason, ..
                } => {
                    self.closed.insert(session, reason);
                }
                Effect::AskPolicy { round, .. } if self.ponders => self.pondered.push(round),
                Effect::AskPolicy { round, view } => {
                    self.shown = Arc::clone(&view.pools);
                    let mut plan = berth_planner::decide(&mut Fifo, &view, &PlanLimits::default());
                    plan.pools.clone_from(&self.targets);
                    let plan = Some(Box::new(plan));
                    self.inputs
                        .push_back((id, Input::PolicyAnswer { round, plan }));
                }
                Effect::Publish(events) => {
                    let jobs = events.iter().filter_map(|event| event.job);
                    self.news.extend(jobs.map(|job| (id, job)));
                }
                Effect::Reply { id: call, response } => {
                    if let Response::Submitted { job, duplicate } = &response
                        && self.replicas[&id].is_serving()
                    {
                        let heard = *duplicate || self.news.contains(&(id, *job));
                        assert!(heard, "the answer is ahead of the news of job {job}");
                    }
                    self.replies.insert(call, response);
                }
                Effect::Read(read) => match &mut self.reads {
                    Some(held) => held.push(*read),
                    None => self.carry_out(
                        id,
                        Vec::from_iter(read.answer().map(|answer| read.origin.reply(answer))),
                    ),
                },
                Effect::Provide { node, wanted, .. } => self.requests.push((node, wanted)),
                Effect::CheckState(state) => self
                    .inputs
                    .push_back((id, Input::StateChecked(state.first_violation()))),
                Effect::Stopped(reason) => panic!("replica {id} stopped: {reason}"),
                _ => {}
            }
        }
    }

    fn send_peer(&mut self, from: MasterId, to: MasterId, message: &PeerMessage) {
        let encoded = message.encode();
        let bytes = encoded.len();
        let message = PeerMessage::decode(encoded).unwrap();
        let delivery = (to, Input::Peer { from, message });
        match &mut self.slow_link {
            Some(link) => self.inputs.extend(link.send(bytes, delivery)),
            None => self.inputs.push_back(delivery),
        }
    }

    /// The disk that hung goes on.
    pub(crate) fn unhang(&mut self) {
        let (id, waiting) = self.hung.take().expect("a disk hangs");
        let persisted = waiting.into_iter().map(|n| (id, Input::Persisted(n)));
        self.inputs.extend(persisted);
    }

    pub(crate) fn call(&mut self, master: MasterId, request: Request) -> u64 {
        self.next_id += 1;
        let id = self.next_id;
        self.inputs
            .push_back((master, Input::Request { id, request }));
        id
    }

    pub(crate) fn ask(&mut self, master: MasterId, request: Request) -> Response {
        let id = self.call(master, request);
        self.run(400);
        self.replies.remove(&id).expect("an answer")
    }

    pub(crate) fn submit(&mut self, master: MasterId, spec: JobSpec) -> JobId {
        let key = self.key();
        match self.ask(
            master,
            Request::Submit {
                key,
                spec: Arc::new(spec),
            },
        ) {
            Response::Submitted {
                job,
                duplicate: false,
            } => job,
            other => panic!("{other:?}"),
        }
    }

    /// A UUIDv7 of this moment.
    pub(crate) fn key(&mut self) -> u128 {
        self.next_id += 1;
        u128::from(self.now_ms) << 80 | 7 << 76 | 2 << 62 | u128::from(self.next_id)
    }

    pub(crate) fn connect(
        &mut self,
        session: u64,
        name: &str,
        incarnation: u64,
        tasks: Vec<(TaskKey, TaskInventory)>,
    ) {
        self.connect_as(session, node(name), incarnation, tasks);
    }

    pub(crate) fn connect_as(
        &mut self,
        session: u64,
        spec: NodeSpec,
        incarnation: u64,
        tasks: Vec<(TaskKey, TaskInventory)>,
    ) {
        let master = self.leader();
        let events = tasks
            .into_iter()
            .map(|(key, task)| TaskEvent::State(key, task))
            .collect();
        let input = Input::AgentConnected {
            session,
            spec: Arc::new(spec),
            incarnation,
            cluster_id: 0,
            inventory: AgentReport {
                full_inventory: true,
                events,
            },
            most_tasks: self.most_tasks,
            machine: 0,
        };
        self.inputs.push_back((master, input));
        self.run(200);
    }

    pub(crate) fn report(&mut self, session: u64, key: TaskKey, task: TaskInventory) {
        let events = vec![TaskEvent::State(key, task)];
        let report = AgentReport {
            full_inventory: false,
            events,
        };
        let master = self.leader();
        self.inputs
            .push_back((master, Input::AgentReport { session, report }));
        self.run(100);
    }

    pub(crate) fn job(&mut self, job: JobId) -> berth_types::JobView {
        let master = self.leader();
        match self.ask(master, Request::GetJob { job }) {
            Response::Job(view) => *view,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn told(&mut self, session: u64) -> Vec<Directive> {
        self.directives.remove(&session).unwrap_or_default()
    }
}

pub(crate) fn node(name: &str) -> NodeSpec {
    let gpu = |i: u16| GpuInfo {
        uuid: format!("{name}-{i}"),
        model: "sim".into(),
        mem_bytes: 1 << 34,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: name.into(),
        address: "127.0.0.1".into(),
        millicpu: 8_000,
        mem_bytes: 1 << 34,
        gpus: (0..2).map(gpu).collect(),
        simulated_gpus: true,
        port_first: 20_000,
        port_count: 100,
        ..NodeSpec::default()
    }
}

pub(crate) fn gang(workers: u32) -> JobSpec {
    let group = GroupSpec {
        name: "worker".into(),
        command: vec!["true".into()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: Resources {
            milligpu: 1_000,
            ..Resources::default()
        },
        node_labels: BTreeMap::new(),
        ..GroupSpec::default()
    };
    JobSpec {
        name: "train".into(),
        user: "ada".into(),
        groups: vec![group],
        ..JobSpec::default()
    }
}

pub(crate) fn running() -> TaskInventory {
    TaskInventory::Running { since_ms: 1 }
}

pub(crate) fn exit(code: i32) -> TaskInventory {
    TaskInventory::Ended(TaskExit {
        code,
        at_ms: 2,
        reason: String::new(),
        node_fault: false,
        usage: None,
    })
}

pub(crate) fn key(job: JobId, epoch: u32, rank: u32) -> TaskKey {
    TaskKey {
        job,
        epoch: Epoch(epoch),
        rank: Rank(rank),
    }
}
