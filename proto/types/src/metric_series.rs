//! Figures that a job reports, by step. Each curve is bounded: it keeps evenly spaced points, and always the newest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Points of a curve.
pub const MAX_POINTS: usize = 256;
/// Curves of a job; later names are left out.
pub const MAX_FIGURES: usize = 32;
/// Longest name of a figure.
pub const MAX_NAME_BYTES: usize = 64;

/// A value as it was reported. Kept as bits, because the state only stores it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figure(u64);

impl Figure {
    /// Also one that is not finite.
    pub fn new(value: f64) -> Self {
        Self(value.to_bits())
    }

    /// What it was made of.
    pub fn value(self) -> f64 {
        f64::from_bits(self.0)
    }
}

/// A step and its value.
pub type Point = (u64, Figure);
/// Points by the name of their figure, in the order in which they were reported.
pub type Points = BTreeMap<String, Vec<Point>>;

/// One figure over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Curve {
    points: Vec<Point>,
    /// Of the steps that are equal but for so many low bits, only the first is kept.
    coarse: u32,
}

impl Curve {
    /// By step.
    pub fn points(&self) -> &[Point] {
        &self.points
    }

    /// A step that comes again replaces all from there on: the job has gone back to a checkpoint.
    pub fn push(&mut self, point: Point) {
        self.points
            .truncate(self.points.partition_point(|(step, _)| *step < point.0));
        let span = |point: &Point| point.0.checked_shr(self.coarse).unwrap_or(0);
        match &self.points[..] {
            [] => self.coarse = 0,
            [.., before, last] if span(before) == span(last) => drop(self.points.pop()),
            _ => {}
        }
        while self.points.len() >= MAX_POINTS {
            self.coarse += 1;
            let coarse = self.coarse;
            (self.points).dedup_by_key(|(step, _)| step.checked_shr(coarse).unwrap_or(0));
        }
        self.points.push(point);
    }
}

/// What a job keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Curves {
    /// By name.
    pub figures: BTreeMap<String, Curve>,
    /// Percent of the time in which its GPUs ran a kernel, by seconds since its submission.
    pub gpu_use: Curve,
}

fn has_room<T>(all: &BTreeMap<String, T>, name: &str) -> bool {
    let is_name = (1..=MAX_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control);
    all.contains_key(name) || is_name && all.len() < MAX_FIGURES
}

impl Curves {
    /// Leaves out what is beyond the limits.
    pub fn add(&mut self, news: &Points) {
        for (name, points) in news {
            if !points.is_empty() && has_room(&self.figures, name) {
                let curve = self.figures.entry(name.clone()).or_default();
                points.iter().for_each(|point| curve.push(*point));
            }
        }
    }

    /// The newest value of each figure.
    pub fn newest(&self) -> BTreeMap<String, Figure> {
        let all = self.figures.iter();
        all.filter_map(|(name, curve)| Some((name.clone(), curve.points.last()?.1)))
            .collect()
    }
}

/// What one process has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FigureReport {
    /// Among all processes of its attempt.
    pub rank: u32,
    /// Its points.
    pub points: Points,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Heard {
    rank: u32,
    curve: Curve,
    /// The first step that was not passed on yet.
    new_from: Option<u64>,
}

/// Figures on their way to the log. Each is taken from the lowest rank that reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gathered(BTreeMap<String, Heard>);

impl Gathered {
    /// Points of one figure.
    pub fn hear(&mut self, rank: u32, name: &str, points: &[Point]) {
        if !self.0.contains_key(name) && has_room(&self.0, name) {
            let rank = u32::MAX;
            let new = Heard {
                rank,
                ..Heard::default()
            };
            self.0.insert(name.to_owned(), new);
        }
        let Some(heard) = self.0.get_mut(name).filter(|heard| rank <= heard.rank) else {
            return;
        };
        heard.rank = rank;
        for point in points {
            heard.curve.push(*point);
            heard.new_from = Some(heard.new_from.map_or(point.0, |from| from.min(point.0)));
        }
    }

    /// What was not passed on yet, and at least so many of each curve's newest points.
    pub fn news(&mut self, at_least: usize) -> Vec<FigureReport> {
        let mut by_rank = BTreeMap::<u32, Points>::new();
        for (name, heard) in &mut self.0 {
            let (all, from) = (heard.curve.points(), heard.new_from.take());
            let old = all.partition_point(|(step, _)| from.is_none_or(|from| *step < from));
            let new = &all[old.min(all.len().saturating_sub(at_least))..];
            if !new.is_empty() {
                let points = by_rank.entry(heard.rank).or_default();
                points.insert(name.clone(), new.to_vec());
            }
        }
        let all = by_rank.into_iter();
        all.map(|(rank, points)| FigureReport { rank, points })
            .collect()
    }

    /// All that it has.
    pub fn curves(&self) -> impl Iterator<Item = (&String, &[Point])> {
        (self.0.iter()).map(|(name, heard)| (name, heard.curve.points()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(steps: impl IntoIterator<Item = u64>) -> Vec<Point> {
        let point = |step| (step, Figure::new(step as f64));
        steps.into_iter().map(point).collect()
    }

    fn steps_of(steps: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut curve = Curve::default();
        points(steps).into_iter().for_each(|one| curve.push(one));
        curve.points().iter().map(|point| point.0).collect()
    }

    #[test]
    fn a_long_curve_keeps_its_first_point_its_newest_and_even_ones_between() {
        assert_eq!(steps_of(0..200), Vec::from_iter(0..200));
        let long = steps_of(1..=100_001);
        assert!((MAX_POINTS / 2..=MAX_POINTS).contains(&long.len()));
        assert_eq!((long[0], long[long.len() - 1]), (1, 100_001));
        assert!(long[1..long.len() - 1].iter().all(|step| step % 512 == 0));
        assert_eq!(steps_of([1, 2, 3, 4, 2, 3]), [1, 2, 3]);
        assert!(steps_of((0..999).map(|at| u64::MAX / 999 * at)).len() <= MAX_POINTS);
    }

    #[test]
    fn a_figure_comes_from_its_lowest_rank_and_is_passed_on_once() {
        let mut gathered = Gathered::default();
        gathered.hear(3, "loss", &points(1..3));
        gathered.hear(0, "loss", &points(1..2));
        gathered.hear(3, "loss", &points(3..9));
        gathered.hear(3, "last stage", &points(1..3));
        gathered.hear(0, "line\nbreak", &points(1..3));
        let mut curves = Curves::default();
        (gathered.news(0).iter()).for_each(|report| curves.add(&report.points));
        let newest = Vec::from_iter(curves.newest().into_values().map(Figure::value));
        assert_eq!(newest, [2.0, 1.0]);
        assert_eq!((gathered.news(0).len(), gathered.news(1).len()), (0, 2));
        curves.add(&(0..99).map(|at| (at.to_string(), points([1]))).collect());
        assert_eq!(curves.figures.len(), MAX_FIGURES);
    }
}
