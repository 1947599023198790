//! Connects nodes with their instances, and learns pools' templates from them.

use std::sync::Arc;

use berth_planner::policy::{belongs_to_pool, is_pool_node_name};
use berth_state::pools::PoolUpdate;
use berth_state::{Node, NodeSummary, RecordChange, State};
use berth_types::pool::{InstancePhase, OfferingId, PoolInstance};
use berth_types::{NodeId, NodeSpec};

use super::records::TrackedInstance;
use super::{ManagedPool, PoolContext, PoolManager, is_released};

impl PoolManager {
    pub(crate) fn on_node_changed(
        &mut self,
        state: &State,
        change: &RecordChange<NodeId, NodeSummary>,
        now_ms: u64,
    ) {
        if self.is_empty() {
            return;
        }
        let Some(summary) = change.before.as_ref().or(change.after.as_ref()) else {
            return;
        };
        let name = &summary.spec.name;
        let node = state.nodes.get(&change.id);
        if let Some(node) = node {
            self.adopt_node(state, node, now_ms);
        }
        if let Some(pool) = self.pool_of_mut(name)
            && let Some(instance) = pool.watch(name)
            && let Some(node) = node
        {
            instance.has_new_spec |= !Arc::ptr_eq(&summary.spec, &node.spec);
            if !node.is_idle() && !instance.record.has_worked {
                instance.edit().has_worked = true;
            }
        }
    }

    /// Records a node of a `[[pools]]` table that an operator or an earlier release has started.
    pub(super) fn adopt_node(&mut self, state: &State, node: &Node, now_ms: u64) {
        let name = node.name();
        if self.pool_of(name).is_some()
            || state.operations.instances.contains_key(name)
            || state.is_terminated(node)
        {
            return;
        }
        let mut pools = self.by_name.values_mut();
        let Some(pool) = pools
            .find(|pool| pool.has_up_down_scripts() && belongs_to_pool(&pool.name, &node.spec))
        else {
            return;
        };
        let record = PoolInstance {
            phase: if is_released(node) {
                InstancePhase::Draining
            } else {
                InstancePhase::Running
            },
            granted_ms: Some(now_ms),
            has_worked: true,
            ..pool.new_record(&OfferingId::default(), now_ms)
        };
        let mut instance = TrackedInstance::new(record, now_ms);
        instance.is_edited = true;
        instance.has_new_spec = true;
        pool.track(name, instance);
    }

    /// Why an agent may not register. A terminated machine runs on for a while, and must take no work.
    pub(crate) fn registration_refusal(
        &self,
        state: &State,
        name: &str,
        incarnation: u64,
    ) -> Option<String> {
        let pool = self
            .by_name
            .values()
            .find(|pool| is_pool_node_name(&pool.name, name));
        let has_ended = state.node_named(name).is_some_and(|node| {
            node.instance_ended && node.incarnation == incarnation && !self.has_table_for(node)
        });
        let instance = pool.and_then(|pool| pool.instances.get(name));
        if has_ended || instance.is_some_and(|instance| instance.has_ended) {
            return Some("this node's instance has ended".to_owned());
        }
        let pool = pool?;
        let may_postdate_backup = state.epoch_floor > 0 && pool.listings.unclaimed != Some(0);
        if instance.is_some() || pool.has_up_down_scripts() || may_postdate_backup {
            return None;
        }
        let pool = &pool.name;
        Some(format!(
            "pool {pool} has no instance for node {name}; give a machine of your own another `name` in agent.toml"
        ))
    }

    fn has_table_for(&self, node: &Node) -> bool {
        self.by_name
            .values()
            .any(|pool| pool.has_up_down_scripts() && belongs_to_pool(&pool.name, &node.spec))
    }

    pub(super) fn owns(&self, node: &Node) -> bool {
        self.by_name
            .keys()
            .any(|pool| belongs_to_pool(pool, &node.spec))
    }

    /// Adds what the log knows about a node's instance to the spec from its agent.
    pub(crate) fn complete_spec(state: &State, spec: &mut Arc<NodeSpec>) {
        let Some(record) = state.operations.instances.get(&spec.name) else {
            return;
        };
        let Some(status) = state.pool(&record.pool) else {
            return;
        };
        let spec = Arc::make_mut(spec);
        spec.set_cloud(Some(record.cloud_facts()));
        if !is_pool_node_name(&record.pool, &spec.name) {
            // It belongs to the pool only while its agent has the label.
            return;
        }
        match state.node_named(&spec.name) {
            // The labels of a later configuration may not be true of this machine.
            Some(node)
                if record.revision != status.revision
                    && !node.instance_ended
                    && !status.spec.has_up_down_scripts() =>
            {
                spec.labels.extend(node.registered_spec().labels.clone());
            }
            _ => status.spec.label_node(&record.pool, spec),
        }
    }
}

impl ManagedPool {
    pub(super) fn build_templates(&mut self) {
        self.templates.clear();
        for offering in self.status.offerings() {
            let template = match &self.table_node {
                Some(node) if self.status.observed.is_empty() => Some(NodeSpec::clone(node)),
                _ => self.status.node_template(&self.name, &offering),
            };
            if let Some(mut template) = template {
                template.name.clear();
                template.set_cloud(
                    self.uses_log
                        .then(|| self.status.spec.cloud_facts(&offering)),
                );
                self.templates.insert(offering, Arc::new(template));
            }
        }
    }

    /// Takes a node as the template of its instance type, unless it has lost a GPU.
    pub(super) fn observe_spec(&mut self, cx: &mut PoolContext<'_>, node: &Node) {
        let record = &self.instances[node.name()].record;
        let instance_type = record.offering.instance_type.clone();
        let spec = node.registered_spec();
        let known = self.status.observed.get(&instance_type);
        if record.revision != self.status.revision {
            return;
        }
        if let Some(text) = self.template_mismatch(&instance_type, spec)
            && known
                .and_then(|known| self.template_mismatch(&instance_type, known))
                .as_ref()
                != Some(&text)
        {
            self.propose(
                cx,
                PoolUpdate::Warn(format!("has node {} with {text}", node.name())),
            );
        }
        if known.is_some_and(|known| known.gpus.len() > spec.gpus.len()) {
            return;
        }
        if self.uses_log {
            self.propose(cx, PoolUpdate::ObserveNode(node.name().to_owned()));
        } else {
            self.status.observed.insert(instance_type, Arc::clone(spec));
            self.build_templates();
        }
    }

    /// How a node falls short of the configured shape. Amounts are nominal, so they may be a tenth lower.
    pub(super) fn template_mismatch(&self, instance_type: &str, node: &NodeSpec) -> Option<String> {
        let shape = self
            .status
            .spec
            .shape_of(instance_type, self.status.catalogue.as_deref())?;
        let is_short = |actual: u64, expected: u64| actual < expected - expected / 10;
        let gpu = node.gpus.first();
        let (what, actual, expected) = if node.gpus.len() != shape.gpus as usize {
            ("GPUs", node.gpus.len() as u64, u64::from(shape.gpus))
        } else if let Some(gpu) = gpu
            && gpu.model != shape.gpu_model
        {
            return Some(format!(
                "GPU model {}, where its template has {}",
                gpu.model, shape.gpu_model
            ));
        } else if let Some(gpu) = gpu
            && is_short(gpu.mem_bytes, shape.gpu_mem_bytes)
        {
            (
                "MiB of GPU memory",
                gpu.mem_bytes >> 20,
                shape.gpu_mem_bytes >> 20,
            )
        } else if is_short(node.millicpu.into(), shape.millicpu.into()) {
            (
                "CPUs",
                u64::from(node.millicpu / 1_000),
                u64::from(shape.millicpu / 1_000),
            )
        } else if is_short(node.mem_bytes, shape.mem_bytes) {
            ("MiB of memory", node.mem_bytes >> 20, shape.mem_bytes >> 20)
        } else {
            return None;
        };
        Some(format!(
            "{actual} {what}, where its template has {expected}"
        ))
    }
}
