//! `--json`, in the shapes of Slurm's `data_parser/v0.0.42`.

use std::collections::BTreeSet;

use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::{Indices, StepRecord, TaskPlacement, hostlist};
use serde_json::{Map, Value, json};

use super::Site;
use super::json_defaults::filled;
use super::nodes::{Cluster, Node, Partition};
use super::rows::{Row, step_state};
use super::sacct::Entry;
use super::scontrol::named;
use super::units::or;
use crate::options::Options;
use crate::{Refusal, VERSION};

/// Texts of a job: the key, and the field.
const TEXTS: &str = "account:Account allocating_node:AllocNodes batch_host:BatchHost cluster:Cluster command:Command comment:Comment dependency:Dependency
    excluded_nodes:ExcNodes features:Feature group_name:GroupName name:Name nodes:NodeList partition:Partition qos:QOS required_nodes:ReqNodes
    resv_name:Reservation state_reason:Reason tres_per_job:tres-per-job tres_per_node:tres-per-node tres_per_task:tres-per-task tres_req_str:tres-alloc
    cpus_per_tres:cpus-per-tres memory_per_tres:mem-per-tres user_name:UserName wckey:WCKey current_working_directory:WorkDir
    extra:Extra network:Network prefer:Prefer tres_bind:tres-bind tres_freq:tres-freq tres_per_socket:tres-per-socket";

/// The whole answer, with a list under this key.
pub fn answer(key: &str, list: Vec<Value>, site: &Site) -> String {
    let version = Vec::from_iter(VERSION.split('.'));
    let all = json!({
        key: list,
        "last_update": seconds(Some(site.now_ms)),
        "last_backfill": number(None::<u64>),
        "meta": {
            "plugin": {"data_parser": "data_parser/v0.0.42", "accounting_storage": "accounting_storage/slurmdbd"},
            "client": {"user": site.user},
            "slurm": {"version": {"major": version[0], "minor": version[1], "micro": version[2]}, "release": VERSION, "cluster": CLUSTER_NAME},
        },
        "errors": [],
        "warnings": [],
    });
    format!("{all:#}\n")
}

fn number(value: Option<impl Into<u64>>) -> Value {
    json!({"set": value.is_some(), "infinite": false, "number": value.map_or(0, Into::into)})
}

fn seconds(ms: Option<u64>) -> Value {
    number(Some(ms.unwrap_or(0) / 1_000))
}

/// In minutes.
fn limit(ms: u64) -> Value {
    json!({"set": ms > 0, "infinite": ms == 0, "number": ms.div_ceil(60_000)})
}

fn mib(bytes: u64) -> Value {
    number(Some(bytes >> 20).filter(|mib| *mib > 0))
}

fn exit((code, signal): (u32, u32)) -> Value {
    let status = match (code, signal) {
        (0, 0) => "SUCCESS",
        (_, 0) => "ERROR",
        _ => "SIGNALED",
    };
    let id = Some(signal).filter(|id| *id > 0);
    json!({"status": [status], "return_code": number(Some(code).filter(|_| id.is_none())), "signal": {"id": number(id), "name": ""}})
}

/// For `squeue` and `scontrol show job`.
pub fn job(row: &Row<'_>, site: &Site) -> Value {
    let (job, layout, ids, has_run) = (
        row.job,
        row.layout(),
        site.accounts.get(&row.job.spec.user),
        row.run().is_some(),
    );
    let Value::Object(mut all) = json!({
        "job_id": job.id.0,
        "job_state": [row.state()],
        "state_description": job.reason_text,
        "array_job_id": number(Some(row.array_id().unwrap_or_default().0)),
        "array_task_id": number(row.index()),
        "array_max_tasks": number(Some(row.throttle)),
        "array_task_string": row.tasks().filter(|_| row.index().is_none()).unwrap_or_default(),
        "het_job_id": number(Some(row.component.map_or(0, |_| job.id.0))),
        "het_job_offset": number(Some(row.component.unwrap_or(0) as u64)),
        "batch_flag": row.bare(site, "BatchFlag") == "1",
        "requeue": job.spec.restart.requeue != Some(false),
        "hold": row.is_held(),
        "user_id": ids.map(|ids| ids.uid),
        "group_id": ids.map(|ids| ids.gid),
        "priority": number(Some(row.priority())),
        "restart_cnt": row.bare(site, "RestartCnt").parse::<u32>().unwrap_or(0),
        "exit_code": exit(row.exit()),
        "derived_exit_code": exit(row.derived_exit()),
        "time_limit": limit(job.spec.time_limit_ms),
        "memory_per_node": mib(layout.mem_per_node_bytes),
        "memory_per_cpu": mib(layout.mem_per_cpu_bytes),
        "tres_alloc_str": if has_run { row.tres(site) } else { String::new() },
        "standard_input": row.filled(&row.input()),
        "standard_output": row.filled(&row.output(false)),
        "standard_error": row.filled(&or(row.output(true), &row.output(false))),
        "job_resources": has_run.then(|| resources(row)),
        "gres_detail": gres_detail(row),
        "nice": job.spec.priority.min(0).unsigned_abs(),
    }) else {
        return Value::Null;
    };
    let times = [
        ("submit", Some(job.submitted_ms)),
        ("eligible", row.eligible_ms()),
        ("accrue", row.eligible_ms()),
        ("start", row.start_ms()),
        ("end", row.end_ms()),
    ];
    all.extend(times.map(|(name, ms)| (format!("{name}_time"), seconds(ms))));
    let counts = [
        ("cpus", row.total().cpus),
        ("node_count", row.node_count()),
        ("tasks", row.task_count()),
        ("cpus_per_task", layout.cpus_per_task.max(1)),
        ("tasks_per_node", layout.tasks_per_node),
        ("billable_tres", row.total().cpus),
        ("max_nodes", layout.max_nodes),
        (
            "minimum_cpus_per_node",
            row.bare(site, "MinCPUs").parse().unwrap_or(1),
        ),
    ];
    all.extend(counts.map(|(name, count)| (name.to_owned(), number(Some(count)))));
    all.extend(
        TEXTS
            .split_whitespace()
            .filter_map(|pair| pair.split_once(':'))
            .map(|(key, field)| (key.to_owned(), row.bare(site, field).into())),
    );
    filled("job", with_requirements(row, site, all.into()))
}

fn with_requirements(row: &Row<'_>, site: &Site, mut job: Value) -> Value {
    job["deadline"] = number(row.deadline_ms().map(|ms| ms / 1_000));
    job["time_minimum"] = number(row.min_time_s().map(|seconds| seconds / 60));
    job["minimum_tmp_disk_per_node"] = mib(row.scratch_bytes());
    job["contiguous"] = (row.bare(site, "Contiguous") == "1").into();
    job
}

/// The answer of `squeue --steps` and `scontrol show step`.
pub fn running_steps(
    rows: &[Row<'_>],
    selection: &super::select::Selection,
    site: &Site,
) -> String {
    let record = |(row, step): (&Row<'_>, &StepRecord)| {
        let text = |name| super::squeue::step_fact(row, step, site, name);
        json!({
            "id": text("StepId"),
            "name": step.name,
            "state": [step_state(step)],
            "partition": text("Partition"),
            "user": text("UserName"),
            "nodes": text("Nodes"),
            "number_cpus": step.cpus,
            "number_tasks": step.tasks,
            "start_time": seconds(Some(step.started_ms)),
            "time_limit": limit(step.time_limit_ms),
        })
    };
    let steps = super::squeue::running_steps(rows, selection);
    answer("steps", steps.into_iter().map(record).collect(), site)
}

/// For `scontrol show reservation`.
///
/// # Errors
/// If one is not known.
pub fn reservations(cluster: &Cluster, names: &[String]) -> Result<Vec<Value>, Refusal> {
    let record = |window: &berth_types::Window| {
        let nodes = Vec::from_iter(
            cluster
                .nodes()
                .into_iter()
                .filter(|node| window.covers(node.name())),
        );
        json!({
            "name": window.name,
            "start_time": seconds(Some(window.from_ms)),
            "end_time": seconds(Some(window.until_ms)),
            "node_list": hostlist::fold(nodes.iter().map(Node::name)),
            "node_count": nodes.len(),
            "core_count": nodes.iter().map(Node::cpus).sum::<u32>(),
            "users": window.users.join(","),
            "accounts": window.accounts.join(","),
            "flags": Vec::from_iter(window.maintenance.then_some("MAINT")),
        })
    };
    let all = named(
        cluster.windows.iter().collect(),
        names,
        "Reservation",
        |window| &window.name,
    )?;
    Ok(all.into_iter().map(record).collect())
}

/// Slurm's `used` counts what steps hold, and is 0 in its answers, too.
fn resources(row: &Row<'_>) -> Value {
    let (names, total) = (row.nodes(), row.total());
    let count = names.len().max(1) as u64;
    let node = |(index, name)| {
        json!({
            "index": index,
            "name": name,
            "cpus": {"count": u64::from(total.cpus) / count, "used": 0},
            "memory": {"allocated": (total.mem_bytes >> 20) / count, "used": 0},
            "sockets": [],
        })
    };
    json!({
        "select_type": ["CPU"],
        "cpus": total.cpus,
        "threads_per_core": number(None::<u64>),
        "nodes": {
            "count": names.len(),
            "select_type": ["ONE_ROW"],
            "list": row.node_list(),
            "whole": row.layout().whole_nodes,
            "allocation": Vec::from_iter(names.iter().enumerate().map(node)),
        },
    })
}

/// `gpu:2(IDX:0-1)` for each worker with GPUs.
fn gres_detail(row: &Row<'_>) -> Vec<String> {
    let tasks = row.job.attempt.iter().flat_map(|own| own.workers());
    let places = tasks.map(|task| &task.placement);
    let own = places.filter(|place| {
        !place.gpus.is_empty()
            && row
                .component
                .is_none_or(|at| at == usize::from(place.group))
    });
    let told = |place: &TaskPlacement| {
        let numbers = BTreeSet::from_iter(place.gpus.iter().map(|share| u32::from(share.gpu)));
        format!(
            "gpu:{}(IDX:{})",
            numbers.len(),
            Indices::of_numbers(numbers)
        )
    };
    own.map(told).collect()
}

fn tres(cpus: u32, gpus: u32, mem_bytes: u64, nodes: usize) -> Vec<Value> {
    let all = [
        ("cpu", "", 1, cpus.into()),
        ("mem", "", 2, mem_bytes >> 20),
        ("node", "", 4, nodes as u64),
        ("gres", "gpu", 1_001, gpus.into()),
    ];
    all.into_iter()
        .filter(|own| own.3 > 0)
        .map(
            |(kind, name, id, count)| json!({"type": kind, "name": name, "id": id, "count": count}),
        )
        .collect()
}

fn total(entry: &Entry<'_>) -> Value {
    let ms = entry.usage().map_or(0, |usage| usage.cpu_ms);
    json!({"seconds": ms / 1_000, "microseconds": ms % 1_000 * 1_000})
}

/// For `sacct`.
pub fn record(row: &Row<'_>, options: &Options, site: &Site) -> Value {
    let (job, entry, all) = (
        row.job,
        Entry {
            row,
            step: None,
            site,
            options,
        },
        row.total(),
    );
    let ((from_ms, until_ms), text) = (entry.span_ms(), |name: &str| row.bare(site, name));
    let asked = tres(all.cpus, all.gpus, all.mem_bytes, row.node_count() as usize);
    let steps = row
        .steps()
        .filter(|_| !options.has("allocations"))
        .map(|own| step(row, own, options, site));
    let mut texts = Map::from_iter(
        [
            ("account", "Account"),
            ("cluster", "Cluster"),
            ("constraints", "Feature"),
            ("group", "GroupName"),
            ("name", "Name"),
            ("partition", "Partition"),
            ("qos", "QOS"),
            ("user", "UserName"),
            ("working_directory", "WorkDir"),
            ("stdout", "StdOut"),
            ("stderr", "StdErr"),
        ]
        .map(|(key, field)| (key.to_owned(), text(field).into())),
    );
    let rest = json!({
        "job_id": row.recorded_id().0,
        "array": {"job_id": row.array_id().unwrap_or_default().0, "task_id": number(row.index()), "task": row.tasks().filter(|_| row.index().is_none()).unwrap_or_default()},
        "state": {"current": [row.account_state()], "reason": entry.value("Reason")},
        "comment": {"job": text("Comment")},
        "nodes": entry.value("NodeList"),
        "allocation_nodes": row.node_count(),
        "exit_code": exit(row.exit()),
        "derived_exit_code": exit(row.derived_exit()),
        "time": {
            "submission": job.submitted_ms / 1_000,
            "eligible": row.eligible_ms().unwrap_or(0) / 1_000,
            "start": from_ms.unwrap_or(0) / 1_000,
            "end": until_ms.unwrap_or(0) / 1_000,
            "elapsed": entry.elapsed_s(),
            "suspended": 0,
            "limit": limit(job.spec.time_limit_ms),
            "total": total(&entry),
        },
        "required": {"CPUs": all.cpus, "memory_per_cpu": mib(row.layout().mem_per_cpu_bytes), "memory_per_node": mib(row.layout().mem_per_node_bytes)},
        "tres": {"allocated": if from_ms.is_some() { asked.clone() } else { Vec::new() }, "requested": asked},
        "priority": number(Some(row.priority())),
        "restart_cnt": text("RestartCnt").parse::<u32>().unwrap_or(0),
        "kill_request_user": job.cancelled_by,
        "submit_line": entry.value("SubmitLine"),
        "stdout_expanded": row.filled(&row.output(false)),
        "stderr_expanded": row.filled(&row.output(true)),
        "steps": Vec::from_iter(steps),
    });
    texts.extend(rest.as_object().cloned().unwrap_or_default());
    filled("record", belonging(row, site, texts.into()))
}

/// A record with the names that its job is booked under.
fn belonging(row: &Row<'_>, site: &Site, mut record: Value) -> Value {
    let text = |name: &str| row.bare(site, name);
    record["association"] =
        json!({"account": text("Account"), "cluster": CLUSTER_NAME, "user": text("UserName")});
    record["het"] = json!({"job_id": row.component.map_or(0, |_| row.job.id.0), "job_offset": number(row.component.map(|at| at as u64))});
    record["array"]["limits"]["max"]["running"]["tasks"] = row.throttle.into();
    record["reservation"]["name"] = text("Reservation").into();
    record["wckey"]["wckey"] = text("WCKey").into();
    record["hold"] = row.is_held().into();
    (record["stdin"], record["stdin_expanded"]) =
        (row.input().into(), row.filled(&row.input()).into());
    record
}

fn step(row: &Row<'_>, step: &StepRecord, options: &Options, site: &Site) -> Value {
    let entry = Entry {
        row,
        step: Some(step),
        site,
        options,
    };
    let (nodes, peak) = (
        entry.nodes(),
        entry.usage().map(
            |usage| json!({"type": "mem", "name": "", "id": 2, "count": usage.mem_peak_bytes}),
        ),
    );
    let record = json!({
        "step": {"id": entry.value("JobIDRaw"), "name": step.name},
        "state": [step_state(step)],
        "exit_code": exit(entry.exit()),
        "time": {"start": seconds(Some(step.started_ms)), "end": seconds(step.ended_ms), "elapsed": entry.elapsed_s(), "total": total(&entry)},
        "nodes": {"count": nodes.len(), "range": hostlist::fold_in_order(&nodes), "list": nodes},
        "tasks": {"count": step.tasks},
        "tres": {"allocated": tres(step.cpus, step.gpus, 0, nodes.len()), "requested": {"max": Vec::from_iter(peak)}},
    });
    filled("step", record)
}

/// For `scontrol show node`.
///
/// # Errors
/// If one is not known.
pub fn nodes(cluster: &Cluster, names: &[String]) -> Result<Vec<Value>, Refusal> {
    let partitions = cluster.partitions();
    let node = |node: &Node<'_>| {
        json!({
            "name": node.name(),
            "hostname": node.name(),
            "address": node.view.spec.address,
            "state": node.states(),
            "reason": node.view.reason,
            "partitions": Vec::from_iter(partitions.iter().filter(|own| own.has(node)).map(|own| &own.queue.name)),
            "features": node.features(),
            "active_features": node.features(),
            "gres": node.gres(),
            "gres_used": node.gres_used(),
            "cpus": node.cpus(),
            "effective_cpus": node.cpus(),
            "alloc_cpus": node.used_cpus(),
            "alloc_idle_cpus": node.cpus() - node.used_cpus(),
            "sockets": node.cpus(),
            "cores": 1,
            "threads": 1,
            "real_memory": node.view.spec.mem_bytes >> 20,
            "alloc_memory": node.view.used_mem_bytes >> 20,
            "tres": node.tres(),
            "tres_used": node.tres_used(),
            "reservation": node.window.map_or("", |own| &own.name),
            "version": VERSION,
            "boards": 1,
            "weight": 1,
        })
    };
    Ok(named(cluster.nodes(), names, "Node", |node| node.name())?
        .iter()
        .map(|own| filled("node", node(own)))
        .collect())
}

fn partition(own: &Partition<'_>) -> Value {
    let terms = &own.queue.terms;
    let record = json!({
        "name": own.queue.name,
        "nodes": {"configured": own.node_list(), "total": own.nodes.len()},
        "cpus": {"total": own.cpus()},
        "accounts": {"allowed": terms.accounts.join(","), "deny": terms.denied_accounts.join(",")},
        "groups": {"allowed": terms.groups.join(",")},
        "qos": {"allowed": terms.qos.join(","), "deny": terms.denied_qos.join(","), "assigned": terms.limits_qos},
        "tres": {"configured": own.tres()},
        "defaults": {"job": crate::partition::job_defaults(terms), "time": number(Some(terms.default_time_ms / 60_000).filter(|own| *own > 0)), "partition_memory_per_cpu": mib(terms.mem_per_cpu_bytes)},
        "maximums": {"time": limit(terms.time_limit_ms), "nodes": terms.job_limit.get("nodes").map_or_else(|| limit(0), |most| number(Some(*most)))},
        "partition": {"state": [crate::partition::state(terms)]},
        "priority": {"job_factor": 1, "tier": crate::partition::tier(terms)},
    });
    filled("partition", record)
}

/// For `scontrol show partition`.
///
/// # Errors
/// If one is not known.
pub fn partitions(cluster: &Cluster, names: &[String]) -> Result<Vec<Value>, Refusal> {
    Ok(named(cluster.partitions(), names, "Partition", |own| {
        &own.queue.name
    })?
    .iter()
    .map(partition)
    .collect())
}

/// For `sinfo`.
///
/// # Errors
/// For a list of nodes that is none.
pub fn summary(cluster: &Cluster, options: &Options, site: &Site) -> Result<Vec<Value>, Refusal> {
    let alike = [
        "Partition",
        "StateComplete",
        "CPUs",
        "Memory",
        "Gres",
        "GresUsed",
        "Features",
        "Reason",
    ];
    let line = |line: &super::sinfo::Line<'_>| {
        let first = line.nodes.first()?;
        let sum = |of: fn(&Node<'_>) -> [u32; 3], at: usize| {
            line.nodes.iter().map(|node| of(node)[at]).sum::<u32>()
        };
        let parts = |of| json!({"allocated": sum(of, 0), "idle": sum(of, 1), "other": sum(of, 2), "total": sum(of, 0) + sum(of, 1) + sum(of, 2)});
        let (mut nodes, mut cpus, memory) = (
            parts(|node| node.counts()),
            parts(|node| node.cpu_counts()),
            first.view.spec.mem_bytes >> 20,
        );
        nodes["nodes"] = line.nodes.iter().map(Node::name).collect();
        (cpus["minimum"], cpus["maximum"]) = (first.cpus().into(), first.cpus().into());
        let each = |count: u32| json!({"minimum": count, "maximum": count});
        let record = json!({
            "sockets": each(first.cpus()),
            "cores": each(1),
            "threads": each(1),
            "weight": each(1),
            "partition": partition(&line.partition),
            "node": {"state": first.states()},
            "nodes": nodes,
            "cpus": cpus,
            "memory": {"minimum": memory, "maximum": memory, "allocated": first.view.used_mem_bytes >> 20},
            "features": {"total": first.features().join(","), "active": first.features().join(",")},
            "gres": {"total": first.gres(), "used": first.gres_used()},
            "reason": {"description": first.view.reason},
        });
        Some(filled("summary", record))
    };
    Ok(
        super::sinfo::lines(cluster, &alike, &options.clone().with("exact", ""), site)?
            .iter()
            .filter_map(line)
            .collect(),
    )
}
