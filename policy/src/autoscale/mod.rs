//! `autoscale+NAME`: any policy, with pools that grow when jobs wait and shrink when nodes are idle.
//!
//! Every `scan` seconds, jobs that wait and do not fit are placed on nodes that there could be, by the planner itself:
//! cheapest pool first, nodes that are on their way counted as there. What they sit on is asked for. A pool that was
//! denied a node is left out until it may be asked again. A node on which nothing has run for `idle` seconds is given
//! back, down to the pool's least size.
//!
//! With `learn=yes`, a pool learns how soon its idle nodes are needed again, and gives them back once another boot is cheaper than
//! waiting for that, no later than after `idle` seconds; `gaps` tells how.
//!
//! With `consolidate=yes`, jobs move together where that lets a node go; `consolidate` tells when.
//!
//! `autoscale:scan=10,idle=600,learn=no,consolidate=no+NAME` are the defaults. Source: the Kubernetes cluster-autoscaler's documentation
//! (`--scan-interval` 10 s, `--scale-down-unneeded-time` 10 min, the `price` expander). Deviations: gangs are placed
//! whole; nodes that are busy are emptied by that price alone, not below a share in use; nothing waits after a node was added before another
//! one is removed, since a node counts as idle only from its own start. Sizes are told after a scan and not in between: what
//! has changed since is for the next one to judge.

mod consolidate;
mod gaps;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_planner::Notes;
use berth_planner::PlanLimits;
use berth_planner::WhatIf;
use berth_planner::policy::{Action, Backfill, Policy, Pool, Proposal, ProposedBundle, Rest, View};
use berth_planner::policy::{Foreseen, Note};
use berth_planner::{Node, State};
use berth_types::{NodeId, NodeState};
use rand_chacha::ChaCha8Rng;

use crate::options::{NameError, Options};
use consolidate::Spare;
use gaps::Gaps;

/// The subject of its notes.
const POOLS: &str = "pools";

/// Sizes of pools around a policy.
pub struct Autoscale {
    inner: Box<dyn Policy>,
    name: String,
    scan_ms: u64,
    idle_ms: u64,
    /// When to scan again.
    next_scan_ms: u64,
    /// Idle nodes of pools.
    idle: BTreeMap<NodeId, Idle>,
    /// How soon nodes are needed again, by pool, if that is learned.
    gaps: Option<BTreeMap<String, Gaps>>,
    /// True if the newest scan found something to ask for, which may be denied.
    is_wanting: bool,
    /// Nodes that could be emptied, if that is to be done.
    spare: Option<Spare>,
}

/// A node on which nothing runs.
struct Idle {
    /// As it was when that began: one that has changed was in use meanwhile.
    node: Arc<Node>,
    pool: String,
    since_ms: u64,
    /// How long it may stay so.
    keep_ms: u64,
}

impl Idle {
    fn until_ms(&self) -> u64 {
        self.since_ms.saturating_add(self.keep_ms)
    }
}

impl Autoscale {
    /// Around a policy, with settings: `scan`, `idle`, `learn`, `consolidate`.
    ///
    /// # Errors
    /// If one does not hold.
    pub fn with(
        inner: Box<dyn Policy>,
        name: &str,
        options: &mut Options,
    ) -> Result<Self, NameError> {
        Ok(Self {
            inner,
            name: name.to_owned(),
            scan_ms: options.number("scan", 10, 1..=86_400u64)? * 1_000,
            idle_ms: options.number("idle", 600, 0..=604_800u64)? * 1_000,
            next_scan_ms: 0,
            idle: BTreeMap::new(),
            gaps: options.flag("learn", false)?.then(BTreeMap::new),
            is_wanting: false,
            spare: options.flag("consolidate", false)?.then(Spare::default),
        })
    }

    /// Notes which nodes of pools are idle, and since when. One that is unwell is as idle as any other, and costs as much.
    fn watch(&mut self, view: &View) {
        let kept = |id: &NodeId| {
            let reservations = view.state.reservations.values();
            let mut places = reservations.flat_map(|kept| &kept.placements);
            places.any(|place| place.node == *id)
        };
        let mut before = std::mem::take(&mut self.idle);
        for (id, node) in &view.state.nodes {
            let is_idle = node.state() == NodeState::Ready && node.jobs.is_empty() && !kept(id);
            let mut pools = view.pools.iter();
            if is_idle && let Some(pool) = pools.find(|pool| pool.owns(&node.spec)) {
                let same = before
                    .remove(id)
                    .filter(|idle| Arc::ptr_eq(&idle.node, node));
                let idle = same.unwrap_or_else(|| Idle {
                    node: Arc::clone(node),
                    pool: pool.name.clone(),
                    since_ms: view.now_ms,
                    keep_ms: self.keep_ms(pool),
                });
                self.idle.insert(*id, idle);
            }
        }
        let Some(gaps) = &mut self.gaps else { return };
        for (id, idle) in before {
            let gaps = gaps.entry(idle.pool).or_default();
            match view.state.nodes.get(&id) {
                Some(node) if !node.jobs.is_empty() => gaps.used(idle.since_ms, view.now_ms),
                _ => gaps.gone(idle.since_ms),
            }
        }
    }

    /// How long an idle node of this pool stays.
    fn keep_ms(&self, pool: &Pool) -> u64 {
        let gaps = self.gaps.as_ref().and_then(|gaps| gaps.get(&pool.name));
        let learned = gaps.and_then(|gaps| gaps.keep_ms(pool.boot_ms));
        learned.map_or(self.idle_ms, |keep_ms| keep_ms.min(self.idle_ms))
    }

    /// Until when each idle node of a pool stays.
    fn idle_of<'s>(&'s self, pool: &'s Pool) -> impl Iterator<Item = u64> + 's {
        let idle = self.idle.values().filter(|idle| idle.pool == pool.name);
        idle.map(Idle::until_ms)
    }

    /// Sizes for all pools, unless the policy behind has given some.
    fn scan(&mut self, view: &View, proposal: &mut Proposal) {
        let Wanted {
            more: wanted,
            used,
            starts,
        } = wanted(view, proposal);
        // Room that somebody waits for is not for who has some, and who moves jobs by itself has other plans.
        let mut actions = proposal.bundles.iter().flat_map(|bundle| &bundle.actions);
        let moves = actions.any(|action| matches!(action, Action::Stop(_) | Action::Resize { .. }));
        if let Some(spare) = self.spare.as_mut().filter(|_| !starts && !moves) {
            proposal.bundles.extend(spare.scan(view));
        }
        // Whoever will get a job once others are there does not idle.
        for (id, idle) in &mut self.idle {
            if used.contains(id) {
                idle.since_ms = view.now_ms;
            }
        }
        if let Some(gaps) = &mut self.gaps {
            for (pool, more) in &wanted {
                let gaps = gaps.entry(pool.clone()).or_default();
                (0..*more).for_each(|_| gaps.missed(view.now_ms));
            }
        }
        self.is_wanting = !wanted.is_empty();
        let idle = self.idle.iter();
        let short = idle.filter(|(_, idle)| idle.until_ms() > view.now_ms);
        proposal.keep_nodes.extend(short.map(|(id, _)| *id));
        for pool in view.pools.iter() {
            let held = pool.nodes + pool.coming;
            let target = match wanted.get(&pool.name) {
                Some(more) => held.saturating_add(*more).min(pool.max_nodes),
                None => {
                    let over = self
                        .idle_of(pool)
                        .filter(|&until_ms| until_ms <= view.now_ms);
                    let over = u32::try_from(over.count()).unwrap_or(u32::MAX);
                    // Nodes that are on their way were wanted a moment ago.
                    held.saturating_sub(over).max(pool.min_nodes)
                }
            };
            let targets = &mut proposal.pools;
            targets.entry(pool.name.clone()).or_insert(target);
        }
        self.next_scan_ms = view.now_ms.saturating_add(self.scan_ms);
    }

    /// When something may have to be done though nothing happens: a scan that is due, a node that has been idle for long
    /// enough.
    fn wake_ms(&self, view: &View, has_scanned: bool) -> Option<u64> {
        // Whoever wanted something may be gone: then the next scan says so.
        let is_open = self.is_wanting || !has_scanned && !view.state.pending.is_empty();
        let scan = is_open.then_some(self.next_scan_ms);
        let shrinking = view.pools.iter().filter(|pool| pool.nodes > pool.min_nodes);
        let idle = shrinking.flat_map(|pool| self.idle_of(pool));
        let spare = self.spare.as_ref().and_then(|spare| match has_scanned {
            true => spare.next_ms,
            // Whatever has just happened may have made room.
            false => Some(view.now_ms),
        });
        // One whose time is over may have to stay for now, and is tried again.
        let idle = idle
            .chain(spare)
            .map(|until_ms| until_ms.max(self.next_scan_ms));
        let denied = view.pools.iter().map(|pool| pool.denied_until_ms);
        let denied = denied.filter(|&at_ms| at_ms > view.now_ms).min();
        scan.into_iter().chain(idle).chain(denied).min()
    }
}

impl Policy for Autoscale {
    fn name(&self) -> &str {
        &self.name
    }

    fn recall(&mut self, notes: &Notes) {
        if let Some(gaps) = &mut self.gaps {
            gaps.extend(
                crate::learned_state::read(notes, POOLS)
                    .map(|(pool, known)| (pool.to_owned(), known)),
            );
        }
        self.inner.recall(notes);
    }

    fn note(&mut self, news: &mut Vec<Note>) -> bool {
        for (pool, gaps) in self.gaps.iter_mut().flatten() {
            if gaps.take_news() {
                news.push(crate::learned_state::write(POOLS, pool, gaps));
            }
        }
        self.inner.note(news) || self.gaps.is_some()
    }

    fn set_duty(&mut self, duty: berth_planner::policy::Duty) {
        self.inner.set_duty(duty);
    }

    fn foresee(&mut self, view: &View) -> Option<Foreseen> {
        self.inner.foresee(view)
    }

    fn propose(&mut self, view: &View, rng: &mut ChaCha8Rng) -> Proposal {
        let mut proposal = self.inner.propose(view, rng);
        if view.pools.is_empty() {
            return proposal;
        }
        self.watch(view);
        let is_due = self.next_scan_ms <= view.now_ms;
        if is_due {
            self.scan(view, &mut proposal);
        }
        let wake_ms = self.wake_ms(view, is_due);
        proposal.wake_ms = proposal.wake_ms.into_iter().chain(wake_ms).min();
        proposal
    }
}

/// What jobs that wait would start on.
struct Wanted {
    /// Nodes that there are not and that do not come, by pool.
    more: BTreeMap<String, u32>,
    /// Nodes that there are.
    used: BTreeSet<NodeId>,
    /// True if anybody would start.
    starts: bool,
}

/// What jobs would start on that cannot start on what there is.
fn wanted(view: &View, proposal: &Proposal) -> Wanted {
    let mut dream = Dream::of(view);
    for pool in view.pools.iter().filter(|pool| pool.coming > 0) {
        dream.add(pool, pool.coming);
    }
    dream.start(proposal);
    let mut pools: Vec<&Pool> = view.pools.iter().collect();
    pools.sort_by(|a, b| {
        let by_price = a.price_per_hour.total_cmp(&b.price_per_hour);
        by_price.then_with(|| a.name.cmp(&b.name))
    });
    let mut more = BTreeMap::new();
    for pool in pools {
        let room = pool.max_nodes.saturating_sub(pool.nodes + pool.coming);
        let most = room.min(dream.waiting_workers());
        if most > 0 && pool.denied_until_ms <= view.now_ms {
            let added = dream.add(pool, most).into_iter();
            more.extend(added.map(|id| (id, &pool.name)));
            dream.start(proposal);
        }
    }
    let used = (dream.state().nodes.values()).filter(|node| !node.jobs.is_empty());
    let used: BTreeSet<NodeId> = used.map(|node| node.id).collect();
    let mut wanted = BTreeMap::new();
    for (id, pool) in more {
        if used.contains(&id) {
            *wanted.entry(pool.clone()).or_insert(0) += 1;
        }
    }
    Wanted {
        more: wanted,
        used,
        starts: dream.state().pending.len() < view.state.pending.len(),
    }
}

/// A cluster with nodes that there are not.
struct Dream {
    imagined: WhatIf,
    /// Names given so far.
    names: u64,
}

impl Dream {
    fn of(view: &View) -> Self {
        Self {
            imagined: WhatIf::new(view),
            names: 0,
        }
    }

    fn state(&self) -> &State {
        &self.imagined.view().state
    }

    /// Adds empty nodes. Their ids.
    fn add(&mut self, pool: &Pool, count: u32) -> BTreeSet<NodeId> {
        let mut added = BTreeSet::new();
        for _ in 0..count {
            let name = self.free_name();
            let mut spec = (*pool.node).clone();
            spec.name.clone_from(&name);
            spec.address.clone_from(&name);
            for (index, gpu) in spec.gpus.iter_mut().enumerate() {
                gpu.uuid = format!("{name}/{index}");
            }
            added.extend(self.imagined.join(spec));
        }
        added
    }

    fn free_name(&mut self) -> String {
        loop {
            self.names += 1;
            let name = format!("imagined-{}", self.names);
            if self.state().node_named(&name).is_none() {
                return name;
            }
        }
    }

    /// Starts what fits, in the order of the proposal, then in the order of the queue.
    fn start(&mut self, proposal: &Proposal) {
        let is_start =
            |bundle: &&ProposedBundle| matches!(bundle.actions[..], [Action::Start { .. }]);
        let greedy = Proposal {
            bundles: (proposal.bundles.iter())
                .filter(is_start)
                .cloned()
                .collect(),
            rest: Rest::InTurn,
            backfill: Backfill::Greedy,
            ..Proposal::default()
        };
        let limits = PlanLimits {
            max_starts: usize::MAX,
            explain: false,
            ..PlanLimits::default()
        };
        let plan = berth_planner::plan(self.imagined.view(), &greedy, &limits);
        self.imagined.carry_out(plan.bundles);
    }

    /// Workers of all jobs that wait: no more nodes than these can be of use.
    fn waiting_workers(&self) -> u32 {
        let State { pending, jobs, .. } = self.state();
        let waiting = pending.iter().filter_map(|key| jobs.get(&key.job));
        let groups = waiting.flat_map(|job| &job.spec.groups);
        groups.fold(0, |sum, group| sum.saturating_add(group.min_workers))
    }
}
