//! RangeStream. Each chunk is read once the client has taken the previous one and its read limit allows it.
//!
//! Invariant: a chunk is sent only if the caller still has the permission to read it.

use std::time::Duration;

use proto::etcdserverpb::{RangeRequest, RangeStreamResponse};
use proto::fields::{field_len, put_field_prefix};
use replica::state_machine::mvcc::RangeStream;
use replica::state_machine::{AuthInfo, txn};
use tonic::{Code, Response, Status};

use super::KvRequest as _;
use crate::auth::Caller;
use crate::auth::knowledge::Form as _;
use crate::clients::demand::Demand;
use crate::error::Error;
use crate::grpc::call::Call;
use crate::grpc::encoded::{self, Frames, NoMessages};
use crate::grpc::limits::{Billable as _, patience};
use crate::grpc::{Api, streaming};
use crate::member::{Order, Reply, Stage};
use crate::metadata::Metadata;
use crate::method::Method;

/// The field of `RangeStreamResponse` for the chunk.
const CHUNK_FIELD: u32 = 1;

pub(super) async fn serve(
    api: &Api,
    metadata: Metadata,
    request: RangeRequest,
) -> Result<Response<NoMessages<RangeStreamResponse>>, Status> {
    let (mut call, caller) = api.stream(Method::RangeStream, metadata.clone()).await?;
    call.subject = request.operation().subject();
    call.received();

    let open = async {
        let member = &api.member;
        txn::check_range_stream(&request)?;
        call.charge = api
            .admit(&caller, Demand::Kv(request.operation()), patience(&metadata))
            .await?;
        if !request.is_local() {
            member.handle.read_barrier().await?;
        }
        member.auth.table.check_range(&caller.info()?, &request)?;
        member.check_not_corrupt()?;
        api.origin(&caller).inspect(|origin| origin.reads(request.operation()));
        let chunk_bytes = usize::try_from(member.config.max_request_bytes).unwrap_or(usize::MAX);
        Ok(RangeStream::new(request, chunk_bytes)?)
    };
    let chunks = match open.await {
        Ok(chunks) => chunks,
        Err(error) => return Err(call.fail(error)),
    };

    let api = api.clone();
    Ok(encoded::respond_from_task(tokio_stream::empty(), |frames| async move {
        if let Err(error) = send_chunks(&api, &caller, chunks, &mut call, &frames).await {
            return Err(call.fail(error));
        }
        call.finish(Code::Ok);
        Ok(())
    }))
}

async fn send_chunks(
    api: &Api,
    caller: &Caller,
    mut chunks: RangeStream,
    call: &mut Call,
    frames: &Frames,
) -> Result<(), Error> {
    let member = &api.member;
    // As for a watcher, the current permissions decide, however old the login is.
    let user = AuthInfo {
        revision: u64::MAX,
        ..caller.info()?
    };
    let range = chunks.next_request().clone();

    loop {
        let kv = member.kv.clone();
        kv.counts().read(1);
        let order = Order {
            client: &api.connection,
            cost: kv.view().range_cost(chunks.next_request()),
            stage: Stage::Streaming,
        };
        let (mut chunk, rest) = member.list(order, move || chunks.clone().read(&kv.view())).await?;
        member.auth.table.check_range(&user, &range)?;
        // Only the last chunk has a header.
        if rest.is_none() {
            member.fill_header(chunk.listing.header_mut());
        }

        let receipt = chunk.receipt();
        call.read(receipt);
        call.sent();
        send_chunk(api, chunk, frames).await?;

        let Some(rest) = rest else { return Ok(()) };
        // The size of this chunk is the estimate for the next one.
        call.charge = api
            .admit(caller, Demand::Read(receipt.response_bytes as u64), Duration::MAX)
            .await?;
        chunks = rest;
    }
}

/// Returns once the connection has taken the whole chunk.
async fn send_chunk(api: &Api, Reply { listing, flow }: Reply, frames: &Frames) -> Result<(), Error> {
    let (len, mut prefix) = (listing.encoded_len(), Vec::new());
    encoded::check_len(field_len(len)).map_err(|status| Error::Internal(status.message().into()))?;
    encoded::write_prefix(field_len(len), &mut prefix);
    put_field_prefix(CHUNK_FIELD, len, &mut prefix);

    let flow = flow.unwrap_or_else(|| api.member.memory.flow());
    streaming::send(&api.member, &flow, listing.into_parts(prefix), |frame| {
        frames.send(frame)
    })
    .await?;
    flow.drain_to(0).await;
    Ok(())
}
