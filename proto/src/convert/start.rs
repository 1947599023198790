//! Conversions for the settings that control how a job's commands start: launchers, roles, checkpoint watches and
//! submission context.

use berth_types::{CheckpointWatch, LauncherSpec, RoleSpec, SubmitContext, TerminalSpec};

use super::{DecodeError, decode_u16, optional};
use crate::v1;
use crate::v1::launcher::{Source, Template};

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

impl From<&RoleSpec> for v1::RoleSpec {
    fn from(r: &RoleSpec) -> Self {
        Self {
            launcher: r.launcher.as_ref().map(Into::into),
            env: r.env.clone(),
            own_world: r.own_world,
            after: r.after.clone(),
            ready: r.ready.as_ref().map(Into::into),
            live: r.live.as_ref().map(Into::into),
            start_timeout_ms: r.start_timeout_ms,
        }
    }
}

impl TryFrom<v1::RoleSpec> for RoleSpec {
    type Error = DecodeError;

    fn try_from(r: v1::RoleSpec) -> Result<Self, DecodeError> {
        Ok(Self {
            launcher: optional(r.launcher, "launcher")?,
            env: r.env,
            own_world: r.own_world,
            after: r.after,
            ready: r.ready.map(Into::into),
            live: r.live.map(Into::into),
            start_timeout_ms: r.start_timeout_ms,
        })
    }
}

impl From<&CheckpointWatch> for v1::Watch {
    fn from(w: &CheckpointWatch) -> Self {
        Self {
            pattern: w.pattern.clone(),
            complete: w.complete.clone(),
        }
    }
}

impl From<v1::Watch> for CheckpointWatch {
    fn from(w: v1::Watch) -> Self {
        Self {
            pattern: w.pattern,
            complete: w.complete,
        }
    }
}

impl From<&SubmitContext> for v1::Origin {
    fn from(o: &SubmitContext) -> Self {
        Self {
            directory: o.directory.clone(),
            umask: o.umask,
            input: o.input.clone(),
            terminal: o.terminal.as_ref().map(|t| v1::Terminal {
                step: t.step.clone(),
                rows: t.rows.into(),
                columns: t.columns.into(),
            }),
        }
    }
}

impl TryFrom<v1::Origin> for SubmitContext {
    type Error = DecodeError;

    fn try_from(o: v1::Origin) -> Result<Self, DecodeError> {
        Ok(Self {
            directory: o.directory,
            umask: o.umask,
            input: o.input,
            terminal: optional(o.terminal, "terminal")?,
        })
    }
}

impl TryFrom<v1::Terminal> for TerminalSpec {
    type Error = DecodeError;

    fn try_from(t: v1::Terminal) -> Result<Self, DecodeError> {
        Ok(Self {
            step: t.step,
            rows: decode_u16(t.rows, "rows")?,
            columns: decode_u16(t.columns, "columns")?,
        })
    }
}
