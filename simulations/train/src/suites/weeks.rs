//! Recorded weeks on clusters of fifteen nodes, which placement is measured on.

use std::sync::Arc;

use berth_rl::workloads::add_gpu_faults;
use berth_sim::load::speeds::SpeedTable;
use berth_world::workload_sim::{SimSettings, job_family};

use crate::mixed;
use crate::recorded::{PHILLY, VENUS};
use crate::workloads::traces;

/// Weeks of each trace: one for each order in which three models can register.
pub(super) const WEEKS: u64 = 6;
/// Jobs drawn from a week.
pub(super) const JOBS: usize = 2_500;

/// Each with its time, GPUs and runtime.
pub(super) type Arrivals = Vec<(u64, u32, u64)>;

/// Three GPU models, and how fast job families are on them.
#[derive(Clone)]
pub(super) struct Hardware {
    pub(super) name: &'static str,
    models: [&'static str; 3],
    speeds: Option<SpeedTable>,
}

impl Hardware {
    pub(super) fn uniform() -> Self {
        Self {
            name: "one model",
            models: ["v100"; 3],
            speeds: None,
        }
    }

    pub(super) fn gavel() -> anyhow::Result<Self> {
        Self::measured(
            "Gavel's speeds",
            ["k80", "p100", "v100"],
            "gavel-2020/simulation_throughputs.json.gz",
        )
    }

    pub(super) fn zeus() -> anyhow::Result<Self> {
        Self::measured("Zeus' speeds", ["p100", "v100", "a40"], "zeus-2023")
    }

    fn measured(name: &'static str, models: [&'static str; 3], file: &str) -> anyhow::Result<Self> {
        let speeds = Some(SpeedTable::read(&traces()?.join(file))?);
        Ok(Self {
            name,
            models,
            speeds,
        })
    }

    pub(super) fn has_mixed_models(&self) -> bool {
        self.speeds.is_some()
    }

    /// Gives each third of a cluster's nodes one of the models. Time limits grow so that they hold on the slowest.
    pub(super) fn install(&self, setting: &mut SimSettings) -> anyhow::Result<()> {
        let Some(speeds) = &self.speeds else {
            return Ok(());
        };
        let nodes = &mut Arc::make_mut(&mut setting.cluster).nodes;
        let count = nodes.len();
        for (number, node) in nodes.iter_mut().enumerate() {
            let model = self.models[2 - 3 * number / count];
            node.gpus
                .iter_mut()
                .for_each(|gpu| model.clone_into(&mut gpu.model));
        }
        speeds.apply(setting)?;
        for job in &mut Arc::make_mut(&mut setting.trace).jobs {
            let slowest = setting.speeds.by_family[job_family(&job.spec)]
                .values()
                .copied()
                .fold(1.0, f64::min);
            let stretch = (5.0 * setting.speeds.job_sd).exp() / slowest;
            Arc::make_mut(&mut job.spec).time_limit_ms =
                (job.spec.time_limit_ms as f64 * stretch) as u64;
        }
        Ok(())
    }

    /// Each week in another order of registration.
    pub(super) fn settings(
        &self,
        weeks: &[Arrivals],
        load: f64,
    ) -> anyhow::Result<Vec<SimSettings>> {
        let weeks = weeks.iter().enumerate();
        weeks
            .map(|(number, arrivals)| self.week(number, arrivals.clone(), load))
            .collect()
    }

    /// The same, with GPUs that fail, and throttle to this percentage of their clock.
    pub(super) fn faulty_settings(
        &self,
        weeks: &[Arrivals],
        load: f64,
        clock_percent: u32,
    ) -> anyhow::Result<Vec<SimSettings>> {
        let mut settings = self.settings(weeks, load)?;
        for week in &mut settings {
            add_gpu_faults(week, clock_percent);
        }
        Ok(settings)
    }

    pub(super) fn week(
        &self,
        number: usize,
        arrivals: Arrivals,
        load: f64,
    ) -> anyhow::Result<SimSettings> {
        let cluster = mixed::cluster(&mixed::in_order(self.models, number));
        let mut setting = mixed::setting(cluster, arrivals, JOBS, load, number as u64);
        if let Some(speeds) = &self.speeds {
            speeds.apply(&mut setting)?;
        }
        Ok(setting)
    }
}

/// The weeks after those that any network was trained on.
pub(super) fn unseen() -> anyhow::Result<Vec<Arrivals>> {
    earlier_by(0)
}

/// The week before each of those.
pub(super) fn before_unseen() -> anyhow::Result<Vec<Arrivals>> {
    earlier_by(7)
}

fn earlier_by(days: u64) -> anyhow::Result<Vec<Arrivals>> {
    let mut weeks = Vec::new();
    for origin in [VENUS, PHILLY] {
        let recorded = origin.read()?;
        let first = origin.trained.end - days;
        let week = |week: u64| recorded.days(&(first + 7 * week..first + 7 * week + 7));
        weeks.extend((0..WEEKS).map(|number| mixed::arrivals(&week(number))));
    }
    Ok(weeks)
}
