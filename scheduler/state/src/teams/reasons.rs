//! Describes exceeded limits, revoked access and paused queues in words, and with Slurm's pending reason codes.

use std::fmt;

use berth_types::units::pluralise;
use berth_types::{CalendarPeriod, JobSpec, QueueState, TrackedResource, ValidationError};

use super::limits::LimitSource;
use super::{LimitExcess, LimitScope};
use crate::State;
use crate::resolve::group_queues;

impl fmt::Display for LimitSource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(name) => write!(f, "queue {name}"),
            Self::Qos(name) => write!(f, "QOS {name}"),
            Self::Team(name) => write!(f, "team {name}"),
        }
    }
}

/// Slurm's reason codes for one kind of limit, by resource.
#[derive(Default)]
struct ReasonCodes {
    gpus: &'static str,
    cpus: &'static str,
    memory: &'static str,
    nodes: &'static str,
    jobs: &'static str,
    submitted: &'static str,
}

impl LimitSource<'_> {
    /// Per-job limits do not count jobs, so those codes are empty.
    fn codes(self) -> ReasonCodes {
        match self {
            Self::Queue(_) => ReasonCodes {
                gpus: "PartitionConfig",
                cpus: "PartitionConfig",
                memory: "MaxMemPerLimit",
                nodes: "PartitionNodeLimit",
                ..ReasonCodes::default()
            },
            Self::Qos(_) => ReasonCodes {
                gpus: "QOSMaxGRESPerJob",
                cpus: "QOSMaxCpuPerJobLimit",
                memory: "QOSMaxMemoryPerJob",
                nodes: "QOSMaxNodePerJobLimit",
                ..ReasonCodes::default()
            },
            Self::Team(_) => ReasonCodes {
                gpus: "AssocMaxGRESPerJob",
                cpus: "AssocMaxCpuPerJobLimit",
                memory: "AssocMaxMemPerJob",
                nodes: "AssocMaxNodePerJobLimit",
                ..ReasonCodes::default()
            },
        }
    }
}

impl LimitScope {
    /// Returns a text such as `ada in team vision`.
    pub fn text(&self, state: &State) -> String {
        let name = |team: &_| state.teams.tree.name(*team);
        match self {
            Self::Team(team) => format!("team {}", name(team)),
            Self::Member(team, user) => format!("{user} in team {}", name(team)),
            Self::Qos(qos) => format!("QOS {qos}"),
            Self::QosUser(qos, user) => format!("{user} in QOS {qos}"),
            Self::QosTeam(qos, team) => format!("team {} in QOS {qos}", name(team)),
        }
    }

    fn codes(&self) -> ReasonCodes {
        match self {
            Self::Team(_) => ReasonCodes {
                gpus: "AssocGrpGRES",
                cpus: "AssocGrpCpuLimit",
                memory: "AssocGrpMemLimit",
                nodes: "AssocGrpNodeLimit",
                jobs: "AssocGrpJobsLimit",
                submitted: "AssocGrpSubmitJobsLimit",
            },
            Self::Member(..) => ReasonCodes {
                gpus: "AssocGrpGRES",
                cpus: "AssocGrpCpuLimit",
                memory: "AssocGrpMemLimit",
                nodes: "AssocGrpNodeLimit",
                jobs: "AssocMaxJobsLimit",
                submitted: "AssocMaxSubmitJobLimit",
            },
            Self::Qos(_) => ReasonCodes {
                gpus: "QOSGrpGRES",
                cpus: "QOSGrpCpuLimit",
                memory: "QOSGrpMemLimit",
                nodes: "QOSGrpNodeLimit",
                jobs: "QOSGrpJobsLimit",
                submitted: "QOSGrpSubmitJobsLimit",
            },
            Self::QosUser(..) => ReasonCodes {
                gpus: "QOSMaxGRESPerUser",
                cpus: "QOSMaxCpuPerUserLimit",
                memory: "QOSMaxMemoryPerUser",
                nodes: "QOSMaxNodePerUserLimit",
                jobs: "QOSMaxJobsPerUserLimit",
                submitted: "QOSMaxSubmitJobPerUserLimit",
            },
            Self::QosTeam(..) => ReasonCodes {
                gpus: "MaxGRESPerAccount",
                cpus: "MaxCpuPerAccount",
                memory: "MaxMemoryPerAccount",
                nodes: "MaxNodePerAccount",
                jobs: "MaxJobsPerAccount",
                submitted: "MaxSubmitJobsPerAccount",
            },
        }
    }
}

/// Formats GPU time in hours, rounded down to three decimals.
fn gpu_hours(gpu_ms: u64) -> String {
    pluralise((gpu_ms / 3_600) as f64 / 1_000.0, "GPU-hour")
}

impl LimitExcess<'_> {
    /// Returns Slurm's reason code.
    pub fn code(&self) -> &'static str {
        let (codes, resource) = match self {
            Self::Budget { .. } => return "AssocGrpGRESMinutes",
            Self::Shared {
                scope, resource, ..
            } => (scope.codes(), resource),
            Self::Job {
                source, resource, ..
            } => (source.codes(), resource),
        };
        match resource {
            TrackedResource::Gpus | TrackedResource::Model(_) => codes.gpus,
            TrackedResource::Cpus => codes.cpus,
            TrackedResource::Memory => codes.memory,
            TrackedResource::Nodes => codes.nodes,
            TrackedResource::Jobs => codes.jobs,
            TrackedResource::Submitted => codes.submitted,
        }
    }

    /// Describes the limit, and names the queue, team or QOS that sets it.
    pub fn text(&self, state: &State) -> String {
        match self {
            Self::Job {
                source,
                resource,
                limit,
                requested,
            } => {
                let limit = resource.format_amount(*limit);
                let requested = resource.format_amount(*requested);
                format!("{source} gives one job at most {limit}, and it needs {requested}")
            }
            Self::Shared {
                scope,
                limit: 0,
                resource: TrackedResource::Submitted,
                ..
            } => {
                format!("{} is closed to new jobs", scope.text(state))
            }
            Self::Shared {
                scope,
                resource,
                limit,
                allocated,
                requested,
            } => {
                let owner = scope.text(state);
                let can_fit = requested <= limit;
                let limit = resource.format_amount(*limit);
                let allocated = resource.format_amount(*allocated);
                let requested = resource.format_amount(*requested);
                if can_fit {
                    format!(
                        "{owner} has a limit of {limit}: it has {allocated}, and this adds {requested}"
                    )
                } else {
                    format!("{owner} has a limit of {limit}, and this alone is {requested}")
                }
            }
            Self::Budget {
                team,
                budget,
                left_gpu_ms,
            } => {
                let total = match budget.period {
                    CalendarPeriod::Total => gpu_hours(budget.gpu_ms),
                    period => format!("{} a {}", gpu_hours(budget.gpu_ms), period.name()),
                };
                match left_gpu_ms.map(gpu_hours) {
                    None => format!("team {team} has spent its budget of {total}"),
                    Some(left) => format!(
                        "team {team} has {left} left of its budget of {total} after its running jobs, and the job has no time limit within that"
                    ),
                }
            }
        }
    }

    /// Describes what would let the job start.
    pub fn remedy(&self, state: &State) -> String {
        match self {
            Self::Shared {
                scope,
                limit,
                requested,
                ..
            } if requested <= limit => {
                let owner = scope.text(state);
                format!("the end of other jobs of {owner}, or a higher limit")
            }
            Self::Shared { limit: 0, .. } => "another team or QOS, or a higher limit".to_owned(),
            Self::Shared { .. } | Self::Job { .. } => "a smaller job, or a higher limit".to_owned(),
            Self::Budget {
                left_gpu_ms: Some(_),
                ..
            } => "a shorter time limit, or a larger budget".to_owned(),
            Self::Budget { budget, .. } => match budget.period {
                CalendarPeriod::Total => "a larger budget, or another team".to_owned(),
                period => format!(
                    "the next {} (UTC), a larger budget, or another team",
                    period.name()
                ),
            },
        }
    }

    pub(crate) fn to_error(&self, state: &State) -> ValidationError {
        let message = format!("{} [{}]", self.text(state), self.code());
        ValidationError::new("limit", message, format!("it takes {}", self.remedy(state)))
    }
}

impl State {
    /// Returns the code, text and remedy if a pending job may not start although it was accepted.
    pub fn suspension_reason(
        &self,
        spec: &JobSpec,
    ) -> Option<(&'static str, String, &'static str)> {
        // Nothing can be suspended before the first change of queues, teams or QOS.
        if self.teams.revision == 0 {
            return None;
        }
        let user = &spec.user;
        let account = spec.account();
        match spec.authorization.as_deref() {
            Some(auth) if auth.lost_team => {
                let text = format!("{user} may no longer use team {account} here");
                let remedy = "membership, or `berth update --team`";
                return Some(("InvalidAccount", text, remedy));
            }
            Some(auth) if auth.lost_qos => {
                let text = format!("{user} may no longer use QOS {}", spec.qos());
                return Some(("InvalidQOS", text, "access to it, or `berth update --qos`"));
            }
            _ => {}
        }

        for (name, limits) in group_queues(spec).filter_map(|queue| self.queue_limits(queue)) {
            let code = match limits.state {
                QueueState::Open | QueueState::Draining => continue,
                QueueState::Paused => "PartitionDown",
                QueueState::Closed => "PartitionInactive",
            };
            let text = format!("queue {name} is {}", limits.state.name());
            let remedy = "an admin who opens it, or `berth update --queue`";
            return Some((code, text, remedy));
        }
        None
    }
}
