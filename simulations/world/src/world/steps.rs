//! Simulated callers that run steps inside running jobs, as `srun` does, with the real code of `berth-step`.
//!
//! A step's record goes through the masters. Its connection to a task works while the task's agent and the caller
//! both reach the same leader.

mod connection;

use std::collections::BTreeMap;

use berth_api::{Request, Response};
use berth_step::engine::{EngineConfig, EngineEffect, EngineInput, OnFailure, StepEngine};
use berth_step::link::LinkRequest;
use berth_types::cluster_version::GUARANTEES_SINCE;
use berth_types::{AttemptPhase, JobChange, StepExit, StepRecord, TaskKey};

use super::{ChaosEvent, ChaosSim};
use crate::checkers::{CheckResult, steps};
use crate::client::{CallPurpose, SimClient};
use crate::master_host::ClusterKind;
use crate::network::NetworkEndpoint;
use crate::report::ChaosViolation;
use crate::rng::SimRng;
use connection::{NodeRoute, SIGUSR1, TaskConnection};

const CALLERS: usize = 3;
const MAX_TASKS_PER_STEP: usize = 3;
const RNG_STREAM: u64 = 46;
const TICK_MS: u64 = 50;
/// A step must end within this time, counted while all its nodes are reachable and no call is pending.
const ENDS_WITHIN_MS: u64 = 15_000;

// Probabilities per tick.
const STEP_STARTS_PER_MILLE: u32 = 200;
const SIGNAL_PER_MILLE: u32 = 300;
const CALLER_DIES_PER_MILLE: u32 = 3;
const PROXY_BREAKS_PER_MILLE: u32 = 30;

#[derive(Default)]
pub(crate) struct StepModel {
    /// `None` for seeds without steps.
    rng: Option<SimRng>,
    /// Callers by client index; `None` between steps.
    callers: BTreeMap<usize, Option<StepCaller>>,
    /// The number of steps that succeeded although a connection broke.
    pub(super) resumed: u64,
}

struct StepCaller {
    engine: StepEngine,
    /// Identifies the step's record in the log.
    key: String,
    connections: Vec<TaskConnection>,
    inputs: Vec<EngineInput>,
    /// The change that the caller's client submits next.
    change: Option<JobChange>,
    has_begun: bool,
    /// The masters refused to record the step's start.
    is_refused: bool,
    /// The caller was killed, so its engine gets no more inputs.
    is_dead: bool,
    /// Nothing is left to simulate or check.
    is_over: bool,
    /// The time that counts towards [`ENDS_WITHIN_MS`].
    undisturbed_ms: u64,
}

impl StepModel {
    pub(super) fn are_done(&self) -> bool {
        self.callers.values().all(Option::is_none)
    }
}

impl StepCaller {
    fn traces(&self) -> Vec<&steps::StepTaskTrace> {
        self.connections.iter().map(|conn| &conn.trace).collect()
    }

    /// While the tasks run, writes to their standard input, sends one signal, and may kill the caller.
    fn simulate_user(&mut self, now_ms: u64, rng: &mut SimRng) {
        if !self.has_begun || self.is_dead || self.connections.iter().all(|conn| conn.is_closed) {
            return;
        }
        for conn in &mut self.connections {
            conn.write_stdin(rng);
        }
        if self.connections[0].trace.signals_sent == 0 && rng.chance(SIGNAL_PER_MILLE) {
            self.inputs.push(EngineInput::Signal(SIGUSR1, None));
        }
        if rng.chance(CALLER_DIES_PER_MILLE) {
            self.is_dead = true;
            for conn in &mut self.connections {
                conn.abandon(now_ms);
            }
        }
    }
}

impl ChaosSim<'_> {
    /// Adds step callers for one seed in eight.
    pub(super) fn add_steps(&mut self) {
        if self.options.seed % 8 != 6 {
            return;
        }
        self.steps.rng = Some(SimRng::new(self.options.seed, RNG_STREAM));
        self.calendar.schedule_at(1_000, ChaosEvent::StepTick);
        for _ in 0..CALLERS {
            self.steps.callers.insert(self.clients.len(), None);
            self.clients.push(SimClient {
                submits_only: true,
                ..SimClient::default()
            });
        }
    }

    pub(super) fn on_step_tick(&mut self) {
        let Some(mut rng) = self.steps.rng.take() else {
            return;
        };
        for (client, mut caller) in std::mem::take(&mut self.steps.callers) {
            if let Some(caller) = &mut caller {
                let verdict = self.advance_step(client, caller, &mut rng);
                self.record_verdict(verdict);
            } else if self.healing.is_none() && rng.chance(STEP_STARTS_PER_MILLE) {
                caller = self.draw_step(&mut rng);
            }
            self.steps
                .callers
                .insert(client, caller.filter(|caller| !caller.is_over));
        }
        self.steps.rng = Some(rng);
        if self.healing.is_none() || !self.steps.are_done() {
            self.calendar.schedule_in(TICK_MS, ChaosEvent::StepTick);
        }
    }

    /// Draws a step in the attempt of a random process, if that attempt is running.
    fn draw_step(&self, rng: &mut SimRng) -> Option<StepCaller> {
        let state = &self.latest.state;
        if state.cluster_version < GUARANTEES_SINCE {
            return None;
        }
        let mut machine_by_task = BTreeMap::new();
        for machine in &self.machines {
            for key in machine.keeper.processes.keys() {
                machine_by_task.insert(*key, machine.number);
            }
        }
        let mut processes = Vec::from_iter(machine_by_task);
        let (TaskKey { job, epoch, .. }, _) = rng.pick(&processes)?;
        let attempt = state.job(job)?.attempt.as_ref()?;
        if attempt.epoch != epoch || attempt.phase != AttemptPhase::Running {
            return None;
        }
        processes.retain(|(key, _)| key.job == job && key.epoch == epoch);

        // A quarter of the steps have a time limit, and a quarter of the tasks fail.
        let time_limit_ms = rng.pick(&[0, 0, 0, 700])?;
        let mut connections = Vec::new();
        for (key, machine) in processes.into_iter().take(MAX_TASKS_PER_STEP) {
            let mut conn = TaskConnection::default();
            conn.index = connections.len();
            conn.key = key;
            conn.machine = machine;
            conn.run_ms = rng.pick(&[100, 1_000, 5_000])?;
            conn.code = rng.pick(&[0, 0, 0, 3])?;
            conn.limit_ms = time_limit_ms;
            connections.push(conn);
        }
        let config = EngineConfig {
            hosts_by_rank: (0..connections.len()).collect(),
            on_failure: rng.pick(&[OnFailure::Continue, OnFailure::Stop])?,
            time_limit_ms,
            ..EngineConfig::default()
        };
        let workers: Vec<_> = connections.iter().map(|conn| conn.key.rank.0).collect();
        Some(StepCaller {
            engine: StepEngine::new(self.now(), config, Box::new(move |_| Some(workers.clone()))),
            key: format!("{:x}", rng.bits()),
            connections,
            inputs: Vec::new(),
            change: None,
            has_begun: false,
            is_refused: false,
            is_dead: false,
            is_over: false,
            undisturbed_ms: 0,
        })
    }

    /// Returns the route to a task's node, and whether that node is connected to a leader.
    fn route_to(&self, client: usize, conn: &TaskConnection) -> (NodeRoute, bool) {
        let reaches_leader = |from: NetworkEndpoint, host: usize| {
            self.hosts[host].cluster == ClusterKind::Real
                && self.hosts[host].leader_term.is_some()
                && self
                    .network
                    .are_connected(from, NetworkEndpoint::Master(host))
        };
        let is_reachable = |host: usize| reaches_leader(NetworkEndpoint::Client(client), host);
        let stream = self.machines[conn.machine]
            .session
            .and_then(|session| self.streams.open.get_key_value(&session));
        let stream = stream.filter(|(_, stream)| {
            stream.registered_since_ms.is_some()
                && reaches_leader(NetworkEndpoint::Machine(conn.machine), stream.host)
        });
        let job = self.latest.state.job(conn.key.job);
        let attempt = job.and_then(|job| job.attempt.as_ref());
        let has_attempt_ended = attempt.is_none_or(|attempt| attempt.epoch != conn.key.epoch);
        let route = match stream {
            _ if has_attempt_ended && (0..self.hosts.len()).any(is_reachable) => {
                NodeRoute::AttemptEnded
            }
            Some((session, stream)) if is_reachable(stream.host) => NodeRoute::Up(*session),
            _ => NodeRoute::Down,
        };
        (route, stream.is_some())
    }

    fn advance_step(
        &mut self,
        client: usize,
        caller: &mut StepCaller,
        rng: &mut SimRng,
    ) -> CheckResult {
        let now_ms = self.now();
        let due_ms = caller.engine.due_ms();
        if due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
            caller.inputs.push(EngineInput::Tick);
        }
        caller.simulate_user(now_ms, rng);

        let mut is_undisturbed = self.clients[client].is_idle();
        for conn in &mut caller.connections {
            let (mut route, has_leader) = self.route_to(client, conn);
            let processes = &self.machines[conn.machine].keeper.processes;
            if route == NodeRoute::AttemptEnded || !processes.contains_key(&conn.key) {
                conn.host = None;
                conn.trace.is_lost = true;
            }
            // A follower that proxies the connection may break it, too.
            if self.healing.is_none() && rng.chance(PROXY_BREAKS_PER_MILLE) {
                route = NodeRoute::Down;
            }
            is_undisturbed &= route != NodeRoute::Down;
            conn.advance_task(now_ms, has_leader, rng);
            conn.deliver_messages(now_ms, route, rng);
            caller.inputs.append(&mut conn.engine_inputs);
        }
        if is_undisturbed {
            caller.undisturbed_ms += TICK_MS;
        }

        if caller.is_dead {
            caller.inputs.clear();
            caller.is_over |= caller.connections.iter().all(TaskConnection::is_finished);
        }
        for input in std::mem::take(&mut caller.inputs) {
            for effect in caller.engine.step(now_ms, input) {
                self.on_step_effect(caller, effect)?;
            }
        }
        if caller.change.is_some() {
            self.calendar.schedule_in(0, ChaosEvent::ClientActs(client));
        }

        let traces = caller.traces();
        ChaosViolation::ensure(
            caller.undisturbed_ms < ENDS_WITHIN_MS,
            "a step comes to its end",
            || format!("{traces:?}"),
        )?;
        steps::check(&traces, caller.is_dead || caller.is_refused)
    }

    fn step_record(&self, caller: &StepCaller) -> Option<&StepRecord> {
        let job = self.latest.state.job(caller.connections[0].key.job)?;
        job.steps().find(|step| step.key == caller.key)
    }

    fn on_step_effect(&mut self, caller: &mut StepCaller, effect: EngineEffect) -> CheckResult {
        match effect {
            EngineEffect::Open(_) | EngineEffect::ReleaseFence(_) | EngineEffect::Notify(_) => {}
            EngineEffect::Cancel => {
                for conn in &mut caller.connections {
                    conn.request(LinkRequest::Cancel);
                }
            }
            EngineEffect::Begin(_) => {
                caller.has_begun = true;
                for conn in &mut caller.connections {
                    conn.request(LinkRequest::Begin(Box::new(()), conn.limit_ms));
                }
            }
            EngineEffect::Signal(signal) => {
                for conn in &mut caller.connections {
                    if signal == SIGUSR1 {
                        conn.trace.signals_sent += 1;
                    }
                    conn.request(LinkRequest::Signal(signal));
                }
            }
            EngineEffect::RecordBegin => {
                let ranks = caller.connections.iter().map(|conn| conn.key.rank.0);
                caller.change = Some(JobChange::BeginStep(Box::new(StepRecord {
                    key: caller.key.clone(),
                    epoch: caller.connections[0].key.epoch,
                    workers: ranks.collect(),
                    ..StepRecord::default()
                })))
            }
            EngineEffect::RecordEnd(exit) => {
                caller.change = Some(JobChange::EndStep(caller.key.clone(), exit))
            }
            EngineEffect::Finish(_) if caller.is_refused => caller.is_over = true,
            EngineEffect::Finish(outcome) => {
                caller.is_over = true;
                let has_resumed = caller.connections.iter().any(|conn| conn.has_resumed);
                if has_resumed && outcome == Ok(StepExit::default()) {
                    self.steps.resumed += 1;
                }
                let recorded_exit = self.step_record(caller).map(|record| record.exit);
                return steps::check_end(&caller.traces(), &outcome, recorded_exit);
            }
        }
        Ok(())
    }

    /// A step caller's next call, if any. The outer `None` means that the client is not a step caller.
    pub(super) fn next_step_call(
        &mut self,
        client: usize,
    ) -> Option<Option<(CallPurpose, Request)>> {
        let Some(caller) = self.steps.callers.get_mut(&client)? else {
            return Some(None);
        };
        let job = caller.connections[0].key.job;
        Some(caller.change.take().map(|change| {
            let user = "tester".to_owned();
            (CallPurpose::Step, Request::ChangeJob { job, change, user })
        }))
    }

    pub(super) fn on_step_response(
        &mut self,
        client: usize,
        request: &Request,
        response: &Response,
    ) -> CheckResult {
        let (Some(Some(caller)), Request::ChangeJob { job, change, .. }) =
            (self.steps.callers.get_mut(&client), request)
        else {
            return Ok(());
        };
        let job = self.latest.state.job(*job);
        let records: Vec<_> = job
            .iter()
            .flat_map(|job| job.steps())
            .filter(|step| step.key == caller.key)
            .collect();
        let input = match (change, response, records.first()) {
            (JobChange::EndStep(..), ..) => EngineInput::EndRecorded,
            (_, Response::Done(_), Some(record)) => EngineInput::BeginRecorded(Ok(record.number)),
            _ => {
                caller.is_refused = true;
                EngineInput::BeginRecorded(Err(format!("{response:?}")))
            }
        };
        caller.inputs.push(input);

        let must_exist = job.is_some() && matches!(response, Response::Done(_));
        ChaosViolation::ensure(
            records.len() == 1 || (records.is_empty() && !must_exist),
            "a step has one record",
            || format!("{records:?} after {response:?}"),
        )
    }
}
