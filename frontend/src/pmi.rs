//! The server for both versions of MPICH's process management interface: for `srun --mpi=pmi2` and for the launcher `pmi`.
//!
//! The first has lines of `name=value` with spaces between them. The second has `name=value;` behind a length of six characters.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use berth_proto::v1::{TaskPlan, from_tasks};

/// Serves the tasks of a step on one node, or all tasks of a gang.
pub struct Server {
    /// The name of the key-value space.
    pub name: String,
    /// Tasks on all nodes, and on this one.
    pub size: usize,
    local: usize,
    /// Carries fences and aborts to the step's caller. A gang has one server, and needs none.
    upstream: Option<fn(from_tasks::Kind)>,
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

impl Server {
    /// A server for all `size` ranks of a gang.
    pub fn of_gang(size: usize) -> Self {
        Self {
            name: "berth".to_owned(),
            size,
            local: size,
            upstream: None,
            tables: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    /// A server for one host of a step, which reaches the others through `upstream`.
    pub fn of_step(plan: &TaskPlan, upstream: fn(from_tasks::Kind)) -> Self {
        let size = plan.nodes_by_rank.len();
        let all = [
            ("PMI_process_mapping", mapping(&plan.nodes_by_rank)),
            ("universeSize", size.to_string()),
        ];
        Self {
            name: format!("{}.{}", plan.job, plan.step),
            size,
            local: plan.tasks.len(),
            upstream: Some(upstream),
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
        let before = tables.fences;
        tables.waiting += 1;
        if tables.waiting == self.local {
            tables.waiting = 0;
            let new = std::mem::take(&mut tables.new);
            match self.upstream {
                Some(tell) => tell(from_tasks::Kind::Fence(new.into())),
                None => {
                    tables.fences += 1;
                    self.changed.notify_all();
                }
            }
        }
        drop(
            self.changed
                .wait_while(tables, |tables| tables.fences == before),
        );
    }

    /// Ends a barrier, with the data that all hosts have put.
    pub fn release(&self, data: &[u8]) {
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
    pub fn serve(&self, rank: u32, mut stream: impl Read + Write + Copy) -> Option<()> {
        let mut from = BufReader::new(stream);
        loop {
            let mut line = String::new();
            from.read_line(&mut line).ok().filter(|bytes| *bytes > 0)?;
            let answer = self.first_version(&line)? + "\n";
            stream.write_all(answer.as_bytes()).ok()?;
            if answer.starts_with("cmd=response_to_init rc=0 pmi_version=2") {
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
        let is_gang = self.upstream.is_none();
        Some(match said("cmd")? {
            "initack" => format!(
                "cmd=initack rc=0\ncmd=set size={}\ncmd=set rank={}\ncmd=set debug=0",
                self.size,
                said("pmiid")?
            ),
            // The second version needs to know which ranks share a node.
            "init" if is_gang => {
                "cmd=response_to_init rc=0 pmi_version=1 pmi_subversion=1".to_owned()
            }
            "init" => format!(
                "cmd=response_to_init rc=0 pmi_version={} pmi_subversion={}",
                said("pmi_version")?,
                said("pmi_subversion")?
            ),
            "get_maxes" => {
                // The limits of MPICH's own server, and of Slurm's.
                let bytes = if is_gang { 4_096 } else { 1_024 };
                format!("cmd=maxes rc=0 kvsname_max=256 keylen_max=64 vallen_max={bytes}")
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
            "finalize" => {
                // A gang's server ends with the first rank, which must not leave while others wait for an answer.
                if is_gang {
                    self.fence();
                }
                "cmd=finalize_ack rc=0".to_owned()
            }
            "abort" => return self.abort(said("exitcode")),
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
            "abort" => return self.abort(None),
            _ => answer = "rc=-1;errmsg=not supported;".to_owned(),
        }
        let thread = said("thrid")
            .map(|id| format!("thrid={id};"))
            .unwrap_or_default();
        Some(format!("cmd={command}-response;{thread}{answer}").replace('\u{1}', ";;"))
    }

    /// Without a caller to tell, the task ends by itself, and its gang with it.
    fn abort(&self, code: Option<&str>) -> Option<String> {
        self.upstream?(from_tasks::Kind::Abort(
            code.and_then(|code| code.parse().ok()).unwrap_or(1),
        ));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::Server;

    #[test]
    fn the_ranks_of_a_gang_find_each_other_and_leave_together() {
        let server = Server::of_gang(2);
        let ask = |line: &str| server.first_version(line).unwrap();
        assert!(ask("cmd=initack pmiid=1").contains("cmd=set size=2\ncmd=set rank=1\n"));
        assert!(ask("cmd=put kvsname=berth key=P0 value=tcp#10.0.0.1$5").contains("rc=0"));
        for line in ["cmd=barrier_in", "cmd=finalize"] {
            std::thread::scope(|scope| {
                let first = scope.spawn(|| ask(line));
                while server.tables().waiting == 0 {
                    assert!(!first.is_finished(), "{line}");
                    std::thread::yield_now();
                }
                assert_eq!(ask(line), first.join().unwrap());
            });
        }
        assert!(ask("cmd=get kvsname=berth key=P0").ends_with("value=tcp#10.0.0.1$5"));
        assert!(ask("cmd=get kvsname=berth key=P1").contains("rc=1"));
        assert!(ask("cmd=spawn nprocs=2").contains("rc=-1"));
        assert_eq!(server.first_version("cmd=abort exitcode=3"), None);
        assert_eq!(server.first_version("nonsense"), None);
    }

    #[test]
    fn ranks_are_mapped_as_mpich_reads_it() {
        assert_eq!(super::mapping(&[0, 0, 1, 1, 2]), "(vector,(0,2,2),(2,1,1))");
        assert_eq!(super::mapping(&[0, 1, 0, 1]), "(vector,(0,2,1),(0,2,1))");
    }
}
