//! Who waits for more from a pipe, as far as `/proc` tells without the right to trace.

use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::process::Pid;

use crate::task::directories::entries;

/// Processes that surely wait for this pipe: their main thread sleeps in a read of a pipe, and they read no other. One that polls, or
/// reads on another thread, is not among them: it may have work that needs no input.
pub(super) fn blocked_on(pipe: impl AsFd) -> Vec<Pid> {
    let Ok(pipe) = rustix::fs::fstat(pipe) else {
        return Vec::new();
    };
    let waits = |process: &Path| {
        let text = |name| std::fs::read_to_string(process.join(name)).unwrap_or_default();
        let sleeps_in = text("wchan");
        // podman reads ahead for its container, whatever the program in it does.
        (sleeps_in.ends_with("pipe_read") || sleeps_in == "pipe_wait_readable")
            && text("comm") != "podman\n"
            && reads_only(process, (pipe.st_dev, pipe.st_ino))
    };
    let numbered = entries(Path::new("/proc")).filter_map(|process| {
        let pid = Pid::from_raw(process.file_name()?.to_str()?.parse().ok()?)?;
        waits(&process).then_some(pid)
    });
    numbered.collect()
}

fn reads_only(process: &Path, pipe: (u64, u64)) -> bool {
    let mut read = entries(&process.join("fd"))
        // The link's mode says how the file is open.
        .filter(|link| link.symlink_metadata().is_ok_and(|l| l.mode() & 0o400 != 0))
        .filter_map(|link| link.metadata().ok())
        .filter(|file| file.file_type().is_fifo())
        .map(|file| (file.dev(), file.ino()))
        .peekable();
    read.peek().is_some() && read.all(|other| other == pipe)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_reader_of_the_pipe_is_found_and_one_of_another_is_not() {
        let (reader, writer) = std::io::pipe().unwrap();
        let start = |script: &str, stderr: Stdio| {
            let mut command = Command::new("sh");
            command.args(["-c", script]).stderr(stderr);
            command.stdin(reader.try_clone().unwrap());
            let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
            let mut out = BufReader::new(child.stdout.as_mut().unwrap());
            out.read_line(&mut String::new()).unwrap();
            child
        };
        let (other, other_writer) = std::io::pipe().unwrap();
        // As a shell in `$(…)`: it has the pipe, and waits for another.
        let mut elsewhere = start("exec 3<&0 <&2; echo up; read line", other.into());
        let mut here = start("echo up; read line", Stdio::null());
        let deadline = Instant::now() + Duration::from_secs(60);
        while blocked_on(&writer).is_empty() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert_eq!(blocked_on(&writer), [Pid::from_child(&here)]);
        drop((writer, other_writer));
        here.wait().unwrap();
        elsewhere.wait().unwrap();
    }
}
