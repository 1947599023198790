//! `berth rsh`: what `mpirun` and others take for `ssh` within a job, where no worker has a server for it.

use berth_client::attach::{once_started, running_attempt, task_of};
use berth_client::lookup::find;
use berth_proto::v1::Begin;

use crate::commands::jobs::steps::beside;
use crate::context::Context;
use crate::failure::{Failure, Outcome};

/// Options of `ssh` that are followed by a value.
const WITH_VALUE: &str = "BbcDEeFIiJLlmOoPpQRSWw";

/// Daemons of MPI on one host would take each other's files.
const OWN_TMPDIR: &str = "export TMPDIR=\"$BERTH_TASK_DIR\"";

/// Runs a command on the worker of this host.
pub(crate) async fn run(context: &Context, args: &[String]) -> Outcome {
    let variable = |name: &str| {
        std::env::var(name).map_err(|_| {
            let hint = "this command works only inside a job; `berth shell ID` works elsewhere";
            Failure::usage(format!("{name} is not set"), hint)
        })
    };
    let (job, hosts) = (variable("BERTH_JOB_ID")?, variable("BERTH_HOSTS")?);
    let Some((host, command)) = parts(args) else {
        return Err(Failure::usage("no host", "as for ssh: HOST COMMAND"));
    };
    let rank = hosts.split(',').position(|known| known == host);
    let rank = rank.ok_or_else(|| {
        let hint = format!("the workers' hosts are {hosts}");
        Failure::usage(format!("no worker of job {job} is on `{host}`"), hint)
    })?;
    let client = context.client_in(&job)?;
    crate::step::outage::outlast(&client);
    let rank = u32::try_from(rank).unwrap_or(u32::MAX);
    let job = once_started(&client, find(&client, &job).await?, Some(rank)).await?;
    let attempt = running_attempt(&job)?;
    let begin = Begin {
        command: match command.is_empty() {
            true => Vec::new(),
            // `ssh` joins the words, too, and leaves them to a shell.
            false => {
                let line = format!("{OWN_TMPDIR}; {}", command.join(" "));
                vec!["sh".to_owned(), "-c".to_owned(), line]
            }
        },
        ..Begin::default()
    };
    beside(context, &client, task_of(&job, attempt, rank), begin, false).await
}

/// The host, without the name of a user, and the command. Options may stand before and behind the host.
fn parts(args: &[String]) -> Option<(&str, &[String])> {
    let (host, rest) = behind_options(args)?.split_first()?;
    let host = host
        .rsplit_once('@')
        .map_or(host.as_str(), |(_, host)| host);
    Some((host, behind_options(rest)?))
}

fn behind_options(args: &[String]) -> Option<&[String]> {
    let mut rest = args;
    while let [option, after @ ..] = rest
        && let Some(letters) = option.strip_prefix('-')
    {
        // `-p 22` has its value behind it, and `-p22` within.
        let takes = letters.find(|letter| WITH_VALUE.contains(letter));
        let is_apart = takes.is_some_and(|at| at + 1 == letters.len());
        rest = after.get(usize::from(is_apart)..)?;
    }
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_is_found_behind_the_options_of_ssh() {
        for (line, host, command) in [
            ("n1 hostname", "n1", "hostname"),
            ("-x -p 22 n1 a -b c", "n1", "a -b c"),
            (
                "-o BatchMode=yes -xp22 ada@10.0.0.1 true",
                "10.0.0.1",
                "true",
            ),
            ("-l ada n1", "n1", ""),
            ("n1 -o BatchMode=yes -x true -o", "n1", "true -o"),
        ] {
            let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let (found, rest) = parts(&args).unwrap();
            assert_eq!((found, rest.join(" ").as_str()), (host, command), "{line}");
        }
        assert!(parts(&["-p".to_owned()]).is_none());
    }
}
