//! A list as CSV: the keys of its JSON are the columns.

use serde_json::{Map, Value};

/// Keys under which answers have their list, where they have more than one.
const LISTS: [&str; 2] = ["jobs", "rows"];

/// Quotes keep a cell whole also where `;` or a tab divides cells.
fn quoted(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

/// A spreadsheet would compute a text that begins with a sign (OWASP, CSV Injection). Ids and parameters that are numbers as JSON
/// writes them stay numbers; names such as `+1` and `007` do not.
fn text_cell(text: &str) -> String {
    if text.parse::<serde_json::Number>().is_ok() {
        return text.to_owned();
    }
    let signs = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];
    let is_formula = text.starts_with(['\t', '\r', '\n']) || text.trim_start().starts_with(signs);
    let mark = if is_formula { "'" } else { "" };
    quoted(&format!("{mark}{text}"))
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => quoted(""),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text_cell(text),
        Value::Array(all) if all.iter().all(Value::is_string) => {
            text_cell(&Vec::from_iter(all.iter().filter_map(Value::as_str)).join(" "))
        }
        other => quoted(&other.to_string()),
    }
}

fn flatten(prefix: &str, value: &Value, row: &mut Map<String, Value>) {
    let Some(keys) = value.as_object() else {
        row.insert(prefix.to_owned(), value.clone());
        return;
    };
    for (key, value) in keys {
        let dot = if prefix.is_empty() { "" } else { "." };
        flatten(&format!("{prefix}{dot}{key}"), value, row);
    }
}

/// Of an answer that is no list, one row.
fn items(value: &Value) -> &[Value] {
    let own = value.as_object().into_iter().flatten();
    let mut lists = own.clone().filter(|(key, _)| *key != "next_page_token");
    let only = lists.next().filter(|_| lists.next().is_none());
    let named = LISTS
        .iter()
        .map(|key| &value[key])
        .filter_map(Value::as_array);
    let named = { named }.find(|list| list.iter().all(Value::is_object) && value["name"].is_null());
    let list = value
        .as_array()
        .or(only.and_then(|(_, list)| list.as_array()));
    (list.or(named)).map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// `columns` are those of what came before in a stream; they are set if there are none.
pub(super) fn render(value: &Value, heading: bool, columns: &mut Vec<String>) -> String {
    let rows = Vec::from_iter(items(value).iter().map(|item| {
        let mut row = Map::new();
        flatten("", item, &mut row);
        row
    }));
    let all = Map::from_iter(
        rows.iter()
            .flat_map(Map::keys)
            .map(|key| (key.clone(), Value::Null)),
    );
    // What is null in one row may have keys of its own in another.
    let has_parts = |key: &&String| {
        all.keys()
            .any(|other| other.starts_with(&format!("{key}.")))
    };
    let is_empty = |key: &&String| {
        rows.iter()
            .all(|row| row.get(*key).is_none_or(Value::is_null))
    };
    let heading = heading && columns.is_empty();
    if columns.is_empty() {
        let wanted = all.keys().filter(|key| !(has_parts(key) && is_empty(key)));
        columns.extend(wanted.cloned());
        // These vary with the cluster, and must not move the columns that scripts read by position.
        columns.sort_by_key(|key| key.starts_with("gpu_hours_by_model."));
    }
    let line = |cell: &dyn Fn(&String) -> String| {
        Vec::from_iter(columns.iter().map(cell)).join(",") + "\n"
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
    fn no_cell_is_a_formula_and_numbers_stay_numbers() {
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
