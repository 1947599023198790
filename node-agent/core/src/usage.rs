//! What each task uses, from the readings of its GPUs and its processes. What no leader has heard yet is kept until one listens.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::TaskEvent;
use berth_types::{GpuDigest, HostUsage, JobId, TaskKey, Usage, UsageReport};

use crate::core::AgentCore;
use crate::gpus::{GpuFact, Tenants};

/// A reading stands for the time since the one before, but for no more than this.
const LONGEST_MS: u64 = 60_000;

/// Of one task.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Meter {
    /// Not told yet.
    news: Usage,
    /// By GPU.
    idle_ms: BTreeMap<u16, u64>,
    /// GPUs that ever ran a kernel.
    busy: BTreeSet<u16>,
    pub(crate) host: Option<HostUsage>,
}

/// One reading, as far as it is about one job.
struct Part<'d> {
    digest: &'d GpuDigest,
    ms: u64,
    is_alone: bool,
    codes_video: bool,
    mem_bytes: Option<u64>,
    energy_mj: u64,
}

impl Meter {
    fn take(&mut self, gpu: u16, part: &Part<'_>) {
        let mut usage = Usage {
            energy_mj: part.energy_mj,
            ..Usage::default()
        };
        let percent = part.digest.util_pct.map(|percent| percent.min(100));
        let idle_ms = self.idle_ms.entry(gpu).or_default();
        *idle_ms = if percent == Some(0) && !part.codes_video {
            *idle_ms + part.ms
        } else {
            0
        };
        if let Some(percent) = percent {
            let busy_ms = part.ms * percent / 100;
            self.busy
                .extend((percent > 0 || part.codes_video).then_some(gpu));
            match part.is_alone {
                true => {
                    (usage.read_ms, usage.busy_ms, usage.peak_pct) =
                        (part.ms, busy_ms, percent as u32)
                }
                false => (usage.shared_read_ms, usage.shared_busy_ms) = (part.ms, busy_ms),
            }
        }
        if let Some(bytes) = part.mem_bytes {
            (usage.gpu_mem_read_ms, usage.gpu_mem_mib_ms) =
                (part.ms, (bytes >> 20).saturating_mul(part.ms));
            usage.gpu_mem_peak_bytes = bytes;
            usage.gpu_mem_total_bytes = part.digest.mem_total_bytes.unwrap_or(0);
        }
        self.news.add(&usage);
    }

    fn report(&mut self, key: TaskKey) -> Option<TaskEvent> {
        let news = Some(std::mem::take(&mut self.news)).filter(|news| *news != Usage::default())?;
        let report = UsageReport {
            usage: Usage {
                busy_gpus: self.busy.len() as u32,
                ..news
            },
            idle_ms: self.idle_ms.values().copied().max().unwrap_or(0),
        };
        Some(TaskEvent::Usage(key, Box::new(report)))
    }
}

/// What the processes of a job hold on a GPU. In a container of its own, an agent may not know whose a process is.
fn memory_of(job: JobId, fact: &GpuFact, tenants: &Tenants) -> Option<u64> {
    let mut sum = 0;
    for process in fact
        .processes
        .as_ref()
        .filter(|all| !all.is_empty())?
        .iter()
        .filter(|process| !process.only_draws)
    {
        if tenants.owner(process)?.job == job {
            sum = process.mem_bytes?.saturating_add(sum);
        }
    }
    Some(sum)
}

impl AgentCore {
    /// Counts a reading of a GPU for the tasks that run on it.
    pub(crate) fn meter_gpu(&mut self, gpu: u16, fact: &GpuFact) {
        let Some((before, digest)) = self.gpus.fact(gpu).zip(fact.digest.as_deref()) else {
            return;
        };
        let since_ms = before.digest.as_ref().map_or(0, |before| before.at_ms);
        let ms = digest.at_ms.saturating_sub(since_ms);
        if ms == 0 || ms > LONGEST_MS {
            return;
        }
        let counted = before
            .energy_mj
            .zip(fact.energy_mj)
            .and_then(|(before, now)| now.checked_sub(before));
        let energy_mj = counted.or(digest.power_mw.map(|mw| mw.saturating_mul(ms) / 1_000));
        let (mut tenants, mut holders) = (Tenants::default(), BTreeMap::new());
        for (key, task) in &self.tasks {
            if let Some(pid) = task.pid().filter(|_| task.memo.gpus.contains(&gpu)) {
                tenants.pids.insert(pid, *key);
                // Tasks of one job on the same GPU count once.
                holders.entry(key.job).or_insert(*key);
            }
        }
        let is_alone = holders.len() == 1;
        for key in holders.values() {
            let own = memory_of(key.job, fact, &tenants);
            let part = Part {
                digest,
                ms,
                is_alone,
                codes_video: fact.codes_video,
                mem_bytes: if is_alone {
                    own.filter(|bytes| *bytes > 0).or(fact.used_bytes)
                } else {
                    own
                },
                energy_mj: energy_mj.unwrap_or(0) / holders.len() as u64,
            };
            if let Some(task) = self.tasks.get_mut(key) {
                task.meter.take(gpu, &part);
            }
        }
    }

    /// Tasks that run, each with its first process.
    pub fn running(&self) -> impl Iterator<Item = (TaskKey, u32)> {
        self.tasks
            .iter()
            .filter_map(|(key, task)| Some((*key, task.pid()?)))
    }

    pub(crate) fn on_host_usage(&mut self, samples: Vec<(TaskKey, HostUsage)>) {
        for (key, sample) in samples {
            if let Some(task) = self.tasks.get_mut(&key).filter(|task| task.pid().is_some()) {
                let before = task.meter.host.unwrap_or_default();
                if sample.mem_peak_bytes > before.mem_peak_bytes {
                    task.meter.news.mem_peak_bytes = sample.mem_peak_bytes;
                }
                task.meter.host = Some(before.at_least(sample));
            }
        }
    }

    /// Queues what is new of these tasks, if the leader wants to hear it.
    pub(crate) fn report_usage(&mut self, keys: impl std::ops::RangeBounds<TaskKey>) {
        if self.registered && self.usage_session == self.session {
            let tasks = self.tasks.range_mut(keys);
            self.events
                .extend(tasks.filter_map(|(key, task)| task.meter.report(*key)));
        }
    }
}
