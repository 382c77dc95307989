//! Entry points for fuzz targets: private decoders of what peers send.
//!
//! Not covered by semantic versioning.

use rustls::pki_types::CertificateDer;

use crate::certificates::holder::Holder;
use crate::certificates::names::{NameMapping, PeerName};
use crate::connection::hello::{Hello, MAX_HELLO_BYTES};

/// The first peer that a certificate (DER) stands for, or what is wrong with it in words.
pub fn peer_name(certificate: &[u8], mapping: &dyn NameMapping) -> Result<PeerName, String> {
    Holder::of(&CertificateDer::from(certificate), mapping).map(|holder| holder.first())
}

/// Decodes a hello without its length prefix, and encodes it again; `None` if it is invalid.
pub fn reencode_hello(body: &[u8]) -> Option<Vec<u8>> {
    // The length prefix already rejects longer ones.
    let body = body.get(..MAX_HELLO_BYTES).unwrap_or(body);
    let hello = Hello::decode(body).ok()?;
    Some(hello.encode().split_off(2))
}
