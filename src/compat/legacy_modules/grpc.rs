//! Re-exports that keep the `redlockd::grpc` import paths of earlier releases working.

pub use crate::compat::first_release::grpc::root::*;
pub mod arrival {
    pub use crate::server::grpc::body_limit::{
        LimitedBody as Arriving, limit_json as text_in_time, limit_streaming as in_conversation,
        limit_unary as in_time,
    };
}
pub mod connect {
    pub use crate::server::grpc::connect_protocol::{
        ConnectRejection as Refusal, accept, encode_response as answer, read_request as read,
    };
}
pub mod cors {
    pub use crate::server::grpc::cors::{AllowedOrigin as Origin, AllowedOrigins as Origins};
}
pub mod delivery {
    pub use crate::compat::first_release::grpc::delivery::*;
    pub use crate::server::grpc::grant_delivery::{
        GrantTrackingBody as Carrier, PendingGrant as Delivery, track_delivery as carry,
    };
}
pub mod ending {
    pub use crate::server::grpc::half_close::{
        HalfCloseFlag as Ending, detect_half_close as watch,
    };
}
pub mod json {
    pub use crate::server::grpc::json::{method, parse, print, value};
}
pub mod plain {
    pub use crate::server::grpc::unary_fast_path::{
        BodyBuffer as Read, BoxError, FRAME_HEADER_LEN as PREFIX, MAX_MESSAGE_SIZE as LONGEST,
        ResponseBody as Content, call, framed,
    };
}
pub mod room {
    pub use crate::server::grpc::memory_budget::{
        CALL_OVERHEAD as CALL, MemoryBudget as Room, MemoryReservation as Share,
        RESPONSE_OVERHEAD as ANSWER,
    };
}
pub mod routes {
    pub use crate::server::grpc::routes::GrpcRouter as Services;
}
pub mod server {
    pub use crate::server::grpc::server::{Listeners as Ports, serve};
}
pub mod service {
    pub use crate::server::grpc::service::GrpcService as Service;
}
pub mod status {
    pub use crate::compat::first_release::status::*;
    pub use crate::server::grpc::status::too_long;
}
