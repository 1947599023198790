//! What was submitted.

use berth_types::notifications::{Notify, origin_of};
use berth_types::{
    ArraySpec, Batch, GpuBinding, GroupSpec, HeldFor, JobSpec, LostNodeRule, Origin, Unmet, Within,
    WorkflowJob,
};
use serde_json::{Value, json};

use super::units::{gpus, seconds};
use crate::timestamp::rfc3339;

/// What was submitted.
pub fn spec_value(spec: &JobSpec) -> Value {
    let groups: Vec<Value> = spec.groups.iter().map(group_value).collect();
    let limit = (spec.time_limit_ms > 0).then(|| seconds(spec.time_limit_ms));
    let watch = spec.checkpoint.watch.as_ref();
    let mut value = json!({
        "name": spec.name,
        "user": spec.user,
        "queue": spec.queue,
        "priority": spec.priority,
        "groups": groups,
        "env": spec.env,
        "work_dir": spec.work_dir,
        "checkpoint": {
            "dir": spec.checkpoint.dir,
            "keep": spec.checkpoint.keep,
            "every_seconds": spec.checkpoint.every_ms.map(seconds),
            "grace_seconds": spec.checkpoint.grace_ms.map(seconds),
            "copies": spec.checkpoint.copies,
            "watch": watch.map(|watch| &watch.pattern),
            "complete": watch.map(|watch| &watch.complete).filter(|file| !file.is_empty()),
            "resume": spec.checkpoint.resume,
            "from_jobs": spec.checkpoint.inherits.as_ref().map(|own| Vec::from_iter(own.from_jobs.iter().map(ToString::to_string))),
        },
        "restart": restart_value(&spec.restart),
        "time_limit_seconds": limit,
        "expected_seconds": (spec.expected_ms > 0).then(|| seconds(spec.expected_ms)),
        "grace_seconds": seconds(spec.grace_ms),
        "start_now": spec.start_now,
        "labels": labels_value(spec),
        "speculation": spec.speculation,
        "borrow": spec.borrow,
        "gradient_compression": spec.gradient_compression.map(berth_types::Compression::name),
        "share_gpus": spec.share_gpus,
        "notify": spec.notify.as_deref().map(notify_value),
        "service": spec.service.as_deref().map(super::service::spec_value),
        "array": spec.array.as_deref().map(array_value),
        "after": spec.starts.after.iter().map(|d| format!("{}:{}", d.job, d.when.name())).collect::<Vec<_>>(),
        "if_unmet": match spec.starts.unmet {
            Unmet::End => "end",
            Unmet::Hold => "hold",
        },
        "one_at_a_time": spec.starts.one_at_a_time,
        "begin_at": (spec.starts.begin_ms > 0).then(|| rfc3339(spec.starts.begin_ms)),
        "hold": spec.starts.held,
        "workflow": spec.starts.workflow,
        "ends_with": spec.ends_with,
        "gpu_binding": match spec.tasks.gpu_binding {
            GpuBinding::Task => "task",
            GpuBinding::Node => "node",
        },
        "slurm_env": !spec.tasks.without_slurm,
        "allocation": spec.tasks.allocation,
        "setup": setup_value(spec),
        "booking": spec.booking,
        "batch": spec.batch.as_deref().map(batch_value),
        "launcher": spec.launcher,
        "origin": spec.origin.as_deref().map(origin_value),
        "dashboard": spec.dashboard_port(),
        "signal": spec.tasks.signal.map(|signal| json!({
            "number": signal.signal,
            "before_seconds": seconds(signal.before_ms),
        })),
    });
    value["pods"] = spec.pods.as_deref().map(pods_value).into();
    value["preemptible"] = spec.preemptible.into();
    value["after_one_of"] = spec.starts.one_of.into();
    value["after_delay_seconds"] = json!(seconds(spec.starts.delay_ms));
    value
}

fn restart_value(restart: &berth_types::RestartSpec) -> Value {
    json!({
        "max_restarts": restart.max_restarts,
        "backoff_seconds": seconds(restart.backoff_ms),
        "on_lost_node": match restart.on_lost_node {
            LostNodeRule::Restart => "restart",
            LostNodeRule::Fence => "fence",
            LostNodeRule::Wait => "wait",
        },
        "hang_timeout_seconds": restart.hang_timeout_ms.map(seconds),
        "standby": restart.standby,
        "cure_slow": restart.cure_slow,
        "after_time_limit": restart.after_time_limit,
        "requeue": restart.requeue,
        "change_gpu_type": restart.change_gpu_type,
    })
}

/// The same before a submission: `after` also has the names that masters have yet to look up.
pub fn job_value(job: &WorkflowJob) -> Value {
    let mut value = spec_value(&job.spec);
    if let Some(after) = value["after"].as_array_mut() {
        let named = job.after.iter();
        after.extend(named.map(|d| format!("{}:{}", d.name, d.when.name()).into()));
    }
    value
}

/// A webhook's path is a secret, and left out.
pub fn notify_value(notify: &Notify) -> Value {
    let to = notify.to.iter().map(|to| origin_of(to).unwrap_or(to));
    json!({
        "on": Vec::from_iter(notify.on.iter().map(|one| one.name())),
        "to": Vec::from_iter(to),
        "wait_seconds": seconds(notify.wait_ms),
        "idle_seconds": seconds(notify.idle_ms),
    })
}

fn array_value(array: &ArraySpec) -> Value {
    json!({
        "indices": array.indices.to_string(),
        "count": array.len(),
        "limit": array.limit,
        "max_failures": (array.max_failures > 0).then_some(array.max_failures),
        "parameters": array.axes.iter().flat_map(|axis| &axis.names).collect::<Vec<_>>(),
        "axes": array.axes,
    })
}

/// The script and its variables are never shown.
fn batch_value(batch: &Batch) -> Value {
    json!({
        "held_for": match batch.held_for {
            HeldFor::Script => "script",
            HeldFor::Step => "step",
            HeldFor::Caller => "caller",
        },
        "submit_host": batch.submit_host,
        "submit_line": batch.submit_line,
        "components": batch.components,
    })
}

fn origin_value(origin: &Origin) -> Value {
    json!({
        "directory": origin.directory,
        "umask": origin.umask.map(|umask| format!("{umask:03o}")),
        "input": origin.input.is_some(),
        "terminal": origin.terminal.is_some(),
    })
}

/// With the settings that 0.1.0 showed there.
pub(super) fn labels_value(spec: &JobSpec) -> Value {
    let labels = spec.told_labels();
    Value::Object(labels.map(|(label, text)| (label, text.into())).collect())
}

fn group_value(g: &GroupSpec) -> Value {
    let r = &g.resources;
    json!({
        "name": g.name,
        "command": g.command,
        "min_workers": g.min_workers,
        "max_workers": g.max_workers,
        "sizes": g.sizes,
        "workers_per_node": (r.per_node > 0).then_some(r.per_node),
        "gang": g.gang,
        "resources": {
            "gpus": gpus(r.milligpu.into()),
            "cpus": gpus(r.millicpu.into()),
            "cpus_by_gpus": r.cpus_by_gpus,
            "memory_bytes": r.mem_bytes,
            "gpu_types": r.gpu_types,
            "gpu_memory_bytes": r.gpu_mem_bytes,
            "ports": r.ports,
            "counted": r.counted,
        },
        "node_labels": g.node_labels,
        "nodes": g.nodes,
        "exclude_nodes": g.exclude_nodes,
        "within": g.within.map(Within::name),
        "layout": g.layout,
        "role": role_value(g),
    })
}

fn role_value(group: &GroupSpec) -> Option<Value> {
    let role = group.role.as_ref()?;
    let check = |check: &berth_types::Check| match check {
        berth_types::Check::Port => json!("port"),
        other => super::service::check_value(other),
    };
    Some(json!({
        "launcher": role.launcher,
        "env": role.env,
        "world": if group.has_own_world() { "group" } else { "job" },
        "after": role.after,
        "ready": role.ready.as_ref().map(check),
        "live": role.live.as_ref().map(check),
        "start_timeout_seconds": seconds(group.start_timeout_ms()),
    }))
}

fn setup_value(spec: &JobSpec) -> Option<Value> {
    let setup = spec.setup.as_ref()?;
    let image = setup.image.as_ref();
    Some(json!({
        "output": setup.output,
        "error": setup.error,
        "append": setup.append,
        "upload": setup.upload,
        "download": setup.download,
        "datasets": setup.datasets,
        "secrets": setup.secrets,
        "secret_files": setup.secret_files,
        "image": image.map(|image| &image.source),
        "pinned": image.map(|image| &image.pinned),
        "mounts": image.map(|image| &image.mounts),
        "account": setup.account,
    }))
}

fn pods_value(pods: &berth_types::pods::Pods) -> Value {
    let members = pods
        .members
        .iter()
        .filter(|pod| !pod.is_vacant)
        .map(|pod| json!({ "name": pod.name, "uid": pod.uid }));
    json!({ "namespace": pods.namespace, "members": Vec::from_iter(members) })
}
