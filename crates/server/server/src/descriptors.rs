//! Protobuf descriptors of all messages and services, for JSON and for logs.

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

pub(crate) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(proto::DESCRIPTORS).expect("the descriptors are generated at build time"));
