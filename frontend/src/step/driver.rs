//! The shell around the step engine: connections, calls, streams and signals. A [`FrontEnd`] says what to run, and finds the words.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use berth_agent_protocol::step::ID_VARIABLE;
use berth_client::attach::{Ended, Request, StepConnection, StepHandle, new_step_id};
use berth_client::{Client, Error};
use berth_proto::step::{CHUNK_BYTES, Incoming, WINDOW_BYTES, encode};
use berth_proto::v1::change_job_request::Change;
use berth_proto::v1::{Begin, FromTasks, Ready, StepOf, TaskPlan, ToTasks, from_tasks, to_tasks};
use berth_step::engine::{Closed, Effect, Input, NotBegun, Notice, Placer, Spec, Step};
use berth_types::{JobId, StepExit, StepRecord};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustix::process::Signal;
use tokio::sync::mpsc;

use super::enclosing::Holds;
use super::guard::{Guard, Guarded, record_end};
use super::streams::Streams;
use super::{outage, terminal};
use crate::console::write_output;
use crate::context::Context;
use crate::failure::Failure;

/// A step as a command asks for it.
pub struct Order {
    /// The job that it runs in.
    pub job: JobId,
    /// The step engine's settings.
    pub spec: Spec,
    /// Chooses its hosts.
    pub placer: Placer,
    /// The resources and the image of each host.
    pub wanted: Vec<StepOf>,
    /// Replaces the numbers of GPUs in `wanted` and `record` once workers are chosen.
    pub gpus_on: Option<GpusOn>,
    /// Without key and workers.
    pub record: StepRecord,
    /// The number that it runs under if masters refuse to record it. Without one it does not run then.
    pub unrecorded: Option<u32>,
}

/// The GPUs of each host of a step beside these workers.
pub type GpusOn = Box<dyn Fn(&[u32]) -> Vec<u32>>;

/// A step that has its hosts and its record.
pub struct Placed {
    /// The key of its record.
    pub key: String,
    /// Its number within the job.
    pub number: u32,
    /// By host.
    pub workers: Vec<u32>,
    pub(crate) readies: Vec<Ready>,
    /// For each task.
    pub variables: [(String, String); 2],
}

/// What the hosts run, and the streams here.
pub struct Launch {
    /// By host; with a plan if its tasks are relayed.
    pub programs: Vec<(Begin, Option<TaskPlan>)>,
    /// Where output goes.
    pub streams: Streams,
    /// Standard input.
    pub input: mpsc::Receiver<Bytes>,
    /// The hosts that read `input`.
    pub readers: Vec<usize>,
}

/// What differs between `berth run` and `srun`.
pub trait FrontEnd {
    /// Says what the hosts run, once they are known.
    fn launch(&mut self, placed: Placed) -> Result<Launch, String>;
    /// Reports a notice of the engine to the user.
    fn tell(&mut self, notice: Notice) -> impl Future<Output = ()>;
    /// The relayed task of this rank has ended.
    fn on_exited(&mut self, _rank: u32) {}
    /// What a signal to this process means for the step.
    fn on_signal(&mut self, signal: Signal) -> impl Future<Output = Option<Input>>;
    /// Output cannot be written. True if that ends the step.
    fn on_output_lost(&self, error: &std::io::Error) -> bool;
}

/// Why a step has no exit.
pub enum Unfinished {
    /// Its resources are in use.
    Busy,
    /// It could not start.
    NotBegun(Failure),
    /// It started, but could not be followed to its end.
    Interrupted(Failure),
}

enum Event {
    Engine(Input),
    /// From a host; true for standard error.
    Printed(usize, Vec<u8>, bool),
    /// A host's task has read so many more bytes.
    Read(usize, u64),
    Closed(usize, Result<Ended, Error>),
    GaveUp(Failure),
}

struct Driver<'a, F> {
    context: &'a Context,
    client: &'a Client,
    front_end: &'a mut F,
    spec: Spec,
    wanted: Vec<StepOf>,
    gpus_on: Option<GpusOn>,
    record: StepRecord,
    unrecorded: Option<u32>,
    guard: Guard,
    guarded: Guarded,
    handles: Vec<StepHandle>,
    incoming: BTreeMap<usize, Incoming>,
    /// Connections and calls. All report through `events`, which keeps a host's output before its end.
    pending: FuturesUnordered<LocalBoxFuture<'a, ()>>,
    events: mpsc::UnboundedSender<Event>,
    inputs: VecDeque<Input>,
    /// Closed until the step begins, like `signals`.
    typed: mpsc::Receiver<Bytes>,
    signals: mpsc::UnboundedReceiver<Signal>,
    streams: Option<Streams>,
    /// Bytes of input that each reading host has yet to take.
    unread: BTreeMap<usize, u64>,
    /// The newest errors of links, by their text: they have the hints and exit codes that the engine's words lack.
    errors: BTreeMap<String, Error>,
}

/// Runs a step to its end.
pub async fn run(
    context: &Context,
    client: &Client,
    order: Order,
    front_end: &mut impl FrontEnd,
) -> Result<StepExit, Unfinished> {
    outage::outlast(client);
    let (events, happened) = mpsc::unbounded_channel();
    let spec = Spec {
        seed: std::process::id().into(),
        ..order.spec
    };
    let step = Step::new(0, spec.clone(), order.placer);
    let driver = Driver {
        context,
        client,
        front_end,
        spec,
        events,
        guard: Guard::start(context),
        guarded: Guarded {
            job: order.job.0,
            attempt: Some(order.record.epoch.0),
            key: new_step_id(),
            ..Guarded::default()
        },
        wanted: order.wanted,
        gpus_on: order.gpus_on,
        record: order.record,
        unrecorded: order.unrecorded,
        handles: Vec::new(),
        incoming: BTreeMap::new(),
        pending: FuturesUnordered::new(),
        inputs: [Input::Tick].into(),
        typed: mpsc::channel(1).1,
        signals: mpsc::unbounded_channel().1,
        streams: None,
        unread: BTreeMap::new(),
        errors: BTreeMap::new(),
    };
    driver.run(step, happened).await
}

impl<'a, F: FrontEnd> Driver<'a, F> {
    async fn run(
        mut self,
        mut step: Step,
        mut events: mpsc::UnboundedReceiver<Event>,
    ) -> Result<StepExit, Unfinished> {
        let start = Instant::now();
        loop {
            while let Some(input) = self.inputs.pop_front() {
                let now_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or_default();
                for effect in step.step(now_ms, input) {
                    if let Some(outcome) = self.carry_out(effect).await {
                        return outcome;
                    }
                }
            }
            let due = step
                .due_ms()
                .and_then(|ms| start.checked_add(Duration::from_millis(ms)));
            let timer = tokio::time::sleep_until(due.unwrap_or(start).into());
            let has_room = self.unread.values().all(|bytes| *bytes < WINDOW_BYTES);
            tokio::select! {
                biased;
                Some(signal) = self.signals.recv() => self.on_signal(signal).await,
                () = timer, if due.is_some() => self.inputs.push_back(Input::Tick),
                Some(event) = events.recv() => self.on_event(event)?,
                Some(()) = self.pending.next() => {}
                Some(data) = self.typed.recv(), if has_room => self.on_typed(&data),
            }
        }
    }

    async fn carry_out(&mut self, effect: Effect) -> Option<Result<StepExit, Unfinished>> {
        match effect {
            Effect::Open(workers) => self.open(workers),
            Effect::Cancel => self
                .handles
                .iter()
                .for_each(|handle| handle.send(Request::Cancel)),
            Effect::RecordBegin => self.record_begin(),
            Effect::Begin(number) => {
                if let Err(why) = self.begin(number) {
                    self.inputs.push_back(Input::BeginFailed(why));
                }
            }
            Effect::Signal(number) if self.spec.is_relayed => {
                self.relay_to_all(&to_tasks::Kind::Signal(number))
            }
            Effect::Signal(number) => self
                .handles
                .iter()
                .for_each(|handle| handle.send(Request::Signal(number))),
            Effect::Fenced(data) => self.relay_to_all(&to_tasks::Kind::Fenced(data.into())),
            Effect::Tell(notice) => self.front_end.tell(notice).await,
            Effect::RecordEnd(exit) => {
                self.guarded.exit = Some(exit);
                self.guard.watch(&self.guarded);
                let (context, client, step) = (self.context, self.client, self.guarded.clone());
                self.spawn(async move {
                    record_end(context, client, &step, exit).await;
                    Some(Event::Engine(Input::EndRecorded))
                });
            }
            Effect::Finish(outcome) => {
                self.guard.dismiss();
                return Some(outcome.map_err(|why| {
                    match why {
                        NotBegun::Busy => Unfinished::Busy,
                        NotBegun::Failed(why) => Unfinished::NotBegun(
                            self.errors
                                .remove(&why)
                                .map_or_else(|| Failure::local(why, ""), Failure::from),
                        ),
                    }
                }));
            }
        }
        None
    }

    fn spawn(&self, work: impl Future<Output = Option<Event>> + 'a) {
        let events = self.events.clone();
        self.pending.push(
            work.map(move |event| _ = event.map(|event| events.send(event).is_ok()))
                .boxed_local(),
        );
    }

    fn open(&mut self, workers: Vec<u32>) {
        if let Some(gpus) = self.gpus_on.as_ref().map(|gpus_on| gpus_on(&workers)) {
            self.record.gpus = gpus.iter().sum();
            for (wanted, gpus) in self.wanted.iter_mut().zip(gpus) {
                wanted.gpus = wanted.gpus.and(Some(gpus));
            }
        }
        self.guarded.hosts = workers
            .into_iter()
            .map(|worker| (worker, new_step_id()))
            .collect();
        self.guard.watch(&self.guarded);
        self.handles.clear();
        self.errors.clear();
        for (host, ((worker, id), wanted)) in
            self.guarded.hosts.iter().zip(&self.wanted).enumerate()
        {
            let wanted = StepOf {
                id: id.clone(),
                start: true,
                ..wanted.clone()
            };
            let (connection, handle) = StepConnection::new(self.guarded.task(*worker), wanted);
            self.handles.push(handle.clone());
            let (client, events, is_relayed) =
                (self.client, self.events.clone(), self.spec.is_relayed);
            self.spawn(async move {
                let print = |data: &[u8], error| {
                    _ = events.send(Event::Printed(host, data.to_vec(), error))
                };
                let watching = watch(host, handle, is_relayed, &events);
                let (end, ()) = tokio::join!(connection.run(client, print), watching);
                Some(Event::Closed(host, end))
            });
        }
    }

    fn workers(&self) -> Vec<u32> {
        self.guarded
            .hosts
            .iter()
            .map(|(worker, _)| *worker)
            .collect()
    }

    fn record_begin(&self) {
        let mut record = StepRecord {
            key: self.guarded.key.clone(),
            workers: self.workers(),
            ..self.record.clone()
        };
        record.workers.dedup();
        let (client, job, user, unrecorded) = (
            self.client,
            JobId(self.guarded.job),
            self.context.user(),
            self.unrecorded,
        );
        let number = async move {
            client
                .change(job, Change::BeginStep((&record).into()), &user)
                .await
                .map_err(|error| error.to_string())?;
            let steps = client
                .job(job)
                .await
                .map_err(|error| error.to_string())?
                .steps;
            let step = steps.iter().find(|step| step.key == record.key);
            step.map(|step| step.number)
                .ok_or_else(|| "the job has too many concurrent steps".to_owned())
        };
        self.spawn(number.map(move |number| {
            Some(Event::Engine(Input::BeginRecorded(
                number.or_else(|why| unrecorded.ok_or(why)),
            )))
        }));
    }

    fn begin(&mut self, number: u32) -> Result<(), String> {
        let (mut holds, workers) = (Holds::around(self.guarded.job), self.workers());
        for (worker, wanted) in workers.iter().zip(&self.wanted) {
            holds.add(*worker, wanted);
        }
        let launch = self.front_end.launch(Placed {
            key: self.guarded.key.clone(),
            number,
            workers,
            readies: self
                .handles
                .iter()
                .filter_map(|handle| handle.ready.borrow().clone())
                .collect(),
            variables: [
                (ID_VARIABLE.to_owned(), number.to_string()),
                holds.variable(),
            ],
        })?;
        (self.signals, self.typed, self.streams) =
            (terminal::signals(), launch.input, Some(launch.streams));
        self.unread = launch.readers.into_iter().map(|host| (host, 0)).collect();
        for (host, (handle, (begin, plan))) in self.handles.iter().zip(launch.programs).enumerate()
        {
            handle.send(Request::Begin(Box::new(begin), self.spec.time_limit_ms));
            match plan {
                Some(plan) => relay(handle, to_tasks::Kind::Plan(plan)),
                None if self.unread.contains_key(&host) => {}
                None => handle.send(Request::EndInput),
            }
        }
        Ok(())
    }

    fn relay_to_all(&self, kind: &to_tasks::Kind) {
        self.handles
            .iter()
            .for_each(|handle| relay(handle, kind.clone()));
    }

    async fn on_signal(&mut self, signal: Signal) {
        if signal != Signal::WINCH {
            let Some(input) = self.front_end.on_signal(signal).await else {
                return;
            };
            self.inputs.push_back(input);
            self.spawn(
                outage::gives_up(signal, self.handles.clone())
                    .map(|failure| failure.map(Event::GaveUp)),
            );
        } else if self.spec.is_relayed {
            relay(&self.handles[0], to_tasks::Kind::Size(terminal::size()));
        }
    }

    /// An empty piece is the end.
    fn on_typed(&mut self, data: &Bytes) {
        if self.unread.is_empty() {
            self.typed.close();
        }
        for (host, unread) in &mut self.unread {
            *unread += data.len() as u64;
            match &self.handles[*host] {
                handle if self.spec.is_relayed => {
                    relay(handle, to_tasks::Kind::Input(data.clone()))
                }
                handle if data.is_empty() => handle.send(Request::EndInput),
                handle => handle.send(Request::Input(data.to_vec())),
            }
        }
    }

    fn on_event(&mut self, event: Event) -> Result<(), Unfinished> {
        match event {
            Event::Engine(input) => self.inputs.push_back(input),
            Event::Printed(host, data, error) if !self.spec.is_relayed => {
                self.print(host, error, &data)
            }
            Event::Printed(_, data, true) => write_output(&data, true),
            Event::Printed(host, data, false) => self.on_relayed(host, &data)?,
            Event::Read(host, bytes) => self.on_read(host, bytes),
            Event::Closed(host, end) => self.on_closed(host, end),
            Event::GaveUp(failure) => return Err(Unfinished::Interrupted(failure)),
        }
        if let Some(error) = self.streams.as_mut().and_then(Streams::failure)
            && self.front_end.on_output_lost(&error)
        {
            self.inputs.push_back(Input::Abort(1));
        }
        Ok(())
    }

    fn print(&mut self, rank: usize, is_error: bool, data: &[u8]) {
        if let Some(streams) = &mut self.streams {
            streams.print(rank, is_error, data);
        }
    }

    fn on_read(&mut self, host: usize, bytes: u64) {
        if let Some(unread) = self.unread.get_mut(&host) {
            *unread = unread.saturating_sub(bytes);
        }
    }

    fn on_relayed(&mut self, host: usize, data: &[u8]) -> Result<(), Unfinished> {
        let unreadable = |error| {
            Unfinished::Interrupted(Failure::local(
                format!("node {host} of the step has sent {error}"),
                "is `berth` there of the same version?",
            ))
        };
        self.incoming.entry(host).or_default().push(data);
        while let Some(FromTasks { rank, kind }) = self
            .incoming
            .entry(host)
            .or_default()
            .take()
            .map_err(unreadable)?
        {
            let task = rank as usize;
            match kind.filter(|_| task < self.spec.hosts_by_rank.len()) {
                Some(from_tasks::Kind::Output(data)) => self.print(task, false, &data),
                Some(from_tasks::Kind::Error(data)) => self.print(task, true, &data),
                Some(from_tasks::Kind::Taken(bytes)) => self.on_read(host, bytes),
                Some(from_tasks::Kind::Exit(exit)) => {
                    self.streams
                        .iter_mut()
                        .for_each(|streams| streams.finish(task));
                    self.front_end.on_exited(rank);
                    self.inputs.push_back(Input::Exited(rank, exit.into()));
                }
                Some(from_tasks::Kind::Abort(code)) => self.inputs.push_back(Input::Abort(code)),
                Some(from_tasks::Kind::Fence(data)) => {
                    self.inputs.push_back(Input::Fence(host, data.into()))
                }
                None => {}
            }
        }
        Ok(())
    }

    fn on_closed(&mut self, host: usize, end: Result<Ended, Error>) {
        self.unread.remove(&host);
        if let Some(streams) = &mut self.streams {
            let tasks = self
                .spec
                .hosts_by_rank
                .iter()
                .enumerate()
                .filter(|(_, other)| **other == host);
            tasks.for_each(|(rank, _)| streams.finish(rank));
        }
        let why = match end {
            Ok(ended) => Closed::Ended(ended),
            Err(Error::Api(error)) if error.reason == "GPUS_BUSY" => {
                match error.message.contains("image") {
                    true => Closed::Fetching,
                    false => Closed::Busy,
                }
            }
            Err(error) => {
                let why = error.to_string();
                self.errors.insert(why.clone(), error);
                Closed::Lost(why)
            }
        };
        self.inputs.push_back(Input::Closed(host, why));
    }
}

/// Reports that a host is ready, and what its task reads, until its connection is over.
async fn watch(
    host: usize,
    mut handle: StepHandle,
    is_relayed: bool,
    events: &mpsc::UnboundedSender<Event>,
) {
    if let Ok(Some(ready)) = handle.ready.wait_for(Option::is_some).await.as_deref() {
        let _ = events.send(Event::Engine(Input::Ready(host, ready.signals.is_some())));
    }
    let mut before = 0;
    while !is_relayed && handle.taken.changed().await.is_ok() {
        let bytes = *handle.taken.borrow();
        let _ = events.send(Event::Read(host, bytes.saturating_sub(before)));
        before = bytes;
    }
}

/// Sends `berth-tasks` a message, as its standard input.
fn relay(handle: &StepHandle, kind: to_tasks::Kind) {
    for piece in encode(&ToTasks { kind: Some(kind) }).chunks(CHUNK_BYTES) {
        handle.send(Request::Input(piece.to_vec()));
    }
}
