//! Job files as people write them: habits of other tools, of Windows, and of languages with looser types.

use berth_types::{Fault, LostNodeRule};

use super::tests::{read_text, submitter};
use super::*;

#[test]
fn yaml_shares_settings_by_merge_keys() {
    let text = "
x-node: &node
  node_labels: &where { zone: a, disk: ssd }
  cpus: 2
.names: &names
  team: vision
<<: *node
labels: { <<: [*names, *where], disk: none }
command: nvidia-smi
gpus: 1
";
    let spec = read_text(text, Format::Yaml).unwrap();
    assert_eq!(spec.groups[0].node_labels["zone"], "a");
    assert_eq!(spec.groups[0].resources.millicpu, 2_000);
    assert_eq!(spec.labels["team"], "vision");
    assert_eq!(spec.labels["disk"], "none");
}

#[test]
fn texts_are_taken_as_they_are_written() {
    let toml = "
name = 2024
command = [\"t\", \"--lr\", 1e-3]
gpu_types = \"a100, h100\"
gpus = 1
[env]
LR = 0.10
SEED = 1_000
DEBUG = true
DAY = 2026-01-02
";
    let yaml = "
name: 2024
command: [t, --lr, 1e-3]
gpu_types: a100, h100
gpus: 1
env: { LR: 0.10, SEED: 1_000, DEBUG: true, DAY: 2026-01-02 }
";
    let spec = read_text(toml, Format::Toml).unwrap();
    assert_eq!(spec.name, "2024");
    assert_eq!(spec.groups[0].command, ["t", "--lr", "1e-3"]);
    assert_eq!(spec.groups[0].resources.gpu_types, ["a100", "h100"]);
    assert_eq!(spec.env["LR"], "0.10");
    assert_eq!(spec.env["SEED"], "1_000");
    assert_eq!(spec.env["DEBUG"], "true");
    assert_eq!(spec.env["DAY"], "2026-01-02");
    assert_eq!(read_text(yaml, Format::Yaml), Ok(spec));
}

#[test]
fn amounts_may_be_in_quotes() {
    let text = r#"
command: train
workers: "4"
gpus: "0.5"
cpus: 1500m
gang: "No"
memory: 16G
time_limit: 1-12:00:00
restart: { on_lost_node: Wait, max_restarts: 2.0 }
"#;
    let spec = read_text(text, Format::Yaml).unwrap();
    let group = &spec.groups[0];
    assert_eq!((group.min_workers, group.gang), (4, false));
    assert_eq!(group.resources.milligpu, 500);
    assert_eq!(group.resources.millicpu, 1_500);
    assert_eq!(group.resources.mem_bytes, 16 << 30);
    assert_eq!(spec.time_limit_ms, 36 * 3_600_000);
    assert_eq!(spec.restart.on_lost_node, LostNodeRule::Wait);
    assert_eq!(spec.restart.max_restarts, 2);
}

#[test]
fn json_may_have_comments_and_trailing_commas() {
    let text = r#"// The night's run.
{
	"command": ["sh", "-c", "curl http://x/ // 'y' /* z */"], // not a "comment" in quotes
	/* of the
	   cluster */
	"env": {"URL": "http://x//y", "QUOTE": "\" // z"},
	"workers": 2,
}
"#;
    let spec = read_text(text, Format::Yaml).unwrap();
    assert_eq!(spec.groups[0].command[2], "curl http://x/ // 'y' /* z */");
    assert_eq!(spec.env["URL"], "http://x//y");
    assert_eq!(spec.env["QUOTE"], "\" // z");
    assert_eq!(spec.groups[0].min_workers, 2);
}

#[test]
fn files_from_windows_are_the_same_job() {
    let text = "name = \"win\"\ncommand = '''\nset -e\necho done\n'''\n";
    let expected = read_text(text, Format::Toml).unwrap();
    assert_eq!(expected.groups[0].command[2], "set -e\necho done\n");
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |unit: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(unit).collect();
    let files: [Vec<u8>; 4] = [
        text.replace('\n', "\r").into_bytes(),
        windows.clone().into_bytes(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ];
    for file in files {
        assert_eq!(Format::guess(&file), Format::Toml);
        let document = parse(&file, Format::Toml).unwrap();
        assert_eq!(read(&document, &submitter()).as_ref(), Ok(&expected));
    }
}

fn fields(document: &Document) -> Vec<String> {
    let faults = read(document, &submitter()).unwrap_err();
    let field = |fault: Fault| fault.field;
    faults.into_iter().map(field).collect()
}

#[test]
fn faults_are_told_with_their_lines() {
    let toml = "
command = \"true\"
[env]
\"A=B\" = \"\"
[restart]
max_restarts = -1
backof = \"1s\"
";
    let yaml = "
x-base: &base
  time_limit: soon
<<: *base
groups:
- name: a
- command: 'true'
  node_labels: { app.x: [1] }
  resources:
    gpus: many
";
    let mut toml = parse(toml.as_bytes(), Format::Toml).unwrap();
    let of_restart = ["line 7: restart.backof", "line 6: restart.max_restarts"];
    assert_eq!(fields(&toml)[..2], of_restart);
    assert_eq!(fields(&toml)[2..], ["line 3: env"]);
    let yaml = parse(yaml.as_bytes(), Format::Yaml).unwrap();
    let expected = [
        "line 10: groups[1].resources.gpus",
        "line 8: groups[1].node_labels.app.x",
        "line 3: time_limit",
        "line 6: groups[0].command",
    ];
    assert_eq!(fields(&yaml), expected);
    // What was set on the command line has no line.
    set(&mut toml, "restart.max_restarts=x").unwrap();
    assert_eq!(fields(&toml)[1], "restart.max_restarts");
}

#[test]
fn standard_input_may_be_either_language() {
    for (text, format) in [
        ("command = \"true\"", Format::Toml),
        ("command: true", Format::Yaml),
        ("[[groups]]\ncommand = [", Format::Toml),
        ("groups:\n- command: [", Format::Yaml),
        ("", Format::Toml),
        ("# why: so\n\"x-a:b\" = 1", Format::Toml),
        ("command: |\n  x = 1", Format::Yaml),
        ("{\"command\": \"x = 1\"}", Format::Yaml),
    ] {
        assert_eq!(Format::guess(text.as_bytes()), format, "{text}");
    }
}
