//! Which of a caller's variables travel, as `--export` says.

use std::collections::BTreeMap;

/// Variables by name.
pub type Env = BTreeMap<String, String>;

/// Those of Berth that say where the cluster is. A task has the others from its node.
const OF_CLUSTER: [&str; 4] = ["BERTH_ADDR", "BERTH_DIR", "BERTH_TLS_DIR", "BERTH_BASH_ENV"];

/// How those begin, behind `SLURM_`, that describe a job or a step. Others are the user's, such as `SLURM_MPI_TYPE` or `SLURM_LOG_DIR`.
const OF_JOB: &str = "ARBITRARY_NODELIST DIST_PLANESIZE
    ARRAY_JOB_ID ARRAY_TASK_ CLUSTER_NAME CPUS_ DISTRIBUTION EXPORT_ENV GET_USER_ENV GPU_BIND GPUS GTIDS HET_SIZE HOSTFILE JOBID JOB_ACCOUNT
    JOB_CPUS_ JOB_END_TIME JOB_GID JOB_GPUS JOB_GROUP JOB_ID JOB_NAME JOB_NODELIST JOB_NUM_ JOB_PARTITION JOB_QOS JOB_RESERVATION JOB_START_TIME
    JOB_UID JOB_USER LAUNCH_NODE_ LOCALID MEM_PER_ NNODES NODEID NODELIST NPROCS NTASKS OVERCOMMIT PRIO_PROCESS PROCID RESTART_COUNT SRUN_COMM_
    STEP SUBMIT_ TASK_PID TASKS_PER_NODE TOPOLOGY_ TRES_";

/// What of `own` goes along. Slurm's variables always do.
pub fn exported(export: &str, own: &Env) -> Env {
    let items = items(export);
    let is_all = items.is_empty() || items.iter().any(|item| item.eq_ignore_ascii_case("all"));
    let goes = |name: &String| {
        is_all
            || name.starts_with("SLURM_")
            || OF_CLUSTER.contains(&name.as_str())
            || items.contains(name)
    };
    let mut env = Env::from_iter(
        own.iter()
            .filter(|(name, _)| goes(name))
            .map(|(name, value)| (name.clone(), value.clone())),
    );
    env.extend(
        items
            .iter()
            .filter_map(|item| item.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned())),
    );
    env
}

/// Commas within quotes belong to a value.
fn items(export: &str) -> Vec<String> {
    let mut quote = None;
    let parts = export.split(|letter| {
        match quote {
            Some(open) if open == letter => quote = None,
            None if letter == '"' || letter == '\'' => quote = Some(letter),
            _ => {}
        }
        letter == ',' && quote.is_none()
    });
    let bare = |part: &str| match part.trim_matches(['"', '\'']).split_once('=') {
        Some((name, value)) => format!("{}={}", name.trim(), value.trim_matches(['"', '\''])),
        None => part.trim().trim_matches(['"', '\'']).to_owned(),
    };
    parts
        .map(bare)
        .filter(|item| !item.is_empty() && !item.starts_with('='))
        .collect()
}

/// `--export` without its values, as steps inherit it and all may see it; empty if everything travels.
pub fn names(export: &str) -> String {
    let items = items(export);
    let names = Vec::from_iter(items.iter().filter_map(|item| item.split('=').next()));
    match names.iter().any(|name| name.eq_ignore_ascii_case("all")) {
        true => String::new(),
        false => names.join(","),
    }
}

/// True if a script gets the user's login environment, beneath what it takes along.
pub fn loads_login(options: &crate::options::Options) -> bool {
    let export = options.get("export").unwrap_or_default();
    options.has("get-user-env")
        || !["", "all", "nil"]
            .iter()
            .any(|word| export.eq_ignore_ascii_case(word))
}

/// A job that is submitted from within another must not take itself for that one.
pub fn leave_job(env: &mut Env) {
    if env.contains_key("BERTH_JOB_ID") || env.contains_key("SLURM_JOB_ID") {
        let is_of_job = |name: &str| match name.strip_prefix("SLURM_") {
            Some(rest) => {
                rest.contains("_HET_GROUP_")
                    || OF_JOB
                        .split_whitespace()
                        .any(|start| rest.starts_with(start))
            }
            None => ["BERTH_", "SLURMD_", "PMI_", "PMIX_"]
                .iter()
                .any(|start| name.starts_with(start)),
        };
        env.retain(|name, _| !is_of_job(name) || OF_CLUSTER.contains(&name.as_str()));
    }
}

/// What a job's steps take over from its options.
pub fn for_steps(options: &crate::options::Options) -> Env {
    let names = [
        ("distribution", "SLURM_DISTRIBUTION"),
        ("gpu-bind", "SLURM_GPU_BIND"),
        ("tres-bind", "SLURM_TRES_BIND"),
    ];
    let said =
        |(option, name): (&str, &str)| Some((name.to_owned(), options.get(option)?.to_owned()));
    let listed =
        crate::step::is_arbitrary(options).then_some(("nodelist", "SLURM_ARBITRARY_NODELIST"));
    names.into_iter().chain(listed).filter_map(said).collect()
}
