//! Prepares submitted jobs and workflows for the leader.
//!
//! They are validated here, so that the event loop sees only valid ones. Trusted fields, such as the user and the
//! account, are set by the master, whatever the submitter sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_accounts::{AccountError, AccountRules};
use berth_api::{Request as ApiRequest, Response as ApiResponse};
use berth_job::launchers::apply_launcher;
use berth_proto::v1;
use berth_replica::MAX_WORKFLOW_ERRORS;
use berth_tls::LeafCert;
use berth_types::{
    ApiError, ErrorKind, JobEnvironment, JobSpec, UnixAccount, ValidationError, WorkflowSpec,
};

use super::access::denied;
use super::admission::{self, is_admin};
use super::prepared_job::PreparedJob;
use super::store_probes::SubmissionStores;
use super::{
    checkpoint_sources, deadline_warning, dependencies, inherited_checkpoints, script_payloads,
    stored_checkpoints,
};
use crate::chunk_store;
use crate::shared::MasterContext;

/// Group, name and text of each launcher's file. A built-in launcher has no text.
type LauncherFiles = Vec<(Option<usize>, String, Option<String>)>;

/// Validates and admits a job of `Jobs.Submit` or `Jobs.SubmitBatch`.
pub(super) async fn prepare_job(
    shared: &MasterContext,
    caller: Option<&LeafCert>,
    mut request: v1::SubmitRequest,
) -> Result<PreparedJob, ApiError> {
    let required_version = request.take_version()?;
    if required_version > shared.cluster_version.load(Ordering::Relaxed) {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            "CLUSTER_NOT_UPGRADED",
            format!("this master has not seen the cluster reach version {required_version}"),
            "upgrade every master, or start it; then it works at once",
        ));
    }

    let launchers = request
        .spec
        .as_deref_mut()
        .map_or_else(Vec::new, v1::JobSpec::take_launcher_files);
    let mut call = ApiRequest::try_from(request)?;
    let mut resolved = Ok(());
    if let ApiRequest::Submit { key, spec } = &mut call {
        let spec = Arc::make_mut(spec);
        let errors = prepare(spec, caller, launchers, *key, "");
        if !errors.is_empty() {
            let errors = errors.into_iter().map(|error| error.nested_in("spec"));
            return Err(ApiError::validation("INVALID_JOB", errors.collect()));
        }
        script_payloads::seal(shared, spec)?;
        let needs_resolving = spec.setup.is_some()
            || spec.checkpoint.inherits.is_some()
            || spec.needs_checkpoint_store()
            || spec.notify.is_some()
            || shared.user_config.sends_accounts.is_some();
        if needs_resolving {
            // Boxed, so that fetching from other masters does not enlarge every call's future.
            resolved = Box::pin(SpecResolver::default().resolve(shared, spec)).await;
        }
    }

    Ok(match resolved {
        Ok(()) => PreparedJob::admit(shared, call, is_admin(caller)).await,
        Err(error) => PreparedJob::unresolved(call, error),
    })
}

/// Handles `Jobs.SubmitWorkflow`.
pub(super) async fn submit_workflow(
    shared: &MasterContext,
    caller: Option<&LeafCert>,
    request: v1::SubmitWorkflowRequest,
) -> Result<v1::SubmitWorkflowResponse, ApiError> {
    let is_admin = is_admin(caller);
    let caller = caller.cloned();
    // Validating thousands of jobs would block this thread's other calls for too long.
    let validated =
        tokio::task::spawn_blocking(move || validate_workflow(request, caller.as_ref())).await;
    let join_error =
        |error| ApiError::new(ErrorKind::Internal, "LOST", format!("{error}"), "try again");
    let (key, mut workflow, external_names) = validated.map_err(join_error)??;

    let resolved = resolve_workflow(shared, &mut workflow).await;
    // A validated workflow has at least one job, and only one user.
    let user = &workflow.jobs[0].spec.user;
    let (earlier, unresolved) = dependencies::resolve_all(shared, user, external_names).await;

    let may_lose_output = workflow
        .jobs
        .iter()
        .any(|job| shared.output_loss.concerns(shared, &job.spec));
    let call = ApiRequest::SubmitWorkflow {
        key,
        workflow: Arc::new(workflow),
        earlier,
    };
    let deadlines = deadline_warning::jobs_with_deadlines(&call);
    if let Err(error) = resolved {
        return admission::refuse_unless_accepted(shared, &call, error)
            .await?
            .try_into();
    }
    // Submit even if a name is unresolved, so that a retried call still gets its original response. If the leader
    // rejects the dependency instead, report the more detailed error from here.
    match (admission::submit(shared, call, is_admin).await?, unresolved) {
        (ApiResponse::Error(error), Some(unresolved))
            if error.reason == dependencies::NOT_FOUND =>
        {
            Err(unresolved)
        }
        (response, _) => {
            let mut response = v1::SubmitWorkflowResponse::try_from(response)?;
            if may_lose_output {
                response.warning = shared.output_loss.warning(shared).await;
            }
            if !deadlines.is_empty() {
                Box::pin(deadline_warning::append(
                    shared,
                    &deadlines,
                    &mut response.warning,
                ))
                .await;
            }
            Ok(response)
        }
    }
}

async fn resolve_workflow(
    shared: &MasterContext,
    workflow: &mut WorkflowSpec,
) -> Result<(), ApiError> {
    checkpoint_sources::check_workflow(shared, workflow)?;
    let mut resolver = SpecResolver::default();
    stored_checkpoints::prefetch_workflow(&mut resolver.stores, shared, workflow).await?;
    for job in &mut workflow.jobs {
        let spec = Arc::make_mut(&mut job.spec);
        script_payloads::seal(shared, spec)?;
        resolver.stores.job_key.clone_from(&job.key);
        resolver.stores.has_dependencies = !job.after.is_empty();
        resolver.resolve(shared, spec).await?;
    }
    Ok(())
}

/// Returns the idempotency key, the validated workflow, and the names of its external dependencies.
fn validate_workflow(
    mut request: v1::SubmitWorkflowRequest,
    caller: Option<&LeafCert>,
) -> Result<(u128, WorkflowSpec, BTreeSet<String>), ApiError> {
    let specs = request.jobs.iter_mut().map(|job| job.spec.as_mut());
    let files: Vec<LauncherFiles> = specs
        .map(|spec| spec.map_or_else(Vec::new, v1::JobSpec::take_launcher_files))
        .collect();
    let ApiRequest::SubmitWorkflow { key, workflow, .. } = ApiRequest::try_from(request)? else {
        unreachable!("a SubmitWorkflowRequest converts to Request::SubmitWorkflow");
    };
    let mut workflow = Arc::unwrap_or_clone(workflow);
    let invalid = |mut errors: Vec<ValidationError>| {
        errors.truncate(MAX_WORKFLOW_ERRORS);
        ApiError::validation("INVALID_JOB", errors)
    };
    let graph = workflow.graph().map_err(invalid)?;

    let mut errors = Vec::new();
    let mut external_names = BTreeSet::new();
    for (index, launchers) in files.into_iter().enumerate() {
        let job = &mut workflow.jobs[index];
        for (after, target) in job.after.iter().zip(&graph.edges[index]) {
            // A dependency without a target in the graph refers to a job outside the workflow.
            if target.is_none() {
                external_names.insert(after.name.clone());
            }
        }
        let spec = Arc::make_mut(&mut job.spec);
        for error in prepare(spec, caller, launchers, key, &job.key) {
            errors.push(workflow.qualify_error(index, error));
        }
    }
    // The checks across jobs assume that each job is valid by itself.
    if errors.is_empty() {
        errors = berth_template::validate_workflow(&workflow, &graph);
        errors.extend(stored_checkpoints::workflow_errors(&workflow));
    }
    let user = &workflow.jobs[0].spec.user;
    if let Some(other) = workflow.jobs.iter().position(|job| job.spec.user != *user) {
        let error = ValidationError::new(
            "user",
            "differs from the first job's",
            "give all jobs the same user",
        );
        errors.push(workflow.qualify_error(other, error));
    }
    if errors.is_empty() {
        Ok((key, workflow, external_names))
    } else {
        Err(invalid(errors))
    }
}

/// Sets a job's user and launcher, and returns its validation errors. `job_key` is empty outside a workflow.
fn prepare(
    spec: &mut JobSpec,
    caller: Option<&LeafCert>,
    files: LauncherFiles,
    idempotency_key: u128,
    job_key: &str,
) -> Vec<ValidationError> {
    if spec.pods.is_some() {
        let hint = "make pods with `schedulerName: berth` in Kubernetes";
        let error = ValidationError::new("pods", "only a bridge submits them", hint);
        return vec![error];
    }
    if let Some(leaf) = caller {
        // The certificate determines the user, not the spec.
        spec.user.clone_from(&leaf.identity.name);
    }
    spec.normalise_roles();
    for (group, name, text) in files {
        if let Err(errors) = apply_launcher(
            spec,
            group,
            &name,
            text.as_deref(),
            idempotency_key,
            job_key,
        ) {
            return errors;
        }
    }
    spec.split_off_head();
    berth_template::validate_job(spec)
}

/// Fills in trusted fields, and caches the lookups across the jobs of one call, which all have the same user.
#[derive(Default)]
struct SpecResolver {
    account: Option<UnixAccount>,
    /// Uploads that the masters are known to have, by the name of their index.
    checked_uploads: BTreeSet<String>,
    stores: SubmissionStores,
}

impl SpecResolver {
    /// Sets the account and inherited checkpoints, and unpins the image. Fails if the upload has not arrived, a store
    /// cannot be used, or a notification recipient is not allowed.
    async fn resolve(
        &mut self,
        shared: &MasterContext,
        spec: &mut JobSpec,
    ) -> Result<(), ApiError> {
        let for_job = true;
        if let Some(notify) = &spec.notify
            && notify.validate(for_job).is_empty()
        {
            let errors = shared.notifications.validation_errors(notify);
            if !errors.is_empty() {
                let errors = errors.into_iter().map(|error| error.nested_in("spec"));
                return Err(ApiError::validation("INVALID_JOB", errors.collect()));
            }
        }
        self.stores.probe_checkpoint_dir(shared, spec).await?;
        self.stores.probe_datasets(shared, spec).await?;
        inherited_checkpoints::resolve(&mut self.stores, shared, spec).await?;
        stored_checkpoints::resolve_from(&mut self.stores, shared, spec).await?;

        let requested = spec.setup.take().map(Arc::unwrap_or_clone);
        let mut environment = requested.unwrap_or_default();
        if self.account.is_none()
            && let Some(rules) = &shared.user_config.sends_accounts
        {
            self.account = Some(look_up_account(rules.clone(), spec.user.clone()).await?);
        }
        environment.account.clone_from(&self.account);
        // Only a node's import, which runs with the user's permissions, may pin an image.
        if let Some(image) = &mut environment.image {
            image.pinned.clear();
        }
        for upload in environment.archives() {
            if !self.checked_uploads.contains(&upload.index) {
                check_upload(shared, &spec.user, &upload.index).await?;
                self.checked_uploads.insert(upload.index.clone());
            }
        }
        spec.setup = (environment != JobEnvironment::default()).then(|| Arc::new(environment));
        Ok(())
    }
}

async fn check_upload(shared: &MasterContext, user: &str, index: &str) -> Result<(), ApiError> {
    let found = chunk_store::get_or_fetch(shared, user, index).await;
    if found.is_none() {
        let hint = "send its chunks first, as `berth submit` does";
        let error = ValidationError::new("spec.setup.upload", "the masters do not have it", hint);
        return Err(ApiError::validation("INVALID_JOB", vec![error]));
    }
    Ok(())
}

async fn look_up_account(rules: AccountRules, user: String) -> Result<UnixAccount, ApiError> {
    let found = tokio::task::spawn_blocking(move || rules.resolve_account(&user)).await;
    let found = found.unwrap_or_else(|error| Err(AccountError::Unanswered(error.to_string())));
    found.map_err(|refusal| match refusal {
        AccountError::Denied(reason) => denied(
            "NO_ACCOUNT",
            reason,
            "masters look accounts up on their own hosts",
        ),
        AccountError::Unanswered(reason) => {
            // Not `Unavailable`, for which clients would retry silently and then blame the cluster.
            let hint = "try again; if it stays so, ask an admin about `account_rules`";
            ApiError::new(ErrorKind::FailedPrecondition, "NO_DIRECTORY", reason, hint)
        }
    })
}
