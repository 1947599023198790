//! Limits in words, and by the names of Slurm's pending reasons.

use std::fmt;

use berth_types::{Fault, JobSpec, Period, QueueState, Resource};

use super::limits::Source;
use super::{Excess, Scope};
use crate::State;

impl fmt::Display for Source<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Queue(name) => write!(f, "queue {name}"),
            Self::Qos(name) => write!(f, "QOS {name}"),
            Self::Team(name) => write!(f, "team {name}"),
        }
    }
}

impl Scope {
    /// Such as `ada in team vision`.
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

    /// For GPUs, CPUs, memory, nodes, running and unfinished jobs.
    fn codes(&self) -> &'static str {
        match self {
            Self::Team(_) => {
                "AssocGrpGRES AssocGrpCpuLimit AssocGrpMemLimit AssocGrpNodeLimit AssocGrpJobsLimit AssocGrpSubmitJobsLimit"
            }
            Self::Member(..) => {
                "AssocGrpGRES AssocGrpCpuLimit AssocGrpMemLimit AssocGrpNodeLimit AssocMaxJobsLimit AssocMaxSubmitJobLimit"
            }
            Self::Qos(_) => {
                "QOSGrpGRES QOSGrpCpuLimit QOSGrpMemLimit QOSGrpNodeLimit QOSGrpJobsLimit QOSGrpSubmitJobsLimit"
            }
            Self::QosUser(..) => {
                "QOSMaxGRESPerUser QOSMaxCpuPerUserLimit QOSMaxMemoryPerUser QOSMaxNodePerUserLimit QOSMaxJobsPerUserLimit QOSMaxSubmitJobPerUserLimit"
            }
            Self::QosTeam(..) => {
                "MaxGRESPerAccount MaxCpuPerAccount MaxMemoryPerAccount MaxNodePerAccount MaxJobsPerAccount MaxSubmitJobsPerAccount"
            }
        }
    }
}

fn gpu_hours(gpu_ms: u64) -> String {
    berth_types::units::counted((gpu_ms / 3_600) as f64 / 1_000.0, "GPU-hour")
}

impl Excess<'_> {
    /// Slurm's name for it.
    pub fn code(&self) -> &'static str {
        let (codes, resource) = match self {
            Self::Budget { .. } => return "AssocGrpGRESMinutes",
            Self::Shared {
                scope, resource, ..
            } => (scope.codes(), resource),
            Self::Job {
                source, resource, ..
            } => {
                let codes = match source {
                    Source::Queue(_) => {
                        "PartitionConfig PartitionConfig MaxMemPerLimit PartitionNodeLimit"
                    }
                    Source::Qos(_) => {
                        "QOSMaxGRESPerJob QOSMaxCpuPerJobLimit QOSMaxMemoryPerJob QOSMaxNodePerJobLimit"
                    }
                    Source::Team(_) => {
                        "AssocMaxGRESPerJob AssocMaxCpuPerJobLimit AssocMaxMemPerJob AssocMaxNodePerJobLimit"
                    }
                };
                (codes, resource)
            }
        };
        let column = match resource {
            Resource::Gpus | Resource::Model(_) => 0,
            Resource::Cpus => 1,
            Resource::Memory => 2,
            Resource::Nodes => 3,
            Resource::Jobs => 4,
            Resource::Submitted => 5,
        };
        codes.split(' ').nth(column).unwrap_or_default()
    }

    /// Names the level whose limit it is.
    pub fn text(&self, state: &State) -> String {
        match self {
            Self::Job {
                source,
                resource,
                limit,
                wanted,
            } => {
                let [limit, wanted] = [limit, wanted].map(|amount| resource.text(*amount));
                format!("{source} gives one job at most {limit}, and it needs {wanted}")
            }
            Self::Shared {
                scope,
                limit: 0,
                resource: Resource::Submitted,
                ..
            } => {
                format!("{} is closed to new jobs", scope.text(state))
            }
            Self::Shared {
                scope,
                resource,
                limit,
                held,
                wanted,
            } => {
                let (whose, can_fit) = (scope.text(state), wanted <= limit);
                let [limit, held, wanted] =
                    [limit, held, wanted].map(|amount| resource.text(*amount));
                match can_fit {
                    true => format!(
                        "{whose} has a limit of {limit}: it has {held}, and this adds {wanted}"
                    ),
                    false => format!("{whose} has a limit of {limit}, and this alone is {wanted}"),
                }
            }
            Self::Budget {
                team,
                budget,
                left_gpu_ms,
            } => {
                let whole = match budget.period {
                    Period::Total => gpu_hours(budget.gpu_ms),
                    period => format!("{} a {}", gpu_hours(budget.gpu_ms), period.name()),
                };
                match left_gpu_ms.map(gpu_hours) {
                    None => format!("team {team} has spent its budget of {whole}"),
                    Some(left) => format!(
                        "team {team} has {left} left of its budget of {whole} after its running jobs, and the job has no time limit within that"
                    ),
                }
            }
        }
    }

    /// What would let the job pass.
    pub fn remedy(&self, state: &State) -> String {
        match self {
            Self::Shared {
                scope,
                limit,
                wanted,
                ..
            } if wanted <= limit => {
                format!(
                    "the end of other jobs of {}, or a higher limit",
                    scope.text(state)
                )
            }
            Self::Shared { limit: 0, .. } => "another team or QOS, or a higher limit".to_owned(),
            Self::Shared { .. } | Self::Job { .. } => "a smaller job, or a higher limit".to_owned(),
            Self::Budget {
                left_gpu_ms: Some(_),
                ..
            } => "a shorter time limit, or a larger budget".to_owned(),
            Self::Budget { budget, .. } => match budget.period {
                Period::Total => "a larger budget, or another team".to_owned(),
                period => format!(
                    "the next {} (UTC), a larger budget, or another team",
                    period.name()
                ),
            },
        }
    }

    pub(crate) fn fault(&self, state: &State) -> Fault {
        let what = format!("{} [{}]", self.text(state), self.code());
        Fault::new("limit", what, format!("it takes {}", self.remedy(state)))
    }
}

impl State {
    /// Why a pending job may not start although it was accepted: code, text and remedy.
    pub fn suspension(&self, spec: &JobSpec) -> Option<(&'static str, String, &'static str)> {
        if self.teams.revision == 0 {
            return None;
        }
        let (user, account) = (&spec.user, spec.booked(|booking| &booking.account));
        match spec.clearance.as_deref() {
            Some(clearance) if clearance.lost_team => {
                let text = format!("{user} may no longer use team {account} here");
                return Some((
                    "InvalidAccount",
                    text,
                    "membership, or `berth update --team`",
                ));
            }
            Some(clearance) if clearance.lost_qos => {
                let text = format!("{user} may no longer use QOS {}", spec.qos());
                return Some(("InvalidQOS", text, "access to it, or `berth update --qos`"));
            }
            _ => {}
        }
        let mut queues =
            (0..spec.groups.len()).filter_map(|group| self.terms_in(spec.names_of(group).1));
        let (name, terms, code) = queues.find_map(|(name, terms)| match terms.state {
            QueueState::Open | QueueState::Draining => None,
            QueueState::Paused => Some((name, terms, "PartitionDown")),
            QueueState::Closed => Some((name, terms, "PartitionInactive")),
        })?;
        let text = format!("queue {name} is {}", terms.state.name());
        Some((
            code,
            text,
            "an admin who opens it, or `berth update --queue`",
        ))
    }
}
