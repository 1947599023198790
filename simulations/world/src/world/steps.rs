//! Callers that run steps in running jobs, with the real engine, links and hosts. Records go through the masters, and a connection
//! lasts as long as the agent's stream to a leader that the caller reaches.

mod connection;

use std::collections::BTreeMap;

use berth_api::{Request, Response};
use berth_step::engine::{Effect, Input, OnFailure, Spec, Step};
use berth_step::link;
use berth_types::job_rules::GUARANTEES_SINCE;
use berth_types::{AttemptPhase, JobChange, StepExit, StepRecord, TaskKey};

use super::{Event, World};
use crate::checkers::{Checked, steps};
use crate::client::{Client, Purpose};
use crate::master_host::Realm;
use crate::network::Place;
use crate::report::Violation;
use crate::rng::Dice;
use connection::{NUDGE, Route, Wire};

const CALLERS: usize = 3;
const TICK_MS: u64 = 50;
/// A step whose nodes can all be reached, and that waits for no call, is over within this time.
const ENDS_WITHIN_MS: u64 = 15_000;

#[derive(Default)]
pub(crate) struct Steps {
    dice: Option<Dice>,
    /// By their numbers among clients.
    callers: BTreeMap<usize, Option<Caller>>,
    pub(super) resumed: u64,
}

struct Caller {
    step: Step,
    key: String,
    wires: Vec<Wire>,
    inputs: Vec<Input>,
    /// The call that its client is to make.
    change: Option<JobChange>,
    has_begun: bool,
    is_refused: bool,
    is_dead: bool,
    is_over: bool,
    undisturbed_ms: u64,
}

impl Steps {
    pub(super) fn are_done(&self) -> bool {
        self.callers.values().all(Option::is_none)
    }
}

impl Caller {
    fn traces(&self) -> Vec<&steps::Trace> {
        self.wires.iter().map(|wire| &wire.trace).collect()
    }

    /// While its tasks run, it types, sends one signal, and may be killed.
    fn act(&mut self, now_ms: u64, dice: &mut Dice) {
        if !self.has_begun || self.is_dead || self.wires.iter().all(|wire| wire.is_closed) {
            return;
        }
        self.wires.iter_mut().for_each(|wire| wire.type_in(dice));
        if self.wires[0].trace.signals_sent == 0 && dice.chance(300) {
            self.inputs.push(Input::Signal(NUDGE, None));
        }
        if dice.chance(3) {
            self.is_dead = true;
            self.wires.iter_mut().for_each(|wire| wire.abandon(now_ms));
        }
    }
}

impl World<'_> {
    /// In one world of eight.
    pub(super) fn add_steps(&mut self) {
        if self.options.seed % 8 != 6 {
            return;
        }
        self.steps.dice = Some(Dice::new(self.options.seed, 46));
        self.calendar.at(1_000, Event::Steps);
        for _ in 0..CALLERS {
            self.steps.callers.insert(self.clients.len(), None);
            self.clients.push(Client {
                prompt: true,
                ..Client::default()
            });
        }
    }

    pub(super) fn on_steps(&mut self) {
        let Some(mut dice) = self.steps.dice.take() else {
            return;
        };
        for (client, mut caller) in std::mem::take(&mut self.steps.callers) {
            match &mut caller {
                Some(caller) => {
                    let verdict = self.advance(client, caller, &mut dice);
                    self.judge(verdict);
                }
                None if self.healing.is_none() && dice.chance(200) => {
                    caller = self.draw_step(&mut dice)
                }
                None => {}
            }
            self.steps
                .callers
                .insert(client, caller.filter(|caller| !caller.is_over));
        }
        self.steps.dice = Some(dice);
        if self.healing.is_none() || !self.steps.are_done() {
            self.calendar.after(TICK_MS, Event::Steps);
        }
    }

    fn draw_step(&self, dice: &mut Dice) -> Option<Caller> {
        let state =
            Some(&self.newest.1).filter(|state| state.cluster_version >= GUARANTEES_SINCE)?;
        let processes = self.machines.iter().flat_map(|machine| {
            machine
                .keeper
                .processes
                .keys()
                .map(|key| (*key, machine.number))
        });
        let processes = Vec::from_iter(BTreeMap::from_iter(processes));
        let (TaskKey { job, epoch, .. }, _) = dice.pick(&processes)?;
        state
            .job(job)?
            .attempt
            .as_ref()
            .filter(|attempt| attempt.epoch == epoch && attempt.phase == AttemptPhase::Running)?;
        let time_limit_ms = dice.pick(&[0, 0, 0, 700])?;
        let mut wires = Vec::new();
        for (key, machine) in processes
            .into_iter()
            .filter(|(key, _)| (key.job, key.epoch) == (job, epoch))
            .take(3)
        {
            let mut wire = Wire::default();
            (wire.number, wire.key, wire.machine) = (wires.len(), key, machine);
            (wire.run_ms, wire.code, wire.limit_ms) = (
                dice.pick(&[100, 1_000, 5_000])?,
                dice.pick(&[0, 0, 0, 3])?,
                time_limit_ms,
            );
            wires.push(wire);
        }
        let spec = Spec {
            hosts_by_rank: (0..wires.len()).collect(),
            on_failure: dice.pick(&[OnFailure::Continue, OnFailure::Stop])?,
            time_limit_ms,
            ..Spec::default()
        };
        let workers = Vec::from_iter(wires.iter().map(|wire| wire.key.rank.0));
        Some(Caller {
            step: Step::new(self.now(), spec, Box::new(move |_| Some(workers.clone()))),
            key: format!("{:x}", dice.bits()),
            wires,
            inputs: Vec::new(),
            change: None,
            has_begun: false,
            is_refused: false,
            is_dead: false,
            is_over: false,
            undisturbed_ms: 0,
        })
    }

    /// The way to a task's node, and whether that node has a leader.
    fn route_to(&self, client: usize, wire: &Wire) -> (Route, bool) {
        let leads =
            |host: usize| self.hosts[host].realm == Realm::Real && self.hosts[host].leads.is_some();
        let answers = |host: usize| {
            leads(host)
                && self
                    .network
                    .talks(Place::Client(client), Place::Master(host))
        };
        let stream = self.machines[wire.machine]
            .session
            .and_then(|session| self.streams.open.get_key_value(&session));
        let stream = stream.filter(|(_, stream)| {
            stream.good_since_ms.is_some()
                && leads(stream.host)
                && self
                    .network
                    .talks(Place::Machine(wire.machine), Place::Master(stream.host))
        });
        let attempt = self
            .newest
            .1
            .job(wire.key.job)
            .and_then(|job| job.attempt.as_ref());
        let is_over = attempt.is_none_or(|attempt| attempt.epoch != wire.key.epoch);
        let route = match stream {
            _ if is_over && (0..self.hosts.len()).any(answers) => Route::Over,
            Some((session, stream)) if answers(stream.host) => Route::Up(*session),
            _ => Route::Down,
        };
        (route, stream.is_some())
    }

    fn advance(&mut self, client: usize, caller: &mut Caller, dice: &mut Dice) -> Checked {
        let now_ms = self.now();
        if caller.step.due_ms().is_some_and(|due_ms| due_ms <= now_ms) {
            caller.inputs.push(Input::Tick);
        }
        caller.act(now_ms, dice);
        let mut is_undisturbed = self.clients[client].is_idle();
        for wire in &mut caller.wires {
            let (mut route, has_leader) = self.route_to(client, wire);
            if route == Route::Over
                || !self.machines[wire.machine]
                    .keeper
                    .processes
                    .contains_key(&wire.key)
            {
                (wire.host, wire.trace.is_lost) = (None, true);
            }
            // A follower that passes the connection on may break it, too.
            if self.healing.is_none() && dice.chance(30) {
                route = Route::Down;
            }
            is_undisturbed &= route != Route::Down;
            wire.work(now_ms, has_leader, dice);
            wire.carry(now_ms, route, dice);
            caller.inputs.append(&mut wire.news);
        }
        caller.undisturbed_ms += if is_undisturbed { TICK_MS } else { 0 };
        for input in std::mem::take(&mut caller.inputs) {
            let effects = if caller.is_dead {
                Vec::new()
            } else {
                caller.step.step(now_ms, input)
            };
            for effect in effects {
                self.on_step_effect(caller, effect)?;
            }
        }
        if caller.change.is_some() {
            self.calendar.after(0, Event::ClientActs(client));
        }
        caller.is_over |= caller.is_dead
            && caller
                .wires
                .iter()
                .all(|wire| wire.is_closed && (wire.host.is_none() || wire.trace.code.is_some()));
        let traces = caller.traces();
        Violation::unless(
            caller.undisturbed_ms < ENDS_WITHIN_MS,
            "a step comes to its end",
            || format!("{traces:?}"),
        )?;
        steps::check(&traces, caller.is_dead || caller.is_refused)
    }

    fn record_of(&self, caller: &Caller) -> Option<&StepRecord> {
        self.newest
            .1
            .job(caller.wires[0].key.job)?
            .steps()
            .find(|step| step.key == caller.key)
    }

    fn on_step_effect(&mut self, caller: &mut Caller, effect: Effect) -> Checked {
        match effect {
            Effect::Open(_) | Effect::Fenced(_) | Effect::Tell(_) => {}
            Effect::Cancel => caller
                .wires
                .iter_mut()
                .for_each(|wire| wire.request(link::Request::Cancel)),
            Effect::Begin(_) => {
                caller.has_begun = true;
                for wire in &mut caller.wires {
                    wire.request(link::Request::Begin(Box::new(()), wire.limit_ms));
                }
            }
            Effect::Signal(number) => {
                for wire in &mut caller.wires {
                    wire.trace.signals_sent += u32::from(number == NUDGE);
                    wire.request(link::Request::Signal(number));
                }
            }
            Effect::RecordBegin => {
                caller.change = Some(JobChange::BeginStep(Box::new(StepRecord {
                    key: caller.key.clone(),
                    epoch: caller.wires[0].key.epoch,
                    workers: caller.wires.iter().map(|wire| wire.key.rank.0).collect(),
                    ..StepRecord::default()
                })))
            }
            Effect::RecordEnd(exit) => {
                caller.change = Some(JobChange::EndStep(caller.key.clone(), exit))
            }
            Effect::Finish(_) if caller.is_refused => caller.is_over = true,
            Effect::Finish(outcome) => {
                caller.is_over = true;
                let has_resumed = caller.wires.iter().any(|wire| wire.has_resumed);
                self.steps.resumed += u64::from(has_resumed && outcome == Ok(StepExit::default()));
                return steps::check_end(
                    &caller.traces(),
                    &outcome,
                    self.record_of(caller).map(|record| record.exit),
                );
            }
        }
        Ok(())
    }

    /// The next call of a step's caller; `None` for any other client.
    pub(super) fn about_steps(&mut self, client: usize) -> Option<Option<(Purpose, Request)>> {
        Some(
            self.steps
                .callers
                .get_mut(&client)?
                .as_mut()
                .and_then(|caller| {
                    let (job, change, user) = (
                        caller.wires[0].key.job,
                        caller.change.take()?,
                        "tester".to_owned(),
                    );
                    Some((Purpose::Step, Request::ChangeJob { job, change, user }))
                }),
        )
    }

    pub(super) fn on_step_answered(
        &mut self,
        client: usize,
        request: &Request,
        answer: &Response,
    ) -> Checked {
        let (Some(Some(caller)), Request::ChangeJob { job, change, .. }) =
            (self.steps.callers.get_mut(&client), request)
        else {
            return Ok(());
        };
        let job = self.newest.1.job(*job);
        let records = Vec::from_iter(
            job.iter()
                .flat_map(|job| job.steps())
                .filter(|step| step.key == caller.key),
        );
        caller.inputs.push(match (change, answer, records.first()) {
            (JobChange::EndStep(..), ..) => Input::EndRecorded,
            (_, Response::Done(_), Some(record)) => Input::BeginRecorded(Ok(record.number)),
            _ => {
                caller.is_refused = true;
                Input::BeginRecorded(Err(format!("{answer:?}")))
            }
        });
        let is_due = job.is_some() && matches!(answer, Response::Done(_));
        Violation::unless(
            (usize::from(is_due)..=1).contains(&records.len()),
            "a step has one record",
            || format!("{records:?} after {answer:?}"),
        )
    }
}
