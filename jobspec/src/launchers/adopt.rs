//! A launcher's file for a job that came without a job file, as over gRPC.

use berth_types::{Fault, GroupSpec, JobSpec};
use serde_json::{Value, json};

use super::Launchers;
use super::file::{LauncherFile, secret, unusable};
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

/// Gives a job the launcher of this file. Its table `job` holds wherever the job has the default, since a spec does not tell that
/// from what was not said. `key` and `job` are those of the submission, and of the job in its workflow.
///
/// # Errors
/// If the file cannot be used.
pub fn adopt(
    spec: &mut JobSpec,
    name: &str,
    text: &str,
    key: u128,
    job: &str,
) -> Result<(), Vec<Fault>> {
    let file = LauncherFile::read(name, text).map_err(|e| vec![unusable("its file", &e)])?;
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
    let (set, _) = read_keys(&Value::Object(file.job.clone()), &submitter, &mut faults);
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
    lay_beneath(spec, &set, &unset);
    file.attach(spec, &secret(&format!("{key:032x}"), job));
    Ok(())
}

fn lay_beneath(spec: &mut JobSpec, set: &JobSpec, unset: &JobSpec) {
    let default = JobSpec::default();
    beneath!(spec, set, unset, default;
        queue, priority, work_dir, time_limit_ms, expected_ms, grace_ms, start_now, speculation, array, ends_with, setup, dashboard,
        share_gpus, service, notify, borrow, preemptible, gradient_compression, restart.standby, restart.requeue, booking,
        checkpoint.dir, checkpoint.keep, checkpoint.every_ms, checkpoint.grace_ms, checkpoint.copies, checkpoint.watch, checkpoint.resume,
        restart.max_restarts, restart.backoff_ms, restart.on_lost_node, restart.hang_timeout_ms, restart.cure_slow,
        restart.after_time_limit, starts.unmet, starts.one_at_a_time, starts.held, starts.one_of, starts.delay_ms,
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
    for group in &mut spec.groups {
        beneath!(group, set, unset, default;
            min_workers, max_workers, sizes, gang, node_labels, nodes, exclude_nodes, within,
            resources.milligpu, resources.millicpu, resources.mem_bytes, resources.gpu_types, resources.gpu_mem_bytes, resources.ports,
            resources.per_node, layout,
        );
    }
}
