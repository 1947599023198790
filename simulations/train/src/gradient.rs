//! Policy gradient without libtorch, for a cluster's nightly training.
//!
//! REINFORCE (Williams, 1992) on the [acts](crate::acts) that PPO learns from, too. It moves only what features count in any case, whose
//! gradient has a closed form: the advantage times how far the act was from the network's mean.

use std::path::Path;

use berth_policy::learned::ModelArtifact;
use berth_sim::output::{self, InterruptFlag, ProgressReporter};
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;

use crate::acts::{Act, DEVIATIONS, PARTS, explore, networks, networks_mut};
use crate::evaluate::read_file;
use crate::events::Events;
use crate::search::SearchOptions;
use crate::train::{Measured, Queues};

/// Runs of each episode in a generation, as pairs that try opposite things.
const RUNS: usize = 4;
/// Root mean square of a generation's step, in the deviations that acts are drawn with.
const STEP: f64 = 0.4;
/// Advantages are clipped at so many times their median size: one run that goes badly by chance must not decide a step.
const MAX_ADVANTAGE: f64 = 3.0;
/// Generations between two validations.
const EVERY: u64 = 5;

/// One step up the gradient, for each network that has acted.
fn ascend(artifact: &mut ModelArtifact, acts: &[Act]) {
    for (part, deviation) in DEVIATIONS.into_iter().enumerate() {
        let network = networks(artifact)[part];
        let own: Vec<_> = acts
            .iter()
            .filter(|act| act.part == part && act.advantage != 0.0)
            .collect();
        let mut sizes: Vec<_> = own.iter().map(|act| act.advantage.abs()).collect();
        sizes.sort_by(f64::total_cmp);
        let Some(most) = sizes
            .get(sizes.len() / 2)
            .map(|median| MAX_ADVANTAGE * median)
        else {
            continue;
        };
        let mut gradient = vec![0.0; network.features];
        for act in own {
            let offsets = act
                .weights
                .iter()
                .zip(network.feature_weights(&act.rows, &act.jobs))
                .map(|(tried, mean)| f64::from(tried - mean));
            gradient
                .iter_mut()
                .zip(offsets)
                .for_each(|(sum, offset)| *sum += act.advantage.clamp(-most, most) * offset);
        }
        let size = (gradient.iter().map(|slope| slope * slope).sum::<f64>()
            / gradient.len() as f64)
            .sqrt();
        let scale = STEP * deviation / size.max(f64::MIN_POSITIVE);
        let weights = networks_mut(artifact)[part].linear.iter_mut();
        weights
            .zip(gradient)
            .for_each(|(weight, slope)| *weight += (scale * slope) as f32);
    }
}

/// Trains the networks that `parts` marks, from `start` on, and returns the weights that did best on the first two episodes. A folder
/// that has an interrupted run of the same `kind` is resumed.
///
/// # Errors
/// If files cannot be read or written, or a run breaks off.
pub fn train(
    start: &ModelArtifact,
    episodes: &[Measured],
    parts: [bool; PARTS],
    kind: &str,
    options: &SearchOptions,
) -> anyhow::Result<ModelArtifact> {
    let SearchOptions {
        out,
        seed,
        generations,
        jobs,
    } = options;
    std::fs::create_dir_all(out)
        .map_err(|error| anyhow::anyhow!("cannot create {}: {error}", out.display()))?;
    let [newest_path, best_path] =
        ["newest", "weights"].map(|name| out.join(format!("{name}-{seed}.safetensors")));
    let resumed = |path: &Path| {
        read_file(path, ModelArtifact::from_bytes)
            .ok()
            .filter(|artifact| artifact.card.results == kind)
    };
    let cost = |artifact: &ModelArtifact| {
        let costs = in_parallel(*jobs, episodes.len().min(2), &|turn| {
            Queues::cost_of(&episodes[turn], artifact)
        })?;
        anyhow::Ok(mean_or_zero(&costs))
    };
    let mut newest = resumed(&newest_path).unwrap_or_else(|| start.clone());
    let done = if newest.card.results == kind {
        newest.card.version.parse()?
    } else {
        0
    };
    let mut best = resumed(&best_path)
        .map(|artifact| anyhow::Ok((cost(&artifact)?, artifact)))
        .transpose()?;
    let mut events = Events::create(out)?;
    let mut bar = ProgressReporter::new(*generations, "generations");
    let interrupt = InterruptFlag::install();
    let lessons: Vec<_> = episodes
        .iter()
        .map(|own| (&own.lesson, Some(own.by_rules)))
        .collect();
    for generation in (done + 1..=*generations).take_while(|_| !interrupt.is_set()) {
        let drawn = seed.wrapping_mul(1 << 20).wrapping_add(generation);
        let acts = explore(&lessons, RUNS, (&newest, parts), drawn, *jobs)?;
        ascend(&mut newest, &acts);
        newest.card.version = generation.to_string();
        newest.card.recipe = format!("berth-train site --seed {seed} --generations {generation}");
        kind.clone_into(&mut newest.card.results);
        if generation.is_multiple_of(EVERY) {
            let cost = cost(&newest)?;
            events.scalar(generation, "choice/cost", cost)?;
            bar.set_message(format!("(cost {cost:.4} relative to the current policy)"));
            if best.as_ref().is_none_or(|(least, _)| cost < *least) {
                output::write(&best_path, |file| file.write_all(&newest.to_bytes()))?;
                best = Some((cost, newest.clone()));
            }
        }
        output::write(&newest_path, |file| file.write_all(&newest.to_bytes()))?;
        bar.set_done(generation);
    }
    Ok(best.map_or(newest, |(_, artifact)| artifact))
}

#[cfg(test)]
mod tests {
    use berth_scaling::random::ScalingRng;

    use super::*;

    #[test]
    fn weights_go_where_acts_did_better_and_other_networks_stay() {
        let mut artifact = ModelArtifact::untrained();
        let mut random = ScalingRng::new(1, 0);
        for _ in 0..30 {
            let mean = artifact.placement.linear.clone();
            let acts: Vec<_> = (0..200)
                .map(|_| {
                    let weights: Vec<_> = mean
                        .iter()
                        .map(|mean| mean + (DEVIATIONS[2] * random.normal()) as f32)
                        .collect();
                    let loss = |weights: &[f32]| {
                        f64::from((weights[0] - 1.0).powi(2) + (weights[1] + 2.0).powi(2))
                    };
                    Act {
                        part: 2,
                        at_ms: 0,
                        rows: Vec::new(),
                        jobs: Vec::new(),
                        advantage: loss(&mean) - loss(&weights),
                        weights,
                    }
                })
                .collect();
            ascend(&mut artifact, &acts);
        }
        let found = &artifact.placement.linear;
        assert!(
            (found[0] - 1.0).abs() < 0.5 && (found[1] + 2.0).abs() < 0.5,
            "{found:?}"
        );
        assert!(artifact.order.is_zero() && artifact.sizing.is_zero());
    }
}
