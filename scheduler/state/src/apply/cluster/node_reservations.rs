//! Reservations come and go. Like the rules of queues they hold for starts: what runs goes on.

use std::sync::Arc;

use berth_types::{Fault, Window};

use crate::apply::transition::Transition;
use crate::apply::{CommandResult, Rejection};

/// Most reservations that are not over: the planner has a bit for each.
pub const MAX_WINDOWS: usize = 64;

impl Transition<'_> {
    pub(in crate::apply) fn set_window(&mut self, window: &Arc<Window>) -> Result<(), Rejection> {
        let now = self.now();
        let mut faults = window.faults();
        let mut nodes = window.nodes.iter();
        if let Some(name) = nodes.find(|name| !self.state.node_ids.contains_key(*name)) {
            let what = format!("no node is called `{}`", name.escape_debug());
            faults.push(Fault::new("nodes", what, "`berth nodes` lists them"));
        }
        if window.until_ms <= now {
            faults.push(Fault::new("end", "has passed", "give a later one"));
        }
        let others = self.state.windows.values();
        let others =
            Vec::from_iter(others.filter(|own| {
                (own.until_ms > now || own.repeat_ms > 0) && own.name != window.name
            }));
        if others.len() >= MAX_WINDOWS {
            let what = format!("there are {MAX_WINDOWS} reservations");
            faults.push(Fault::new("name", what, "delete one first"));
        }
        if !faults.is_empty() {
            return Err(Rejection::BadWindow(faults));
        }
        let all = others.into_iter().chain([window]);
        let all = all.map(|own| (own.name.clone(), Arc::clone(own))).collect();
        let jobs =
            self.dependants(|spec| spec.booked(|booking| &booking.reservation) == window.name);
        self.state.windows = all;
        jobs.into_iter().for_each(|job| self.renew(job, false));
        let text = format!("reservation {} is set", window.name);
        self.event("reservation.set", None, None, text);
        Ok(())
    }

    pub(in crate::apply) fn renew_windows(&mut self) -> CommandResult {
        let renewed = self
            .state
            .windows
            .values()
            .filter_map(|window| window.renewed(self.now()));
        for window in Vec::from_iter(renewed) {
            self.state
                .windows
                .insert(window.name.clone(), Arc::new(window));
        }
        CommandResult::Done
    }

    pub(in crate::apply) fn delete_window(&mut self, name: &str) -> Result<(), Rejection> {
        if self.state.windows.remove(name).is_none() {
            return Err(Rejection::NoSuchWindow(name.to_owned()));
        }
        let text = format!("reservation {name} is deleted");
        self.event("reservation.deleted", None, None, text);
        Ok(())
    }
}
