//! What each language takes and refuses, before any key has a meaning.

use berth_types::Fault;
use serde_json::{Value, json};

use crate::jobfile::tests::read_text;
use crate::jobfile::{Format, MAX_FILE_BYTES, MAX_NESTING, parse};

fn value(text: &str, format: Format) -> Value {
    let document = parse(text.as_bytes(), format);
    document
        .unwrap_or_else(|faults| panic!("{text}: {faults:?}"))
        .value
}

fn refusal(text: &str, format: Format) -> String {
    parse(text.as_bytes(), format).unwrap_err()[0].to_string()
}

#[test]
fn json_is_read_as_json() {
    let text = r#"{"name": "run \ud83e\udd80", "env": {"A\/B": "\u00e9", "LR": 0.10, "N": 123456789012345678901234567890}}"#;
    let env = json!({ "A/B": "é", "LR": "0.10", "N": "123456789012345678901234567890" });
    assert_eq!(
        value(text, Format::Yaml),
        json!({ "name": "run 🦀", "env": env })
    );
    for (text, told) in [
        (
            "{\"a\": 1,\n \"a\": 2}",
            "JSON: duplicate key `a` at line 2 (it is at line 1",
        ),
        (
            "{\"a\": 1\n \"b\": 2}",
            "no valid JSON: Expected comma on line 1",
        ),
        (r#"{"a": "\ud83e"}"#, "no valid JSON"),
        ("{a: 1, b: [}", "no valid YAML"),
    ] {
        let refusal = refusal(text, Format::Yaml);
        assert!(refusal.contains(told), "{text}: {refusal}");
    }
}

#[test]
fn what_is_nearly_json_is_read_as_yaml() {
    let expected = json!({ "command": "a b", "gang": false });
    for text in [
        "{'command': 'a b', 'gang': False}",
        "// one\n{command: a b, /* two */ gang: false}",
        "{\"command\": \"a b\", # why\n\"gang\": false}",
        "{\"command\": \"a\n  b\", \"gang\": false}",
        "{\"<<\": {\"gang\": false}, \"command\": \"a b\"}",
    ] {
        assert_eq!(value(text, Format::Yaml), expected, "{text}");
    }
}

#[test]
fn yaml_is_taken_as_libyaml_takes_it() {
    for (text, expected) in [
        (
            "a:\n  b: [\n  x,\n'y'\n  ]",
            json!({ "a": { "b": ["x", "y"] } }),
        ),
        ("a:\n  b: \"x\ny\n\"", json!({ "a": { "b": "x y " } })),
        (
            "é: [python3, -]\nb: [-, {c: -}]",
            json!({ "é": ["python3", "-"], "b": ["-", { "c": "-" }] }),
        ),
        (
            "a: \"x\"# one\nb: [y,# two\n z]#three",
            json!({ "a": "x", "b": ["y", "z"] }),
        ),
        ("a: &k x\n*k: y", json!({ "a": "x", "x": "y" })),
        (
            "a:\n- b: {\n\tc: [\n\t\tx,\n\t],\n\t}",
            json!({ "a": [{ "b": { "c": ["x"] } }] }),
        ),
        ("a: |\n  x", json!({ "a": "x" })),
        ("---\n# nothing\n---\na: 1\n---\n", json!({ "a": 1 })),
        (
            "a: [no, 007, 0x10, 1e3, 12:30, ~, !!str 1, !!int '1']",
            json!({ "a": ["no", "007", 16, 1e3, "12:30", null, "1", 1] }),
        ),
        (
            "env: {1.10: .inf, on: NaN}",
            json!({ "env": { "1.10": ".inf", "on": "NaN" } }),
        ),
    ] {
        assert_eq!(value(text, Format::Yaml), expected, "{text}");
    }
}

#[test]
fn merges_may_build_on_each_other() {
    let text = "a: &a {x: 1, y: 1}\nb: &b {<<: *a, y: 2, z: 2}\nc: {<<: [*b, {x: 3, w: 3}], z: 4}";
    assert_eq!(
        value(text, Format::Yaml)["c"],
        json!({ "w": 3, "x": 1, "y": 2, "z": 4 })
    );
}

#[test]
fn faulty_yaml_is_refused_with_its_line() {
    for (text, told) in [
        (
            "a: 1\nb: 2\n'a': 3",
            "duplicate key `a` at line 3 (it is at line 1",
        ),
        ("a: 1\n---\nb: 2", "second document begins at line 3"),
        ("a: 1\nb: &b [*b]", "alias at line 2"),
        ("a: 1\nb: *c", "line 2"),
        (
            "a: 1\n<<: 3",
            "merge key `<<` needs a table or a list of tables at line 2",
        ),
        ("a: 1\nb: {{ name }}", "as a key at line 2"),
        ("a:\n\tb: 1", "indent with spaces"),
        ("nodes: [n[1-2], x]", "into quotes"),
        ("```yaml\na: 1\n```", "Markdown"),
        ("a:\u{a0}1\nb: 2", "no-break spaces"),
    ] {
        let refusal = refusal(text, Format::Yaml);
        assert!(refusal.contains(told), "{text}: {refusal}");
    }
    assert!(refusal(&"- [-]\n".repeat(20_000), Format::Yaml).contains("'-'"));
    assert!(read_text("command: !ENV PROGRAM", Format::Yaml).is_err());
}

#[test]
fn nesting_has_one_limit_in_all_languages() {
    type Nested = fn(usize) -> String;
    let ways: [(Format, Nested); 7] = [
        (Format::Toml, |n| {
            format!("a = {}{}", "[".repeat(n), "]".repeat(n))
        }),
        (Format::Toml, |n| format!("{}a = 1", "a.".repeat(n))),
        (Format::Yaml, |n| {
            format!("a: {}{}", "[".repeat(n), "]".repeat(n))
        }),
        (Format::Yaml, |n| format!("a:\n{}x", "- ".repeat(n))),
        (Format::Yaml, |n| {
            format!("{{\"a\": {}{}}}", "[".repeat(n), "]".repeat(n))
        }),
        (Format::Yaml, |n| {
            format!("{}1{}", "{\"a\":".repeat(n + 1), "}".repeat(n + 1))
        }),
        (Format::Yaml, |n| {
            let level = |i| format!("a{i}: &a{i} [*a{}]\n", i - 1);
            format!("a0: &a0 x\n{}", String::from_iter((1..=n).map(level)))
        }),
    ];
    for (format, nested) in ways {
        value(&nested(MAX_NESTING - 1), format);
        for levels in [MAX_NESTING, 20_000] {
            let refusal = refusal(&nested(levels), format);
            assert!(
                refusal.contains("nested too deeply"),
                "{}: {refusal}",
                nested(2)
            );
        }
    }
}

#[test]
fn aliases_stand_for_no_more_than_their_limit() {
    let laughs = |first: &str, (open, close): (&str, &str), levels: usize| {
        let level = |i: usize| {
            format!(
                "a{i}: &a{i} {open}{}{close}\n",
                format!("*a{}, ", i - 1).repeat(10)
            )
        };
        format!(
            "a0: &a0 {first}\n{}",
            String::from_iter((1..=levels).map(level))
        )
    };
    let (list, merges) = (("[", "]"), ("{<<: [", "]}"));
    assert_eq!(
        value(&laughs("x", list, 3), Format::Yaml)["a3"][9][9][9],
        "x"
    );
    for text in [
        laughs("x", list, 30),
        laughs("{x: 1}", merges, 15),
        laughs(&"x".repeat(100_000), list, 3),
    ] {
        let refusal = refusal(&text, Format::Yaml);
        assert!(refusal.contains("aliases stand for too much"), "{refusal}");
    }
}

#[test]
fn a_file_may_be_as_long_as_the_limit() {
    let text = "#".repeat(MAX_FILE_BYTES + 1);
    assert_eq!(value(&text[1..], Format::Toml), json!({}));
    assert!(refusal(&text, Format::Toml).contains("at most 16 MiB"));
}

#[test]
fn each_of_thousands_of_faults_has_its_line() {
    const JOBS: usize = 3_000;
    let all = |job: fn(usize) -> String| String::from_iter((0..JOBS).map(job));
    for (format, text) in [
        (
            Format::Toml,
            format!(
                "[jobs]\n{}",
                all(|i| format!("\"j.{i}\" = {{ \"a b\" = 1 }}\n"))
            ),
        ),
        (
            Format::Yaml,
            format!("jobs:\n{}", all(|i| format!("  j.{i}: {{a b: 1}}\n"))),
        ),
        (
            Format::Yaml,
            format!(
                "{{\"jobs\": {{\n{}}}}}",
                all(|i| format!("\"j.{i}\": {{\"a b\": 1}},\n"))
            ),
        ),
    ] {
        let document = parse(text.as_bytes(), format).unwrap();
        for i in 0..JOBS {
            let field = format!("jobs.j.{i}.\"a b\"");
            let located = document.located(Fault::new(&field, "unknown key", ""));
            assert_eq!(located.field, format!("line {}: {field}", i + 2));
        }
    }
}

#[test]
fn dates_of_both_languages_are_times() {
    for (text, format) in [
        (
            "command = 'x'\nbegin = 2026-12-24T20:00:00+02:00",
            Format::Toml,
        ),
        ("command = 'x'\nbegin = 2026-12-24 18:00:00", Format::Toml),
        ("command = 'x'\nbegin = 18:00:00", Format::Toml),
        ("command: x\nbegin: 2026-12-24 13:00:00.00 -5", Format::Yaml),
        (
            "command: x\nbegin: !!timestamp 2026-12-24T18:00:00Z",
            Format::Yaml,
        ),
        ("command: x\nbegin: 18:00", Format::Yaml),
    ] {
        let begin_ms = read_text(text, format).unwrap().starts.begin_ms;
        assert_eq!(
            crate::timestamp::rfc3339(begin_ms),
            "2026-12-24T18:00:00.000Z",
            "{text}"
        );
    }
}

#[test]
fn what_is_written_as_yaml_is_read_as_the_same() {
    const SIGNS: [&str; 16] = [
        "", " ", "\n", "\t", "a", "0", "-", ":", "#", "'", "\"", ".", "?", "~", "é", "\u{2028}",
    ];
    for (a, b) in SIGNS.iter().flat_map(|a| SIGNS.map(|b| (a, b))) {
        let texts = SIGNS.map(|c| format!("{a}{b}{c}"));
        let table = Value::from_iter(
            texts
                .iter()
                .map(|text| (text.clone(), json!([text, { "k": text }]))),
        );
        assert_eq!(value(&crate::yaml::to_string(&table), Format::Yaml), table);
    }
}
