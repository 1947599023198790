//! A test harness: an agent core connected to a scripted leader.

use berth_agent_core::{AgentConfig, AgentCore, AgentEffect, AgentInput, Fence, PreparedTask};
use berth_agent_protocol::{Directive, LaunchTask, TaskEvent};
use berth_types::{Epoch, JobId, LostNodePolicy, Rank, TaskExit, TaskInventory, TaskKey};

pub(crate) struct TestAgent {
    pub(crate) core: AgentCore,
    pub(crate) now_ms: u64,
    pub(crate) session: u64,
    applied: u64,
}

pub(crate) fn key(job: u64, epoch: u32, rank: u32) -> TaskKey {
    TaskKey {
        job: JobId(job),
        epoch: Epoch(epoch),
        rank: Rank(rank),
    }
}

pub(crate) fn launch(key: TaskKey) -> LaunchTask {
    LaunchTask {
        key,
        job_name: "job".into(),
        user: "u".into(),
        command: ["true".into()].into(),
        env: Default::default(),
        work_dir: String::new(),
        gpus: Vec::new(),
        millicpu: 1_000,
        mem_bytes: 0,
        world_size: 2,
        local_rank: 0,
        local_world_size: 1,
        node_rank: 0,
        node_names: ["n1".into()].into(),
        master_addr: "127.0.0.1".into(),
        master_port: 0,
        checkpoint_dir: String::new(),
        checkpoint_keep: 2,
        resume_from: Default::default(),
        holders: Default::default(),
        restart_count: 0,
        lost_node: LostNodePolicy::Restart,
        grace_ms: 500,
        ..LaunchTask::default()
    }
}

pub(crate) fn spawned(key: TaskKey) -> AgentInput {
    AgentInput::Spawned {
        key,
        pid: 99,
        at_ms: 7,
    }
}

pub(crate) fn exit(key: TaskKey, code: i32) -> AgentInput {
    let exit = TaskExit {
        code,
        at_ms: 8,
        reason: String::new(),
        node_fault: false,
        usage: None,
    };
    AgentInput::TaskExited { key, exit }
}

/// The events of all reports among `effects`.
pub(crate) fn events(effects: &[AgentEffect]) -> impl Iterator<Item = &TaskEvent> {
    effects.iter().flat_map(|effect| match effect {
        AgentEffect::Report { report, .. } => report.events.as_slice(),
        _ => &[],
    })
}

pub(crate) fn states(effects: &[AgentEffect]) -> Vec<(TaskKey, TaskInventory)> {
    let state = |event: &TaskEvent| match event {
        TaskEvent::State(key, state) => Some((*key, state.clone())),
        _ => None,
    };
    events(effects).filter_map(state).collect()
}

impl TestAgent {
    pub(crate) fn connected() -> Self {
        Self::with_config(AgentConfig::default())
    }

    pub(crate) fn with_config(config: AgentConfig) -> Self {
        let mut agent = Self {
            core: AgentCore::new(config, Fence::default(), 10_000),
            now_ms: 10_000,
            session: 1,
            applied: 10,
        };
        agent.step(AgentInput::KeeperState {
            incarnation: 1,
            tasks: Vec::new(),
        });
        let effects = agent.step(AgentInput::Connected { session: 1 });
        assert!(matches!(&effects[..], [AgentEffect::Register { .. }]));
        agent
    }

    pub(crate) fn step(&mut self, input: AgentInput) -> Vec<AgentEffect> {
        let mut effects = Vec::new();
        self.core.step(self.now_ms, input, &mut effects);
        effects
    }

    pub(crate) fn tick(&mut self, elapsed_ms: u64) -> Vec<AgentEffect> {
        self.now_ms += elapsed_ms;
        self.step(AgentInput::Tick)
    }

    /// Delivers a directive with the next applied index.
    pub(crate) fn send(&mut self, fill: impl FnOnce(&mut Directive)) -> Vec<AgentEffect> {
        self.applied += 1;
        self.send_same_index(fill)
    }

    /// Delivers a directive that does not advance the fence.
    pub(crate) fn send_same_index(
        &mut self,
        fill: impl FnOnce(&mut Directive),
    ) -> Vec<AgentEffect> {
        let mut directive = Directive {
            cluster_id: 5,
            term: 1,
            applied: self.applied,
            lease_ms: 8_000,
            ..Directive::default()
        };
        fill(&mut directive);
        let session = self.session;
        self.step(AgentInput::Directive {
            session,
            directive: directive.into(),
        })
    }

    pub(crate) fn prepared(&mut self, key: TaskKey) -> Vec<AgentEffect> {
        let result = Ok(PreparedTask::default());
        self.step(AgentInput::Prepared { key, result })
    }

    pub(crate) fn run(&mut self, key: TaskKey) {
        self.run_task(launch(key));
    }

    pub(crate) fn run_task(&mut self, launch: LaunchTask) {
        let key = launch.key;
        self.send(|d| d.launch.push(launch));
        self.prepared(key);
        self.step(spawned(key));
        assert!(self.core.live_tasks().any(|live| live == key));
    }
}
