//! Private files and size-limited reads, for keys and settings. For the program `funk`; not covered by semantic versioning.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::Path;

use funk::transport::TransportError;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::certificates::pem::Source;

/// Largest file of certificates or keys: 4 MiB, many times a bundle of all public authorities.
pub const MAX_PEM_FILE_BYTES: u64 = 4 << 20;

/// Makes a directory that only its owner can enter, with those above it. One that exists is left as it is.
pub fn make_private_dir(dir: &Path) -> io::Result<()> {
    let mut builder = DirBuilder::new();
    builder.recursive(true);
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.create(dir)
}

fn private_file(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.open(path)
}

/// Writes a new file that only its owner can read; an existing one is an error.
pub fn write_new(path: &Path, text: &str) -> io::Result<()> {
    let mut file = private_file(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

/// As [`write_new`], but puts the file in the place of one that exists.
pub fn replace(path: &Path, text: &str) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(format!(".{}.new", std::process::id()));
    let fresh = path.with_file_name(name);
    // Left by a crashed process with the same id.
    let _ = fs::remove_file(&fresh);
    write_new(&fresh, text)?;
    fs::rename(&fresh, path)
}

/// Rejects a private key that other users can read. The group may read it, because Kubernetes mounts secrets that way.
pub fn check_secret(path: &Path) -> Result<(), TransportError> {
    #[cfg(unix)]
    {
        use std::os::unix::fs::PermissionsExt;
        let metadata = fs::metadata(path).map_err(|error| {
            TransportError::Credentials(format!(
                "{} cannot be read: {error}; check the path and its permissions",
                path.display()
            ))
        })?;
        let mode = metadata.permissions().mode() & 0o777;
        if mode & 0o027 != 0 {
            return Err(TransportError::Credentials(format!(
                "{path} is a private key and can be read or written by others (mode {mode:04o}); \
                 run `chmod 600 {path}`, and issue another one if somebody else may have read it",
                path = path.display()
            )));
        }
    }
    Ok(())
}

/// Reads a file, pipe or device to its end. Fails with [`io::ErrorKind::FileTooLarge`] as soon as it has more than `limit` bytes.
pub fn read_limited(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(limit.saturating_add(1));
    if file.read_to_end(&mut bytes)? as u64 > limit {
        let text = format!("it is larger than the limit of {limit} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads certificates or a key, of at most [`MAX_PEM_FILE_BYTES`].
pub fn read_bytes(path: &Path) -> Result<Vec<u8>, TransportError> {
    read_limited(path, MAX_PEM_FILE_BYTES).map_err(|error| {
        let next = match error.kind() {
            io::ErrorKind::FileTooLarge => "check that the path names a PEM file",
            _ => "check the path and its permissions",
        };
        let path = path.display();
        TransportError::Credentials(format!("{path} cannot be read: {error}; {next}"))
    })
}

/// As [`read_bytes`], for text.
pub fn read(path: &Path) -> Result<String, TransportError> {
    funk::internal::text::decode(&read_bytes(path)?).map_err(|error| {
        let path = path.display();
        TransportError::Credentials(format!("{path} is no PEM file: {error}"))
    })
}

/// Reads all certificates in a PEM file, at least one.
pub fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TransportError> {
    Source::read(path)?.certificates()
}

/// Reads the private key in a PEM file, after [`check_secret`].
pub fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TransportError> {
    check_secret(path)?;
    Source::read(path)?.private_key()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_itself_is_allowed() {
        let path = std::env::temp_dir().join(format!("funk-limit-{}", std::process::id()));
        fs::write(&path, "12345").unwrap();
        let (fits, too_large) = (read_limited(&path, 5), read_limited(&path, 4));
        fs::remove_file(&path).unwrap();
        assert_eq!(fits.unwrap(), b"12345");
        assert_eq!(too_large.unwrap_err().kind(), io::ErrorKind::FileTooLarge);
    }

    #[cfg(unix)]
    #[test]
    fn an_endless_certificate_file_is_rejected() {
        let endless = Path::new("/dev/zero");
        for error in [
            read(endless).unwrap_err(),
            crate::Credentials::from_pem_files(endless, endless, endless).unwrap_err(),
        ] {
            let TransportError::Credentials(text) = error else {
                panic!("{error:?}");
            };
            assert_eq!(
                text,
                "/dev/zero cannot be read: it is larger than the limit of 4194304 bytes; check that the path names a PEM file"
            );
        }
    }
}
