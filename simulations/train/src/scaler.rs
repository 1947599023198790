//! `berth-train scaler`: the shipped weights for services, by policy gradients on made-up loads and half of the recorded ones.
//!
//! The episodes are [`berth_scaling::fluid_model::learn`]'s. libtorch finds the gradient of their likelihood, and takes the steps.

use std::io::Write;
use std::path::PathBuf;

use berth_scaling::fluid_model::load::{LoadTrace, spread_over_ticks};
use berth_scaling::fluid_model::synthetic;
use berth_scaling::fluid_model::training::{AntitheticPair, NOISE_STD, ScalingEnv};
use berth_scaling::network::{HIDDEN_WEIGHTS, SHIPPED_TENSOR, ScalerNetwork, WEIGHTS};
use berth_scaling::random::ScalingRng;
use berth_sim::output::{self, ProgressReporter};
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;
use clap::Args;
use safetensors::tensor::TensorView;
use tch::nn::{self, OptimizerConfig};
use tch::{Device, Kind, Tensor};

use crate::services::{SERIES, recorded};

const MADE_UP: usize = 16;
/// Pairs of episodes of each lesson in a step.
const PAIRS: usize = 8;
const RATE: f64 = 0.003;
/// Steps between two looks at what the budget means for each lesson.
const REVIEW_EVERY: u64 = 25;
/// Share of its corrections that the network keeps: in full, they overshoot on loads that are unlike the lessons.
const KEPT: f32 = 0.6;

/// Where to, and for how long.
#[derive(Clone, Debug, Args)]
pub struct ScalerOptions {
    /// The weight file to write.
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Number of gradient steps.
    #[arg(long, default_value_t = 500)]
    pub steps: u64,
    /// Number of threads; 0 means one per core. Does not affect the result.
    #[arg(short, long, default_value_t = 0)]
    pub jobs: usize,
}

/// Every other one has another size and time to start, and of those every other one no job that waits.
fn lesson_load(number: usize) -> anyhow::Result<LoadTrace> {
    if let Some(at) = number.checked_sub(MADE_UP) {
        return recorded(SERIES[2 * at]);
    }
    let mut random = ScalingRng::new(number as u64, 9);
    let (replicas, start_s) = match number % 2 {
        0 => (8.0, 120.0),
        _ => (
            random.log_uniform(1.0, 40.0),
            random.log_uniform(20.0, 600.0),
        ),
    };
    let ticks = spread_over_ticks(&synthetic::requests_per_minute(6, number as u64), 60.0, 0);
    let mut load = LoadTrace::for_replicas(ticks, replicas, start_s, 0.01);
    load.gpu_price = f64::from(u8::from(number % 4 != 1));
    Ok(load)
}

/// What is to grow: the log-likelihood of the weights that were tried, each by its advantage.
fn gain(weights: &Tensor, pairs: &[AntitheticPair]) -> Tensor {
    let noise: Vec<_> = pairs.iter().flat_map(|pair| &pair.noise).copied().collect();
    let noise = Tensor::from_slice(&noise).reshape([-1, WEIGHTS as i64]);
    let advantages =
        Tensor::from_slice(&pairs.iter().map(|pair| pair.advantage).collect::<Vec<_>>());
    let likelihood = |tried: Tensor| {
        ((tried - weights) / f64::from(NOISE_STD))
            .square()
            .sum_dim_intlist(1, false, Kind::Float)
            / -2.0
    };
    let more = weights.detach() + &noise;
    let less = weights.detach() - &noise;
    ((likelihood(more) - likelihood(less)) * advantages / 4.0).mean(Kind::Float)
}

/// Trains, and writes the file.
///
/// # Errors
/// If the recorded loads are not there, or the file cannot be written.
pub fn run(options: &ScalerOptions) -> anyhow::Result<()> {
    output::check_writable(&options.out)?;
    tch::set_num_threads(1);
    let threads = options.jobs;
    let mut network = ScalerNetwork::untrained(options.seed);
    let loads = in_parallel(threads, MADE_UP + SERIES.len() / 2, &lesson_load)?;
    let lesson = |at: usize| {
        Ok(ScalingEnv::new(
            &loads[at],
            &network,
            0..loads[at].requests.len(),
        ))
    };
    let mut lessons: Vec<_> = in_parallel(threads, loads.len(), &lesson)?
        .into_iter()
        .flatten()
        .collect();
    let store = nn::VarStore::new(Device::Cpu);
    let weights = store
        .root()
        .var_copy("weights", &Tensor::from_slice(&network.0[..]));
    let mut optimizer = nn::Adam::default().build(&store, RATE)?;
    let mut bar = ProgressReporter::new(options.steps, "steps");
    for step in 1..=options.steps {
        let pairs = in_parallel(threads, lessons.len(), &|at| {
            let mut random = ScalingRng::new(options.seed, step << 16 | at as u64);
            Ok((0..PAIRS)
                .map(|_| lessons[at].run_pair(&network, &mut random))
                .collect::<Vec<_>>())
        })?;
        optimizer.set_lr(RATE * (1.05 - step as f64 / options.steps as f64));
        optimizer.backward_step(&-gain(&weights, &pairs.concat()));
        weights.detach().copy_data(&mut network.0[..], WEIGHTS);
        if step % REVIEW_EVERY == 0 {
            let reviewed = in_parallel(threads, lessons.len(), &|at| {
                let mut lesson = lessons[at].clone();
                Ok((lesson.recalibrate(&network).ln(), lesson))
            })?;
            let costs: Vec<f64>;
            (costs, lessons) = reviewed.into_iter().unzip();
            writeln!(
                std::io::stderr(),
                "step {step}: {:.0} hours",
                mean_or_zero(&costs).exp()
            )?;
        }
        bar.set_done(step);
    }
    network.0[HIDDEN_WEIGHTS..]
        .iter_mut()
        .for_each(|weight| *weight *= KEPT);
    let bytes: Vec<_> = network
        .0
        .iter()
        .flat_map(|weight| weight.to_le_bytes())
        .collect();
    let tensor = TensorView::new(safetensors::Dtype::F32, vec![WEIGHTS], &bytes)
        .map_err(|error| anyhow::anyhow!("{error}"))?;
    let file = safetensors::serialize([(SHIPPED_TENSOR, tensor)], None)
        .map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(output::write(&options.out, |out| out.write_all(&file))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libtorch_and_a_site_find_the_same_gradient() {
        let mut random = ScalingRng::new(1, 0);
        let pairs: Vec<_> = (0..5)
            .map(|_| AntitheticPair {
                noise: (0..WEIGHTS)
                    .map(|_| NOISE_STD * random.normal() as f32)
                    .collect(),
                advantage: random.normal() as f32,
            })
            .collect();
        let weights =
            Tensor::from_slice(&ScalerNetwork::untrained(0).0[..]).set_requires_grad(true);
        gain(&weights, &pairs).backward();
        let own = Tensor::from_slice(&berth_scaling::fluid_model::training::gradient(&pairs));
        assert!(
            own.abs().max().double_value(&[]) > 1.0
                && weights.grad().allclose(&own, 1e-3, 1e-2, false)
        );
    }
}
