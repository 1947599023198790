//! `--mpi=pmi2`: both versions of MPICH's process management interface, over the socket that `PMI_FD` names.
//!
//! The first has lines of `name=value` with spaces between them. The second has `name=value;` behind a length of six characters.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use berth_proto::v1::{TaskPlan, from_tasks};

use super::tell;

/// What the tasks of one node have in common.
pub(crate) struct Node {
    pub(super) name: String,
    /// Tasks on all nodes, and on this one.
    pub(super) size: usize,
    local: usize,
    tables: Mutex<Tables>,
    changed: Condvar,
}

#[derive(Default)]
struct Tables {
    all: HashMap<String, String>,
    of_node: HashMap<String, String>,
    /// What was put here since the last fence: each key and value ends with NUL.
    new: String,
    waiting: usize,
    fences: u64,
}

/// Which ranks share a node, in MPICH's notation: from which node, on how many, so many each.
fn mapping(nodes_by_rank: &[u32]) -> String {
    let mut blocks: Vec<(u32, u32, usize)> = Vec::new();
    for run in nodes_by_rank.chunk_by(u32::eq) {
        match blocks.last_mut() {
            Some((first, nodes, each)) if *first + *nodes == run[0] && *each == run.len() => {
                *nodes += 1
            }
            _ => blocks.push((run[0], 1, run.len())),
        }
    }
    let blocks = blocks
        .iter()
        .map(|(first, nodes, each)| format!(",({first},{nodes},{each})"));
    format!("(vector{})", blocks.collect::<String>())
}

impl Node {
    pub(super) fn new(plan: &TaskPlan) -> Self {
        let size = plan.nodes_by_rank.len();
        let all = [
            ("PMI_process_mapping", mapping(&plan.nodes_by_rank)),
            ("universeSize", size.to_string()),
        ];
        Self {
            name: format!("{}.{}", plan.job, plan.step),
            size,
            local: plan.tasks.len(),
            tables: Mutex::new(Tables {
                all: all.map(|(key, value)| (key.to_owned(), value)).into(),
                ..Tables::default()
            }),
            changed: Condvar::new(),
        }
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put(&self, key: &str, value: &str) {
        let mut tables = self.tables();
        tables.all.insert(key.to_owned(), value.to_owned());
        tables.new.extend([key, "\0", value, "\0"]);
    }

    fn fence(&self) {
        let mut tables = self.tables();
        tables.waiting += 1;
        if tables.waiting == self.local {
            tables.waiting = 0;
            tell(
                0,
                from_tasks::Kind::Fence(std::mem::take(&mut tables.new).into()),
            );
        }
        let before = tables.fences;
        drop(
            self.changed
                .wait_while(tables, |tables| tables.fences == before),
        );
    }

    pub(super) fn release(&self, data: &[u8]) {
        let (text, mut tables) = (String::from_utf8_lossy(data), self.tables());
        let words = Vec::from_iter(text.split_terminator('\0').map(str::to_owned));
        tables.all.extend(
            words
                .as_chunks()
                .0
                .iter()
                .map(|[key, value]| (key.clone(), value.clone())),
        );
        tables.fences += 1;
        self.changed.notify_all();
    }

    /// Until the task closes its side.
    pub(super) fn serve(&self, rank: u32, mut stream: &UnixStream) -> Option<()> {
        let mut from = BufReader::new(stream);
        loop {
            let mut line = String::new();
            from.read_line(&mut line).ok().filter(|bytes| *bytes > 0)?;
            writeln!(stream, "{}", self.first_version(&line)?).ok()?;
            if line.contains("pmi_version=2") {
                break;
            }
        }
        loop {
            let mut length = [0; 6];
            from.read_exact(&mut length).ok()?;
            let mut text = vec![0; std::str::from_utf8(&length).ok()?.trim().parse().ok()?];
            from.read_exact(&mut text).ok()?;
            let answer = self.second_version(rank, &String::from_utf8_lossy(&text))?;
            stream
                .write_all(format!("{:<6}{answer}", answer.len()).as_bytes())
                .ok()?;
        }
    }

    fn first_version(&self, line: &str) -> Option<String> {
        let said = |name: &str| {
            line.split_whitespace()
                .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        };
        Some(match said("cmd")? {
            "init" => format!(
                "cmd=response_to_init rc=0 pmi_version={} pmi_subversion={}",
                said("pmi_version")?,
                said("pmi_subversion")?
            ),
            "get_maxes" => {
                "cmd=maxes rc=0 kvsname_max=256 keylen_max=64 vallen_max=1024".to_owned()
            }
            "get_appnum" => "cmd=appnum rc=0 appnum=0".to_owned(),
            "get_my_kvsname" => format!("cmd=my_kvsname rc=0 kvsname={}", self.name),
            "get_universe_size" => format!("cmd=universe_size rc=0 size={}", self.size),
            "put" => {
                self.put(said("key")?, said("value")?);
                "cmd=put_result rc=0".to_owned()
            }
            "get" => match self.tables().all.get(said("key")?) {
                Some(value) => format!("cmd=get_result rc=0 value={value}"),
                None => "cmd=get_result rc=1".to_owned(),
            },
            "barrier_in" => {
                self.fence();
                "cmd=barrier_out rc=0".to_owned()
            }
            "finalize" => "cmd=finalize_ack rc=0".to_owned(),
            "abort" => return abort(said("exitcode")),
            other => format!("cmd={other}_result rc=-1 msg=not_supported"),
        })
    }

    fn second_version(&self, rank: u32, text: &str) -> Option<String> {
        // `;;` stands for `;` in a value, which goes back as it came.
        let text = text.replace(";;", "\u{1}");
        let said = |name: &str| {
            text.split(';')
                .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
        };
        let found = |value: Option<&String>| {
            value.map_or("rc=0;found=FALSE;".to_owned(), |value| {
                format!("rc=0;found=TRUE;value={value};")
            })
        };
        let command = said("cmd")?;
        let mut answer = "rc=0;".to_owned();
        match command {
            "fullinit" => {
                answer += &format!(
                    "pmi-version=2;pmi-subversion=0;rank={rank};size={};appnum=0;debugged=FALSE;pmiverbose=FALSE;",
                    self.size
                )
            }
            "job-getid" => answer += &format!("jobid={};", self.name),
            "kvs-put" => self.put(said("key")?, said("value")?),
            "kvs-fence" => self.fence(),
            "kvs-get" | "info-getjobattr" => answer = found(self.tables().all.get(said("key")?)),
            "info-putnodeattr" => {
                self.tables()
                    .of_node
                    .insert(said("key")?.to_owned(), said("value")?.to_owned());
                self.changed.notify_all();
            }
            "info-getnodeattr" => {
                let (key, waits) = (said("key")?, said("wait") == Some("TRUE"));
                let tables = self
                    .changed
                    .wait_while(self.tables(), |tables| {
                        waits && !tables.of_node.contains_key(key)
                    })
                    .ok()?;
                answer = found(tables.of_node.get(key));
            }
            "finalize" => {}
            "abort" => return abort(None),
            _ => answer = "rc=-1;errmsg=not supported;".to_owned(),
        }
        let thread = said("thrid")
            .map(|id| format!("thrid={id};"))
            .unwrap_or_default();
        Some(format!("cmd={command}-response;{thread}{answer}").replace('\u{1}', ";;"))
    }
}

fn abort(code: Option<&str>) -> Option<String> {
    tell(
        0,
        from_tasks::Kind::Abort(code.and_then(|code| code.parse().ok()).unwrap_or(1)),
    );
    None
}

#[cfg(test)]
mod tests {
    #[test]
    fn ranks_are_mapped_as_mpich_reads_it() {
        assert_eq!(super::mapping(&[0, 0, 1, 1, 2]), "(vector,(0,2,2),(2,1,1))");
        assert_eq!(super::mapping(&[0, 1, 0, 1]), "(vector,(0,2,1),(0,2,1))");
    }
}
