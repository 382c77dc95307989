//! The limit on open files, which HTTP connections share with the node's store.

/// What macOS always grants. It reports no hard limit, although the kernel has one, and its soft limit is only 256.
#[cfg(unix)]
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit to the hard one. The usual 1,024 are used up by one burst of connections.
pub fn raise_limit() {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, getrlimit, setrlimit};

        let mut limit = getrlimit(Resource::Nofile);
        limit.current = match limit.maximum {
            None if cfg!(target_vendor = "apple") => limit.current.map(|soft| soft.max(OPEN_MAX)),
            hard => hard,
        };
        // Some systems reject their own hard limit. The soft one stays then.
        let _ = setrlimit(Resource::Nofile, limit);
    }
}

/// How many files this process may have open, if there is a limit.
pub fn limit() -> Option<u64> {
    #[cfg(unix)]
    return rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    None
}
