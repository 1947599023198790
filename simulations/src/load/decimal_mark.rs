//! Detects a column's decimal mark. A single cell such as `1.011` may mean about one or about a thousand, so the whole
//! column decides.

const MARKS: [char; 2] = ['.', ','];
/// Two readings of a column are tied if their jumps differ by less than this.
const TIE_TOLERANCE: f64 = 1e-3;

/// True for digits in groups of three, such as `1.011` or `12,000,500`.
fn is_grouped(cell: &str) -> bool {
    let Some((first, rest)) = cell.split_once(MARKS) else {
        return false;
    };
    let is_full_group = |group: &str| group.len() == 3 && group.parse::<u16>().is_ok();
    matches!(first.parse::<u16>(), Ok(1..=999)) && rest.split(MARKS).all(is_full_group)
}

/// The value of a grouped cell in a column with decimal commas; `None` for any other cell.
pub(super) fn with_decimal_comma(cell: &str) -> Option<f64> {
    if !is_grouped(cell) {
        return None;
    }
    parse_comma_decimal(cell)
}

/// Parses a number such as `1.011,5`.
pub(super) fn parse_comma_decimal(cell: &str) -> Option<f64> {
    cell.replace('.', "").replace(',', ".").parse().ok()
}

/// Parses a number such as `1,011.5`.
pub(super) fn parse_point_decimal(cell: &str) -> Option<f64> {
    cell.replace(',', "").parse().ok()
}

/// Whether the decimal mark is a comma, if this cell can be read in only one way.
fn proves_comma(cell: &str) -> Option<bool> {
    match Vec::from_iter(cell.matches(MARKS))[..] {
        [] => None,
        [_] if is_grouped(cell) => None,
        // A repeated mark separates thousands, so the other one is the decimal mark.
        [.., before, last] if before == last => Some(last == "."),
        [.., last] => Some(last == ","),
    }
}

/// True if a column has grouped cells and they must be read [`with_decimal_comma`].
///
/// Unless a cell proves it, the reading with smaller jumps between rows wins, and `tie_break` is the result if they are
/// equal.
pub(super) fn has_decimal_comma(
    column: impl Iterator<Item = String> + Clone,
    tie_break: bool,
) -> bool {
    if !column.clone().any(|cell| is_grouped(&cell)) {
        return false;
    }
    if let Some(is_comma) = column.clone().find_map(|cell| proves_comma(&cell)) {
        return is_comma;
    }

    // The wrong reading turns `974, 1.011` into a thousandfold jump. Logarithms make the two readings comparable.
    let jumps = |parse: fn(&str) -> Option<f64>| -> f64 {
        let values = column.clone().filter_map(|cell| parse(&cell));
        let logs = Vec::from_iter(values.filter(|value| *value > 0.0).map(f64::ln));
        logs.windows(2).map(|pair| (pair[1] - pair[0]).abs()).sum()
    };
    let comma_advantage = jumps(parse_point_decimal) - jumps(parse_comma_decimal);
    if comma_advantage.abs() < TIE_TOLERANCE {
        return tie_break;
    }
    comma_advantage > 0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_disambiguates_thousands_from_decimals() {
        // `None` means that the column is ambiguous.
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
            for tie_break in [false, true] {
                let found = has_decimal_comma(column.split(' ').map(String::from), tie_break);
                assert_eq!(found, expected.unwrap_or(tie_break), "{column}");
            }
        }
    }
}
