//! Agents know nothing of pods. So the leader counts a GPU's readings for the pod that holds it, and does not take that pod for a
//! stranger. Nor is another scheduler's pod one.

use std::collections::BTreeMap;

use berth_types::{GpuDigest, NodeId, TaskKey, TaskPhase, Usage, UsageReport};

use crate::leader::Leader;

/// A reading stands for the time since the one before, but for no more than this.
const LONGEST_MS: u64 = 60_000;
/// For so long after a pod was seen on a GPU, its agent may still tell of that pod's memory.
const LINGERS_MS: u64 = 15_000;

/// The last pod on a GPU.
#[derive(Default)]
pub(super) struct Tenant {
    key: TaskKey,
    /// By the leader's clock.
    seen_ms: u64,
    /// By the node's; 0 before the pod runs.
    read_ms: u64,
    idle_ms: u64,
    was_busy: bool,
}

impl Tenant {
    fn read(&mut self, digest: &GpuDigest) -> Usage {
        let before_ms = std::mem::replace(&mut self.read_ms, digest.at_ms);
        let ms = digest.at_ms.saturating_sub(before_ms);
        let mut usage = Usage::default();
        if before_ms == 0 || ms == 0 || ms > LONGEST_MS {
            return usage;
        }
        self.idle_ms = if digest.util_pct == Some(0) {
            self.idle_ms + ms
        } else {
            0
        };
        if let Some(percent) = digest.util_pct.map(|percent| percent.min(100)) {
            self.was_busy |= percent > 0;
            (usage.read_ms, usage.busy_ms, usage.peak_pct) =
                (ms, ms * percent / 100, percent as u32);
        }
        if let Some(bytes) = digest.mem_used_bytes {
            (usage.gpu_mem_read_ms, usage.gpu_mem_mib_ms) = (ms, (bytes >> 20).saturating_mul(ms));
            usage.gpu_mem_peak_bytes = bytes;
            usage.gpu_mem_total_bytes = digest.mem_total_bytes.unwrap_or(0);
        }
        usage.energy_mj = digest.power_mw.unwrap_or(0).saturating_mul(ms) / 1_000;
        usage
    }
}

impl Leader<'_> {
    pub(super) fn read_pods(&mut self, session: u64, node: NodeId, digests: &mut [GpuDigest]) {
        let (state, now_ms) = (self.state, self.now_ms);
        let Some(record) = state.nodes.get(&node).filter(|node| node.kubelet.is_some()) else {
            return;
        };
        let tenants = self.agents.tenants.entry(node).or_default();
        let mut reports: BTreeMap<TaskKey, UsageReport> = BTreeMap::new();
        let jobs = record.jobs.keys().filter_map(|id| state.job(*id));
        for job in jobs.filter(|job| job.spec.pods.is_some() && state.knows_gpus(job, node)) {
            for task in state.tasks_on(job, node) {
                let key = TaskKey {
                    job: job.id,
                    epoch: job.epoch,
                    rank: task.placement.rank,
                };
                for share in &task.placement.gpus {
                    let tenant = tenants.entry(share.gpu).or_default();
                    if tenant.key != key {
                        *tenant = Tenant {
                            key,
                            ..Tenant::default()
                        };
                    }
                    tenant.seen_ms = now_ms;
                    let digest = digests.iter().find(|digest| digest.gpu == share.gpu);
                    if let (Some(digest), TaskPhase::Running { .. }) = (digest, task.phase) {
                        reports
                            .entry(key)
                            .or_default()
                            .usage
                            .add(&tenant.read(digest));
                    }
                }
            }
        }
        for gpu in record
            .kubelet
            .iter()
            .flat_map(|kubelet| &kubelet.foreign.gpus)
        {
            tenants.entry(*gpu).or_default().seen_ms = now_ms;
        }
        tenants.retain(|_, tenant| now_ms < tenant.seen_ms + LINGERS_MS);
        reports.retain(|_, report| report.usage != Usage::default());
        for tenant in tenants.values() {
            if let Some(report) = reports.get_mut(&tenant.key) {
                report.usage.busy_gpus += u32::from(tenant.was_busy);
                report.idle_ms = report.idle_ms.max(tenant.idle_ms);
            }
        }
        for digest in digests {
            if record.spec.admission.only_pods || tenants.contains_key(&digest.gpu) {
                digest.occupied = None;
            }
        }
        for (key, report) in reports {
            self.on_usage(session, key, &report);
        }
    }
}
