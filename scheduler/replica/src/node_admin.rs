//! Operators' requests about nodes and GPUs: drain, quarantine, reboot and removal.

use berth_types::{ApiError, ErrorKind, HealthOrder, NodeChange, NodeDrain};

use super::errors::not_found;
use super::leader::Leader;
use berth_state::command::{Command, NodeCommand};

impl Leader<'_> {
    /// `None` undrains the node.
    pub(super) fn drain_command(
        &self,
        name: &str,
        drain: Option<&NodeDrain>,
    ) -> Result<Command, ApiError> {
        self.check_not_terminating(name)?;
        let node = self.node_id(name)?;
        if drain.is_none() {
            return Ok(self.undrain_command(node));
        }
        // An operator's reason must not read like that of an automatic drain, which would end by itself.
        let drain = drain.map(NodeDrain::to_manual);
        Ok(Command::SetDrain { node, drain })
    }

    /// `gpu` is an index, a UUID or a UUID prefix.
    pub(super) fn health_command(
        &self,
        name: &str,
        gpu: Option<&str>,
        order: &HealthOrder,
    ) -> Result<Command, ApiError> {
        let errors = order.validate();
        if !errors.is_empty() {
            return Err(ApiError::validation("ORDER_INVALID", errors));
        }
        let node = self.node_id(name)?;
        let gpu = gpu.map(|gpu| self.gpu_index(name, gpu)).transpose()?;
        let order = order.clone();
        Ok(Command::OrderHealth { node, gpu, order })
    }

    pub(super) fn node_command(&self, name: &str, change: NodeChange) -> Result<Command, ApiError> {
        self.check_not_terminating(name)?;
        let node = self.node_id(name)?;
        let host = self.agents.host_report(node);
        let can_reboot = host.is_some_and(|host| host.can_reboot);
        if matches!(change, NodeChange::Reboot { .. }) && !can_reboot {
            let (message, hint) = match host {
                Some(_) => (
                    format!("the agent of node {name} has no way to reboot it"),
                    "run the agent as a systemd service of root, or set `hooks.reboot` in agent.toml",
                ),
                None => (
                    format!("node {name} is not in contact"),
                    "reboot it by other means, such as its BMC",
                ),
            };
            let kind = ErrorKind::FailedPrecondition;
            return Err(ApiError::new(kind, "CANNOT_REBOOT", message, hint));
        }
        Ok(Command::OrderNode(node, NodeCommand::Change(change)))
    }

    fn gpu_index(&self, name: &str, gpu: &str) -> Result<u16, ApiError> {
        let node = self.state.node_named(name);
        let gpus = node.map_or(&[][..], |node| &node.spec.gpus);
        if let Ok(index) = gpu.parse::<u16>()
            && usize::from(index) < gpus.len()
        {
            return Ok(index);
        }
        let matching = (0u16..).zip(gpus).filter(|(_, info)| {
            let uuid = info.uuid.strip_prefix("GPU-").unwrap_or(&info.uuid);
            info.uuid.starts_with(gpu) || uuid.starts_with(gpu)
        });
        let found: Vec<u16> = matching.map(|(index, _)| index).collect();
        let message = match found.as_slice() {
            [index] => return Ok(*index),
            [] => format!("node {name} has no GPU `{gpu}`"),
            several => format!("`{gpu}` matches {} GPUs of node {name}", several.len()),
        };
        let hint = "give its number or UUID, as `berth node NAME` shows them";
        Err(not_found("GPU_NOT_FOUND", message, hint))
    }
}

pub(super) fn health_done_text(name: &str, gpu: Option<&str>, order: &HealthOrder) -> String {
    let subject = match gpu {
        Some(gpu) => format!("GPU {gpu} of node {name}"),
        None => format!("node {name}"),
    };
    match order {
        HealthOrder::Quarantine { .. } => {
            format!(
                "{subject} takes no new work; what runs there moves away at its next checkpoint"
            )
        }
        HealthOrder::Return => format!("{subject} returns to service once it has passed its test"),
    }
}

pub(super) fn node_change_text(name: &str, change: NodeChange) -> String {
    match change {
        NodeChange::Reboot { .. } => format!("node {name} reboots once it is idle"),
        NodeChange::CancelReboot => format!("node {name} is not to reboot"),
        NodeChange::Remove => format!("node {name} is removed"),
    }
}
