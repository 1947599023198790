//! The job of some pods: those that ask for the same are a group.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::job::{MAX_GRACE_MS, MAX_GROUPS, MAX_NAME_LEN};
use berth_types::pods::{PodRef, Pods};
use berth_types::{Booking, GroupSpec, JobSpec, MILLI, Resources};

use crate::Bridge;
use crate::ask::Ask;
use crate::explain::Why;
use crate::read::hints::{ACCOUNTING, Accounting};
use crate::read::pod::Pod;
use crate::read::workload::GangId;
use crate::steer::Steering;

/// So many nodes tell how many pods one holds.
const SAMPLE: usize = 16;
/// Pods that go one by one wait so long for the one before them to be bound. Then there is no room anyway.
const PACE_MS: u64 = 2_000;

/// Pods that ask for the same, with what that is.
fn groups_of(pods: &[(Arc<Pod>, Ask)]) -> Result<Vec<(Ask, Vec<&Pod>)>, Why> {
    let (mut groups, mut claims) = (Vec::<(Ask, Vec<&Pod>)>::new(), BTreeSet::new());
    for (pod, ask) in pods {
        if let Some(name) = pod
            .wish
            .claims
            .iter()
            .flatten()
            .find(|name| !claims.insert(*name))
        {
            return Err(Why::unsupported(format!(
                "pods of one gang share the ResourceClaim {name}: a ResourceClaimTemplate gives each its own"
            )));
        }
        // Only the pods of one group can be kept on nodes of their own, as a host port or anti-affinity needs.
        let is_loner = pod.load.clash(&pod.load).is_some();
        let is_like = |own: &Ask| {
            own == ask || (is_loner && (own.selector, own.gpus) == (ask.selector, ask.gpus))
        };
        match groups.iter_mut().find(|(own, _)| is_like(own)) {
            Some((own, others)) => {
                own.millicpu = own.millicpu.max(ask.millicpu);
                own.mem_bytes = own.mem_bytes.max(ask.mem_bytes);
                others.push(pod);
            }
            None => groups.push((*ask, vec![pod])),
        }
        if groups.len() > MAX_GROUPS {
            return Err(Why::unsupported(format!(
                "the pods of its gang ask for resources and nodes in more than {MAX_GROUPS} different ways"
            )));
        }
    }
    Ok(groups)
}

impl Bridge {
    pub(crate) fn submit(
        &mut self,
        id: &GangId,
        pods: &[(Arc<Pod>, Ask)],
        completes_gang: bool,
        workload: &str,
    ) -> Result<(), Why> {
        if pods
            .first()
            .is_some_and(|(pod, ask)| self.is_early(pod, ask))
        {
            self.mirror.due.gangs.insert(id.clone());
            return Ok(());
        }
        let groups = groups_of(pods)?;
        let [queue, team, qos] = self.common_accounting(pods)?;
        let sizes = groups.iter().map(|(ask, pods)| (*ask, pods.len() as u64));
        let steering = self.steer(&Vec::from_iter(sizes), false)?;
        let members = groups
            .iter()
            .flat_map(|(ask, pods)| pods.iter().map(move |pod| (ask, pod)));
        let members = members.enumerate().map(|(rank, (ask, pod))| PodRef {
            name: pod.name.clone(),
            uid: if pod.uid.is_empty() {
                format!("{}/{rank}", pods[0].0.uid)
            } else {
                pod.uid.clone()
            },
            selector: ask.selector,
            role: if workload.is_empty() { "" } else { pod.role() }.into(),
            is_vacant: pod.uid.is_empty(),
            is_late: false,
        });
        let wishes = || pods.iter().map(|(pod, _)| &pod.wish);
        let all = Pods {
            cluster: self.settings.cluster.clone(),
            namespace: id.namespace.clone(),
            members: members.collect(),
            never_preempts: wishes().any(|own| own.never_preempts),
            completes_gang,
            workload: workload.into(),
            is_protected: false,
        };
        let spec = JobSpec {
            name: format!("{:.MAX_NAME_LEN$}", id.name),
            queue: queue.unwrap_or_else(|| id.namespace.clone()),
            booking: (team.is_some() || qos.is_some()).then(|| {
                Arc::new(Booking {
                    account: team.unwrap_or_default(),
                    qos: qos.unwrap_or_default(),
                    ..Booking::default()
                })
            }),
            priority: wishes().map(|own| own.priority).max().unwrap_or(0),
            groups: (groups.iter().enumerate())
                .map(|(number, (ask, pods))| self.group(number, *ask, pods, &steering))
                .collect(),
            expected_ms: wishes().map(|own| own.expected_ms).max().unwrap_or(0),
            grace_ms: wishes()
                .map(|own| own.grace_ms.min(MAX_GRACE_MS))
                .max()
                .unwrap_or(0),
            ..all.into_job()
        };
        self.submissions
            .push((wishes().map(|own| own.created_ms).max().unwrap_or(0), spec));
        Ok(())
    }

    fn common_accounting(&self, pods: &[(Arc<Pod>, Ask)]) -> Result<Accounting, Why> {
        let mut common = Accounting::default();
        let named = pods
            .iter()
            .flat_map(|(pod, _)| self.accounting(pod).into_iter().enumerate());
        for (at, name) in named.filter_map(|(at, name)| Some((at, name?))) {
            let first = common[at].get_or_insert_with(|| name.clone());
            if *first != name {
                return Err(Why::unsupported(format!(
                    "{} is both `{first:.60}` and `{name:.60}` in its gang: give all pods the same",
                    ACCOUNTING[at]
                )));
            }
        }
        Ok(common)
    }

    /// Replicas that shun each other, are spread, or need a free volume each, go one by one. The masters would put them on one node, and back
    /// off after each attempt.
    fn is_early(&mut self, pod: &Pod, ask: &Ask) -> bool {
        let mut wants = self
            .selectors
            .get(&ask.selector)
            .into_iter()
            .flat_map(|own| &own.0.wants);
        if !pod.load.shuns_any(&pod.load)
            && !pod
                .affinity
                .scattering()
                .any(|term| term.means(pod.load.looks()))
            && wants.all(|want| self.mirror.volumes.makes(want).is_some())
        {
            return false;
        }
        match self.ahead.get(&ask.selector) {
            Some((uid, until_ms)) if *uid != pod.uid && self.mirror.waiting.contains(uid) => {
                self.now_ms < *until_ms
            }
            _ => {
                self.ahead
                    .insert(ask.selector, (pod.uid.clone(), self.now_ms + PACE_MS));
                false
            }
        }
    }

    fn group(&self, number: usize, ask: Ask, pods: &[&Pod], steering: &Steering) -> GroupSpec {
        let workers = pods.len() as u32;
        let per_node = Some(ask)
            .filter(|_| workers > 1)
            .and_then(|ask| self.most_on_a_node(ask, pods));
        let per_node = per_node
            .into_iter()
            .chain(steering.per_node.get(&ask.selector).copied())
            .min();
        GroupSpec {
            name: format!("pods-{number}"),
            // Nobody runs it. It tells people and the policy what the program is.
            command: vec![pods[0].wish.image.clone()],
            min_workers: workers,
            max_workers: workers,
            within: pods
                .iter()
                .filter_map(|pod| pod.wish.within)
                .chain(steering.within)
                .min(),
            resources: Resources {
                milligpu: ask.gpus * MILLI,
                millicpu: ask.millicpu,
                mem_bytes: ask.mem_bytes,
                per_node: per_node.filter(|most| *most < workers).unwrap_or(0),
                ..Resources::default()
            },
            ..GroupSpec::default()
        }
    }

    /// By what the masters do not count, such as network adapters and free volumes. A smaller node is found out before anything is bound.
    fn most_on_a_node(&self, ask: Ask, pods: &[&Pod]) -> Option<u32> {
        let (selector, _) = self.selectors.get(&ask.selector)?;
        if pods.iter().any(|pod| pod.load.clash(&pod.load).is_some()) {
            return Some(1);
        }
        let (volumes, all) = (&self.mirror.volumes, pods.len() as u64);
        let wants = volumes.own_wants(pods.first()?, pods.last()?);
        let sites = self.agents.keys().filter_map(|name| self.site(name));
        let suitable = sites.filter(|site| site.mismatch(selector).is_none());
        suitable
            .take(SAMPLE)
            .map(|site| volumes.holds(&wants, site.node, site.holds(selector).min(all)))
            .max()?
            .try_into()
            .ok()
    }
}
