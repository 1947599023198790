//! `sbatch`, and `berth submit` of a script.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use berth_client::follow::{Whose, to_the_end};
use berth_client::{Client, lookup};
use berth_job::jobfile::{self, Format, keys::SHORT};
use berth_proto::v1::Parcel;
use berth_slurm::commands::{ASKING_VARIABLES, SBATCH};
use berth_slurm::environment::{self, Env};
use berth_slurm::job::{self, Asked};
use berth_slurm::options::Options;
use berth_slurm::show::rows::Row;
use berth_slurm::{Refusal, script};
use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::slurm_job::MAX_PARCEL_BYTES;
use berth_types::{After, HeldFor, JobFilter, JobId, JobSpec, Workflow, WorkflowJob};

use super::host::Host;
use super::{Done, Stop, allocation, components, print, refuse};
use crate::context::Global;
use crate::failure::Failure;
use crate::submitter::read_document;
use crate::upload;

const FOREIGN: &str = "#PBS and #BSUB lines are ignored in a script with #SBATCH lines";
/// Keys of a group that a script may have, for each of its components.
const OF_GROUPS: [&str; 6] = [
    "gpu_memory",
    "node_labels",
    "within",
    "scratch",
    "bandwidth",
    "custom_resources",
];
/// Keys that only options say.
const OF_OPTIONS: [&str; 13] = [
    "name",
    "user",
    "work_dir",
    "array",
    "output",
    "error",
    "append",
    "start_now",
    "groups",
    "jobs",
    "launcher",
    "allocation",
    "if_unmet",
];

pub(super) async fn run(host: &Host, words: &[String]) -> Done {
    let (said, mut command) = components(&SBATCH, words)?;
    let wrap = said.iter().find_map(|own| own.get("wrap"));
    let text = match (wrap, command.first()) {
        (Some(_), Some(_)) => return refuse("Script arguments not permitted with --wrap option"),
        (Some(line), None) => script::wrapped(line),
        (None, Some(file)) if file != "-" => std::fs::File::open(file)
            .and_then(limited)
            .or_else(|_| refuse(format!("Unable to open file {file}")))?,
        (None, _) => limited(std::io::stdin().lock())?,
    };
    if command.is_empty() {
        command.push(if wrap.is_some() { "wrap" } else { "sbatch" }.to_owned());
    }
    let (mut asked, after, options) = ask(host, text, (&said, &[]), &command)?;
    asked.spec.starts.held |= options.has("test-only");
    let client = host.client()?;
    upload::send(&client, [&mut asked.spec], true).await?;
    let submitted = allocation::submit(host, &client, asked, after).await;
    let (id, caveats) = submitted
        .map_err(|error| allocation::refusal(error, "Batch job submission failed", &options))?;
    if options.has("test-only") {
        host.warn(&caveats);
        return tell_test(host, &client, id).await;
    }
    match () {
        () if options.has("parsable") && options.has("clusters") => {
            print(&format!("{id};{CLUSTER_NAME}\n"))?
        }
        () if options.has("parsable") => print(&format!("{id}\n"))?,
        () if options.has("quiet") => {}
        () if options.has("clusters") => print(&format!(
            "Submitted batch job {id} on cluster {CLUSTER_NAME}\n"
        ))?,
        () => print(&format!("Submitted batch job {id}\n"))?,
    }
    // Clients that read both streams together expect the id first.
    host.caveats(&options, &caveats);
    match options.has("wait") {
        true => wait(&client, id).await,
        false => Ok(0),
    }
}

/// One byte more than is taken.
fn limited(input: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input
        .take(MAX_PARCEL_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The job of a script, as `berth submit` has it. `set` are keys, as in its `#BERTH` lines.
pub fn workflow(file: &Path, text: Vec<u8>, set: &[String]) -> Result<Workflow, Failure> {
    let host = Host::new("berth", Global::usual());
    let command = [file.display().to_string()];
    let (asked, mut after, _) =
        ask(&host, text, (&[Options::default()], set), &command).map_err(|stop| match stop {
            Stop::Refused(refusal) => Failure::usage(
                format!("{}: {}", file.display(), refusal.text),
                "docs/jobs/slurm.md has what scripts may say",
            ),
            Stop::Failed(failure) => failure,
            Stop::Answered => Failure::OutputClosed,
        })?;
    host.warn(&asked.warnings);
    host.warn(&asked.caveats);
    after.extend(allocation::named(&asked));
    let job = WorkflowJob {
        key: String::new(),
        spec: Arc::new(asked.spec),
        after,
    };
    Ok(Workflow {
        name: String::new(),
        jobs: vec![job],
    })
}

/// The job, the names in its key `after`, and the options of its first component.
fn ask(
    host: &Host,
    text: Vec<u8>,
    (said, set): (&[Options], &[String]),
    command: &[String],
) -> Done<(Asked, Vec<After>, Options)> {
    let mut head = script::read(&text)?;
    let inherited = SBATCH.of_variables("SBATCH_", ASKING_VARIABLES, &|name| host.variable(name));
    let ignores_foreign = head
        .components
        .iter()
        .chain(said)
        .chain([&inherited])
        .any(|options| options.has("ignore-pbs"));
    let is_all_read = ignores_foreign || head.translate_foreign()?;
    let none = Options::default();
    let component = |at: usize| {
        head.components
            .get(at)
            .cloned()
            .unwrap_or_default()
            .then(&inherited)
            .then(said.get(at).unwrap_or(&none))
    };
    let all = (0..said.len().max(head.components.len()))
        .map(component)
        .map(allocation::with_nodefile)
        .collect::<Done<Vec<_>>>()?;
    let options = all.iter().rev().fold(Options::default(), Options::then);
    host.tell_options(&all);
    let caller = host.caller()?;
    let (base, after) = keyed(&head.keys, set, &command[0], &caller.directory)?;
    let keyed_group = base.groups.first().cloned().unwrap_or_default();
    let mut asked = job::ask(base, HeldFor::Script, &all, command, &caller)?;
    if !is_all_read {
        asked.caveats.push(FOREIGN.to_owned());
    }
    for group in &mut asked.spec.groups {
        (group.node_labels, group.within) = (keyed_group.node_labels.clone(), keyed_group.within);
        group.resources.gpu_mem_bytes = keyed_group.resources.gpu_mem_bytes;
        group.resources.counted = keyed_group.resources.counted.most(&group.resources.counted);
    }
    let parcel = Parcel {
        script: text.into(),
        env: exported(host, &options)?,
    };
    if let Some(batch) = &mut asked.spec.batch {
        Arc::make_mut(batch).parcel = parcel.packed();
    }
    let faults = berth_template::faults(&asked.spec);
    match faults.is_empty() {
        true => Ok((asked, after, options)),
        false => refuse(Vec::from_iter(faults.iter().map(ToString::to_string)).join("\n")),
    }
}

/// What `#BERTH` lines make of Slurm's defaults.
fn keyed(keys: &str, set: &[String], file: &str, directory: &str) -> Done<(JobSpec, Vec<After>)> {
    let usual = job::usual();
    if keys.trim().is_empty() && set.is_empty() {
        return Ok((usual, Vec::new()));
    }
    let wrong = |faults| Failure::JobFile {
        file: file.to_owned(),
        faults,
    };
    let mut document = jobfile::parse(keys.as_bytes(), Format::Toml).map_err(wrong)?;
    for assignment in set {
        jobfile::set(&mut document, assignment).map_err(|fault| wrong(vec![fault]))?;
    }
    let has = |pointer: &str| document.has(pointer);
    let mut taken = SHORT
        .iter()
        .map(|key| key.name)
        .filter(|name| !OF_GROUPS.contains(name))
        .chain(OF_OPTIONS);
    if let Some(name) = taken.find(|name| has(&format!("/{name}"))) {
        return refuse(format!(
            "#BERTH takes no `{name}`: a script says that with #SBATCH"
        ));
    }
    let (has_restarts, has_grace) = (has("/restart/max_restarts"), has("/grace"));
    let stands_in = ["command=true".to_owned(), "gpus=1".to_owned()];
    let job = read_document(
        document,
        &stands_in,
        file,
        ("script".to_owned(), None),
        directory.into(),
    )?
    .jobs
    .remove(0);
    let mut spec = Arc::unwrap_or_clone(job.spec);
    if !has_restarts {
        spec.restart.max_restarts = usual.restart.max_restarts;
    }
    if !has_grace {
        spec.grace_ms = usual.grace_ms;
    }
    spec.restart.standby = spec.restart.standby.or(usual.restart.standby);
    spec.restart.cure_slow = spec.restart.cure_slow.or(usual.restart.cure_slow);
    Ok((spec, job.after))
}

fn exported(host: &Host, options: &Options) -> Done<Env> {
    let mut own = host.env.clone();
    environment::leave_job(&mut own);
    let mut env = environment::exported(
        options
            .get("export")
            .unwrap_or(if options.has("export-file") {
                "NIL"
            } else {
                ""
            }),
        &own,
    );
    if let Some(name) = options.get("export-file") {
        let file = if name.parse::<u32>().is_ok() {
            format!("/dev/fd/{name}")
        } else {
            name.to_owned()
        };
        let bytes = std::fs::File::open(file)
            .and_then(limited)
            .map_err(|_| Refusal::new(format!("Could not open user environment file {name}")))?;
        let pairs = String::from_utf8_lossy(&bytes).into_owned();
        env.extend(
            pairs
                .split('\0')
                .filter_map(|pair| pair.split_once('='))
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
    }
    if let Some(list) = options
        .get("export")
        .filter(|list| !environment::names(list).is_empty())
    {
        env.insert("SLURM_EXPORT_ENV".to_owned(), list.to_owned());
    }
    if environment::loads_login(options) {
        env.insert(
            berth_types::slurm_job::LOGIN_VARIABLE.to_owned(),
            "1".to_owned(),
        );
    }
    super::rlimits::propagate(options, &mut env)?;
    env.extend(environment::for_steps(options));
    Ok(env)
}

/// Masters have taken the job, held. When it would start is not known of such a one.
pub(super) async fn tell_test(host: &Host, client: &Client, id: JobId) -> Done {
    let job = client.job(id).await;
    client.cancel(id, &host.context.user()).await?;
    let spec = job?.spec;
    let cpus: u32 = spec
        .groups
        .iter()
        .map(|group| group.min_workers * group.resources.millicpu.div_ceil(berth_types::MILLI))
        .sum();
    host.info(&format!(
        "Job {id} to start at Unknown using {cpus} processors on nodes (null) in partition {}",
        spec.queue
    ));
    Ok(0)
}

/// The script's code, the highest of an array's, and 1 if a signal has ended it.
async fn wait(client: &Client, id: JobId) -> Done {
    crate::step::outage::outlast(client);
    let job = to_the_end(client, id, None::<&mut Vec<u8>>, Whose::First).await?;
    let mut all = Vec::new();
    if job.array.is_some() {
        let filter = JobFilter {
            array: Some(id),
            finished: true,
            steps: true,
            limit: u32::MAX,
            ..JobFilter::default()
        };
        all = lookup::page(client, &filter).await?.0;
    }
    let code = |job| match (Row::of(job).exit(), Row::of(job).state()) {
        ((0, _), "COMPLETED") => 0,
        ((code, _), _) => u8::try_from(code).unwrap_or(u8::MAX).max(1),
    };
    Ok(all.iter().chain([&job]).map(code).max().unwrap_or(0))
}
