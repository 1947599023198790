//! Conversions for the settings that control how a job's commands start: launchers, roles, checkpoint watches and
//! submission context.

use berth_types::{CheckpointWatch, LauncherSpec, RoleSpec, SubmitContext, TerminalSpec};

use super::DecodeError;
use crate::v1;
use crate::v1::launcher::{Source, Template};

convert! { field LauncherSpec as v1::Launcher }

impl From<&LauncherSpec> for v1::Launcher {
    fn from(l: &LauncherSpec) -> Self {
        let template = Template {
            drops: l.drops.clone(),
            prepare: l.prepare.clone(),
            first: l.first.clone(),
            each: l.each.clone(),
            ready: l.ready.clone(),
            command: l.command.clone(),
            ssh: l.ssh,
        };
        Self {
            name: l.name.clone(),
            source: Some(Source::Template(template)),
        }
    }
}

impl TryFrom<v1::Launcher> for LauncherSpec {
    type Error = DecodeError;

    fn try_from(l: v1::Launcher) -> Result<Self, DecodeError> {
        let Some(Source::Template(t)) = l.source else {
            let problem = "missing: masters know no launcher by its name";
            let hint = "set `file` to what `berth launchers show NAME` prints, or fill `template`";
            return Err(DecodeError::new("template", problem, hint));
        };
        Ok(Self {
            name: l.name,
            drops: t.drops,
            prepare: t.prepare,
            first: t.first,
            each: t.each,
            ready: t.ready,
            command: t.command,
            ssh: t.ssh,
        })
    }
}

impl v1::JobSpec {
    /// Removes the launchers that were given as file contents, which must be parsed before decoding.
    ///
    /// Returns `(group index, name, contents)` for each. The job-level launcher has no index and comes last.
    pub fn take_launcher_files(&mut self) -> Vec<(Option<usize>, String, String)> {
        let groups = self.groups.iter_mut().enumerate();
        let role_launchers = groups
            .filter_map(|(index, group)| Some((Some(index), &mut group.role.as_mut()?.launcher)));
        let files = role_launchers
            .chain([(None, &mut self.launcher)])
            .filter_map(|(group, launcher)| {
                let launcher = launcher.take_if(|l| matches!(l.source, Some(Source::File(_))))?;
                match launcher.source? {
                    Source::File(text) => Some((group, launcher.name, text)),
                    Source::Template(_) => None,
                }
            });
        files.collect()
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
