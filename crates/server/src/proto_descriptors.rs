//! Protobuf descriptors of all served messages and services.
//!
//! They come from the same data as gRPC reflection, so schema additions need no change here.

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

use crate::proto;

/// The encoded descriptors of the redlockd API, the gRPC health service and the standard error
/// details.
pub const DESCRIPTOR_SETS: [&[u8]; 3] = [
    proto::DESCRIPTORS,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_types::pb::FILE_DESCRIPTOR_SET,
];

/// The decoded descriptors of all served messages and services.
pub static DESCRIPTOR_POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut pool = DescriptorPool::new();
    for descriptors in DESCRIPTOR_SETS {
        pool.decode_file_descriptor_set(descriptors)
            .expect("the embedded protobuf descriptors must be valid");
    }
    pool
});
