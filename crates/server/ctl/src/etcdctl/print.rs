//! Formats and prints the results of commands like etcdctl.
//!
//! Invariant: output formats that etcdctl does not support for a command are rejected with its message and exit code.

mod auth;
mod cluster;
mod kv;
mod lease;

use proto::etcdserverpb as pb;

pub(super) use auth::{AuthStatus, HeaderResponse, RoleGet, RoleList, UserGet, UserList};
pub(super) use cluster::{
    Alarms, Downgrade, EndpointHash, EndpointHealth, EndpointStatus, Hashes, Healths, MemberAdd, MemberChange,
    MemberList, MoveLeader, Statuses,
};
pub(super) use kv::{Delete, Get, Put, Txn, Watch};
pub(super) use lease::{Grant, KeepAlive, Leases, Revoke, TimeToLive};

use super::json::{Json, Object};
use super::{BAD_FEATURE, Exit};
use crate::table::Table;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Simple,
    Json,
    Protobuf,
    Table,
    Fields,
}

/// Options of the simple format.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Style {
    pub hex: bool,
    pub value_only: bool,
}

/// The result of a command, which can be rendered in each format.
pub(super) trait Render {
    fn simple(&self, style: Style) -> Vec<u8>;

    fn json(&self, hex: bool) -> Json;

    /// `None` if this format is not supported.
    fn fields(&self, _hex: bool) -> Option<String> {
        None
    }

    fn table(&self) -> Option<Table> {
        None
    }

    fn protobuf(&self) -> Option<Vec<u8>> {
        None
    }
}

/// Prints results in the selected format.
#[derive(Debug, Clone, Copy)]
pub(super) struct Printer {
    pub format: Format,
    pub style: Style,
}

impl Printer {
    pub fn new(format: &str, hex: bool) -> Result<Printer, Exit> {
        let format = match format {
            "simple" => Format::Simple,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            "fields" => Format::Fields,
            _ => return Err(Exit::new(BAD_FEATURE, "unsupported output format")),
        };
        let value_only = false;
        Ok(Printer {
            format,
            style: Style { hex, value_only },
        })
    }

    /// Writes a result to stdout.
    pub fn print(&self, result: &impl Render) -> Result<(), Exit> {
        let unsupported = |name: &str| Exit::new(BAD_FEATURE, format!("{name} not supported as output format"));
        let out = match self.format {
            Format::Simple => result.simple(self.style),
            Format::Json => result.json(self.style.hex).into_line().into_bytes(),
            Format::Protobuf => result.protobuf().ok_or_else(|| unsupported("protobuf"))?,
            Format::Table => result
                .table()
                .ok_or_else(|| unsupported("table"))?
                .to_string()
                .into_bytes(),
            Format::Fields => result
                .fields(self.style.hex)
                .ok_or_else(|| unsupported("fields"))?
                .into_bytes(),
        };
        crate::write_out(&out);
        Ok(())
    }
}

fn header_json(header: Option<&pb::ResponseHeader>) -> Option<Json> {
    header.map(|header| header_fields(Object::new(), header).done())
}

fn header_fields(object: Object, header: &pb::ResponseHeader) -> Object {
    object
        .number("cluster_id", header.cluster_id)
        .number("member_id", header.member_id)
        .number("revision", header.revision)
        .number("raft_term", header.raft_term)
}

fn id(hex: bool, id: u64) -> String {
    if hex { format!("{id:x}") } else { id.to_string() }
}

fn header_lines(header: Option<&pb::ResponseHeader>, hex: bool) -> String {
    let header = header.copied().unwrap_or_default();
    let mut out = format!(
        "\"ClusterID\" : {}\n\"MemberID\" : {}\n",
        id(hex, header.cluster_id),
        id(hex, header.member_id)
    );
    if header.revision > 0 {
        out.push_str(&format!("\"Revision\" : {}\n", header.revision));
    }
    out.push_str(&format!("\"RaftTerm\" : {}\n", header.raft_term));
    out
}
