//! Queues and reservations.

use berth_api::{Request, Response};
use berth_types::{
    ApiError, NO_LIMIT, QueueChange, QueueRules, QueueState, QueueTerms, QueueView, Sharing, Window,
};

use super::response::unexpected;
use super::{DecodeError, list, named, wire};
use crate::v1;

fn name_from(name: String) -> Result<String, DecodeError> {
    if name.is_empty() {
        return Err(DecodeError::new("name", "empty", "give a queue's name"));
    }
    Ok(name)
}

fn sharing_from(number: i32) -> Result<Sharing, DecodeError> {
    named(&Sharing::ALL, number, "share_gpus")
}

impl v1::SetQueueRequest {
    /// A change of a queue's rules.
    pub fn new(name: &str, change: &QueueChange) -> Self {
        let names = |all: &Option<Vec<String>>| {
            all.clone()
                .map(|names| v1::set_queue_request::Users { names })
        };
        Self {
            name: name.to_owned(),
            quota_milligpu: change.quota_milligpu,
            weight: change.weight,
            limit_milligpu: change.limit_milligpu.filter(|limit| *limit != NO_LIMIT),
            unlimited: change.limit_milligpu == Some(NO_LIMIT),
            time_limit_ms: change.time_limit_ms,
            max_priority: change.max_priority,
            idle_limit_ms: change.idle_limit_ms,
            share_gpus: change.share_gpus.map(|sharing| sharing as i32),
            users: names(&change.users),
            nodes: names(&change.nodes),
            node_labels: (change.node_labels.clone())
                .map(|labels| v1::set_queue_request::Labels { labels }),
            is_default: change.is_default,
            default_time_ms: change.default_time_ms,
            mem_per_cpu_bytes: change.mem_per_cpu_bytes,
            accounts: names(&change.accounts),
            qos: names(&change.qos),
            user_limit_milligpu: change.user_limit_milligpu,
            user_limit_jobs: change.user_limit_jobs,
            fair_share: change.fair_share,
            min_run_ms: change.min_run_ms,
            max_delay_ms: change.max_delay_ms,
        }
    }
}

impl TryFrom<v1::SetQueueRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::SetQueueRequest) -> Result<Self, DecodeError> {
        if r.unlimited && r.limit_milligpu.is_some() {
            let hint = "set one of limit_milligpu and unlimited";
            return Err(DecodeError::new("unlimited", "there is a limit, too", hint));
        }
        Ok(Request::SetQueue {
            name: name_from(r.name)?,
            change: QueueChange {
                quota_milligpu: r.quota_milligpu,
                weight: r.weight,
                limit_milligpu: r.unlimited.then_some(NO_LIMIT).or(r.limit_milligpu),
                time_limit_ms: r.time_limit_ms,
                max_priority: r.max_priority,
                users: r.users.map(|users| users.names),
                idle_limit_ms: r.idle_limit_ms,
                nodes: r.nodes.map(|all| all.names),
                node_labels: r.node_labels.map(|all| all.labels),
                is_default: r.is_default,
                default_time_ms: r.default_time_ms,
                mem_per_cpu_bytes: r.mem_per_cpu_bytes,
                accounts: r.accounts.map(|all| all.names),
                qos: r.qos.map(|all| all.names),
                user_limit_milligpu: r.user_limit_milligpu,
                user_limit_jobs: r.user_limit_jobs,
                fair_share: r.fair_share,
                min_run_ms: r.min_run_ms,
                max_delay_ms: r.max_delay_ms,
                share_gpus: r.share_gpus.map(sharing_from).transpose()?,
            },
        })
    }
}

impl TryFrom<v1::DeleteQueueRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::DeleteQueueRequest) -> Result<Self, DecodeError> {
        let name = name_from(r.name)?;
        Ok(Request::DeleteQueue { name })
    }
}

impl TryFrom<v1::ListQueuesRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::ListQueuesRequest) -> Result<Self, DecodeError> {
        Ok(Request::ListQueues)
    }
}

impl From<&QueueView> for v1::Queue {
    fn from(q: &QueueView) -> Self {
        let limit = q.rules.limit_milligpu;
        Self {
            name: q.name.clone(),
            quota_milligpu: q.rules.quota_milligpu,
            weight: q.rules.weight,
            limit_milligpu: (limit != NO_LIMIT).then_some(limit),
            used_milligpu: q.used_milligpu,
            pending: q.pending,
            served_per_mille: q.served_per_mille,
            time_limit_ms: q.terms.time_limit_ms,
            max_priority: q.terms.max_priority,
            users: q.terms.users.clone(),
            idle_limit_ms: q.terms.idle_limit_ms,
            averages: q.averages.clone(),
            nodes: q.terms.nodes.clone(),
            node_labels: q.terms.node_labels.clone(),
            is_default: q.terms.is_default,
            default_time_ms: q.terms.default_time_ms,
            mem_per_cpu_bytes: q.terms.mem_per_cpu_bytes,
            accounts: q.terms.accounts.clone(),
            qos: q.terms.qos.clone(),
            user_limit_milligpu: q.terms.user_limit_milligpu,
            user_limit_jobs: q.terms.user_limit_jobs,
            fair_share: q.terms.fair_share,
            min_run_ms: q.terms.min_run_ms,
            max_delay_ms: q.terms.max_delay_ms,
            share_gpus: q.terms.share_gpus as i32,
            state: q.terms.state as i32,
            cpus_per_gpu: q.terms.cpus_per_gpu,
            mem_per_gpu_bytes: q.terms.mem_per_gpu_bytes,
            groups: q.terms.groups.clone(),
            denied_accounts: q.terms.denied_accounts.clone(),
            denied_qos: q.terms.denied_qos.clone(),
            limits_qos: q.terms.limits_qos.clone(),
            job_limit: q.terms.job_limit.clone(),
            tier: q.terms.tier,
            preemptible: q.terms.preemptible,
            admins_raise: q.terms.admins_raise,
            strict_backfill: q.terms.strict_backfill,
            strict_fair_share: q.terms.strict_fair_share,
        }
    }
}

impl TryFrom<v1::Queue> for QueueView {
    type Error = DecodeError;

    fn try_from(q: v1::Queue) -> Result<Self, DecodeError> {
        Ok(Self {
            name: name_from(q.name)?,
            rules: QueueRules {
                quota_milligpu: q.quota_milligpu,
                weight: q.weight,
                limit_milligpu: q.limit_milligpu.unwrap_or(NO_LIMIT),
            },
            used_milligpu: q.used_milligpu,
            pending: q.pending,
            served_per_mille: q.served_per_mille,
            averages: q.averages,
            terms: QueueTerms {
                time_limit_ms: q.time_limit_ms,
                max_priority: q.max_priority,
                users: q.users,
                idle_limit_ms: q.idle_limit_ms,
                nodes: q.nodes,
                node_labels: q.node_labels,
                is_default: q.is_default,
                default_time_ms: q.default_time_ms,
                mem_per_cpu_bytes: q.mem_per_cpu_bytes,
                accounts: q.accounts,
                qos: q.qos,
                user_limit_milligpu: q.user_limit_milligpu,
                user_limit_jobs: q.user_limit_jobs,
                fair_share: q.fair_share,
                fair_share_off: false,
                min_run_ms: q.min_run_ms,
                max_delay_ms: q.max_delay_ms,
                share_gpus: sharing_from(q.share_gpus)?,
                state: named(&QueueState::ALL, q.state, "state")?,
                cpus_per_gpu: q.cpus_per_gpu,
                mem_per_gpu_bytes: q.mem_per_gpu_bytes,
                groups: q.groups,
                denied_accounts: q.denied_accounts,
                denied_qos: q.denied_qos,
                limits_qos: q.limits_qos,
                job_limit: q.job_limit,
                tier: q.tier,
                preemptible: q.preemptible,
                admins_raise: q.admins_raise,
                strict_backfill: q.strict_backfill,
                strict_fair_share: q.strict_fair_share,
            },
        })
    }
}

impl TryFrom<v1::ListQueuesResponse> for Vec<QueueView> {
    type Error = DecodeError;

    fn try_from(r: v1::ListQueuesResponse) -> Result<Self, DecodeError> {
        list(r.queues, "queues")
    }
}

impl TryFrom<Response> for v1::ListQueuesResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Queues(queues) => Ok(Self {
                queues: wire(&queues),
            }),
            other => Err(unexpected(other)),
        }
    }
}

impl From<Window> for v1::Reservation {
    fn from(w: Window) -> Self {
        Self {
            name: w.name,
            from_ms: w.from_ms,
            until_ms: w.until_ms,
            nodes: w.nodes,
            users: w.users,
            accounts: w.accounts,
            maintenance: w.maintenance,
            repeat_ms: w.repeat_ms,
        }
    }
}

impl From<v1::Reservation> for Window {
    fn from(r: v1::Reservation) -> Self {
        Self {
            name: r.name,
            from_ms: r.from_ms,
            until_ms: r.until_ms,
            nodes: r.nodes,
            users: r.users,
            accounts: r.accounts,
            maintenance: r.maintenance,
            repeat_ms: r.repeat_ms,
        }
    }
}

impl TryFrom<v1::Reservation> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::Reservation) -> Result<Self, DecodeError> {
        Ok(Request::SetWindow(std::sync::Arc::new(r.into())))
    }
}

impl TryFrom<v1::DeleteReservationRequest> for Request {
    type Error = DecodeError;

    fn try_from(r: v1::DeleteReservationRequest) -> Result<Self, DecodeError> {
        Ok(Request::DeleteWindow(r.name))
    }
}

impl TryFrom<v1::ListReservationsRequest> for Request {
    type Error = DecodeError;

    fn try_from(_: v1::ListReservationsRequest) -> Result<Self, DecodeError> {
        Ok(Request::ListWindows)
    }
}

impl TryFrom<Response> for v1::ListReservationsResponse {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        match response {
            Response::Windows(all) => Ok(Self {
                reservations: all.into_iter().map(Into::into).collect(),
            }),
            other => Err(unexpected(other)),
        }
    }
}
