//! `berth pmi`: how programs of MPICH and its relatives find each other where each of them is a task.
//!
//! It speaks the first version of their process management interface (PMI-1), over the port that `PMI_PORT` names. Each program
//! puts its address into a common table, waits for the others, and looks theirs up.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;

use crate::failure::{Failure, Outcome};

/// What MPICH's own servers allow.
const MAXES: &str = "cmd=maxes kvsname_max=256 keylen_max=64 vallen_max=4096";
/// Name of the only table.
const TABLE: &str = "berth";

/// What the programs have in common.
#[derive(Debug)]
struct World {
    size: usize,
    table: Mutex<HashMap<String, String>>,
    barrier: Barrier,
    /// This server ends with the first rank, which must not leave while others wait for an answer.
    leaving: Barrier,
}

impl World {
    fn new(size: usize) -> Self {
        Self {
            size,
            table: Mutex::default(),
            barrier: Barrier::new(size),
            leaving: Barrier::new(size),
        }
    }

    /// The answer to a line. `None` ends the connection.
    async fn answer(&self, line: &str) -> Option<String> {
        let said = |name: &str| {
            let mut words = line.split_whitespace();
            words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
        };
        let text = match said("cmd")? {
            "initack" => {
                let (size, rank) = (self.size, said("pmiid")?);
                format!(
                    "cmd=initack rc=0\ncmd=set size={size}\ncmd=set rank={rank}\ncmd=set debug=0"
                )
            }
            "init" => "cmd=response_to_init pmi_version=1 pmi_subversion=1 rc=0".to_owned(),
            "get_maxes" => MAXES.to_owned(),
            "get_appnum" => "cmd=appnum appnum=0".to_owned(),
            "get_my_kvsname" => format!("cmd=my_kvsname kvsname={TABLE}"),
            "get_universe_size" => format!("cmd=universe_size size={}", self.size),
            "put" => {
                let mut table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
                table.insert(said("key")?.to_owned(), said("value")?.to_owned());
                "cmd=put_result rc=0 msg=success".to_owned()
            }
            "get" => {
                let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
                match table.get(said("key")?) {
                    Some(value) => format!("cmd=get_result rc=0 msg=success value={value}"),
                    None => "cmd=get_result rc=-1 msg=key_not_found value=unknown".to_owned(),
                }
            }
            "barrier_in" => {
                self.barrier.wait().await;
                "cmd=barrier_out rc=0".to_owned()
            }
            "finalize" => {
                self.leaving.wait().await;
                "cmd=finalize_ack rc=0".to_owned()
            }
            // The program ends by itself, and with it the job.
            "abort" => return None,
            other => format!("cmd={other}_result rc=-1 msg=not_supported"),
        };
        Some(text + "\n")
    }

    async fn serve(&self, stream: TcpStream) -> std::io::Result<()> {
        let (from, mut to) = stream.into_split();
        let mut lines = BufReader::new(from).lines();
        while let Some(line) = lines.next_line().await? {
            let Some(answer) = self.answer(&line).await else {
                return Ok(());
            };
            to.write_all(answer.as_bytes()).await?;
        }
        Ok(())
    }
}

/// What every task of a gang is told.
pub(crate) fn variable<T: std::str::FromStr>(name: &str) -> Result<T, Failure> {
    let value = std::env::var(name).ok().and_then(|text| text.parse().ok());
    value.ok_or_else(|| {
        let hint = "it works in the tasks of a gang alone, with the launcher of the same name";
        Failure::usage(format!("{name} is not set"), hint)
    })
}

/// Serves the tasks of this job for as long as its first one runs.
pub(crate) async fn serve() -> Outcome {
    let (host, port): (String, u16) = (variable("MASTER_ADDR")?, variable("MASTER_PORT")?);
    let size = variable("WORLD_SIZE")?;
    let address = format!("{host}:{port}");
    let listener = TcpListener::bind(&address).await;
    let listener =
        listener.map_err(|e| Failure::local(format!("cannot listen on {address}: {e}"), ""))?;
    let world = Arc::new(World::new(size));
    loop {
        let (stream, _) = listener.accept().await?;
        let world = Arc::clone(&world);
        // A program that breaks off has told why itself.
        tokio::spawn(async move { world.serve(stream).await });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn programs_find_each_other_s_addresses() {
        let world = World::new(2);
        let told = world.answer("cmd=initack pmiid=1").await.unwrap();
        assert!(told.contains("cmd=set size=2\ncmd=set rank=1\n"), "{told}");
        let put = "cmd=put kvsname=berth key=P0-address value=tcp#10.0.0.1$5";
        assert!(world.answer(put).await.unwrap().contains("rc=0"));
        let both = tokio::join!(
            world.answer("cmd=barrier_in"),
            world.answer("cmd=barrier_in")
        );
        assert_eq!(both.0, both.1);
        let got = world.answer("cmd=get kvsname=berth key=P0-address").await;
        assert!(got.unwrap().ends_with("value=tcp#10.0.0.1$5\n"));
        let missing = world.answer("cmd=get kvsname=berth key=P1-address").await;
        assert!(missing.unwrap().contains("rc=-1"));
        assert!(
            world
                .answer("cmd=spawn nprocs=2")
                .await
                .unwrap()
                .contains("rc=-1")
        );
        assert_eq!(world.answer("cmd=abort exitcode=3").await, None);
        assert_eq!(world.answer("nonsense").await, None);
    }

    #[tokio::test]
    async fn no_program_leaves_before_the_others() {
        let world = World::new(2);
        let mut first = std::pin::pin!(world.answer("cmd=finalize"));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(first.as_mut().poll(&mut context).is_pending());
        let second = world.answer("cmd=finalize").await;
        assert_eq!(first.await, second);
    }
}
