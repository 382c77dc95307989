//! Keys that survive a restart, so that a restarted node can reset its peers' stale connections.
//!
//! A node that lost power leaves its peers with dead connections. When their next packet reaches the restarted node, it must
//! recognise the connection id as its own, and send an authentic stateless reset (RFC 9000, 10.3). Both keys are derived from the
//! private key, or from the CA's key if each incarnation is issued a new one.
//!
//! When a node gets another private key while it runs, both keys change with it, because the next incarnation will have only that
//! key. That incarnation cannot reset connections that are older than the change; peers close them when it dials them, or by
//! their idle timeout.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use funk::transport::LocalNode;

use quinn::crypto::{CryptoError, HmacKey};
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::tls13::{Hkdf, OkmBlock};

use crate::api::config::LARGEST_PACKET_BYTES;
use crate::certificates::credentials::Credentials;
use crate::udp::unknown_senders::UnknownSenders;

/// Bytes in an HMAC-SHA-256.
const SIGNATURE_BYTES: usize = 32;
/// Minimum interval between two resets: shorter than quinn's, because all peers of a restarted node come at once.
const MIN_RESET_INTERVAL: std::time::Duration = std::time::Duration::from_millis(2);

struct Hmac {
    hkdf: &'static dyn Hkdf,
    key: OkmBlock,
}

impl Hmac {
    fn derived(credentials: &Credentials, purpose: &[u8]) -> Self {
        let suite = TLS13_AES_128_GCM_SHA256.tls13();
        let hkdf = suite
            .map(|suite| suite.hkdf_provider)
            .expect("a suite of TLS 1.3");
        let secret = hkdf.hmac_sign(&OkmBlock::new(purpose), credentials.lasting.secret_der());
        Self {
            hkdf,
            key: OkmBlock::new(secret.as_ref()),
        }
    }

    fn of(&self, data: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let mut signature = [0; SIGNATURE_BYTES];
        signature.copy_from_slice(self.hkdf.hmac_sign(&self.key, data).as_ref());
        signature
    }
}

/// The keys of a running node or client.
pub(crate) struct ResetKeys {
    resets: RwLock<Hmac>,
    ids: Arc<AtomicU64>,
}

impl fmt::Debug for ResetKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetKeys")
    }
}

impl ResetKeys {
    pub(crate) fn new(credentials: &Credentials, local: &LocalNode) -> Self {
        let (resets, ids) = derived(credentials, local);
        Self {
            resets: RwLock::new(resets),
            ids: Arc::new(AtomicU64::new(ids)),
        }
    }

    /// Switches to the keys that the next incarnation will have.
    pub(crate) fn change(&self, credentials: &Credentials, local: &LocalNode) {
        let (resets, ids) = derived(credentials, local);
        *self.resets.write().unwrap_or_else(PoisonError::into_inner) = resets;
        self.ids.store(ids, Ordering::Relaxed);
    }

    fn of(&self, data: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let resets = self.resets.read();
        resets.unwrap_or_else(PoisonError::into_inner).of(data)
    }
}

/// The key of resets, and that of connection ids. The latter depends on the name: nodes may share a certificate, and must
/// not reset each other's connections.
fn derived(credentials: &Credentials, local: &LocalNode) -> (Hmac, u64) {
    let name = format!("{} `{}`", local.kind, local.instance.node);
    let ids = Hmac::derived(credentials, b"funk connection ids 1").of(name.as_bytes());
    let ids = u64::from_le_bytes(ids[..8].try_into().unwrap_or_default());
    (Hmac::derived(credentials, b"funk stateless reset 1"), ids)
}

impl HmacKey for ResetKeys {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        signature_out.copy_from_slice(&self.of(data));
    }

    fn signature_len(&self) -> usize {
        SIGNATURE_BYTES
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let expected = self.of(data);
        let differing = expected
            .iter()
            .zip(signature)
            .fold(expected.len() ^ signature.len(), |sum, (a, b)| {
                sum | usize::from(a ^ b)
            });
        if differing == 0 {
            Ok(())
        } else {
            Err(CryptoError)
        }
    }
}

/// A configuration whose resets are accepted by the peers of earlier incarnations with the same credentials.
pub(crate) fn endpoint_config(
    keys: &Arc<ResetKeys>,
    unknown_senders: &Arc<UnknownSenders>,
) -> quinn::EndpointConfig {
    let (unknown_senders, ids) = (unknown_senders.clone(), keys.ids.clone());
    let mut config = quinn::EndpointConfig::new(keys.clone());
    config
        .cid_generator(move || unknown_senders.ids(ids.clone()))
        .min_reset_interval(MIN_RESET_INTERVAL)
        .max_udp_payload_size(LARGEST_PACKET_BYTES)
        .expect("within the bounds of UDP");
    config
}

#[cfg(test)]
mod tests {
    use funk::ids::{BootId, ClusterName};
    use funk::transport::PeerKind;
    use funk::{Instance, NodeId};

    use super::*;
    use crate::Authority;

    #[test]
    fn keys_follow_from_the_credentials_and_the_purpose() {
        let authority = Authority::new().unwrap();
        let n1 = NodeId::new("n1").unwrap();
        let credentials = authority.node_credentials(&n1).unwrap();
        let other = Authority::new().unwrap().node_credentials(&n1).unwrap();
        let key = Hmac::derived(&credentials, b"a");
        assert_eq!(key.of(b"x"), Hmac::derived(&credentials, b"a").of(b"x"));
        assert_ne!(key.of(b"x"), Hmac::derived(&credentials, b"b").of(b"x"));
        assert_ne!(key.of(b"x"), Hmac::derived(&other, b"a").of(b"x"));
    }

    #[test]
    fn new_credentials_change_both_keys_to_those_of_the_next_run() {
        let authority = Authority::new().unwrap();
        let n1 = NodeId::new("n1").unwrap();
        let [old, new] = [(); 2].map(|()| authority.node_credentials(&n1).unwrap());
        let local = |node: &str| LocalNode {
            cluster: ClusterName::new("test").unwrap(),
            instance: Instance {
                node: NodeId::new(node).unwrap(),
                boot: BootId(1),
            },
            versions: funk::versions::VersionRange::SPOKEN,
            kind: PeerKind::Node,
        };
        let key = ResetKeys::new(&old, &local("n1"));
        key.change(&new, &local("n1"));
        let next_run = ResetKeys::new(&new, &local("n1"));
        let id = |keys: &ResetKeys| keys.ids.load(Ordering::Relaxed);
        assert_eq!(id(&key), id(&next_run));
        assert_ne!(id(&key), id(&ResetKeys::new(&new, &local("n2"))));
        let mut signature = next_run.of(b"x");
        assert!(key.verify(b"x", &signature).is_ok());
        assert!(key.verify(b"x", &signature[..31]).is_err());
        signature[31] ^= 1;
        assert!(key.verify(b"x", &signature).is_err());
    }
}
