//! A command of each kind, for the tests of their bytes.

use std::sync::Arc;

use berth_state::command::JobOrder;
use berth_state::command::NodeOrder;
use berth_state::{
    Bundle, Command, CopyNote, Eviction, PaceNote, PolicyOrder, SpeculationChange,
    SpeculationOrder, Start, Straggling,
};
use berth_types::{
    Canary, CheckpointKey, CheckpointRecord, Drain, Epoch, Evidence, Finding, GpuShare, Grant,
    HealthOrder, Identity, JobChange, JobId, JoinToken, MasterId, MasterInfo, NO_LIMIT, NodeChange,
    NodeId, Outage, PolicyArtifact, PolicyChange, PolicyMode, Progress, QueueChange, Rank, Role,
    Sign, TaskExit, TaskInventory, TaskKey, TaskPlacement,
};

use crate::make;

/// One command of each kind, with every field set.
pub(crate) fn commands() -> Vec<(&'static str, Command)> {
    let mut all = cluster_commands();
    all.extend(job_commands());
    all.extend(certificate_commands());
    all.extend(health_commands());
    all.extend(queue_commands());
    all.push(("RecordPace", record_pace()));
    all.push(("ScaleJob", scale_job()));
    all.extend(orders());
    all.push(("RecordStraggling", record_straggling()));
    all.extend(copy_commands());
    all.extend(policy_commands());
    all.extend(speculate());
    all.extend(crate::environments::commands());
    all.push(crate::workflows::command());
    all.extend(crate::usage::commands());
    all.extend(crate::trials::commands());
    all.extend(crate::batch::commands());
    all.extend(crate::pods::commands());
    all.extend(crate::recovery::commands());
    all.extend(crate::revisions::commands());
    all.extend(crate::services::commands());
    all.extend(crate::services::commands_of_version_18());
    all.extend(crate::regrouping::commands());
    all.extend(crate::notifications::commands());
    let now_ms = 1_700_000_000_000;
    all.push(("SetTime", Command::SetTime { now_ms }));
    let (job, epoch) = (JobId(300), Epoch(2));
    all.push(("RecordTurns", Command::RecordTurns(vec![job])));
    all.push(("MoveJobs", Command::MoveJobs(vec![(job, "shared".into())])));
    all.push(("WithdrawEviction", Command::WithdrawEviction { job, epoch }));
    all.push(("ApplyConfig", Command::ApplyConfig(site().into(), Some(7))));
    all.push(("RenewWindows", Command::RenewWindows));
    all.extend(maintenance_commands());
    all.extend(crate::operations::commands());
    all.push((
        "OpenBackfillWindows",
        Command::OpenBackfillWindows(vec![(job, 540_000)]),
    ));
    all
}

fn site() -> berth_types::SiteConfig {
    use berth_types::{Budget, Period, QueueState, SiteConfig};
    let mut site = SiteConfig::default();
    let team = site.teams.entry("vision".into()).or_default();
    (team.members, team.quota) = (vec!["ada".into()], [("gpus:h100".into(), 8_000)].into());
    team.budget = Some(Budget {
        gpu_ms: 300,
        period: Period::Month,
        is_strict: true,
    });
    team.overrides
        .entry("ada".into())
        .or_default()
        .limits
        .time_limit_ms = 9;
    site.qos.entry("spot".into()).or_default().preemptible = Some(true);
    site.queues.entry("lab".into()).or_default().terms.state = QueueState::Draining;
    site.default_teams.insert("ada".into(), "vision".into());
    site
}

fn maintenance_commands() -> Vec<(&'static str, Command)> {
    let node = NodeId(7);
    let order = |order| Command::OrderNode(node, order);
    let change = |change| order(NodeOrder::Change(change));
    let (at_once, evict) = (2, true);
    let (text, gpu) = (String::from("seen"), Some(1));
    let warning = Evidence::Warning { text: text.clone() };
    let findings = [warning, Evidence::DriverError { text }];
    let findings = findings.map(|evidence| Finding { gpu, evidence }).into();
    vec![
        (
            "OrderNode reboot",
            change(NodeChange::Reboot { at_once, evict }),
        ),
        ("OrderNode cancel", change(NodeChange::CancelReboot)),
        ("OrderNode remove", change(NodeChange::Remove)),
        ("OrderNode vacate", order(NodeOrder::Vacate)),
        ("OrderNode drain", order(NodeOrder::DrainForReboot)),
        ("OrderNode begin", order(NodeOrder::BeginReboot)),
        ("OrderNode end", order(NodeOrder::EndReboot)),
        (
            "RecordHealth warning",
            Command::RecordHealth { node, findings },
        ),
    ]
}

fn policy_commands() -> Vec<(&'static str, Command)> {
    let change = |change| {
        Command::ChangePolicy(PolicyOrder {
            change,
            reason: "a try".into(),
            user: "bob".into(),
        })
    };
    let demote = Command::DemotePolicy {
        serial: 300,
        reason: "it does worse".into(),
    };
    let percent = PolicyMode::Canary(Canary::Percent(10));
    let artifact = PolicyArtifact {
        version: "sia-0-5".into(),
        sha256: "ab".repeat(32),
        schema: 1,
        recipe: "berth-train train".into(),
        results: "0.98".into(),
        file: vec![1, 2, 255],
    };
    vec![
        ("ChangePolicy", change(PolicyChange::Mode(percent))),
        ("ChangePolicy load", change(PolicyChange::Load(artifact))),
        ("ChangePolicy back", change(PolicyChange::RollBack)),
        ("DemotePolicy", demote),
    ]
}

fn speculate() -> [(&'static str, Command); 2] {
    let command = |order| {
        Command::Speculate(SpeculationOrder {
            job: JobId(300),
            epoch: Epoch(2),
            change: order,
            because: "it takes long".into(),
        })
    };
    let place = TaskPlacement {
        rank: Rank(3),
        group: 1,
        node: NodeId(300),
        gpus: vec![GpuShare {
            gpu: 2,
            milligpu: 1_000,
        }],
        slice_milligpu: 0,
    };
    [
        ("Speculate", command(SpeculationChange::Start(place))),
        (
            "Speculate stop",
            command(SpeculationChange::Stop(Rank(300))),
        ),
    ]
}

fn queue_commands() -> Vec<(&'static str, Command)> {
    let name = String::from("vision");
    let change = QueueChange {
        quota_milligpu: Some(64_000),
        weight: None,
        limit_milligpu: Some(NO_LIMIT),
        time_limit_ms: None,
        max_priority: None,
        users: None,
        idle_limit_ms: None,
        share_gpus: None,
        ..Default::default()
    };
    let set = Command::SetQueue {
        name: name.clone(),
        change,
    };
    let terms = Command::SetQueue {
        name: name.clone(),
        change: QueueChange {
            time_limit_ms: Some(3_600_000),
            max_priority: Some(-3),
            users: Some(vec!["ann".into()]),
            ..QueueChange::default()
        },
    };
    vec![
        ("SetQueue", set),
        ("SetQueue terms", terms),
        ("DeleteQueue", Command::DeleteQueue { name }),
    ]
}

fn record_pace() -> Command {
    Command::RecordPace {
        job: JobId(300),
        epoch: Epoch(2),
        note: PaceNote::Hung,
        text: "no step for 600.0 s".into(),
    }
}

fn record_straggling() -> Command {
    let waited = Straggling {
        epoch: Epoch(2),
        since_ms: 1_000_000,
        lost_ms: 2_500,
    };
    Command::RecordStraggling {
        job: JobId(300),
        waited,
    }
}

fn scale_job() -> Command {
    Command::ScaleJob {
        job: JobId(300),
        group: 1,
        min_workers: 2,
        max_workers: 300,
        user: "bob".into(),
    }
}

fn orders() -> Vec<(&'static str, Command)> {
    let order = |change| {
        Command::ChangeJob(JobOrder {
            job: JobId(300),
            change,
            user: "bob".into(),
        })
    };
    let elements = "3-9:2,12".parse().expect("indices");
    vec![
        ("ChangeJob hold", order(JobChange::Hold)),
        ("ChangeJob release", order(JobChange::Release)),
        (
            "ChangeJob requeue",
            order(JobChange::Requeue { hold: true }),
        ),
        ("ChangeJob limit", order(JobChange::Limit(300))),
        (
            "ChangeJob time limit",
            order(JobChange::TimeLimit {
                limit_ms: 60_000,
                by_admin: true,
            }),
        ),
        (
            "RecordFreshStart",
            Command::RecordFreshStart {
                job: JobId(300),
                epoch: Epoch(2),
            },
        ),
        ("ChangeJob step", order(JobChange::Step("ends".into()))),
        (
            "ChangeJob cancel",
            order(JobChange::CancelElements(elements)),
        ),
    ]
}

fn copy_commands() -> [(&'static str, Command); 2] {
    let node = NodeId(300);
    let checkpoint = CheckpointKey {
        job: JobId(300),
        epoch: Epoch(2),
        step: 1_000,
    };
    let record = |note| Command::RecordCopy { node, note };
    [
        ("RecordCopy", record(CopyNote::Lost(checkpoint))),
        (
            "RecordCopy served",
            record(CopyNote::Served("10.0.0.7:7601".into())),
        ),
    ]
}

/// Every kind of evidence.
fn record_health(node: NodeId) -> Command {
    let evidence = [
        Evidence::Xid {
            xid: 79,
            at_ms: 5_000,
        },
        Evidence::Out(Outage::Lost),
        Evidence::Back,
        Evidence::Sign {
            sign: Sign::SlowToAnswer,
            points: 100,
            text: "slow".into(),
        },
        Evidence::Forecast {
            per_mille: 900,
            text: "errors grow".into(),
        },
        Evidence::Checked {
            number: 2,
            passed: true,
            text: "sound".into(),
        },
    ];
    let findings = evidence.into_iter().map(|evidence| Finding {
        gpu: Some(1),
        evidence,
    });
    Command::RecordHealth {
        node,
        findings: findings.collect(),
    }
}

/// Evidence that came later.
fn record_occupied(node: NodeId) -> Command {
    let evidence = Evidence::Occupied {
        text: "has its memory held by process 7, python".into(),
    };
    let gpu = Some(1);
    Command::RecordHealth {
        node,
        findings: vec![Finding { gpu, evidence }],
    }
}

/// Evidence from what drivers advise.
fn record_advice(node: NodeId) -> Command {
    let drain = Evidence::Sign {
        sign: Sign::DrainAdvised,
        points: 1_000,
        text: "advised".into(),
    };
    let evidence = [Evidence::Out(Outage::RestartRequired), drain];
    let gpu = Some(1);
    let findings = evidence.map(|evidence| Finding { gpu, evidence });
    Command::RecordHealth {
        node,
        findings: findings.into(),
    }
}

fn cluster_commands() -> Vec<(&'static str, Command)> {
    let info = MasterInfo {
        address: "127.0.0.1:7001".into(),
    };
    let mut spec = make::node("n1", 2);
    spec.labels.insert("disk".into(), "fast".into());
    spec.rack = "r1".into();
    spec.agent_version = "0.1.0".into();
    let drain = Some(Drain {
        reason: "maintenance".into(),
        evict: true,
    });
    let node = NodeId(7);
    vec![
        (
            "Bootstrap",
            Command::Bootstrap {
                cluster_id: 0x1234_5678_9abc_def0,
                masters: vec![(MasterId(1), info.clone())],
            },
        ),
        (
            "RegisterNode",
            Command::RegisterNode {
                spec: Arc::new(spec),
                incarnation: 99,
            },
        ),
        (
            "MarkNodeLost",
            Command::MarkNodeLost {
                node,
                reason: "silent".into(),
            },
        ),
        (
            "FenceNode",
            Command::FenceNode {
                node,
                by_operator: true,
            },
        ),
        ("SetDrain", Command::SetDrain { node, drain }),
        ("SetDrain none", Command::SetDrain { node, drain: None }),
        (
            "SetMaster",
            Command::SetMaster {
                id: MasterId(2),
                info: Some(info),
            },
        ),
        (
            "SetMaster none",
            Command::SetMaster {
                id: MasterId(2),
                info: None,
            },
        ),
        (
            "SetClusterVersion",
            Command::SetClusterVersion { version: 3 },
        ),
    ]
}

fn health_commands() -> Vec<(&'static str, Command)> {
    let node = NodeId(7);
    vec![
        ("RecordHealth", record_health(node)),
        (
            "OrderHealth",
            Command::OrderHealth {
                node,
                gpu: Some(3),
                order: HealthOrder::Quarantine {
                    reason: "smells".into(),
                },
            },
        ),
        ("ReviewHealth", Command::ReviewHealth { node, gpu: None }),
        ("RecordHealth occupied", record_occupied(node)),
        ("RecordHealth advised", record_advice(node)),
    ]
}

fn certificate_commands() -> Vec<(&'static str, Command)> {
    let identity = Identity {
        role: Role::Node,
        name: "gpu-01".into(),
    };
    let issue = |grant| Command::IssueCertificate {
        identity: identity.clone(),
        lifetime_ms: 604_800_000,
        grant,
    };
    let token = JoinToken {
        id: 0xfeed_beef,
        uses: 3,
        expires_ms: 1_700_000_600_000,
        exact: true,
    };
    vec![
        ("IssueCertificate token", issue(Grant::Token(token))),
        (
            "IssueCertificate renewal",
            issue(Grant::Renewal { serial: 300 }),
        ),
        (
            "RevokeCertificates",
            Command::RevokeCertificates {
                identity: identity.clone(),
            },
        ),
    ]
}

pub(crate) fn plan() -> Command {
    let share = |gpu, milligpu| GpuShare { gpu, milligpu };
    let placement = TaskPlacement {
        rank: Rank(0),
        group: 1,
        node: NodeId(7),
        gpus: vec![share(0, 1000), share(3, 1000)],
        slice_milligpu: 0,
    };
    Command::ApplyPlan {
        plan: 5,
        bundles: vec![Bundle {
            evictions: vec![Eviction {
                at_checkpoint: false,
                job: JobId(300),
                epoch: Epoch(2),
                reason: "room".into(),
                keeps: Vec::new(),
            }],
            starts: vec![Start {
                job: JobId(301),
                epoch: Epoch(1),
                placements: vec![placement],
                master_port: 20_001,
                because: "fits".into(),
                beside: None,
            }],
        }],
    }
}

/// A node's word on a task in each state.
fn reports(job: JobId, epoch: Epoch) -> Command {
    let key = |rank| TaskKey {
        job,
        epoch,
        rank: Rank(rank),
    };
    let exit = TaskExit {
        code: -1,
        at_ms: 1_700_000_000_000,
        reason: "no such file".into(),
        node_fault: true,
        usage: None,
    };
    Command::RecordTasks {
        node: NodeId(7),
        tasks: vec![
            (key(0), TaskInventory::Preparing),
            (key(1), TaskInventory::Running { since_ms: 9 }),
            (key(2), TaskInventory::Ended(exit)),
        ],
    }
}

fn job_commands() -> Vec<(&'static str, Command)> {
    let (job, epoch) = (JobId(300), Epoch(2));
    let mut spec = make::job("digits", 2);
    spec.env.insert("A".into(), "b".into());
    spec.labels.insert("team".into(), "x".into());
    spec.groups[0].resources.gpu_types = vec!["a100".into()];
    spec.groups[0]
        .node_labels
        .insert("disk".into(), "fast".into());
    spec.priority = -5;
    let record = CheckpointRecord {
        epoch,
        step: 1200,
        path: "/ckpt".into(),
        bytes: 1 << 33,
        manifest_sha256: "ab".repeat(32),
        save_ms: 1500,
    };
    let progress = Progress {
        step: 5,
        samples: 640,
        loss_micros: Some(-3),
        step_us: Some(900),
        at_ms: 1_700_000_000_000,
    };
    let reason = String::from("damaged");
    vec![
        (
            "SubmitJob",
            make::submit(make::key(1_700_000_000_000, 42), spec),
        ),
        (
            "CancelJob",
            Command::CancelJob {
                job,
                user: "bob".into(),
            },
        ),
        ("ApplyPlan", plan()),
        ("RecordTasks", reports(job, epoch)),
        (
            "RecordCheckpoint",
            Command::RecordCheckpoint {
                job,
                record,
                trains_on: false,
            },
        ),
        (
            "RejectCheckpoint",
            Command::RejectCheckpoint {
                job,
                epoch,
                step: 1200,
                reason: reason.clone(),
            },
        ),
        (
            "RecordProgress",
            Command::RecordProgress {
                progress: vec![(job, epoch, progress)],
            },
        ),
        ("ExpireAttempt", Command::ExpireAttempt { job, epoch }),
        ("RejectJob", Command::RejectJob { job, reason }),
    ]
}
