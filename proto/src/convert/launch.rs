//! Protobuf conversions for task launches. One node may get thousands, so common fields are sent once per group, and a
//! large directive is split into several messages.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::sync::Arc;
use std::vec::IntoIter;

use berth_agent_protocol::{
    ArrayElementInfo, Directive, GroupPorts, LaunchTask, RankBlock, TaskGroupInfo,
};
use berth_types::{ArrayElement, JobId, Rank, TaskKey};
use prost::Message;

use super::job::{decode_lost_node, encode_lost_node};
use super::{DecodeError, decode_list, decode_u16, encode_list, optional, required};
use crate::v1;

/// A message takes no more tasks once it has this size. A task has at most 3 MiB, so messages stay well below
/// [`MAX_RESPONSE_BYTES`](crate::MAX_RESPONSE_BYTES).
const PART_BYTES: usize = 4 << 20;

/// Splits a directive into messages within the agent's size limit, almost always just one. The agent executes each part
/// on arrival, so stops and forgets go in the first, and orders about launched tasks in the last.
#[derive(Debug)]
pub struct DirectiveParts {
    /// `None` once the last part has been returned.
    next: Option<v1::Directive>,
    last: v1::Directive,
    launch: Peekable<IntoIter<LaunchTask>>,
    reads_groups: bool,
}

impl DirectiveParts {
    /// `reads_groups` is true if the agent supports launch groups ([`v1::Register::reads_launch_groups`]).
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
            ..header_only(&last)
        };
        Self {
            next: Some(next),
            last,
            launch: launch.into_iter().peekable(),
            reads_groups,
        }
    }

    fn add_launches(&mut self, part: &mut v1::Directive) {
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
                common: Some(encode_common(&first)),
                members: vec![encode_member(&first)],
            };
            bytes += group.encoded_len();
            while bytes < PART_BYTES
                && let Some(other) = self.launch.next_if(|other| can_share_group(&first, other))
            {
                let member = encode_member(&other);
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
        self.add_launches(&mut part);
        if self.launch.peek().is_some() {
            self.next = Some(header_only(&self.last));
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

/// Copies only the fields that every part must carry.
fn header_only(directive: &v1::Directive) -> v1::Directive {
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

fn encode_common(task: &LaunchTask) -> v1::LaunchTask {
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

fn encode_member(task: &LaunchTask) -> v1::LaunchMember {
    v1::LaunchMember {
        rank: task.key.rank.0,
        local_rank: task.local_rank,
        gpus: encode_list(&task.gpus),
        ports: task.ports.iter().copied().map(u32::from).collect(),
    }
}

/// Whether two tasks differ only in per-member fields. A gang's tasks share their large fields, so these are compared
/// by pointer. Comparing their contents would dominate the cost.
fn can_share_group(first: &LaunchTask, other: &LaunchTask) -> bool {
    let shares_data = Arc::ptr_eq(&first.env, &other.env)
        && Arc::ptr_eq(&first.command, &other.command)
        && Arc::ptr_eq(&first.node_names, &other.node_names)
        && Arc::ptr_eq(&first.resume_from, &other.resume_from)
        && Arc::ptr_eq(&first.holders, &other.holders)
        && Arc::ptr_eq(&first.addresses, &other.addresses)
        && Arc::ptr_eq(&first.rank_blocks, &other.rank_blocks)
        && Arc::ptr_eq(&first.peers, &other.peers);
    shares_data && comparable_fields(first) == comparable_fields(other)
}

/// Copies a task without its per-member fields and its large shared fields.
fn comparable_fields(task: &LaunchTask) -> LaunchTask {
    LaunchTask {
        key: TaskKey {
            rank: Rank(0),
            ..task.key
        },
        local_rank: 0,
        gpus: Vec::new(),
        ports: Vec::new(),
        addresses: Arc::default(),
        rank_blocks: Arc::default(),
        peers: Arc::default(),
        env: Arc::default(),
        command: Arc::default(),
        node_names: Arc::default(),
        resume_from: Arc::default(),
        holders: Arc::default(),
        ..task.clone()
    }
}

/// Expands launch groups into complete tasks, and appends them to `tasks`.
pub(super) fn expand_groups(
    groups: Vec<v1::LaunchGroup>,
    tasks: &mut Vec<LaunchTask>,
) -> Result<(), DecodeError> {
    for (index, group) in groups.into_iter().enumerate() {
        let path = format!("launch_groups[{index}]");
        let common: LaunchTask = required(group.common, "common").map_err(|e| e.within(&path))?;
        tasks.reserve(group.members.len());
        for member in group.members {
            tasks.push(LaunchTask {
                key: TaskKey {
                    rank: Rank(member.rank),
                    ..common.key
                },
                local_rank: member.local_rank,
                gpus: decode_list(member.gpus, "gpus").map_err(|e| e.within(&path))?,
                ports: decode_ports(member.ports).map_err(|e| e.within(&path))?,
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
            gpus: encode_list(&t.gpus),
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
            resume_from: encode_list(&t.resume_from),
            restart_count: t.restart_count,
            lost_node: encode_lost_node(t.lost_node),
            grace_ms: t.grace_ms,
            holders: encode_list(&t.holders),
            addresses: t.addresses.to_vec(),
            seats: t.rank_blocks.iter().map(encode_rank_block).collect(),
            group: Some(v1::GroupOfTask {
                name: t.group.name.clone(),
                first_rank: t.group.first_rank,
                size: t.group.size,
                independent: t.group.independent,
                outsiders: t.group.rank_offset,
                serves: t.group.serves,
                all: t.group.attempt_tasks,
            }),
            node_gpus: t.node_gpus.iter().copied().map(u32::from).collect(),
            rules: Some((&t.rules).into()),
            time_limit_ms: t.time_limit_ms,
            ports: t.ports.iter().copied().map(u32::from).collect(),
            element: t.element.map(|info| v1::ElementOfTask {
                array: info.element.array.0,
                index: info.element.index,
                count: info.count,
                least: info.min_index,
                most: info.max_index,
            }),
            peers: t.peers.iter().map(encode_peers).collect(),
            setup: t.setup.as_deref().map(Into::into),
            secrets: encode_list(&t.secrets),
            submitted_ms: t.submitted_ms,
            origin: t.origin.as_deref().map(Into::into),
            watch: t.watch.as_deref().map(Into::into),
            usable_millicpu: t.usable_millicpu,
            queue: t.queue.clone(),
            batch: t.batch.as_deref().map(Into::into),
            joins: t.joins,
            gradient_compression: super::resizing::encode_compression(t.gradient_compression),
        }
    }
}

fn encode_peers(peers: &GroupPorts) -> v1::PeersOfGroup {
    v1::PeersOfGroup {
        group: peers.group.clone(),
        ports: peers.ports.iter().copied().map(u32::from).collect(),
    }
}

fn decode_peers(peers: v1::PeersOfGroup) -> Result<GroupPorts, DecodeError> {
    Ok(GroupPorts {
        group: peers.group,
        ports: decode_ports(peers.ports)?,
    })
}

fn encode_rank_block(block: &RankBlock) -> v1::Seats {
    v1::Seats {
        node_rank: block.node_rank,
        tasks: block.tasks,
    }
}

fn decode_ports(ports: Vec<u32>) -> Result<Vec<u16>, DecodeError> {
    let ports = ports.into_iter();
    ports.map(|port| decode_u16(port, "ports")).collect()
}

fn decode_group(group: Option<v1::GroupOfTask>) -> TaskGroupInfo {
    group.map_or_else(TaskGroupInfo::default, |group| TaskGroupInfo {
        name: group.name,
        first_rank: group.first_rank,
        size: group.size,
        independent: group.independent,
        rank_offset: group.outsiders,
        serves: group.serves,
        attempt_tasks: group.all,
    })
}

fn decode_element(info: v1::ElementOfTask) -> ArrayElementInfo {
    ArrayElementInfo {
        element: ArrayElement {
            array: JobId(info.array),
            index: info.index,
        },
        count: info.count,
        min_index: info.least,
        max_index: info.most,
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
            gpus: decode_list(t.gpus, "gpus")?,
            millicpu: t.millicpu,
            mem_bytes: t.mem_bytes,
            world_size: t.world_size,
            local_rank: t.local_rank,
            local_world_size: t.local_world_size,
            node_rank: t.node_rank,
            node_names: t.node_names.into(),
            master_addr: t.master_addr,
            master_port: decode_u16(t.master_port, "master_port")?,
            checkpoint_dir: t.checkpoint_dir,
            checkpoint_keep: t.checkpoint_keep,
            resume_from: decode_list(t.resume_from, "resume_from")?.into(),
            restart_count: t.restart_count,
            lost_node: decode_lost_node(t.lost_node, "lost_node")?,
            grace_ms: t.grace_ms,
            holders: decode_list(t.holders, "holders")?.into(),
            addresses: t.addresses.into(),
            rank_blocks: (t.seats.into_iter())
                .map(|block| RankBlock {
                    node_rank: block.node_rank,
                    tasks: block.tasks,
                })
                .collect(),
            group: decode_group(t.group),
            node_gpus: decode_ports(t.node_gpus)?.into(),
            rules: optional(t.rules, "rules")?.unwrap_or_default(),
            time_limit_ms: t.time_limit_ms,
            ports: decode_ports(t.ports)?,
            element: t.element.map(decode_element),
            setup: t.setup.map(|setup| Arc::new(setup.into())),
            secrets: t.secrets.into_iter().map(Into::into).collect(),
            submitted_ms: t.submitted_ms,
            origin: optional(t.origin, "origin")?.map(Arc::new),
            watch: t.watch.map(|watch| Arc::new(watch.into())),
            usable_millicpu: t.usable_millicpu,
            queue: t.queue,
            batch: optional(t.batch, "batch")?.map(Arc::new),
            joins: t.joins,
            gradient_compression: super::resizing::decode_compression(t.gradient_compression)?,
            peers: (t.peers.into_iter())
                .map(decode_peers)
                .collect::<Result<_, _>>()?,
        })
    }
}
