//! Checks operators' requests that concern pools.

use berth_planner::policy::is_pool_node_name;
use berth_state::command::Command;
use berth_state::pools::PoolUpdate;
use berth_types::pool::InstancePhase;
use berth_types::{ApiError, ErrorKind, SiteConfig, ValidationError};

use super::update_command;
use crate::leader::Leader;

impl Leader<'_> {
    pub(crate) fn pool_command(&self, name: &str, update: PoolUpdate) -> Result<Command, ApiError> {
        if self.state.pool(name).is_none() {
            let message = format!("pool `{name:.64}` does not exist");
            let hint = "list pools with `berth pools`";
            return Err(ApiError::new(
                ErrorKind::NotFound,
                "POOL_NOT_FOUND",
                message,
                hint,
            ));
        }
        Ok(update_command(name, update))
    }

    /// Checks new and changed pools against this master's own configuration, which `apply` cannot see.
    pub(crate) fn check_site_pools(&self, config: &SiteConfig) -> Result<(), ApiError> {
        let state = self.state;
        let mut errors = Vec::new();
        for (name, spec) in &config.pools {
            if state.site_pools().get(name) == Some(spec) {
                continue;
            }
            let table = format!("pools.{name:.64}");
            match self.config.providers.get(&spec.provider) {
                Some(provider) => errors.extend(spec.validate_for_provider(name, provider.kind)),
                None => errors.push(ValidationError::new(
                    format!("{table}.provider"),
                    format!("the leader has no provider `{:.64}`", spec.provider),
                    "add its `[providers.NAME]` table to scheduler.toml of every master, and restart them",
                )),
            }
            if self.config.pools.iter().any(|pool| pool.name == *name) {
                let problem = "scheduler.toml has a `[[pools]]` table of this name";
                let hint = "choose another name, or empty that pool and remove its table first";
                errors.push(ValidationError::new(table, problem, hint));
            } else if !self.pools.by_name.contains_key(name)
                && let Some(node) = state
                    .nodes
                    .values()
                    .find(|node| is_pool_node_name(name, node.name()) && !state.is_terminated(node))
            {
                let problem = format!("node {} has a name that this pool would use", node.name());
                errors.push(ValidationError::new(
                    table,
                    problem,
                    "give the pool another name",
                ));
            }
        }
        if errors.is_empty() {
            return Ok(());
        }
        Err(ApiError::validation("CONFIG_INVALID", errors))
    }

    /// Rejects an operator's change to a node that its pool is terminating.
    pub(crate) fn check_not_terminating(&self, name: &str) -> Result<(), ApiError> {
        let pool = self.pools.pool_of(name);
        if pool.is_none_or(|pool| pool.instances[name].record.phase != InstancePhase::Terminating) {
            return Ok(());
        }
        let message = format!("node {name} is being removed: its pool is scaling down");
        let hint =
            "jobs that need a node get another one; raise `min_nodes` of the pool to keep more";
        let kind = ErrorKind::FailedPrecondition;
        Err(ApiError::new(kind, "NODE_LEAVING", message, hint))
    }
}
