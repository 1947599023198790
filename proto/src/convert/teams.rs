//! Conversions for teams, QOS and the site configuration.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::{Request, Response};
use berth_types::{
    ApiError, CalendarPeriod, GpuBudget, MemberOverride, Qos, QueueConfig, QueueView, SiteConfig,
    Team, TeamUsage, TeamUsageRow, TeamView, UsageLimits,
};

use super::response::into_error;
use super::{DecodeError, decode_enum, decode_list, optional, required};
use crate::v1;

convert_same_fields!(UsageLimits {
    total,
    per_user,
    per_job,
    time_limit_ms
});
convert_same_fields!(TeamView {
    name,
    used,
    pending,
    average_milligpu,
    spent_gpu_ms,
    renews_ms
});
convert_same_fields!(TeamUsageRow {
    team,
    user,
    gpu_ms,
    cpu_ms,
    gpu_ms_by_model
});

/// Like `alike!`, for a record that also has `limits`.
macro_rules! with_limits {
    ($name:ident { $($field:ident),* }) => {
        impl From<$name> for v1::$name {
            fn from(from: $name) -> Self {
                Self { limits: Some(from.limits.into()), $($field: from.$field),* }
            }
        }

        impl From<v1::$name> for $name {
            fn from(from: v1::$name) -> Self {
                Self { limits: from.limits.unwrap_or_default().into(), $($field: from.$field),* }
            }
        }
    };
}

with_limits!(MemberOverride {
    qos,
    default_qos,
    queues
});
with_limits!(Qos {
    priority,
    per_team,
    users,
    preemptible,
    preempted_by
});

fn convert_values<A, B: From<A>>(map: BTreeMap<String, A>) -> BTreeMap<String, B> {
    let entries = map.into_iter();
    entries.map(|(name, value)| (name, value.into())).collect()
}

impl TryFrom<v1::Budget> for GpuBudget {
    type Error = DecodeError;

    fn try_from(budget: v1::Budget) -> Result<Self, DecodeError> {
        Ok(Self {
            gpu_ms: budget.gpu_ms,
            period: decode_enum(&CalendarPeriod::ALL, budget.period, "period")?,
            is_strict: budget.is_strict,
        })
    }
}

impl From<Team> for v1::Team {
    fn from(team: Team) -> Self {
        Self {
            parent: team.parent,
            members: team.members,
            groups: team.groups,
            weight: Some(team.weight),
            model_weights: team.model_weights,
            quota: team.quota,
            limits: Some(team.limits.into()),
            budget: team.budget.map(|budget| v1::Budget {
                gpu_ms: budget.gpu_ms,
                period: budget.period as i32,
                is_strict: budget.is_strict,
            }),
            qos: team.qos,
            default_qos: team.default_qos,
            overrides: convert_values(team.overrides),
        }
    }
}

impl TryFrom<v1::Team> for Team {
    type Error = DecodeError;

    fn try_from(team: v1::Team) -> Result<Self, DecodeError> {
        Ok(Self {
            parent: team.parent,
            members: team.members,
            groups: team.groups,
            weight: team.weight.unwrap_or(1),
            model_weights: team.model_weights,
            quota: team.quota,
            limits: team.limits.unwrap_or_default().into(),
            budget: optional(team.budget, "budget")?,
            qos: team.qos,
            default_qos: team.default_qos,
            overrides: convert_values(team.overrides),
        })
    }
}

impl From<SiteConfig> for v1::SiteConfig {
    fn from(config: SiteConfig) -> Self {
        let queue = |(
            name,
            QueueConfig {
                quota: rules,
                limits: terms,
            },
        )| {
            v1::Queue::from(&QueueView {
                name,
                quota: rules,
                limits: terms,
                ..QueueView::default()
            })
        };
        Self {
            queues: config.queues.into_iter().map(queue).collect(),
            teams: convert_values(config.teams),
            qos: convert_values(config.qos),
            default_teams: config.default_teams,
        }
    }
}

impl TryFrom<v1::SiteConfig> for SiteConfig {
    type Error = DecodeError;

    fn try_from(wire: v1::SiteConfig) -> Result<Self, DecodeError> {
        let mut config = Self {
            qos: convert_values(wire.qos),
            default_teams: wire.default_teams,
            ..Self::default()
        };
        for QueueView {
            name,
            quota: rules,
            limits: terms,
            ..
        } in decode_list(wire.queues, "queues")?
        {
            if config.queues.contains_key(&name) {
                let problem = format!("`{name:.64}` is listed twice");
                return Err(DecodeError::new("queues", problem, "list each queue once"));
            }
            config.queues.insert(
                name,
                QueueConfig {
                    quota: rules,
                    limits: terms,
                },
            );
        }
        for (name, team) in wire.teams {
            let team = required(Some(team), &format!("teams.{name:.64}"))?;
            config.teams.insert(name, team);
        }
        Ok(config)
    }
}

impl TryFrom<v1::GetConfigRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::GetConfigRequest) -> Result<Self, DecodeError> {
        Ok(Self::GetConfig)
    }
}

impl TryFrom<v1::ApplyConfigRequest> for Request {
    type Error = DecodeError;

    fn try_from(request: v1::ApplyConfigRequest) -> Result<Self, DecodeError> {
        let mut config: SiteConfig = required(request.config, "config")?;
        config
            .deduplicate()
            .map_err(|error| DecodeError::new(&error.field, error.problem, error.hint))?;
        Ok(Self::ApplyConfig {
            config: Arc::new(config),
            revision: request.revision,
        })
    }
}

impl TryFrom<v1::ListTeamsRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::ListTeamsRequest) -> Result<Self, DecodeError> {
        Ok(Self::ListTeams)
    }
}

impl TryFrom<v1::GetTeamUsageRequest> for Request {
    type Error = DecodeError;

    fn try_from(request: v1::GetTeamUsageRequest) -> Result<Self, DecodeError> {
        let (from_ms, to_ms) = (request.from_ms, request.to_ms.unwrap_or(u64::MAX));
        if to_ms <= from_ms {
            return Err(DecodeError::new(
                "to_ms",
                "is not after the start",
                "give a later end",
            ));
        }
        Ok(Self::GetTeamUsage { from_ms, to_ms })
    }
}

impl TryFrom<Response> for v1::GetConfigResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Config { config, revision } = response else {
            return Err(into_error(response));
        };
        let config = Some((*config).into());
        Ok(Self { config, revision })
    }
}

impl TryFrom<Response> for v1::ListTeamsResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Teams(teams) = response else {
            return Err(into_error(response));
        };
        let teams = teams.into_iter().map(Into::into).collect();
        Ok(Self { teams })
    }
}

impl TryFrom<Response> for v1::TeamUsage {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::TeamUsage(usage) = response else {
            return Err(into_error(response));
        };
        Ok(Self {
            from_ms: usage.from_ms,
            to_ms: usage.to_ms,
            rows: usage.rows.into_iter().map(Into::into).collect(),
        })
    }
}

impl From<v1::TeamUsage> for TeamUsage {
    fn from(usage: v1::TeamUsage) -> Self {
        Self {
            from_ms: usage.from_ms,
            to_ms: usage.to_ms,
            rows: usage.rows.into_iter().map(Into::into).collect(),
        }
    }
}
