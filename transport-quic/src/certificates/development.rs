//! The development CA that all processes of one user on this machine share. The first process creates it.

use std::fs;
use std::path::{Path, PathBuf};

use funk::runtime::Environment;
use funk::transport::TransportError;

use crate::certificates::authority::{Authority, Validity};
use crate::certificates::files;

/// Below the user's data directory.
const RELATIVE_DIR: &str = "funk/dev-ca";
const CERTIFICATE: &str = "ca.pem";
const KEY: &str = "ca.key";

/// Opens the CA, and creates it if there is none. Any number of processes may do that at once: each creates one in a directory of
/// its own, and the first to rename its directory wins.
pub(crate) fn open() -> Result<Authority, TransportError> {
    let dir = directory()?;
    let key = dir.join(KEY);
    if !key.exists() {
        make(&dir)?;
    }
    files::check_secret(&key)?;
    let certificate = files::read(&dir.join(CERTIFICATE))?;
    Authority::from_pem(&certificate, &files::read(&key)?).map_err(|error| {
        TransportError::Credentials(format!(
            "the development authority in {} is corrupt: {error}; stop all nodes, remove the directory, and start \
             them again",
            dir.display()
        ))
    })
}

/// The directory of the development CA.
pub fn directory() -> Result<PathBuf, TransportError> {
    let absolute = |variable| {
        let path = PathBuf::from(std::env::var_os(variable)?);
        path.is_absolute().then_some(path)
    };
    let data = absolute("XDG_DATA_HOME")
        .or_else(|| Some(absolute("HOME")?.join(".local").join("share")))
        .ok_or_else(|| {
            TransportError::Credentials(
                "neither XDG_DATA_HOME nor HOME names a directory for the development certificates; set one of them, or \
                 use certificates of your own"
                    .to_owned(),
            )
        })?;
    Ok(data.join(RELATIVE_DIR))
}

fn make(dir: &Path) -> Result<(), TransportError> {
    let wrong = |error: std::io::Error| {
        TransportError::Credentials(format!(
            "cannot create the development authority in {}: {error}; set XDG_DATA_HOME to a writable directory, or use \
             certificates of your own",
            dir.display()
        ))
    };
    // Rejections name the issuer, so this shows whose CA it is.
    let name = format!("development authority in {}", dir.display());
    let authority = Authority::named(&name, Validity::UNLIMITED)?;
    let above = dir.parent().unwrap_or(dir);
    files::make_private_dir(above).map_err(wrong)?;
    let fresh = above.join(format!(
        ".dev-ca.{}.{:016x}",
        std::process::id(),
        Environment::current().next_seed()
    ));
    let fill = || {
        files::make_private_dir(&fresh)?;
        files::write_new(&fresh.join(CERTIFICATE), authority.certificate_pem())?;
        files::write_new(&fresh.join(KEY), &authority.key_pem())?;
        fs::rename(&fresh, dir)
    };
    let Err(error) = fill() else { return Ok(()) };
    // Whether it can be removed changes nothing about what failed.
    let _ = fs::remove_dir_all(&fresh);
    if dir.join(KEY).exists() {
        // Another process was faster.
        return Ok(());
    }
    Err(wrong(error))
}
