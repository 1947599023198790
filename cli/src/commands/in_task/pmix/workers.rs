//! The connections between the workers of a job: each has one to the first, which gathers what all have and passes it on.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(50);
/// A caller that says nothing must not hold the workers up.
const HELLO: Duration = Duration::from_secs(5);

pub(super) enum Workers {
    /// The others, by their numbers.
    First(Vec<TcpStream>),
    Other(TcpStream),
}

impl Workers {
    /// Waits for all others. Only those who know the `key` count. The port is free again afterwards.
    pub(super) fn meet(listener: TcpListener, count: u32, key: &str) -> io::Result<Self> {
        let mut others = std::collections::BTreeMap::new();
        while others.len() + 1 < count as usize {
            let (stream, _) = listener.accept()?;
            if let Ok(number) = hello(&stream, key)
                && (1..count).contains(&number)
            {
                others.insert(number, stream);
            }
        }
        Ok(Self::First(others.into_values().collect()))
    }

    /// Calls the first worker until it listens.
    pub(super) fn join(first: (&str, u16), number: u32, key: &str) -> io::Result<Self> {
        loop {
            match TcpStream::connect(first) {
                Ok(mut stream) => {
                    stream.set_nodelay(true)?;
                    stream.write_all(&[key.as_bytes(), &number.to_be_bytes()].concat())?;
                    return Ok(Self::Other(stream));
                }
                Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => std::thread::sleep(PAUSE),
                Err(error) => return Err(error),
            }
        }
    }

    /// What all workers have, one after the other. Waits until each has called this.
    pub(super) fn gather(&self, mut own: Vec<u8>) -> io::Result<Vec<u8>> {
        match self {
            Self::Other(first) => send(first, &own).and_then(|()| receive(first)),
            Self::First(others) => {
                for other in others {
                    own.extend(receive(other)?);
                }
                others.iter().try_for_each(|other| send(other, &own))?;
                Ok(own)
            }
        }
    }
}

fn hello(mut stream: &TcpStream, key: &str) -> io::Result<u32> {
    let (mut shown, mut number) = (vec![0; key.len()], [0; 4]);
    stream.set_read_timeout(Some(HELLO))?;
    stream.read_exact(&mut shown)?;
    stream.read_exact(&mut number)?;
    stream.set_read_timeout(None)?;
    stream.set_nodelay(true)?;
    match shown == key.as_bytes() {
        true => Ok(u32::from_be_bytes(number)),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    }
}

fn send(mut stream: &TcpStream, data: &[u8]) -> io::Result<()> {
    stream.write_all(&(data.len() as u64).to_be_bytes())?;
    stream.write_all(data)
}

fn receive(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let (mut length, mut data) = ([0; 8], Vec::new());
    stream.read_exact(&mut length)?;
    let length = u64::from_be_bytes(length);
    match stream.take(length).read_to_end(&mut data)? as u64 == length {
        true => Ok(data),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workers_with_the_key_get_what_all_have_until_one_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = ("127.0.0.1", listener.local_addr().unwrap().port());
        let [third, second, stranger] = [(2, "key"), (1, "key"), (1, "yek")]
            .map(|(number, key)| Workers::join(address, number, key).unwrap());
        drop(stranger);
        let late = Workers::join(address, 3, "key").unwrap();
        let first = Workers::meet(listener, 4, "key").unwrap();
        std::thread::scope(|scope| {
            for (worker, own) in [(&first, "a"), (&second, ""), (&third, "cc"), (&late, "d")] {
                scope.spawn(move || assert_eq!(worker.gather(own.into()).unwrap(), b"accd"));
            }
        });
        drop(second);
        assert!(first.gather(Vec::new()).is_err());
    }
}
