//! Parsers for values that TOML has no type for.

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Parses a range such as `20000-20999` into the first port and the port count.
pub(super) fn port_range(text: &str) -> Result<(u16, u16), String> {
    let parse = |part: &str| part.trim().parse::<u16>().ok();
    let (first, last) = text
        .split_once('-')
        .and_then(|(first, last)| Some((parse(first)?, parse(last)?)))
        .ok_or_else(|| format!("`{text}` is not a range"))?;
    if first < FIRST_UNPRIVILEGED_PORT || first > last {
        return Err(format!("{first}-{last} is not a range of free ports"));
    }
    Ok((first, last - first + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_ranges_are_parsed_and_validated() {
        assert_eq!(port_range("20000-20999"), Ok((20_000, 1_000)));
        assert_eq!(port_range("1024-65535"), Ok((1_024, 64_512)));
        for bad in ["", "20000", "7-9", "3000-2000", "1-70000"] {
            assert!(port_range(bad).is_err(), "{bad}");
        }
    }
}
