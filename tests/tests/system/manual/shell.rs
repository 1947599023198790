//! A reader's shell: one `bash` that keeps its variables, its directory and its background jobs from command to command.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use berth_tests::binaries::Programs;
use berth_tests::scratch::Scratch;
use berth_tests::wait;

pub(super) struct Shell {
    bash: Child,
    scratch: Scratch,
    commands: u32,
}

pub(super) struct Ran {
    pub(super) succeeded: bool,
    /// Standard output and standard error, as a terminal mixes them.
    pub(super) output: String,
}

impl Shell {
    /// In an empty home, with the programs that were built first in `PATH`.
    pub(super) fn start() -> Self {
        let scratch = Scratch::new(None).unwrap();
        let home = scratch.path().join("home");
        std::fs::create_dir(&home).unwrap();
        let berth = Programs::find().unwrap().berth;
        let (built, others) = (berth.parent().unwrap(), std::env::var("PATH").unwrap());
        let bash = Command::new("bash")
            .env_clear()
            .env("PATH", format!("{}:{others}", built.display()))
            .env("HOME", &home)
            .env("USER", "reader")
            // By this, `Scratch` finds and ends whatever a page leaves running.
            .env("BERTH_SCRATCH", scratch.path())
            .current_dir(&home)
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        Self {
            bash,
            scratch,
            commands: 0,
        }
    }

    pub(super) fn run(&mut self, command: &str) -> Result<Ran, String> {
        self.commands += 1;
        let [output, status] = ["output", "status"].map(|name| format!("{name}-{}", self.commands));
        // The last part leaves `$?` as the command left it.
        writeln!(
            self.bash.stdin.as_mut().unwrap(),
            "{{ {command}\n}} < /dev/null > \"$BERTH_SCRATCH/{output}\" 2>&1\n\
             status=$?; echo $status > \"$BERTH_SCRATCH/{status}\"; (exit $status)"
        )
        .unwrap();
        let read = |name| std::fs::read_to_string(self.scratch.path().join(name));
        let status = wait::blocking(command, || match read(&status) {
            Ok(status) if status.ends_with('\n') => Some(Some(status)),
            _ => self.bash.try_wait().unwrap().map(|_| None),
        });
        let output = read(&output).unwrap_or_default();
        let Ok(Some(status)) = status else {
            return Err(format!("`{command}` does not end. It printed:\n{output}"));
        };
        let succeeded = status == "0\n";
        Ok(Ran { succeeded, output })
    }

    /// Writes a file into the shell's current directory.
    pub(super) fn save(&mut self, name: &str, text: &str) {
        let directory = self.run("pwd").unwrap().output;
        std::fs::write(format!("{}/{name}", directory.trim_end()), text).unwrap();
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.bash.kill();
        let _ = self.bash.wait();
    }
}
