//! Checks submissions against the cluster with every pool at its maximum size. Only the leader does this.

use std::borrow::Cow;
use std::sync::Arc;

use berth_types::pool::{CapacityType, POOL_LABEL};
use berth_types::{GroupSpec, JobSpec, NodeId, NodeSpec, ValidationError};

use super::PoolStatus;
use super::templates::{is_pool_node_name, workers_on_template};
use crate::query::can_ever_fit;
use crate::{Node, NodeShape, State};

/// A cluster, and the nodes that its pools could launch.
pub struct GrownCluster<'a> {
    pub state: &'a State,
    pools: Vec<PoolTemplates>,
}

struct PoolTemplates {
    name: String,
    max_nodes: u32,
    /// One for each instance type whose shape is known.
    templates: Vec<Arc<NodeSpec>>,
    has_unknown_shapes: bool,
    is_spot_only: bool,
    has_up_down_scripts: bool,
}

impl<'a> GrownCluster<'a> {
    pub fn new(state: &'a State) -> Self {
        let pools = Vec::new();
        Self { state, pools }
    }

    pub fn add_pool(&mut self, name: &str, status: &PoolStatus) {
        let mut offerings = status.offerings();
        offerings.dedup_by(|a, b| a.instance_type == b.instance_type);
        let known = offerings
            .iter()
            .filter_map(|offering| status.node_template(name, offering));
        let templates: Vec<_> = known.map(Arc::new).collect();
        self.pools.push(PoolTemplates {
            name: name.to_owned(),
            max_nodes: status.spec.max_nodes,
            has_unknown_shapes: templates.is_empty() || templates.len() < offerings.len(),
            templates,
            has_up_down_scripts: status.spec.has_up_down_scripts(),
            is_spot_only: !status.spec.capacity_types.contains(&CapacityType::OnDemand),
        });
    }

    /// The state with nodes of every instance type, against which a job's GPU models and layouts are resolved.
    pub fn state_for(&self, spec: &JobSpec) -> Cow<'a, State> {
        let mut state = Cow::Borrowed(self.state);
        for pool in &self.pools {
            pool.grow(state.to_mut(), &pool.templates, spec);
        }
        state
    }

    /// Like [`can_ever_fit`], for a resolved job. Any size passes while a provider has not described its nodes.
    pub fn check_fit(&self, spec: &JobSpec) -> Result<(), Vec<ValidationError>> {
        let is_usable = |pool: &PoolTemplates| spec.spot || !pool.is_spot_only;
        let mut state = Cow::Borrowed(self.state);
        for pool in &self.pools {
            if is_usable(pool) {
                pool.grow(state.to_mut(), &pool.best_templates(spec), spec);
            } else {
                pool.forget_shapes(state.to_mut());
            }
        }
        if self
            .pools
            .iter()
            .any(|pool| is_usable(pool) && pool.has_unknown_shapes)
        {
            state.to_mut().shapes.clear();
            return can_ever_fit(&state, spec);
        }
        let result = can_ever_fit(&state, spec);
        if result.is_ok() && !state.shapes.is_empty() {
            return result;
        }

        for pool in self.pools.iter().filter(|pool| !is_usable(pool)) {
            pool.grow(state.to_mut(), &pool.best_templates(spec), spec);
            if can_ever_fit(&state, spec).is_ok() {
                let problem = format!(
                    "the job needs pool `{}`, which has only spot nodes",
                    pool.name
                );
                let hint = "set `spot = true`, or add \"on-demand\" to the pool's `capacity_types`";
                return Err(vec![ValidationError::new("spot", problem, hint)]);
            }
        }
        can_ever_fit(&state, spec)
    }
}

impl PoolTemplates {
    fn best_template(&self, group: &GroupSpec) -> Option<&Arc<NodeSpec>> {
        let templates = self.templates.iter();
        templates.max_by_key(|node| {
            (
                workers_on_template(node, group),
                node.gpus.len(),
                node.millicpu,
            )
        })
    }

    /// Instance types share `max_nodes`, so a group counts only the one that holds most of its workers.
    fn best_templates(&self, spec: &JobSpec) -> Vec<Arc<NodeSpec>> {
        let groups = spec.groups.iter();
        groups
            .filter_map(|group| self.best_template(group).cloned())
            .collect()
    }

    fn grow(&self, state: &mut State, templates: &[Arc<NodeSpec>], spec: &JobSpec) {
        self.forget_shapes(state);
        for template in templates {
            let shape = Arc::new(NodeShape::from_spec(template));
            let count = state.shapes.entry(shape).or_default();
            *count = self.max_nodes.max(*count);
        }

        // Only the future nodes that the job names need records. A resolved job names those of its queue.
        for group in &spec.groups {
            let Some(template) = self.best_template(group) else {
                continue;
            };
            let listed = group.nodes.iter();
            let own = listed.filter(|name| is_pool_node_name(&self.name, name));
            for name in own
                .take(self.max_nodes as usize)
                .chain(&group.exclude_nodes)
            {
                // The next machine of a terminated node's name may have another shape.
                let is_absent = state
                    .node_named(name)
                    .is_none_or(|node| state.is_terminated(node));
                if is_pool_node_name(&self.name, name) && is_absent {
                    let id = NodeId(state.max_node_id().saturating_add(1));
                    let incarnation = 0;
                    let node = Node::new(id, Arc::clone(template), incarnation, state.time_ms);
                    state.nodes.insert(id, Arc::new(node));
                    state.node_ids.insert(name.clone(), id);
                }
            }
        }
    }

    /// Leaves it to the templates what a pool of the site file offers, since its present nodes may be outdated.
    fn forget_shapes(&self, state: &mut State) {
        if self.has_up_down_scripts {
            return;
        }
        for shape in state.shapes.clone().keys() {
            if shape.labels.get(POOL_LABEL) == Some(&self.name) {
                state.shapes.remove(shape);
            }
        }
    }
}
