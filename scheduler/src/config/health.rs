//! The `[health]` table: which hardware warning signals cause a quarantine, and which are ignored.

use std::collections::BTreeSet;

use berth_config::ConfigSection;
use berth_state::health::HealthRules;

pub(super) fn read(mut section: ConfigSection<'_>) -> HealthRules {
    let rules = HealthRules {
        quarantine_on: read_signals(&mut section, "quarantine_on"),
        ignore: read_signals(&mut section, "ignore"),
    };
    if let Some(name) = rules.ignore.intersection(&rules.quarantine_on).next() {
        let message = format!("`{name}` is in `quarantine_on` too");
        section.add_error("ignore", message, "name it in one of them");
    }
    rules
}

fn read_signals(section: &mut ConfigSection<'_>, key: &'static str) -> BTreeSet<&'static str> {
    let mut signals = BTreeSet::new();
    for name in section.texts(key).unwrap_or_default() {
        if let Some(signal) = HealthRules::names().find(|signal| *signal == name) {
            signals.insert(signal);
        } else {
            let hint = format!("one of {}", Vec::from_iter(HealthRules::names()).join(", "));
            section.add_error(key, format!("`{name}` is not a warning sign"), hint);
        }
    }
    signals
}
