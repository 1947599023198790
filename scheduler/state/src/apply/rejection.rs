//! Why a command was refused.

use berth_types::api::{ApiError, ErrorKind};
use berth_types::{Epoch, Fault, Identity, JobId, MasterId, NodeId, Rank};
use thiserror::Error;

use super::PlanFault;
use super::cluster::time::span;

/// Why a command (or a bundle of a plan) was refused. Nothing changed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Rejection {
    /// The cluster has its identity already, or was to get none.
    #[error("the cluster is bootstrapped already")]
    AlreadyBootstrapped,
    /// A bootstrap without id or masters.
    #[error("a cluster needs an id other than 0 and at least one master")]
    BadBootstrap,
    /// Not a UUIDv7.
    #[error("the idempotency key {0:032x} is no UUIDv7")]
    KeyMalformed(u128),
    /// The key was used for another payload.
    #[error("the idempotency key was used for another job, {0}")]
    KeyReused(JobId),
    /// The key's time lies before the window that is remembered.
    #[error(
        "the idempotency key is {} too old by the clock that drew it: whether it was used before is no longer known",
        span(*.0)
    )]
    KeyExpired(u64),
    /// The key's time lies too far ahead of the cluster's.
    #[error("the idempotency key was drawn by a clock that is {} ahead of the cluster's", span(*.0))]
    KeyFromFuture(u64),
    /// The spec is wrong by itself.
    #[error("the job has {} faults, first: {}", .0.len(), .0.first().map(ToString::to_string).unwrap_or_default())]
    BadSpec(Vec<Fault>),
    /// The secret cannot be kept.
    #[error("{0}")]
    BadSecret(Fault),
    /// Too many unfinished jobs.
    #[error("{0} unfinished jobs are the limit")]
    QueueFull(usize),
    /// No job has this id.
    #[error("job {0} does not exist")]
    NoSuchJob(JobId),
    /// The job is over.
    #[error("job {0} is over")]
    AlreadyFinished(JobId),
    /// The job has fewer groups.
    #[error("the job has no group {0}")]
    NoSuchGroup(u16),
    /// The job did not ask to be started now or rejected, or it has been started.
    #[error("job {0} is not one that is to be rejected")]
    NotRejectable(JobId),
    /// The attempt is not the job's current one.
    #[error("epoch {epoch} of job {job} is over")]
    StaleEpoch {
        /// The job.
        job: JobId,
        /// The epoch that was meant.
        epoch: Epoch,
    },
    /// The attempt has no limit, or time left.
    #[error("the attempt of job {0} has time left")]
    NotExpired(JobId),
    /// No clock that is right says this.
    #[error("{0} ms after 1970 is no time for a cluster")]
    BadTime(u64),
    /// No node has this id.
    #[error("node {0} does not exist")]
    NoSuchNode(NodeId),
    /// The node has no such GPU.
    #[error("node {node} has no GPU {gpu}")]
    NoSuchGpu {
        /// The node.
        node: NodeId,
        /// What was meant.
        gpu: u16,
    },
    /// The node is not lost.
    #[error("node {0} is in contact")]
    NodeNotLost(NodeId),
    /// What the node offers is wrong by itself.
    #[error("the node has {} faults, first: {}", .0.len(), .0.first().map(ToString::to_string).unwrap_or_default())]
    BadNode(Vec<Fault>),
    /// Too many nodes.
    #[error("{0} nodes are the limit")]
    TooManyNodes(usize),
    /// The checkpoint is wrong by itself.
    #[error("the checkpoint of job {job} is refused: {what}")]
    BadCheckpoint {
        /// The job.
        job: JobId,
        /// What is wrong.
        what: &'static str,
    },
    /// No such checkpoint is registered.
    #[error("job {job} has no checkpoint of epoch {epoch} at step {step}")]
    NoSuchCheckpoint {
        /// The job.
        job: JobId,
        /// The attempt that wrote it.
        epoch: Epoch,
        /// Its step.
        step: u64,
    },
    /// No master has this id, or it has no address.
    #[error("master {0} is unknown or has no address")]
    BadMaster(MasterId),
    /// The cluster's version never goes back.
    #[error("the cluster is at version {0} already")]
    VersionBehind(u32),
    /// The name cannot stand in a certificate.
    #[error("{0}")]
    BadIdentity(String),
    /// The join token's time is over.
    #[error("the join token has expired")]
    TokenExpired,
    /// The join token was used as often as it may be.
    #[error("the join token is used up")]
    TokenUsed,
    /// A token for a pattern of names does not replace what somebody holds.
    #[error("{0} holds a certificate already")]
    IdentityTaken(Identity),
    /// The certificate that asks for another one is no longer good.
    #[error("the certificate of {0} is revoked")]
    CertificateRevoked(Identity),
    /// Masters hold the authority's key, so a list does not keep them out.
    #[error("the certificate of a master cannot be revoked")]
    MasterIrrevocable,
    /// Too many certificates, tokens in use or revocations.
    #[error("{0} {1} are the limit")]
    TooManyIdentities(usize, &'static str),
    /// The rules of a queue are wrong by themselves.
    #[error("the queue has {} faults, first: {}", .0.len(), .0.first().map(ToString::to_string).unwrap_or_default())]
    BadQueue(Vec<Fault>),
    /// No queue of this name has rules.
    #[error("queue {0} has no rules")]
    NoSuchQueue(String),
    /// A reservation that cannot be.
    #[error("the reservation is not valid")]
    BadWindow(Vec<Fault>),
    /// No reservation has this name.
    #[error("there is no reservation {0}")]
    NoSuchWindow(String),
    /// What is asked needs a job that runs.
    #[error("job {0} does not run")]
    NotRunning(JobId),
    /// The job has asked never to be queued again.
    #[error("job {0} runs only once")]
    RunsOnce(JobId),
    /// The job has an orphan.
    #[error(
        "job {0} started after the backup from which the cluster was restored, and cannot be changed"
    )]
    Orphaned(JobId),
    /// Too many queues.
    #[error("{0} queues are the limit")]
    TooManyQueues(usize),
    /// A mode or an artifact of the learned policy is wrong by itself.
    #[error("the change has {} faults, first: {}", .0.len(), .0.first().map(ToString::to_string).unwrap_or_default())]
    BadPolicy(Vec<Fault>),
    /// No artifact of this version is loaded.
    #[error("artifact {0} is not loaded")]
    NoSuchArtifact(String),
    /// Another artifact has this version.
    #[error("there is another artifact {0}")]
    ArtifactExists(String),
    /// The rollout was never changed, or has been taken back to its beginning.
    #[error("there is nothing to roll back to")]
    NothingBefore,
    /// The learned policy decides no more, or under other terms.
    #[error("the rollout of the learned policy has changed meanwhile")]
    StaleDemotion,
    /// The task gets no copy, or has none.
    #[error("task {rank} of job {job}: {why}")]
    NoSpeculation {
        /// The job.
        job: JobId,
        /// The task.
        rank: Rank,
        /// Why not.
        why: &'static str,
    },
    /// The job is no array.
    #[error("job {0} is no array")]
    NoArray(JobId),
    /// It is for services.
    #[error("job {0} is no service")]
    NoService(JobId),
    /// The wish for messages cannot be kept.
    #[error("the wish for messages has faults")]
    BadNotify(Vec<Fault>),
    /// The key cannot be kept.
    #[error("{0}")]
    BadKey(Fault),
    /// The array has none of these elements.
    #[error("array {0} has no element {1}")]
    NoSuchElement(JobId, String),
    /// A job that should come first does not exist.
    #[error("job {0}, which this one is to come after, does not exist")]
    NoSuchDependency(JobId),
    /// No job has the name of one that should come first.
    #[error("`after` names `{}`, and there is no job of that name", .0.escape_debug())]
    NoSuchName(String),
    /// A job that should come first ended too long ago.
    #[error("job {0} ended too long ago to tell how")]
    OutcomeForgotten(JobId),
    /// The job cannot be held any more.
    #[error("job {0} has started")]
    Runs(JobId),
    /// The job is not held.
    #[error("job {0} is not held")]
    NotHeld(JobId),
    /// An element cannot become a job yet.
    #[error(
        "element {0} cannot be changed alone while its array waits for others or is at its limit"
    )]
    NotItsTurn(String),
    /// A bundle of a plan does not hold.
    #[error(transparent)]
    Plan(#[from] PlanFault),
}

impl Rejection {
    /// The error that a caller sees.
    pub fn to_api(&self) -> ApiError {
        use ErrorKind::{
            AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, ResourceExhausted,
        };
        let listed = |reason, faults: &[Fault]| ApiError::faults(reason, faults.to_vec());
        let (kind, reason, hint) = match self {
            Rejection::BadSpec(faults) => return listed("JOB_INVALID", faults),
            Rejection::BadNotify(faults) => return listed("NOTIFY_INVALID", faults),
            Rejection::BadSecret(fault) => {
                return ApiError::faults("SECRET_INVALID", vec![fault.clone()]);
            }
            Rejection::BadNode(faults) => return listed("NODE_INVALID", faults),
            Rejection::BadWindow(faults) => return listed("RESERVATION_INVALID", faults),
            Rejection::BadQueue(faults) => return listed("QUEUE_INVALID", faults),
            Rejection::BadPolicy(faults) => return listed("POLICY_INVALID", faults),
            Rejection::AlreadyBootstrapped => (AlreadyExists, "ALREADY_BOOTSTRAPPED", ""),
            Rejection::BadBootstrap => (InvalidArgument, "BOOTSTRAP_INVALID", ""),
            Rejection::KeyMalformed(_) => (
                InvalidArgument,
                "KEY_MALFORMED",
                "draw a UUIDv7 for each submission",
            ),
            Rejection::KeyReused(_) => (
                AlreadyExists,
                "KEY_REUSED",
                "draw a new key for a job that differs in any way",
            ),
            Rejection::KeyExpired(_) => (
                FailedPrecondition,
                "KEY_EXPIRED",
                "a new key too old? Then this machine's clock is slow: set it (`timedatectl`). For an earlier submission, look for \
                 its job with `berth jobs` before you submit with a new key",
            ),
            Rejection::KeyFromFuture(_) => (
                InvalidArgument,
                "KEY_FROM_FUTURE",
                "set the clock of this machine (`timedatectl`), or those of the masters (`berth masters` shows them)",
            ),
            Rejection::QueueFull(_) => (
                ResourceExhausted,
                "QUEUE_FULL",
                "wait until jobs have finished",
            ),
            Rejection::NoSuchJob(_) => {
                (NotFound, "JOB_NOT_FOUND", "see `berth jobs` for known ids")
            }
            Rejection::AlreadyFinished(_) => (FailedPrecondition, "JOB_FINISHED", ""),
            Rejection::NoSuchGroup(_) => (NotFound, "GROUP_NOT_FOUND", ""),
            Rejection::NotRejectable(_) => (FailedPrecondition, "JOB_NOT_REJECTABLE", ""),
            Rejection::StaleEpoch { .. } => (FailedPrecondition, "STALE_EPOCH", ""),
            Rejection::NotExpired(_) => (FailedPrecondition, "NOT_EXPIRED", ""),
            Rejection::BadCheckpoint { .. } => (InvalidArgument, "CHECKPOINT_INVALID", ""),
            Rejection::NoSuchCheckpoint { .. } => (NotFound, "CHECKPOINT_NOT_FOUND", ""),
            Rejection::BadMaster(_) => (
                NotFound,
                "MASTER_NOT_FOUND",
                "see `berth masters` for known ids",
            ),
            Rejection::BadTime(_) => (InvalidArgument, "BAD_TIME", ""),
            Rejection::VersionBehind(_) => (FailedPrecondition, "VERSION_BEHIND", ""),
            Rejection::NoSpeculation { .. } => (FailedPrecondition, "NO_SPECULATION", ""),
            Rejection::Plan(_) => (FailedPrecondition, "STALE_PLAN", ""),
            _ => self.about_order(),
        };
        ApiError::new(kind, reason, self.to_string(), hint)
    }

    /// Kind, reason and hint of what is about arrays, holds and what comes first.
    fn about_order(&self) -> (ErrorKind, &'static str, &'static str) {
        use ErrorKind::{FailedPrecondition, NotFound};
        match self {
            Rejection::NoService(_) => (
                FailedPrecondition,
                "NO_SERVICE",
                "`berth services` lists them",
            ),
            Rejection::BadKey(_) => (
                ErrorKind::InvalidArgument,
                "KEY_INVALID",
                "`berth key list` shows yours",
            ),
            Rejection::NoArray(_) => (FailedPrecondition, "NO_ARRAY", "leave the element out"),
            Rejection::NoSuchElement(..) => (
                NotFound,
                "ELEMENT_NOT_FOUND",
                "`berth job ID` shows the indices of an array",
            ),
            Rejection::NoSuchDependency(_) | Rejection::NoSuchName(_) => (
                NotFound,
                "DEPENDENCY_NOT_FOUND",
                "see `berth jobs --all` for known ids",
            ),
            Rejection::OutcomeForgotten(_) => (
                FailedPrecondition,
                "OUTCOME_FORGOTTEN",
                "look at it with `berth job ID`, and leave the dependency out or use `any`",
            ),
            Rejection::Runs(_) => (
                FailedPrecondition,
                "JOB_RUNS",
                "`berth requeue --hold ID` stops a job and holds it; `berth scale ID 0` stops the replicas of a service",
            ),
            Rejection::NotHeld(_) => (
                FailedPrecondition,
                "JOB_NOT_HELD",
                "`berth why ID` tells what it waits for",
            ),
            _ => self.about_nodes(),
        }
    }

    /// Kind, reason and hint of what is about nodes.
    fn about_nodes(&self) -> (ErrorKind, &'static str, &'static str) {
        use ErrorKind::{FailedPrecondition, NotFound, ResourceExhausted};
        match self {
            Rejection::NoSuchNode(_) => (
                NotFound,
                "NODE_NOT_FOUND",
                "see `berth nodes` for known names",
            ),
            Rejection::NoSuchGpu { .. } => (
                NotFound,
                "GPU_NOT_FOUND",
                "see `berth node NAME` for its GPUs",
            ),
            Rejection::NodeNotLost(_) => (
                FailedPrecondition,
                "NODE_NOT_LOST",
                "only a lost node can be fenced; use `berth drain` to empty one",
            ),
            Rejection::TooManyNodes(_) => (ResourceExhausted, "TOO_MANY_NODES", ""),
            Rejection::NoSuchWindow(_) => (
                NotFound,
                "RESERVATION_NOT_FOUND",
                "see `berth reservations`",
            ),
            Rejection::NotRunning(_) => (FailedPrecondition, "JOB_NOT_RUNNING", "see `berth why`"),
            Rejection::NotItsTurn(_) => (
                FailedPrecondition,
                "ELEMENT_TO_COME",
                "change the whole array, or cancel the element",
            ),
            Rejection::Orphaned(_) => (FailedPrecondition, "JOB_ORPHANED", "wait, or cancel it"),
            Rejection::RunsOnce(_) => (FailedPrecondition, "JOB_RUNS_ONCE", "submit it again"),
            Rejection::NoSuchQueue(_) => (
                NotFound,
                "QUEUE_NOT_FOUND",
                "see `berth queues` for those that have",
            ),
            Rejection::TooManyQueues(_) => (ResourceExhausted, "TOO_MANY_QUEUES", ""),
            _ => self.about_rollouts(),
        }
    }

    /// Kind, reason and hint of what is about the learned policy.
    fn about_rollouts(&self) -> (ErrorKind, &'static str, &'static str) {
        use ErrorKind::{AlreadyExists, FailedPrecondition, NotFound};
        match self {
            Rejection::NoSuchArtifact(_) => (
                NotFound,
                "ARTIFACT_NOT_FOUND",
                "see `berth policy list` for those that are; load it with `berth policy load FILE`",
            ),
            Rejection::ArtifactExists(_) => (
                AlreadyExists,
                "ARTIFACT_EXISTS",
                "give each artifact a version of its own",
            ),
            Rejection::NothingBefore => (FailedPrecondition, "NOTHING_BEFORE", ""),
            Rejection::StaleDemotion => (FailedPrecondition, "STALE_DEMOTION", ""),
            _ => self.about_certificates(),
        }
    }

    /// Kind, reason and hint of what is about certificates.
    fn about_certificates(&self) -> (ErrorKind, &'static str, &'static str) {
        use ErrorKind::{
            AlreadyExists, FailedPrecondition, InvalidArgument, ResourceExhausted, Unauthenticated,
        };
        match self {
            Rejection::TokenExpired => (
                Unauthenticated,
                "TOKEN_EXPIRED",
                "ask an admin for a new one: `berth token create`",
            ),
            Rejection::TokenUsed => (
                Unauthenticated,
                "TOKEN_USED",
                "ask an admin for a new one: `berth token create`, with --uses for several",
            ),
            Rejection::IdentityTaken(_) => (
                AlreadyExists,
                "IDENTITY_TAKEN",
                "choose another name, or ask an admin for a token for exactly this one",
            ),
            Rejection::CertificateRevoked(_) => (
                Unauthenticated,
                "CERTIFICATE_REVOKED",
                "join again with a new token from an admin",
            ),
            Rejection::MasterIrrevocable => (
                FailedPrecondition,
                "MASTER_IRREVOCABLE",
                "every master holds the authority's key: remove it with `berth masters remove`, then replace the authority as docs/operate/security.md says",
            ),
            Rejection::TooManyIdentities(..) => (
                ResourceExhausted,
                "TOO_MANY_IDENTITIES",
                "wait until some have expired",
            ),
            _ => (InvalidArgument, "IDENTITY_INVALID", ""),
        }
    }
}
