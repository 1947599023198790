//! Queue length and GPU occupancy over time, averaged into a bounded number of equal-width buckets.

/// Beyond this many buckets, adjacent pairs are merged.
const MAX_POINTS: usize = 2_048;
const INITIAL_WIDTH_MS: u64 = 1_000;

/// Time-weighted means over one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OccupancyPoint {
    /// The start of the bucket.
    pub at_ms: u64,
    /// Jobs that waited.
    pub waiting: f64,
    /// Jobs with an attempt.
    pub running: f64,
    /// Thousandths of GPUs allocated.
    pub used_milligpu: f64,
    /// Thousandths of GPUs free on nodes in service.
    pub free_milligpu: f64,
    /// Thousandths of GPUs free where a random job of the trace cannot use them.
    pub stranded_milligpu: f64,
}

/// Queue length and GPU occupancy at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct OccupancyLevel {
    pub(super) waiting: u64,
    pub(super) running: u64,
    pub(super) used_milligpu: u64,
    pub(super) free_milligpu: u64,
    /// Multiplied by the number of workers in the trace, to keep it an integer. See `fragmentation`.
    pub(super) stranded: u64,
}

/// An [`OccupancyLevel`] integrated over milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct OccupancyIntegral {
    waiting: u128,
    running: u128,
    used: u128,
    free: u128,
    stranded: u128,
}

impl OccupancyIntegral {
    fn add(&mut self, level: &OccupancyLevel, time_ms: u64) {
        let integral = |value: u64| u128::from(value) * u128::from(time_ms);
        self.waiting += integral(level.waiting);
        self.running += integral(level.running);
        self.used += integral(level.used_milligpu);
        self.free += integral(level.free_milligpu);
        self.stranded += integral(level.stranded);
    }

    fn merge(&mut self, other: &Self) {
        self.waiting += other.waiting;
        self.running += other.running;
        self.used += other.used;
        self.free += other.free;
        self.stranded += other.stranded;
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct OccupancySeries {
    width_ms: u64,
    begin_ms: Option<u64>,
    now_ms: u64,
    buckets: Vec<OccupancyIntegral>,
    total: OccupancyIntegral,
    /// What `stranded` is scaled by.
    scale: u64,
}

impl Default for OccupancySeries {
    fn default() -> Self {
        Self::scaled_by(1)
    }
}

impl OccupancySeries {
    pub(super) fn scaled_by(scale: u64) -> Self {
        Self {
            width_ms: INITIAL_WIDTH_MS,
            begin_ms: None,
            now_ms: 0,
            buckets: Vec::new(),
            total: OccupancyIntegral::default(),
            scale: scale.max(1),
        }
    }

    /// Records that `level` has held since the previous call. The first call sets the start time.
    pub(super) fn on_time(&mut self, now_ms: u64, level: &OccupancyLevel) {
        let Some(begin_ms) = self.begin_ms else {
            self.begin_ms = Some(now_ms);
            self.now_ms = now_ms;
            return;
        };
        self.total.add(level, now_ms.saturating_sub(self.now_ms));
        while self.now_ms < now_ms {
            let index = (self.now_ms - begin_ms) / self.width_ms;
            if index >= MAX_POINTS as u64 {
                self.merge_pairs();
                continue;
            }
            let bucket_end_ms = begin_ms + (index + 1) * self.width_ms;
            let until_ms = bucket_end_ms.min(now_ms);
            let index = usize::try_from(index).unwrap_or(usize::MAX);
            if self.buckets.len() <= index {
                self.buckets.resize(index + 1, OccupancyIntegral::default());
            }
            self.buckets[index].add(level, until_ms - self.now_ms);
            self.now_ms = until_ms;
        }
    }

    fn merge_pairs(&mut self) {
        self.width_ms *= 2;
        let merged = self.buckets.chunks(2).map(|pair| {
            let mut sum = OccupancyIntegral::default();
            for bucket in pair {
                sum.merge(bucket);
            }
            sum
        });
        self.buckets = merged.collect();
    }

    /// Allocated plus free capacity, in thousandths of GPUs times milliseconds.
    pub(super) fn capacity(&self) -> u128 {
        self.total.used + self.total.free
    }

    /// Share of the free GPU time that was stranded.
    pub(super) fn fragmentation(&self) -> f64 {
        let OccupancyIntegral { free, stranded, .. } = self.total;
        if free == 0 {
            return 0.0;
        }
        stranded as f64 / self.scale as f64 / free as f64
    }

    /// The width of a bucket.
    pub fn width_ms(&self) -> u64 {
        self.width_ms
    }

    /// One point per bucket, in time order. The run's end may cut the last bucket short.
    pub fn points(&self) -> Vec<OccupancyPoint> {
        let begin_ms = self.begin_ms.unwrap_or(0);
        let points = (0u64..).zip(&self.buckets).map(|(index, bucket)| {
            let at_ms = begin_ms + index * self.width_ms;
            let time_ms = self.width_ms.min(self.now_ms.saturating_sub(at_ms)).max(1) as f64;
            let mean = |integral: u128| integral as f64 / time_ms;
            OccupancyPoint {
                at_ms,
                waiting: mean(bucket.waiting),
                running: mean(bucket.running),
                used_milligpu: mean(bucket.used),
                free_milligpu: mean(bucket.free),
                stranded_milligpu: mean(bucket.stranded) / self.scale as f64,
            }
        });
        points.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_buckets_preserves_means() {
        let mut series = OccupancySeries::scaled_by(1);
        let level = |waiting| OccupancyLevel {
            waiting,
            ..OccupancyLevel::default()
        };
        // The first call's level is ignored. 4,000 one-second buckets exceed `MAX_POINTS`, so they merge once.
        series.on_time(500, &level(9));
        series.on_time(500 + 1_000, &level(4));
        series.on_time(500 + 4_000_000, &level(2));
        let points = series.points();
        assert!(points.len() <= MAX_POINTS, "{} points", points.len());
        assert_eq!(series.width_ms(), 2_000);
        assert_eq!(points[0].at_ms, 500);
        assert_eq!(points[0].waiting, 3.0, "one second at 4 and one at 2");
        assert_eq!(points[1].waiting, 2.0);
    }
}
