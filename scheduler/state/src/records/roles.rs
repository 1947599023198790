//! Start order and completion of a job's roles: which tasks wait, which are awaited, and which end the job.
//!
//! A role is a group of workers that may have a readiness check and its own launcher, and may start after other groups.

use berth_types::{GroupSpec, Rank, TaskPhase, TaskRecord};

use super::Job;

impl Job {
    /// Returns a group's tasks in the current attempt, which are contiguous.
    fn tasks_of(&self, group: u16) -> &[TaskRecord] {
        let tasks: &[TaskRecord] = self.attempt.as_ref().map_or(&[], |attempt| &attempt.tasks);
        let from_group = &tasks[tasks.partition_point(|task| task.placement.group < group)..];
        &from_group[..from_group.partition_point(|task| task.placement.group == group)]
    }

    /// A task of the current attempt, and its group.
    pub fn task_and_group(&self, rank: Rank) -> Option<(&TaskRecord, &GroupSpec)> {
        let task = self.attempt.as_ref()?.tasks.get(rank.0 as usize)?;
        let group = self.spec.groups.get(usize::from(task.placement.group))?;
        Some((task, group))
    }

    /// Returns the first task of this task's group, if the launcher makes that the head and this task only serves it.
    /// Such a task never ends by itself.
    pub(crate) fn head_of(&self, rank: Rank) -> Option<&TaskRecord> {
        let (task, group) = self.task_and_group(rank)?;
        if !group.has_head() {
            return None;
        }
        let head = self.tasks_of(task.placement.group).first()?;
        (head.placement.rank != rank).then_some(head)
    }

    /// True if a task gets its role's readiness check: a gang's first task does, and so does every independent one.
    pub fn is_probed(&self, rank: Rank) -> bool {
        self.task_and_group(rank).is_some_and(|(task, group)| {
            group.ready().is_some()
                && (!group.gang || self.tasks_of(task.placement.group).first() == Some(task))
        })
    }

    /// True once a task has passed its check in this attempt.
    pub fn was_ready(&self, rank: Rank) -> bool {
        // An entry holds the reason for not being ready, so `None` means ready.
        self.readiness.get(&rank) == Some(&None)
    }

    /// The tasks that keep a group from being ready or, if it has no check, from having completed.
    pub fn unready_tasks(&self, group: u16) -> impl Iterator<Item = &TaskRecord> {
        let group_spec = self.spec.groups.get(usize::from(group));
        let has_check = group_spec.and_then(GroupSpec::ready).is_some();
        self.tasks_of(group).iter().filter(move |task| {
            let rank = task.placement.rank;
            if has_check {
                self.is_probed(rank) && !self.was_ready(rank)
            } else {
                !matches!(task.phase, TaskPhase::Ended { code: 0, .. })
                    && self.head_of(rank).is_none()
            }
        })
    }

    /// The unready tasks that are subject to a start timeout, with their groups.
    pub fn starting_roles(&self) -> impl Iterator<Item = (&TaskRecord, &GroupSpec)> {
        let groups = (0u16..).zip(&self.spec.groups);
        let timed =
            groups.filter(|(_, group)| group.ready().is_some() || self.spec.is_awaited(group));
        timed.flat_map(|(index, group)| self.unready_tasks(index).map(move |task| (task, group)))
    }

    /// A task for which a group still waits. Once there is none, there is none for the rest of the attempt.
    pub fn awaited_by(&self, group: &GroupSpec) -> Option<&TaskRecord> {
        let mut earlier = (0u16..)
            .zip(&self.spec.groups)
            .filter(|(_, other)| group.after().contains(&other.name));
        earlier.find_map(|(index, _)| self.unready_tasks(index).next())
    }

    /// Describes why one of the [`unready_tasks`](Self::unready_tasks) is not ready.
    pub fn unready_text(&self, rank: Rank) -> String {
        match self.readiness.get(&rank) {
            Some(Some(reason)) => format!("task {rank}: {reason}"),
            _ if self.is_probed(rank) => {
                format!("task {rank} has not answered its readiness check")
            }
            _ => format!("it has no `ready`, and task {rank} has not completed"),
        }
    }

    /// Describes which group waits for which.
    pub fn role_wait_text(&self) -> Option<String> {
        self.spec.groups.iter().find_map(|group| {
            let rank = self.awaited_by(group)?.placement.rank;
            let (_, earlier) = self.task_and_group(rank)?;
            // Only the first link of a chain of waiting groups is reported.
            if self.awaited_by(earlier).is_some() {
                return None;
            }
            Some(format!(
                "group {} waits for group {}: {}",
                group.name,
                earlier.name,
                self.unready_text(rank)
            ))
        })
    }

    /// True if the job must wait for this group to end before it can complete.
    fn ends_with_group(&self, group: &GroupSpec) -> bool {
        match &self.spec.ends_with {
            Some(name) => *name == group.name,
            None => !group.is_server(),
        }
    }

    /// True if the attempt can complete before all its tasks have ended.
    pub(crate) fn ends_early(&self) -> bool {
        let groups = || self.spec.groups.iter();
        // A group that only prepares for a server, such as a download, does not count as work.
        let does_work = |group: &GroupSpec| !group.is_server() && !self.spec.is_awaited(group);
        let never_ends = |group: &GroupSpec| group.is_server() || group.has_head();
        self.spec.ends_with.is_some() || (groups().any(never_ends) && groups().any(does_work))
    }

    /// True if an attempt that [ends early](Self::ends_early) waits for this task.
    pub(crate) fn ends_with_task(&self, rank: Rank) -> bool {
        self.task_and_group(rank)
            .is_some_and(|(_, group)| self.ends_with_group(group))
            && self.head_of(rank).is_none()
    }
}
