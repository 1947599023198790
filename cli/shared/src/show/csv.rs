//! CSV output. The keys of the JSON form become the columns.

use serde_json::{Map, Value};

/// The keys that hold the main list in responses with several fields.
const LIST_KEYS: [&str; 2] = ["jobs", "rows"];

/// Quoting keeps a cell intact even where `;` or a tab is the separator.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

/// Escapes text that a spreadsheet would evaluate as a formula (OWASP, CSV Injection). Ids and parameters that are
/// valid JSON numbers stay numbers; names such as `+1` and `007` do not.
fn text_cell(text: &str) -> String {
    if text.parse::<serde_json::Number>().is_ok() {
        return text.to_owned();
    }
    let signs = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
    let is_formula = text.starts_with(['\t', '\r', '\n']) || text.trim_start().starts_with(signs);
    let escape = if is_formula { "'" } else { "" };
    quoted(&format!("{escape}{text}"))
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => quoted(""),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text_cell(text),
        Value::Array(items) if items.iter().all(Value::is_string) => text_cell(
            &items
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(" "),
        ),
        other => quoted(&other.to_string()),
    }
}

fn flatten(prefix: &str, value: &Value, row: &mut Map<String, Value>) {
    let Some(fields) = value.as_object() else {
        row.insert(prefix.to_owned(), value.clone());
        return;
    };
    for (key, value) in fields {
        let dot = if prefix.is_empty() { "" } else { "." };
        flatten(&format!("{prefix}{dot}{key}"), value, row);
    }
}

/// Returns the items that become rows. A response that is not a list becomes a single row.
fn items(value: &Value) -> &[Value] {
    let fields = value.as_object().into_iter().flatten();
    let mut lists = fields.clone().filter(|(key, _)| *key != "next_page_token");
    let only_field = lists.next().filter(|_| lists.next().is_none());
    let known_list = LIST_KEYS
        .iter()
        .map(|key| &value[key])
        .filter_map(Value::as_array);
    let known_list =
        { known_list }.find(|list| list.iter().all(Value::is_object) && value["name"].is_null());
    let list = value
        .as_array()
        .or(only_field.and_then(|(_, list)| list.as_array()));
    list.or(known_list)
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Renders `value` as CSV. `columns` is filled in if empty, and otherwise reused, so that all records of a stream line
/// up.
pub(super) fn render(value: &Value, heading: bool, columns: &mut Vec<String>) -> String {
    let rows: Vec<_> = items(value)
        .iter()
        .map(|item| {
            let mut row = Map::new();
            flatten("", item, &mut row);
            row
        })
        .collect();
    let all_keys = Map::from_iter(
        rows.iter()
            .flat_map(Map::keys)
            .map(|key| (key.clone(), Value::Null)),
    );
    // A key that is null in one row may be an object in another.
    let has_subkeys = |key: &&String| {
        all_keys
            .keys()
            .any(|other| other.starts_with(&format!("{key}.")))
    };
    let is_empty = |key: &&String| {
        rows.iter()
            .all(|row| row.get(*key).is_none_or(Value::is_null))
    };
    let heading = heading && columns.is_empty();
    if columns.is_empty() {
        let keys = all_keys
            .keys()
            .filter(|key| !(has_subkeys(key) && is_empty(key)));
        columns.extend(keys.cloned());
        // Per-model columns go last: they vary with the cluster, and must not shift columns that scripts read by
        // position.
        columns.sort_by_key(|key| key.starts_with("gpu_hours_by_model."));
    }
    let line = |cell: &dyn Fn(&String) -> String| {
        columns.iter().map(cell).collect::<Vec<_>>().join(",") + "\n"
    };
    let heading = (heading && !columns.is_empty()).then(|| line(&|key| text_cell(key)));
    let rows = rows
        .iter()
        .map(|row| line(&|key| cell(row.get(key).unwrap_or(&Value::Null))));
    heading.into_iter().chain(rows).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn names_that_only_resemble_numbers_stay_text() {
        let cells = ["+1", "007", "nan", "-inf", "17", "-1e-3"].map(super::text_cell);
        assert_eq!(cells.join(" "), r#""'+1" "007" "nan" "'-inf" 17 -1e-3"#);
    }

    #[test]
    fn formulas_are_escaped_and_numbers_are_kept() {
        let jobs = json!({ "jobs": [
            { "a": "=1+1", "b": -2.5, "c": null, "d": ["@x", "y"] },
            { "a": " +cmd;=A1\n\"", "b": "-3", "c": { "=e": "-1+1" }, "d": [] },
        ], "next_page_token": null });
        let expected = "\"a\",\"b\",\"c.=e\",\"d\"\n\"'=1+1\",-2.5,\"\",\"'@x y\"\n\"' +cmd;=A1\n\"\"\",-3,\"'-1+1\",\"\"\n";
        let mut columns = Vec::new();
        assert_eq!(
            super::render(&json!({ "nodes": [] }), true, &mut columns),
            ""
        );
        assert_eq!(super::render(&jobs, true, &mut columns), expected);
        let later = json!({ "b": 1, "z": 2 });
        assert_eq!(
            super::render(&later, true, &mut columns),
            "\"\",1,\"\",\"\"\n"
        );
    }
}
