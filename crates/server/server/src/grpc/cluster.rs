//! Cluster service: membership changes (etcd server/etcdserver/api/v3rpc/member.go). Its headers carry no revision.

use proto::etcdserverpb::cluster_server::Cluster;
use proto::etcdserverpb::{
    MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use tonic::{Request, Response, Status};

use super::Api;
use super::barrier::Precondition;
use crate::auth::knowledge::Form as _;
use crate::clients::audit::Line;
use crate::metadata::Metadata;
use crate::method::Method;

#[tonic::async_trait]
impl Cluster for Api {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = Precondition::AddMember {
            peer_urls: request.peer_ur_ls.clone(),
            is_learner: request.is_learner,
        };
        self.unary_if(precondition, Method::MemberAdd, &metadata, |caller| async move {
            let line = Line::of_member("MemberAdd", 0, &request.peer_ur_ls);
            let add = self.member.add_member(&request.peer_ur_ls, request.is_learner);
            let (member, members) = self.audited(&caller, line, add).await?;
            let header = Some(self.member.header_without_revision());
            Ok(MemberAddResponse {
                header,
                member: Some(member),
                members,
            })
        })
        .await
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = Precondition::RemoveMember(request.id);
        self.unary_if(precondition, Method::MemberRemove, &metadata, |caller| async move {
            let line = Line::of_member("MemberRemove", request.id, &[]);
            let members = self
                .audited(&caller, line, self.member.remove_member(request.id))
                .await?;
            Ok(MemberRemoveResponse {
                header: Some(self.member.header_without_revision()),
                members,
            })
        })
        .await
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let precondition = Precondition::UpdateMember {
            peer_urls: request.peer_ur_ls.clone(),
        };
        self.unary_if(precondition, Method::MemberUpdate, &metadata, |caller| async move {
            let line = Line::of_member("MemberUpdate", request.id, &request.peer_ur_ls);
            let update = self.member.update_member(request.id, request.peer_ur_ls);
            let members = self.audited(&caller, line, update).await?;
            Ok(MemberUpdateResponse {
                header: Some(self.member.header_without_revision()),
                members,
            })
        })
        .await
    }

    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let metadata = &Metadata::from(&metadata);
        self.unary(Method::MemberList, metadata.clone(), |_| async move {
            if !request.is_local() {
                self.caller_after_barrier(metadata).await?.user()?;
            }
            let header = Some(self.member.header_without_revision());
            Ok(MemberListResponse {
                header,
                members: self.member.handle.members(),
            })
        })
        .await
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let metadata = Metadata::from(&metadata);
        let token = metadata.token_text().map(str::to_owned);
        let precondition = Precondition::PromoteMember(request.id);
        self.unary_if(precondition, Method::MemberPromote, metadata, |caller| async move {
            let line = Line::of_member("MemberPromote", request.id, &[]);
            let members = self
                .audited(&caller, line, self.member.promote_member(request.id, token))
                .await?;
            Ok(MemberPromoteResponse {
                header: Some(self.member.header_without_revision()),
                members,
            })
        })
        .await
    }
}
