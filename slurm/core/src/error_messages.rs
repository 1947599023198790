//! Maps API errors to Slurm's error messages, which Slurm's clients match on.

use berth_types::{ApiError, ErrorKind};

pub const UNREACHABLE: &str = "Unable to contact slurm controller (connect failure)";
pub const JOB_FINISHED: &str = "Job has already finished";
pub const UNKNOWN_JOB: &str = "Invalid job id specified";

const OVER_LIMIT: &str =
    "Job violates accounting/QOS policy (job submit limit, user's size and/or time limits)";
const ACCESS_DENIED: &str = "Access/permission denied";
const DEPENDENCY_PROBLEM: &str = "Job dependency problem";
const DISABLED: &str = "Requested operation is presently disabled";

/// Why a field is refused, where Slurm has several messages for that field.
#[derive(Clone, Copy)]
enum FieldRefusal {
    NoDefaultQueue,
    QueueClosed,
    QueueForbidden,
    TooManyNodes,
    OverLimit,
    RaisedPriority,
}

impl FieldRefusal {
    fn message(self) -> &'static str {
        match self {
            Self::NoDefaultQueue => "No partition specified or system default partition",
            Self::QueueClosed => "Required partition not available (inactive or drain)",
            Self::QueueForbidden => "User's group not permitted to use this partition",
            Self::TooManyNodes => "Node count specification invalid",
            Self::OverLimit => OVER_LIMIT,
            Self::RaisedPriority => "Invalid --nice value",
        }
    }
}

/// The causes that Slurm tells apart and the API's stable reasons do not.
struct RefusalCauses<'a> {
    first_field: Option<FieldRefusal>,
    unknown_queue: Option<&'a str>,
    has_unknown_node: bool,
    needs_admin: bool,
}

impl<'a> RefusalCauses<'a> {
    /// The masters give these causes only as text. Keep all matching on that text in this function.
    fn from_error(error: &'a ApiError) -> Self {
        let first_field = error.fields.first().and_then(|(field, problem, _)| {
            let says = |text: &str| problem.contains(text);
            Some(match field.rsplit('.').next()? {
                "queue" if says("no default queue") => FieldRefusal::NoDefaultQueue,
                "queue" if says("is closed") || says("is draining") => FieldRefusal::QueueClosed,
                "queue" if says("is not open to") => FieldRefusal::QueueForbidden,
                "time_limit" if says("than QOS") || says("than team") => FieldRefusal::OverLimit,
                "limit" if says("PartitionNodeLimit") => FieldRefusal::TooManyNodes,
                "limit" => FieldRefusal::OverLimit,
                "priority" if says("only admins") => FieldRefusal::RaisedPriority,
                _ => return None,
            })
        });
        let unknown_queue = error.fields.iter().find_map(|(_, problem, _)| {
            let rest = problem.strip_prefix("there is no queue `")?;
            rest.split('`').next()
        });
        let says = |text: &str| error.message.contains(text);
        Self {
            first_field,
            unknown_queue,
            has_unknown_node: says("no node is called"),
            needs_admin: says("only admins") || says("admin for more time"),
        }
    }
}

/// Messages by a substring of the invalid field's path. The first match wins.
const BY_FIELD: [(&str, &str); 12] = [
    ("reservation", "Requested reservation is invalid"),
    (
        "account",
        "Invalid account or account/partition combination specified",
    ),
    ("qos", "Invalid qos specification"),
    (
        "time_limit",
        "Requested time limit is invalid (missing or exceeds some limit)",
    ),
    ("after", DEPENDENCY_PROBLEM),
    ("array", "Invalid job array specification"),
    ("queue", "Invalid partition name specified"),
    ("user", ACCESS_DENIED),
    ("priority", ACCESS_DENIED),
    ("features", "Invalid feature specification"),
    ("groups", "Requested node configuration is not available"),
    ("nodes", "Requested node configuration is not available"),
];

/// Returns the message for a rejected submission.
pub fn for_submission(error: &ApiError) -> &'static str {
    let causes = RefusalCauses::from_error(error);
    if let Some(refusal) = causes.first_field {
        return refusal.message();
    }
    if error.reason == "DEPENDENCY_NOT_FOUND" {
        return DEPENDENCY_PROBLEM;
    }
    if causes.has_unknown_node {
        return "Invalid node name specified";
    }
    for (part, message) in BY_FIELD {
        if error.fields.iter().any(|(path, ..)| path.contains(part)) {
            return message;
        }
    }
    match error.kind {
        ErrorKind::PermissionDenied | ErrorKind::Unauthenticated => ACCESS_DENIED,
        ErrorKind::Unavailable => UNREACHABLE,
        ErrorKind::ResourceExhausted => "Resource temporarily unavailable",
        _ => DISABLED,
    }
}

/// Returns Slurm's line about a partition that does not exist, if that is the error.
pub fn for_unknown_partition(error: &ApiError) -> Option<String> {
    let name = RefusalCauses::from_error(error).unknown_queue?;
    Some(format!("invalid partition specified: {name}\n"))
}

/// Returns the message for a rejected job update, or Berth's own if Slurm has none.
pub fn for_job_update(error: &ApiError) -> &str {
    let needs_admin = RefusalCauses::from_error(error).needs_admin;
    match (error.kind, error.reason.as_str()) {
        (_, "DEPENDENCY_NOT_FOUND") => DEPENDENCY_PROBLEM,
        (ErrorKind::NotFound, _) => UNKNOWN_JOB,
        (ErrorKind::PermissionDenied, _) | (_, "HELD_BY_ADMIN") => ACCESS_DENIED,
        _ if needs_admin => ACCESS_DENIED,
        (_, "QUEUE_REFUSES") => for_submission(error),
        (_, "JOB_FINISHED") => JOB_FINISHED,
        (_, "JOB_RUNS") => "Job is no longer pending execution",
        (_, "JOB_NOT_RUNNING") => "Job is pending execution",
        (_, "JOB_RUNS_ONCE") => DISABLED,
        _ => &error.message,
    }
}
