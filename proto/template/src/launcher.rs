//! What the workers of a launcher run: scripts for bash, which can ask whether a port answers.

use berth_types::{GroupSpec, Launcher, MILLI};

use crate::shell::{Script, shell_text};
use crate::values::Values;
use crate::{placeholder, prefix, resume};

/// True if something listens on a port.
const LISTENS: &str = r#"listens() { (exec 3<> "/dev/tcp/$1/$2") 2> /dev/null; }"#;
/// When the first worker is ready, unless its launcher knows better.
const READY: &str = r#"listens "$MASTER_ADDR" "$MASTER_PORT""#;
/// The first worker waits for its service, unless that has ended.
const AWAIT_SERVICE: &str = r#"berth_first=$!
until ready; do kill -0 $berth_first 2> /dev/null || { wait $berth_first; code=$?; echo "berth: the launcher's service has ended before it was ready; it must stay in the foreground" >&2; exit $((code ? code : 1)); }; sleep 0.2; done"#;
/// `ssh HOST COMMAND` of `mpirun` and others, without a server on the other worker.
const SSH: &str = r#"berth_bin=$BERTH_TASK_DIR/bin; mkdir -p "$berth_bin"
printf '#!/bin/sh\nexec berth rsh -- "$@"\n' > "$berth_bin/ssh"; chmod +x "$berth_bin/ssh"; ln -sf ssh "$berth_bin/rsh"
PATH=$berth_bin:$PATH; export TMPDIR=$BERTH_TASK_DIR"#;
/// Memory that a worker is told where the job names none.
const MEMORY_MIB: u64 = 1024;
const COMMAND: &str = "{command}";
/// A job that sets it has chosen its threads.
const THREADS: &str = "OMP_NUM_THREADS";

/// The script of one group, while it is written.
struct Worker<'a> {
    launcher: &'a Launcher,
    group: &'a GroupSpec,
    values: &'a Values<'a>,
    script: Script<'a>,
    /// The job's command as text for a shell.
    command: String,
}

/// Program and arguments for the workers of the group with this index.
pub(crate) fn command(
    launcher: &Launcher,
    (index, group): (usize, &GroupSpec),
    values: &Values<'_>,
) -> Vec<String> {
    let mut script = Script::new(values);
    // Other launchers take a whole command, which may have its prefix where it is.
    let takes_script = launcher.drops.iter().any(|word| word == "python");
    let (prefix, rest) = takes_script
        .then(|| prefix::split(&group.command, values))
        .flatten()
        .unzip();
    let command = own_command(
        launcher,
        rest.as_ref().unwrap_or(&group.command),
        values,
        &mut script,
    );
    let mut worker = Worker {
        launcher,
        group,
        values,
        script,
        command,
    };
    let lines = worker.lines(index == 0);
    let lines: Vec<&str> = lines.iter().map(|line| line.trim()).collect();
    let script = worker.script.finish(lines.join("\n").trim_start());
    let script = match prefix {
        Some(prefix) => format!("{prefix} bash -c '{}'", script.replace('\'', r"'\''")),
        None => script,
    };
    vec!["bash".to_owned(), "-c".to_owned(), script]
}

fn or<'a>(text: &'a str, otherwise: &'a str) -> &'a str {
    if text.is_empty() { otherwise } else { text }
}

impl Worker<'_> {
    fn lines(&mut self, is_first: bool) -> Vec<String> {
        let launcher = self.launcher;
        let mut lines = Vec::new();
        lines.extend(launcher.has_head().then(|| LISTENS.to_owned()));
        lines.extend(launcher.ssh.then(|| SSH.to_owned()));
        lines.push(self.fill(&launcher.prepare));
        if launcher.has_head() {
            let ready = self.fill(or(&launcher.ready, READY));
            lines.push(format!("ready() {{ {}\n}}", ready.trim()));
            if !is_first || self.group.has_head() {
                let each = self.fill(or(&launcher.each, "sleep infinity"));
                let serve = format!("until ready; do sleep 0.2; done\n{}", each.trim());
                if !self.group.has_head() {
                    lines.push(serve);
                    return lines;
                }
                // A role's head shares its group, and so its script, with the other workers.
                lines.push(format!(
                    "if [ $BERTH_GROUP_RANK != 0 ]; then\n{serve}\nexit\nfi"
                ));
            }
            lines.push(self.in_background(&launcher.first));
            lines.push(AWAIT_SERVICE.to_owned());
            if !launcher.each.is_empty() {
                lines.push(self.in_background(&launcher.each));
            }
        }
        lines.push(match self.group.command.is_empty() {
            // Without a command the job only serves.
            true => "wait".to_owned(),
            false => self.fill(or(&launcher.command, COMMAND)),
        });
        lines
    }

    fn in_background(&mut self, text: &str) -> String {
        format!("{{\n{}\n}} &", self.fill(text).trim())
    }

    /// Puts the job's values into a text of the template. The command is not looked at again, and `${name}` stays the shell's.
    fn fill(&mut self, text: &str) -> String {
        let (mut filled, mut start) = (String::new(), 0);
        let places = text.match_indices(COMMAND).map(|(at, _)| at);
        for at in places.filter(|at| !text[..*at].ends_with('$')) {
            filled += &self.fill_sizes(&text[start..at]);
            filled += self.values.counted(&self.command);
            start = at + COMMAND.len();
        }
        filled + &self.fill_sizes(&text[start..])
    }

    fn fill_sizes(&mut self, text: &str) -> String {
        let (group, resources) = (self.group, &self.group.resources);
        let gpus = resources.milligpu.div_ceil(MILLI);
        let cpus = resources.millicpu.div_ceil(MILLI).max(1);
        let spec = self.values.spec;
        let sized = placeholder::replace(text, |found| {
            let number: u64 = match found.written {
                "{gpus}" => gpus.into(),
                "{processes}" => gpus.max(1).into(),
                "{cpus}" => cpus.into(),
                "{threads}"
                    if spec.env.contains_key(THREADS)
                        || group.env().any(|(name, _)| name == THREADS)
                        || self.values.parameter(THREADS).is_some() =>
                {
                    return Some(format!("${THREADS}"));
                }
                "{threads}" => (cpus / gpus.max(1)).max(1).into(),
                "{grace}" => spec.grace_ms.div_ceil(1_000),
                "{memory_mib}" if resources.mem_bytes >> 20 == 0 => MEMORY_MIB,
                "{memory_mib}" | "{memory_limit_mib}" => resources.mem_bytes >> 20,
                "{min_workers}" => group.min_workers.into(),
                "{max_workers}" => group.max_workers.into(),
                _ => return None,
            };
            Some(number.to_string())
        });
        self.script.fill(&sized)
    }
}

/// The job's command as text for a shell, without the words that the launcher drops.
fn own_command(
    launcher: &Launcher,
    command: &[String],
    values: &Values<'_>,
    script: &mut Script<'_>,
) -> String {
    if let Some(text) = shell_text(command) {
        let mut text = text.trim();
        for word in &launcher.drops {
            let rest = text.strip_prefix(word.as_str());
            let rest = rest.filter(|rest| rest.starts_with(char::is_whitespace));
            text = rest.map_or(text, str::trim_start);
        }
        return script.fill(&resume::in_text(text, values));
    }
    let mut words = command;
    for dropped in &launcher.drops {
        let count = dropped.split(' ').count();
        if words.len() > count && words[..count].iter().eq(dropped.split(' ')) {
            words = &words[count..];
        }
    }
    resume::joined(words, values)
}
