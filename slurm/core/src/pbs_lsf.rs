//! `#PBS` and `#BSUB` directives as options of `sbatch`. One without a counterpart is refused.

use crate::options::{Options, Table};
use crate::{Refusal, script};

/// Each letter under the name of its counterpart, if it has a direct one.
const PBS: Table = Table {
    name: "sbatch",
    working: &["begin,a= account,A= chdir,d= chdir,w= error,e= hold,h array,J= array,t= resources,l= mail,m= mail-user,M= job-name,N=
        output,o= partition,q= rerun,r= variables,v= attributes,W= join,j= everything,V quiet,z"],
    harmless: &[],
    refused: &[],
    has_command: false,
};
const BSUB: Table = Table {
    working: &[
        "chdir= error,e= job-name,J= nodelist,m= mem-per-cpu,M= ntasks,n= output,o= partition,q= runtime,W= exclusive,x",
    ],
    ..PBS
};

fn unknown(what: &str) -> Refusal {
    Refusal::new(format!(
        "Berth cannot translate `{what}`: write it as #SBATCH, or give --ignore-pbs"
    ))
}

/// The options that these directives stand for.
pub(crate) fn options(lines: &[String]) -> Result<Options, Refusal> {
    let mut all = Options::default();
    for line in lines {
        let (table, text) = match line.strip_prefix("#PBS") {
            Some(text) => (PBS, text.to_owned()),
            None => (
                BSUB,
                line.trim_start_matches("#BSUB")
                    .replace(" -cwd ", " --chdir "),
            ),
        };
        let read = table.read(&script::words(&text)?).ok();
        let (given, _) = read
            .filter(|(_, rest)| rest.is_empty())
            .ok_or_else(|| unknown(line))?;
        for (name, value) in given.by_name() {
            all = match name {
                "resources" => given.list(name).into_iter().try_fold(all, resource),
                _ => option(all, name, value),
            }
            .ok_or_else(|| unknown(line))?;
        }
    }
    Ok(all)
}

fn option(all: Options, name: &'static str, value: &str) -> Option<Options> {
    Some(match (name, value) {
        ("everything", _) | ("join", "oe") => all,
        ("join", _) => return None,
        // LSF names an array so.
        ("job-name", _) if value.contains('[') => return None,
        ("rerun", "n") => all.with("no-requeue", ""),
        ("rerun", _) => all.with("requeue", ""),
        ("variables", _) => all.with("export", &format!("ALL,{value}")),
        ("attributes", _) => all.with("dependency", value.strip_prefix("depend=")?),
        ("runtime", _) if value.contains(':') => all.with("time", &format!("{value}:00")),
        ("runtime", _) => all.with("time", value),
        ("mail", _) => {
            let kinds = [('a', "FAIL"), ('b', "BEGIN"), ('e', "END")].into_iter();
            kinds
                .filter(|(letter, _)| value.contains(*letter))
                .fold(all, |all, (_, kind)| all.with("mail-type", kind))
        }
        _ => all.with(name, value),
    })
}

/// One item of `#PBS -l`.
fn resource(all: Options, item: &str) -> Option<Options> {
    match item.split_once('=')? {
        // PBS counts a bare number in seconds.
        ("walltime", time) if !time.contains(':') => {
            return Some(all.with("time", &format!("0:{time}")));
        }
        ("walltime", time) => return Some(all.with("time", time)),
        _ => {}
    }
    item.split([':', '+']).try_fold(all, |all, part| {
        let (key, value) = part.split_once('=')?;
        Some(match key {
            "nodes" | "select" => all.with("nodes", value),
            "ppn" => {
                let tasks = all
                    .number::<u32>("nodes")
                    .ok()??
                    .checked_mul(value.parse().ok()?)?;
                all.with("ntasks", &tasks.to_string())
            }
            "mpiprocs" => all.with("ntasks-per-node", value),
            "ncpus" => all.with("mincpus", value),
            "gpus" | "ngpus" => all.with("gpus-per-node", value),
            "mem" => all.with("mem", value),
            "pmem" => all.with("mem-per-cpu", value),
            "file" => all.with("tmp", value),
            "nice" => all.with("nice", value),
            _ => return None,
        })
    })
}
