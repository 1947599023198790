//! Which features moved a score.

use berth_types::PolicyFeature;

use super::Usual;

/// What each feature of a row adds to its score beyond what it adds usually, if features count this much. The strongest first;
/// those that add nothing are left out.
pub fn contributions(
    names: &[&str],
    weights: &[f32],
    row: &[f32],
    usual: Option<&Usual>,
) -> Vec<PolicyFeature> {
    let added = |(at, (weight, value)): (usize, (&f32, &f32))| {
        let usual = usual.and_then(|usual| usual.mean.get(at)).copied();
        PolicyFeature {
            name: names[at].to_owned(),
            value: f64::from(*value),
            moved: f64::from(weight * (value - usual.unwrap_or(0.0))),
        }
    };
    let parts = weights.iter().zip(row).take(names.len()).enumerate();
    let mut features: Vec<PolicyFeature> = parts.map(added).collect();
    features.retain(|feature| feature.moved != 0.0);
    features.sort_by(|a, b| b.moved.abs().total_cmp(&a.moved.abs()));
    features
}

#[cfg(test)]
mod tests {
    use super::super::features::{COUNT, NAMES};
    use super::*;

    #[test]
    fn the_parts_are_weights_times_what_is_unusual() {
        let mut weights = [0.0; COUNT];
        (weights[0], weights[2]) = (0.5, -1.0);
        let usual = Usual {
            mean: vec![1.0; COUNT],
            deviation: vec![1.0; COUNT],
        };
        let mut row = [1.0; COUNT];
        (row[0], row[2], row[5]) = (2.0, 4.0, 9.0);
        let parts = contributions(&NAMES, &weights, &row, Some(&usual));
        let parts: Vec<(&str, f64)> = parts.iter().map(|p| (&*p.name, p.moved)).collect();
        assert_eq!(parts, [("gpus", -3.0), ("speed", 0.5)]);
    }
}
