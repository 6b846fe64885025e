//! RangeStream. Each chunk is read once the client has taken the previous one and its read limit allows it.

use std::time::Duration;

use disk::RealDisk;
use proto::etcdserverpb::{RangeRequest, RangeStreamResponse};
use replica::state_machine::mvcc::RangeStream;
use replica::state_machine::txn;
use tonic::{Code, Status};

use super::KvRequest as _;
use crate::auth::Caller;
use crate::clients::demand::Demand;
use crate::grpc::Api;
use crate::grpc::call::Call;
use crate::grpc::generator::{Generator, Items};
use crate::grpc::limits::{Billable as _, patience};
use crate::grpc::method::Method;
use crate::handle::Error;
use crate::metadata::Metadata;

type Item = Result<RangeStreamResponse, Status>;

pub(super) async fn serve(api: &Api, metadata: Metadata, request: RangeRequest) -> Result<Generator<Item>, Status> {
    let (mut call, caller) = api.stream(Method::RangeStream, metadata.clone()).await?;
    call.subject = request.operation().subject();
    call.received();
    let open = async {
        let member = &api.member;
        txn::check_range_stream(&request)?;
        call.charge = api
            .admit(&caller, Demand::Kv(request.operation()), patience(&metadata))
            .await?;
        if !request.serializable {
            member.handle.read_barrier().await?;
        }
        member.auth.table.check_range(&caller.info()?, &request)?;
        member.check_not_corrupt()?;
        api.origin(&caller).inspect(|origin| origin.reads(request.operation()));
        let chunk_bytes = usize::try_from(member.config.max_request_bytes).unwrap_or(usize::MAX);
        Ok(member.kv.range_stream(request, chunk_bytes)?)
    };
    let chunks = match open.await {
        Ok(chunks) => chunks,
        Err(error) => return Err(call.fail(error)),
    };
    let api = api.clone();
    Ok(Generator::new(|responses| async move {
        if let Err(error) = send_chunks(&api, &caller, chunks, &mut call, &responses).await {
            return responses.send(Err(call.fail(error))).await;
        }
        call.finish(Code::Ok);
    }))
}

async fn send_chunks(
    api: &Api,
    caller: &Caller,
    mut chunks: RangeStream<RealDisk>,
    call: &mut Call,
    responses: &Items<Item>,
) -> Result<(), Error> {
    let member = &api.member;
    while let (Some(chunk), rest) = member.long_reads.resume(move || (chunks.next(), chunks)).await? {
        let mut chunk = chunk?;
        let is_last = chunk.header.is_some();
        if is_last {
            member.fill_header(&mut chunk.header);
        }
        let receipt = chunk.receipt();
        call.read(receipt);
        call.sent();
        responses
            .send(Ok(RangeStreamResponse {
                range_response: Some(chunk),
            }))
            .await;
        if is_last {
            break;
        }
        call.charge = api
            .admit(caller, Demand::Read(receipt.response_bytes as u64), Duration::MAX)
            .await?;
        chunks = rest;
    }
    // Permissions may have changed during the read.
    member.check_auth_revision(caller.info()?.revision)
}
