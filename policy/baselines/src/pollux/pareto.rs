//! Non-dominated sorting and crowding distance for two objectives, both minimised.
//!
//! Source: Deb, Pratap, Agarwal and Meyarivan, "A fast and elitist multiobjective genetic algorithm: NSGA-II", IEEE
//! Transactions on Evolutionary Computation 6 (2002), section III.

pub(super) type ObjectiveValues = [f64; 2];

/// True if `a` is no worse than `b` in both objectives, and better in one.
pub(super) fn dominates(a: ObjectiveValues, b: ObjectiveValues) -> bool {
    a[0] <= b[0] && a[1] <= b[1] && a != b
}

/// Indices by front, the best front first. In each front, ascending by the first objective.
pub(super) fn fronts(values: &[ObjectiveValues]) -> Vec<Vec<usize>> {
    let mut order: Vec<usize> = (0..values.len()).collect();
    order.sort_by(|&a, &b| {
        let first = values[a][0].total_cmp(&values[b][0]);
        first
            .then(values[a][1].total_cmp(&values[b][1]))
            .then(a.cmp(&b))
    });
    let mut fronts: Vec<Vec<usize>> = Vec::new();
    for index in order {
        // Checking a front's last member suffices: it has the front's lowest second objective, and no higher first one
        // than this solution.
        let position = fronts.partition_point(|front| {
            front
                .last()
                .is_none_or(|&last| dominates(values[last], values[index]))
        });
        match fronts.get_mut(position) {
            Some(front) => front.push(index),
            None => fronts.push(vec![index]),
        }
    }
    fronts
}

/// Returns each member's crowding distance: infinite at the front's ends, and 0 for duplicates.
pub(super) fn crowding_distances(values: &[ObjectiveValues], front: &[usize]) -> Vec<f64> {
    let mut distance = vec![0.0; front.len()];
    // In a front, ascending in one objective is descending in the other.
    let mut distinct: Vec<usize> = (0..front.len()).collect();
    distinct.dedup_by_key(|position| values[front[*position]]);
    let (Some(&first), Some(&last)) = (distinct.first(), distinct.last()) else {
        return distance;
    };
    distance[first] = f64::INFINITY;
    distance[last] = f64::INFINITY;
    for objective in [0, 1] {
        let value_at = |position: usize| values[front[position]][objective];
        let range = (value_at(last) - value_at(first)).abs();
        if range > 0.0 {
            for window in distinct.windows(3) {
                distance[window[1]] += (value_at(window[2]) - value_at(window[0])).abs() / range;
            }
        }
    }
    distance
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn solutions_are_sorted_into_pareto_fronts() {
        let values = [
            [1.0, 3.0],
            [2.0, 2.0],
            [3.0, 1.0],
            [2.0, 3.0],
            [3.0, 3.0],
            [2.0, 2.0],
        ];
        assert_eq!(fronts(&values), [vec![0, 1, 5, 2], vec![3], vec![4]]);
    }

    #[test]
    fn each_front_is_undominated_and_dominated_by_previous_one() {
        // Primes scatter the points over a small grid.
        let value = |i: u32| [f64::from(i * 7919 % 23), f64::from(i * 104_729 % 19)];
        let values: Vec<ObjectiveValues> = (0..60).map(value).collect();
        let fronts = fronts(&values);
        for (rank, front) in fronts.iter().enumerate() {
            for &member in front {
                let beats_member = |&other: &usize| dominates(values[other], values[member]);
                assert!(!front.iter().any(beats_member));
                assert!(rank == 0 || fronts[rank - 1].iter().any(beats_member));
            }
        }
    }

    #[test]
    fn crowding_distance_is_infinite_at_ends_and_zero_for_duplicates() {
        let values = [[0.0, 4.0], [1.0, 1.0], [1.0, 1.0], [4.0, 0.0]];
        let distance = crowding_distances(&values, &[0, 1, 2, 3]);
        // The second point's neighbours span the whole range of both objectives, which adds 1 for each.
        assert_eq!(distance, [f64::INFINITY, 2.0, 0.0, f64::INFINITY]);
    }
}
