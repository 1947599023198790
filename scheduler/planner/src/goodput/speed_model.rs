//! A job's speed on each GPU model, measured or projected.
//!
//! Source: Jayaram Subramanya et al., SOSP 2023, section 3.3 ("bootstrapping of throughput models"): a GPU model on
//! which the job has not run takes the goodput of one on which it has, times the ratio of their speeds with one GPU.

use std::sync::Arc;

use super::batch::{BatchLimits, best_batch, split_batch};
use super::noise::GradientNoise;
use super::throughput::ThroughputModel;
use crate::estimate::{JobSpeed, WorkerConfiguration};

/// The learned speed of one job.
#[derive(Clone, Debug, Default)]
pub struct SpeedModel {
    /// One entry per GPU model. Projections use the first fitted one.
    pub models: Vec<GpuSpeedModel>,
    /// The model to use when the GPU model is unspecified.
    pub any_gpu: Option<(ThroughputModel, BatchLimits)>,
    /// The latest gradient statistics.
    pub noise: Option<GradientNoise>,
    /// The global batch size that the job was submitted with, used for its step rate.
    pub requested_batch: u32,
}

/// The learned speed of a job on one GPU model.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub struct GpuSpeedModel {
    /// The GPU model's name, as nodes report it.
    pub gpu_model: Arc<str>,
    pub gpus_per_node: u32,
    /// The batch sizes that fit on this GPU model.
    pub limits: BatchLimits,
    /// The speed of one GPU, or 0 if unknown. Only its ratio to that of other models matters.
    pub single_gpu: f64,
    /// The fitted throughput, or `None` if the job was never measured on this GPU model.
    pub fitted: Option<ThroughputModel>,
}

impl SpeedModel {
    fn model(&self, gpu_model: &str) -> Option<&GpuSpeedModel> {
        self.models
            .iter()
            .find(|model| *model.gpu_model == *gpu_model)
    }

    /// Returns the fitted model to use for a configuration, the number of nodes that the workers would span on its
    /// GPUs, and the speed ratio to apply.
    fn projection_source(
        &self,
        configuration: &WorkerConfiguration<'_>,
    ) -> Option<(&GpuSpeedModel, u32, f64)> {
        let target = self.model(configuration.gpu_model)?;
        if target.fitted.is_some() {
            return Some((target, configuration.nodes, 1.0));
        }
        let source = self.models.iter().find(|model| model.fitted.is_some())?;
        let can_project = target.single_gpu > 0.0 && source.single_gpu > 0.0;
        let nodes = configuration.workers.div_ceil(source.gpus_per_node.max(1));
        can_project.then(|| (source, nodes, target.single_gpu / source.single_gpu))
    }
}

impl JobSpeed for SpeedModel {
    fn goodput(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let noise = self.noise?;
        let (fitted, limits, nodes, ratio) = if configuration.gpu_model.is_empty() {
            let (fitted, limits) = self.any_gpu.as_ref()?;
            (fitted, limits, configuration.nodes, 1.0)
        } else {
            let (model, nodes, ratio) = self.projection_source(configuration)?;
            (model.fitted.as_ref()?, &model.limits, nodes, ratio)
        };
        let best = best_batch(fitted, noise, limits, nodes, configuration.workers);
        Some(best.goodput * ratio)
    }

    fn steps_per_s(&self, configuration: &WorkerConfiguration<'_>) -> Option<f64> {
        let (model, nodes, ratio) = self.projection_source(configuration)?;
        let workers = configuration.workers;
        let limits = &model.limits;
        let global = f64::from(self.requested_batch.max(1));
        let batch = split_batch(global, workers, limits.initial, limits.max_local);
        Some(ratio / model.fitted.as_ref()?.iteration_s(nodes, workers, batch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_model() -> SpeedModel {
        let limits = BatchLimits {
            initial: 128,
            max_global: 1024,
            min_local: 32,
            max_local: 512,
            fixed: false,
        };
        let fitted = ThroughputModel {
            compute_fixed_s: 0.01,
            compute_per_sample_s: 0.001,
            across_fixed_s: 0.1,
            across_per_worker_s: 0.0,
            within_fixed_s: 0.01,
            within_per_worker_s: 0.0,
            overlap: 1.0,
        };
        let model = |name: &str, gpus_per_node, single_gpu, fitted| GpuSpeedModel {
            gpu_model: name.into(),
            gpus_per_node,
            limits,
            single_gpu,
            fitted,
        };
        SpeedModel {
            models: vec![
                model("slow", 4, 100.0, Some(fitted)),
                model("fast", 8, 300.0, None),
                model("unprofiled", 8, 0.0, None),
            ],
            any_gpu: None,
            noise: Some(GradientNoise {
                squared_norm: 1.0,
                variance: 1000.0,
            }),
            requested_batch: 512,
        }
    }

    fn config(gpu_model: &str, nodes: u32, workers: u32) -> WorkerConfiguration<'_> {
        WorkerConfiguration {
            gpu_model,
            nodes,
            workers,
        }
    }

    #[test]
    fn unmeasured_gpu_model_is_projected_by_single_gpu_ratio() {
        let model = sample_model();
        // Eight workers fill one node of the fast model, or two of the measured slow one.
        let measured = model.goodput(&config("slow", 2, 8)).unwrap();
        let projected = model.goodput(&config("fast", 1, 8)).unwrap();
        assert!((projected - 3.0 * measured).abs() < 1e-9);
    }

    #[test]
    fn goodput_is_none_without_data_to_project_from() {
        let mut model = sample_model();
        assert_eq!(model.goodput(&config("unprofiled", 1, 1)), None);
        assert_eq!(model.goodput(&config("missing", 1, 1)), None);
        assert_eq!(model.goodput(&config("", 1, 1)), None);
        model.noise = None;
        assert_eq!(model.goodput(&config("slow", 1, 1)), None);
    }

    #[test]
    fn step_rate_uses_requested_batch() {
        let steps = sample_model().steps_per_s(&config("slow", 1, 4)).unwrap();
        // Fixed compute time, 128 samples per worker, and synchronisation within a node.
        assert!((1.0 / steps - (0.01 + 0.128 + 0.01)).abs() < 1e-6);
    }
}
