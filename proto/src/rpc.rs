//! The unary methods of `berth.v1` as typed constants, and the codec of all stubs.
//!
//! prost's code is generic over the buffer, so every crate that sends a message would compile it again. Behind [`Wire`]
//! it is compiled once, here.

use std::marker::PhantomData;

use prost::bytes::{Buf, BufMut};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::page::JobPage;
use crate::v1;

/// Buffers grow as needed. tonic's default of 8 KiB for each call and direction pushes a busy master's data out of the
/// CPU's caches.
const INITIAL_BUFFER_BYTES: usize = 256;
const YIELD_THRESHOLD_BYTES: usize = 32 << 10;

/// The request or response type of a gRPC method.
pub trait Wire: Send + Sync + 'static {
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

/// A response that is encoded in advance, so that a large one does not hold up the threads that serve connections.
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

/// A unary gRPC method with request type `Req` and response type `Resp`.
pub struct UnaryMethod<Req, Resp> {
    /// HTTP path, such as `/berth.v1.Jobs/List`.
    pub path: &'static str,
    types: PhantomData<fn(Req) -> Resp>,
}

impl<Req, Resp> UnaryMethod<Req, Resp> {
    const fn at(path: &'static str) -> Self {
        Self {
            path,
            types: PhantomData,
        }
    }
}

include!(concat!(env!("OUT_DIR"), "/rpc.rs"));

/// `Jobs.List`, with the jobs left encoded.
pub const JOBS_LIST_PAGE: UnaryMethod<v1::ListJobsRequest, JobPage> =
    UnaryMethod::at(JOBS_LIST.path);
wire!(JobPage);

/// Sends `T` and receives `U`.
#[derive(Default)]
pub(crate) struct Codec<T, U>(PhantomData<(T, U)>);

/// The encoder or decoder of a [`Codec`].
pub(crate) struct CodecHalf<T>(PhantomData<T>);

impl<T: Wire, U: Wire> tonic::codec::Codec for Codec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = CodecHalf<T>;
    type Decoder = CodecHalf<U>;

    fn encoder(&mut self) -> CodecHalf<T> {
        CodecHalf(PhantomData)
    }

    fn decoder(&mut self) -> CodecHalf<U> {
        CodecHalf(PhantomData)
    }
}

impl<T: Wire> Encoder for CodecHalf<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
    }
}

impl<T: Wire> Decoder for CodecHalf<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        T::read(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
    }
}
