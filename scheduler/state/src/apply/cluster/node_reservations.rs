//! Creates, renews and deletes node reservations. Like queue limits, they affect only later starts, not running jobs.

use std::sync::Arc;

use berth_types::{NodeReservation, ValidationError};

use crate::apply::transition::Transition;
use crate::apply::{CommandResult, Rejection};

/// Maximum number of unexpired reservations; the planner uses one bit for each.
pub const MAX_NODE_RESERVATIONS: usize = 64;

impl Transition<'_> {
    pub(in crate::apply) fn set_node_reservation(
        &mut self,
        reservation: &Arc<NodeReservation>,
    ) -> Result<(), Rejection> {
        let now = self.now();
        let mut errors = reservation.validate();
        let mut nodes = reservation.nodes.iter();
        if let Some(name) = nodes.find(|name| !self.state.node_ids.contains_key(*name)) {
            let problem = format!("no node is called `{}`", name.escape_debug());
            let hint = "`berth nodes` lists them";
            errors.push(ValidationError::new("nodes", problem, hint));
        }
        if reservation.until_ms <= now {
            let hint = "give a later one";
            errors.push(ValidationError::new("end", "has passed", hint));
        }
        let others = self.state.node_reservations.values();
        let others = Vec::from_iter(others.filter(|other| {
            let is_expired = other.until_ms <= now && other.repeat_ms == 0;
            !is_expired && other.name != reservation.name
        }));
        if others.len() >= MAX_NODE_RESERVATIONS {
            let problem = format!("there are {MAX_NODE_RESERVATIONS} reservations");
            errors.push(ValidationError::new("name", problem, "delete one first"));
        }
        if !errors.is_empty() {
            return Err(Rejection::BadReservation(errors));
        }

        // Rebuilding the map also drops the expired reservations.
        let updated = others
            .into_iter()
            .chain([reservation])
            .map(|entry| (entry.name.clone(), Arc::clone(entry)))
            .collect();
        let jobs = self.prepare_to_resolve(|spec| spec.reservation() == reservation.name);
        self.state.node_reservations = updated;
        self.resolve_jobs(jobs);
        let text = format!("reservation {} is set", reservation.name);
        self.event("reservation.set", None, None, text);
        Ok(())
    }

    /// Moves expired repeating reservations on to their next occurrence.
    pub(in crate::apply) fn renew_node_reservations(&mut self) -> CommandResult {
        let renewed = self
            .state
            .node_reservations
            .values()
            .filter_map(|reservation| reservation.next_occurrence(self.now()));
        for reservation in Vec::from_iter(renewed) {
            self.state
                .node_reservations
                .insert(reservation.name.clone(), Arc::new(reservation));
        }
        CommandResult::Done
    }

    pub(in crate::apply) fn delete_node_reservation(
        &mut self,
        name: &str,
    ) -> Result<(), Rejection> {
        if self.state.node_reservations.remove(name).is_none() {
            return Err(Rejection::NoSuchReservation(name.to_owned()));
        }
        let text = format!("reservation {name} is deleted");
        self.event("reservation.deleted", None, None, text);
        Ok(())
    }
}
