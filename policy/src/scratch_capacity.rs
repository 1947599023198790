//! Who has to go for a job to start: tried on a scratch copy of what is free, so that nobody is evicted for a start that
//! does not fit. The planner proves it again.

use berth_planner::Job;
use berth_planner::policy::View;
use berth_planner::{
    Capacity, GpuModel, Leeway, OfferSearch, Offers, Placed, ShapeId, Shapes, Supply, Suspects,
    largest, place,
};
use berth_types::{NodeId, TaskPhase, TaskPlacement};

/// Most running jobs considered for one start. A start that needs more of them gone waits.
const MAX_VICTIMS: usize = 4_096;

/// Most running jobs given up or taken back while evictions are tried, about 500 ns each: bounds a round's time. The
/// next round goes on.
const MAX_MOVES: usize = 100_000;

/// What is free, without what a proposal has taken, and with what it has vacated.
pub(crate) struct Scratch<'v> {
    capacity: Capacity,
    shapes: Shapes<'v>,
    /// Victims given up or taken back so far.
    moves: usize,
    checks: u64,
    /// The reservations whose nodes are left out of searches.
    barring: u64,
}

/// A place for a job once others are gone.
#[derive(Debug)]
pub(crate) struct Clearing<'v> {
    /// Who has to go.
    pub(crate) evicted: Vec<&'v Job>,
    /// Where the job fits then.
    pub(crate) placed: Placed,
}

/// Jobs that ask for the same, are kept off the same nodes, and may preempt the same jobs but for their priority.
pub(crate) type Claimant<'v> = (ShapeId, [&'v str; 3], &'v str, bool, (u64, &'v str));

impl<'v> Scratch<'v> {
    pub(crate) fn of(view: &'v View) -> Self {
        Self::with(Capacity::of(&view.state))
    }

    pub(crate) fn with(capacity: Capacity) -> Self {
        Self {
            capacity,
            shapes: Shapes::new(),
            moves: 0,
            checks: 0,
            barring: 0,
        }
    }

    pub(crate) fn into_capacity(self) -> Capacity {
        self.capacity
    }

    /// What a job asks for.
    pub(crate) fn shape(&mut self, job: &'v Job) -> ShapeId {
        self.shapes.intern_cached(&job.spec, &mut self.capacity)
    }

    pub(crate) fn supply(&self, shape: ShapeId) -> Vec<Supply> {
        self.capacity.supply(self.shapes.get(shape))
    }

    pub(crate) fn avoiding(&mut self, shape: ShapeId, models: &[GpuModel]) -> ShapeId {
        self.shapes.avoiding(shape, models, &self.capacity)
    }

    /// Searches keep off the nodes that are reserved against this job, until the next call.
    pub(crate) fn search_for(&mut self, view: &View, job: &'v Job, shape: ShapeId) -> Claimant<'v> {
        self.bar(
            view,
            berth_planner::barring(&view.state, &job.spec, view.now_ms),
        );
        let may_preempt = berth_planner::may_preempt(job);
        (
            shape,
            [
                &job.spec.queue,
                job.spec.booked(|booking| &booking.account),
                job.spec.qos(),
            ],
            &job.spec.user,
            may_preempt,
            (
                self.barring,
                job.spec.booked(|booking| &booking.reservation),
            ),
        )
    }

    /// Searches keep off the nodes of these reservations.
    pub(crate) fn bar(&mut self, view: &View, barring: u64) {
        if std::mem::replace(&mut self.barring, barring) != barring {
            self.capacity.bar_reserved(&view.state, barring);
        }
    }

    /// True if a job holds something that this shape could use.
    pub(crate) fn is_in_the_way(&self, shape: ShapeId, job: &Job) -> bool {
        let mut tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        tasks.any(|task| {
            self.capacity
                .suits(self.shapes.get(shape), task.placement.node)
        })
    }

    /// A place in what is free, at the largest size that fits.
    pub(crate) fn fit(&mut self, shape: ShapeId) -> Option<Clearing<'v>> {
        let shape = self.shapes.get(shape);
        let placed = largest(&self.capacity, shape, Leeway::ALL, &mut self.checks)?;
        Some(Clearing {
            evicted: Vec::new(),
            placed,
        })
    }

    /// The alternatives to the tightest fit.
    pub(crate) fn offers(
        &mut self,
        view: &View,
        job: &Job,
        shape: ShapeId,
        tightest: Placed,
        suspects: &Suspects,
    ) -> Offers {
        let search = OfferSearch {
            capacity: &mut self.capacity,
            state: &view.state,
            job,
            leeway: Leeway::ALL,
            checks: &mut self.checks,
        };
        search.run(self.shapes.get(shape), tightest, suspects)
    }

    /// A running job's present placement, and the alternatives.
    pub(crate) fn offers_to_running(
        &mut self,
        view: &View,
        job: &Job,
        shape: ShapeId,
        suspects: &Suspects,
    ) -> Option<Offers> {
        let search = OfferSearch {
            capacity: &mut self.capacity,
            state: &view.state,
            job,
            leeway: Leeway::ALL,
            checks: &mut self.checks,
        };
        search.run_for_running(self.shapes.get(shape), suspects)
    }

    /// Each GPU model, with about how many of its GPUs are free.
    pub(crate) fn free_by_model(&self) -> Vec<(GpuModel, u32)> {
        self.capacity.free_by_model()
    }

    /// True if a request is known not to fit.
    pub(crate) fn is_asleep(&mut self, shape: ShapeId) -> bool {
        self.capacity
            .is_asleep(self.shapes.get(shape), &mut self.checks)
    }

    /// A request did not fit, and is not searched for until a node has room for it.
    pub(crate) fn put_to_sleep(&mut self, shape: ShapeId) {
        self.capacity
            .lacks_room(self.shapes.get(shape), &mut self.checks);
    }

    /// The same at the least size.
    pub(crate) fn fit_least(&mut self, shape: ShapeId) -> Option<Clearing<'v>> {
        Some(Clearing {
            evicted: Vec::new(),
            placed: self.place(shape)?,
        })
    }

    /// A place on the GPUs of a job that runs.
    pub(crate) fn fit_beside(&mut self, shape: ShapeId, host: &Job) -> Option<Clearing<'v>> {
        let tasks = berth_planner::held(host);
        Some(Clearing {
            evicted: Vec::new(),
            placed: berth_planner::place_beside(
                &mut self.capacity,
                self.shapes.get(shape),
                &tasks,
            )?,
        })
    }

    /// Leaves nodes out of searches, or lets them take part again.
    pub(crate) fn set_closed(&mut self, nodes: &[NodeId], closed: bool) {
        self.checks += nodes.len() as u64;
        self.capacity.set_closed(nodes, closed);
    }

    /// Nodes looked at so far.
    pub(crate) fn checks(&self) -> u64 {
        self.checks
    }

    /// A place at the least size once some of these victims are gone: those in front go first, and only as many as it
    /// takes. Changes nothing.
    pub(crate) fn clear(&mut self, shape: ShapeId, victims: &[&'v Job]) -> Option<Clearing<'v>> {
        let (count, placed) = self.fewest(shape, victims)?;
        let groups = self.shapes.get(shape).groups;
        self.capacity.take(groups, &placed.tasks, Leeway::ALL);
        // Of those in question, those further back stay if they can.
        let mut evicted = Vec::new();
        for victim in victims[..count].iter().rev() {
            self.take_back(victim);

            // GPUs that two jobs share are overdrawn anyway.
            if !live(victim).all(|task| self.capacity.is_sound(&victim.spec.groups, task))
                && !self.capacity.is_sound(groups, &placed.tasks)
            {
                self.give_up(victim);
                evicted.push(*victim);
            }
        }
        evicted.iter().for_each(|victim| self.take_back(victim));
        self.capacity.give(groups, &placed.tasks);
        Some(Clearing { evicted, placed })
    }

    /// From now on the evicted are gone, and the job is in its place.
    pub(crate) fn carry_out(&mut self, shape: ShapeId, clearing: &Clearing<'_>) {
        for victim in &clearing.evicted {
            self.give_up(victim);
        }
        let groups = self.shapes.get(shape).groups;
        let tasks = &clearing.placed.tasks;
        self.capacity.take(groups, tasks, Leeway::ALL);
    }

    /// From now on what it holds is free.
    pub(crate) fn give_up(&mut self, victim: &Job) {
        live(victim).for_each(|task| self.capacity.give(&victim.spec.groups, task));
    }

    fn take_back(&mut self, victim: &Job) {
        live(victim).for_each(|task| self.capacity.take(&victim.spec.groups, task, Leeway::ALL));
    }

    /// How many of the victims have to go, those in front first, for a shape to fit, and where it fits then; those victims
    /// are gone when this returns. Changes nothing if there is no such number within the bounds.
    fn fewest(&mut self, shape: ShapeId, victims: &[&'v Job]) -> Option<(usize, Placed)> {
        let most = victims.len().min(MAX_VICTIMS);
        if self.moves >= MAX_MOVES {
            return None;
        }
        let (mut fails, mut gone) = (0, 0);
        let mut found = None;
        while found.is_none() && gone < most {
            fails = gone;
            self.vacate(victims, &mut gone, (2 * fails).clamp(1, most));
            found = self.place(shape);
        }
        let Some(mut placed) = found else {
            self.vacate(victims, &mut gone, 0);
            return None;
        };
        let mut fits = gone;
        while fits - fails > 1 {
            let middle = fails + (fits - fails) / 2;
            self.vacate(victims, &mut gone, middle);
            match self.place(shape) {
                Some(better) => (fits, placed) = (middle, better),
                None => fails = middle,
            }
        }
        self.vacate(victims, &mut gone, fits);
        Some((fits, placed))
    }

    /// Goes from so many victims gone to so many.
    fn vacate(&mut self, victims: &[&'v Job], gone: &mut usize, wanted: usize) {
        self.moves += gone.abs_diff(wanted);
        for victim in &victims[(*gone).min(wanted)..(*gone).max(wanted)] {
            match wanted > *gone {
                true => self.give_up(victim),
                false => self.take_back(victim),
            }
        }
        *gone = wanted;
    }

    fn place(&mut self, shape: ShapeId) -> Option<Placed> {
        let shape = self.shapes.get(shape);
        let (sizes, checks) = (shape.least(), &mut self.checks);
        place(&self.capacity, shape, &sizes, Leeway::ALL, checks)
    }
}

/// The placement of each task that has not ended.
fn live(job: &Job) -> impl Iterator<Item = &[TaskPlacement]> {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    tasks
        .filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }))
        .map(|task| std::slice::from_ref(&task.placement))
}
