//! Parsers for values that TOML has no type for.

/// Parses a range such as `20000-20999` into the first port and the port count.
pub(super) fn port_range(text: &str) -> Result<(u16, u16), String> {
    let parse = |part: &str| part.trim().parse::<u16>().ok();
    let range = text
        .split_once('-')
        .and_then(|(a, b)| Some((parse(a)?, parse(b)?)));
    match range {
        Some((first, last)) if first >= 1024 && first <= last => {
            Ok((first, (last - first).saturating_add(1)))
        }
        Some((first, last)) => Err(format!("{first}-{last} is no range of free ports")),
        None => Err(format!("`{text}` is no range")),
    }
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
