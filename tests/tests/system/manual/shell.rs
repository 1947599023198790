//! A persistent `bash` session, which keeps its variables, directory and background jobs between commands.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use berth_tests::binaries::TestBinaries;
use berth_tests::scratch::ScratchDir;
use berth_tests::wait;

pub(super) struct BashSession {
    bash: Child,
    scratch: ScratchDir,
    command_count: u32,
}

pub(super) struct ShellOutput {
    pub(super) succeeded: bool,
    /// Standard output and standard error, interleaved.
    pub(super) output: String,
}

impl BashSession {
    /// Starts bash in an empty home directory, with the built binaries first in `PATH`.
    pub(super) fn start() -> Self {
        let scratch = ScratchDir::new(None).unwrap();
        let home = scratch.path().join("home");
        std::fs::create_dir(&home).unwrap();
        let berth = TestBinaries::find().unwrap().berth;
        let bin_dir = berth.parent().unwrap();
        let system_path = std::env::var("PATH").unwrap();
        let bash = Command::new("bash")
            .env_clear()
            .env("PATH", format!("{}:{system_path}", bin_dir.display()))
            .env("HOME", &home)
            .env("USER", "reader")
            // Lets `ScratchDir` find and kill any process that a page leaves running.
            .env("BERTH_SCRATCH", scratch.path())
            .current_dir(&home)
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        Self {
            bash,
            scratch,
            command_count: 0,
        }
    }

    /// Runs a command and waits for it. A non-zero exit code is not an error; failing to finish is.
    pub(super) fn run(&mut self, command: &str) -> Result<ShellOutput, String> {
        self.command_count += 1;
        let output_file = format!("output-{}", self.command_count);
        let status_file = format!("status-{}", self.command_count);
        // The final subshell restores `$?` for the next command.
        writeln!(
            self.bash.stdin.as_mut().unwrap(),
            "{{ {command}\n}} < /dev/null > \"$BERTH_SCRATCH/{output_file}\" 2>&1\n\
             status=$?; echo $status > \"$BERTH_SCRATCH/{status_file}\"; (exit $status)"
        )
        .unwrap();

        let dir = self.scratch.path();
        let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
        let status = wait::until_blocking(command, || {
            let status = read(&status_file);
            let is_over = status.ends_with('\n') || self.bash.try_wait().unwrap().is_some();
            is_over.then_some(status)
        })
        .unwrap_or_default();
        let output = read(&output_file);
        // The status is incomplete after a timeout, or if bash itself has exited.
        if !status.ends_with('\n') {
            return Err(format!("`{command}` did not end. It printed:\n{output}"));
        }
        let succeeded = status == "0\n";
        Ok(ShellOutput { succeeded, output })
    }

    /// Writes a file into the shell's current directory.
    pub(super) fn write_file(&mut self, name: &str, text: &str) {
        let directory = self.run("pwd").unwrap().output;
        std::fs::write(format!("{}/{name}", directory.trim_end()), text).unwrap();
    }
}

impl Drop for BashSession {
    fn drop(&mut self) {
        let _ = self.bash.kill();
        let _ = self.bash.wait();
    }
}
