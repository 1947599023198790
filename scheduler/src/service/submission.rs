//! Jobs and workflows on their way to the leader. They are checked on the caller's thread, so that the event loop hears of sound
//! ones only, and get the parts that masters vouch for, whatever the submitter has sent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_accounts::{Refusal, Rules};
use berth_api::{Request as Call, Response as Answer};
use berth_proto::v1;
use berth_replica::MAX_WORKFLOW_FAULTS;
use berth_tls::Leaf;
use berth_types::{Account, ApiError, ErrorKind, Fault, JobSpec, Setup, Workflow};

use super::access::denied;
use super::admission::{self, is_admin};
use super::dependencies;
use crate::chunk_store;
use crate::shared::Shared;

/// Group, name and text of each launcher's file.
type LauncherFiles = Vec<(Option<usize>, String, String)>;

/// `Jobs.Submit`.
pub(super) async fn job(
    shared: &Shared,
    caller: Option<&Leaf>,
    mut request: v1::SubmitRequest,
) -> Result<v1::SubmitResponse, ApiError> {
    let version = request.take_version()?;
    if version > shared.cluster_version.load(Ordering::Relaxed) {
        return Err(ApiError::new(
            ErrorKind::FailedPrecondition,
            "CLUSTER_NOT_UPGRADED",
            format!("this master has not seen the cluster reach version {version}"),
            "upgrade every master, or start it; then it works at once",
        ));
    }
    let file =
        (request.spec.as_deref_mut()).map_or_else(Vec::new, v1::JobSpec::take_launcher_files);
    let mut call = Call::try_from(request)?;
    if let Call::Submit { key, spec } = &mut call {
        let spec = Arc::make_mut(spec);
        let faults = prepare(spec, caller, file, (*key, ""));
        if !faults.is_empty() {
            let faults = faults.into_iter().map(|fault| fault.within("spec"));
            return Err(ApiError::faults("INVALID_JOB", faults.collect()));
        }
        super::script_payloads::seal(shared, spec)?;
        if spec.setup.is_some()
            || spec.checkpoint.inherits.is_some()
            || spec.notify.is_some()
            || shared.people.sends_accounts.is_some()
        {
            // Boxed, or every call would carry room for fetching from other masters.
            Box::pin(Vouched::default().complete(shared, spec)).await?;
        }
    }
    let answer =
        v1::SubmitResponse::try_from(admission::submit(shared, call, is_admin(caller)).await?)?;
    crate::audit::note(|| Some(format!("job {}", answer.job)));
    Ok(answer)
}

/// `Jobs.SubmitWorkflow`.
pub(super) async fn workflow(
    shared: &Shared,
    caller: Option<&Leaf>,
    request: v1::SubmitWorkflowRequest,
) -> Result<v1::SubmitWorkflowResponse, ApiError> {
    let (is_admin, caller) = (is_admin(caller), caller.cloned());
    // Thousands of jobs take longer than the thread's other calls may wait.
    let checked = tokio::task::spawn_blocking(move || checked(request, caller.as_ref())).await;
    let lost = |error| ApiError::new(ErrorKind::Internal, "LOST", format!("{error}"), "try again");
    let (key, mut workflow, names) = checked.map_err(lost)??;
    let mut vouched = Vouched::default();
    for job in &mut workflow.jobs {
        let spec = Arc::make_mut(&mut job.spec);
        super::script_payloads::seal(shared, spec)?;
        vouched.complete(shared, spec).await?;
    }
    let (earlier, missed) =
        dependencies::find_all(shared, &workflow.jobs[0].spec.user, names).await;
    let call = Call::SubmitWorkflow {
        key,
        workflow: Arc::new(workflow),
        earlier,
    };
    // A repeated call is answered as before, also if a name means something else by now.
    match (admission::submit(shared, call, is_admin).await?, missed) {
        (Answer::Error(error), Some(missed)) if error.reason == dependencies::NOT_FOUND => {
            Err(missed)
        }
        (answer, _) => answer.try_into(),
    }
}

/// The key, a sound workflow, and the names of jobs outside it.
fn checked(
    mut request: v1::SubmitWorkflowRequest,
    caller: Option<&Leaf>,
) -> Result<(u128, Workflow, BTreeSet<String>), ApiError> {
    let specs = request.jobs.iter_mut().map(|job| job.spec.as_mut());
    let files: Vec<LauncherFiles> = specs
        .map(|spec| spec.map_or_else(Vec::new, v1::JobSpec::take_launcher_files))
        .collect();
    let Call::SubmitWorkflow { key, workflow, .. } = Call::try_from(request)? else {
        unreachable!("that is what the message converts to");
    };
    let mut workflow = Arc::unwrap_or_clone(workflow);
    let invalid = |mut faults: Vec<Fault>| {
        faults.truncate(MAX_WORKFLOW_FAULTS);
        ApiError::faults("INVALID_JOB", faults)
    };
    let graph = workflow.graph().map_err(invalid)?;
    let (mut faults, mut names) = (Vec::new(), BTreeSet::new());
    for (index, file) in files.into_iter().enumerate() {
        let job = &mut workflow.jobs[index];
        let outside = job.after.iter().zip(&graph.meant[index]);
        let outside = outside.filter(|(_, meant)| meant.is_none());
        names.extend(outside.map(|(after, _)| after.name.clone()));
        let own = prepare(Arc::make_mut(&mut job.spec), caller, file, (key, &job.key));
        faults.extend(own.into_iter().map(|fault| workflow.fault_of(index, fault)));
    }
    if faults.is_empty() {
        faults = berth_template::workflow_faults(&workflow, &graph);
    }
    let user = &workflow.jobs[0].spec.user;
    if let Some(other) = workflow.jobs.iter().position(|job| job.spec.user != *user) {
        let fault = Fault::new("user", "differs from the first job's", "give all one user");
        faults.push(workflow.fault_of(other, fault));
    }
    match faults.is_empty() {
        true => Ok((key, workflow, names)),
        false => Err(invalid(faults)),
    }
}

/// Gives a job its user and its launcher, and tells what is wrong with it then.
fn prepare(
    spec: &mut JobSpec,
    caller: Option<&Leaf>,
    files: LauncherFiles,
    (key, job): (u128, &str),
) -> Vec<Fault> {
    if spec.pods.is_some() {
        let hint = "make pods with `schedulerName: berth` in Kubernetes";
        return vec![Fault::new("pods", "only a bridge submits them", hint)];
    }
    if let Some(leaf) = caller {
        // Whoever a certificate names, and not whoever the job says.
        spec.user.clone_from(&leaf.identity.name);
    }
    spec.arrange_roles();
    for (group, name, text) in files {
        if let Err(faults) = berth_job::launchers::adopt(spec, group, &name, &text, key, job) {
            return faults;
        }
    }
    spec.arrange_head();
    berth_template::faults(spec)
}

/// What was looked up for the jobs of one call, which have one user.
#[derive(Default)]
struct Vouched {
    account: Option<Account>,
    uploads: BTreeSet<String>,
}

impl Vouched {
    /// Sets the account and inherited checkpoints, unpins the image, and makes sure that the upload has arrived and that messages may be sent.
    async fn complete(&mut self, shared: &Shared, spec: &mut JobSpec) -> Result<(), ApiError> {
        let wish = spec
            .notify
            .iter()
            .filter(|wish| wish.faults(true).is_empty());
        let faults = wish.flat_map(|wish| shared.messages.faults(wish));
        let faults = Vec::from_iter(faults.map(|fault| fault.within("spec")));
        if !faults.is_empty() {
            return Err(ApiError::faults("INVALID_JOB", faults));
        }
        super::inherited_checkpoints::resolve(shared, spec).await?;
        let setup = spec.setup.take().map(Arc::unwrap_or_clone);
        let mut setup = setup.unwrap_or_default();
        if let (None, Some(rules)) = (&self.account, &shared.people.sends_accounts) {
            self.account = Some(account_of(rules.clone(), spec.user.clone()).await?);
        }
        setup.account.clone_from(&self.account);
        if let Some(image) = &mut setup.image {
            image.pinned.clear();
        }
        if let Some(upload) = &setup.upload
            && self.uploads.insert(upload.index.clone())
            && chunk_store::get(shared, &spec.user, &upload.index)
                .await
                .is_none()
        {
            let fault = Fault::new(
                "spec.setup.upload",
                "the masters do not have it",
                "send its chunks first, as `berth submit` does",
            );
            return Err(ApiError::faults("INVALID_JOB", vec![fault]));
        }
        spec.setup = (setup != Setup::default()).then(|| Arc::new(setup));
        Ok(())
    }
}

async fn account_of(rules: Rules, user: String) -> Result<Account, ApiError> {
    let found = tokio::task::spawn_blocking(move || rules.account_of(&user)).await;
    let found = found.unwrap_or_else(|error| Err(Refusal::Unanswered(error.to_string())));
    found.map_err(|refusal| match refusal {
        Refusal::Denied(why) => denied(
            "NO_ACCOUNT",
            why,
            "masters look accounts up on their own hosts",
        ),
        Refusal::Unanswered(why) => {
            // Not `Unavailable`, for which clients would try in silence and then blame the cluster.
            let hint = "try again; if it stays so, ask an admin about `account_rules`";
            ApiError::new(ErrorKind::FailedPrecondition, "NO_DIRECTORY", why, hint)
        }
    })
}
