//! Lists of node names as Slurm writes them: `n[1-3,7]`, `gpu[01-16]`.
//!
//! A family is a set of names that differ only in a trailing number, and so can share one pair of brackets.

use std::collections::BTreeMap;

/// Longest name of a host in the DNS.
const MAX_HOST_BYTES: usize = 255;
/// The width of numbers without leading zeros.
const UNPADDED: usize = 0;

/// Consecutive numbers, zero-padded to `width` digits.
struct NumberRun {
    first: u64,
    last: u64,
    width: usize,
}

impl NumberRun {
    fn numbers(&self) -> impl Iterator<Item = String> {
        let width = self.width;
        (self.first..=self.last).map(move |number| format!("{number:0width$}"))
    }
}

/// A natural sort key, under which `n9` comes before `n10`.
pub fn sort_key(name: &str) -> (&str, u64) {
    split_number(name).map_or((name, 0), |(prefix, number, _)| (prefix, number))
}

/// Formats names for display: sorts and deduplicates them, and folds those that differ only in a trailing number.
pub fn fold<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    // Numbers by prefix and width. Names without a number go straight into `parts`.
    let mut families: BTreeMap<(&str, usize), Vec<u64>> = BTreeMap::new();
    let mut parts: Vec<String> = Vec::new();
    for name in names {
        match split_number(name) {
            Some((prefix, number, digits)) => {
                let is_padded = name[prefix.len()..].starts_with('0');
                let width = if is_padded { digits } else { UNPADDED };
                families.entry((prefix, width)).or_default().push(number);
            }
            None => parts.push(name.to_owned()),
        }
    }
    merge_widths(&mut families);
    for ((prefix, width), mut numbers) in families {
        numbers.sort_unstable();
        numbers.dedup();
        let with_widths = numbers.into_iter().map(|number| (number, width));
        parts.push(format_family(prefix, with_widths));
    }
    parts.sort();
    parts.dedup();
    parts.join(",")
}

/// Formats names without reordering them, since programs treat the first as rank 0. Only neighbours are folded, as in
/// `gpu[01-03,07],login`.
pub fn fold_in_order(names: &[&str]) -> String {
    let prefix_of = |name| split_number(name).map(|(prefix, ..)| prefix);
    let families = names.chunk_by(|a, b| prefix_of(a).is_some() && prefix_of(a) == prefix_of(b));
    let write = |family: &[&str]| match split_number(family[0]) {
        Some((prefix, ..)) => {
            let numbers = family.iter().filter_map(|name| split_number(name));
            format_family(prefix, numbers.map(|(_, number, digits)| (number, digits)))
        }
        None => family[0].to_owned(),
    };
    Vec::from_iter(families.map(write)).join(",")
}

/// Splits a name into its prefix, its trailing number, and that number's digit count.
fn split_number(name: &str) -> Option<(&str, u64, usize)> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = &name[prefix.len()..];
    Some((prefix, digits.parse().ok()?, digits.len()))
}

/// Formats names that share a prefix, given their numbers and widths.
fn format_family(prefix: &str, numbers: impl Iterator<Item = (u64, usize)>) -> String {
    let mut runs: Vec<NumberRun> = Vec::new();
    for (number, width) in numbers {
        match runs.last_mut() {
            Some(run) if run.last.checked_add(1) == Some(number) && run.width == width => {
                run.last = number
            }
            _ => runs.push(NumberRun {
                first: number,
                last: number,
                width,
            }),
        }
    }
    let write = |&NumberRun { first, last, width }: &NumberRun| {
        if first == last {
            format!("{first:0width$}")
        } else {
            format!("{first:0width$}-{last:0width$}")
        }
    };
    let inside = runs.iter().map(write).collect::<Vec<_>>().join(",");
    if inside.contains([',', '-']) {
        format!("{prefix}[{inside}]")
    } else {
        format!("{prefix}{inside}")
    }
}

/// `gpu09` and `gpu10` are one family: a number that fills a padded family's width joins it.
fn merge_widths(families: &mut BTreeMap<(&str, usize), Vec<u64>>) {
    let mut padded: Vec<(&str, usize)> = families.keys().copied().collect();
    padded.retain(|(_, width)| *width != UNPADDED);
    for (prefix, width) in padded {
        let Some(unpadded) = families.get_mut(&(prefix, UNPADDED)) else {
            continue;
        };
        let fills_width = |number: &mut u64| number.to_string().len() == width;
        let joined: Vec<u64> = unpadded.extract_if(.., fills_width).collect();
        if unpadded.is_empty() {
            families.remove(&(prefix, UNPADDED));
        }
        families.entry((prefix, width)).or_default().extend(joined);
    }
}

/// Why a host list cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostlistError {
    /// Nothing before or after a comma.
    #[error("a name is empty")]
    EmptyName,
    /// Unbalanced or nested brackets.
    #[error("its brackets do not match")]
    Brackets,
    /// An invalid item inside brackets.
    #[error("`{}` is no number, and no range from a smaller to a larger one", .0.escape_debug())]
    Range(String),
    /// The list exceeds the caller's limit.
    #[error("it has more than {0} names")]
    TooMany(usize),
    #[error("its names have more than {MAX_HOST_BYTES} bytes")]
    TooLong,
}

/// Expands a host list, preserving its order. Names are separated by commas, line ends, or a space after a bracket;
/// other spaces may be part of a name. A name may have several brackets, as in `rack[1-2]-n[01-04]`.
///
/// # Errors
/// Fails if the list is malformed or has more than `max_names` names. The limit is checked before the names are
/// allocated.
pub fn unfold(list: &str, max_names: usize) -> Result<Vec<String>, HostlistError> {
    let mut names = Vec::new();
    for part in split_outside_brackets(list, |c| c == ',') {
        if part.trim().is_empty() {
            return Err(HostlistError::EmptyName);
        }
        let lines = split_outside_brackets(part, char::is_control);
        let patterns = lines
            .flat_map(|line| line.split_inclusive("] "))
            .map(str::trim);
        for pattern in patterns.filter(|pattern| !pattern.is_empty()) {
            let expanded = expand(pattern, max_names - names.len())?;
            names.extend(expanded.ok_or(HostlistError::TooMany(max_names))?);
        }
    }
    Ok(names)
}

/// Expands one pattern; `None` if it has more than `max_names` names.
fn expand(pattern: &str, max_names: usize) -> Result<Option<Vec<String>>, HostlistError> {
    let mut names = vec![String::new()];
    let mut rest = pattern;
    while !rest.is_empty() {
        // Take the next literal text, and the bracket that follows it.
        let (fixed, runs, after) = match rest.split_once('[') {
            Some((fixed, open)) => {
                let (inside, after) = open.split_once(']').ok_or(HostlistError::Brackets)?;
                let runs: Result<Vec<_>, _> = inside.split(',').map(parse_run).collect();
                (fixed, runs?, after)
            }
            None => (rest, Vec::new(), ""),
        };
        if fixed.contains(']') {
            return Err(HostlistError::Brackets);
        }

        // Check the limits before anything is expanded.
        let widest = runs.iter().map(|run| run.width).max().unwrap_or(0);
        if names[0].len() + fixed.len() + widest > MAX_HOST_BYTES {
            return Err(HostlistError::TooLong);
        }
        let count: u128 = runs
            .iter()
            .map(|run| u128::from(run.last - run.first) + 1)
            .sum();
        if count.max(1).saturating_mul(names.len() as u128) > max_names as u128 {
            return Ok(None);
        }

        for name in &mut names {
            name.push_str(fixed);
        }
        if !runs.is_empty() {
            let numbers: Vec<_> = runs.iter().flat_map(NumberRun::numbers).collect();
            let with_numbers =
                |name: String| numbers.iter().map(move |number| format!("{name}{number}"));
            names = names.into_iter().flat_map(with_numbers).collect();
        }
        rest = after;
    }
    Ok(Some(names))
}

fn parse_run(text: &str) -> Result<NumberRun, HostlistError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let width = first.trim().len();
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first), Ok(last)) if first <= last => Ok(NumberRun { first, last, width }),
        _ if text.contains('[') => Err(HostlistError::Brackets),
        _ => Err(HostlistError::Range(text.to_owned())),
    }
}

fn split_outside_brackets(
    list: &str,
    is_separator: impl Fn(char) -> bool,
) -> impl Iterator<Item = &str> {
    let mut is_inside = false;
    list.split(move |c| {
        match c {
            '[' => is_inside = true,
            ']' => is_inside = false,
            _ => {}
        }
        !is_inside && is_separator(c)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// More names than the round-trip tests have.
    const MAX_NAMES: usize = 9;

    #[test]
    fn fold_matches_slurm() {
        for (names, expected) in [
            (vec!["n1", "n2", "n3"], "n[1-3]"),
            (vec!["n3", "n1", "n7", "n2"], "n[1-3,7]"),
            (vec!["n1"], "n1"),
            (vec!["gpu08", "gpu09", "gpu10", "gpu11"], "gpu[08-11]"),
            (vec!["a1", "b1", "login"], "a1,b1,login"),
            (vec!["n1", "n01"], "n01,n1"),
            (vec!["n2", "n2"], "n2"),
            (vec![], ""),
        ] {
            assert_eq!(fold(names.iter().copied()), expected, "{names:?}");
        }
    }

    #[test]
    fn unfold_reverses_fold() {
        for names in [
            vec!["gpu08", "gpu09", "gpu10", "gpu11"],
            vec!["n1", "n2", "n9", "n10", "n11", "n100"],
            vec!["login", "n7"],
        ] {
            let mut unfolded = unfold(&fold(names.iter().copied()), MAX_NAMES).unwrap();
            unfolded.sort();
            let mut sorted = names.clone();
            sorted.sort_unstable();
            assert_eq!(unfolded, sorted);
        }
    }

    #[test]
    fn fold_in_order_preserves_order() {
        for (names, expected) in [
            (&[][..], ""),
            (&["login"], "login"),
            (&["gpu7"], "gpu7"),
            (&["gpu01", "gpu02", "gpu03", "gpu07"], "gpu[01-03,07]"),
            (&["a1", "a2", "b1", "b2"], "a[1-2],b[1-2]"),
            // Numbers of different widths do not form a range.
            (&["n9", "n10"], "n[9,10]"),
            (&["n2", "n1"], "n[2,1]"),
            (&["x", "n1", "n2", "x"], "x,n[1-2],x"),
            // Too large for a `u64`, so it counts as a name without a number.
            (&["n99999999999999999999999"], "n99999999999999999999999"),
        ] {
            assert_eq!(fold_in_order(names), expected);
            assert_eq!(unfold(expected, MAX_NAMES).unwrap_or_default(), names);
        }
    }

    #[test]
    fn unfold_matches_slurm() {
        for (list, expected) in [
            ("r[0-1]_b[09-10]", "r0_b09|r0_b10|r1_b09|r1_b10"),
            ("a,b[001,003].ib,c-11-16", "a|b001.ib|b003.ib|c-11-16"),
            ("n[1, 3 - 4] , x", "n1|n3|n4|x"),
            ("n[1-2] m[1]\nlogin\n", "n1|n2|m1|login"),
            ("old box[1-2]", "old box1|old box2"),
        ] {
            assert_eq!(unfold(list, 4).unwrap().join("|"), expected);
        }
    }

    #[test]
    fn malformed_lists_are_refused() {
        let range = |text: &str| HostlistError::Range(text.to_owned());
        let long = format!("{}[1-2]", "n".repeat(MAX_HOST_BYTES));
        for (list, error) in [
            ("n[", HostlistError::Brackets),
            ("n]", HostlistError::Brackets),
            ("n[1[2]]", HostlistError::Brackets),
            ("n[1]]", HostlistError::Brackets),
            ("n[3-1]", range("3-1")),
            ("[n1-n3]", range("n1-n3")),
            ("n[]", range("")),
            ("", HostlistError::EmptyName),
            ("a,,b", HostlistError::EmptyName),
            ("n[0-18446744073709551615]", HostlistError::TooMany(100)),
            ("r[1-10]n[1-10],x", HostlistError::TooMany(100)),
            (&long, HostlistError::TooLong),
        ] {
            assert_eq!(unfold(list, 100), Err(error), "{list}");
        }
    }
}
