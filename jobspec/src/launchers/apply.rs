//! A launcher's file for a role, or for a job that came without a job file, as over gRPC.

use berth_types::{Fault, GroupSpec, JobSpec};
use serde_json::{Value, json};

use super::Launchers;
use super::file::{LauncherFile, SECRET, secret, unusable};
use crate::NoFiles;
use crate::jobfile::{Submitter, read_keys};

/// Takes each of these fields from the launcher if that sets it and the job has the default.
macro_rules! beneath {
    ($own:expr, $set:expr, $unset:expr, $default:expr; $($($field:ident).+),* $(,)?) => {$(
        if $set.$($field).+ != $unset.$($field).+ && $own.$($field).+ == $default.$($field).+ {
            $own.$($field).+.clone_from(&$set.$($field).+);
        }
    )*};
}

/// Gives a job, or one of its groups, the launcher of this file. Its table `job` holds wherever the job has the default,
/// since a spec does not tell that from what was not said.
/// `key` and `job` are those of the submission, and of the job in its workflow.
///
/// # Errors
/// If the file cannot be used.
pub fn adopt(
    spec: &mut JobSpec,
    group: Option<usize>,
    name: &str,
    text: &str,
    key: u128,
    job: &str,
) -> Result<(), Vec<Fault>> {
    let file = LauncherFile::read(name, text).map_err(|e| vec![unusable("its file", &e)]);
    let adopted =
        file.and_then(|file| adopt_file(spec, group, &file, &secret(&format!("{key:032x}"), job)));
    adopted.map_err(|faults| match group {
        Some(index) => faults
            .into_iter()
            .map(|fault| fault.within(&format!("groups[{index}]")))
            .collect(),
        None => faults,
    })
}

pub(crate) fn adopt_file(
    spec: &mut JobSpec,
    group: Option<usize>,
    file: &LauncherFile,
    secret: &str,
) -> Result<(), Vec<Fault>> {
    let submitter = Submitter {
        user: String::new(),
        job_name: String::new(),
        directory: spec.origin.as_ref().map_or("/", |o| &o.directory).into(),
        now: std::time::Duration::ZERO,
        variable: &|_| None,
        secret: String::new(),
        launchers: Launchers::default(),
        files: &NoFiles,
        from_shell: false,
    };
    let mut faults = Vec::new();
    let (mut set, _) = read_keys(&Value::Object(file.job.clone()), &submitter, &mut faults);
    let (unset, _) = read_keys(&json!({}), &submitter, &mut faults);
    if let Some(key) = ["after", "begin"]
        .iter()
        .find(|k| file.job.contains_key(**k))
    {
        faults.push(Fault::new(*key, "needs a job file", "set it in `starts`"));
    }
    if !faults.is_empty() {
        return Err(faults
            .into_iter()
            .map(|f| f.within("launcher.job"))
            .collect());
    }
    let Some(index) = group else {
        lay_beneath(spec, None, &set, &unset);
        file.attach(spec, secret);
        return Ok(());
    };
    if set.tasks.allocation {
        let hint = "for MPI in one group, use the launcher `pmix` or `pmi`";
        return Err(vec![Fault::new(
            "launcher",
            "it takes all workers of a job",
            hint,
        )]);
    }
    if let Some(group) = spec.groups.get_mut(index) {
        let role = std::sync::Arc::make_mut(group.role.get_or_insert_default());
        role.launcher = Some(file.template());
        for (name, value) in std::mem::take(&mut set.env) {
            if !spec.env.contains_key(&name) {
                role.env.entry(name).or_insert(if value == SECRET {
                    secret.to_owned()
                } else {
                    value
                });
            }
        }
        // The job's dashboard is at the first port of rank 0.
        set.dashboard = set.dashboard.filter(|_| index == 0 && role.ready.is_none());
    }
    set.groups[0].gang = true;
    lay_beneath(spec, group, &set, &unset);
    Ok(())
}

/// The keys of a group go to the one with the index `only`, or else to all in the job's world.
fn lay_beneath(spec: &mut JobSpec, only: Option<usize>, set: &JobSpec, unset: &JobSpec) {
    let default = JobSpec::default();
    beneath!(spec, set, unset, default;
        queue, priority, work_dir, time_limit_ms, expected_ms, grace_ms, start_now, speculation, array, ends_with, setup, dashboard,
        share_gpus, service, notify, borrow, preemptible, gradient_compression, restart.standby, restart.requeue, booking,
        checkpoint.dir, checkpoint.keep, checkpoint.every_ms, checkpoint.grace_ms, checkpoint.copies, checkpoint.watch, checkpoint.resume,
        restart.max_restarts, restart.backoff_ms, restart.on_lost_node, restart.hang_timeout_ms, restart.cure_slow,
        restart.after_time_limit, restart.change_gpu_type, starts.unmet, starts.one_at_a_time, starts.held, starts.one_of, starts.delay_ms,
        tasks.gpu_binding, tasks.without_slurm, tasks.signal, tasks.allocation,
    );
    for (name, value) in &set.env {
        spec.env
            .entry(name.clone())
            .or_insert_with(|| value.clone());
    }
    let own = std::mem::take(&mut spec.labels);
    spec.labels = set.labels.clone().into_iter().chain(own).collect();
    let (set, unset, default) = (&set.groups[0], &unset.groups[0], GroupSpec::default());
    for (index, group) in spec.groups.iter_mut().enumerate() {
        if only.map_or(group.has_own_world(), |only| only != index) {
            continue;
        }
        beneath!(group, set, unset, default;
            min_workers, max_workers, sizes, gang, node_labels, nodes, exclude_nodes, within,
            resources.milligpu, resources.millicpu, resources.mem_bytes, resources.gpu_types, resources.gpu_mem_bytes, resources.ports,
            resources.per_node, resources.counted, layout,
        );
    }
}
