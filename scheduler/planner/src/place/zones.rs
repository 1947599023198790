//! Keeps a job's rented nodes in one zone, since traffic between zones is slow and billed. Nodes without a zone go with
//! any.

use berth_types::TaskPlacement;

use crate::capacity::ClusterCapacity;
use crate::capacity::shape::RequestShape;

impl ClusterCapacity {
    pub(crate) fn has_several_zones(&self) -> bool {
        self.zones.len() > 1
    }

    pub(crate) fn zone_of(&self, task: &TaskPlacement) -> Option<&str> {
        self.classes[self.class_of(task.node)? as usize].spec.zone()
    }

    pub(crate) fn spans_zones(&self, tasks: &[TaskPlacement]) -> bool {
        if !self.has_several_zones() {
            return false;
        }
        let mut zones = tasks.iter().filter_map(|task| self.zone_of(task));
        let first = zones.next();
        zones.any(|zone| Some(zone) != first)
    }

    pub(crate) fn restrict_to_zone<'a>(
        &self,
        shape: &RequestShape<'a>,
        zone: &str,
    ) -> RequestShape<'a> {
        shape.on_nodes(&self.classes, |node| {
            node.zone().is_none_or(|own| own == zone)
        })
    }
}
