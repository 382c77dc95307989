//! Requests and responses as bodies of calls. Nothing is copied that can share the call's buffer.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri};
use serde::Serialize;

use crate::Failure;

/// Room for the heads of this benchmark.
const HEAD_BYTES: usize = 512;
/// Room for the headers that are added afterwards.
const ADDED_HEADERS: usize = 3;

type Fields<'a> = Vec<(&'a str, &'a [u8])>;

fn encode(first: impl Serialize, headers: &HeaderMap, body: &[u8]) -> Result<Bytes, Failure> {
    let fields = headers.iter();
    let fields: Fields<'_> = fields
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect();
    let message = Vec::with_capacity(HEAD_BYTES + body.len());
    let mut message = postcard::to_extend(&(first, fields), message)?;
    message.extend_from_slice(body);
    Ok(message.into())
}

fn decode_headers(fields: Fields<'_>, message: &Bytes) -> Result<HeaderMap, Failure> {
    let mut headers = HeaderMap::with_capacity(fields.len() + ADDED_HEADERS);
    for (name, value) in fields {
        let value = HeaderValue::from_maybe_shared(message.slice_ref(value))?;
        headers.append(HeaderName::try_from(name)?, value);
    }
    Ok(headers)
}

pub(super) fn encode_request(request: &Request<()>) -> Result<Bytes, Failure> {
    let target = request.uri().path_and_query().ok_or("no path")?;
    let first = (request.method().as_str(), target.as_str());
    encode(first, request.headers(), &[])
}

pub(super) fn decode_request(message: &Bytes) -> Result<Request<()>, Failure> {
    let ((method, target), fields): ((&str, &[u8]), _) = postcard::from_bytes(message)?;
    let mut request = Request::new(());
    *request.method_mut() = method.parse()?;
    *request.uri_mut() = Uri::from_maybe_shared(message.slice_ref(target))?;
    *request.headers_mut() = decode_headers(fields, message)?;
    Ok(request)
}

pub(super) fn encode_response(response: &Response<Bytes>) -> Result<Bytes, Failure> {
    let status = response.status().as_u16();
    encode(status, response.headers(), response.body())
}

pub(super) fn decode_response(message: &Bytes) -> Result<Response<Bytes>, Failure> {
    let ((status, fields), body): ((u16, _), _) = postcard::take_from_bytes(message)?;
    let mut response = Response::new(message.slice_ref(body));
    *response.status_mut() = status.try_into()?;
    *response.headers_mut() = decode_headers(fields, message)?;
    Ok(response)
}
