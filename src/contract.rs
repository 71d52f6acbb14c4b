//! What all messages and services are made of, by the descriptors that reflection serves: what is added to the contract needs nothing here.

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

use crate::proto;

/// All that is served, and what failures have to say.
pub static CONTRACT: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut pool = DescriptorPool::new();
    for descriptors in [proto::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET, tonic_types::pb::FILE_DESCRIPTOR_SET] {
        pool.decode_file_descriptor_set(descriptors).expect("descriptors that were built in");
    }
    pool
});
