//! A job is submitted for `sbatch`, `salloc` or `srun`, and the last two wait for its nodes.

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_client::{Client, Error};
use berth_proto::v1::change_job_request::{Change, Finish};
use berth_slurm::environment::Env;
use berth_slurm::job::Asked;
use berth_slurm::options::Options;
use berth_slurm::{Refusal, error_messages, warnings};
use berth_types::custom_resources::SCRATCH;
use berth_types::slurm_env::{self, Component, are_made_up};
use berth_types::{
    After, AttemptPhase, Epoch, JobId, JobView, StepExit, TaskPhase, Workflow, WorkflowJob,
};
use tokio::signal::unix::{SignalKind, signal};

use super::host::Host;
use super::{Done, described, refuse};
use crate::step::outage;

/// First and longest pause before a job that waits is looked at again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(2), Duration::from_secs(1));
/// A job that has no place by then is told of as waiting.
const QUEUED_AFTER: Duration = Duration::from_millis(500);

/// A job that has its nodes.
pub(super) struct Allocation {
    pub(super) job: JobView,
    pub(super) epoch: Epoch,
    pub(super) components: Vec<Component>,
    /// The name of each worker's node.
    pub(super) names: Vec<String>,
}

/// With the nodes that `--nodefile` lists, or a `--nodelist` or `--exclude` that is a path.
pub(super) fn with_nodefile(mut options: Options) -> Done<Options> {
    for names in [&["nodelist", "nodefile"][..], &["exclude"]] {
        let listed = options.last_of(names);
        let Some((_, file)) =
            listed.filter(|(name, text)| *name == "nodefile" || text.contains('/'))
        else {
            continue;
        };
        let text = berth_host::read_small_text(file)
            .or_else(|error| refuse(format!("Unable to read the nodes in {file}: {error}")))?;
        let words = text
            .lines()
            .filter_map(|line| line.split('#').next())
            .flat_map(str::split_whitespace);
        let nodes = words
            .flat_map(|word| word.split(','))
            .filter(|word| !word.is_empty())
            .flat_map(|word| {
                let repeated = word
                    .split_once('*')
                    .and_then(|(node, times)| Some((node, times.parse::<u16>().ok()?)));
                let (node, times) = repeated.unwrap_or((word, 1));
                std::iter::repeat_n(node, times.into())
            });
        options = options.with(names[0], &Vec::from_iter(nodes).join(","));
    }
    Ok(options)
}

/// The jobs that come first, as masters look them up.
pub(super) fn named(asked: &Asked) -> Vec<After> {
    let mut all = Vec::new();
    for (named, when) in &asked.after {
        let names = match &named.elements {
            Some(some) => Vec::from_iter(some.iter().map(|index| format!("{}_{index}", named.job))),
            None => vec![named.job.to_string()],
        };
        all.extend(names.into_iter().map(|name| After { name, when: *when }));
    }
    all
}

/// Names nodes as masters do, and drops `--tmp` where no node says how much space it has.
async fn fit_to_nodes(client: &Client, asked: &mut Asked) -> Result<(), Error> {
    let is_unknown = asked.has_tmp
        && client
            .nodes()
            .await?
            .iter()
            .all(|node| node.spec.counted.get(SCRATCH) == 0);
    if is_unknown {
        asked
            .caveats
            .push("--tmp is ignored: no node declares `scratch`".to_owned());
    }
    for group in &mut asked.spec.groups {
        super::nodes::resolve(client, &mut group.nodes).await?;
        super::nodes::resolve(client, &mut group.exclude_nodes).await?;
        if is_unknown {
            let all = group.resources.counted.as_map().clone().into_iter();
            group.resources.counted = all.filter(|(name, _)| name != SCRATCH).collect();
        }
    }
    Ok(())
}

/// Returns the job and its [`Asked::caveats`]. `after` has names that a script's keys give.
pub(super) async fn submit(
    host: &Host,
    client: &Client,
    mut asked: Asked,
    mut after: Vec<After>,
) -> Result<(JobId, Vec<String>), Error> {
    host.warn(&asked.warnings);
    fit_to_nodes(client, &mut asked).await?;
    after.extend(named(&asked));
    let job = WorkflowJob {
        key: String::new(),
        spec: Arc::new(asked.spec),
        after,
    };
    let mut workflow = Workflow {
        name: String::new(),
        jobs: vec![job],
    };
    let accepted = match client.submit_workflow(None, &workflow).await {
        // Slurm, too, runs a job whose mail it cannot send.
        Err(Error::Api(error))
            if !error.fields.is_empty()
                && error
                    .fields
                    .iter()
                    .all(|(field, ..)| field.contains("notify")) =>
        {
            // Clients read the id from both streams together.
            if std::io::stderr().is_terminal() {
                host.warn(&[format!("no mail will be sent: {}", error.message)]);
            }
            Arc::make_mut(&mut workflow.jobs[0].spec).notify = None;
            client.submit_workflow(None, &workflow).await
        }
        accepted => accepted,
    };
    let id = accepted?.jobs[0];
    // The job is accepted, whatever becomes of this call.
    if warnings::may_round_gpus(&workflow.jobs[0].spec)
        && let Ok(job) = client.job(id).await
    {
        asked.caveats.extend(warnings::of_gpus(&job.spec));
    }
    Ok((id, asked.caveats))
}

/// Berth's reason, then Slurm's words for it behind `start`.
pub(super) fn refusal(error: Error, start: &str, options: &Options) -> Refusal {
    let (words, partition) = match &error {
        Error::Api(error) => (
            error_messages::of_submission(error),
            error_messages::of_partition(error),
        ),
        _ => (error_messages::UNREACHABLE, None),
    };
    let reason = partition.unwrap_or_default() + &described(&error.into());
    match options.has("test-only") {
        true => Refusal::bare(format!("{reason}\nallocation failure: {words}")),
        false => Refusal::new(format!("{reason}\n{start}: {words}")),
    }
}

/// Waits until the job's tasks run. A signal, or the end of the time that `--immediate` gives, cancels it.
pub(super) async fn granted(
    host: &Host,
    client: &Client,
    id: JobId,
    options: &Options,
) -> Done<Allocation> {
    outage::outlast(client);
    let patience = options
        .get("immediate")
        .and_then(|text| text.parse().ok())
        .map_or(Duration::MAX, Duration::from_secs);
    let [mut interrupt, mut terminate, mut hangup] = [
        signal(SignalKind::interrupt())?,
        signal(SignalKind::terminate())?,
        signal(SignalKind::hangup())?,
    ];
    let why = tokio::select! {
        job = started(host, client, id, (options.has("quiet"), patience)) => match job? {
            Some(job) => return Allocation::of(client, job).await,
            None => "Unable to allocate resources: Requested nodes are busy".to_owned(),
        },
        _ = async { tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {}, _ = hangup.recv() => {} } } => {
            format!("Job allocation {id} has been revoked")
        }
    };
    // With a client that gives up: the user wants to leave.
    host.context
        .client()?
        .cancel(id, &host.context.user())
        .await?;
    refuse(why)
}

async fn started(
    host: &Host,
    client: &Client,
    id: JobId,
    (is_quiet, patience): (bool, Duration),
) -> Done<Option<JobView>> {
    let (began, mut has_waited) = (Instant::now(), false);
    loop {
        let job = client.job(id).await?;
        // Masters reject only a job that waits for resources.
        let is_blocked = ["JobHeld", "BeginTime", "Dependency", "Rejected"]
            .iter()
            .any(|reason| job.reason.starts_with(reason));
        let is_late = job.attempt.is_none() && began.elapsed() > patience.max(QUEUED_AFTER);
        if is_late || (job.spec.start_now && is_blocked) {
            return Ok(None);
        }
        // Slurm queues every heterogeneous job, and callers take its id from these lines.
        let is_queued =
            job.spec.groups.len() > 1 || (job.attempt.is_none() && began.elapsed() > QUEUED_AFTER);
        if is_queued && !is_quiet && !std::mem::replace(&mut has_waited, true) {
            if host.command == "salloc" {
                host.info(&format!("Pending job allocation {id}"));
            }
            host.info(&format!("job {id} queued and waiting for resources"));
        }
        match &job.attempt {
            _ if job.state.is_final() => {
                return refuse(format!(
                    "Job allocation {id} has been revoked: {}",
                    job.reason_text
                ));
            }
            Some(attempt)
                if attempt
                    .tasks
                    .iter()
                    .all(|task| task.phase != TaskPhase::Assigned) =>
            {
                if has_waited {
                    host.info(&format!("job {id} has been allocated resources"));
                }
                return Ok(Some(job));
            }
            _ => {}
        }
        tokio::time::sleep((began.elapsed() / 8).clamp(PAUSE.0, PAUSE.1)).await;
    }
}

impl Allocation {
    pub(super) async fn of(client: &Client, job: JobView) -> Done<Self> {
        let attempt = job
            .attempt
            .as_ref()
            .filter(|own| !matches!(own.phase, AttemptPhase::Stopping(_)));
        let Some(attempt) = attempt else {
            let why = if job.started_ms.is_some() || job.state.is_final() {
                "Job/step already completing or completed"
            } else {
                "Job is pending execution"
            };
            return refuse(format!("Unable to create step for job {}: {why}", job.id));
        };
        let mut sizes = vec![0; job.spec.groups.len()];
        let mut names = Vec::new();
        for task in &attempt.tasks {
            sizes[usize::from(task.placement.group)] += 1;
            names.push(
                job.node_names
                    .get(&task.placement.node)
                    .cloned()
                    .unwrap_or_default(),
            );
        }
        let components =
            Component::all(&job.spec, &sizes, hosts(client, &names).await?.into_iter());
        Ok(Self {
            epoch: attempt.epoch,
            components,
            names,
            job,
        })
    }

    pub(super) fn variables(&self) -> Env {
        let mut all = slurm_env::variables(self.job.id, &self.job.spec, &self.components);
        // The older names, which Slurm gives the callers of `salloc` and `srun` for each component.
        for component in self.components.iter().filter(|_| self.components.len() > 1) {
            let index = component.index;
            all.insert(
                format!("SLURM_NODELIST_HET_GROUP_{index}"),
                component.host_list(),
            );
            all.insert(
                format!("SLURM_NNODES_HET_GROUP_{index}"),
                component.nodes().to_string(),
            );
        }
        all
    }

    /// Whoever the nodes are held for is done.
    pub(super) async fn finish(&self, host: &Host, client: &Client, exit: StepExit) -> Done<()> {
        let finish = Finish {
            attempt: self.epoch.0,
            exit: Some(exit.into()),
        };
        let (user, mut terminate) = (host.context.user(), signal(SignalKind::terminate())?);
        let left = format!(
            "Job allocation {0} is not released: `scancel {0}` does that",
            self.job.id
        );
        let answer = tokio::select! {
            answer = client.change(self.job.id, Change::Finish(finish), &user) => answer,
            _ = tokio::signal::ctrl_c() => return refuse(left),
            _ = terminate.recv() => return refuse(left),
        };
        match answer {
            Ok(_) | Err(Error::Api(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// What programs call these nodes, as their agents have it.
async fn hosts(client: &Client, names: &[String]) -> Done<Vec<String>> {
    // Only a cluster on one machine has names that are made up, so no other pays for a list of all nodes.
    if !client.is_on_loopback() {
        return Ok(names.to_vec());
    }
    let nodes = client.nodes().await?;
    let addresses = Env::from_iter(
        nodes
            .iter()
            .map(|node| (node.spec.name.clone(), node.spec.address.clone())),
    );
    let addresses = Vec::from_iter(
        names
            .iter()
            .map(|name| addresses.get(name).unwrap_or(name).clone()),
    );
    let pairs = names
        .iter()
        .zip(&addresses)
        .map(|(name, address)| (&**name, &**address));
    Ok(
        match are_made_up(
            pairs,
            &std::fs::read_to_string("/etc/hosts").unwrap_or_default(),
        ) {
            true => addresses,
            false => names.to_vec(),
        },
    )
}
