//! How the commands of a job start.

use berth_types::{Launcher, Origin, Terminal, Watch};

use super::{DecodeError, narrow, optional};
use crate::v1;
use crate::v1::launcher::{Source, Template};

impl From<&Launcher> for v1::Launcher {
    fn from(l: &Launcher) -> Self {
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

impl TryFrom<v1::Launcher> for Launcher {
    type Error = DecodeError;

    fn try_from(l: v1::Launcher) -> Result<Self, DecodeError> {
        let Some(Source::Template(t)) = l.source else {
            let what = "missing: masters know no launcher by its name";
            let hint = "set `file` to what `berth launchers show NAME` prints, or fill `template`";
            return Err(DecodeError::new("template", what, hint));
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
    /// Takes the launcher out if it is the text of a file, which has to be read first: its name, and that text.
    pub fn take_launcher_file(&mut self) -> Option<(String, String)> {
        let is_file = |l: &mut v1::Launcher| matches!(l.source, Some(Source::File(_)));
        let launcher = self.launcher.take_if(is_file)?;
        match launcher.source? {
            Source::File(text) => Some((launcher.name, text)),
            Source::Template(_) => None,
        }
    }
}

impl From<&Watch> for v1::Watch {
    fn from(w: &Watch) -> Self {
        Self {
            pattern: w.pattern.clone(),
            complete: w.complete.clone(),
        }
    }
}

impl From<v1::Watch> for Watch {
    fn from(w: v1::Watch) -> Self {
        Self {
            pattern: w.pattern,
            complete: w.complete,
        }
    }
}

impl From<&Origin> for v1::Origin {
    fn from(o: &Origin) -> Self {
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

impl TryFrom<v1::Origin> for Origin {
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

impl TryFrom<v1::Terminal> for Terminal {
    type Error = DecodeError;

    fn try_from(t: v1::Terminal) -> Result<Self, DecodeError> {
        Ok(Self {
            step: t.step,
            rows: narrow(t.rows, "rows")?,
            columns: narrow(t.columns, "columns")?,
        })
    }
}
