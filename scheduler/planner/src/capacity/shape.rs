//! Request shapes: jobs that ask for the same are looked at once.
//!
//! Within a round nothing is freed, so a shape that did not fit cannot fit later in the round. Ten thousand pending
//! jobs of a dozen shapes cost a dozen searches.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::limits::names_model;
use berth_types::{GroupSpec, JobSpec, NodeSpec, Within};

use crate::capacity::class::Class;
pub(crate) use berth_state::Request;

/// Number of a shape in its [`Shapes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShapeId(pub(crate) u32);

impl ShapeId {
    /// Counted from 0 per [`Shapes`].
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// What a job asks for, and which classes of nodes can give it.
#[derive(Clone, Debug)]
pub struct Shape<'a> {
    /// The groups, in the spec's order.
    pub groups: &'a [GroupSpec],
    /// By group, then by class.
    pub(crate) matches: Arc<Matches>,
    /// The only number of workers that will do, for a single group that keeps its size.
    pub(crate) size: Option<u32>,
    /// Its number in the capacity, if that remembers it between rounds.
    pub(crate) request: Option<usize>,
}

/// Which GPUs suit, by group, then by class.
pub(crate) type Matches = Vec<Vec<GpuMatch>>;

/// Which GPUs of a class's nodes suit a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GpuMatch {
    /// The class does not suit at all.
    No,
    /// Every one.
    All,
    /// Those marked, by index.
    Some(Vec<bool>),
}

impl GpuMatch {
    pub(crate) fn suits(&self, gpu: usize) -> bool {
        match self {
            GpuMatch::No => false,
            GpuMatch::All => true,
            GpuMatch::Some(marks) => marks.get(gpu).copied().unwrap_or(false),
        }
    }

    /// Of these groups on these classes.
    pub(crate) fn all(groups: &[GroupSpec], classes: &[Class]) -> Matches {
        let by_class = |group| {
            classes
                .iter()
                .map(|class| Self::of(group, &class.spec))
                .collect()
        };
        groups.iter().map(by_class).collect()
    }

    pub(crate) fn of(group: &GroupSpec, node: &NodeSpec) -> Self {
        let constraints = group.constraints();
        if !constraints.allow(node) {
            return GpuMatch::No;
        }
        let gpus = node.gpus.iter();
        let marks = gpus.map(|gpu| constraints.accepts_gpu(&gpu.model, gpu.mem_bytes));
        match constraints.gpus == 0 || marks.clone().all(|suits| suits) {
            true => GpuMatch::All,
            false => GpuMatch::Some(marks.collect()),
        }
    }
}

impl Shape<'_> {
    /// True if every group can run on nodes of this class.
    pub(crate) fn suits_class(&self, class: u32) -> bool {
        (self.matches.iter()).all(|by_class| by_class[class as usize] != GpuMatch::No)
    }

    /// Classes that at least one group can use.
    pub fn classes(&self) -> impl Iterator<Item = u32> + '_ {
        let count = self.matches.first().map_or(0, Vec::len);
        (0u32..).take(count).filter(|&class| {
            (self.matches.iter()).any(|by_class| by_class[class as usize] != GpuMatch::No)
        })
    }

    /// How near its tasks must be.
    pub(crate) fn within(&self) -> Option<Within> {
        Within::of(self.groups)
    }

    /// The same for groups that differ in their numbers of workers alone.
    pub(crate) fn with<'b>(&self, groups: &'b [GroupSpec]) -> Shape<'b> {
        Shape {
            groups,
            matches: Arc::clone(&self.matches),
            request: None,
            size: None,
        }
    }

    /// Fewest workers by group.
    pub fn least(&self) -> Vec<u32> {
        self.groups
            .iter()
            .map(|group| self.size.unwrap_or(group.min_workers))
            .collect()
    }

    /// Thousandths of GPUs that the fewest workers are charged for.
    pub(crate) fn least_milligpu(&self) -> u64 {
        let each = |group: &GroupSpec| {
            u64::from(self.size.unwrap_or(group.min_workers)) * group.resources.charged_milligpu()
        };
        self.groups.iter().map(each).sum()
    }
}

/// The shapes met in a round.
#[derive(Debug, Default)]
pub struct Shapes<'a> {
    by_request: BTreeMap<Request<'a>, ShapeId>,
    by_number: Vec<Option<ShapeId>>,
    by_size: BTreeMap<(ShapeId, u32), ShapeId>,
    by_bars: BTreeMap<(ShapeId, u64), ShapeId>,
    by_models: BTreeMap<(ShapeId, Vec<&'a str>), ShapeId>,
    by_avoided: BTreeMap<(ShapeId, Vec<bool>), ShapeId>,
    shapes: Vec<Shape<'a>>,
}

impl<'a> Shapes<'a> {
    /// No shapes yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// The shape of a spec, against the classes of `capacity`.
    pub fn intern(&mut self, spec: &'a JobSpec, capacity: &crate::Capacity) -> ShapeId {
        *self
            .by_request
            .entry(Request(&spec.groups))
            .or_insert_with(|| {
                let matches = Arc::new(GpuMatch::all(&spec.groups, &capacity.classes));
                push(
                    &mut self.shapes,
                    Shape {
                        groups: &spec.groups,
                        matches,
                        size: None,
                        request: None,
                    },
                )
            })
    }

    /// The same, with what `capacity` remembers of equal requests. The shape is good for this capacity only.
    pub fn intern_cached(
        &mut self,
        spec: &'a Arc<JobSpec>,
        capacity: &mut crate::Capacity,
    ) -> ShapeId {
        let (number, matches) = capacity.request(spec);
        if self.by_number.len() <= number {
            self.by_number.resize(number + 1, None);
        }
        *self.by_number[number].get_or_insert_with(|| {
            push(
                &mut self.shapes,
                Shape {
                    groups: &spec.groups,
                    matches: Arc::clone(matches),
                    size: None,
                    request: Some(number),
                },
            )
        })
    }

    /// A shape of one group with exactly so many workers.
    pub(crate) fn with_size(&mut self, id: ShapeId, size: u32) -> ShapeId {
        *self.by_size.entry((id, size)).or_insert_with(|| {
            self.shapes.push(Shape {
                size: Some(size),
                request: None,
                ..self.shapes[id.index()].clone()
            });
            ShapeId(u32::try_from(self.shapes.len() - 1).unwrap_or(u32::MAX))
        })
    }

    /// A copy for the jobs that these node reservations bar, since what holds for them does not hold for others.
    pub(crate) fn with_bars(&mut self, id: ShapeId, bits: u64) -> ShapeId {
        if bits == 0 {
            return id;
        }
        *self.by_bars.entry((id, bits)).or_insert_with(|| {
            let copy = self.shapes[id.index()].clone();
            push(&mut self.shapes, copy)
        })
    }

    /// A copy that no GPU of these models suits.
    pub(crate) fn without_models(
        &mut self,
        id: ShapeId,
        models: Vec<&'a str>,
        classes: &[Class],
    ) -> ShapeId {
        *self
            .by_models
            .entry((id, models))
            .or_insert_with_key(|(_, models)| {
                let mut shape = Shape {
                    request: None,
                    ..self.shapes[id.index()].clone()
                };
                let mut known = BTreeMap::new();
                let groups = shape.groups.iter().zip(Arc::make_mut(&mut shape.matches));
                for (_, by_class) in groups.filter(|(group, _)| group.resources.milligpu > 0) {
                    for (suitable, class) in by_class.iter_mut().zip(classes) {
                        let marks =
                            Vec::from_iter(class.spec.gpus.iter().enumerate().map(|(at, gpu)| {
                                let is_left =
                                    || models.iter().all(|name| !names_model(name, &gpu.model));
                                suitable.suits(at)
                                    && *known.entry(&gpu.model).or_insert_with(is_left)
                            }));
                        *suitable = match (marks.contains(&true), marks.contains(&false)) {
                            (false, _) => GpuMatch::No,
                            (true, false) => GpuMatch::All,
                            (true, true) => GpuMatch::Some(marks),
                        };
                    }
                }
                push(&mut self.shapes, shape)
            })
    }

    /// A copy without exactly these models, for each group that can use another.
    pub fn avoiding(
        &mut self,
        id: ShapeId,
        avoided: &[crate::GpuModel],
        capacity: &crate::Capacity,
    ) -> ShapeId {
        let kept = capacity
            .models
            .all
            .iter()
            .map(|model| !avoided.contains(model));
        *self
            .by_avoided
            .entry((id, kept.collect()))
            .or_insert_with_key(|(_, kept)| {
                let shape = capacity.narrowed(&self.shapes[id.index()], &|model| kept[model]);
                push(&mut self.shapes, shape)
            })
    }

    /// A shape by its number.
    pub fn get(&self, id: ShapeId) -> &Shape<'a> {
        &self.shapes[id.0 as usize]
    }

    /// How many there are.
    pub fn len(&self) -> usize {
        self.shapes.len()
    }

    /// True if there is none.
    pub fn is_empty(&self) -> bool {
        self.shapes.is_empty()
    }
}

fn push<'a>(shapes: &mut Vec<Shape<'a>>, shape: Shape<'a>) -> ShapeId {
    shapes.push(shape);
    ShapeId(u32::try_from(shapes.len() - 1).unwrap_or(u32::MAX))
}
