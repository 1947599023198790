//! The variables of Slurm's Prolog and Epilog Guide. Empty values are left unset.

use std::path::Path;

use berth_agent_protocol::LaunchTask;
use berth_types::output_pattern::OutputPlaceholders;
use berth_types::slurm_env::{self, AllocationComponent, CLUSTER_NAME};
use berth_types::{AllocationKind, StepExit, hostlist};

use super::{MAX_VARIABLE_BYTES, UNLIMITED_TIME_S, placeholders};

/// Variables for both the prolog and the epilog of a job that starts at `start_s`.
pub(crate) fn job_variables(launch: &LaunchTask, start_s: u64) -> Vec<(String, String)> {
    let limit_s = match launch.time_limit_ms / 1_000 {
        0 => UNLIMITED_TIME_S,
        seconds => seconds,
    };
    let node_list = hostlist::fold(launch.node_names.iter().map(String::as_str));
    let mut vars = vec![
        ("NAME", launch.job_name.clone()),
        ("PARTITION", launch.queue.clone()),
        ("NODELIST", node_list),
        ("NUM_NODES", launch.node_names.len().to_string()),
        ("RESTART_COUNT", launch.restart_count.to_string()),
        ("START_TIME", start_s.to_string()),
        ("END_TIME", start_s.saturating_add(limit_s).to_string()),
        ("WORK_DIR", launch.work_dir.clone()),
    ];
    vars.extend(batch_variables(launch).unwrap_or_default());
    // An oversized value or a NUL byte would prevent the hook from starting.
    vars.into_iter()
        .filter(|(_, value)| {
            (1..MAX_VARIABLE_BYTES).contains(&value.len()) && !value.contains('\0')
        })
        .map(|(name, value)| (format!("SLURM_JOB_{name}"), value))
        .chain([("SLURM_CLUSTER_NAME".to_owned(), CLUSTER_NAME.to_owned())])
        .collect()
}

/// The variables that only a Slurm job has, named without `SLURM_JOB_`.
fn batch_variables(launch: &LaunchTask) -> Option<Vec<(&'static str, String)>> {
    let job = launch.batch.as_ref()?;
    let spec = &job.spec;
    let batch = spec.batch.as_ref()?;
    // Find this task's component of a heterogeneous job. Only the number of hosts matters, so their names are blank.
    let components =
        AllocationComponent::for_job(spec, &job.sizes, std::iter::repeat(String::new()));
    let component = components
        .iter()
        .rfind(|component| component.first_rank <= launch.key.rank.0)?;

    let qos = spec.named_qos();
    let comment = spec.comment();
    let reservation = spec.reservation();
    let cpus_per_node = component.hosts.iter().map(|_| component.share.cpus);
    let extra = batch.options.iter().find(|option| option.name == "extra");
    let oversubscribe = if component.layout.whole_nodes {
        "NO"
    } else {
        "OK"
    };
    let mut vars = vec![
        ("ACCOUNT", slurm_env::account(spec).to_owned()),
        ("QOS", qos.to_owned()),
        ("COMMENT", comment.to_owned()),
        ("RESERVATION", reservation.to_owned()),
        (
            "EXTRA",
            extra.map(|option| option.value.clone()).unwrap_or_default(),
        ),
        ("CONSTRAINTS", component.layout.features.join("|")),
        ("CPUS_PER_NODE", slurm_env::run_length_encode(cpus_per_node)),
        ("OVERSUBSCRIBE", oversubscribe.to_owned()),
    ];

    if let Some(setup) = spec.setup.as_ref()
        && batch.held_for == AllocationKind::Script
    {
        // Every node reports the files of the batch script, which is rank 0 on the first node.
        let names = OutputPlaceholders {
            rank: 0,
            node_rank: 0,
            node: launch.node_names.first()?,
            ..placeholders(launch)
        };
        let file = |pattern: &str, default: &str| {
            let name = names.fill(if pattern.is_empty() { default } else { pattern });
            name.map(|name| Path::new(&launch.work_dir).join(name).display().to_string())
                .unwrap_or_default()
        };
        vars.push(("STDIN", file(&batch.input, "/dev/null")));
        vars.push(("STDOUT", file(&setup.output, "/dev/null")));
        vars.push(("STDERR", file(&setup.error, &setup.output)));
    }
    Some(vars)
}

/// Additional variables for the epilog. `worst_step` is known only if the leader supplied it.
pub(crate) fn exit_variables(
    exit: StepExit,
    worst_step: Option<StepExit>,
) -> impl Iterator<Item = (String, String)> {
    // Encoded as by wait(2): the exit code in the second byte, or the signal in the first.
    let wait_status = |exit: StepExit| match exit.signal {
        0 => ((exit.code & 0xff) << 8).to_string(),
        signal => signal.to_string(),
    };
    let vars = [
        ("SLURM_JOB_EXIT_CODE", Some(wait_status(exit))),
        (
            "SLURM_JOB_EXIT_CODE2",
            Some(format!("{}:{}", exit.code, exit.signal)),
        ),
        ("SLURM_JOB_DERIVED_EC", worst_step.map(wait_status)),
    ];
    vars.into_iter()
        .filter_map(|(name, value)| Some((name.to_owned(), value?)))
}
