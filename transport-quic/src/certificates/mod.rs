//! Issues, reads and verifies the certificates that name nodes and clients.

pub(crate) mod authority;
pub(crate) mod credentials;
pub(crate) mod development;
pub mod files;
pub(crate) mod holder;
pub(crate) mod names;
pub(crate) mod pem;
pub(crate) mod tls;
pub(crate) mod validity;
pub(crate) mod verifier;
