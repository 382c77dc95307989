//! Checks the path of a file that the proxy will write, without creating it.

use std::path::Path;

use crate::error::StartError;

/// Permissions are not checked: the proxy may run as another user.
pub(crate) fn check(flag: &str, path: &Path) -> Result<(), StartError> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    let reason = if path.is_dir() {
        "it is a directory"
    } else if folder.is_some_and(|folder| !folder.is_dir()) {
        "its directory does not exist"
    } else {
        return Ok(());
    };
    Err(StartError::Setting(format!(
        "{flag}: {} cannot be written: {reason}",
        path.display()
    )))
}
