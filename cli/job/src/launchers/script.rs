//! What the workers run: scripts for bash, which can ask whether a port answers.

use berth_types::{GroupSpec, MILLI};

use super::Launcher;

/// True if something listens on a port.
const LISTENS: &str = r#"listens() { (exec 3<> "/dev/tcp/$1/$2") 2> /dev/null; }"#;
/// When the first worker is ready, unless its launcher knows better.
const READY: &str = r#"listens "$MASTER_ADDR" "$MASTER_PORT""#;
/// `ssh HOST COMMAND` of `mpirun` and others, without a server on the other worker.
const SSH: &str = r#"bin=$BERTH_TASK_DIR/bin; mkdir -p "$bin"
printf '#!/bin/sh\nexec berth rsh -- "$@"\n' > "$bin/ssh"; chmod +x "$bin/ssh"; ln -sf ssh "$bin/rsh"
PATH=$bin:$PATH; export TMPDIR=$BERTH_TASK_DIR"#;
/// Memory that a worker of Spark or Flink gets where the job names none.
const MEMORY_MIB: u64 = 1024;

/// The command of a group that only serves.
pub(super) fn serve() -> Vec<String> {
    vec!["wait".to_owned()]
}

/// Every worker runs the command.
pub(super) fn alone(launcher: &Launcher, group: &GroupSpec) -> Vec<String> {
    let mut lines = prepare(launcher, group);
    lines.push(fill(&launcher.command, launcher, group));
    bash(launcher, group, &lines)
}

/// The worker with the command.
pub(super) fn first(launcher: &Launcher, group: &GroupSpec) -> Vec<String> {
    let fill = |text: &str| fill(text, launcher, group);
    let service = launcher.first.as_deref().unwrap_or_default();
    let mut lines = begin(launcher, group);
    lines.push(format!("{{\n{}\n}} &", fill(service).trim()));
    lines.push("first=$!".to_owned());
    lines.push(
        "until ready; do kill -0 $first 2> /dev/null || { wait $first; code=$?; echo \"berth: the launcher's service has ended before it was ready; it must stay in the foreground\" >&2; exit $((code ? code : 1)); }; sleep 0.2; done"
            .to_owned(),
    );
    if let Some(each) = &launcher.each {
        lines.push(format!("{{\n{}\n}} &", fill(each).trim()));
    }
    lines.push(fill(&launcher.command));
    bash(launcher, group, &lines)
}

/// Any other worker.
pub(super) fn other(launcher: &Launcher, group: &GroupSpec) -> Vec<String> {
    let mut lines = begin(launcher, group);
    lines.push("until ready; do sleep 0.2; done".to_owned());
    let each = launcher.each.as_deref().unwrap_or("sleep infinity");
    lines.push(fill(each, launcher, group));
    bash(launcher, group, &lines)
}

fn begin(launcher: &Launcher, group: &GroupSpec) -> Vec<String> {
    let mut lines = vec![LISTENS.to_owned()];
    lines.extend(prepare(launcher, group));
    let ready = launcher.ready.as_deref().unwrap_or(READY);
    let ready = fill(ready, launcher, group);
    lines.push(format!("ready() {{ {}\n}}", ready.trim()));
    lines
}

fn prepare(launcher: &Launcher, group: &GroupSpec) -> Vec<String> {
    let ssh = launcher.ssh.then(|| SSH.to_owned());
    let own = launcher.prepare.as_deref();
    let own = own.map(|text| fill(text, launcher, group));
    ssh.into_iter().chain(own).collect()
}

/// The first line is what people are shown of it.
fn bash(launcher: &Launcher, group: &GroupSpec, lines: &[String]) -> Vec<String> {
    let command = command(launcher, group);
    let told = command.lines().next().unwrap_or_default();
    let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    let script = format!("# {}: {told}\n{}", launcher.name, lines.join("\n"));
    vec!["bash".to_owned(), "-c".to_owned(), script]
}

/// Puts the job's values into a launcher's text. `${name}` stays the shell's.
fn fill(text: &str, launcher: &Launcher, group: &GroupSpec) -> String {
    let resources = &group.resources;
    let gpus = resources.milligpu.div_ceil(MILLI);
    let memory_mib = match resources.mem_bytes >> 20 {
        0 => MEMORY_MIB,
        mib => mib,
    };
    let value = |name: &str| {
        Some(match name {
            "command" => command(launcher, group),
            "gpus" => gpus.to_string(),
            "processes" => gpus.max(1).to_string(),
            "cpus" => resources.millicpu.div_ceil(MILLI).max(1).to_string(),
            "memory_mib" => memory_mib.to_string(),
            "min_workers" => group.min_workers.to_string(),
            "max_workers" => group.max_workers.to_string(),
            _ => return None,
        })
    };
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('{') {
        let (before, from) = rest.split_at(at);
        filled.push_str(before);
        let end = from.find('}').filter(|_| !before.ends_with('$'));
        match end.and_then(|end| Some((value(&from[1..end])?, end))) {
            Some((value, end)) => {
                filled.push_str(&value);
                rest = &from[end + 1..];
            }
            None => {
                filled.push('{');
                rest = &from[1..];
            }
        }
    }
    filled + rest
}

/// The job's command as text for a shell.
fn command(launcher: &Launcher, group: &GroupSpec) -> String {
    let mut text = match group.command.as_slice() {
        [shell, flag, text] if shell == "/bin/sh" && flag == "-c" => text.trim().to_owned(),
        words => {
            // A NUL is a fault of the job, which is found before.
            shlex::try_join(words.iter().map(String::as_str)).unwrap_or_default()
        }
    };
    for word in &launcher.drops {
        if let Some(rest) = text.strip_prefix(word.as_str())
            && rest.starts_with(char::is_whitespace)
        {
            text = rest.trim_start().to_owned();
        }
    }
    text
}
