//! Request shapes, which let jobs with equal requests share one search.
//!
//! Nothing is freed within a round, so a shape that did not fit cannot fit later in it. Ten thousand pending jobs of a
//! dozen shapes cost a dozen searches.

use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) use berth_state::PlacementKey;
use berth_types::limits::matches_model;
use berth_types::{GroupSpec, JobSpec, NodeSpec, TopologyScope};

use crate::capacity::class::NodeClass;
use crate::deadlines::RentalFilter;
use crate::{ClusterCapacity, GpuModel};

/// The index of a shape in its [`ShapeTable`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShapeId(pub(crate) u32);

impl ShapeId {
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// A job's resource request, and the node classes that can satisfy it.
#[derive(Clone, Debug)]
pub struct RequestShape<'a> {
    /// The worker groups, in spec order.
    pub groups: &'a [GroupSpec],
    pub(crate) matches: Arc<GpuMatches>,
    /// The required number of workers, for a single group that must keep its size.
    pub(crate) fixed_size: Option<u32>,
    /// The id in the capacity's request cache, if results for this shape are cached between rounds.
    pub(crate) cache_id: Option<usize>,
}

/// Matching GPUs by worker group, then by node class.
pub(crate) type GpuMatches = Vec<Vec<GpuMatch>>;

/// Which GPUs of a node class a worker group can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GpuMatch {
    /// The group cannot run on the class at all.
    No,
    All,
    /// One flag per GPU index.
    Some(Vec<bool>),
}

impl GpuMatch {
    pub(crate) fn accepts(&self, gpu: usize) -> bool {
        match self {
            GpuMatch::No => false,
            GpuMatch::All => true,
            GpuMatch::Some(accepted) => accepted.get(gpu).copied().unwrap_or(false),
        }
    }

    pub(crate) fn for_groups(groups: &[GroupSpec], classes: &[NodeClass]) -> GpuMatches {
        let by_class = |group| {
            classes
                .iter()
                .map(|class| Self::for_class(group, class))
                .collect()
        };
        groups.iter().map(by_class).collect()
    }

    fn for_class(group: &GroupSpec, class: &NodeClass) -> Self {
        match group.needs.environment_id {
            Some(id) if !class.has_environment(id) => GpuMatch::No,
            _ => Self::for_node(group, &class.spec),
        }
    }

    pub(crate) fn for_node(group: &GroupSpec, node: &NodeSpec) -> Self {
        let constraints = group.constraints();
        if !constraints.accepts_node(node) {
            return GpuMatch::No;
        }
        let gpus = node.gpus.iter();
        let accepted = gpus.map(|gpu| constraints.accepts_gpu(&gpu.model, gpu.mem_bytes));
        if constraints.gpus == 0 || accepted.clone().all(|is_accepted| is_accepted) {
            GpuMatch::All
        } else {
            GpuMatch::Some(accepted.collect())
        }
    }
}

impl RequestShape<'_> {
    /// True if every group can run on nodes of this class.
    pub(crate) fn suits_all_groups(&self, class: u32) -> bool {
        self.matches
            .iter()
            .all(|by_class| by_class[class as usize] != GpuMatch::No)
    }

    /// True if at least one group can run on nodes of this class.
    pub(crate) fn can_use_class(&self, class: u32) -> bool {
        self.matches
            .iter()
            .any(|by_class| by_class[class as usize] != GpuMatch::No)
    }

    /// Classes that at least one group can use.
    pub fn classes(&self) -> impl Iterator<Item = u32> + '_ {
        let count = self.matches.first().map_or(0, Vec::len);
        (0u32..)
            .take(count)
            .filter(|&class| self.can_use_class(class))
    }

    /// The topology constraint on the job's tasks, if any.
    pub(crate) fn within(&self) -> Option<TopologyScope> {
        TopologyScope::strictest(self.groups)
    }

    /// Returns a shape with the same matches for `groups`, which must have the same node and GPU constraints.
    pub(crate) fn with_groups<'b>(&self, groups: &'b [GroupSpec]) -> RequestShape<'b> {
        RequestShape {
            groups,
            matches: Arc::clone(&self.matches),
            cache_id: None,
            fixed_size: None,
        }
    }

    /// Returns a copy that matches only the node classes that `accepts`.
    pub(crate) fn on_nodes(
        &self,
        classes: &[NodeClass],
        accepts: impl Fn(&NodeSpec) -> bool,
    ) -> Self {
        let mut shape = Self {
            cache_id: None,
            ..self.clone()
        };
        for by_class in Arc::make_mut(&mut shape.matches) {
            for (gpu_match, class) in by_class.iter_mut().zip(classes) {
                if !accepts(&class.spec) {
                    *gpu_match = GpuMatch::No;
                }
            }
        }
        shape
    }

    /// Returns a copy that matches no GPU of the named models.
    fn excluding_models(&self, models: &[&str], classes: &[NodeClass]) -> Self {
        let mut shape = Self {
            cache_id: None,
            ..self.clone()
        };
        let mut allowed_by_model = BTreeMap::new();
        let groups = self.groups.iter().zip(Arc::make_mut(&mut shape.matches));
        for (_, by_class) in groups.filter(|(group, _)| group.resources.milligpu > 0) {
            for (gpu_match, class) in by_class.iter_mut().zip(classes) {
                let mut accepted = Vec::with_capacity(class.spec.gpus.len());
                for (index, gpu) in class.spec.gpus.iter().enumerate() {
                    let is_allowed = *allowed_by_model.entry(&gpu.model).or_insert_with(|| {
                        !models.iter().any(|name| matches_model(name, &gpu.model))
                    });
                    accepted.push(is_allowed && gpu_match.accepts(index));
                }
                *gpu_match = if !accepted.contains(&true) {
                    GpuMatch::No
                } else if accepted.contains(&false) {
                    GpuMatch::Some(accepted)
                } else {
                    GpuMatch::All
                };
            }
        }
        shape
    }

    /// Returns the minimum number of workers of each group.
    pub fn min_sizes(&self) -> Vec<u32> {
        self.groups
            .iter()
            .map(|group| self.fixed_size.unwrap_or(group.min_workers))
            .collect()
    }

    /// Returns the milli-GPUs that the job is charged at its minimum size.
    pub(crate) fn min_milligpu(&self) -> u64 {
        let group_milligpu = |group: &GroupSpec| {
            u64::from(self.fixed_size.unwrap_or(group.min_workers))
                * group.resources.charged_milligpu()
        };
        self.groups.iter().map(group_milligpu).sum()
    }
}

/// The shapes interned during a round. Each `by_*` field memoises one of the methods that create or derive a shape.
#[derive(Debug, Default)]
pub struct ShapeTable<'a> {
    by_request: BTreeMap<PlacementKey<'a>, ShapeId>,
    by_cache_id: Vec<Option<ShapeId>>,
    by_size: BTreeMap<(ShapeId, u32), ShapeId>,
    by_exclusions: BTreeMap<(ShapeId, u64), ShapeId>,
    by_filter: BTreeMap<(ShapeId, RentalFilter), ShapeId>,
    by_models: BTreeMap<(ShapeId, Vec<&'a str>), ShapeId>,
    by_avoided: BTreeMap<(ShapeId, Vec<bool>), ShapeId>,
    shapes: Vec<RequestShape<'a>>,
}

impl<'a> ShapeTable<'a> {
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the shape of a spec, matched against the node classes of `capacity`.
    pub fn intern(&mut self, spec: &'a JobSpec, capacity: &ClusterCapacity) -> ShapeId {
        let key = PlacementKey(&spec.groups);
        *self.by_request.entry(key).or_insert_with(|| {
            let shape = RequestShape {
                groups: &spec.groups,
                matches: Arc::new(GpuMatch::for_groups(&spec.groups, &capacity.classes)),
                fixed_size: None,
                cache_id: None,
            };
            push_shape(&mut self.shapes, shape)
        })
    }

    /// Like `intern`, but uses the request cache of `capacity`. The shape is valid for that capacity only.
    pub fn intern_cached(
        &mut self,
        spec: &'a Arc<JobSpec>,
        capacity: &mut ClusterCapacity,
    ) -> ShapeId {
        let (cache_id, matches) = capacity.intern_request(spec);
        if self.by_cache_id.len() <= cache_id {
            self.by_cache_id.resize(cache_id + 1, None);
        }
        *self.by_cache_id[cache_id].get_or_insert_with(|| {
            let shape = RequestShape {
                groups: &spec.groups,
                matches: Arc::clone(matches),
                fixed_size: None,
                cache_id: Some(cache_id),
            };
            push_shape(&mut self.shapes, shape)
        })
    }

    /// Derives a single-group shape with exactly `size` workers.
    pub(crate) fn with_fixed_size(&mut self, id: ShapeId, size: u32) -> ShapeId {
        *self.by_size.entry((id, size)).or_insert_with(|| {
            let shape = RequestShape {
                fixed_size: Some(size),
                cache_id: None,
                ..self.shapes[id.index()].clone()
            };
            push_shape(&mut self.shapes, shape)
        })
    }

    /// Derives an identical shape with its own id for jobs that the node reservations in `bits` exclude. Search results
    /// are memoised by id, and theirs do not apply to other jobs.
    pub(crate) fn with_exclusions(&mut self, id: ShapeId, bits: u64) -> ShapeId {
        if bits == 0 {
            return id;
        }
        *self.by_exclusions.entry((id, bits)).or_insert_with(|| {
            let copy = self.shapes[id.index()].clone();
            push_shape(&mut self.shapes, copy)
        })
    }

    pub(crate) fn with_filter(
        &mut self,
        id: ShapeId,
        filter: RentalFilter,
        classes: &[NodeClass],
    ) -> ShapeId {
        *self.by_filter.entry((id, filter)).or_insert_with(|| {
            let shape = self.shapes[id.index()].on_nodes(classes, |node| filter.accepts(node));
            push_shape(&mut self.shapes, shape)
        })
    }

    /// Derives a shape that matches no GPU of the named models.
    pub(crate) fn without_models(
        &mut self,
        id: ShapeId,
        models: Vec<&'a str>,
        classes: &[NodeClass],
    ) -> ShapeId {
        let entry = self.by_models.entry((id, models));
        *entry.or_insert_with_key(|(_, models)| {
            let shape = self.shapes[id.index()].excluding_models(models, classes);
            push_shape(&mut self.shapes, shape)
        })
    }

    /// Derives a shape in which each group avoids exactly these models, provided that it can use another.
    pub fn avoiding_models(
        &mut self,
        id: ShapeId,
        avoided: &[GpuModel],
        capacity: &ClusterCapacity,
    ) -> ShapeId {
        let models = capacity.models.all.iter();
        let allowed = models.map(|model| !avoided.contains(model)).collect();
        let entry = self.by_avoided.entry((id, allowed));
        *entry.or_insert_with_key(|(_, allowed)| {
            let shape =
                capacity.restrict_to_models(&self.shapes[id.index()], &|model| allowed[model]);
            push_shape(&mut self.shapes, shape)
        })
    }

    pub fn get(&self, id: ShapeId) -> &RequestShape<'a> {
        &self.shapes[id.index()]
    }

    pub fn len(&self) -> usize {
        self.shapes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.shapes.is_empty()
    }
}

fn push_shape<'a>(shapes: &mut Vec<RequestShape<'a>>, shape: RequestShape<'a>) -> ShapeId {
    shapes.push(shape);
    ShapeId(u32::try_from(shapes.len() - 1).unwrap_or(u32::MAX))
}
