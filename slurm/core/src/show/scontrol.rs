//! `scontrol show`.

use berth_types::array::MAX_ELEMENTS;
use berth_types::slurm_env::CLUSTER_NAME;
use berth_types::{Isolation, IsolationKind, MILLI, NodeState, SiteConfig, hostlist};

use super::Site;
use super::format::record;
use super::job_fields::NULL;
use super::nodes::{Cluster, Node, Partition};
use super::rows::Row;
use super::select::Selection;
use super::squeue::{MIN_JOB_AGE_MS, running_steps, step_fact};
use super::units::{or, span};
use crate::options::Options;
use crate::{Refusal, VERSION, partition};

const JOB: &str = "JobId={JobId} {Belongs}JobName={Name}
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
const STEP: &str = "StepId={StepId} UserId={UserId} StartTime={StartTime} TimeLimit={TimeLimit}
State={StepState} Partition={Partition} NodeList={Nodes}
Nodes={NumNodes} CPUs={NumCPUs} Tasks={NumTasks} Name={StepName} Network=(null)
TRES={Tres}
ResvPorts=(null)
CPUFreqReq=Default
SrunHost:Pid=(null):0";
const NODE: &str = "NodeName={NodeHost} CoresPerSocket=1\x20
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
const PARTITION: &str = "PartitionName={Name}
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
const RESERVATION: &str = "ReservationName={Name} StartTime={Start} EndTime={End} Duration={Lasts}
Nodes={Nodes} NodeCnt={Count} CoreCnt={Cpus} Features=(null) PartitionName=(null) Flags={Flags}
TRES=cpu={Cpus}
Users={Users} Groups=(null) Accounts={Accounts} Licenses=(null) State={State} BurstBuffer=(null)
MaxStartDelay=(null)";

/// Jobs.
pub fn jobs(rows: &[Row<'_>], options: &Options, site: &Site) -> String {
    let (is_one_line, details) = (options.has("oneliner"), options.has("details"));
    let job = |row: &Row<'_>| {
        let text = record(JOB, is_one_line, |name| job_value(row, name, details, site));
        let between = if is_one_line { " " } else { "\n   " };
        let nodes = if details {
            node_details(row)
        } else {
            Vec::new()
        };
        text.replacen(
            "MinCPUsNode=",
            &(nodes
                .iter()
                .map(|own| format!("  {own}{between}"))
                .collect::<String>()
                + "MinCPUsNode="),
            1,
        )
    };
    or(
        rows.iter().map(job).collect::<String>(),
        "No jobs in the system\n",
    )
}

fn job_value(row: &Row<'_>, name: &str, details: bool, site: &Site) -> String {
    let (layout, limit_s) = (row.layout(), row.job.spec.time_limit_ms / 1_000);
    match name {
        "Belongs" => match (row.array_id().zip(row.tasks()), row.throttle, row.component) {
            (Some((array, tasks)), 0, _) => format!("ArrayJobId={array} ArrayTaskId={tasks} "),
            (Some((array, tasks)), most, _) => {
                format!("ArrayJobId={array} ArrayTaskId={tasks} ArrayTaskThrottle={most} ")
            }
            (None, _, Some(at)) => format!("HetJobId={} HetJobOffset={at} ", row.job.id),
            _ => String::new(),
        },
        "JobId" => row.recorded_id().to_string(),
        "Key" => Some(row.bare(site, "WCKey"))
            .filter(|key| !key.is_empty())
            .map(|key| format!(" WCKey={key}"))
            .unwrap_or_default(),
        "Derived" if details => row.bare(site, "DerivedEC"),
        "Gres" if details && row.run().is_some() => Some(row.total().gpus)
            .filter(|gpus| *gpus > 0)
            .map_or(NULL.to_owned(), |gpus| format!("gpu:{gpus}")),
        "Derived" | "Gres" | "Details" => String::new(),
        "RunTime" => span(row.elapsed_s(site)),
        "Limit" if limit_s == 0 => "UNLIMITED".to_owned(),
        "Limit" => span(limit_s),
        "Has" if row.run().is_some() => row.tres(site),
        "Per" if layout.mem_per_cpu_bytes > 0 => "CPU".to_owned(),
        "Per" if layout.mem_per_gpu_bytes > 0 => "TRES".to_owned(),
        "Per" => "Node".to_owned(),
        "Output" => row.filled(&row.output(false)),
        "Errors" => row.filled(&or(row.output(true), &row.output(false))),
        "Input" if row.output(false).is_empty() => String::new(),
        "Input" => row.filled(&row.input()),
        "TimeMin" => row.min_time_s().map_or("N/A".to_owned(), span),
        "EndTime" => site.time_or(row.end_ms(), "Unknown"),
        _ if name.ends_with("Time") => or(row.bare(site, name), "Unknown"),
        _ => name.strip_prefix('?').map_or_else(
            || or(row.bare(site, name), NULL),
            |name| row.bare(site, name),
        ),
    }
}

fn node_details(row: &Row<'_>) -> Vec<String> {
    let line = |task: &berth_types::TaskRecord| {
        let place = &task.placement;
        let resources = &row.job.spec.groups.get(usize::from(place.group))?.resources;
        let gpus = Vec::from_iter(place.gpus.iter().map(|share| share.gpu.to_string()));
        let gres = if gpus.is_empty() {
            String::new()
        } else {
            format!("gpu:{}(IDX:{})", gpus.len(), gpus.join(","))
        };
        Some(format!(
            "Nodes={} CPUs={} Mem={} GRES={gres}",
            row.job.node_names.get(&place.node)?,
            resources.millicpu.div_ceil(MILLI),
            resources.mem_bytes >> 20
        ))
    };
    let tasks = row.job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    tasks
        .filter(|task| {
            row.component
                .is_none_or(|own| own == usize::from(task.placement.group))
        })
        .filter_map(line)
        .collect()
}

/// Steps that run.
pub fn steps(rows: &[Row<'_>], selection: &Selection, options: &Options, site: &Site) -> String {
    let step = |(row, step): (&Row<'_>, &berth_types::StepRecord)| {
        record(STEP, options.has("oneliner"), |name| match name {
            "Tres" => super::sacct::Entry {
                row,
                step: Some(step),
                site,
                options,
            }
            .value("AllocTRES"),
            "TimeLimit" if step.time_limit_ms > 0 => span(step.time_limit_ms / 1_000),
            _ => step_fact(row, step, site, name),
        })
    };
    or(
        running_steps(rows, selection)
            .into_iter()
            .map(step)
            .collect::<String>(),
        "No job steps in the system\n",
    )
}

/// Those of `all` that are named, or all of them.
pub(super) fn named<T>(
    mut all: Vec<T>,
    names: &[String],
    what: &str,
    name: fn(&T) -> &str,
) -> Result<Vec<T>, Refusal> {
    if let Some(unknown) = names
        .iter()
        .find(|own| !all.iter().any(|item| name(item) == *own))
    {
        return Err(Refusal::bare(format!("{what} {unknown} not found")));
    }
    all.retain(|item| names.is_empty() || names.iter().any(|own| own == name(item)));
    Ok(all)
}

/// Nodes.
///
/// # Errors
/// If one is not known.
pub fn nodes(
    cluster: &Cluster,
    names: &[String],
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let partitions = cluster.partitions();
    let value = |node: &Node<'_>, name: &str| match name {
        "UsedCpus" => node.used_cpus().to_string(),
        "Used" => {
            if options.has("details") {
                node.gres_used()
            } else {
                String::new()
            }
        }
        "States" => node.states().join("+"),
        "Partitions" => Vec::from_iter(
            partitions
                .iter()
                .filter(|own| own.has(node))
                .map(|own| own.queue.name.as_str()),
        )
        .join(","),
        "Tres" => node.tres(),
        "TresUsed" => node.tres_used(),
        "Why" if node.view.state == NodeState::Ready => String::new(),
        "Why" => format!("{} [{}]", node.view.reason, site.time(node.view.since_ms)),
        _ => partitions
            .first()
            .map(|any| super::sinfo::value(any, &[*node], site, name))
            .unwrap_or_default(),
    };
    let all = named(cluster.nodes(), names, "Node", |node| node.name())?;
    Ok(all
        .iter()
        .map(|node| record(NODE, options.has("oneliner"), |name| value(node, name)))
        .collect())
}

fn access_lists(kind: &str, allowed: &[String], denied: &[String]) -> String {
    match (allowed.join(","), denied.join(",")) {
        (allowed, denied) if denied.is_empty() => format!("Allow{kind}={}", or(allowed, "ALL")),
        (allowed, denied) if allowed.is_empty() => format!("Deny{kind}={denied}"),
        (allowed, denied) => format!("Allow{kind}={allowed} Deny{kind}={denied}"),
    }
}

/// Partitions.
///
/// # Errors
/// If one is not known.
pub fn partitions(
    cluster: &Cluster,
    names: &[String],
    options: &Options,
) -> Result<String, Refusal> {
    let value = |own: &Partition<'_>, name: &str| {
        let terms = &own.queue.terms;
        let most = |resource: &str, unit: u64| {
            (terms.job_limit.get(resource))
                .map_or("UNLIMITED".to_owned(), |most| (most / unit).to_string())
        };
        let time = |ms: u64, none: &str| {
            if ms == 0 {
                none.to_owned()
            } else {
                span(ms / 1_000)
            }
        };
        match name {
            "Name" => own.queue.name.clone(),
            "Groups" => or(terms.groups.join(","), "ALL"),
            "Accounts" => access_lists(name, &terms.accounts, &terms.denied_accounts),
            "Qos" => access_lists(name, &terms.qos, &terms.denied_qos),
            "LimitsQos" => or(terms.limits_qos.as_str(), "N/A"),
            "MaxNodes" => most("nodes", 1),
            "MaxMemory" => most("memory", 1 << 20),
            "Tier" => partition::tier(terms).to_string(),
            "PreemptMode" => partition::preempt_mode(terms).to_owned(),
            "State" => partition::state(terms).to_owned(),
            "JobDefaults" => or(partition::job_defaults(terms), NULL),
            "Default" => if own.is_default { "YES" } else { "NO" }.to_owned(),
            "DefaultTime" => time(terms.default_time_ms, "NONE"),
            "MaxTime" => time(terms.time_limit_ms, "UNLIMITED"),
            "Nodes" => or(own.node_list(), NULL),
            "Cpus" => own.cpus().to_string(),
            "Count" => own.nodes.len().to_string(),
            "Memory" if terms.mem_per_cpu_bytes > 0 => {
                format!("DefMemPerCPU={}", terms.mem_per_cpu_bytes >> 20)
            }
            "Memory" => "DefMemPerNode=UNLIMITED".to_owned(),
            _ => own.tres(),
        }
    };
    let all = named(cluster.partitions(), names, "Partition", |own| {
        &own.queue.name
    })?;
    Ok(all
        .iter()
        .map(|own| record(PARTITION, options.has("oneliner"), |name| value(own, name)))
        .collect())
}

/// Reservations.
///
/// # Errors
/// If one is not known.
pub fn reservations(
    cluster: &Cluster,
    names: &[String],
    options: &Options,
    site: &Site,
) -> Result<String, Refusal> {
    let text = |own: &&berth_types::Window| {
        let nodes = Vec::from_iter(
            cluster
                .nodes()
                .into_iter()
                .filter(|node| own.covers(node.name())),
        );
        record(RESERVATION, options.has("oneliner"), |name| match name {
            "Name" => own.name.clone(),
            "Start" => site.time(own.from_ms),
            "End" => site.time(own.until_ms),
            "Lasts" => span((own.until_ms - own.from_ms) / 1_000),
            "Nodes" => hostlist::fold(nodes.iter().map(Node::name)),
            "Count" => nodes.len().to_string(),
            "Cpus" => nodes.iter().map(Node::cpus).sum::<u32>().to_string(),
            "Flags" => format!(
                "{}{}SPEC_NODES{}",
                if own.maintenance { "MAINT," } else { "" },
                (crate::settings::REPEATS
                    .iter()
                    .find(|(_, ms)| *ms == own.repeat_ms))
                .map_or_else(String::new, |(flag, _)| format!("{flag},")),
                if own.nodes.is_empty() {
                    ",ALL_NODES"
                } else {
                    ""
                }
            ),
            "Users" => or(own.users.join(","), NULL),
            "Accounts" => or(own.accounts.join(","), NULL),
            _ => if own.is_open(site.now_ms) {
                "ACTIVE"
            } else {
                "INACTIVE"
            }
            .to_owned(),
        })
    };
    let all = named(
        cluster.windows.iter().collect(),
        names,
        "Reservation",
        |own| &own.name,
    )?;
    Ok(or(
        all.iter().map(text).collect::<String>(),
        "No reservations in the system\n",
    ))
}

/// The answer about an entity of which Berth has none, or which it shows in its own way.
pub fn of_nothing(entity: &str) -> Option<Result<&'static str, Refusal>> {
    let is = |keyword: &str| crate::settings::abbreviates(entity, keyword, 3);
    let instead = |what: &str| {
        Some(Err(Refusal::new(format!(
            "Berth has no `scontrol show {entity}`: see {what}"
        ))))
    };
    match () {
        () if is("licenses") => Some(Ok("No licenses configured in Slurm.\n")),
        () if is("federation") || is("burstbuffer") || is("frontend") => Some(Ok("")),
        () if is("topology") || is("aliases") => instead("`berth nodes -o json`"),
        () if is("assoc_mgr") || is("cache") => instead("`berth teams`"),
        () if is("daemons") || is("slurmd") => instead("`berth status`"),
        _ => None,
    }
}

/// What masters check, in the words of `AccountingStorageEnforce`.
fn enforced(config: &SiteConfig) -> String {
    let (has_teams, has_qos) = (!config.teams.is_empty(), !config.qos.is_empty());
    let budgets = config.teams.values().filter_map(|team| team.budget);
    let are_strict = budgets.map(|budget| budget.is_strict).min() == Some(true);
    let words = [
        has_teams.then_some("associations"),
        (has_teams || has_qos).then_some("limits"),
        has_qos.then_some("qos"),
        are_strict.then_some("safe"),
    ];
    let words = Vec::from_iter(words.into_iter().flatten());
    or(words.join(","), "none")
}

/// `JobAcctGatherType`, `ProctrackType` and `TaskPlugin`. Each is empty unless all nodes that have reported agree.
fn plugins(nodes: &[Isolation]) -> [&'static str; 3] {
    let of_node = |node: &Isolation| {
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
        .filter_map(of_node)
        .reduce(|all, node| {
            std::array::from_fn(|at| if all[at] == node[at] { all[at] } else { "" })
        })
        .unwrap_or_default()
}

/// The settings that clients look at, as Slurm would have them to behave as Berth does. What differs by node is left out, and so
/// is what depends on an unknown `config`.
pub fn config(site: &Site, config: Option<&SiteConfig>, nodes: &[Isolation]) -> String {
    let [gather, proctrack, task] = plugins(nodes);
    let enforced = config.map(enforced).unwrap_or_default();
    let (age, most) = (
        format!("{} sec", MIN_JOB_AGE_MS / 1_000),
        (MAX_ELEMENTS + 1).to_string(),
    );
    let settings = [
        ("AccountingStorageEnforce", enforced.as_str()),
        ("AccountingStorageTRES", "cpu,mem,node,billing,gres/gpu"),
        ("AccountingStorageType", "accounting_storage/slurmdbd"),
        ("ClusterName", CLUSTER_NAME),
        ("GresTypes", "gpu"),
        ("JobAcctGatherType", gather),
        ("JobRequeue", "1"),
        ("KillWait", "30 sec"),
        ("MaxArraySize", &most),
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
        site.time(site.now_ms),
        settings
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name:23} = {value}\n"))
            .collect::<Vec<_>>()
            .concat()
    )
}
