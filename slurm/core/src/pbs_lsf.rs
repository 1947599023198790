//! Translates `#PBS` and `#BSUB` directives into `sbatch` options. A directive without a counterpart is rejected.

use crate::options::{OptionTable, SlurmOptions};
use crate::{SlurmError, script};

/// The `#PBS` flags. Each is listed under the name of its `sbatch` counterpart, if it has a direct one.
const PBS_OPTIONS: OptionTable = OptionTable {
    name: "sbatch",
    supported: &["begin,a= account,A= chdir,d= chdir,w= error,e= hold,h array,J= array,t= resources,l= mail,m= mail-user,M= job-name,N=
        output,o= partition,q= rerun,r= variables,v= attributes,W= join,j= everything,V quiet,z"],
    ignored: &[],
    rejected: &[],
    has_command: false,
};
const BSUB_OPTIONS: OptionTable = OptionTable {
    supported: &[
        "chdir= error,e= job-name,J= nodelist,m= mem-per-cpu,M= ntasks,n= output,o= partition,q= runtime,W= exclusive,x",
    ],
    ..PBS_OPTIONS
};

fn untranslatable(directive: &str) -> SlurmError {
    SlurmError::new(format!(
        "Berth cannot translate `{directive}`: write it as #SBATCH, or give --ignore-pbs"
    ))
}

pub(crate) fn translate_directives(lines: &[String]) -> Result<SlurmOptions, SlurmError> {
    let mut options = SlurmOptions::default();
    for line in lines {
        let (table, text) = match line.strip_prefix("#PBS") {
            Some(text) => (PBS_OPTIONS, text.to_owned()),
            None => (
                BSUB_OPTIONS,
                line.trim_start_matches("#BSUB")
                    .replace(" -cwd ", " --chdir "),
            ),
        };
        let parsed = table.parse(&script::split_words(&text)?).ok();
        let (directive, _) = parsed
            .filter(|(_, rest)| rest.is_empty())
            .ok_or_else(|| untranslatable(line))?;
        for (name, value) in directive.by_name() {
            options = match name {
                "resources" => directive
                    .list(name)
                    .into_iter()
                    .try_fold(options, translate_pbs_resource),
                _ => translate_option(options, name, value),
            }
            .ok_or_else(|| untranslatable(line))?;
        }
    }
    Ok(options)
}

fn translate_option(
    options: SlurmOptions,
    name: &'static str,
    value: &str,
) -> Option<SlurmOptions> {
    Some(match (name, value) {
        ("everything", _) | ("join", "oe") => options,
        ("join", _) => return None,
        // LSF declares a job array with brackets in the job name.
        ("job-name", _) if value.contains('[') => return None,
        ("rerun", "n") => options.with("no-requeue", ""),
        ("rerun", _) => options.with("requeue", ""),
        ("variables", _) => options.with("export", &format!("ALL,{value}")),
        ("attributes", _) => options.with("dependency", value.strip_prefix("depend=")?),
        ("runtime", _) if value.contains(':') => options.with("time", &format!("{value}:00")),
        ("runtime", _) => options.with("time", value),
        ("mail", _) => {
            let kinds = [('a', "FAIL"), ('b', "BEGIN"), ('e', "END")].into_iter();
            kinds
                .filter(|(letter, _)| value.contains(*letter))
                .fold(options, |options, (_, kind)| {
                    options.with("mail-type", kind)
                })
        }
        _ => options.with(name, value),
    })
}

/// Translates one item of `#PBS -l`.
fn translate_pbs_resource(options: SlurmOptions, item: &str) -> Option<SlurmOptions> {
    match item.split_once('=')? {
        // PBS counts a bare number in seconds.
        ("walltime", time) if !time.contains(':') => {
            return Some(options.with("time", &format!("0:{time}")));
        }
        ("walltime", time) => return Some(options.with("time", time)),
        _ => {}
    }
    item.split([':', '+']).try_fold(options, |options, part| {
        let (key, value) = part.split_once('=')?;
        Some(match key {
            "nodes" | "select" => options.with("nodes", value),
            "ppn" => {
                let tasks = options
                    .number::<u32>("nodes")
                    .ok()??
                    .checked_mul(value.parse().ok()?)?;
                options.with("ntasks", &tasks.to_string())
            }
            "mpiprocs" => options.with("ntasks-per-node", value),
            "ncpus" => options.with("mincpus", value),
            "gpus" | "ngpus" => options.with("gpus-per-node", value),
            "mem" => options.with("mem", value),
            "pmem" => options.with("mem-per-cpu", value),
            "file" => options.with("tmp", value),
            "nice" => options.with("nice", value),
            _ => return None,
        })
    })
}
