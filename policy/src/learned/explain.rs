//! Attributes a network's score to its features.

use berth_types::PolicyFeature;

use super::FeatureStats;

/// Returns each feature's contribution to the score of `row`, relative to the training mean, largest magnitude first.
/// Zero contributions are omitted.
pub fn contributions(
    names: &[&str],
    weights: &[f32],
    row: &[f32],
    stats: Option<&FeatureStats>,
) -> Vec<PolicyFeature> {
    let mut features = Vec::new();
    for (index, (name, (weight, value))) in names.iter().zip(weights.iter().zip(row)).enumerate() {
        let mean = stats.and_then(|stats| stats.mean.get(index)).copied();
        let moved = f64::from(weight * (value - mean.unwrap_or(0.0)));
        if moved != 0.0 {
            features.push(PolicyFeature {
                name: (*name).to_owned(),
                value: f64::from(*value),
                moved,
            });
        }
    }
    features.sort_by(|a, b| b.moved.abs().total_cmp(&a.moved.abs()));
    features
}

#[cfg(test)]
mod tests {
    use super::super::features::{COUNT, NAMES};
    use super::*;

    #[test]
    fn contribution_is_weight_times_deviation_from_mean() {
        let mut weights = [0.0; COUNT];
        weights[0] = 0.5;
        weights[2] = -1.0;
        let stats = FeatureStats {
            mean: vec![1.0; COUNT],
            deviation: vec![1.0; COUNT],
        };
        let mut row = [1.0; COUNT];
        row[0] = 2.0;
        row[2] = 4.0;
        row[5] = 9.0;
        let parts = contributions(&NAMES, &weights, &row, Some(&stats));
        let parts: Vec<(&str, f64)> = parts.iter().map(|p| (&*p.name, p.moved)).collect();
        assert_eq!(parts, [("gpus", -3.0), ("speed", 0.5)]);
    }
}
