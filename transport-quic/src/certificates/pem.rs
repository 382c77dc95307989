//! Parses certificates and keys in PEM, as any tool writes them, from files or from memory.

use std::path::Path;

use funk::transport::TransportError;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// A PEM text and what to call it in error messages.
pub(crate) struct Source {
    pub(crate) called: String,
    text: Vec<u8>,
}

impl Source {
    pub(crate) fn new(called: &str, text: &str) -> Self {
        Self {
            called: called.to_owned(),
            // A program may have read the text from a file, with its byte order mark.
            text: plain(&funk::internal::text::decode(text.as_bytes()).expect("a string is UTF-8")),
        }
    }

    pub(crate) fn read(path: &Path) -> Result<Self, TransportError> {
        Ok(Self {
            called: path.display().to_string(),
            text: plain(&crate::certificates::files::read(path)?),
        })
    }

    /// All certificates in it, at least one.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TransportError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&self.text).collect();
        match found {
            Ok(found) if found.is_empty() => {
                Err(self.unreadable(pem::Error::NoItemsFound, "CERTIFICATE"))
            }
            Ok(found) => Ok(found),
            Err(error) => Err(self.unreadable(error, "CERTIFICATE")),
        }
    }

    /// The private key in it: PKCS #8, PKCS #1 (RSA) or SEC 1 (elliptic curves).
    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, TransportError> {
        if self.text.windows(9).any(|word| word == b"ENCRYPTED") {
            return Err(self.wrong(
                "is encrypted",
                "remove the password with `openssl pkey -in FILE -out NEW_FILE`",
            ));
        }
        PrivateKeyDer::from_pem_slice(&self.text)
            .map_err(|error| self.unreadable(error, "PRIVATE KEY"))
    }

    pub(crate) fn wrong(&self, what: &str, next: &str) -> TransportError {
        let called = &self.called;
        TransportError::Credentials(if next.is_empty() {
            format!("{called} {what}")
        } else {
            format!("{called} {what}; {next}")
        })
    }

    fn unreadable(&self, error: pem::Error, section: &str) -> TransportError {
        let next = format!("a PEM text with a `-----BEGIN {section}-----` section is expected");
        match error {
            pem::Error::NoItemsFound => self.wrong(&format!("holds no {section}"), &next),
            error => self.wrong(&format!("is not valid PEM: {error}"), &next),
        }
    }
}

/// The text without the indentation that it has in a YAML file.
fn plain(text: &str) -> Vec<u8> {
    let lines: Vec<_> = text.split(['\n', '\r']).map(str::trim_ascii).collect();
    lines.join("\n").into()
}

#[cfg(test)]
mod tests {
    use funk::NodeId;
    use rcgen::{CertificateParams, Issuer, KeyPair, PKCS_ED25519};

    use super::*;
    use crate::{Authority, Credentials};

    /// One key as `openssl ecparam -genkey` writes it, and as PKCS #8.
    const SEC1: &str = "-----BEGIN EC PARAMETERS-----
BggqhkjOPQMBBw==
-----END EC PARAMETERS-----
-----BEGIN EC PRIVATE KEY-----
MHcCAQEEIACi1xR++uUXnKmvOwEeoIjFEzEeOZx7CD+h6oNN69QxoAoGCCqGSM49
AwEHoUQDQgAESdoGj3F18DchtgGqf2n79rGA/jFIn/mT5w54spZIRJk2eHQ0fmx+
xaD0bTroIms8vJWoMZ+Le8uc64M8vuZO6w==
-----END EC PRIVATE KEY-----
";
    const PKCS8: &str = "-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgAKLXFH765Recqa87
AR6giMUTMR45nHsIP6Hqg03r1DGhRANCAARJ2gaPcXXwNyG2Aap/afv2sYD+MUif
+ZPnDniylkhEmTZ4dDR+bH7FoPRtOugiazy8lagxn4t7y5zrgzy+5k7r
-----END PRIVATE KEY-----
";

    /// The same text as editors, shells, tools and configuration files leave it.
    fn variants(text: &str) -> [Vec<u8>; 7] {
        let wide = |unit: fn(u16) -> [u8; 2]| {
            let marked = format!("\u{feff}{text}");
            marked.encode_utf16().flat_map(unit).collect()
        };
        [
            text.into(),
            text.replace('\n', "\r\n").into(),
            format!("\u{feff}{text}").into(),
            format!("Bag Attributes\n    friendlyName: n1\n{text}").into(),
            text.replace('\n', "\n    ").into(),
            wide(u16::to_le_bytes),
            wide(u16::to_be_bytes),
        ]
    }

    fn read(text: Vec<u8>) -> Source {
        Source {
            called: "it".to_owned(),
            text: plain(&funk::internal::text::decode(&text).unwrap()),
        }
    }

    #[test]
    fn certificates_and_keys_are_read_however_they_arrive() {
        let authority = Authority::new().unwrap();
        let ca_key = KeyPair::from_pem(&authority.key_pem()).unwrap();
        let issuer = Issuer::from_ca_cert_pem(authority.certificate_pem(), ca_key).unwrap();
        let params = CertificateParams::new(["n1.node.funk".to_owned()]).unwrap();
        let key = KeyPair::from_pem(PKCS8).unwrap();
        let certificate = params.signed_by(&key, &issuer).unwrap().pem();
        for text in [SEC1, PKCS8] {
            Credentials::from_pem(authority.certificate_pem(), &certificate, text).unwrap();
            for variant in variants(text) {
                let key = read(variant).private_key().unwrap();
                assert_eq!(key, Source::new("", text).private_key().unwrap());
            }
        }
        let both = certificate + authority.certificate_pem();
        for variant in variants(&both) {
            let found = read(variant).certificates().unwrap();
            assert_eq!(found, Source::new("", &both).certificates().unwrap());
            assert_eq!(found.len(), 2);
        }
        let rsa = "-----BEGIN RSA PRIVATE KEY-----\nAAAA\n-----END RSA PRIVATE KEY-----\n";
        let rsa = Source::new("", rsa).private_key().unwrap();
        assert!(matches!(rsa, PrivateKeyDer::Pkcs1(_)));
    }

    /// OpenSSL reads only version 1 of PKCS #8, but existing key files may be in version 2, which ring writes.
    #[test]
    fn keys_are_written_for_every_tool_and_those_of_earlier_versions_are_read() {
        let authority = Authority::new().unwrap();
        let issued = authority.issue_node(&NodeId::new("n1").unwrap()).unwrap();
        for text in [authority.key_pem(), issued.key_pem] {
            let key = Source::new("", &text).private_key().unwrap();
            let (head, secret) = key.secret_der().split_at(16);
            assert_eq!(
                head,
                b"\x30\x2e\x02\x01\0\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"
            );
            assert_eq!(secret.len(), 32);
        }
        let old = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        assert_eq!(old.serialized_der()[4], 1, "version 2 is written as 1");
        let params = CertificateParams::new(["n1.node.funk".to_owned()]).unwrap();
        let certificate = params.self_signed(&old).unwrap().pem();
        let read = Credentials::from_pem(&certificate, &certificate, &old.serialize_pem());
        let again = Authority::from_pem(&certificate, &old.serialize_pem()).unwrap();
        assert_eq!(again.key_pem(), old.serialize_pem());
        read.unwrap();
    }

    #[test]
    fn an_encrypted_key_is_refused_with_the_way_out() {
        for text in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----",
            "Proc-Type: 4,ENCRYPTED",
        ] {
            let error = Source::new("n1.key", text).private_key().unwrap_err();
            let error = error.to_string();
            assert!(
                error.contains("n1.key is encrypted; remove the password"),
                "{error}"
            );
        }
    }
}
