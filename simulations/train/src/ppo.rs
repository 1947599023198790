//! `berth-train ppo`: the networks of `learned` by their gradient, on lessons of every kind.
//!
//! Proximal policy optimisation (Schulman et al., 2017) without a critic: how good an act was, [`acts`](crate::acts) tells from other runs
//! of the same lesson. libtorch finds the gradient; what is served is the network in Rust, and a test holds both equal.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use berth_policy::learned::network::{HIDDEN, pooling_weights};
use berth_policy::learned::{ModelArtifact, ScoringNetwork, shipped};
use berth_sim::output::{self, InterruptFlag, ProgressReporter};
use berth_sim::runner::in_parallel;
use berth_sim::statistics::mean_or_zero;
use clap::Args;
use tch::nn::{self, OptimizerConfig};
use tch::{Device, Kind, Tensor};

use crate::acts::{Act, DEVIATIONS, PARTS, explore, networks_mut};
use crate::evaluate::read_file;
use crate::events::Events;
use crate::lessons::Lesson;
use crate::mixed;
use crate::train::{Measured, Queues};
use berth_scaling::random::ScalingRng;

/// Lessons of a generation, and runs of each.
const LESSONS: usize = 16;
const RUNS: usize = 8;
/// The same for placement, whose runs differ less by chance than its episodes differ from each other.
const PLACEMENT_RUNS: usize = 2;
/// Episodes of placement to validate on, and the number of the first. Those to train on are new in every generation.
const VALIDATION_EPISODES: u64 = 48;
const FIRST_VALIDATION_EPISODE: u64 = 1_000_000;
/// Steps along the gradient with the acts of a generation.
const STEPS: usize = 4;
/// Length of a step. Chance moves the weights, too, and more than the gradient does if steps are longer.
const RATES: [f64; PARTS] = [0.25, 0.6, 4.0];
/// After so many generations, placement's steps are half as long as at first, so that its weights settle.
const HALF_RATE_GENERATION: f64 = 12.0;
/// An act that is so much more or less probable than when it was tried has no more say.
const CLIP: f64 = 0.2;
/// The median size of advantages once they are scaled, and the most. Unbounded, one run that goes badly by chance undoes all training.
const ADVANTAGES: (f64, f64) = (0.02, 0.06);
/// Generations between two looks at the lessons for choosing, and the same for placement.
const EVERY: u64 = 5;
const PLACEMENT_EVERY: u64 = 10;

/// How to train.
#[derive(Clone, Debug, Args)]
pub struct PpoOptions {
    /// Directory for weights and TensorBoard event files. Training resumes from its contents.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// Initial weights, such as the result of `train`. By default, the networks start by following the heuristics.
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// Train only the job-sizing network, on elastic jobs whose resize cost ranges from under a second to a cold restart.
    #[arg(long)]
    pub prices: bool,
    /// Train only the placement network, on built-in workloads. The other networks stay as shipped, or as in --from. Needs no
    /// BERTH_TRACES.
    #[arg(long, conflicts_with = "prices")]
    pub placement: bool,
    /// Random seed.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Stop after this many generations in total.
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u64).range(EVERY..))]
    pub generations: u64,
    /// Number of threads; 0 means one per core. Does not affect the result.
    #[arg(short, long, default_value_t = 0)]
    pub jobs: usize,
    /// Where gradients are computed: cpu or cuda.
    #[arg(long, default_value = "cpu")]
    pub device: String,
}

/// The network where libtorch can change it.
struct Student {
    store: nn::VarStore,
    /// In the order of [`ScoringNetwork::tensors`].
    tensors: Vec<Tensor>,
    /// Index into [`networks`](crate::acts::networks).
    part: usize,
}

/// Acts side by side.
struct Batch {
    /// Features of all rows, by row.
    rows: Tensor,
    /// What a row counts among those of its act.
    shares: Tensor,
    /// Index of its act.
    of: Tensor,
    /// What features counted, by act.
    weights: Tensor,
    advantages: Tensor,
}

impl Student {
    fn new(network: &ScoringNetwork, part: usize, device: Device) -> Self {
        let store = nn::VarStore::new(device);
        let tensors = network.tensors().into_iter().map(|(name, shape, values)| {
            let shape: Vec<i64> = shape.iter().map(|size| *size as i64).collect();
            let values = Tensor::from_slice(values).reshape(shape);
            store.root().var_copy(&name.replace('.', "_"), &values)
        });
        let tensors = tensors.collect();
        Self {
            store,
            tensors,
            part,
        }
    }

    fn network(&self) -> anyhow::Result<ScoringNetwork> {
        let mut network = ScoringNetwork::zeros(self.tensors[3].numel());
        for (tensor, (_, values)) in self.tensors.iter().zip(network.tensors_mut()) {
            let tensor = tensor.to_device(Device::Cpu).reshape([-1]);
            values.copy_from_slice(&Vec::<f32>::try_from(&tensor)?);
        }
        Ok(network)
    }

    /// What each feature counts, by act.
    fn weights(&self, batch: &Batch) -> Tensor {
        let [embed, bias, turn, linear] = &self.tensors[..] else {
            unreachable!("a network has four tensors");
        };
        let own = (batch.rows.matmul(&embed.tr()) + bias).relu() * &batch.shares;
        let none = Tensor::zeros(
            [batch.weights.size()[0], HIDDEN as i64],
            (Kind::Float, self.store.device()),
        );
        none.index_add(0, &batch.of, &own).matmul(&turn.tr()) + linear
    }

    /// Logarithm of how probable the acts are, up to a constant.
    fn log_probabilities(&self, batch: &Batch) -> Tensor {
        let off = (&batch.weights - self.weights(batch)) / DEVIATIONS[self.part];
        off.square().sum_dim_intlist(1, false, Kind::Float) * -0.5
    }

    fn learn(&mut self, batch: &Batch, rate: f64) -> anyhow::Result<()> {
        let mut optimizer = nn::Sgd::default().build(&self.store, rate)?;
        let before = self.log_probabilities(batch).detach();
        for _ in 0..STEPS {
            let ratio = (self.log_probabilities(batch) - &before).exp();
            let clipped = ratio.clamp(1.0 - CLIP, 1.0 + CLIP) * &batch.advantages;
            let gain = (ratio * &batch.advantages).minimum(&clipped);
            optimizer.backward_step(&-gain.mean(Kind::Float));
        }
        Ok(())
    }
}

impl Batch {
    fn of(acts: &[Act], device: Device) -> Self {
        let features = acts.first().map_or(1, |act| act.weights.len()) as i64;
        let by_row = acts.iter().zip(0i64..).flat_map(|(act, index)| {
            let jobs = act.jobs.iter().zip(pooling_weights(&act.jobs));
            jobs.flat_map(move |(rows, share)| std::iter::repeat_n((index, share), *rows))
        });
        let (of, share): (Vec<i64>, Vec<f32>) = by_row.unzip();
        let joined = |part: fn(&Act) -> &Vec<f32>| -> Vec<f32> {
            acts.iter().flat_map(part).copied().collect()
        };
        let advantages: Vec<f32> = acts.iter().map(|act| act.advantage as f32).collect();
        let tensor = |values: &[f32]| Tensor::from_slice(values).to_device(device);
        Self {
            rows: tensor(&joined(|act| &act.rows)).reshape([-1, features]),
            shares: tensor(&share).reshape([-1, 1]),
            of: Tensor::from_slice(&of).to_device(device),
            weights: tensor(&joined(|act| &act.weights)).reshape([-1, features]),
            advantages: tensor(&advantages),
        }
    }
}

/// What is trained, and on what.
enum Course {
    /// Sizes, and unless only `prices` are learned, the order.
    Queues(Queues),
    /// With the episodes to validate on.
    Placement(Vec<Measured>),
}

impl Course {
    fn gather(options: &PpoOptions, start: &ModelArtifact) -> anyhow::Result<Self> {
        if !options.placement {
            return Ok(Self::Queues(match Queues::gather(options.jobs)? {
                elastic if options.prices => elastic.with_prices(options.jobs)?,
                elastic => elastic.with_every_kind(options.jobs)?,
            }));
        }
        let rule = ModelArtifact {
            placement: ModelArtifact::untrained().placement,
            ..start.clone()
        };
        let validation = in_parallel(options.jobs, VALIDATION_EPISODES as usize, &|at| {
            Measured::under(&rule, episode(FIRST_VALIDATION_EPISODE + at as u64)?)
        });
        Ok(Self::Placement(validation?))
    }

    /// The episodes to validate on, and the generations between two validations.
    fn validation(&self) -> (&[Measured], u64) {
        match self {
            Self::Queues(queues) => (&queues.choice, EVERY),
            Self::Placement(episodes) => (episodes, PLACEMENT_EVERY),
        }
    }

    /// A generation's acts.
    fn explore(
        &self,
        options: &PpoOptions,
        networks: &ModelArtifact,
        generation: u64,
    ) -> anyhow::Result<Vec<Act>> {
        let first = (generation as usize - 1) * LESSONS;
        let drawn = options.seed.wrapping_mul(1 << 20).wrapping_add(generation);
        let Self::Queues(Queues { lessons: all, .. }) = self else {
            let number = |at: usize| (first + at) as u64 % FIRST_VALIDATION_EPISODE;
            let episodes = in_parallel(options.jobs, LESSONS, &|at| episode(number(at)))?;
            let lessons: Vec<_> = episodes.iter().map(|episode| (episode, None)).collect();
            return explore(
                &lessons,
                PLACEMENT_RUNS,
                (networks, [false, false, true]),
                drawn,
                options.jobs,
            );
        };
        let lessons = all.iter().cycle().skip(first % all.len()).take(LESSONS);
        let lessons = Vec::from_iter(lessons.map(|own| (&own.lesson, Some(own.by_rules))));
        explore(
            &lessons,
            RUNS,
            (networks, [true, !options.prices, false]),
            drawn,
            options.jobs,
        )
    }

    /// With a card that tells of these costs in validation.
    fn carded(
        &self,
        mut artifact: ModelArtifact,
        start: &ModelArtifact,
        recipe: String,
        costs: &[f64],
    ) -> ModelArtifact {
        if let Self::Queues(queues) = self {
            return queues.artifact_of(artifact, recipe, costs);
        }
        artifact.card.version = format!("placement-{}", &artifact.weights_hash()[..8]);
        let others = start
            .card
            .recipe
            .split("; ")
            .filter(|step| !step.is_empty() && !step.contains("--placement"));
        artifact.card.recipe = others
            .chain([recipe.as_str()])
            .collect::<Vec<_>>()
            .join("; ");
        let others = start
            .card
            .results
            .split("\n\n")
            .filter(|block| !block.starts_with("placement"));
        let own = format!(
            "placement: validation cost {:.4} of the rule's, on clusters with three GPU models",
            mean_or_zero(costs)
        );
        artifact.card.results = [own.as_str()]
            .into_iter()
            .chain(others)
            .collect::<Vec<_>>()
            .join("\n\n");
        artifact
    }
}

fn episode(number: u64) -> anyhow::Result<Lesson> {
    Ok(Lesson {
        setting: mixed::episode(number)?,
        priors: Default::default(),
    })
}

/// The weights that a new run begins with.
fn start(options: &PpoOptions) -> anyhow::Result<ModelArtifact> {
    let drawn = drawn_up(options.seed);
    let mut start = match &options.from {
        Some(from) => read_file(from, ModelArtifact::from_bytes)?,
        None if options.placement => shipped(),
        None => {
            return Ok(ModelArtifact {
                placement: ModelArtifact::untrained().placement,
                ..drawn
            });
        }
    };
    if options.placement && (options.from.is_none() || start.placement.is_zero()) {
        start.placement = drawn.placement;
    }
    Ok(start)
}

/// Trains, and prints the learning curve.
///
/// # Errors
/// If there is no such device, files cannot be read or written, or a run breaks off.
pub fn run(options: &PpoOptions) -> anyhow::Result<()> {
    let device = device(&options.device)?;
    // Sums in one order, so that the same seed gives the same weights.
    tch::set_num_threads(1);
    let PpoOptions { out, seed, .. } = options;
    std::fs::create_dir_all(out).with_context(|| format!("cannot create {}", out.display()))?;
    let newest = out.join(format!("newest-{seed}.safetensors"));
    let chosen = out.join(format!("weights-{seed}.safetensors"));
    let start = start(options)?;
    let course = Course::gather(options, &start)?;
    let mut networks = start.clone();
    let mut done = 0;
    if newest.exists() {
        networks = read_file(&newest, ModelArtifact::from_bytes)?;
        done = networks
            .card
            .version
            .parse()
            .context("no generation in its card")?;
    }
    let (validation, every) = course.validation();
    let costs = |artifact: &ModelArtifact| {
        in_parallel(options.jobs, validation.len(), &|turn| {
            Queues::cost_of(&validation[turn], artifact)
        })
    };
    let mut best = if chosen.exists() {
        mean_or_zero(&costs(&read_file(&chosen, ModelArtifact::from_bytes)?)?)
    } else {
        f64::INFINITY
    };
    let mut events = Events::create(out)?;
    let mut curve = Vec::new();
    let mut bar = ProgressReporter::new(options.generations, "generations");
    let interrupt = InterruptFlag::install();
    for generation in (done + 1..=options.generations).take_while(|_| !interrupt.is_set()) {
        let acts = course.explore(options, &networks, generation)?;
        learn(&mut networks, acts, generation, device)?;
        if generation.is_multiple_of(every) || !chosen.exists() && generation == options.generations
        {
            let costs = costs(&networks)?;
            let cost = mean_or_zero(&costs);
            events.scalar(generation, "choice/cost", cost)?;
            bar.set_message(format!("(cost {cost:.4} relative to the heuristics)"));
            curve.push((generation, cost));
            if cost < best {
                best = cost;
                let artifact = course.carded(
                    networks.clone(),
                    &start,
                    recipe(options, generation),
                    &costs,
                );
                output::write(&chosen, |file| file.write_all(&artifact.to_bytes()))?;
            }
        }
        networks.card.version = generation.to_string();
        output::write(&newest, |file| file.write_all(&networks.to_bytes()))?;
        bar.set_done(generation);
    }
    drop(bar);
    print_curve(&curve)?;
    Ok(writeln!(
        std::io::stdout(),
        "the best weights are in {}",
        chosen.display()
    )?)
}

fn print_curve(curve: &[(u64, f64)]) -> std::io::Result<()> {
    const WIDTH: f64 = 40.0;
    let mut out = std::io::stdout().lock();
    let [least, most] =
        [f64::min, f64::max].map(|pick| curve.iter().map(|(_, cost)| *cost).fold(1.0, pick));
    writeln!(
        out,
        "generation  validation cost, relative to the heuristics"
    )?;
    for (generation, cost) in curve {
        let length = 1.0 + WIDTH * (cost - least) / (most - least).max(1e-9);
        writeln!(
            out,
            "{generation:>10}  {cost:.4}  {}",
            "#".repeat(length as usize)
        )?;
    }
    Ok(())
}

fn recipe(options: &PpoOptions, generations: u64) -> String {
    let from = options.from.as_ref();
    let from = from.map_or(String::new(), |from| format!(" --from {}", from.display()));
    let flags = [
        (options.prices, " --prices"),
        (options.placement, " --placement"),
    ];
    let flags: String = flags
        .into_iter()
        .filter_map(|(is_set, flag)| is_set.then_some(flag))
        .collect();
    format!(
        "berth-train ppo{from}{flags} --seed {} --generations {generations}",
        options.seed
    )
}

fn learn(
    artifact: &mut ModelArtifact,
    mut acts: Vec<Act>,
    generation: u64,
    device: Device,
) -> anyhow::Result<()> {
    let decay = [1.0, 1.0, 1.0 + generation as f64 / HALF_RATE_GENERATION];
    for (part, network) in networks_mut(artifact).into_iter().enumerate() {
        let mut own = Vec::from_iter(acts.extract_if(.., |act| act.part == part));
        scale(&mut own);
        if !own.is_empty() {
            let mut student = Student::new(network, part, device);
            student.learn(&Batch::of(&own, device), RATES[part] / decay[part])?;
            *network = student.network()?;
        }
    }
    Ok(())
}

fn scale(acts: &mut [Act]) {
    let mut sizes: Vec<_> = acts
        .iter()
        .map(|act| act.advantage.abs())
        .filter(|size| *size > 0.0)
        .collect();
    sizes.sort_by(f64::total_cmp);
    let median = sizes.get(sizes.len() / 2).unwrap_or(&1.0);
    let (wanted, most) = ADVANTAGES;
    for act in acts {
        act.advantage = (act.advantage * wanted / median).clamp(-most, most);
    }
}

fn device(name: &str) -> anyhow::Result<Device> {
    let device = match name {
        "cpu" => Device::Cpu,
        "cuda" => Device::cuda_if_available(),
        other => bail!("--device {other}: hint: cpu or cuda"),
    };
    ensure!(
        device.is_cuda() == (name == "cuda"),
        "--device cuda: libtorch finds none; hint: LIBTORCH must name one that was built with CUDA"
    );
    Ok(device)
}

/// Networks that leave all to the rules, with embeddings that can be learned from.
fn drawn_up(seed: u64) -> ModelArtifact {
    let mut artifact = ModelArtifact::untrained();
    let mut random = ScalingRng::new(seed, u64::MAX);
    for network in networks_mut(&mut artifact) {
        // Small, so that what counts in any case is found first.
        let spread = 0.3 / (network.features as f64).sqrt();
        network
            .embed
            .fill_with(|| (spread * random.normal()) as f32);
    }
    artifact
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An act among jobs that are drawn anew each time.
    fn act(network: &ScoringNetwork, random: &mut ScalingRng) -> Act {
        let jobs = vec![1 + random.index(4), 0, 1 + random.index(9)];
        let count = jobs.iter().sum::<usize>() * network.features;
        let mut rows: Vec<f32> = (0..count).map(|_| random.normal() as f32).collect();
        let common = random.normal() as f32;
        rows.chunks_mut(network.features)
            .for_each(|row| row[1] = common);
        let mut weights = network.feature_weights(&rows, &jobs);
        for weight in &mut weights {
            *weight += (DEVIATIONS[0] * random.normal()) as f32;
        }
        Act {
            part: 0,
            at_ms: 0,
            rows,
            jobs,
            weights,
            advantage: 0.0,
        }
    }

    #[test]
    fn libtorch_and_what_is_served_say_the_same() {
        let mut random = ScalingRng::new(1, 0);
        let mut network = drawn_up(1).sizing;
        for (_, weights) in network.tensors_mut() {
            weights.fill_with(|| random.normal() as f32);
        }
        let acts: Vec<Act> = (0..100).map(|_| act(&network, &mut random)).collect();
        let student = Student::new(&network, 0, Device::Cpu);
        assert_eq!(student.network().expect("tensors of its shapes"), network);
        let theirs = student
            .weights(&Batch::of(&acts, Device::Cpu))
            .reshape([-1]);
        let theirs = Vec::<f32>::try_from(theirs).expect("numbers");
        let ours = acts
            .iter()
            .flat_map(|act| network.feature_weights(&act.rows, &act.jobs));
        for (ours, theirs) in ours.zip(theirs) {
            assert!(
                (ours - theirs).abs() <= 1e-5 * ours.abs().max(1.0),
                "{ours} {theirs}"
            );
        }
    }

    #[test]
    fn what_depends_on_the_jobs_is_learned() {
        // The first feature should count the more, the more the jobs have of the second.
        let wanted = |act: &Act| 0.3 * act.rows[1];
        let mut network = drawn_up(2).sizing;
        let mut random = ScalingRng::new(2, 0);
        let off = |network: &ScoringNetwork, acts: &[Act]| -> f32 {
            let off = |act: &Act| {
                (network.feature_weights(&act.rows, &act.jobs)[0] - wanted(act)).powi(2)
            };
            acts.iter().map(off).sum()
        };
        let asked: Vec<Act> = (0..200).map(|_| act(&network, &mut random)).collect();
        let before = off(&network, &asked);
        for _ in 0..60 {
            let mut acts: Vec<Act> = (0..500).map(|_| act(&network, &mut random)).collect();
            for act in &mut acts {
                act.advantage = -f64::from((act.weights[0] - wanted(act)).powi(2));
            }
            let mut student = Student::new(&network, 0, Device::Cpu);
            student
                .learn(&Batch::of(&acts, Device::Cpu), RATES[0])
                .expect("it can");
            network = student.network().expect("tensors of its shapes");
        }
        let after = off(&network, &asked);
        assert!(after < 0.5 * before, "{before} {after}");
    }
}
