//! What masters and agents say to each other.

use berth_agent_protocol::{
    AgentReport, CheckpointInterval, Directive, Notice, SignalTime, TaskEvent, Tombstone,
};
use berth_types::orphan::TaskDescription;
use berth_types::{Epoch, Identity, JobId, Rank, Shares, TaskExit, TaskInventory, TaskKey};
use v1::task_event::Kind;
use v1::task_state::{Inventory, Preparing, Running};

use super::host::{hook_from, hook_to, short};
use super::launch;
use super::progress::{progress_from, progress_to};
use super::resizing;
use super::security::role;
use super::{DecodeError, list, required, wire};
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

impl From<&Notice> for v1::Notice {
    fn from(n: &Notice) -> Self {
        Self {
            job: n.job.0,
            epoch: n.epoch.0,
            save_ms: n.save_ms,
        }
    }
}

impl From<v1::Notice> for Notice {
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
        let person = |(identity, through): (&Identity, &u64)| v1::RevokedPerson {
            role: v1::Role::from(identity.role).into(),
            name: identity.name.clone(),
            through: *through,
        };
        Self {
            cluster_id: d.cluster_id,
            term: d.term,
            applied: d.applied,
            launch: wire(&d.launch),
            stop: wire(&d.stop),
            forget: wire(&d.forget),
            checkpoints_recorded: d.checkpoints_recorded.iter().map(recorded).collect(),
            lease_ms: d.lease_ms,
            wants_usage: d.wants_usage,
            check_orders: wire(&d.check_orders),
            knows_resizing: d.knows_resizing,
            knows_epilogs: d.knows_epilogs,
            reboot: d.reboot,
            generations: wire(&d.generations),
            standbys: wire(&d.standbys),
            drop_standbys: d.drop_standbys.iter().map(|job| job.0).collect(),
            describe: wire(&d.describe),
            deliveries: wire(&d.deliveries),
            stop_notes: wire(&d.stop_notes),
            completions: wire(&d.completions),
            masters: d.masters.clone(),
            checks: wire(&d.checks),
            show_stacks: wire(&d.show_stacks),
            shares: wire(&d.shares),
            notices: wire(&d.notices),
            intervals: wire(&d.intervals),
            signals: wire(&d.signals),
            copy: wire(&d.copy),
            drop_copies: wire(&d.drop_copies),
            stop_tasks: wire(&d.stop_tasks),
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
        let mut launch = list(d.launch, "launch")?;
        launch::members(d.launch_groups, &mut launch)?;
        Ok(Self {
            cluster_id: d.cluster_id,
            term: d.term,
            applied: d.applied,
            launch,
            stop: d.stop.into_iter().map(Tombstone::from).collect(),
            forget: list(d.forget, "forget")?,
            checkpoints_recorded: d.checkpoints_recorded.into_iter().map(recorded).collect(),
            lease_ms: d.lease_ms,
            wants_usage: d.wants_usage,
            check_orders: list(d.check_orders, "check_orders")?,
            knows_resizing: d.knows_resizing,
            knows_epilogs: d.knows_epilogs,
            reboot: d.reboot,
            generations: list(d.generations, "generations")?,
            standbys: list(d.standbys, "standbys")?,
            drop_standbys: d.drop_standbys.into_iter().map(JobId).collect(),
            describe: list(d.describe, "describe")?,
            deliveries: list(d.deliveries, "deliveries")?,
            completions: d.completions.into_iter().map(Into::into).collect(),
            stop_notes: d.stop_notes.into_iter().map(Into::into).collect(),
            masters: d.masters,
            checks: list(d.checks, "checks")?,
            show_stacks: list(d.show_stacks, "show_stacks")?,
            shares: d.shares.into_iter().map(Shares::from).collect(),
            notices: d.notices.into_iter().map(Notice::from).collect(),
            intervals: d.intervals.into_iter().map(Into::into).collect(),
            signals: d.signals.into_iter().map(Into::into).collect(),
            copy: list(d.copy, "copy")?,
            drop_copies: list(d.drop_copies, "drop_copies")?,
            stop_tasks: list(d.stop_tasks, "stop_tasks")?,
            revoked: (d.revoked.into_iter())
                .map(|node| (node.name, node.through))
                .collect(),
            revoked_people: (d.revoked_people.into_iter())
                .map(|person| {
                    let (role, name) = (role(person.role)?, person.name);
                    Ok((Identity { role, name }, person.through))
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

fn inventory_to(inventory: &TaskInventory) -> Inventory {
    match inventory {
        TaskInventory::Preparing => Inventory::Preparing(Preparing {}),
        TaskInventory::Running { since_ms } => Inventory::Running(Running {
            since_ms: *since_ms,
        }),
        TaskInventory::Ended(exit) => Inventory::Ended(exit.into()),
    }
}

fn inventory_from(inventory: Inventory) -> TaskInventory {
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
                inventory: Some(inventory_to(inventory)),
            }),
            TaskEvent::Progress { key, progress } => Kind::Progress(progress_to(key, progress)),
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
            TaskEvent::Figures(key, said) => Kind::Figures(super::views::figures_to(key, said)),
            TaskEvent::Readiness(key, said) => {
                Kind::Readiness(super::service::readiness_to(key, said))
            }
            TaskEvent::Membership(key, said) => {
                Kind::Membership(resizing::membership_to(key, said))
            }
            TaskEvent::Imports(key, said) => Kind::Imports(resizing::imports_to(key, said)),
            TaskEvent::Standbys(jobs) => Kind::Standbys(v1::Standbys {
                jobs: jobs.iter().map(|job| job.0).collect(),
            }),
            TaskEvent::Described(task) => Kind::Described(task.as_ref().into()),
            TaskEvent::Completing(key) => Kind::Completing(key.into()),
            TaskEvent::NotResumed(key) => Kind::NotResumed(key.into()),
            TaskEvent::HookFailed { key, hook, reason } => Kind::HookFailed(v1::HookFailed {
                key: Some(key.into()),
                hook: hook_to(*hook),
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
                    TaskEvent::State(required(s.key, "state.key")?, inventory_from(inventory))
                }
                Kind::Progress(p) => TaskEvent::Progress {
                    key: required(p.key, "progress.key")?,
                    progress: progress_from(&p),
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
                Kind::Figures(said) => super::views::figures_from(said)?,
                Kind::Membership(said) => resizing::membership_from(said)?,
                Kind::Imports(said) => resizing::imports_from(said)?,
                Kind::Standbys(said) => {
                    TaskEvent::Standbys(said.jobs.into_iter().map(JobId).collect())
                }
                Kind::Described(task) => TaskEvent::Described(Box::new(task.try_into()?)),
                Kind::Readiness(said) => super::service::readiness_from(said)?,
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
                    hook: hook_from(h.hook)?,
                    reason: short(h.reason, "hook_failed.reason")?,
                },
                Kind::Gpu(event) => TaskEvent::Gpu(required(Some(event), "gpu")?),
                Kind::CopyStore(store) => {
                    TaskEvent::CopyStore(required(Some(store), "copy_store")?)
                }
                Kind::CopyFailed(f) => TaskEvent::CopyFailed {
                    checkpoint: required(f.checkpoint, "copy_failed.checkpoint")?,
                    reason: short(f.reason, "copy_failed.reason")?,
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
            .map(|gpu| super::narrow(gpu, "described.gpus"));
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
                .map(|port| super::narrow(port, "described.ports"))
                .collect::<Result<_, _>>()?,
        })
    }
}

impl From<&AgentReport> for v1::AgentReport {
    fn from(r: &AgentReport) -> Self {
        Self {
            full_inventory: r.full_inventory,
            events: wire(&r.events),
        }
    }
}

impl TryFrom<v1::AgentReport> for AgentReport {
    type Error = DecodeError;

    fn try_from(r: v1::AgentReport) -> Result<Self, DecodeError> {
        Ok(Self {
            full_inventory: r.full_inventory,
            events: list(r.events, "events")?,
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
