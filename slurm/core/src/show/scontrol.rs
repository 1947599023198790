//! The text output of `scontrol show`.

use berth_types::array::MAX_ELEMENTS;
use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::{IsolationKind, MILLI, NodeState, SiteConfig, TaskIsolation, hostlist};

use super::DisplayContext;
use super::format::render_record;
use super::job_fields::NULL;
use super::nodes::{SlurmCluster, SlurmNode, SlurmPartition};
use super::rows::SlurmRow;
use super::select::JobSelection;
use super::squeue::{MIN_JOB_AGE_MS, running_steps, step_field};
use super::units::{long_duration, non_empty_or};
use crate::options::SlurmOptions;
use crate::{SlurmError, VERSION, partition};

const JOB_TEMPLATE: &str = "JobId={JobId} {Belongs}JobName={Name}
?HetJobIdSet={?HetJobIdSet}
UserId={UserName}({UserId}) GroupId={GroupName}({GroupId}) MCS_label=N/A
Priority={PriorityLong} Nice={Nice} Account={Account} QOS={QOS}{Key}
JobState={State} Reason={Reason} Dependency={Dependency}
Requeue={Requeue} Restarts={RestartCnt} BatchFlag={BatchFlag} Reboot=0 ExitCode={exit_code}
?DerivedExitCode={Derived}
RunTime={RunTime} TimeLimit={Limit} TimeMin={TimeMin}
SubmitTime={SubmitTime} EligibleTime={EligibleTime}
AccrueTime={AccrueTime}
StartTime={StartTime} EndTime={EndTime} Deadline={Deadline}
SuspendTime=None SecsPreSuspend=0 LastSchedEval=Unknown Scheduler=Main
Partition={Partition} AllocNode:Sid={AllocNodes}:0
ReqNodeList={ReqNodes} ExcNodeList={ExcNodes}
NodeList={?NodeList}
?BatchHost={?BatchHost}
NumNodes={NumNodes} NumCPUs={NumCPUs} NumTasks={NumTasks} CPUs/Task={CPUsPerTask} ReqB:S:C:T=0:0:*:*
ReqTRES={tres-alloc}
AllocTRES={Has}
Socks/Node=* NtasksPerN:B:S:C={NTPerNode}:0:*:* CoreSpec=*
?JOB_GRES={Gres}
{Details}MinCPUsNode={MinCPUs} MinMemory{Per}={MinMemory} MinTmpDiskNode={MinTmpDisk}
Features={Feature} DelayBoot=00:00:00
?Prefer={?Prefer}
?Reservation={?Reservation}
OverSubscribe={OverSubscribe} Contiguous={Contiguous} Licenses=(null) Network={Network}
Command={Command}
WorkDir={WorkDir}
?Comment={?Comment}\x20
?Extra={?Extra}
?StdErr={Errors}
?StdIn={Input}
?StdOut={Output}
?CpusPerTres={?cpus-per-tres}
?MemPerTres={?mem-per-tres}
?TresBind={?tres-bind}
?TresFreq={?tres-freq}
?TresPerJob={?tres-per-job}
?TresPerNode={?tres-per-node}
?TresPerSocket={?tres-per-socket}
?TresPerTask={?tres-per-task}

";
const STEP_TEMPLATE: &str =
    "StepId={StepId} UserId={UserId} StartTime={StartTime} TimeLimit={TimeLimit}
State={StepState} Partition={Partition} NodeList={Nodes}
Nodes={NumNodes} CPUs={NumCPUs} Tasks={NumTasks} Name={StepName} Network=(null)
TRES={Tres}
ResvPorts=(null)
CPUFreqReq=Default
SrunHost:Pid=(null):0";
const NODE_TEMPLATE: &str = "NodeName={NodeHost} CoresPerSocket=1\x20
CPUAlloc={UsedCpus} CPUEfctv={CPUs} CPUTot={CPUs} CPULoad=N/A
AvailableFeatures={Features}
ActiveFeatures={Features}
Gres={Gres}
?GresUsed={Used}
NodeAddr={NodeAddr} NodeHostName={NodeHost} Version={Version}
RealMemory={Memory} AllocMem={AllocMem} FreeMem=N/A Sockets={CPUs} Boards=1
State={States} ThreadsPerCore=1 TmpDisk={Disk} Weight=1 Owner=N/A MCS_label=N/A
?Partitions={Partitions}\x20
CfgTRES={Tres}
AllocTRES={TresUsed}
?Reason={Why}
?ReservationName={Reservation}

";
const PARTITION_TEMPLATE: &str = "PartitionName={Name}
AllowGroups={Groups} {Accounts} {Qos}
AllocNodes=ALL Default={Default} QoS={LimitsQos}
DefaultTime={DefaultTime} DisableRootJobs=NO ExclusiveUser=NO ExclusiveTopo=NO GraceTime=0 Hidden=NO
MaxNodes={MaxNodes} MaxTime={MaxTime} MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED MaxCPUsPerSocket=UNLIMITED
Nodes={Nodes}
PriorityJobFactor=1 PriorityTier={Tier} RootOnly=NO ReqResv=NO OverSubscribe=NO
OverTimeLimit=NONE PreemptMode={PreemptMode}
State={State} TotalCPUs={Cpus} TotalNodes={Count} SelectTypeParameters=NONE
JobDefaults={JobDefaults}
{Memory} MaxMemPerNode={MaxMemory}
TRES={Tres}";
const RESERVATION_TEMPLATE: &str =
    "ReservationName={Name} StartTime={Start} EndTime={End} Duration={Lasts}
Nodes={Nodes} NodeCnt={Count} CoreCnt={Cpus} Features=(null) PartitionName=(null) Flags={Flags}
TRES=cpu={Cpus}
Users={Users} Groups=(null) Accounts={Accounts} Licenses=(null) State={State} BurstBuffer=(null)
MaxStartDelay=(null)";

/// Renders `scontrol show job`.
pub fn jobs(rows: &[SlurmRow<'_>], options: &SlurmOptions, context: &DisplayContext) -> String {
    let is_one_line = options.has("oneliner");
    let details = options.has("details");
    let job = |row: &SlurmRow<'_>| {
        let text = render_record(JOB_TEMPLATE, is_one_line, |name| {
            job_value(row, name, details, context)
        });
        let separator = if is_one_line { " " } else { "\n   " };
        let nodes = if details {
            node_details(row)
        } else {
            Vec::new()
        };
        text.replacen(
            "MinCPUsNode=",
            &(nodes
                .iter()
                .map(|line| format!("  {line}{separator}"))
                .collect::<String>()
                + "MinCPUsNode="),
            1,
        )
    };
    non_empty_or(
        rows.iter().map(job).collect::<String>(),
        "No jobs in the system\n",
    )
}

fn job_value(row: &SlurmRow<'_>, name: &str, details: bool, context: &DisplayContext) -> String {
    let layout = row.layout();
    let limit_s = row.job.spec.time_limit_ms / 1_000;
    match name {
        "Belongs" => match (
            row.array_id().zip(row.array_task_id()),
            row.throttle,
            row.component,
        ) {
            (Some((array, tasks)), 0, _) => format!("ArrayJobId={array} ArrayTaskId={tasks} "),
            (Some((array, tasks)), throttle, _) => {
                format!("ArrayJobId={array} ArrayTaskId={tasks} ArrayTaskThrottle={throttle} ")
            }
            (None, _, Some(index)) => format!("HetJobId={} HetJobOffset={index} ", row.job.id),
            _ => String::new(),
        },
        "JobId" => row.raw_id().to_string(),
        "Key" => Some(row.raw_field(context, "WCKey"))
            .filter(|key| !key.is_empty())
            .map(|key| format!(" WCKey={key}"))
            .unwrap_or_default(),
        "Derived" if details => row.raw_field(context, "DerivedEC"),
        "Gres" if details && row.attempt().is_some() => Some(row.total_resources().gpus)
            .filter(|gpus| *gpus > 0)
            .map_or(NULL.to_owned(), |gpus| format!("gpu:{gpus}")),
        "Derived" | "Gres" | "Details" => String::new(),
        "RunTime" => long_duration(row.elapsed_s(context)),
        "Limit" if limit_s == 0 => "UNLIMITED".to_owned(),
        "Limit" => long_duration(limit_s),
        "Has" if row.attempt().is_some() => row.tres(context),
        "Per" if layout.mem_per_cpu_bytes > 0 => "CPU".to_owned(),
        "Per" if layout.mem_per_gpu_bytes > 0 => "TRES".to_owned(),
        "Per" => "Node".to_owned(),
        "Output" => row.expand_pattern(&row.output_pattern(false)),
        "Errors" => row.expand_pattern(&non_empty_or(
            row.output_pattern(true),
            &row.output_pattern(false),
        )),
        "Input" if row.output_pattern(false).is_empty() => String::new(),
        "Input" => row.expand_pattern(&row.input_pattern()),
        "TimeMin" => row.min_time_s().map_or("N/A".to_owned(), long_duration),
        "EndTime" => context.time_or(row.end_ms(), "Unknown"),
        _ if name.ends_with("Time") => non_empty_or(row.raw_field(context, name), "Unknown"),
        _ => name.strip_prefix('?').map_or_else(
            || non_empty_or(row.raw_field(context, name), NULL),
            |name| row.raw_field(context, name),
        ),
    }
}

fn node_details(row: &SlurmRow<'_>) -> Vec<String> {
    let line = |task: &berth_types::TaskRecord| {
        let placement = &task.placement;
        let resources = &row
            .job
            .spec
            .groups
            .get(usize::from(placement.group))?
            .resources;
        let gpus: Vec<_> = placement
            .gpus
            .iter()
            .map(|share| share.gpu.to_string())
            .collect();
        let gres = if gpus.is_empty() {
            String::new()
        } else {
            format!("gpu:{}(IDX:{})", gpus.len(), gpus.join(","))
        };
        Some(format!(
            "Nodes={} CPUs={} Mem={} GRES={gres}",
            row.job.node_names.get(&placement.node)?,
            resources.millicpu.div_ceil(MILLI),
            resources.mem_bytes >> 20
        ))
    };
    let tasks = row.job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    tasks
        .filter(|task| {
            row.component
                .is_none_or(|index| index == usize::from(task.placement.group))
        })
        .filter_map(line)
        .collect()
}

/// Renders `scontrol show step`, which lists running steps.
pub fn steps(
    rows: &[SlurmRow<'_>],
    selection: &JobSelection,
    options: &SlurmOptions,
    context: &DisplayContext,
) -> String {
    let step = |(row, step): (&SlurmRow<'_>, &berth_types::StepRecord)| {
        render_record(STEP_TEMPLATE, options.has("oneliner"), |name| match name {
            "Tres" => super::sacct::SacctEntry {
                row,
                step: Some(step),
                context,
                options,
            }
            .value("AllocTRES"),
            "TimeLimit" if step.time_limit_ms > 0 => long_duration(step.time_limit_ms / 1_000),
            _ => step_field(row, step, context, name),
        })
    };
    non_empty_or(
        running_steps(rows, selection)
            .into_iter()
            .map(step)
            .collect::<String>(),
        "No job steps in the system\n",
    )
}

/// Keeps the items in `names`, or all if it is empty. Fails on an unknown name.
pub(super) fn select_by_name<T>(
    mut items: Vec<T>,
    names: &[String],
    kind: &str,
    name_of: fn(&T) -> &str,
) -> Result<Vec<T>, SlurmError> {
    if let Some(unknown) = names
        .iter()
        .find(|name| !items.iter().any(|item| name_of(item) == *name))
    {
        return Err(SlurmError::bare(format!("{kind} {unknown} not found")));
    }
    items.retain(|item| names.is_empty() || names.iter().any(|name| name == name_of(item)));
    Ok(items)
}

/// Renders `scontrol show node`. Fails on an unknown name.
pub fn nodes(
    cluster: &SlurmCluster,
    names: &[String],
    options: &SlurmOptions,
    context: &DisplayContext,
) -> Result<String, SlurmError> {
    let partitions = cluster.partitions();
    let value = |node: &SlurmNode<'_>, name: &str| match name {
        "UsedCpus" => node.used_cpus().to_string(),
        "Used" => {
            if options.has("details") {
                node.gres_used()
            } else {
                String::new()
            }
        }
        "States" => node.states().join("+"),
        "Partitions" => partitions
            .iter()
            .filter(|partition| partition.contains(node))
            .map(|partition| partition.queue.name.as_str())
            .collect::<Vec<_>>()
            .join(","),
        "Tres" => node.tres(),
        "TresUsed" => node.tres_used(),
        "Why" if node.view.state == NodeState::Ready => String::new(),
        "Why" => format!(
            "{} [{}]",
            node.view.reason,
            context.format_time(node.view.since_ms)
        ),
        _ => partitions
            .first()
            .map(|partition| super::sinfo::field_value(partition, &[*node], context, name))
            .unwrap_or_default(),
    };
    let selected = select_by_name(cluster.nodes(), names, "Node", |node| node.name())?;
    Ok(selected
        .iter()
        .map(|node| {
            render_record(NODE_TEMPLATE, options.has("oneliner"), |name| {
                value(node, name)
            })
        })
        .collect())
}

fn access_lists(kind: &str, allowed: &[String], denied: &[String]) -> String {
    match (allowed.join(","), denied.join(",")) {
        (allowed, denied) if denied.is_empty() => {
            format!("Allow{kind}={}", non_empty_or(allowed, "ALL"))
        }
        (allowed, denied) if allowed.is_empty() => format!("Deny{kind}={denied}"),
        (allowed, denied) => format!("Allow{kind}={allowed} Deny{kind}={denied}"),
    }
}

/// Renders `scontrol show partition`. Fails on an unknown name.
pub fn partitions(
    cluster: &SlurmCluster,
    names: &[String],
    options: &SlurmOptions,
) -> Result<String, SlurmError> {
    let value = |partition: &SlurmPartition<'_>, name: &str| {
        let limits = &partition.queue.limits;
        let job_limit = |resource: &str, unit: u64| {
            limits
                .job_limit
                .get(resource)
                .map_or("UNLIMITED".to_owned(), |max| (max / unit).to_string())
        };
        let time = |ms: u64, if_zero: &str| {
            if ms == 0 {
                if_zero.to_owned()
            } else {
                long_duration(ms / 1_000)
            }
        };
        match name {
            "Name" => partition.queue.name.clone(),
            "Groups" => non_empty_or(limits.groups.join(","), "ALL"),
            "Accounts" => access_lists(name, &limits.accounts, &limits.denied_accounts),
            "Qos" => access_lists(name, &limits.qos, &limits.denied_qos),
            "LimitsQos" => non_empty_or(limits.limits_qos.as_str(), "N/A"),
            "MaxNodes" => job_limit("nodes", 1),
            "MaxMemory" => job_limit("memory", 1 << 20),
            "Tier" => partition::tier(limits).to_string(),
            "PreemptMode" => partition::preempt_mode(limits).to_owned(),
            "State" => partition::state_name(limits).to_owned(),
            "JobDefaults" => non_empty_or(partition::job_defaults(limits), NULL),
            "Default" => if partition.is_default { "YES" } else { "NO" }.to_owned(),
            "DefaultTime" => time(limits.default_time_ms, "NONE"),
            "MaxTime" => time(limits.time_limit_ms, "UNLIMITED"),
            "Nodes" => non_empty_or(partition.node_list(), NULL),
            "Cpus" => partition.cpus().to_string(),
            "Count" => partition.nodes.len().to_string(),
            "Memory" if limits.mem_per_cpu_bytes > 0 => {
                format!("DefMemPerCPU={}", limits.mem_per_cpu_bytes >> 20)
            }
            "Memory" => "DefMemPerNode=UNLIMITED".to_owned(),
            _ => partition.tres(),
        }
    };
    let selected = select_by_name(cluster.partitions(), names, "Partition", |partition| {
        &partition.queue.name
    })?;
    Ok(selected
        .iter()
        .map(|partition| {
            render_record(PARTITION_TEMPLATE, options.has("oneliner"), |name| {
                value(partition, name)
            })
        })
        .collect())
}

/// Renders `scontrol show reservation`. Fails on an unknown name.
pub fn reservations(
    cluster: &SlurmCluster,
    names: &[String],
    options: &SlurmOptions,
    context: &DisplayContext,
) -> Result<String, SlurmError> {
    let text = |reservation: &&berth_types::NodeReservation| {
        let nodes: Vec<_> = cluster
            .nodes()
            .into_iter()
            .filter(|node| reservation.covers(node.name()))
            .collect();
        render_record(
            RESERVATION_TEMPLATE,
            options.has("oneliner"),
            |name| match name {
                "Name" => reservation.name.clone(),
                "Start" => context.format_time(reservation.from_ms),
                "End" => context.format_time(reservation.until_ms),
                "Lasts" => long_duration((reservation.until_ms - reservation.from_ms) / 1_000),
                "Nodes" => hostlist::fold(nodes.iter().map(SlurmNode::name)),
                "Count" => nodes.len().to_string(),
                "Cpus" => nodes.iter().map(SlurmNode::cpus).sum::<u32>().to_string(),
                "Flags" => format!(
                    "{}{}SPEC_NODES{}",
                    if reservation.maintenance {
                        "MAINT,"
                    } else {
                        ""
                    },
                    (crate::settings::REPEAT_FLAGS
                        .iter()
                        .find(|(_, ms)| *ms == reservation.repeat_ms))
                    .map_or_else(String::new, |(flag, _)| format!("{flag},")),
                    if reservation.nodes.is_empty() {
                        ",ALL_NODES"
                    } else {
                        ""
                    }
                ),
                "Users" => non_empty_or(reservation.users.join(","), NULL),
                "Accounts" => non_empty_or(reservation.accounts.join(","), NULL),
                _ => if reservation.is_active(context.now_ms) {
                    "ACTIVE"
                } else {
                    "INACTIVE"
                }
                .to_owned(),
            },
        )
    };
    let selected = select_by_name(
        cluster.reservations.iter().collect(),
        names,
        "Reservation",
        |reservation| &reservation.name,
    )?;
    Ok(non_empty_or(
        selected.iter().map(text).collect::<String>(),
        "No reservations in the system\n",
    ))
}

/// Returns the response for an entity that Berth lacks, or shows through a `berth` command. `None` for any other
/// entity.
pub fn unsupported_entity(entity: &str) -> Option<Result<&'static str, SlurmError>> {
    let is_entity = |keyword: &str| crate::settings::abbreviates(entity, keyword, 3);
    let refer_to = |command: &str| {
        Some(Err(SlurmError::new(format!(
            "Berth has no `scontrol show {entity}`: see {command}"
        ))))
    };
    match () {
        () if is_entity("licenses") => Some(Ok("No licenses configured in Slurm.\n")),
        () if is_entity("federation") || is_entity("burstbuffer") || is_entity("frontend") => {
            Some(Ok(""))
        }
        () if is_entity("topology") || is_entity("aliases") => refer_to("`berth nodes -o json`"),
        () if is_entity("assoc_mgr") || is_entity("cache") => refer_to("`berth teams`"),
        () if is_entity("daemons") || is_entity("slurmd") => refer_to("`berth status`"),
        _ => None,
    }
}

/// Describes what the masters enforce, as a value of `AccountingStorageEnforce`.
fn storage_enforce(config: &SiteConfig) -> String {
    let has_teams = !config.teams.is_empty();
    let has_qos = !config.qos.is_empty();
    let budgets = config.teams.values().filter_map(|team| team.budget);
    let are_strict = budgets.map(|budget| budget.is_strict).min() == Some(true);
    let words = [
        has_teams.then_some("associations"),
        (has_teams || has_qos).then_some("limits"),
        has_qos.then_some("qos"),
        are_strict.then_some("safe"),
    ];
    let words: Vec<_> = words.into_iter().flatten().collect();
    non_empty_or(words.join(","), "none")
}

/// `JobAcctGatherType`, `ProctrackType` and `TaskPlugin`. Each is empty unless all nodes that have reported agree.
fn plugins(nodes: &[TaskIsolation]) -> [&'static str; 3] {
    let node_plugins = |node: &TaskIsolation| {
        let task = if node.enforced.is_empty() {
            NULL
        } else {
            "task/cgroup"
        };
        match node.kind {
            IsolationKind::Unknown => None,
            IsolationKind::ProcessGroup => Some(["jobacct_gather/linux", "proctrack/pgid", NULL]),
            IsolationKind::Cgroup => Some(["jobacct_gather/cgroup", "proctrack/cgroup", task]),
        }
    };
    nodes
        .iter()
        .filter_map(node_plugins)
        .reduce(|common, node| {
            std::array::from_fn(|index| {
                if common[index] == node[index] {
                    common[index]
                } else {
                    ""
                }
            })
        })
        .unwrap_or_default()
}

/// Renders `scontrol show config`: the settings that clients read, with the values under which Slurm would behave like
/// Berth. Omits those that differ by node or depend on a missing `config`.
pub fn config(
    context: &DisplayContext,
    config: Option<&SiteConfig>,
    nodes: &[TaskIsolation],
) -> String {
    let [gather, proctrack, task] = plugins(nodes);
    let enforced = config.map(storage_enforce).unwrap_or_default();
    let age = format!("{} sec", MIN_JOB_AGE_MS / 1_000);
    let max_array_size = (MAX_ELEMENTS + 1).to_string();
    let settings = [
        ("AccountingStorageEnforce", enforced.as_str()),
        ("AccountingStorageTRES", "cpu,mem,node,billing,gres/gpu"),
        ("AccountingStorageType", "accounting_storage/slurmdbd"),
        ("ClusterName", CLUSTER_NAME),
        ("GresTypes", "gpu"),
        ("JobAcctGatherType", gather),
        ("JobRequeue", "1"),
        ("KillWait", "30 sec"),
        ("MaxArraySize", &max_array_size),
        ("MaxJobCount", "1000000"),
        ("MinJobAge", &age),
        ("MpiDefault", "(null)"),
        ("OverTimeLimit", "0 min"),
        ("PriorityType", "priority/multifactor"),
        ("ProctrackType", proctrack),
        ("SchedulerType", "sched/backfill"),
        ("SelectType", "select/cons_tres"),
        ("SelectTypeParameters", "CR_CPU_MEMORY"),
        ("SLURM_VERSION", VERSION),
        ("TaskPlugin", task),
        ("TmpFS", "/tmp"),
    ];
    format!(
        "Configuration data as of {}\n{}",
        context.format_time(context.now_ms),
        settings
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name:23} = {value}\n"))
            .collect::<Vec<_>>()
            .concat()
    )
}
