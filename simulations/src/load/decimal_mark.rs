//! Whether `1.011` is about one or about a thousand. A cell cannot tell, so its whole column decides.

const MARKS: [char; 2] = ['.', ','];

/// True for digits in groups of three, such as `1.011` or `12,000,500`.
fn is_grouped(cell: &str) -> bool {
    cell.split_once(MARKS).is_some_and(|(first, rest)| {
        matches!(first.parse::<u16>(), Ok(1..=999))
            && rest
                .split(MARKS)
                .all(|group| group.len() == 3 && group.parse::<u16>().is_ok())
    })
}

/// The value of a grouped cell in a column with decimal commas; `None` for any other cell.
pub(super) fn with_decimal_comma(cell: &str) -> Option<f64> {
    is_grouped(cell).then(|| value(cell, true))?
}

fn value(cell: &str, has_decimal_comma: bool) -> Option<f64> {
    match has_decimal_comma {
        true => cell.replace('.', "").replace(',', ".").parse().ok(),
        false => cell.replace(',', "").parse().ok(),
    }
}

/// Whether the decimal mark is a comma, if this cell can be read in only one way.
fn proves_comma(cell: &str) -> Option<bool> {
    match Vec::from_iter(cell.matches(MARKS))[..] {
        [] => None,
        [_] if is_grouped(cell) => None,
        [.., before, last] if before == last => Some(last == "."),
        [.., last] => Some(last == ","),
    }
}

/// True if a column has grouped cells and they must be read [`with_decimal_comma`].
///
/// Unless a cell proves it, the reading with smaller jumps between rows wins, and `if_equal` breaks a tie.
pub(super) fn has_decimal_comma(
    column: impl Iterator<Item = String> + Clone,
    if_equal: bool,
) -> bool {
    let jumps = |has_comma: bool| -> f64 {
        let values = column.clone().filter_map(|cell| value(&cell, has_comma));
        let logs = Vec::from_iter(values.filter(|value| *value > 0.0).map(f64::ln));
        logs.windows(2).map(|two| (two[1] - two[0]).abs()).sum()
    };
    column.clone().any(|cell| is_grouped(&cell))
        && column
            .clone()
            .find_map(|cell| proves_comma(&cell))
            .unwrap_or_else(|| {
                let gain = jumps(false) - jumps(true);
                if gain.abs() < 1e-3 {
                    if_equal
                } else {
                    gain > 0.0
                }
            })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_other_cells_tell_thousands_from_decimals() {
        for (column, expected) in [
            ("974 1.011 1.048", Some(true)),
            ("974 1,011 1,048", Some(false)),
            ("1 1.011 1.048", Some(false)),
            ("0.974 1.011", Some(false)),
            ("0,974 1,011", Some(true)),
            ("999.000 1.011.000", Some(true)),
            ("1.011 1.048,5", Some(true)),
            ("01.03.2026 02.03.2026", Some(false)),
            ("1.011 0 1.048", None),
        ] {
            for if_equal in [false, true] {
                let found = has_decimal_comma(column.split(' ').map(String::from), if_equal);
                assert_eq!(found, expected.unwrap_or(if_equal), "{column}");
            }
        }
    }
}
