//! `[health]`: what soft signs of hardware trouble lead to.

use std::collections::BTreeSet;

use berth_config::Section;
use berth_state::health::Rules;

pub(super) fn read(mut section: Section<'_>) -> Rules {
    let rules = Rules {
        quarantine_on: signs(&mut section, "quarantine_on"),
        ignore: signs(&mut section, "ignore"),
    };
    if let Some(name) = rules.ignore.intersection(&rules.quarantine_on).next() {
        let what = format!("`{name}` is in `quarantine_on` too");
        section.fault("ignore", what, "name it in one of them");
    }
    rules
}

fn signs(section: &mut Section<'_>, key: &'static str) -> BTreeSet<&'static str> {
    let names = section.texts(key).unwrap_or_default();
    let known = names.iter().filter_map(|name| {
        let found = Rules::names().find(|known| known == name).ok_or_else(|| {
            let hint = format!("one of {}", Vec::from_iter(Rules::names()).join(", "));
            (format!("`{name}` is not a sign"), hint)
        });
        section.checked(key, found)
    });
    known.collect()
}
