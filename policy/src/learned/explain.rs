//! Attributes a network's score to its features.

use berth_types::PolicyFeature;

use super::FeatureStats;

/// Returns each feature's contribution to the score of `row`, relative to the training mean, largest magnitude first.
/// Zero contributions are omitted. Without `stats`, every mean counts as 0.
pub fn contributions(
    names: &[&str],
    weights: &[f32],
    row: &[f32],
    stats: Option<&FeatureStats>,
) -> Vec<PolicyFeature> {
    let mut features = Vec::new();
    for (index, (name, (weight, value))) in names.iter().zip(weights.iter().zip(row)).enumerate() {
        let mean = stats.and_then(|stats| stats.mean.get(index)).copied();
        let contribution = f64::from(weight * (value - mean.unwrap_or(0.0)));
        if contribution != 0.0 {
            features.push(PolicyFeature {
                name: (*name).to_owned(),
                value: f64::from(*value),
                contribution,
            });
        }
    }
    features.sort_by(|a, b| b.contribution.abs().total_cmp(&a.contribution.abs()));
    features
}

#[cfg(test)]
mod tests {
    use super::super::features::{COUNT, NAMES};
    use super::*;

    #[test]
    fn contribution_is_weight_times_deviation_from_mean() {
        let index = |name: &str| NAMES.iter().position(|other| *other == name).unwrap();
        let mut weights = [0.0; COUNT];
        weights[index("speed")] = 0.5;
        weights[index("gpus")] = -1.0;
        let stats = FeatureStats {
            mean: vec![1.0; COUNT],
            deviation: vec![1.0; COUNT],
        };
        let mut row = [1.0; COUNT];
        row[index("speed")] = 2.0;
        row[index("gpus")] = 4.0;
        // This feature has no weight, so it is omitted however far it is from the mean.
        row[index("keeps")] = 9.0;
        let parts = contributions(&NAMES, &weights, &row, Some(&stats));
        let parts: Vec<(&str, f64)> = parts.iter().map(|p| (&*p.name, p.contribution)).collect();
        assert_eq!(parts, [("gpus", -3.0), ("speed", 0.5)]);
    }
}
