//! `srun` as a front end of the step engine: what `berth-tasks` is to run on each node. [`messages`] has Slurm's words and signals.

mod messages;

use std::collections::BTreeSet;

use berth_client::Client;
use berth_proto::v1::{self, Begin, PlannedTask, StepOf, TaskPlan};
use berth_slurm::environment::Env;
use berth_slurm::options::Options;
use berth_slurm::step::{self, Facts, Output, Part, Seat, Task};
use berth_slurm::{Refusal, job, values};
use berth_step::engine::{OnFailure, Spec};
use berth_types::output_pattern::Placeholders;
use berth_types::slurm_job::TASKS_COMMAND;
use berth_types::{MILLI, StepExit, StepRecord};

use super::allocation::Allocation;
use super::host::Host;
use super::tasks::EPILOG_TIMEOUT;
use super::{Done, refuse};
use crate::step::driver::{self, Launch, Order, Placed, Unfinished};
use crate::step::streams::{Streams, input};
use crate::step::terminal;
use messages::Srun;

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
        let order = self.order()?;
        let mut srun = Srun::new(self, order.spec.hosts_by_rank.clone());
        let outcome = driver::run(&self.host.context, self.client, order, &mut srun).await;
        srun.finish().await?;
        let why = match outcome {
            Ok(exit) => return Ok(exit),
            Err(Unfinished::Interrupted(failure)) => return Err(failure.into()),
            Err(Unfinished::Busy) => "Requested nodes are busy".to_owned(),
            Err(Unfinished::NotBegun(failure)) => failure.to_string(),
        };
        refuse(format!(
            "Unable to create step for job {}: {why}",
            self.held.job.id
        ))
    }

    fn seats(&self) -> impl Iterator<Item = &Seat> {
        self.parts.iter().flat_map(|part| &part.seats)
    }

    fn order(&self) -> Done<Order> {
        let (options, parts) = (&self.options, self.parts.clone());
        // What cannot be read is refused before a step is recorded.
        let workers = step::choose_all(&parts, &BTreeSet::new()).expect("the job has enough nodes");
        let (tasks, _) = self.tasks(0, &workers)?;
        let millis = |name: &str| {
            options
                .get(name)
                .map(|seconds| u64::from(seconds.parse::<u32>().unwrap_or(0)) * 1_000)
        };
        let wanted = self.seats().map(|seat| StepOf {
            gpus: Some(seat.gpus).filter(|gpus| seat.keeps_gpus || *gpus == 0),
            millicpu: seat.keeps_cpus.then_some(seat.cpus * MILLI),
            task_millicpu: seat.of_cpus * MILLI,
            mem_bytes: if seat.keeps_cpus { seat.mem_bytes } else { 0 },
            task_mem_bytes: seat.of_mem_bytes,
            image: self.image.clone(),
            ..StepOf::default()
        });
        let program = self.parts[0].command[0]
            .rsplit('/')
            .next()
            .unwrap_or_default();
        let time_limit_ms = options.read("time", values::time_limit)?.unwrap_or(0);
        Ok(Order {
            job: self.held.job.id,
            spec: Spec {
                hosts_by_rank: tasks.iter().map(|task| task.node).collect(),
                is_relayed: true,
                on_failure: match options.get("kill-on-bad-exit") {
                    None | Some("0") => OnFailure::Continue,
                    Some(_) => OnFailure::Stop,
                },
                wait_ms: millis("wait").filter(|ms| *ms > 0),
                patience_ms: millis("immediate"),
                time_limit_ms,
                ..Spec::default()
            },
            gpus_on: Some(Box::new({
                let parts = parts.clone();
                move |workers| {
                    step::seats_on(&parts, workers)
                        .map(|seat| seat.gpus)
                        .collect()
                }
            })),
            placer: Box::new(move |busy| step::choose_all(&parts, busy)),
            wanted: wanted.collect(),
            record: StepRecord {
                epoch: self.held.epoch,
                name: options.get("job-name").unwrap_or(program).to_owned(),
                tasks: self.seats().map(|seat| seat.tasks).sum(),
                cpus: self.seats().map(|seat| seat.cpus).sum(),
                gpus: self.seats().map(|seat| seat.gpus).sum(),
                mem_bytes: self.seats().map(|seat| seat.mem_bytes).sum(),
                time_limit_ms,
                ..StepRecord::default()
            },
            unrecorded: None,
        })
    }

    fn launch(&self, placed: Placed) -> Done<Launch> {
        let (hosts, options) = (self.hosts(&placed.workers), &self.options);
        let (tasks, mut variables) = self.tasks(placed.number, &placed.workers)?;
        self.tell_launch(&placed, &tasks);
        variables.extend(placed.variables);
        if let Some(address) = self.host.address_towards(&hosts) {
            let names = ["SLURM_LAUNCH_NODE_IPADDR", "SLURM_SRUN_COMM_HOST"];
            variables.extend(names.map(|name| (name.to_owned(), address.to_string())));
        }
        let mut plan = self.plan(&tasks, variables)?;
        (plan.key, plan.step) = (placed.key, placed.number);
        let mut planned = vec![Vec::new(); hosts.len()];
        let seats = Vec::from_iter(step::seats_on(&self.parts, &placed.workers));
        for (rank, task) in (0..).zip(&tasks) {
            planned[task.node].push(self.planned(rank, task, &seats[task.node]));
        }
        let begin = Begin {
            command: vec![TASKS_COMMAND.to_owned()],
            ..Begin::default()
        };
        let programs = (0..).zip(planned).map(|(node, tasks)| {
            (
                begin.clone(),
                Some(TaskPlan {
                    node,
                    tasks,
                    ..plan.clone()
                }),
            )
        });
        let readers = tasks
            .iter()
            .filter(|task| !matches!(task.streams[0], Output::Own(_)));
        let label = (options.has("label") && !options.has("pty"))
            .then(|| (tasks.len() - 1).to_string().len());
        let keeps_lines = tasks.len() > 1 && !options.has("unbuffered") && !options.has("pty");
        Ok(Launch {
            programs: programs.collect(),
            input: input(readers.clone().next().map(|task| &task.streams[0]))
                .map_err(Refusal::new)?,
            streams: Streams::open(&tasks, label, keeps_lines, self.appends()?)
                .map_err(Refusal::new)?,
            readers: readers.map(|task| task.node).collect(),
        })
    }

    /// What `--verbose` and `--gpu-bind=verbose` print.
    fn tell_launch(&self, placed: &Placed, tasks: &[Task]) {
        let binding = self.options.last_of(&["gpu-bind", "tres-bind"]);
        let tells_gpus = binding.is_some_and(|(_, text)| text.contains("verbose"));
        let mask = |gpus: &[u32]| {
            gpus.iter()
                .fold(0u128, |mask, gpu| mask | 1u128.unbounded_shl(*gpu))
        };
        let seats = step::seats_on(&self.parts, &placed.workers);
        for (node, (worker, seat)) in placed.workers.iter().zip(seats).enumerate() {
            let here = || (0u32..).zip(tasks).filter(|(_, task)| task.node == node);
            if self.options.verbosity() > 0 {
                let ranks = berth_types::Indices::of_numbers(here().map(|(rank, _)| rank));
                let ranks = if seat.tasks > 1 {
                    format!("[{ranks}]")
                } else {
                    ranks.to_string()
                };
                let (job, name) = (self.held.job.id, &self.held.names[*worker as usize]);
                self.host.info(&format!(
                    "launching StepId={job}.{} on host {name}, {} tasks: {ranks}",
                    placed.number, seat.tasks
                ));
            }
            if tells_gpus && seat.gpus > 0 {
                let all = mask(&Vec::from_iter(0..seat.gpus));
                for (rank, task) in here() {
                    let usable = if task.gpus.is_empty() {
                        all
                    } else {
                        mask(&task.gpus)
                    };
                    crate::console::note(&format!(
                        "gpu-bind: usable_gres={usable:#X}; bit_alloc={all:#X}; task={rank}"
                    ));
                }
            }
        }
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

    fn tasks(&self, number: u32, workers: &[u32]) -> Done<(Vec<Task>, Env)> {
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
            workers,
            hosts: &self.hosts(workers),
            names: &Vec::from_iter(
                workers
                    .iter()
                    .map(|rank| self.held.names[*rank as usize].clone()),
            ),
            directory: &job::absolute(
                self.options.get("chdir").unwrap_or("."),
                &self.host.caller()?.directory,
            ),
        };
        let mut tasks = step::tasks(&self.parts, &facts)?;
        if self.options.has("multi-prog") {
            let file = &self.parts[0].command[0];
            let text = berth_host::read_small_text(file)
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
        // It holds whatever `--export` says.
        let timeout = self.host.variable(EPILOG_TIMEOUT);
        env.extend(timeout.map(|text| (EPILOG_TIMEOUT.to_owned(), text)));
        Ok(TaskPlan {
            job: self.held.job.id.0,
            nodes_by_rank: tasks
                .iter()
                .map(|task| u32::try_from(task.node).unwrap_or(u32::MAX))
                .collect(),
            env,
            work_dir: self.directory.clone(),
            umask: self.umask,
            limits: super::rlimits::own()
                .filter(|_| !self.options.has("propagate"))
                .collect(),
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
