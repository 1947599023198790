//! The keys `scratch`, `bandwidth` and `custom_resources`.

use berth_types::custom_resources::{BANDWIDTH, SCRATCH};
use berth_types::{Counts, Fault};

use super::reader::Table;

/// These have keys of their own.
const BUILT_IN: [&str; 5] = [SCRATCH, BANDWIDTH, "gpus", "cpus", "memory"];

pub(super) fn read(table: &Table<'_>, faults: &mut Vec<Fault>) -> Counts {
    let scratch = table.memory_bytes(SCRATCH, faults).unwrap_or(0);
    let bandwidth = table.thousandths(BANDWIDTH, faults).unwrap_or(0);
    let mut amounts = vec![
        (SCRATCH.into(), scratch),
        (BANDWIDTH.into(), bandwidth.into()),
    ];
    for (name, text) in table.map("custom_resources", faults).unwrap_or_default() {
        let field = format!("{}.{name}", table.path("custom_resources"));
        match text.trim().parse() {
            _ if BUILT_IN.contains(&name.as_str()) => {
                let hint = format!("use the key `{name}`");
                faults.push(Fault::new(field, "is no custom resource", hint));
            }
            Ok(amount) => amounts.push((name, amount)),
            Err(_) => {
                let what = format!("`{}` is no count", text.escape_debug());
                faults.push(Fault::new(field, what, "a whole number, such as 1"));
            }
        }
    }
    Counts::from_iter(amounts)
}
