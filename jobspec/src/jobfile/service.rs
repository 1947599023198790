//! The keys that make a job a service.

use berth_types::service::MILLION;
use berth_types::{Check, Fault, ServiceSpec};
use serde_json::Value;

use super::keys::SERVICE;
use super::reader::{Table, clip};
use super::units::duration_ms;

pub(super) fn read(table: &Table<'_>, faults: &mut Vec<Fault>) -> Option<ServiceSpec> {
    if table.text("kind", faults).as_deref() != Some("service") {
        let given = SERVICE.iter().find(|key| table.has(key.name));
        faults.extend(
            given.map(|key| Fault::new(key.name, "only for a service", "add kind = \"service\"")),
        );
        return None;
    }
    let defaults = ServiceSpec::default();
    let hint = "a number, or a range such as \"0-8\"";
    let (min_replicas, max_replicas) =
        parsed(table, ("replicas", hint), replicas, faults).unwrap_or((1, 1));
    let hint = "such as \"99% within 2s\"";
    let (share_ppm, within_ms) = parsed(table, ("target", hint), target, faults)
        .unwrap_or((defaults.share_ppm, defaults.within_ms));
    Some(ServiceSpec {
        min_replicas,
        max_replicas,
        ready: check(table, "ready", faults).unwrap_or_default(),
        live: check(table, "live", faults),
        start_timeout_ms: table
            .duration_ms("start_timeout", faults)
            .unwrap_or(defaults.start_timeout_ms),
        drain_ms: table
            .duration_ms("drain", faults)
            .unwrap_or(defaults.drain_ms),
        share_ppm,
        within_ms,
        in_place: table.text("update", faults).as_deref() == Some("in-place"),
        max_concurrency: table.integer("max_concurrency", faults),
        files_digest: None,
    })
}

fn parsed<T>(
    table: &Table<'_>,
    (key, hint): (&str, &str),
    parse: fn(&str) -> Option<T>,
    faults: &mut Vec<Fault>,
) -> Option<T> {
    let text = match table.get(key)? {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let found = parse(&text);
    faults.extend(found.is_none().then(|| {
        Fault::new(
            key,
            format!("`{}` cannot be read", clip(&text).escape_debug()),
            hint,
        )
    }));
    found
}

/// `2`, `0-8`, `0..8` or `0 to 8`.
fn replicas(text: &str) -> Option<(u32, u32)> {
    let ends = ["-", "–", "..", "to", ":"]
        .into_iter()
        .find_map(|between| text.split_once(between));
    let (least, most) = ends.unwrap_or((text, text));
    Some((least.trim().parse().ok()?, most.trim().parse().ok()?))
}

/// `99% within 2s`, or `p99 < 2s`.
fn target(text: &str) -> Option<(u32, u64)> {
    let text = text.to_lowercase();
    let (share, time) = ["within", "under", "<=", "<"]
        .into_iter()
        .find_map(|between| text.split_once(between))?;
    let share = share.trim();
    let percent: f64 = share
        .strip_suffix('%')
        .or(share.strip_prefix('p'))?
        .trim()
        .replace(',', ".")
        .parse()
        .ok()?;
    let share_ppm = (percent * f64::from(MILLION / 100)).round() as u32;
    Some((share_ppm, duration_ms(time.trim()).ok()?))
}

pub(super) fn check(table: &Table<'_>, key: &str, faults: &mut Vec<Fault>) -> Option<Check> {
    if let Value::String(path) = table.get(key)? {
        return Some(if path == "port" {
            Check::Port
        } else {
            Check::Http(path.clone())
        });
    }
    let field = table.path(key);
    let (before, table) = (faults.len(), table.table(key, faults));
    let given = [
        table.text("http", faults).map(Check::Http),
        table.text("grpc", faults).map(Check::Grpc),
        table.command("command", faults).map(Check::Command),
    ];
    let mut given = Vec::from_iter(given.into_iter().flatten());
    if given.len() != 1 && faults.len() == before {
        let what = format!("{} checks", given.len());
        faults.push(Fault::new(
            field,
            what,
            "give one of `http`, `grpc` and `command`, or a path such as \"/health\"",
        ));
    }
    given.pop()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_targets_are_read_as_people_write_them() {
        for text in ["0-8", "0 - 8", "0..8", "0 to 8", "0–8"] {
            assert_eq!(replicas(text), Some((0, 8)), "{text}");
        }
        assert_eq!(
            ["3", "-1", "2.5", "many", "1-"].map(replicas),
            [Some((3, 3)), None, None, None, None]
        );
        for text in ["99.9% within 1.5s", "99,9 % under 1500ms", "P99.9 < 1.5s"] {
            assert_eq!(target(text), Some((999_000, 1_500)), "{text}");
        }
        assert_eq!(
            ["99%", "2s", "0.99 within 2s", "99% within 2"].map(target),
            [None; 4]
        );
    }
}
