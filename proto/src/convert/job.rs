//! Protobuf conversions for job specs. Decoding fills in the defaults of absent fields.

use std::sync::Arc;

use berth_types::inheritance::CheckpointInheritance;
use berth_types::{
    AdmissionNeeds, CheckpointSpec, GroupSpec, JobSpec, LostNodePolicy, RestartSpec, StartRules,
    TaskRules, WorkerResources,
};

use super::{DecodeError, decode_list, decode_u16, encode_list, optional, rules};
use crate::v1;

pub(super) fn encode_lost_node(rule: LostNodePolicy) -> i32 {
    let rule = match rule {
        LostNodePolicy::Restart => v1::LostNodeRule::Restart,
        LostNodePolicy::Fence => v1::LostNodeRule::Fence,
        LostNodePolicy::Wait => v1::LostNodeRule::Wait,
    };
    rule.into()
}

pub(super) fn decode_lost_node(rule: i32, field: &str) -> Result<LostNodePolicy, DecodeError> {
    match v1::LostNodeRule::try_from(rule) {
        Ok(v1::LostNodeRule::Unspecified) => Ok(LostNodePolicy::default()),
        Ok(v1::LostNodeRule::Restart) => Ok(LostNodePolicy::Restart),
        Ok(v1::LostNodeRule::Fence) => Ok(LostNodePolicy::Fence),
        Ok(v1::LostNodeRule::Wait) => Ok(LostNodePolicy::Wait),
        Err(_) => Err(DecodeError::unknown(field, rule)),
    }
}

impl From<&WorkerResources> for v1::Resources {
    fn from(r: &WorkerResources) -> Self {
        Self {
            milligpu: r.milligpu,
            millicpu: r.millicpu,
            mem_bytes: r.mem_bytes,
            gpu_types: r.gpu_types.clone(),
            gpu_mem_bytes: r.gpu_mem_bytes,
            ports: r.ports,
            cpus_by_gpus: r.cpus_by_gpus,
            slice_milligpu: r.slice_milligpu,
            per_node: r.per_node,
            counted: r.counted.as_map().clone(),
        }
    }
}

impl From<v1::Resources> for WorkerResources {
    fn from(r: v1::Resources) -> Self {
        Self {
            milligpu: r.milligpu,
            millicpu: r.millicpu,
            mem_bytes: r.mem_bytes,
            gpu_types: r.gpu_types,
            gpu_mem_bytes: r.gpu_mem_bytes,
            ports: r.ports,
            cpus_by_gpus: r.cpus_by_gpus,
            slice_milligpu: r.slice_milligpu,
            per_node: r.per_node,
            counted: r.counted.into_iter().collect(),
        }
    }
}

impl From<&GroupSpec> for v1::GroupSpec {
    fn from(g: &GroupSpec) -> Self {
        Self {
            name: g.name.clone(),
            command: g.command.clone(),
            sizes: g.sizes.clone(),
            role: g.role.as_deref().map(Into::into),
            min_workers: g.min_workers,
            max_workers: Some(g.max_workers),
            gang: Some(g.gang),
            resources: Some((&g.resources).into()),
            node_labels: g.node_labels.clone(),
            nodes: g.nodes.clone(),
            exclude_nodes: g.exclude_nodes.clone(),
            within: rules::encode_within(g.within),
            layout: g.layout.as_deref().cloned().map(Into::into),
        }
    }
}

impl TryFrom<v1::GroupSpec> for GroupSpec {
    type Error = DecodeError;

    fn try_from(g: v1::GroupSpec) -> Result<Self, DecodeError> {
        Ok(Self {
            name: g.name,
            command: g.command,
            min_workers: g.min_workers,
            max_workers: g.max_workers.unwrap_or(g.min_workers),
            sizes: g.sizes,
            role: optional(g.role, "role")?.map(Arc::new),
            gang: g.gang.unwrap_or(true),
            resources: g.resources.map(WorkerResources::from).unwrap_or_default(),
            node_labels: g.node_labels,
            nodes: g.nodes,
            exclude_nodes: g.exclude_nodes,
            within: rules::decode_within(g.within)?,
            needs: AdmissionNeeds::default(),
            layout: g.layout.map(|layout| Arc::new(layout.into())),
        })
    }
}

impl From<&CheckpointSpec> for v1::CheckpointSpec {
    fn from(c: &CheckpointSpec) -> Self {
        Self {
            dir: c.dir.clone(),
            keep: Some(c.keep),
            every_ms: c.every_ms,
            grace_ms: c.grace_ms,
            copies: c.copies,
            watch: c.watch.as_deref().map(Into::into),
            resume: c.resume.clone(),
            from_jobs: c
                .inherits
                .iter()
                .flat_map(|inherits| &inherits.from_jobs)
                .map(|job| job.0)
                .collect(),
        }
    }
}

impl From<v1::CheckpointSpec> for CheckpointSpec {
    fn from(c: v1::CheckpointSpec) -> Self {
        Self {
            dir: c.dir,
            keep: c.keep.unwrap_or(CheckpointSpec::default().keep),
            every_ms: c.every_ms,
            grace_ms: c.grace_ms,
            copies: c.copies,
            watch: c.watch.map(|watch| Arc::new(watch.into())),
            resume: c.resume,
            inherits: (!c.from_jobs.is_empty()).then(|| {
                Arc::new(CheckpointInheritance {
                    from_jobs: c.from_jobs.into_iter().map(berth_types::JobId).collect(),
                    checkpoints: Vec::new(),
                })
            }),
        }
    }
}

impl From<&RestartSpec> for v1::RestartSpec {
    fn from(r: &RestartSpec) -> Self {
        Self {
            max_restarts: Some(r.max_restarts),
            backoff_ms: Some(r.backoff_ms),
            on_lost_node: encode_lost_node(r.on_lost_node),
            hang_timeout_ms: r.hang_timeout_ms,
            cure_slow: r.cure_slow,
            after_time_limit: r.after_time_limit,
            standby: r.standby,
            requeue: r.requeue,
            change_gpu_type: r.change_gpu_type,
        }
    }
}

impl TryFrom<v1::RestartSpec> for RestartSpec {
    type Error = DecodeError;

    fn try_from(r: v1::RestartSpec) -> Result<Self, DecodeError> {
        let default = RestartSpec::default();
        Ok(Self {
            max_restarts: r.max_restarts.unwrap_or(default.max_restarts),
            backoff_ms: r.backoff_ms.unwrap_or(default.backoff_ms),
            on_lost_node: decode_lost_node(r.on_lost_node, "on_lost_node")?,
            hang_timeout_ms: r.hang_timeout_ms,
            cure_slow: r.cure_slow,
            after_time_limit: r.after_time_limit,
            standby: r.standby,
            requeue: r.requeue,
            change_gpu_type: r.change_gpu_type,
        })
    }
}

impl From<&JobSpec> for v1::JobSpec {
    fn from(s: &JobSpec) -> Self {
        Self {
            name: s.name.clone(),
            user: s.user.clone(),
            queue: s.queue.clone(),
            priority: s.priority,
            groups: encode_list(&s.groups),
            env: s.env.clone(),
            work_dir: s.work_dir.clone(),
            checkpoint: Some((&s.checkpoint).into()),
            restart: Some((&s.restart).into()),
            time_limit_ms: s.time_limit_ms,
            expected_ms: s.expected_ms,
            grace_ms: Some(s.grace_ms),
            start_now: s.start_now,
            labels: s.labels_with_legacy().collect(),
            speculation: s.speculation,
            share_gpus: s.share_gpus,
            service: s.service.as_deref().map(Into::into),
            borrow: s.borrow,
            preemptible: s.preemptible,
            requested: s.requested.as_deref().map(Into::into),
            gradient_compression: super::resizing::encode_compression(s.gradient_compression),
            notify: s.notify.as_deref().map(Into::into),
            array: s.array.as_deref().map(Into::into),
            starts: (s.starts != StartRules::default()).then(|| (&s.starts).into()),
            ends_with: s.ends_with.clone(),
            tasks: (s.tasks != TaskRules::default()).then(|| (&s.tasks).into()),
            setup: s.setup.as_deref().map(Into::into),
            launcher: s.launcher.as_deref().map(Into::into),
            origin: s.origin.as_deref().map(Into::into),
            dashboard: s.dashboard.map(Into::into),
            batch: s.batch.as_deref().map(Into::into),
            booking: s.accounting.as_deref().cloned().map(Into::into),
            pods: s.pods.as_deref().cloned().map(Into::into),
        }
    }
}

impl TryFrom<v1::JobSpec> for JobSpec {
    type Error = DecodeError;

    fn try_from(s: v1::JobSpec) -> Result<Self, DecodeError> {
        let default = JobSpec::default();
        let queue = if s.queue.is_empty() {
            default.queue
        } else {
            s.queue
        };
        let mut spec = Self {
            name: s.name,
            user: s.user,
            queue,
            priority: s.priority,
            groups: decode_list(s.groups, "groups")?,
            env: s.env,
            work_dir: s.work_dir,
            checkpoint: s.checkpoint.map(CheckpointSpec::from).unwrap_or_default(),
            restart: optional(s.restart, "restart")?.unwrap_or_default(),
            time_limit_ms: s.time_limit_ms,
            expected_ms: s.expected_ms,
            grace_ms: s.grace_ms.unwrap_or(default.grace_ms),
            start_now: s.start_now,
            labels: s.labels.into(),
            speculation: s.speculation,
            share_gpus: s.share_gpus,
            service: s.service.map(|service| Arc::new(service.into())),
            borrow: s.borrow,
            preemptible: s.preemptible,
            authorization: None,
            requested: s.requested.map(|requested| Arc::new(requested.into())),
            gradient_compression: super::resizing::decode_compression(s.gradient_compression)?,
            notify: optional(s.notify, "notify")?.map(Arc::new),
            array: optional(s.array, "array")?.map(Box::new),
            starts: optional(s.starts, "starts")?.unwrap_or_default(),
            ends_with: s.ends_with,
            tasks: optional(s.tasks, "tasks")?.unwrap_or_default(),
            setup: s.setup.map(|setup| Arc::new(setup.into())),
            launcher: optional(s.launcher, "launcher")?.map(Arc::new),
            origin: optional(s.origin, "origin")?.map(Arc::new),
            batch: optional(s.batch, "batch")?.map(Arc::new),
            accounting: s.booking.map(|accounting| Arc::new(accounting.into())),
            pods: s.pods.map(|pods| Arc::new(pods.into())),
            dashboard: s
                .dashboard
                .map(|port| decode_u16(port, "dashboard"))
                .transpose()?,
        };
        spec.migrate_legacy_labels();
        Ok(spec)
    }
}
