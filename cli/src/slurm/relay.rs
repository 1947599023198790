//! A step on its nodes: it gets its places there, all or none, and is then recorded and begun. [`running`] sees it to its end.

mod running;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use berth_client::attach::{Ended, Request, StepConnection, StepHandle, new_step_id};
use berth_client::{Client, Error};
use berth_proto::step::encode;
use berth_proto::v1::change_job_request::Change;
use berth_proto::v1::{self, AttachTo, Begin, PlannedTask, StepOf, TaskPlan, ToTasks, to_tasks};
use berth_slurm::environment::Env;
use berth_slurm::options::Options;
use berth_slurm::step::{self, Facts, Output, Part, Seat, Task};
use berth_slurm::{Refusal, job};
use berth_types::pattern::Placeholders;
use berth_types::script::TASKS_COMMAND;
use berth_types::{MILLI, StepExit, StepRecord};
use futures_util::future::{FutureExt, LocalBoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;

use super::allocation::Allocation;
use super::host::Host;
use super::{Done, refuse};
use crate::step::terminal;

/// First and longest pause before busy nodes are asked again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

pub(super) struct Step<'a> {
    host: &'a Host,
    client: &'a Client,
    held: &'a Allocation,
    parts: Vec<Part>,
    /// Those of the first part, which hold for all.
    options: Options,
    env: Env,
    directory: String,
    umask: u32,
    /// Its own, which is not the job's.
    image: Option<v1::StepImage>,
}

/// The connections to a step's nodes.
struct Links<'a> {
    /// The job's worker on each.
    workers: Vec<u32>,
    handles: Vec<StepHandle>,
    ends: FuturesUnordered<LocalBoxFuture<'a, (usize, Result<Ended, Error>)>>,
    /// What a node has printed; true for standard error.
    heard: mpsc::UnboundedReceiver<(usize, Vec<u8>, bool)>,
}

impl<'a> Step<'a> {
    pub(super) fn new(
        host: &'a Host,
        client: &'a Client,
        held: &'a Allocation,
        parts: Vec<Part>,
        env: Env,
    ) -> Done<Self> {
        let (options, caller) = (parts[0].options.clone(), host.caller()?);
        if !["none", "pmi2"].contains(&options.get("mpi").unwrap_or("none"))
            && !options
                .get("mpi")
                .is_some_and(|kind| kind.starts_with("pmix"))
        {
            return refuse("invalid MPI type: there are none, pmix and pmi2");
        }
        let image = job::image(&options, &caller.directory);
        let of_job = held
            .job
            .spec
            .setup
            .as_ref()
            .and_then(|setup| setup.image.as_ref());
        let is_job_s = image
            .as_ref()
            .zip(of_job)
            .is_some_and(|(own, job)| (&own.source, &own.mounts) == (&job.source, &job.mounts));
        let name = options
            .get("container-name")
            .unwrap_or_default()
            .split(':')
            .next()
            .unwrap_or_default()
            .to_owned();
        let has_own = !is_job_s && (image.is_some() || (!name.is_empty() && of_job.is_none()));
        Ok(Self {
            image: has_own.then(|| v1::StepImage {
                source: image.map(|own| own.source).unwrap_or_default(),
                mounts: job::mounts(&options, &caller.directory)
                    .into_iter()
                    .map(Into::into)
                    .collect(),
                name,
                loads_libraries: options
                    .get("mpi")
                    .is_some_and(|own| own.starts_with("pmix")),
            }),
            directory: job::absolute(
                options
                    .get("container-workdir")
                    .or(options.get("chdir"))
                    .unwrap_or("."),
                &caller.directory,
            ),
            umask: caller.umask,
            host,
            client,
            held,
            parts,
            options,
            env,
        })
    }

    pub(super) async fn run(&self) -> Done<StepExit> {
        let mut links = self.places().await?;
        let begun = self.begin(&links).await;
        let (key, number, tasks) = match begun {
            Ok(begun) => begun,
            Err(stop) => {
                links.give_up().await;
                return Err(stop);
            }
        };
        let exit = running::to_its_end(self, links, number, &tasks).await;
        self.record_end(
            key,
            exit.as_ref().map_or(
                StepExit {
                    code: 1,
                    ..StepExit::default()
                },
                |exit| *exit,
            ),
        )
        .await;
        exit
    }

    async fn record_end(&self, key: String, exit: StepExit) {
        let record = StepRecord {
            key,
            exit: Some(exit),
            ..StepRecord::default()
        };
        // Masters refuse it only once the job is over.
        if let Err(error @ Error::Unreachable { .. }) = self
            .client
            .change(
                self.held.job.id,
                Change::EndStep((&record).into()),
                &self.host.context.user(),
            )
            .await
        {
            self.host
                .error(&format!("the end of the step is not recorded: {error}"));
        }
    }

    fn seats(&self) -> impl Iterator<Item = &Seat> {
        self.parts.iter().flat_map(|part| &part.seats)
    }

    /// Waits until other steps leave room.
    async fn places(&self) -> Done<Links<'a>> {
        let (began, id) = (Instant::now(), self.held.job.id);
        let patience = self
            .options
            .get("immediate")
            .map(|text| Duration::from_secs(text.parse().unwrap_or(0)));
        let (mut busy, mut told) = (BTreeSet::new(), false);
        let mut why = String::new();
        loop {
            if let Some(chosen) = step::choose_all(&self.parts, &busy) {
                let mut links = self.link(chosen);
                let Err((node, error)) = links.ready().await else {
                    return Ok(links);
                };
                busy.insert(links.workers[node]);
                links.give_up().await;
                match error {
                    Error::Api(error) if error.reason == "GPUS_BUSY" => why = error.message,
                    error => return refuse(format!("Unable to create step for job {id}: {error}")),
                }
                continue;
            }
            let is_fetching = why.contains("image");
            if !is_fetching && patience.is_some_and(|most| began.elapsed() >= most) {
                return refuse(format!(
                    "Unable to create step for job {id}: Requested nodes are busy"
                ));
            }
            if !is_fetching && !self.options.has("quiet") && !std::mem::replace(&mut told, true) {
                self.host.info(&format!("Job {id} step creation temporarily disabled, retrying (Requested nodes are busy)"));
            }
            // Steps that were started together do not ask at the same times.
            let pause = (began.elapsed() / 8).clamp(PAUSE.0, PAUSE.1);
            tokio::time::sleep(pause + pause * (std::process::id() % 16) / 32).await;
            busy.clear();
        }
    }

    fn link(&self, workers: Vec<u32>) -> Links<'a> {
        let (tell, heard) = mpsc::unbounded_channel();
        let (mut handles, ends) = (Vec::new(), FuturesUnordered::new());
        for (node, (rank, seat)) in workers.iter().zip(self.seats()).enumerate() {
            let to = AttachTo {
                job: self.held.job.id.0,
                attempt: Some(self.held.epoch.0),
                rank: *rank,
                target: None,
            };
            let wanted = StepOf {
                id: new_step_id(),
                start: true,
                gpus: Some(seat.gpus).filter(|gpus| seat.keeps_gpus || *gpus == 0),
                millicpu: seat.keeps_cpus.then_some(seat.cpus * MILLI),
                task_millicpu: seat.of_cpus * MILLI,
                image: self.image.clone(),
            };
            let (connection, handle) = StepConnection::new(to, wanted);
            let (tell, client) = (tell.clone(), self.client);
            handles.push(handle);
            let hear = move |data: &[u8], error| _ = tell.send((node, data.to_vec(), error));
            ends.push(async move { (node, connection.run(client, hear).await) }.boxed_local());
        }
        Links {
            workers,
            handles,
            ends,
            heard,
        }
    }

    /// Returns its key, its number and its tasks.
    async fn begin(&self, links: &Links<'_>) -> Done<(String, u32, Vec<Task>)> {
        let hosts = self.hosts(&links.workers);
        // What cannot be read is refused before a step is recorded.
        self.tasks(0, &hosts)?;
        let (key, job) = (new_step_id(), &self.held.job);
        let program = self.parts[0].command[0]
            .rsplit('/')
            .next()
            .unwrap_or_default();
        let record = StepRecord {
            key: key.clone(),
            epoch: self.held.epoch,
            name: self.options.get("job-name").unwrap_or(program).to_owned(),
            workers: links.workers.clone(),
            tasks: self.seats().map(|seat| seat.tasks).sum(),
            cpus: self.seats().map(|seat| seat.cpus).sum(),
            gpus: self.seats().map(|seat| seat.gpus).sum(),
            ..StepRecord::default()
        };
        let unable = |why: &dyn std::fmt::Display| {
            Refusal::new(format!("Unable to create step for job {}: {why}", job.id))
        };
        let user = self.host.context.user();
        self.client
            .change(job.id, Change::BeginStep((&record).into()), &user)
            .await
            .map_err(|error| unable(&error))?;
        let steps = self.client.job(job.id).await?.steps;
        let number = steps
            .iter()
            .find(|own| own.key == key)
            .ok_or_else(|| unable(&"it has too many at once"))?
            .number;
        let (tasks, mut variables) = self.tasks(number, &hosts)?;
        if let Some(address) = self.host.address_towards(&hosts) {
            let names = ["SLURM_LAUNCH_NODE_IPADDR", "SLURM_SRUN_COMM_HOST"];
            variables.extend(names.map(|name| (name.to_owned(), address.to_string())));
        }
        let mut plan = self.plan(&tasks, variables)?;
        (plan.key, plan.step) = (key.clone(), number);
        let mut planned = vec![Vec::new(); hosts.len()];
        let seats = Vec::from_iter(self.seats());
        for (rank, task) in (0..).zip(&tasks) {
            planned[task.node].push(self.planned(rank, task, seats[task.node]));
        }
        for ((node, handle), tasks) in (0..).zip(&links.handles).zip(planned) {
            handle.send(Request::Begin(Box::new(Begin {
                command: vec![TASKS_COMMAND.to_owned()],
                ..Begin::default()
            })));
            send(
                handle,
                to_tasks::Kind::Plan(TaskPlan {
                    node,
                    tasks,
                    ..plan.clone()
                }),
            );
        }
        Ok((key, number, tasks))
    }

    fn hosts(&self, workers: &[u32]) -> Vec<String> {
        let all = Vec::from_iter(self.held.components.iter().flat_map(|own| &own.hosts));
        workers
            .iter()
            .map(|rank| all[*rank as usize].clone())
            .collect()
    }

    fn is_in_image(&self) -> bool {
        self.image.is_some()
            || self
                .held
                .job
                .spec
                .setup
                .as_ref()
                .is_some_and(|setup| setup.image.is_some())
    }

    fn tasks(&self, number: u32, hosts: &[String]) -> Done<(Vec<Task>, Env)> {
        let job = &self.held.job;
        let facts = Facts {
            job: Placeholders {
                job: job.id.0,
                name: &job.spec.name,
                user: &job.spec.user,
                array: job.element.map_or(job.id, |own| own.array).0,
                index: job.element.map_or(u32::MAX - 1, |own| own.index),
                restarts: job.restarts,
                step: Some(number),
                rank: 0,
                node_rank: 0,
                node: "",
            },
            hosts,
            directory: &job::absolute(
                self.options.get("chdir").unwrap_or("."),
                &self.host.caller()?.directory,
            ),
        };
        let mut tasks = step::tasks(&self.parts, &facts)?;
        if self.options.has("multi-prog") {
            let file = &self.parts[0].command[0];
            let text = std::fs::read_to_string(file)
                .or_else(|_| refuse(format!("Unable to open configuration file {file}")))?;
            step::multi_prog(&text, &mut tasks)?;
        }
        for (rank, task) in tasks.iter_mut().enumerate() {
            for stream in &mut task.streams[1..] {
                // Labels are put on here, and an image need not have the directory.
                if let Output::Own(file) = stream
                    && (self.options.has("label") || self.is_in_image())
                    && file != "/dev/null"
                {
                    *stream = Output::Shared(std::mem::take(file));
                }
            }
            if self.options.has("pty") && rank > 0 {
                task.streams = std::array::from_fn(|_| Output::Own("/dev/null".to_owned()));
            }
        }
        Ok((tasks, step::variables(&self.parts, &facts)))
    }

    fn appends(&self) -> Done<bool> {
        let of_job = self
            .held
            .job
            .spec
            .setup
            .as_ref()
            .is_some_and(|setup| setup.append);
        Ok(job::appends(&self.options)?.unwrap_or(of_job))
    }

    /// What is the same for all nodes.
    fn plan(&self, tasks: &[Task], variables: Env) -> Done<TaskPlan> {
        let text = |name: &str| {
            self.options
                .get(name)
                .filter(|text| *text != "none")
                .unwrap_or_default()
                .to_owned()
        };
        let mut env = self.env.clone();
        env.retain(|name, _| {
            ![
                "PMI_",
                "PMIX_RANK",
                "PMIX_NAMESPACE",
                "PMIX_SERVER",
                "SLURM_GPUS_ON_NODE",
            ]
            .iter()
            .any(|start| name.starts_with(start))
        });
        env.extend(variables);
        Ok(TaskPlan {
            job: self.held.job.id.0,
            nodes_by_rank: tasks
                .iter()
                .map(|task| u32::try_from(task.node).unwrap_or(u32::MAX))
                .collect(),
            env,
            work_dir: self.directory.clone(),
            umask: self.umask,
            limits: super::limits::own().collect(),
            mpi: text("mpi").chars().take(4).collect(),
            in_image: self.is_in_image(),
            append: self.appends()?,
            prolog: text("task-prolog"),
            epilog: text("task-epilog"),
            ..TaskPlan::default()
        })
    }

    fn planned(&self, rank: u32, task: &Task, seat: &Seat) -> PlannedTask {
        let [input, output, error] = task.streams.clone().map(|stream| match stream {
            Output::Own(file) => file,
            Output::Caller | Output::Shared(_) => String::new(),
        });
        let mut env = task.env.clone();
        env.extend(
            self.options
                .list("container-env")
                .into_iter()
                .filter_map(|name| Some((name.to_owned(), self.env.get(name)?.clone()))),
        );
        PlannedTask {
            rank,
            command: task.command.clone(),
            env,
            gpus: if task.gpus.is_empty() {
                (0..seat.gpus).collect()
            } else {
                task.gpus.clone()
            },
            reads: input.is_empty(),
            terminal: (rank == 0 && self.options.has("pty")).then(terminal::size),
            input,
            output,
            error,
        }
    }
}

fn send(handle: &StepHandle, kind: to_tasks::Kind) {
    let message = encode(&ToTasks { kind: Some(kind) });
    for start in (0..message.len()).step_by(berth_proto::step::CHUNK_BYTES) {
        handle.send(Request::Input(message.slice(
            start..message.len().min(start + berth_proto::step::CHUNK_BYTES),
        )));
    }
}

impl Links<'_> {
    /// Waits until each node has a place for the step. The error is that of the first which has none.
    async fn ready(&mut self) -> Result<(), (usize, Error)> {
        let each = self.handles.iter().map(|handle| async {
            // Its end tells why.
            if handle
                .ready
                .clone()
                .wait_for(Option::is_some)
                .await
                .is_err()
            {
                std::future::pending::<()>().await;
            }
        });
        tokio::select! {
            _ = join_all(each) => Ok(()),
            Some((node, end)) = self.ends.next() => Err((node, end.map_or_else(|error| error, |ended| Error::Failed { what: ended.reason, hint: String::new() }))),
        }
    }

    async fn give_up(&mut self) {
        self.handles
            .iter()
            .for_each(|handle| handle.send(Request::Cancel));
        while self.ends.next().await.is_some() {}
    }
}
