//! `berth-agent script`: sets up a batch script's login environment, resource limits and stdin, and then execs it.
//!
//! This wrapper is the task's first process, so it has the job's account and cgroup. Scripts that need none of this
//! start without it.

use std::fs::File;
use std::io::{self, Error, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use berth_types::slurm_job::LOGIN_VARIABLE;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::launch::plan::Env;
use crate::launch::slurm::{BASH_ENV, JOB_BASH_ENV};

/// The variable with the script's process id.
pub(crate) const TASK_PID: &str = "SLURM_TASK_PID";
/// Time limit for the login shell, as in Slurm.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(120);
const LOGIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Separates what profiles print from the variables.
const ENV_SEPARATOR: &str = "berth-login-environment";
/// Variables that describe the login shell's own process.
const SHELL_LOCAL_VARS: [&str; 4] = ["_", "PWD", "OLDPWD", "SHLVL"];

/// The arguments of `berth-agent script`.
#[derive(Debug, clap::Args)]
pub struct ScriptOptions {
    /// The file for standard input.
    #[arg(long)]
    input: Option<PathBuf>,
    /// A variable that only has the node's default, which the login environment replaces.
    #[arg(long)]
    default: Vec<String>,
    /// The script and its arguments.
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

/// Execs the script. Returns only on failure.
pub fn run(options: &ScriptOptions) -> io::Result<std::convert::Infallible> {
    let mut env = Env::from_iter(std::env::vars());
    let mut warnings = Vec::new();
    if env.get(LOGIN_VARIABLE).is_some_and(|value| value == "1") {
        match login_env(&env) {
            Ok(login) => merge_login_env(&mut env, login, &options.default),
            Err(error) => warnings.push(format!(
                "the script runs without the login environment: {error}"
            )),
        }
    }
    let mut script = Command::new(&options.command[0]);
    // The submitter's resource limits arrive as variables, which the script should not see.
    warnings.extend(berth_host::limits::apply(&mut script, |name| {
        env.remove(name)
    }));
    for warning in warnings {
        writeln!(io::stderr(), "berth: warning: {warning}")?;
    }

    if let Some(path) = &options.input {
        let input = File::open(path)
            .map_err(|error| Error::other(format!("cannot read {}: {error}", path.display())))?;
        script.stdin(input);
    }
    env.insert(TASK_PID.to_owned(), std::process::id().to_string());
    let error = script
        .args(&options.command[1..])
        .env_clear()
        .envs(env)
        .exec();
    Err(Error::other(format!(
        "cannot run the script; check its `#!` line: {error}"
    )))
}

/// Merges the login environment into `env`. Variables set by the submitter or the job take precedence; those named in
/// `defaults` hold only the node's default, and do not.
fn merge_login_env(env: &mut Env, login: Env, defaults: &[String]) {
    for (name, value) in login {
        if SHELL_LOCAL_VARS.contains(&name.as_str()) {
            continue;
        }
        let Some(current) = env.get_mut(&name) else {
            env.insert(name, value);
            continue;
        };
        if name == BASH_ENV {
            // `BASH_ENV` must keep naming Berth's own start-up file, which sources this one in turn.
            env.entry(JOB_BASH_ENV.to_owned()).or_insert(value);
        } else if defaults.contains(&name) {
            *current = match name.as_str() {
                "PATH" => merge_paths(current, &value),
                _ => value,
            };
        }
    }
}

/// Keeps the node's first directory, which has Slurm's commands, in front, and puts its other directories last.
fn merge_paths(node_path: &str, login_path: &str) -> String {
    let mut node_dirs = node_path.split(':');
    let front = node_dirs.next().into_iter().chain(login_path.split(':'));
    let back = node_dirs.filter(|dir| !login_path.split(':').any(|login_dir| login_dir == *dir));
    front.chain(back).collect::<Vec<_>>().join(":")
}

/// The variables of a login shell, started as `su -` starts it.
fn login_env(task_env: &Env) -> io::Result<Env> {
    let shell = match berth_accounts::lookup_by_uid(rustix::process::geteuid().as_raw()) {
        Ok(Some(account)) if account.shell.ends_with("sh") => account.shell,
        // Sites keep users off their nodes with a shell such as `nologin`.
        _ => "/bin/bash".to_owned(),
    };
    let home = task_env.get("HOME").filter(|home| Path::new(home).is_dir());
    // Not a pipe, which a daemon that a profile starts would hold open.
    let mut output = File::from(memfd_create("login", MemfdFlags::CLOEXEC)?);
    let mut child = Command::new(&shell)
        // A leading `-` in its name makes a shell a login shell.
        .arg0(format!("-{}", shell.rsplit('/').next().unwrap_or_default()))
        .args(["-c", &format!("echo {ENV_SEPARATOR}; exec /usr/bin/env -0")])
        .env_clear()
        .envs(
            ["HOME", "USER", "LOGNAME"]
                .into_iter()
                .filter_map(|name| task_env.get_key_value(name)),
        )
        .env("SHELL", &shell)
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .current_dir(home.map_or("/", String::as_str))
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(Stdio::null())
        .spawn()?;
    wait_for_login(&mut child, &shell)?;

    let mut printed = Vec::new();
    output.rewind()?;
    output.read_to_end(&mut printed)?;
    let printed = String::from_utf8_lossy(&printed);
    let (_, variables) = printed
        .split_once(&format!("{ENV_SEPARATOR}\n"))
        .ok_or_else(|| Error::other(format!("a profile made {shell} exit")))?;
    Ok(variables
        .split('\0')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect())
}

fn wait_for_login(child: &mut Child, shell: &str) -> io::Result<()> {
    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > LOGIN_TIMEOUT {
            child.kill()?;
            child.wait()?;
            let message = format!("{shell} took longer than {LOGIN_TIMEOUT:?}");
            return Err(Error::other(message));
        }
        std::thread::sleep(LOGIN_POLL_INTERVAL);
    }
    Ok(())
}
