//! What is read from a file, and what is told of one with faults.

use std::time::Duration;

use berth_config::{Document, Section};

fn read<T>(text: &str, read: impl FnOnce(&mut Section<'_>) -> Option<T>) -> Result<T, String> {
    let document = Document::parse(text).expect("it is TOML");
    document.read(read).map_err(|faults| {
        let told = faults.iter().map(|f| format!("{} {}\n", f.line, f.fault));
        told.collect()
    })
}

#[test]
fn every_type_is_read_as_it_may_be_written() {
    let text = r#"
        count = 0x1F
        share = 1_000
        small = "2gib"
        bare = 7
        lasts = "1m 30s"
        word = "json"
        mode = "auto"
        dirs = ["/a", "/b"]
        is_on = true
        labels = { zone = "a" }
        timeouts.call = "2s"
        [models.t4]
        memory = "16GiB"
        [[pools]]
        [[pools]]
    "#;
    let read = read(text, |top| {
        assert_eq!(top.count("count", 31..=31), Some(31));
        assert_eq!(top.number("share", 0.0..=1e3), Some(1e3));
        assert_eq!(top.bytes("small"), Some(2 << 30));
        assert_eq!(top.bytes_or_count("bare"), Some(7));
        assert_eq!(top.duration("lasts"), Some(Duration::from_secs(90)));
        assert_eq!(top.choice("word", &["text", "json"]), Some("json"));
        assert!(!top.says("mode", "off") && top.says("mode", "auto"));
        assert_eq!(top.texts("dirs").map(|dirs| dirs.len()), Some(2));
        assert_eq!(top.flag("is_on"), Some(true));
        assert_eq!(top.named_texts("labels")["zone"], "a");
        let call = top.table("timeouts").duration("call");
        assert_eq!(call, Some(Duration::from_secs(2)));
        let mut models = top.named_tables("models");
        let model = models.get_mut("t4")?;
        assert_eq!((model.line(), model.bytes("memory")), (13, Some(16 << 30)));
        assert_eq!(top.tables("pools").len(), 2);
        assert_eq!((top.text("absent"), top.tables("none").len()), (None, 0));
        Some(())
    });
    assert_eq!(read, Ok(()));
}

#[test]
fn every_fault_is_told_at_once_with_its_line_and_what_would_be_right() {
    let text = r#"
count = -1
share = nan
memory = 80
lasts = "5 parsecs"
short = "1us"
word = "jsn"
name = ""
labels = { zone = 7 }
pools = [1]
timeouts = 5
[copies]
bandwith = "1MiB"
"#;
    let told = read(text, |top| {
        top.count("count", 0..=9);
        top.number("share", 0.0..=f64::MAX);
        top.bytes("memory");
        top.duration("lasts");
        top.duration_within("short", Duration::from_millis(1)..=Duration::from_secs(60));
        top.choice("word", &["text", "json"]);
        top.required("name", "set it", Section::filled);
        top.required("listen", "such as 127.0.0.1:7101", Section::text);
        top.named_texts("labels");
        top.tables("pools");
        top.table("timeouts").duration("call");
        top.table("copies").bytes("bandwidth");
        Some(())
    });
    let expected = "\
2 count: `-1` is not possible (a whole number from 0 to 9)
3 share: `nan` is not possible (a number from 0)
4 memory: `80` is not possible (an amount such as \"80GiB\")
5 lasts: `5 parsecs` is no duration: unknown time unit \"parsecs\", supported units: ns, us/µs, ms, sec, min, hours, days, weeks, months, years (and few variations) (a duration with its unit, such as \"250ms\", \"4s\" or \"30days\")
6 short: 1us is not possible (from 1ms to 1m)
7 word: `jsn` is not known (did you mean `json`? One of text, json)
8 name: empty (set it)
1 listen: missing (such as 127.0.0.1:7101)
9 labels.zone: `7` is not possible (a string in quotes)
10 pools[0]: `1` is not possible (tables: [[pools]])
11 timeouts: `5` is not possible (a table: [timeouts])
13 copies.bandwith: unknown key (did you mean `bandwidth`?)
";
    assert_eq!(told.expect_err("it has faults"), expected);
}

#[test]
fn who_turns_back_early_says_so() {
    let text = "kind = 'a'\nonly_of_a = 1";
    let turned = |passes: bool| {
        read::<()>(text, |top| {
            top.choice("kind", &["b"]);
            if passes {
                top.pass_over();
            }
            None
        })
        .expect_err("it has faults")
        .lines()
        .count()
    };
    assert_eq!((turned(true), turned(false)), (1, 2));
}
