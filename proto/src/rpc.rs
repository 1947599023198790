//! The unary methods of `berth.v1` as typed constants, and the codec of all stubs.
//!
//! prost's code is generic over the buffer, so every crate that sends a message would compile it again. Behind [`Wire`] it is compiled
//! once, here.

use std::marker::PhantomData;

use prost::bytes::{Buf, BufMut};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::page::JobPage;
use crate::v1;

/// The request or the response of some method.
pub trait Wire: Send + Sync + 'static {
    /// Encodes the message.
    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;
    /// Decodes a message. Malformed bytes are `INTERNAL`, as gRPC prescribes.
    fn read(buffer: &mut DecodeBuf<'_>) -> Result<Self, Status>
    where
        Self: Sized;
}

macro_rules! wire {
    ($message:ty) => {
        impl Wire for $message {
            fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
                prost::Message::encode(self, buffer).map_err(|error| internal(&error))
            }

            fn read(buffer: &mut DecodeBuf<'_>) -> Result<Self, Status> {
                prost::Message::decode(buffer).map_err(|error| internal(&error))
            }
        }
    };
}

/// A response that a master has encoded ahead, so that a large one does not hold up the threads that serve connections.
#[derive(Debug, Default)]
pub struct Encoded(pub(crate) Vec<u8>);

impl Wire for Encoded {
    fn write(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&self.0);
        Ok(())
    }

    fn read(buffer: &mut DecodeBuf<'_>) -> Result<Self, Status> {
        Ok(Self(buffer.copy_to_bytes(buffer.remaining()).into()))
    }
}

#[cold]
fn internal(error: &dyn std::error::Error) -> Status {
    Status::internal(error.to_string())
}

/// A method that takes one `Q` and answers with one `A`.
pub struct Unary<Q, A> {
    /// Its HTTP path.
    pub path: &'static str,
    types: PhantomData<fn(Q) -> A>,
}

impl<Q, A> Unary<Q, A> {
    const fn at(path: &'static str) -> Self {
        Self {
            path,
            types: PhantomData,
        }
    }
}

include!(concat!(env!("OUT_DIR"), "/rpc.rs"));

/// `Jobs.List`, with the jobs left encoded.
pub const JOBS_LIST_PAGE: Unary<v1::ListJobsRequest, JobPage> = Unary::at(JOBS_LIST.path);
wire!(JobPage);

/// Sends `T` and receives `U`.
#[derive(Default)]
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

/// One direction of a [`Codec`].
pub(crate) struct Half<T>(PhantomData<T>);

impl<T: Wire, U: Wire> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Half<T>;
    type Decoder = Half<U>;

    fn encoder(&mut self) -> Half<T> {
        Half(PhantomData)
    }

    fn decoder(&mut self) -> Half<U> {
        Half(PhantomData)
    }
}

/// Buffers grow as needed. tonic's default of 8 KiB for each call and direction pushes a busy master's data out of the CPU's caches.
fn small_buffers() -> BufferSettings {
    BufferSettings::new(256, 32 << 10)
}

impl<T: Wire> Encoder for Half<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

impl<T: Wire> Decoder for Half<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        T::read(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}
