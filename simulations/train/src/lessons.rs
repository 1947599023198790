//! What the policy is trained on: workloads made up of recorded jobs, no two alike.
//!
//! A lesson draws its jobs from philly-1 to 4 of Sia's artifact, all but those of one application, and lets them arrive anew. Load, the mix of applications,
//! the cluster, how long applications train and what a start costs them are all drawn, too, so that nothing of one
//! workload can be learned by heart; and three of four lessons begin with the memory of a cluster that has run such jobs. In
//! three of four nodes fail, GPUs get slow and gangs have slow ranks.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, ensure};
use berth_policy::FamilyPriors;
use berth_sim::load::sia::SiaOptions;
use berth_sim::load::sia_profiles::Applications;
use berth_types::NodeSpec;
use berth_world::workload_sim::{
    FaultConfig, NodeFaultRates, SimCluster, SimSettings, StragglerConfig,
};

use crate::workloads::{LEFT_OUT, Library, MEASURED_GPUS, TRAINING, setting};
use berth_scaling::random::ScalingRng;

/// Jobs that arrive in an hour at the standard load, for 64 GPUs.
const HOURLY: f64 = 20.0;
/// Least and most load, relative to the standard one.
const LOADS: (f64, f64) = (0.3, 2.5);
/// Fewest and most jobs of a lesson.
const JOBS: (f64, f64) = (60.0, 160.0);
/// In this share of the lessons nothing goes wrong.
const PERFECT: f64 = 0.25;
const HOUR_MS: f64 = 3_600_000.0;

/// A workload with what is known before it begins.
#[derive(Clone, Debug)]
pub struct Lesson {
    /// What runs on what.
    pub setting: SimSettings,
    /// What is remembered of earlier jobs.
    pub priors: FamilyPriors,
}

/// Makes lessons.
#[derive(Debug)]
pub struct Course {
    library: Library,
    /// Application, GPUs and batch of recorded jobs, as their file has them, by application.
    jobs: BTreeMap<String, Vec<String>>,
    past: FamilyPriors,
}

impl Course {
    /// From the recorded workloads that may be trained on, and what is remembered of them.
    ///
    /// # Errors
    /// If they are not there or not sound.
    pub fn new(library: Library, past: FamilyPriors) -> anyhow::Result<Self> {
        let mut jobs: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for name in TRAINING {
            let text = library.text(name)?;
            for line in text.lines().skip(1) {
                let what = line.splitn(3, ',').nth(2);
                let what = what.with_context(|| format!("{name}: `{line}` is not a job"))?;
                let application = what.split(',').next().unwrap_or_default();
                if application == LEFT_OUT {
                    continue;
                }
                jobs.entry(application.to_owned())
                    .or_default()
                    .push(what.to_owned());
            }
        }
        ensure!(!jobs.is_empty(), "no job to learn from");
        Ok(Self {
            library,
            jobs,
            past,
        })
    }

    /// The lesson of this number; the same every time.
    ///
    /// # Errors
    /// If the recorded jobs do not hold together.
    pub fn lesson(&self, number: u64) -> anyhow::Result<Lesson> {
        let mut random = ScalingRng::new(number, 0);
        let cluster = resized(self.library.cluster(), &mut random);
        let size = cluster.milligpu() as f64 / self.library.cluster().milligpu() as f64;
        let load = random.log_uniform(LOADS.0, LOADS.1) * size;
        let count = random.log_uniform(JOBS.0, JOBS.1) as usize;
        let text = self.workload(count, load, &mut random);
        let applications = varied(self.library.applications(), &mut random);
        let reading = SiaOptions {
            max_gpus: MEASURED_GPUS,
            ..SiaOptions::default()
        };
        let trace = self.library.read(text, &applications, &cluster, &reading)?;
        let remembers = random.uniform() < 0.75;
        let priors = if remembers {
            self.past.clone()
        } else {
            FamilyPriors::default()
        };
        let mut setting = setting(cluster, trace);
        setting.seed = number;
        setting.faults = faults(number);
        Ok(Lesson { setting, priors })
    }

    /// Jobs as a file of Sia's: they arrive independently of each other, and some applications more often than recorded.
    fn workload(&self, count: usize, load: f64, random: &mut ScalingRng) -> String {
        let weighted = self.jobs.values().map(|jobs| {
            let weight = jobs.len() as f64 * (0.5 * random.normal()).exp();
            (weight, jobs)
        });
        let weighted: Vec<(f64, &Vec<String>)> = weighted.collect();
        let all: f64 = weighted.iter().map(|(weight, _)| weight).sum();
        let mut text = String::from("name,time,application,num_replicas,batch_size\n");
        let mut at_s = 0.0;
        for index in 0..count {
            at_s -= (1.0 - random.uniform()).ln() * 3600.0 / (HOURLY * load);
            let mut left = random.uniform() * all;
            let drawn = weighted.iter().find(|(weight, _)| {
                left -= weight;
                left < 0.0
            });
            let (_, jobs) = drawn.unwrap_or(&weighted[0]);
            let what = &jobs[random.index(jobs.len())];
            text.push_str(&format!("job-{index},{at_s:.0},{what}\n"));
        }
        text
    }
}

/// What goes wrong in the lesson of this number: nodes fail, GPUs get slow for a while, gangs have a slow rank. A node of a real
/// cluster fails once in weeks, which would be seen in few lessons, so most have it more often.
fn faults(number: u64) -> FaultConfig {
    let mut random = ScalingRng::new(number, 1);
    if random.uniform() < PERFECT {
        return FaultConfig::default();
    }
    let mut hours = |low, high| (random.log_uniform(low, high) * HOUR_MS) as u64;
    let usual = NodeFaultRates {
        fails_every_ms: hours(24.0, 1_000.0),
        repair_ms: hours(0.2, 4.0),
        degrades_every_ms: hours(100.0, 4_000.0),
        degraded_ms: hours(0.2, 4.0),
        degraded_per_mille: random.log_uniform(300.0, 900.0) as u32,
        ..NodeFaultRates::default()
    };
    FaultConfig {
        default: usual,
        stragglers: StragglerConfig {
            per_mille: random.log_uniform(5.0, 100.0) as u32,
            speed_per_mille: random.log_uniform(300.0, 900.0) as u32,
        },
        ..FaultConfig::default()
    }
}

/// Half to one and a half times as many nodes of each kind.
fn resized(cluster: &SimCluster, random: &mut ScalingRng) -> SimCluster {
    let model = |node: &NodeSpec| node.gpus.first().map(|gpu| gpu.model.clone());
    let mut nodes = Vec::new();
    for alike in cluster.nodes.chunk_by(|a, b| model(a) == model(b)) {
        let share = 0.5 + random.uniform();
        let count = (alike.len() as f64 * share).round().max(1.0) as usize;
        let copies = alike.iter().cycle().take(count).enumerate();
        nodes.extend(copies.map(|(index, node)| {
            let mut node = node.clone();
            node.name = format!("{}.{index}", node.name);
            node
        }));
    }
    SimCluster {
        nodes,
        ..cluster.clone()
    }
}

/// The same applications, but they train for longer or shorter, and their starts cost more or less.
fn varied(applications: &Applications, random: &mut ScalingRng) -> Applications {
    let varied = applications.iter().map(|(name, known)| {
        let mut application = (**known).clone();
        let length = (0.3 * random.normal()).exp();
        for end in &mut application.epoch_ends {
            *end *= length;
        }
        let start = (0.3 * random.normal()).exp();
        application.restart_ms = (application.restart_ms as f64 * start) as u64;
        (name.clone(), Arc::new(application))
    });
    varied.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_lessons_have_trouble_and_each_has_its_own() {
        let lessons: Vec<FaultConfig> = (0..200).map(faults).collect();
        assert_eq!(lessons, (0..200).map(faults).collect::<Vec<_>>());
        let (perfect, troubled): (Vec<&FaultConfig>, Vec<&FaultConfig>) = lessons
            .iter()
            .partition(|faults| **faults == FaultConfig::default());
        assert!((30..70).contains(&perfect.len()), "{}", perfect.len());
        for faults in &troubled {
            assert!(faults.default.has_any() && faults.stragglers.per_mille > 0);
        }
        assert!(troubled.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
