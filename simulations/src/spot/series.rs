//! Reads availability series in the format of github.com/skypilot-org/spot-traces.

use std::ops::Range;
use std::path::Path;

use anyhow::{anyhow, ensure};
use berth_world::workload_sim::AvailabilitySeries;
use serde::Deserialize;

use crate::input::InputSource;

pub(super) const STEP_S: u64 = 600;
pub(super) const STEP_MS: u64 = STEP_S * 1000;
/// Nearly two years.
pub(super) const MAX_STEPS: u64 = 100_000;
const MAX_FILE_BYTES: u64 = 64 << 20;
const EXAMPLE: &str = r#"{"metadata": {"gap_seconds": 300}, "data": [1, 1, 0]}"#;

#[derive(Deserialize)]
struct SeriesFile {
    metadata: SeriesMetadata,
    data: Vec<u32>,
}

#[derive(Deserialize)]
struct SeriesMetadata {
    gap_seconds: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct SpotSeries {
    pub name: String,
    /// The job needs as many instances as the series ever had.
    pub nodes: u32,
    /// For each step, whether every sample in it had that many.
    pub has_capacity: Vec<bool>,
}

impl SpotSeries {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let text = InputSource::open(path)?.read_text(MAX_FILE_BYTES)?;
        Self::parse(&path.display().to_string(), &text)
    }

    pub(crate) fn availability(&self) -> AvailabilitySeries {
        AvailabilitySeries {
            step_ms: STEP_MS,
            has_capacity: self.has_capacity.as_slice().into(),
        }
    }

    pub(super) fn parse(name: &str, text: &str) -> anyhow::Result<Self> {
        let file: SeriesFile = serde_json::from_str(text)
            .map_err(|error| anyhow!("{name}: {error}; a series looks like {EXAMPLE}"))?;
        let gap_s = file.metadata.gap_seconds;
        ensure!(
            gap_s > 0,
            "{name}: `metadata.gap_seconds` is 0; give the seconds between samples"
        );
        let steps = gap_s.saturating_mul(file.data.len() as u64) / STEP_S;
        ensure!(
            steps <= MAX_STEPS,
            "{name}: the series spans more than {} days; check `metadata.gap_seconds`, or shorten `data`",
            MAX_STEPS * STEP_S / 86_400
        );
        let nodes = file.data.iter().copied().max().unwrap_or(0).max(1);
        let mut has_capacity = Vec::new();
        for step in 0..steps {
            let end = ((step + 1) * STEP_S).div_ceil(gap_s) as usize;
            // A step without a sample of its own takes the one before it.
            let first = ((step * STEP_S).div_ceil(gap_s) as usize).min(end - 1);
            has_capacity.push(file.data[first..end].iter().all(|count| *count == nodes));
        }
        Ok(Self {
            name: name.to_owned(),
            nodes,
            has_capacity,
        })
    }

    pub(super) fn first_half(&self) -> Range<usize> {
        0..self.has_capacity.len() / 2
    }

    pub(super) fn later_half(&self) -> Range<usize> {
        let half = self.has_capacity.len() / 2;
        half..2 * half
    }
}
