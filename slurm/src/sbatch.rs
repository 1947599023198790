//! `sbatch`, and `berth submit` of a script.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use berth_client::follow::{OutputRanks, follow_to_end};
use berth_client::{Client, lookup};
use berth_job::jobfile::{self, JobFileFormat, keys::SHORT_FORM};
use berth_proto::v1::Parcel;
use berth_slurm::commands::{ALLOCATION_VARIABLES, SBATCH};
use berth_slurm::environment::{self, EnvMap};
use berth_slurm::job::{self, JobDraft};
use berth_slurm::options::SlurmOptions;
use berth_slurm::show::rows::SlurmRow;
use berth_slurm::{SlurmError, script};
use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::slurm_job::{LOGIN_VARIABLE, MAX_PAYLOAD_BYTES};
use berth_types::{
    AllocationKind, JobFilter, JobId, JobSpec, JobView, MILLI, NamedDependency, WorkflowSpec,
};

use super::host::{CommandHost, parse_environ};
use super::job_options::{job_wide_options, with_nodefile};
use super::{EarlyExit, SlurmResult, allocation, fail, parse_components, print};
use crate::context::GlobalArgs;
use crate::failure::CliError;
use crate::submitter::read_document;
use crate::upload;

const PBS_IGNORED_WARNING: &str = "#PBS and #BSUB lines are ignored in a script with #SBATCH lines";
/// Group keys that `#BERTH` lines may set. They apply to every component.
const GROUP_KEYS: [&str; 6] = [
    "gpu_memory",
    "node_labels",
    "within",
    "scratch",
    "bandwidth",
    "custom_resources",
];
/// Job-file keys that `#BERTH` lines may not set, because `#SBATCH` options decide them.
const SBATCH_ONLY_KEYS: [&str; 13] = [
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

pub(super) async fn run(host: &CommandHost, words: &[String]) -> SlurmResult {
    let (explicit, mut command) = parse_components(&SBATCH, words)?;
    let wrap = explicit.iter().find_map(|options| options.get("wrap"));
    let text = match (wrap, command.first()) {
        (Some(_), Some(_)) => return fail("Script arguments not permitted with --wrap option"),
        (Some(line), None) => script::wrap_command(line),
        (None, Some(file)) if file != "-" => std::fs::File::open(file)
            .and_then(read_limited)
            .or_else(|_| fail(format!("Unable to open file {file}")))?,
        (None, _) => read_limited(std::io::stdin().lock())?,
    };
    // The job is named after the command's first word.
    if command.is_empty() {
        command.push(if wrap.is_some() { "wrap" } else { "sbatch" }.to_owned());
    }
    let (mut draft, after, options) = draft_from_script(host, text, &explicit, &[], &command)?;
    // Only the masters can validate a job, so `--test-only` submits it held and then cancels it.
    draft.spec.starts.held |= options.has("test-only");

    let client = host.client()?;
    let assume_yes = true;
    upload::send(&client, [&mut draft.spec], assume_yes).await?;
    let submitted = allocation::submit(host, &client, draft, after).await;
    let (id, mut caveats) = submitted.map_err(|error| {
        allocation::submission_error(error, "Batch job submission failed", &options)
    })?;
    caveats.extend(client.submit_warning().map(str::to_owned));
    if options.has("test-only") {
        host.warn(&caveats);
        return report_test_only(host, &client, id).await;
    }

    if let Some(line) = confirmation(id, &options) {
        print(&line)?;
    }
    // Clients that read both streams together expect the id first.
    host.warn_caveats(&options, &caveats);
    if options.has("wait") {
        wait_for_exit_code(&client, id).await
    } else {
        Ok(0)
    }
}

/// Returns the line that reports the new job's id. `--parsable` overrides `--quiet`.
fn confirmation(id: JobId, options: &SlurmOptions) -> Option<String> {
    Some(match (options.has("parsable"), options.has("clusters")) {
        (true, true) => format!("{id};{CLUSTER_NAME}\n"),
        (true, false) => format!("{id}\n"),
        (false, _) if options.has("quiet") => return None,
        (false, true) => format!("Submitted batch job {id} on cluster {CLUSTER_NAME}\n"),
        (false, false) => format!("Submitted batch job {id}\n"),
    })
}

/// Reads at most one byte over the payload limit, so that oversized input is detected.
fn read_limited(input: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input
        .take(MAX_PAYLOAD_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Builds the workflow for `berth submit` of a script. `overrides` sets keys as `#BERTH` lines do.
pub fn workflow(
    file: &Path,
    text: Vec<u8>,
    overrides: &[String],
) -> Result<WorkflowSpec, CliError> {
    let host = CommandHost::new("berth", GlobalArgs::defaults());
    let command = [file.display().to_string()];
    let drafted = draft_from_script(&host, text, &[SlurmOptions::default()], overrides, &command);
    let (draft, mut after, _) = drafted.map_err(|exit| match exit {
        EarlyExit::Slurm(error) => CliError::usage(
            format!("{}: {}", file.display(), error.text),
            "docs/jobs/slurm.md describes what scripts may contain",
        ),
        EarlyExit::Berth(failure) => failure,
        // Like `HelpShown`, this ends the command with exit code 0.
        EarlyExit::HelpShown => CliError::OutputClosed,
    })?;
    host.warn(&draft.warnings);
    host.warn(&draft.caveats);
    after.extend(allocation::dependencies(&draft));
    Ok(allocation::single_job_workflow(draft.spec, after))
}

/// Returns the job, the dependencies from its `#BERTH` lines, and the job-wide options.
fn draft_from_script(
    host: &CommandHost,
    text: Vec<u8>,
    explicit: &[SlurmOptions],
    overrides: &[String],
    command: &[String],
) -> SlurmResult<(JobDraft, Vec<NamedDependency>, SlurmOptions)> {
    let mut header = script::parse_header(&text)?;
    let inherited = SBATCH.parse_env("SBATCH_", ALLOCATION_VARIABLES, &|name| host.env_var(name));
    let ignores_pbs = header
        .components
        .iter()
        .chain(explicit)
        .chain([&inherited])
        .any(|options| options.has("ignore-pbs"));
    let mut has_untranslated_lines = false;
    if !ignores_pbs {
        has_untranslated_lines = !header.translate_pbs_lsf()?;
    }

    // The command line overrides the environment, which overrides the script.
    let mut merged = Vec::new();
    for index in 0..explicit.len().max(header.components.len()) {
        let from_script = header.components.get(index).cloned().unwrap_or_default();
        let from_args = explicit.get(index).cloned().unwrap_or_default();
        let component = from_script
            .overridden_by(&inherited)
            .overridden_by(&from_args);
        merged.push(with_nodefile(component)?);
    }
    let options = job_wide_options(&merged);
    host.log_options(&merged);

    let caller = host.caller_context()?;
    let file = &command[0];
    let (base, after) = base_spec(&header.berth_toml, overrides, file, &caller.directory)?;
    let base_group = base.groups.first().cloned().unwrap_or_default();
    let mut draft = job::build_draft(base, AllocationKind::Script, &merged, command, &caller)?;
    if has_untranslated_lines {
        draft.caveats.push(PBS_IGNORED_WARNING.to_owned());
    }
    // Apply the `GROUP_KEYS` to every component.
    for group in &mut draft.spec.groups {
        group.node_labels = base_group.node_labels.clone();
        group.within = base_group.within;
        group.resources.gpu_mem_bytes = base_group.resources.gpu_mem_bytes;
        group.resources.counted = base_group
            .resources
            .counted
            .elementwise_max(&group.resources.counted);
    }
    let payload = Parcel {
        script: text.into(),
        env: exported_env(host, &options)?,
    };
    if let Some(batch) = &mut draft.spec.batch {
        Arc::make_mut(batch).payload = payload.pack();
    }

    let errors = berth_template::validate_job(&draft.spec);
    if !errors.is_empty() {
        return fail(Vec::from_iter(errors.iter().map(ToString::to_string)).join("\n"));
    }
    Ok((draft, after, options))
}

/// Applies `#BERTH` lines and overrides to the defaults of a Slurm job.
fn base_spec(
    berth_toml: &str,
    overrides: &[String],
    file: &str,
    directory: &str,
) -> SlurmResult<(JobSpec, Vec<NamedDependency>)> {
    let defaults = job::default_spec();
    if berth_toml.trim().is_empty() && overrides.is_empty() {
        return Ok((defaults, Vec::new()));
    }
    let invalid = |errors| CliError::JobFile {
        file: file.to_owned(),
        errors,
    };
    let mut document =
        jobfile::parse(berth_toml.as_bytes(), JobFileFormat::Toml).map_err(invalid)?;
    for assignment in overrides {
        jobfile::apply_override(&mut document, assignment).map_err(|error| invalid(vec![error]))?;
    }

    let mut forbidden = SHORT_FORM
        .iter()
        .map(|key| key.name)
        .filter(|name| !GROUP_KEYS.contains(name))
        .chain(SBATCH_ONLY_KEYS);
    if let Some(name) = forbidden.find(|name| document.has(&format!("/{name}"))) {
        return fail(format!(
            "#BERTH takes no `{name}`: a script says that with #SBATCH"
        ));
    }

    let has_restarts = document.has("/restart/max_restarts");
    let has_grace = document.has("/grace");
    // These make the lines a complete job file. The script and its `#SBATCH` options replace them later.
    let mut placeholders = vec!["command=true".to_owned(), "gpus=1".to_owned()];
    let needs_time_option = document.has("/deadline") && !document.has("/time_limit");
    if needs_time_option {
        placeholders.push("time_limit=24h".to_owned());
    }
    let name_and_key = ("script".to_owned(), None);
    let mut workflow = read_document(
        document,
        &placeholders,
        file,
        name_and_key,
        directory.into(),
    )?;
    let job = workflow.jobs.remove(0);
    let mut spec = Arc::unwrap_or_clone(job.spec);
    // Keys that were not set get the defaults of a Slurm job, not those of a job file.
    if !has_restarts {
        spec.restart.max_restarts = defaults.restart.max_restarts;
    }
    if needs_time_option {
        spec.time_limit_ms = defaults.time_limit_ms;
    }
    if !has_grace {
        spec.grace_ms = defaults.grace_ms;
    }
    spec.restart.standby = spec.restart.standby.or(defaults.restart.standby);
    spec.restart.cure_slow = spec.restart.cure_slow.or(defaults.restart.cure_slow);
    Ok((spec, job.after))
}

fn exported_env(host: &CommandHost, options: &SlurmOptions) -> SlurmResult<EnvMap> {
    let mut caller_env = host.env.clone();
    environment::remove_parent_job_variables(&mut caller_env);
    let export_file = options.get("export-file");
    // With `--export-file`, the caller's own variables are exported only on request.
    let default = if export_file.is_some() { "NIL" } else { "" };
    let mut env = environment::exported(options.get("export").unwrap_or(default), &caller_env);
    if let Some(name) = export_file {
        // A number is an open file descriptor.
        let file = if name.parse::<u32>().is_ok() {
            format!("/dev/fd/{name}")
        } else {
            name.to_owned()
        };
        let bytes = std::fs::File::open(file)
            .and_then(read_limited)
            .map_err(|_| SlurmError::new(format!("Could not open user environment file {name}")))?;
        env.extend(parse_environ(&bytes));
    }
    // `srun` in the script takes this as its default `--export`.
    if let Some(list) = options.get("export")
        && !environment::exported_names(list).is_empty()
    {
        env.insert("SLURM_EXPORT_ENV".to_owned(), list.to_owned());
    }
    if environment::loads_login_env(options) {
        env.insert(LOGIN_VARIABLE.to_owned(), "1".to_owned());
    }
    super::rlimits::propagate(options, &mut env)?;
    env.extend(environment::step_variables(options));
    Ok(env)
}

/// Cancels the held job that `--test-only` submitted, and prints the result. A held job has no estimated start time.
pub(super) async fn report_test_only(
    host: &CommandHost,
    client: &Client,
    id: JobId,
) -> SlurmResult {
    let job = client.job(id).await;
    client.cancel(id, &host.context.user()).await?;
    let spec = job?.spec;
    let cpus: u32 = spec
        .groups
        .iter()
        .map(|group| group.min_workers * group.resources.millicpu.div_ceil(MILLI))
        .sum();
    host.info(&format!(
        "Job {id} to start at Unknown using {cpus} processors on nodes (null) in partition {}",
        spec.queue
    ));
    Ok(0)
}

/// Waits for the script's exit code: the highest one for an array, and 1 if a signal ended it.
async fn wait_for_exit_code(client: &Client, id: JobId) -> SlurmResult {
    crate::step::outage::wait_through_outages(client);
    let job = follow_to_end(client, id, None::<&mut Vec<u8>>, OutputRanks::First).await?;
    let mut elements = Vec::new();
    if job.array.is_some() {
        let filter = JobFilter {
            array: Some(id),
            finished: true,
            steps: true,
            limit: u32::MAX,
            ..JobFilter::default()
        };
        (elements, _) = lookup::list_up_to_limit(client, &filter).await?;
    }
    Ok(elements
        .iter()
        .map(exit_code)
        .fold(exit_code(&job), u8::max))
}

fn exit_code(job: &JobView) -> u8 {
    let row = SlurmRow::new(job);
    match row.exit_status() {
        (0, _) if row.state() == "COMPLETED" => 0,
        (code, _) => u8::try_from(code).unwrap_or(u8::MAX).max(1),
    }
}
