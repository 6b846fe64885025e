//! A request to the v2 store, as found in logs up to etcd 3.6.
//!
//! Invariant: the message is declared here, because 3.7 removed it from the protocol (`InternalRaftRequest.v2`, field
//! 2).

use prost::Message;

/// The directory of the store that the v2 API shows as `/v2/keys`.
pub(crate) const KEYS_ROOT: &str = "/1";

/// The relevant fields of the removed message.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct V2Request {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(string, tag = "2")]
    pub method: String,
    #[prost(string, tag = "3")]
    pub path: String,
    #[prost(bytes = "vec", tag = "4")]
    pub value: Vec<u8>,
    #[prost(bool, tag = "5")]
    pub dir: bool,
    #[prost(bytes = "vec", tag = "6")]
    pub prev_value: Vec<u8>,
    #[prost(uint64, tag = "7")]
    pub prev_index: u64,
    #[prost(bool, optional, tag = "8")]
    pub prev_exist: Option<bool>,
    /// In nanoseconds since 1970; 0 for never.
    #[prost(int64, tag = "9")]
    pub expiration: i64,
    #[prost(bool, tag = "12")]
    pub recursive: bool,
    /// The leader's time in a `SYNC`, in nanoseconds since 1970.
    #[prost(int64, tag = "15")]
    pub time: i64,
    #[prost(bool, tag = "17")]
    pub refresh: bool,
}

/// `InternalRaftRequest`, reduced to the v2 request in field 2.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Envelope {
    #[prost(message, optional, tag = "2")]
    pub v2: Option<V2Request>,
}

impl V2Request {
    /// Decodes the data of a normal entry; `None` if it is not a v2 request.
    pub fn read(data: &[u8]) -> Option<V2Request> {
        // The order matters: the method `POST` of a bare request also decodes as an empty embedded one.
        V2Request::bare(data).or_else(|| V2Request::embedded(data))
    }

    /// Decodes field 2 of an `InternalRaftRequest`.
    pub fn embedded(data: &[u8]) -> Option<V2Request> {
        Envelope::decode(data).ok()?.v2
    }

    /// Decodes an entry that is only the request, as proposed up to etcd 3.5.
    pub fn bare(data: &[u8]) -> Option<V2Request> {
        let methods = ["PUT", "POST", "DELETE", "QGET", "GET", "SYNC"];
        let request = V2Request::decode(data).ok()?;
        methods.contains(&request.method.as_str()).then_some(request)
    }

    pub fn concerns_user_keys(&self) -> bool {
        let rest = self.path.strip_prefix(KEYS_ROOT);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether the request leaves a store without user keys as it is.
    pub fn needs_no_store(&self) -> bool {
        match self.method.as_str() {
            "QGET" | "GET" | "SYNC" => true,
            "DELETE" => self.concerns_user_keys(),
            _ => false,
        }
    }
}
