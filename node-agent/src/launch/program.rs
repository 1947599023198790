//! Resolves a task's program as a shell would, with clear errors.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::launch::shebang;

/// Used if no `PATH` is set.
pub(crate) const DEFAULT_PATH: &str =
    "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The shell's exit code for a missing program.
pub(crate) const NOT_FOUND: i32 = 127;
/// The shell's exit code for a program that cannot be executed.
pub(crate) const NOT_EXECUTABLE: i32 = 126;

/// A program that cannot be run, with a shell-style exit code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NotRunnable {
    /// [`NOT_FOUND`] or [`NOT_EXECUTABLE`].
    pub(crate) code: i32,
    pub(crate) reason: String,
}

/// The absolute path of `program`: looked up in `path` if it has no slash, and otherwise relative to `work_dir`.
pub(crate) fn find(program: &str, path: &str, work_dir: &Path) -> Result<PathBuf, NotRunnable> {
    if program.contains('/') {
        let file = work_dir.join(program);
        return match classify(&file) {
            FileKind::Executable => Ok(file),
            FileKind::Absent => Err(not_found(format!("{} does not exist", file.display()))),
            FileKind::NotExecutable(reason) => Err(not_executable(&file, reason)),
        };
    }

    // A file that cannot be executed is reported only if no later directory has one that can.
    let mut blocked = None;
    for dir in path.split(':') {
        // An empty or relative entry starts at the task's working directory, not the agent's.
        let file = work_dir.join(dir).join(program);
        match classify(&file) {
            FileKind::Executable => return Ok(file),
            FileKind::NotExecutable(reason) => blocked = Some(not_executable(&file, reason)),
            FileKind::Absent => {}
        }
    }
    if let Some(blocked) = blocked {
        return Err(blocked);
    }
    let hint = match classify(&work_dir.join(program)) {
        FileKind::Absent => String::new(),
        _ => format!("; it is in the working directory: say `./{program}` or name an interpreter"),
    };
    Err(not_found(format!(
        "`{program}` (looked in PATH {path}{hint})"
    )))
}

enum FileKind {
    Executable,
    Absent,
    NotExecutable(&'static str),
}

fn classify(file: &Path) -> FileKind {
    match std::fs::metadata(file) {
        Err(_) => FileKind::Absent,
        Ok(metadata) if metadata.is_dir() => FileKind::NotExecutable("it is a directory"),
        Ok(metadata) if metadata.permissions().mode() & 0o111 == 0 => {
            FileKind::NotExecutable("it is not executable (chmod +x)")
        }
        Ok(_) => match shebang::encoding_problem(file) {
            Some(reason) => FileKind::NotExecutable(reason),
            None => FileKind::Executable,
        },
    }
}

fn not_found(detail: String) -> NotRunnable {
    NotRunnable {
        code: NOT_FOUND,
        reason: format!("command not found: {detail}"),
    }
}

fn not_executable(file: &Path, reason: &str) -> NotRunnable {
    NotRunnable {
        code: NOT_EXECUTABLE,
        reason: format!("cannot run {}: {reason}", file.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_as_in_a_shell() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("bin");
        let work = dir.path().join("work");
        std::fs::create_dir(&bin).unwrap();
        std::fs::create_dir(&work).unwrap();
        let write_script = |file: &Path, mode| {
            std::fs::write(file, "#!/bin/sh\n").unwrap();
            std::fs::set_permissions(file, PermissionsExt::from_mode(mode)).unwrap();
        };
        write_script(&bin.join("good"), 0o755);
        write_script(&bin.join("plain"), 0o644);
        write_script(&work.join("train.py"), 0o755);
        let path = format!("/absent:{}", bin.display());
        let find = |program| find(program, &path, &work);
        assert_eq!(find("good"), Ok(bin.join("good")));
        assert_eq!(find("./train.py"), Ok(work.join("./train.py")));

        // In a relative or empty entry of `PATH`.
        assert_eq!(super::find("good", "bin", dir.path()), Ok(bin.join("good")));
        assert_eq!(super::find("good", "/absent:", &bin), Ok(bin.join("good")));

        // In `PATH`, but not executable.
        let plain = find("plain").unwrap_err();
        assert_eq!(plain.code, NOT_EXECUTABLE);
        assert!(plain.reason.contains("chmod +x"), "{}", plain.reason);

        // Not in `PATH`.
        let typo = find("trian.py").unwrap_err();
        assert_eq!(typo.code, NOT_FOUND);
        assert_eq!(
            typo.reason,
            format!("command not found: `trian.py` (looked in PATH {path})")
        );
        let reason = find("train.py").unwrap_err().reason;
        assert!(reason.contains("say `./train.py`"), "{reason}");

        // Named by a path.
        assert_eq!(find("./absent").unwrap_err().code, NOT_FOUND);
        assert_eq!(find("/").unwrap_err().code, NOT_EXECUTABLE);
    }
}
