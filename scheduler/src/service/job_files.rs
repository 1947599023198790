//! Reads job files and overrides for gRPC clients, with the reader of `berth submit`.
//!
//! The result depends on the request alone, so a retry on any master gives the same jobs.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_job::SubmitterFiles;
use berth_job::jobfile::{self, JobFileFormat, SubmitterContext};
use berth_job::launchers::LauncherRegistry;
use berth_proto::convert::decode_key;
use berth_proto::v1;
use berth_replica::MAX_WORKFLOW_ERRORS;
use berth_tls::LeafCert;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::workflow::MAX_WORKFLOW_BYTES;
use berth_types::{ApiError, ErrorKind, JobSpec, ValidationError, WorkflowSpec};
use prost::Message;
use tokio::sync::Semaphore;

use super::{admission, batch_scripts, file_limits, submission};
use crate::shared::MasterContext;

/// A UUIDv7 has its milliseconds above this many bits.
const KEY_TIME_SHIFT: u32 = 80;
/// Bounds the memory and the cores that reading takes, however many calls there are.
static READ_SLOTS: Semaphore = Semaphore::const_new(2);

pub(super) type ReadResult<T> = Result<T, Vec<ValidationError>>;

pub(super) struct FileJobs {
    pub(super) workflow: WorkflowSpec,
    pub(super) warnings: Vec<String>,
}

/// Presents a request's launchers as the only files, in whichever directory they are sought.
struct SentLaunchers<'a>(&'a BTreeMap<String, String>);

impl SubmitterFiles for SentLaunchers<'_> {
    fn read(&self, path: &Path) -> io::Result<String> {
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let text = self.0.get(&*name).cloned();
        text.ok_or_else(|| io::Error::other("not in `submitter.launchers`"))
    }

    fn list(&self, directory: &Path) -> Vec<PathBuf> {
        let names = self.0.keys();
        names
            .map(|name| directory.join(format!("{name}.toml")))
            .collect()
    }

    fn exists(&self, _: &Path) -> bool {
        false
    }
}

/// Handles `Jobs.SubmitFile`.
pub(super) async fn submit(
    shared: &MasterContext,
    caller: Option<&LeafCert>,
    mut request: v1::SubmitFileRequest,
) -> Result<v1::SubmitWorkflowResponse, ApiError> {
    let key = decode_key(&request.key)?;
    admission::require_version(shared, RELEASE_0_5).await?;
    if let Some(leaf) = caller {
        request.user.clone_from(&leaf.identity.name);
    }
    let (workflow, mut warnings) = read_in_background(move || {
        let FileJobs { workflow, warnings } = read_file(request, key)?;
        let wire = v1::SubmitWorkflowRequest::new(key, &workflow);
        file_limits::at_most("jobs", wire.encoded_len(), MAX_WORKFLOW_BYTES, "bytes")?;
        Ok((wire, warnings))
    })
    .await?;
    let mut response = Box::pin(submission::submit_workflow(shared, caller, workflow)).await?;
    if !response.warning.is_empty() {
        warnings.push(response.warning);
    }
    response.warning = warnings.join("; ");
    Ok(response)
}

/// Applies the overrides of a `Jobs.Requeue` call.
pub(super) async fn amend(
    spec: JobSpec,
    request: v1::RequeueJobRequest,
    key: u128,
) -> Result<JobSpec, ApiError> {
    read_in_background(move || {
        let sent = request.submitter.unwrap_or_default();
        file_limits::check_request(&sent, &request.overrides)?;
        let mut amended = with_context(&sent, key, &spec.user, &spec.name, |context| {
            jobfile::amend(&spec, &request.overrides, context)
        })?;
        if request
            .overrides
            .iter()
            .any(|text| text.starts_with("upload="))
        {
            set_upload(&mut amended, &sent.uploads)?;
        }
        set_build_archive(&mut amended, &sent.uploads)?;
        Ok(amended)
    })
    .await
}

/// A large file would block this thread's other calls for too long.
async fn read_in_background<T: Send + 'static>(
    read: impl FnOnce() -> ReadResult<T> + Send + 'static,
) -> Result<T, ApiError> {
    // The semaphore is never closed. The thread holds the slot, since it outlives a cancelled call.
    let slot = READ_SLOTS.acquire().await;
    let reading = tokio::task::spawn_blocking(move || {
        let _slot = slot;
        read()
    });
    match reading.await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(mut errors)) => {
            errors.truncate(MAX_WORKFLOW_ERRORS);
            Err(ApiError::validation("INVALID_JOB", errors))
        }
        Err(error) => Err(ApiError::new(
            ErrorKind::Internal,
            "LOST",
            error.to_string(),
            "try again",
        )),
    }
}

fn read_file(mut request: v1::SubmitFileRequest, key: u128) -> ReadResult<FileJobs> {
    let sent = request.submitter.take().unwrap_or_default();
    file_limits::check_request(&sent, &request.overrides)?;
    let name = match request.name.as_str() {
        "" => "job",
        name => name,
    };
    let mut file = with_context(&sent, key, &request.user, name, |context| {
        let bytes = request.text.as_bytes();
        if bytes.starts_with(b"#!") {
            return batch_scripts::read(&request, &sent.env, &context);
        }
        let mut document = jobfile::parse(bytes, JobFileFormat::guess(bytes))?;
        for assignment in &request.overrides {
            jobfile::apply_override(&mut document, assignment).map_err(|error| vec![error])?;
        }
        file_limits::check_document(&document, &sent)?;
        Ok(FileJobs {
            workflow: jobfile::read_all(&document, &context)?,
            warnings: Vec::new(),
        })
    })?;
    for job in &mut file.workflow.jobs {
        let spec = Arc::make_mut(&mut job.spec);
        if spec.work_dir.is_empty() && !sent.directory.is_empty() {
            let origin = Arc::make_mut(spec.origin.get_or_insert_default());
            origin.directory.clone_from(&sent.directory);
        }
        set_upload(spec, &sent.uploads)?;
        set_build_archive(spec, &sent.uploads)?;
    }
    Ok(file)
}

fn with_context<T>(
    sent: &v1::Submitter,
    key: u128,
    user: &str,
    job_name: &str,
    read: impl FnOnce(SubmitterContext<'_>) -> ReadResult<T>,
) -> ReadResult<T> {
    if !sent.directory.is_empty() && !sent.directory.starts_with('/') {
        let hint = "begin it with `/`, or leave it empty";
        return Err(vec![ValidationError::new(
            "submitter.directory",
            "not absolute",
            hint,
        )]);
    }
    read(SubmitterContext {
        user: user.to_owned(),
        job_name: job_name.to_owned(),
        directory: Path::new("/").join(&sent.directory),
        now: Duration::from_millis((key >> KEY_TIME_SHIFT) as u64),
        env_var: &|name| sent.env.get(name).cloned(),
        secret_seed: format!("{key:032x}"),
        launchers: LauncherRegistry::new(vec![PathBuf::new()]),
        files: &SentLaunchers(&sent.launchers),
        from_shell: false,
    })
}

/// Gives a job that uploads a directory the archive that was sent for it.
fn set_upload(spec: &mut JobSpec, sent: &[v1::Upload]) -> ReadResult<()> {
    let Some(setup) = &mut spec.setup else {
        return Ok(());
    };
    let Some(upload) = &mut Arc::make_mut(setup).upload else {
        return Ok(());
    };
    let find = |directory: &str| {
        sent.iter()
            .find(|archive| Path::new(&archive.directory) == Path::new(directory))
    };
    let Some(archive) = find(&upload.directory).or_else(|| find("")) else {
        return Err(missing_archive(&upload.directory));
    };
    upload.index.clone_from(&archive.index);
    upload.sha256.clone_from(&archive.sha256);
    upload.bytes = archive.bytes;
    Ok(())
}

/// Gives a job's `setup` its files, unless it has those of an earlier job.
fn set_build_archive(spec: &mut JobSpec, sent: &[v1::Upload]) -> ReadResult<()> {
    if let Some(setup) = &mut spec.setup
        && let Some(recipe) = &mut Arc::make_mut(setup).build
        && recipe.archive.index.is_empty()
    {
        let directory = Path::new(&recipe.directory);
        let found = sent.iter().rfind(|archive| {
            !archive.directory.is_empty() && directory.starts_with(&archive.directory)
        });
        let Some(archive) = found else {
            return Err(missing_archive(&recipe.directory));
        };
        recipe.archive = archive.clone().into();
    }
    Ok(())
}

fn missing_archive(directory: &str) -> Vec<ValidationError> {
    let message = format!("no archive of {directory}");
    let hint = "send it with `Supplies.PutChunks`, and describe it here";
    vec![ValidationError::new("submitter.uploads", message, hint)]
}
