//! The wrapper of `--wrap-id`: `funk.TOKEN.SIGNATURE.ID`. The part `funk.TOKEN` is the key.
//!
//! The signature binds the key to the id. Otherwise a client with a valid id of its own could use the state of any key that it knows.

use std::path::Path;

use bytes::Bytes;
use funk::internal::text;
use funk_quic::internal::files;
use percent_encoding::percent_decode;

use crate::transport::credentials_problem;

/// Begins each key that the proxy has chosen. An id with this prefix is never its own key.
pub(super) const PREFIX: &str = "funk.";
/// A token and a signature each have 128 bits, in hexadecimal.
const DIGITS: usize = 32;
const KEY_BYTES: usize = PREFIX.len() + DIGITS;
const MIN_SECRET_BYTES: usize = 32;
const MAX_FILE_BYTES: u64 = 4 << 10;
/// Separates these keys from other uses of the same secret.
const CONTEXT: &str = "funk proxy --wrap-id 1";

pub(super) const MISSING_SECRET: &str = "--wrap-id needs --wrap-id-secret FILE, with which it signs the ids; create the file with \
    `(umask 077; openssl rand -hex 32 > wrap-id.secret)`, and give the same one to all proxies";

pub(super) fn key_of(token: u128) -> Bytes {
    format!("{PREFIX}{token:032x}").into()
}

/// The secrets of `--wrap-id-secret`. The first one signs.
#[derive(Default)]
pub(super) struct Wrapper(Vec<[u8; blake3::KEY_LEN]>);

impl Wrapper {
    pub(super) fn load(path: &Path) -> Result<Self, String> {
        files::check_secret(path).map_err(credentials_problem)?;
        let unusable =
            |why: String| format!("cannot use --wrap-id-secret {}: {why}", path.display());
        let bytes = files::read_limited(path, MAX_FILE_BYTES);
        let bytes = bytes.map_err(|error| unusable(error.to_string()))?;
        let text = text::decode(&bytes).map_err(|error| unusable(error.to_string()))?;
        Self::parse(&text).ok_or_else(|| {
            unusable(format!(
                "each line must be a secret of at least {MIN_SECRET_BYTES} characters; write one with `openssl rand -hex 32`"
            ))
        })
    }

    fn parse(text: &str) -> Option<Self> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let derive = |line: &str| {
            (line.len() >= MIN_SECRET_BYTES).then(|| blake3::derive_key(CONTEXT, line.as_bytes()))
        };
        let secrets: Vec<_> = lines.map(derive).collect::<Option<_>>()?;
        (!secrets.is_empty()).then_some(Self(secrets))
    }

    /// `place` is where the id travels, such as `cookie:sid`.
    pub(super) fn wrap(&self, place: &str, key: &[u8], id: &[u8]) -> Vec<u8> {
        let signature = format!(".{:032x}.", sign(&self.0[0], place, key, id));
        [key, signature.as_bytes(), id].concat()
    }

    /// The key and the id, if the value is a wrapper with a valid signature.
    pub(super) fn unwrap<'a>(&self, place: &str, value: &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
        let (key, rest) = value.split_at_checked(KEY_BYTES)?;
        let (signature, rest) = rest.strip_prefix(b".")?.split_at_checked(DIGITS)?;
        let id = rest.strip_prefix(b".")?;
        // As a number, it is compared in constant time.
        let signature = u128::from_str_radix(str::from_utf8(signature).ok()?, 16).ok()?;
        let is_signed = |secret| sign(secret, place, key, id) == signature;
        self.0.iter().any(is_signed).then_some((key, id))
    }
}

fn sign(secret: &[u8; blake3::KEY_LEN], place: &str, key: &[u8], id: &[u8]) -> u128 {
    // A client may send the id back with other escapes.
    let id = Vec::from_iter(percent_decode(id));
    let message = [place.as_bytes(), b"\0", key, &id].concat();
    let hash = blake3::keyed_hash(secret, &message);
    u128::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_holds_for_one_place_key_and_id_while_its_secret_is_listed() {
        let (old, new) = ("a".repeat(32), "b".repeat(32));
        let wrapper = |text: &str| Wrapper::parse(text).unwrap();
        let (key, both) = (key_of(7), wrapper(&format!("{new}\r\n\r\n{old}\r\n")));
        let wrapped = wrapper(&old).wrap("cookie:a", &key, b"id");
        let unwrapped = Some((&key[..], &b"id"[..]));
        assert_eq!(both.unwrap("cookie:a", &wrapped), unwrapped);
        assert_eq!(both.unwrap("cookie:b", &wrapped), None);
        assert_eq!(wrapper(&new).unwrap("cookie:a", &wrapped), None);
        for at in 0..wrapped.len() {
            let mut changed = wrapped.clone();
            changed[at] ^= 1;
            assert_eq!(both.unwrap("cookie:a", &changed), None, "{at}");
            assert_eq!(both.unwrap("cookie:a", &wrapped[..at]), None, "{at}");
        }
        let renewed = both.wrap("cookie:a", &key, b"id");
        assert_eq!(wrapper(&new).unwrap("cookie:a", &renewed), unwrapped);
        for unusable in ["", "\n", "short", &format!("{new}\nshort")] {
            assert!(Wrapper::parse(unusable).is_none(), "{unusable}");
        }
    }
}
