//! Conversions for the settings that control how a job's commands start: launchers, roles, checkpoint watches and
//! submission context.

use berth_types::{CheckpointWatch, LauncherSpec, RoleSpec, SubmitContext, TerminalSpec};

use super::DecodeError;
use crate::v1;
use crate::v1::launcher::{Source, Template};

convert! { field LauncherSpec as v1::Launcher }

impl From<&LauncherSpec> for v1::Launcher {
    fn from(spec: &LauncherSpec) -> Self {
        let template = Template {
            drops: spec.stripped_words.clone(),
            prepare: spec.prepare.clone(),
            first: spec.head_script.clone(),
            each: spec.worker_script.clone(),
            ready: spec.ready.clone(),
            command: spec.command.clone(),
            ssh: spec.ssh,
        };
        Self {
            name: spec.name.clone(),
            source: Some(Source::Template(template)),
        }
    }
}

impl TryFrom<v1::Launcher> for LauncherSpec {
    type Error = DecodeError;

    fn try_from(wire: v1::Launcher) -> Result<Self, DecodeError> {
        // Launchers given by name or file have already been removed by `take_launcher_files`.
        let Some(Source::Template(template)) = wire.source else {
            let problem = "missing";
            let hint = "only the submissions of `Jobs` take a launcher by name or file";
            return Err(DecodeError::new("template", problem, hint));
        };
        Ok(Self {
            name: wire.name,
            stripped_words: template.drops,
            prepare: template.prepare,
            head_script: template.first,
            worker_script: template.each,
            ready: template.ready,
            command: template.command,
            ssh: template.ssh,
        })
    }
}

impl v1::JobSpec {
    /// Removes the launchers that were given by name or as file contents, which must be parsed before decoding.
    ///
    /// Returns `(group index, name, contents)` for each. The job-level launcher has no index and comes last.
    pub fn take_launcher_files(&mut self) -> Vec<(Option<usize>, String, Option<String>)> {
        let mut files = Vec::new();
        for (index, group) in self.groups.iter_mut().enumerate() {
            if let Some(role) = &mut group.role
                && let Some((name, text)) = take_file(&mut role.launcher)
            {
                files.push((Some(index), name, text));
            }
        }
        if let Some((name, text)) = take_file(&mut self.launcher) {
            files.push((None, name, text));
        }
        files
    }
}

/// Takes the launcher's name and its file's contents, unless it is a template.
fn take_file(slot: &mut Option<v1::Launcher>) -> Option<(String, Option<String>)> {
    let launcher =
        slot.take_if(|launcher| !matches!(launcher.source, Some(Source::Template(_))))?;
    match launcher.source {
        Some(Source::File(text)) => Some((launcher.name, Some(text))),
        _ => Some((launcher.name, None)),
    }
}

convert! {
    RoleSpec: TryFrom<v1::RoleSpec> {
        launcher, env, own_world, after, ready, live, start_timeout_ms,
    }
}

convert! { CheckpointWatch: From<v1::Watch> { pattern, complete } }

convert! { SubmitContext: TryFrom<v1::Origin> { directory, umask, input, terminal } }

convert! { TerminalSpec: TryFrom<v1::Terminal> { step, rows, columns } }
