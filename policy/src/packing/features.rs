//! What is left of a node, in numbers that say what it is still good for. [`learned`](super::learned) weighs them.
//!
//! All go by the typical workload and the fleet, and none by what a GPU or a worker is called, so that weights learned on
//! one cluster mean the same on another. GPUs of each model are looked at by themselves, with all free CPUs of the node.

use berth_types::MILLI;

use super::cluster::Fleet;
use super::fragment::Gauge;
use super::node::{Part, Seat};
use super::workload::Workload;

/// How many numbers there are.
pub const COUNT: usize = NUMBERS.len();

/// The numbers in order: their names, and how large they usually are. Amounts are in GPUs.
pub const NUMBERS: [(&str, f64); 15] = [
    // Free, and of no use to the next worker: `F` of `fragment`.
    ("fragmented", 8.0),
    ("free", 8.0),
    // Free on GPUs of which nothing is used.
    ("whole", 8.0),
    // An eighth of its square: whole GPUs side by side are worth more.
    ("together", 8.0),
    // Sum of the squares of what is free on each GPU in use.
    ("large_parts", 2.0),
    // What will be left on GPUs in use once typical parts have filled them, if CPUs suffice.
    ("leftover", 1.0),
    // Free beyond what the free CPUs serve, if workers ask for as few CPUs as the most modest tenth of what is asked for
    // of GPUs, as its middle, and as its least modest tenth.
    ("starved_modest", 4.0),
    ("starved_middle", 4.0),
    ("starved_greedy", 4.0),
    // What the free CPUs would serve in the middle.
    ("served", 8.0),
    // 1 if nothing uses the GPUs and the CPUs.
    ("untouched", 1.0),
    // An eighth of the GPUs, if nothing uses any of them.
    ("all_whole", 1.0),
    // 1 if two are whole.
    ("pair", 1.0),
    // `free` and `whole`, times how much more than the mean the model is sought after.
    ("sought", 2.0),
    ("sought_whole", 2.0),
];

/// Where CPUs per GPU are read off: at these shares of the GPUs that are asked for.
const SHARES: [f64; 3] = [0.1, 0.5, 0.9];

/// A yardstick for the nodes of a fleet.
#[derive(Clone, Debug, Default)]
pub struct Outlook {
    gauge: Gauge,
    /// By number of the GPU model.
    models: Vec<Model>,
    /// GPUs of each model when this was made.
    there: Vec<usize>,
}

/// What workers ask of GPUs of a model.
#[derive(Clone, Debug)]
struct Model {
    /// By what is free on a GPU: what will be left of it.
    leftover: Vec<f32>,
    /// CPUs per GPU at [`SHARES`].
    cpus: [f32; SHARES.len()],
    /// GPUs asked for per GPU there is, over the mean of all models, less 1.
    sought: f32,
}

impl Outlook {
    /// Prepares a workload for the nodes of a fleet.
    pub fn new(workload: &Workload, fleet: &Fleet) -> Self {
        let names = fleet.models();
        let there = there(fleet);
        let sought = sought(workload, names, &there);
        let models = names.iter().zip(sought).map(|(name, sought)| Model {
            leftover: leftover(workload, name),
            cpus: cpus_per_gpu(workload, name),
            sought,
        });
        Self {
            gauge: Gauge::new(workload, names),
            models: models.collect(),
            there,
        }
    }

    /// True if the fleet has the GPUs that this was made for.
    pub fn covers(&self, fleet: &Fleet) -> bool {
        self.there == there(fleet)
    }

    /// The numbers for GPUs of one model of a seat, if so many CPUs and so much of each GPU were free there.
    pub fn numbers(&self, seat: &Seat, part: &Part, millicpu: u32, gpus: &[u32]) -> [f32; COUNT] {
        let Some(model) = self.models.get(part.model) else {
            return [0.0; COUNT];
        };
        let unit = MILLI as f32;
        let fragmented = self.gauge.node(std::slice::from_ref(part), millicpu, gpus) as f64;
        let fragmented = fragmented / (self.gauge.weight() as f64 * f64::from(MILLI));
        let (mut free, mut whole, mut large_parts, mut leftover) = (0.0, 0.0, 0.0, 0.0);
        for &gpu in &part.gpus {
            let milli = gpus[usize::from(gpu)].min(MILLI);
            let left = milli as f32 / unit;
            free += left;
            if milli == MILLI {
                whole += 1.0;
            } else {
                large_parts += left * left;
                leftover += model.leftover[milli as usize];
            }
        }
        let count = part.gpus.len() as f32;
        let cpus = millicpu as f32 / unit;
        let [modest, middle, greedy] = model.cpus.map(|each| cpus / each);
        let all_whole = whole == count;
        let flag = |holds: bool| f32::from(u8::from(holds));
        [
            fragmented as f32,
            free,
            whole,
            whole * whole / 8.0,
            large_parts,
            leftover,
            (free - modest).max(0.0),
            (free - middle).max(0.0),
            (free - greedy).max(0.0),
            middle,
            flag(all_whole && millicpu == seat.total_millicpu()),
            flag(all_whole) * count / 8.0,
            flag(whole >= 2.0),
            free * model.sought,
            whole * model.sought,
        ]
    }
}

/// GPUs of each model on nodes in service.
fn there(fleet: &Fleet) -> Vec<usize> {
    let mut there = vec![0; fleet.models().len()];
    let open = fleet.seats().iter().filter(|seat| seat.is_open());
    for part in open.flat_map(|seat| &seat.parts) {
        there[part.model] += part.gpus.len();
    }
    there
}

/// By what is free on a GPU, in thousandths: the mean of what is left, in GPUs, when parts come as often as is typical until
/// none fits.
fn leftover(workload: &Workload, model: &str) -> Vec<f32> {
    let parts = workload.tasks().iter().filter(|(task, _)| {
        task.gpus == 1 && (1..MILLI).contains(&task.share) && task.accepts_model(model)
    });
    let parts: Vec<(usize, f32)> = parts
        .map(|(task, count)| (task.share as usize, *count as f32))
        .collect();
    let mut left: Vec<f32> = Vec::with_capacity(MILLI as usize + 1);
    for free in 0..=MILLI as usize {
        let fitting = parts.iter().filter(|(share, _)| *share <= free);
        let (mut sum, mut weight) = (0.0, 0.0);
        for &(share, count) in fitting {
            sum += count * left[free - share];
            weight += count;
        }
        let none_fits = free as f32 / MILLI as f32;
        left.push(if weight > 0.0 {
            sum / weight
        } else {
            none_fits
        });
    }
    left
}

/// CPUs per GPU at [`SHARES`] of the GPUs that are asked for, at least a tenth; 1 if none are.
fn cpus_per_gpu(workload: &Workload, model: &str) -> [f32; SHARES.len()] {
    let asked = workload.tasks().iter();
    let asked = asked.filter(|(task, _)| task.milligpu() > 0 && task.accepts_model(model));
    let mut asked: Vec<(f64, f64)> = asked
        .map(|(task, count)| {
            let gpus = task.milligpu() as f64;
            (f64::from(task.millicpu) / gpus, gpus * *count as f64)
        })
        .collect();
    asked.sort_by(|a, b| a.0.total_cmp(&b.0));
    let all: f64 = asked.iter().map(|(_, gpus)| gpus).sum();
    SHARES.map(|share| {
        let mut up_to = 0.0;
        let at = asked.iter().find(|(_, gpus)| {
            up_to += gpus;
            up_to >= share * all
        });
        at.map_or(1.0, |(cpus, _)| cpus.max(0.1) as f32)
    })
}

/// By model: GPUs asked for per GPU there is, over the mean of all models, less 1. Who accepts several models asks for as
/// much of each GPU of them.
fn sought(workload: &Workload, models: &[String], there: &[usize]) -> Vec<f32> {
    let mut each = vec![0.0; models.len()];
    let mut all = 0.0;
    for (task, count) in workload.tasks() {
        let accepted = models.iter().map(|model| task.accepts_model(model));
        let accepted: Vec<bool> = accepted.collect();
        let held = there.iter().zip(&accepted);
        let gpus: usize = held
            .filter(|(_, accepted)| **accepted)
            .map(|(n, _)| n)
            .sum();
        if gpus == 0 {
            continue;
        }
        let asked = task.milligpu() as f64 * *count as f64;
        all += asked;
        for (each, _) in each
            .iter_mut()
            .zip(&accepted)
            .filter(|(_, accepted)| **accepted)
        {
            *each += asked / gpus as f64;
        }
    }
    let mean = all / there.iter().sum::<usize>().max(1) as f64;
    let ratio = |each: f64| if mean > 0.0 { each / mean - 1.0 } else { 0.0 };
    each.into_iter().map(|each| ratio(each) as f32).collect()
}
