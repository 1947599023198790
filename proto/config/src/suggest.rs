//! Which name was meant.

/// Names more alike than this (Jaro-Winkler) are taken for one another if two slips of the pen make one of the other,
const ALIKE: f64 = 0.75;
/// and those more alike than this in any case.
const VERY_ALIKE: f64 = 0.85;

/// The name that `name` was probably meant to be. None is better than a wrong one: then all can be listed.
pub fn nearest<'n>(name: &str, names: impl IntoIterator<Item = &'n str>) -> Option<&'n str> {
    let name = name.to_lowercase();
    let compared = names.into_iter().map(|known| {
        let lower = known.to_lowercase();
        let slips = strsim::damerau_levenshtein(&name, &lower);
        (slips, strsim::jaro_winkler(&name, &lower), known)
    });
    compared
        .filter(|(slips, alike, _)| match slips {
            0 | 1 => true,
            2 => *alike > ALIKE,
            _ => *alike > VERY_ALIKE,
        })
        .min_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)))
        .map(|(_, _, known)| known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_of_the_pen_is_seen() {
        let names = ["id", "data_dir", "tls_dir", "heartbeat", "hooks"];
        for (written, meant) in [
            ("di", Some("id")),
            ("ID", Some("id")),
            ("data_dri", Some("data_dir")),
            ("datadirectory", Some("data_dir")),
            ("heart", Some("heartbeat")),
            ("hook", Some("hooks")),
            ("", None),
            ("policy", None),
        ] {
            assert_eq!(nearest(written, names), meant, "{written}");
        }
    }
}
