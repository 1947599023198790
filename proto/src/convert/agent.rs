//! Protobuf conversions for directives and agent reports.

use berth_agent_protocol::{
    AgentReport, CheckpointInterval, Directive, PreemptionNotice, SignalTime, TaskEvent, Tombstone,
};
use berth_types::orphan::TaskDescription;
use berth_types::{
    BatchShares, CertIdentity, Epoch, JobId, Rank, TaskExit, TaskInventory, TaskKey,
};
use v1::task_event::Kind;
use v1::task_state::{Inventory, Preparing, Running};

use super::host::{bounded_text, decode_hook, encode_hook};
use super::launch;
use super::progress::{decode_progress, encode_progress};
use super::resizing;
use super::security::decode_role;
use super::{DecodeError, decode_list, encode_list, required};
use crate::v1;

impl From<&TaskKey> for v1::TaskKey {
    fn from(k: &TaskKey) -> Self {
        Self {
            job: k.job.0,
            epoch: k.epoch.0,
            rank: k.rank.0,
        }
    }
}

impl TryFrom<v1::TaskKey> for TaskKey {
    type Error = DecodeError;

    fn try_from(k: v1::TaskKey) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(k.job),
            epoch: Epoch(k.epoch),
            rank: Rank(k.rank),
        })
    }
}

impl From<&Tombstone> for v1::Tombstone {
    fn from(t: &Tombstone) -> Self {
        Self {
            job: t.job.0,
            through: t.through.0,
        }
    }
}

impl From<v1::Tombstone> for Tombstone {
    fn from(t: v1::Tombstone) -> Self {
        Self {
            job: JobId(t.job),
            through: Epoch(t.through),
        }
    }
}

impl From<&PreemptionNotice> for v1::Notice {
    fn from(n: &PreemptionNotice) -> Self {
        Self {
            job: n.job.0,
            epoch: n.epoch.0,
            save_ms: n.save_ms,
        }
    }
}

impl From<v1::Notice> for PreemptionNotice {
    fn from(n: v1::Notice) -> Self {
        Self {
            job: JobId(n.job),
            epoch: Epoch(n.epoch),
            save_ms: n.save_ms,
        }
    }
}

impl From<&CheckpointInterval> for v1::CheckpointInterval {
    fn from(i: &CheckpointInterval) -> Self {
        Self {
            job: i.job.0,
            epoch: i.epoch.0,
            interval_ms: i.interval_ms,
        }
    }
}

impl From<v1::CheckpointInterval> for CheckpointInterval {
    fn from(i: v1::CheckpointInterval) -> Self {
        Self {
            job: JobId(i.job),
            epoch: Epoch(i.epoch),
            interval_ms: i.interval_ms,
        }
    }
}

impl From<&Directive> for v1::Directive {
    fn from(d: &Directive) -> Self {
        let recorded = |&(job, epoch, step): &(JobId, Epoch, u64)| v1::CheckpointRecorded {
            job: job.0,
            epoch: epoch.0,
            step,
        };
        let revoked = |(name, through): (&String, &u64)| v1::RevokedNode {
            name: name.clone(),
            through: *through,
        };
        let person = |(identity, through): (&CertIdentity, &u64)| v1::RevokedPerson {
            role: v1::Role::from(identity.role).into(),
            name: identity.name.clone(),
            through: *through,
        };
        Self {
            cluster_id: d.cluster_id,
            term: d.term,
            applied: d.applied,
            launch: encode_list(&d.launch),
            stop: encode_list(&d.stop),
            forget: encode_list(&d.forget),
            checkpoints_recorded: d.checkpoints_recorded.iter().map(recorded).collect(),
            lease_ms: d.lease_ms,
            wants_usage: d.wants_usage,
            check_orders: encode_list(&d.check_orders),
            knows_resizing: d.knows_resizing,
            knows_epilogs: d.knows_epilogs,
            reboot: d.reboot,
            generations: encode_list(&d.generations),
            standbys: encode_list(&d.standbys),
            drop_standbys: d.drop_standbys.iter().map(|job| job.0).collect(),
            describe: encode_list(&d.describe),
            deliveries: encode_list(&d.deliveries),
            stop_notes: encode_list(&d.stop_notes),
            completions: encode_list(&d.completions),
            masters: d.masters.clone(),
            checks: encode_list(&d.checks),
            show_stacks: encode_list(&d.show_stacks),
            shares: encode_list(&d.shares),
            notices: encode_list(&d.notices),
            intervals: encode_list(&d.intervals),
            signals: encode_list(&d.signals),
            copy: encode_list(&d.copy),
            drop_copies: encode_list(&d.drop_copies),
            stop_tasks: encode_list(&d.stop_tasks),
            revoked: d.revoked.iter().map(revoked).collect(),
            launch_groups: Vec::new(),
            revoked_people: d.revoked_people.iter().map(person).collect(),
        }
    }
}

impl TryFrom<v1::Directive> for Directive {
    type Error = DecodeError;

    fn try_from(d: v1::Directive) -> Result<Self, DecodeError> {
        let recorded = |c: v1::CheckpointRecorded| (JobId(c.job), Epoch(c.epoch), c.step);
        let mut launch = decode_list(d.launch, "launch")?;
        launch::expand_groups(d.launch_groups, &mut launch)?;
        Ok(Self {
            cluster_id: d.cluster_id,
            term: d.term,
            applied: d.applied,
            launch,
            stop: d.stop.into_iter().map(Tombstone::from).collect(),
            forget: decode_list(d.forget, "forget")?,
            checkpoints_recorded: d.checkpoints_recorded.into_iter().map(recorded).collect(),
            lease_ms: d.lease_ms,
            wants_usage: d.wants_usage,
            check_orders: decode_list(d.check_orders, "check_orders")?,
            knows_resizing: d.knows_resizing,
            knows_epilogs: d.knows_epilogs,
            reboot: d.reboot,
            generations: decode_list(d.generations, "generations")?,
            standbys: decode_list(d.standbys, "standbys")?,
            drop_standbys: d.drop_standbys.into_iter().map(JobId).collect(),
            describe: decode_list(d.describe, "describe")?,
            deliveries: decode_list(d.deliveries, "deliveries")?,
            completions: d.completions.into_iter().map(Into::into).collect(),
            stop_notes: d.stop_notes.into_iter().map(Into::into).collect(),
            masters: d.masters,
            checks: decode_list(d.checks, "checks")?,
            show_stacks: decode_list(d.show_stacks, "show_stacks")?,
            shares: d.shares.into_iter().map(BatchShares::from).collect(),
            notices: d.notices.into_iter().map(PreemptionNotice::from).collect(),
            intervals: d.intervals.into_iter().map(Into::into).collect(),
            signals: d.signals.into_iter().map(Into::into).collect(),
            copy: decode_list(d.copy, "copy")?,
            drop_copies: decode_list(d.drop_copies, "drop_copies")?,
            stop_tasks: decode_list(d.stop_tasks, "stop_tasks")?,
            revoked: (d.revoked.into_iter())
                .map(|node| (node.name, node.through))
                .collect(),
            revoked_people: (d.revoked_people.into_iter())
                .map(|person| {
                    let (role, name) = (decode_role(person.role)?, person.name);
                    Ok((CertIdentity { role, name }, person.through))
                })
                .collect::<Result<_, DecodeError>>()?,
        })
    }
}

impl From<&TaskExit> for v1::TaskExit {
    fn from(e: &TaskExit) -> Self {
        Self {
            code: e.code,
            at_ms: e.at_ms,
            reason: e.reason.clone(),
            node_fault: e.node_fault,
            usage: e.usage.map(Into::into),
        }
    }
}

impl From<v1::TaskExit> for TaskExit {
    fn from(e: v1::TaskExit) -> Self {
        Self {
            code: e.code,
            at_ms: e.at_ms,
            reason: e.reason,
            node_fault: e.node_fault,
            usage: e.usage.map(Into::into),
        }
    }
}

fn encode_inventory(inventory: &TaskInventory) -> Inventory {
    match inventory {
        TaskInventory::Preparing => Inventory::Preparing(Preparing {}),
        TaskInventory::Running { since_ms } => Inventory::Running(Running {
            since_ms: *since_ms,
        }),
        TaskInventory::Ended(exit) => Inventory::Ended(exit.into()),
    }
}

fn decode_inventory(inventory: Inventory) -> TaskInventory {
    match inventory {
        Inventory::Preparing(Preparing {}) => TaskInventory::Preparing,
        Inventory::Running(Running { since_ms }) => TaskInventory::Running { since_ms },
        Inventory::Ended(exit) => TaskInventory::Ended(exit.into()),
    }
}

impl From<&TaskEvent> for v1::TaskEvent {
    fn from(event: &TaskEvent) -> Self {
        let kind = match event {
            TaskEvent::State(key, inventory) => Kind::State(v1::TaskState {
                key: Some(key.into()),
                inventory: Some(encode_inventory(inventory)),
            }),
            TaskEvent::Progress { key, progress } => Kind::Progress(encode_progress(key, progress)),
            TaskEvent::HostLoad(load) => Kind::HostLoad(load.into()),
            TaskEvent::CheckpointVerified {
                job,
                record,
                trains_on,
            } => Kind::CheckpointVerified(v1::CheckpointVerified {
                job: job.0,
                record: Some(record.into()),
                trains_on: *trains_on,
            }),
            TaskEvent::CheckpointDamaged {
                job,
                epoch,
                step,
                reason,
            } => Kind::CheckpointDamaged(v1::CheckpointDamaged {
                job: job.0,
                epoch: epoch.0,
                step: *step,
                reason: reason.clone(),
            }),
            TaskEvent::Host(report) => Kind::Host(report.into()),
            TaskEvent::Usage(key, report) => Kind::Usage(v1::TaskUsage {
                key: Some(key.into()),
                usage: Some(report.usage.into()),
                idle_ms: report.idle_ms,
            }),
            TaskEvent::Metrics(key, report) => {
                Kind::Figures(super::views::encode_metrics(key, report))
            }
            TaskEvent::Readiness(key, report) => {
                Kind::Readiness(super::service::encode_readiness(key, report))
            }
            TaskEvent::Membership(key, report) => {
                Kind::Membership(resizing::encode_membership(key, report))
            }
            TaskEvent::Imports(key, report) => Kind::Imports(resizing::encode_imports(key, report)),
            TaskEvent::Standbys(jobs) => Kind::Standbys(v1::Standbys {
                jobs: jobs.iter().map(|job| job.0).collect(),
            }),
            TaskEvent::Described(task) => Kind::Described(task.as_ref().into()),
            TaskEvent::Completing(key) => Kind::Completing(key.into()),
            TaskEvent::NotResumed(key) => Kind::NotResumed(key.into()),
            TaskEvent::HookFailed { key, hook, reason } => Kind::HookFailed(v1::HookFailed {
                key: Some(key.into()),
                hook: encode_hook(*hook),
                reason: reason.clone(),
            }),
            TaskEvent::Gpu(event) => Kind::Gpu(event.into()),
            TaskEvent::CopyStore(store) => Kind::CopyStore(store.into()),
            TaskEvent::CopyFailed { checkpoint, reason } => Kind::CopyFailed(v1::CopyFailed {
                checkpoint: Some(checkpoint.into()),
                reason: reason.clone(),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::TaskEvent> for TaskEvent {
    type Error = DecodeError;

    fn try_from(event: v1::TaskEvent) -> Result<Self, DecodeError> {
        Ok(
            match event.kind.ok_or_else(|| DecodeError::missing("kind"))? {
                Kind::State(s) => {
                    let inventory = s
                        .inventory
                        .ok_or_else(|| DecodeError::missing("state.inventory"))?;
                    TaskEvent::State(required(s.key, "state.key")?, decode_inventory(inventory))
                }
                Kind::Progress(p) => TaskEvent::Progress {
                    key: required(p.key, "progress.key")?,
                    progress: decode_progress(&p),
                },
                Kind::HostLoad(load) => TaskEvent::HostLoad(load.try_into()?),
                Kind::CheckpointVerified(c) => TaskEvent::CheckpointVerified {
                    job: JobId(c.job),
                    record: required(c.record, "checkpoint_verified.record")?,
                    trains_on: c.trains_on,
                },
                Kind::CheckpointDamaged(c) => TaskEvent::CheckpointDamaged {
                    job: JobId(c.job),
                    epoch: Epoch(c.epoch),
                    step: c.step,
                    reason: c.reason,
                },
                Kind::Host(host) => TaskEvent::Host(host.try_into()?),
                Kind::Figures(report) => super::views::decode_metrics(report)?,
                Kind::Membership(report) => resizing::decode_membership(report)?,
                Kind::Imports(report) => resizing::decode_imports(report)?,
                Kind::Standbys(report) => {
                    TaskEvent::Standbys(report.jobs.into_iter().map(JobId).collect())
                }
                Kind::Described(task) => TaskEvent::Described(Box::new(task.try_into()?)),
                Kind::Readiness(report) => super::service::decode_readiness(report)?,
                Kind::Completing(key) => TaskEvent::Completing(required(Some(key), "completing")?),
                Kind::NotResumed(key) => TaskEvent::NotResumed(required(Some(key), "not_resumed")?),
                Kind::Usage(u) => {
                    let (usage, idle_ms) = (u.usage.unwrap_or_default().into(), u.idle_ms);
                    TaskEvent::Usage(
                        required(u.key, "usage.key")?,
                        Box::new(berth_types::UsageReport { usage, idle_ms }),
                    )
                }
                Kind::HookFailed(h) => TaskEvent::HookFailed {
                    key: required(h.key, "hook_failed.key")?,
                    hook: decode_hook(h.hook)?,
                    reason: bounded_text(h.reason, "hook_failed.reason")?,
                },
                Kind::Gpu(event) => TaskEvent::Gpu(required(Some(event), "gpu")?),
                Kind::CopyStore(store) => {
                    TaskEvent::CopyStore(required(Some(store), "copy_store")?)
                }
                Kind::CopyFailed(f) => TaskEvent::CopyFailed {
                    checkpoint: required(f.checkpoint, "copy_failed.checkpoint")?,
                    reason: bounded_text(f.reason, "copy_failed.reason")?,
                },
            },
        )
    }
}

impl From<&TaskDescription> for v1::TaskDescription {
    fn from(t: &TaskDescription) -> Self {
        Self {
            key: Some((&t.key).into()),
            job_name: t.job_name.clone(),
            user: t.user.clone(),
            gpus: t.gpus.iter().copied().map(u32::from).collect(),
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            since_ms: t.since_ms,
            independent: t.independent,
            allocation: t.allocation,
            ports: t.ports.iter().copied().map(u32::from).collect(),
        }
    }
}

impl TryFrom<v1::TaskDescription> for TaskDescription {
    type Error = DecodeError;

    fn try_from(t: v1::TaskDescription) -> Result<Self, DecodeError> {
        let gpus = t
            .gpus
            .into_iter()
            .map(|gpu| super::decode_u16(gpu, "described.gpus"));
        Ok(Self {
            key: required(t.key, "described.key")?,
            job_name: t.job_name,
            user: t.user,
            gpus: gpus.collect::<Result<_, _>>()?,
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            since_ms: t.since_ms,
            independent: t.independent,
            allocation: t.allocation,
            ports: t
                .ports
                .into_iter()
                .map(|port| super::decode_u16(port, "described.ports"))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl From<&AgentReport> for v1::AgentReport {
    fn from(r: &AgentReport) -> Self {
        Self {
            full_inventory: r.full_inventory,
            events: encode_list(&r.events),
        }
    }
}

impl TryFrom<v1::AgentReport> for AgentReport {
    type Error = DecodeError;

    fn try_from(r: v1::AgentReport) -> Result<Self, DecodeError> {
        Ok(Self {
            full_inventory: r.full_inventory,
            events: decode_list(r.events, "events")?,
        })
    }
}

impl From<&SignalTime> for v1::SignalTime {
    fn from(s: &SignalTime) -> Self {
        Self {
            job: s.job.0,
            epoch: s.epoch.0,
            after_ms: s.after_ms,
        }
    }
}

impl From<v1::SignalTime> for SignalTime {
    fn from(s: v1::SignalTime) -> Self {
        Self {
            job: JobId(s.job),
            epoch: Epoch(s.epoch),
            after_ms: s.after_ms,
        }
    }
}
