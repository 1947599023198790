//! Metrics that a job reports, by step. Each series is downsampled to a bounded number of evenly spaced points, and
//! always keeps the newest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of points in one series.
pub const MAX_POINTS: usize = 256;
/// Maximum number of metrics per job; further names are dropped.
pub const MAX_METRICS: usize = 32;
/// Maximum length of a metric's name.
pub const MAX_NAME_BYTES: usize = 64;

/// A reported `f64`, kept as its bits. The replicated state stores and compares values, but never computes with them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricValue(u64);

impl MetricValue {
    /// Non-finite values are allowed.
    pub fn new(value: f64) -> Self {
        Self(value.to_bits())
    }

    pub fn value(self) -> f64 {
        f64::from_bits(self.0)
    }
}

/// A step and its value.
pub type MetricPoint = (u64, MetricValue);
/// Points by metric name, each list in the order of reporting.
pub type PointsByMetric = BTreeMap<String, Vec<MetricPoint>>;

/// The values of one metric over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricSeries {
    points: Vec<MetricPoint>,
    /// Steps that differ only in this many low bits form a bucket, of which only the first point is kept.
    #[serde(rename = "coarse")]
    bucket_shift: u32,
}

impl MetricSeries {
    /// The points in ascending order of step.
    pub fn points(&self) -> &[MetricPoint] {
        &self.points
    }

    /// Appends a point. A repeated step discards all points from that step on, since the job has resumed from a
    /// checkpoint.
    pub fn push(&mut self, (step, value): MetricPoint) {
        let earlier = self.points.partition_point(|(stored, _)| *stored < step);
        self.points.truncate(earlier);
        if self.points.is_empty() {
            self.bucket_shift = 0;
        }

        let bucket = |step: u64, shift: u32| step.checked_shr(shift).unwrap_or(0);
        // A last point that is not the first of its bucket was kept only for being the newest.
        if let [.., (previous, _), (last, _)] = self.points[..]
            && bucket(previous, self.bucket_shift) == bucket(last, self.bucket_shift)
        {
            self.points.pop();
        }
        // Double the width of the buckets until there is room.
        while self.points.len() >= MAX_POINTS {
            self.bucket_shift += 1;
            let shift = self.bucket_shift;
            self.points.dedup_by_key(|(step, _)| bucket(*step, shift));
        }
        self.points.push((step, value));
    }
}

/// All metric series stored for a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobMetricSeries {
    /// Reported metrics, by name.
    #[serde(rename = "figures")]
    pub series: BTreeMap<String, MetricSeries>,
    /// Percentage of time in which the job's GPUs ran a kernel, by seconds since submission.
    #[serde(rename = "gpu_use")]
    pub gpu_utilisation: MetricSeries,
}

/// True if `name` is already in `metrics`, or is valid and there is room for it.
fn accepts_metric<T>(metrics: &BTreeMap<String, T>, name: &str) -> bool {
    let is_valid_name =
        (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    metrics.contains_key(name) || (is_valid_name && metrics.len() < MAX_METRICS)
}

impl JobMetricSeries {
    /// Appends points, dropping metrics that have invalid names or exceed `MAX_METRICS`.
    pub fn add(&mut self, update: &PointsByMetric) {
        for (name, points) in update {
            if !points.is_empty() && accepts_metric(&self.series, name) {
                let series = self.series.entry(name.clone()).or_default();
                for point in points {
                    series.push(*point);
                }
            }
        }
    }

    /// The newest value of each metric.
    pub fn newest(&self) -> BTreeMap<String, MetricValue> {
        self.series
            .iter()
            .filter_map(|(name, series)| {
                let (_, value) = series.points.last()?;
                Some((name.clone(), *value))
            })
            .collect()
    }
}

/// Metric points reported by one process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricReport {
    /// The process's rank among all processes of the attempt.
    pub rank: u32,
    pub points: PointsByMetric,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct BufferedSeries {
    /// The lowest rank that has reported the metric.
    rank: u32,
    series: MetricSeries,
    /// The first step that has not been forwarded yet.
    first_unsent: Option<u64>,
}

/// Buffers metrics on their way to the log. Each metric is taken from the lowest rank that reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MetricBuffer(BTreeMap<String, BufferedSeries>);

impl MetricBuffer {
    /// Records points of one metric, unless a lower rank reports it.
    pub fn record(&mut self, rank: u32, name: &str, points: &[MetricPoint]) {
        if !self.0.contains_key(name) && accepts_metric(&self.0, name) {
            let empty = BufferedSeries {
                rank,
                ..BufferedSeries::default()
            };
            self.0.insert(name.to_owned(), empty);
        }
        if let Some(buffered) = self.0.get_mut(name)
            && rank <= buffered.rank
        {
            buffered.rank = rank;
            for &(step, value) in points {
                buffered.series.push((step, value));
                buffered.first_unsent = Some(buffered.first_unsent.unwrap_or(step).min(step));
            }
        }
    }

    /// Returns the unsent points and marks them as sent. The newest `min_points` of each series are included even if
    /// they were sent before, in case the receiver has lost them.
    pub fn take_reports(&mut self, min_points: usize) -> Vec<MetricReport> {
        let mut by_rank = BTreeMap::<u32, PointsByMetric>::new();
        for (name, buffered) in &mut self.0 {
            let stored = buffered.series.points();
            let sent = match buffered.first_unsent.take() {
                Some(first_unsent) => stored.partition_point(|(step, _)| *step < first_unsent),
                None => stored.len(),
            };
            let new = &stored[sent.min(stored.len().saturating_sub(min_points))..];
            if !new.is_empty() {
                let points = by_rank.entry(buffered.rank).or_default();
                points.insert(name.clone(), new.to_vec());
            }
        }
        by_rank
            .into_iter()
            .map(|(rank, points)| MetricReport { rank, points })
            .collect()
    }

    pub fn all_series(&self) -> impl Iterator<Item = (&String, &[MetricPoint])> {
        self.0
            .iter()
            .map(|(name, buffered)| (name, buffered.series.points()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(steps: impl IntoIterator<Item = u64>) -> Vec<MetricPoint> {
        let point = |step| (step, MetricValue::new(step as f64));
        steps.into_iter().map(point).collect()
    }

    fn retained_steps(steps: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut series = MetricSeries::default();
        for point in points(steps) {
            series.push(point);
        }
        series.points().iter().map(|(step, _)| *step).collect()
    }

    #[test]
    fn downsampling_keeps_both_ends_and_even_spacing() {
        assert_eq!(retained_steps(0..200), Vec::from_iter(0..200));
        let long = retained_steps(1..=100_001);
        assert!((MAX_POINTS / 2..=MAX_POINTS).contains(&long.len()));
        assert_eq!((long[0], long[long.len() - 1]), (1, 100_001));
        // 512 is the smallest power of two that divides this many steps into fewer than `MAX_POINTS` buckets.
        assert!(long[1..long.len() - 1].iter().all(|step| step % 512 == 0));
    }

    #[test]
    fn repeated_step_discards_later_points() {
        assert_eq!(retained_steps([1, 2, 3, 4, 2, 3]), [1, 2, 3]);
    }

    #[test]
    fn series_stays_bounded_with_huge_steps() {
        assert!(retained_steps((0..999).map(|i| u64::MAX / 999 * i)).len() <= MAX_POINTS);
    }

    #[test]
    fn metric_comes_from_lowest_rank_and_is_reported_once() {
        let mut buffer = MetricBuffer::default();
        buffer.record(3, "loss", &points(1..3));
        buffer.record(0, "loss", &points(1..2));
        buffer.record(3, "loss", &points(3..9));
        buffer.record(3, "last stage", &points(1..3));
        // An invalid name, which is dropped.
        buffer.record(0, "line\nbreak", &points(1..3));
        let mut metrics = JobMetricSeries::default();
        for report in buffer.take_reports(0) {
            metrics.add(&report.points);
        }
        let newest: Vec<_> = metrics
            .newest()
            .into_values()
            .map(MetricValue::value)
            .collect();
        // In order of name: "last stage" from rank 3, and "loss" from rank 0.
        assert_eq!(newest, [2.0, 1.0]);

        // Nothing is left to send, unless a point is to be repeated: then each of the two ranks has a report.
        assert!(buffer.take_reports(0).is_empty());
        assert_eq!(buffer.take_reports(1).len(), 2);

        // Names beyond the limit are dropped.
        metrics.add(&(0..99).map(|i| (i.to_string(), points([1]))).collect());
        assert_eq!(metrics.series.len(), MAX_METRICS);
    }
}
