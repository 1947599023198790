//! Puts the keys of object stores into orders as they leave the master, and into the master's own requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_agent_protocol::{Directive, TaskStores};
use berth_replica::object_store::may_use_store;
use berth_types::{JobId, NodeSpec, StoreAccess, StoreLocation, StoreOwner};

use super::secrets::{load_keys_for_tasks, missing_key};
use crate::object_store::retention::claim_in_background;
use crate::shared::MasterContext;

/// How soon a node gets the site's rotated keys.
const SITE_REFRESH: Duration = Duration::from_secs(30);
/// Beyond this many, a session forgets which jobs it has claimed the directories of, and claims them again.
const MAX_CLAIMED_JOBS: usize = 1_024;

/// Decrypts a user's settings and checks their endpoint, or fills in the site's. Reads small files.
pub(crate) fn unseal(shared: &MasterContext, sealed: &StoreAccess) -> Result<StoreAccess, String> {
    if sealed.owner == StoreOwner::Site {
        return Ok(StoreAccess {
            user: sealed.user.clone(),
            ..shared.object_store.site_access()?
        });
    }
    let mut access = sealed.clone();
    if !access.settings.is_empty() {
        let keys = load_keys_for_tasks(shared)?;
        for setting in &mut access.settings {
            if let Ok(value) = &setting.value {
                let opened = keys.open(&sealed.user, &setting.name, value);
                setting.value = opened.ok_or_else(|| missing_key(shared, &setting.name));
            }
        }
    }
    shared.object_store.check_allowed(&access.credentials()?)?;
    Ok(access)
}

/// Fills in the directives of one agent's session.
pub(super) struct SessionStores {
    node: NodeSpec,
    sent_site: Option<StoreAccess>,
    site_due: Instant,
    claimed: BTreeSet<JobId>,
}

impl SessionStores {
    pub(super) fn new(node: NodeSpec) -> Self {
        Self {
            node,
            sent_site: None,
            site_due: Instant::now(),
            claimed: BTreeSet::new(),
        }
    }

    pub(super) fn fill(&mut self, shared: &MasterContext, directive: &mut Directive) {
        for order in &directive.uploads {
            if self.claimed.len() >= MAX_CLAIMED_JOBS {
                self.claimed.clear();
            }
            let is_sites = order.target.access.owner == StoreOwner::Site;
            if is_sites && order.shard.index == 0 && self.claimed.insert(order.job) {
                claim_in_background(shared, &order.target.url);
            }
        }
        for_each_access(directive, |access| self.unseal_or_deny(shared, access));
        directive.site_store = self.changed_site_store(shared).map(Box::new);
    }

    fn may_use(&self, shared: &MasterContext, access: &StoreAccess) -> bool {
        let pools = shared.logged_pools.borrow();
        may_use_store(
            shared.object_store.site.as_ref(),
            pools.keys(),
            &self.node,
            access,
        )
    }

    fn unseal_or_deny(&self, shared: &MasterContext, access: &mut StoreAccess) {
        if !self.may_use(shared, access) {
            access.deny(
                "the node gets no keys for this store, since its agent is too old, or it is not in `object_store.trusted_nodes`"
                    .to_owned(),
            );
            return;
        }
        match unseal(shared, access) {
            Ok(opened) => *access = opened,
            Err(reason) => access.deny(reason),
        }
    }

    fn changed_site_store(&mut self, shared: &MasterContext) -> Option<StoreLocation> {
        let site = shared.object_store.site.as_ref()?;
        let mut access = StoreAccess::site("");
        let now = Instant::now();
        if now < self.site_due || !self.may_use(shared, &access) {
            return None;
        }
        self.site_due = now + SITE_REFRESH;
        self.unseal_or_deny(shared, &mut access);
        if self.sent_site.as_ref() == Some(&access) {
            return None;
        }
        self.sent_site = Some(access.clone());
        Some(StoreLocation {
            url: site.url.clone(),
            access,
        })
    }
}

/// Visits the accesses of all orders. Consecutive tasks with equal stores are visited once, and share the result.
fn for_each_access(directive: &mut Directive, mut visit: impl FnMut(&mut StoreAccess)) {
    for order in &mut directive.uploads {
        visit(&mut order.target.access);
    }
    let mut previous: Option<(Arc<TaskStores>, Arc<TaskStores>)> = None;
    let standbys = directive.standbys.iter_mut().map(|order| &mut order.launch);
    for launch in directive.launch.iter_mut().chain(standbys) {
        let Some(stores) = &mut launch.stores else {
            continue;
        };
        if let Some((before, after)) = &previous
            && *before == *stores
        {
            *stores = Arc::clone(after);
            continue;
        }
        let before = Arc::clone(stores);
        let own = Arc::make_mut(stores);
        for source in &mut own.resume_sources {
            if let Some(durable) = &mut source.durable {
                visit(&mut durable.access);
            }
        }
        for dataset in &mut own.datasets {
            visit(&mut dataset.access);
        }
        previous = Some((before, Arc::clone(stores)));
    }
}
