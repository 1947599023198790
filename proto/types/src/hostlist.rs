//! Lists of node names as Slurm writes them: `n[1-3,7]`, `gpu[01-16]`.

use std::collections::BTreeMap;

/// Longest name of a host in the DNS.
const MAX_HOST_BYTES: usize = 255;

/// Numbers that follow each other, written with at least `width` digits.
struct Run {
    first: u64,
    last: u64,
    width: usize,
}

impl Run {
    fn numbers(&self) -> impl Iterator<Item = String> {
        let width = self.width;
        (self.first..=self.last).map(move |number| format!("{number:0width$}"))
    }
}

/// What names are sorted by, so that `n9` comes before `n10`.
pub fn order(name: &str) -> (&str, u64) {
    split_number(name).map_or((name, 0), |(prefix, number, _)| (prefix, number))
}

/// Writes names for people: sorted, each once, and those folded that differ only in a number at the end.
pub fn fold<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    // Prefix and width of the number (0 without leading zeros) to the numbers; names without a number by themselves.
    let mut families: BTreeMap<(&str, usize), Vec<u64>> = BTreeMap::new();
    let mut parts: Vec<String> = Vec::new();
    for name in names {
        match split_number(name) {
            Some((prefix, number, digits)) => {
                let width = if name[prefix.len()..].starts_with('0') {
                    digits
                } else {
                    0
                };
                families.entry((prefix, width)).or_default().push(number);
            }
            None => parts.push(name.to_owned()),
        }
    }
    merge_widths(&mut families);
    for ((prefix, width), mut numbers) in families {
        numbers.sort_unstable();
        numbers.dedup();
        parts.push(write_family(
            prefix,
            numbers.into_iter().map(|number| (number, width)),
        ));
    }
    parts.sort();
    parts.dedup();
    parts.join(",")
}

/// Writes names for programs, which take the first for rank 0: only neighbours are folded, as in `gpu[01-03,07],login`.
pub fn fold_in_order(names: &[&str]) -> String {
    let prefix = |name| split_number(name).map(|(prefix, ..)| prefix);
    let families = names.chunk_by(|a, b| prefix(a).is_some() && prefix(a) == prefix(b));
    let write = |family: &[&str]| match split_number(family[0]) {
        Some((prefix, ..)) => {
            let numbers = family.iter().filter_map(|name| split_number(name));
            write_family(prefix, numbers.map(|(_, number, digits)| (number, digits)))
        }
        None => family[0].to_owned(),
    };
    Vec::from_iter(families.map(write)).join(",")
}

/// What stands before the number at a name's end, the number, and how many digits it has.
fn split_number(name: &str) -> Option<(&str, u64, usize)> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    let digits = &name[prefix.len()..];
    Some((prefix, digits.parse().ok()?, digits.len()))
}

/// Names with one prefix, by their numbers and widths.
fn write_family(prefix: &str, numbers: impl Iterator<Item = (u64, usize)>) -> String {
    let mut runs: Vec<Run> = Vec::new();
    for (number, width) in numbers {
        match runs.last_mut() {
            Some(run) if run.last.checked_add(1) == Some(number) && run.width == width => {
                run.last = number
            }
            _ => runs.push(Run {
                first: number,
                last: number,
                width,
            }),
        }
    }
    let write = |&Run { first, last, width }: &Run| match first == last {
        true => format!("{first:0width$}"),
        false => format!("{first:0width$}-{last:0width$}"),
    };
    let inside = Vec::from_iter(runs.iter().map(write)).join(",");
    match inside.contains([',', '-']) {
        true => format!("{prefix}[{inside}]"),
        false => format!("{prefix}{inside}"),
    }
}

/// `gpu09` and `gpu10` are one family: a number that fills a padded family's width joins it.
fn merge_widths(families: &mut BTreeMap<(&str, usize), Vec<u64>>) {
    let padded: Vec<(&str, usize)> = families.keys().filter(|k| k.1 > 0).copied().collect();
    for key in padded {
        let Some(plain) = families.get_mut(&(key.0, 0)) else {
            continue;
        };
        let fills = |n: &u64| n.to_string().len() == key.1;
        let joined: Vec<u64> = plain.iter().copied().filter(fills).collect();
        plain.retain(|n| !fills(n));
        if plain.is_empty() {
            families.remove(&(key.0, 0));
        }
        families.entry(key).or_default().extend(joined);
    }
}

/// Why a text is no list of names.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// Nothing before or behind a comma.
    #[error("a name is empty")]
    EmptyName,
    /// A bracket without its partner, or within another pair.
    #[error("its brackets do not match")]
    Brackets,
    /// What stands between commas in brackets.
    #[error("`{}` is no number, and no range from a smaller to a larger one", .0.escape_debug())]
    Range(String),
    /// More than the caller takes.
    #[error("it has more than {0} names")]
    TooMany(usize),
    /// Longer than any host's.
    #[error("its names have more than {MAX_HOST_BYTES} bytes")]
    TooLong,
}

/// The names that a written list stands for, in its order. Commas and line ends part them, and a space behind a bracket:
/// elsewhere it may be part of a name. A name may have several brackets, as in `rack[1-2]-n[01-04]`.
///
/// # Errors
/// If it is malformed or has more than `most` names, which is found before they are made.
pub fn unfold(list: &str, most: usize) -> Result<Vec<String>, Malformed> {
    let mut names = Vec::new();
    for part in split_outside_brackets(list, |c| c == ',') {
        if part.trim().is_empty() {
            return Err(Malformed::EmptyName);
        }
        let lines = split_outside_brackets(part, char::is_control);
        let patterns = lines
            .flat_map(|line| line.split_inclusive("] "))
            .map(str::trim);
        for pattern in patterns.filter(|pattern| !pattern.is_empty()) {
            let more = expand(pattern, most - names.len())?;
            names.extend(more.ok_or(Malformed::TooMany(most))?);
        }
    }
    Ok(names)
}

/// The names of one pattern; `None` if they are more than there is room for.
fn expand(pattern: &str, room: usize) -> Result<Option<Vec<String>>, Malformed> {
    let mut names = vec![String::new()];
    let mut rest = pattern;
    while !rest.is_empty() {
        let (fixed, runs, after) = match rest.split_once('[') {
            Some((fixed, open)) => {
                let (inside, after) = open.split_once(']').ok_or(Malformed::Brackets)?;
                (
                    fixed,
                    inside
                        .split(',')
                        .map(read_run)
                        .collect::<Result<Vec<_>, _>>()?,
                    after,
                )
            }
            None => (rest, Vec::new(), ""),
        };
        if fixed.contains(']') {
            return Err(Malformed::Brackets);
        }
        let widest = runs.iter().map(|run| run.width).max().unwrap_or(0);
        if names[0].len() + fixed.len() + widest > MAX_HOST_BYTES {
            return Err(Malformed::TooLong);
        }
        let count: u128 = runs
            .iter()
            .map(|run| u128::from(run.last - run.first) + 1)
            .sum();
        if count.max(1).saturating_mul(names.len() as u128) > room as u128 {
            return Ok(None);
        }
        names.iter_mut().for_each(|name| name.push_str(fixed));
        if !runs.is_empty() {
            let numbers = Vec::from_iter(runs.iter().flat_map(Run::numbers));
            let each = |name: String| numbers.iter().map(move |number| format!("{name}{number}"));
            names = names.into_iter().flat_map(each).collect();
        }
        rest = after;
    }
    Ok(Some(names))
}

fn read_run(text: &str) -> Result<Run, Malformed> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let width = first.trim().len();
    match (first.trim().parse(), last.trim().parse()) {
        (Ok(first), Ok(last)) if first <= last => Ok(Run { first, last, width }),
        _ if text.contains('[') => Err(Malformed::Brackets),
        _ => Err(Malformed::Range(text.to_owned())),
    }
}

fn split_outside_brackets(list: &str, parts: impl Fn(char) -> bool) -> impl Iterator<Item = &str> {
    let mut is_inside = false;
    list.split(move |c| {
        is_inside = c == '[' || is_inside && c != ']';
        !is_inside && parts(c)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fold_as_slurm_writes_them() {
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
    fn what_was_folded_unfolds_again() {
        for names in [
            vec!["gpu08", "gpu09", "gpu10", "gpu11"],
            vec!["n1", "n2", "n9", "n10", "n11", "n100"],
            vec!["login", "n7"],
        ] {
            let mut unfolded = unfold(&fold(names.iter().copied()), 9).unwrap();
            unfolded.sort();
            let mut sorted = names.clone();
            sorted.sort_unstable();
            assert_eq!(unfolded, sorted);
        }
    }

    #[test]
    fn ranks_keep_their_order() {
        for (names, expected) in [
            (&[][..], ""),
            (&["login"], "login"),
            (&["gpu7"], "gpu7"),
            (&["gpu01", "gpu02", "gpu03", "gpu07"], "gpu[01-03,07]"),
            (&["a1", "a2", "b1", "b2"], "a[1-2],b[1-2]"),
            (&["n9", "n10"], "n[9,10]"),
            (&["n2", "n1"], "n[2,1]"),
            (&["x", "n1", "n2", "x"], "x,n[1-2],x"),
            (&["n99999999999999999999999"], "n99999999999999999999999"),
        ] {
            assert_eq!(fold_in_order(names), expected);
            assert_eq!(unfold(expected, 9).unwrap_or_default(), names);
        }
    }

    #[test]
    fn lists_are_read_as_slurm_reads_them() {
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
        let range = |text: &str| Malformed::Range(text.to_owned());
        let long = format!("{}[1-2]", "n".repeat(MAX_HOST_BYTES));
        for (list, why) in [
            ("n[", Malformed::Brackets),
            ("n]", Malformed::Brackets),
            ("n[1[2]]", Malformed::Brackets),
            ("n[1]]", Malformed::Brackets),
            ("n[3-1]", range("3-1")),
            ("[n1-n3]", range("n1-n3")),
            ("n[]", range("")),
            ("", Malformed::EmptyName),
            ("a,,b", Malformed::EmptyName),
            ("n[0-18446744073709551615]", Malformed::TooMany(100)),
            ("r[1-10]n[1-10],x", Malformed::TooMany(100)),
            (&long, Malformed::TooLong),
        ] {
            assert_eq!(unfold(list, 100), Err(why), "{list}");
        }
    }
}
