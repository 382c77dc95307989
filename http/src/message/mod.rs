//! Requests and responses as clients see them: bodies, added headers, error responses and gRPC.

pub(crate) mod body;
pub(crate) mod grpc;
pub(crate) mod outcome;
pub(crate) mod trace;
pub(crate) mod web_status;
