//! Orders to run tasks, which may be thousands for one node: what they have in common goes once, and what is more than a
//! message should have goes in several.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::vec::IntoIter;

use berth_agent_protocol::{
    Directive, ElementOfTask, GroupOfTask, LaunchTask, PeersOfGroup, Seats,
};
use berth_types::{Element, JobId, Rank, TaskKey};
use prost::Message;

use super::job::{lost_node_from, lost_node_to};
use super::{DecodeError, list, narrow, optional, required, wire};
use crate::v1;

/// A message takes no more tasks from this size on. One task has at most 3 MiB, so that all stay well below
/// [`MAX_ANSWER_BYTES`](crate::MAX_ANSWER_BYTES).
const PART_BYTES: usize = 4 << 20;

/// What a leader tells an agent, as messages that it accepts. Almost always it is one. If not, the agent obeys each when it
/// comes: what must end or be forgotten is in the first, what concerns tasks that are launched in the last.
#[derive(Debug)]
pub struct DirectiveParts {
    /// Empty once the last part was taken.
    next: Option<v1::Directive>,
    last: v1::Directive,
    launch: Peekable<IntoIter<LaunchTask>>,
    reads_groups: bool,
}

impl DirectiveParts {
    /// `reads_groups` is true if the agent says that it reads groups of tasks ([`v1::Register::reads_launch_groups`]).
    pub fn new(mut directive: Directive, reads_groups: bool) -> Self {
        let launch = std::mem::take(&mut directive.launch);
        let mut last = v1::Directive::from(&directive);
        let next = v1::Directive {
            stop: std::mem::take(&mut last.stop),
            stop_tasks: std::mem::take(&mut last.stop_tasks),
            notices: std::mem::take(&mut last.notices),
            forget: std::mem::take(&mut last.forget),
            masters: std::mem::take(&mut last.masters),
            revoked: std::mem::take(&mut last.revoked),
            revoked_people: std::mem::take(&mut last.revoked_people),
            ..marks(&last)
        };
        Self {
            next: Some(next),
            last,
            launch: launch.into_iter().peekable(),
            reads_groups,
        }
    }

    fn fill(&mut self, part: &mut v1::Directive) {
        let mut bytes = 0;
        while bytes < PART_BYTES {
            let Some(first) = self.launch.next() else {
                return;
            };
            if !self.reads_groups {
                let launch = v1::LaunchTask::from(&first);
                bytes += launch.encoded_len();
                part.launch.push(launch);
                continue;
            }
            let mut group = v1::LaunchGroup {
                common: Some(common(&first)),
                members: vec![member(&first)],
            };
            bytes += group.encoded_len();
            while bytes < PART_BYTES
                && let Some(other) = self.launch.next_if(|other| are_alike(&first, other))
            {
                let member = member(&other);
                bytes += member.encoded_len();
                group.members.push(member);
            }
            part.launch_groups.push(group);
        }
    }
}

impl Iterator for DirectiveParts {
    type Item = v1::Directive;

    fn next(&mut self) -> Option<v1::Directive> {
        let mut part = self.next.take()?;
        self.fill(&mut part);
        if self.launch.peek().is_some() {
            self.next = Some(marks(&self.last));
            return Some(part);
        }
        let last = std::mem::take(&mut self.last);
        Some(v1::Directive {
            stop: part.stop,
            stop_tasks: part.stop_tasks,
            notices: part.notices,
            forget: part.forget,
            masters: part.masters,
            revoked: part.revoked,
            revoked_people: part.revoked_people,
            launch: part.launch,
            launch_groups: part.launch_groups,
            ..last
        })
    }
}

/// Who speaks, and when.
fn marks(directive: &v1::Directive) -> v1::Directive {
    v1::Directive {
        cluster_id: directive.cluster_id,
        term: directive.term,
        applied: directive.applied,
        lease_ms: directive.lease_ms,
        wants_usage: directive.wants_usage,
        knows_resizing: directive.knows_resizing,
        knows_epilogs: directive.knows_epilogs,
        reboot: directive.reboot,
        ..v1::Directive::default()
    }
}

fn common(task: &LaunchTask) -> v1::LaunchTask {
    let key = TaskKey {
        rank: Rank(0),
        ..task.key
    };
    v1::LaunchTask {
        key: Some((&key).into()),
        gpus: Vec::new(),
        ports: Vec::new(),
        local_rank: 0,
        ..task.into()
    }
}

fn member(task: &LaunchTask) -> v1::LaunchMember {
    v1::LaunchMember {
        rank: task.key.rank.0,
        local_rank: task.local_rank,
        gpus: wire(&task.gpus),
        ports: task.ports.iter().copied().map(u32::from).collect(),
    }
}

/// True if they differ in nothing but what a member of a group has for itself. What is large is shared between the tasks of a gang:
/// it is not compared, which would take longer than all else.
fn are_alike(one: &LaunchTask, other: &LaunchTask) -> bool {
    let share = Arc::ptr_eq(&one.env, &other.env)
        && Arc::ptr_eq(&one.command, &other.command)
        && Arc::ptr_eq(&one.node_names, &other.node_names)
        && Arc::ptr_eq(&one.resume_from, &other.resume_from)
        && Arc::ptr_eq(&one.holders, &other.holders)
        && Arc::ptr_eq(&one.addresses, &other.addresses)
        && Arc::ptr_eq(&one.seats, &other.seats)
        && Arc::ptr_eq(&one.peers, &other.peers);
    share && own(one) == own(other)
}

/// What a task has beside that and what a member says.
fn own(task: &LaunchTask) -> LaunchTask {
    LaunchTask {
        key: TaskKey {
            rank: Rank(0),
            ..task.key
        },
        local_rank: 0,
        gpus: Vec::new(),
        ports: Vec::new(),
        addresses: Arc::default(),
        seats: Arc::default(),
        peers: Arc::default(),
        env: Arc::default(),
        command: Arc::default(),
        node_names: Arc::default(),
        resume_from: Arc::default(),
        holders: Arc::default(),
        ..task.clone()
    }
}

/// The tasks of groups, each whole again.
pub(super) fn members(
    groups: Vec<v1::LaunchGroup>,
    tasks: &mut Vec<LaunchTask>,
) -> Result<(), DecodeError> {
    for (index, group) in groups.into_iter().enumerate() {
        let at = format!("launch_groups[{index}]");
        let common: LaunchTask = required(group.common, "common").map_err(|e| e.within(&at))?;
        tasks.reserve(group.members.len());
        for member in group.members {
            tasks.push(LaunchTask {
                key: TaskKey {
                    rank: Rank(member.rank),
                    ..common.key
                },
                local_rank: member.local_rank,
                gpus: list(member.gpus, "gpus").map_err(|e| e.within(&at))?,
                ports: ports(member.ports).map_err(|e| e.within(&at))?,
                ..common.clone()
            });
        }
    }
    Ok(())
}

impl From<&LaunchTask> for v1::LaunchTask {
    fn from(t: &LaunchTask) -> Self {
        Self {
            key: Some((&t.key).into()),
            job_name: t.job_name.clone(),
            user: t.user.clone(),
            command: t.command.to_vec(),
            env: BTreeMap::clone(&t.env),
            work_dir: t.work_dir.clone(),
            gpus: wire(&t.gpus),
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            world_size: t.world_size,
            local_rank: t.local_rank,
            local_world_size: t.local_world_size,
            node_rank: t.node_rank,
            node_names: t.node_names.to_vec(),
            master_addr: t.master_addr.clone(),
            master_port: t.master_port.into(),
            checkpoint_dir: t.checkpoint_dir.clone(),
            checkpoint_keep: t.checkpoint_keep,
            resume_from: wire(&t.resume_from),
            restart_count: t.restart_count,
            lost_node: lost_node_to(t.lost_node),
            grace_ms: t.grace_ms,
            holders: wire(&t.holders),
            addresses: t.addresses.to_vec(),
            seats: t.seats.iter().map(seats_to).collect(),
            group: Some(v1::GroupOfTask {
                name: t.group.name.clone(),
                first_rank: t.group.first_rank,
                size: t.group.size,
                independent: t.group.independent,
                outsiders: t.group.outsiders,
                serves: t.group.serves,
                all: t.group.all,
            }),
            node_gpus: t.node_gpus.iter().copied().map(u32::from).collect(),
            rules: Some((&t.rules).into()),
            time_limit_ms: t.time_limit_ms,
            ports: t.ports.iter().copied().map(u32::from).collect(),
            element: t.element.map(|of| v1::ElementOfTask {
                array: of.element.array.0,
                index: of.element.index,
                count: of.count,
                least: of.least,
                most: of.most,
            }),
            peers: t.peers.iter().map(peers_to).collect(),
            setup: t.setup.as_deref().map(Into::into),
            secrets: wire(&t.secrets),
            submitted_ms: t.submitted_ms,
            origin: t.origin.as_deref().map(Into::into),
            watch: t.watch.as_deref().map(Into::into),
            usable_millicpu: t.usable_millicpu,
            queue: t.queue.clone(),
            batch: t.batch.as_deref().map(Into::into),
            joins: t.joins,
            gradient_compression: super::resizing::compression_to(t.gradient_compression),
        }
    }
}

fn peers_to(peers: &PeersOfGroup) -> v1::PeersOfGroup {
    v1::PeersOfGroup {
        group: peers.group.clone(),
        ports: peers.ports.iter().copied().map(u32::from).collect(),
    }
}

fn peers_from(peers: v1::PeersOfGroup) -> Result<PeersOfGroup, DecodeError> {
    Ok(PeersOfGroup {
        group: peers.group,
        ports: ports(peers.ports)?,
    })
}

fn seats_to(seats: &Seats) -> v1::Seats {
    v1::Seats {
        node_rank: seats.node_rank,
        tasks: seats.tasks,
    }
}

fn ports(ports: Vec<u32>) -> Result<Vec<u16>, DecodeError> {
    let ports = ports.into_iter();
    ports.map(|port| narrow(port, "ports")).collect()
}

fn group_from(group: Option<v1::GroupOfTask>) -> GroupOfTask {
    group.map_or_else(GroupOfTask::default, |group| GroupOfTask {
        name: group.name,
        first_rank: group.first_rank,
        size: group.size,
        independent: group.independent,
        outsiders: group.outsiders,
        serves: group.serves,
        all: group.all,
    })
}

fn element_from(of: v1::ElementOfTask) -> ElementOfTask {
    ElementOfTask {
        element: Element {
            array: JobId(of.array),
            index: of.index,
        },
        count: of.count,
        least: of.least,
        most: of.most,
    }
}

impl TryFrom<v1::LaunchTask> for LaunchTask {
    type Error = DecodeError;

    fn try_from(t: v1::LaunchTask) -> Result<Self, DecodeError> {
        Ok(Self {
            key: required(t.key, "key")?,
            job_name: t.job_name,
            user: t.user,
            command: t.command.into(),
            env: t.env.into(),
            work_dir: t.work_dir,
            gpus: list(t.gpus, "gpus")?,
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            world_size: t.world_size,
            local_rank: t.local_rank,
            local_world_size: t.local_world_size,
            node_rank: t.node_rank,
            node_names: t.node_names.into(),
            master_addr: t.master_addr,
            master_port: narrow(t.master_port, "master_port")?,
            checkpoint_dir: t.checkpoint_dir,
            checkpoint_keep: t.checkpoint_keep,
            resume_from: list(t.resume_from, "resume_from")?.into(),
            restart_count: t.restart_count,
            lost_node: lost_node_from(t.lost_node, "lost_node")?,
            grace_ms: t.grace_ms,
            holders: list(t.holders, "holders")?.into(),
            addresses: t.addresses.into(),
            seats: (t.seats.into_iter())
                .map(|seats| Seats {
                    node_rank: seats.node_rank,
                    tasks: seats.tasks,
                })
                .collect(),
            group: group_from(t.group),
            node_gpus: ports(t.node_gpus)?.into(),
            rules: optional(t.rules, "rules")?.unwrap_or_default(),
            time_limit_ms: t.time_limit_ms,
            ports: ports(t.ports)?,
            element: t.element.map(element_from),
            setup: t.setup.map(|setup| Arc::new(setup.into())),
            secrets: t.secrets.into_iter().map(Into::into).collect(),
            submitted_ms: t.submitted_ms,
            origin: optional(t.origin, "origin")?.map(Arc::new),
            watch: t.watch.map(|watch| Arc::new(watch.into())),
            usable_millicpu: t.usable_millicpu,
            queue: t.queue,
            batch: optional(t.batch, "batch")?.map(Arc::new),
            joins: t.joins,
            gradient_compression: super::resizing::compression_from(t.gradient_compression)?,
            peers: (t.peers.into_iter())
                .map(peers_from)
                .collect::<Result<_, _>>()?,
        })
    }
}
