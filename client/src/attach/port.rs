//! A connection here, carried to a port of a task.

use berth_proto::from_status;
use berth_proto::step::CHUNK_BYTES;
use berth_proto::v1::attach_request::Kind;
use berth_proto::v1::{AttachRequest, AttachResponse, AttachTo};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Streaming;

use crate::client::Client;
use crate::error::Error;

/// Carries one connection both ways, until both have ended.
pub async fn forward(client: &Client, stream: TcpStream, to: &AttachTo) -> Result<(), Error> {
    let (outbox, mut answers) = client.attach(to).await?;
    // The first answer says that it stands.
    next(&mut answers).await?;
    let _ = stream.set_nodelay(true);
    let (mut from, mut into) = stream.into_split();
    let up = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(bytes @ 1..) = from.read(&mut chunk).await {
            let kind = Some(Kind::Data(Bytes::copy_from_slice(&chunk[..bytes])));
            if outbox.send(AttachRequest { kind }).await.is_err() {
                return;
            }
        }
    };
    let down = async move {
        while let Some(answer) = next(&mut answers).await? {
            if into.write_all(&answer.data).await.is_err() {
                return Ok(());
            }
        }
        let _ = into.shutdown().await;
        Ok(())
    };
    let (_, result) = tokio::join!(up, down);
    result
}

async fn next(answers: &mut Streaming<AttachResponse>) -> Result<Option<AttachResponse>, Error> {
    let answer = answers.message().await;
    answer.map_err(|status| from_status(&status).into())
}
