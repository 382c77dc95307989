//! A PostgreSQL server of a test's own, on loopback.

use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::Signal;
use crate::ports::free_address;
use crate::process::Running;
use crate::skip::skip;

pub const PASSWORD: &str = "s3cret-pw";
/// Only a hang takes so long.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// PostgreSQL does not run as root.
const NOBODY: u32 = 65_534;

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn free_port() -> u16 {
    free_address().port()
}

/// Debian keeps the server's programs outside the search path.
pub fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let debian = std::fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let folders = debian
        .map(|version| version.path().join("bin"))
        .chain(std::env::split_paths(&path));
    folders
        .chain(["/usr/sbin".into()])
        .map(|folder| folder.join(program))
        .find(|path| path.exists())
}

pub struct Postgres {
    pub dir: PathBuf,
    pub port: u16,
    is_root: bool,
    server: Option<Running>,
    bouncer: Option<Running>,
}

impl Postgres {
    /// Creates a database that is not running yet. `None`: the test is skipped.
    pub fn create() -> Option<Self> {
        if find("initdb").is_none() {
            skip(
                "postgresql",
                "initdb was not found; install the package postgresql",
            );
            return None;
        }
        let port = free_port();
        let dir = std::env::temp_dir().join(format!("funk-postgres-{}-{port}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let is_root = dir.metadata().unwrap().uid() == 0;
        let postgres = Self {
            dir,
            port,
            is_root,
            server: None,
            bouncer: None,
        };
        postgres.own(&postgres.dir);
        postgres.write("password", PASSWORD);
        let arguments = [
            "--no-sync",
            "--username=funk",
            "--pwfile=password",
            "--auth=scram-sha-256",
            "--locale=C",
            "data",
        ];
        assert!(
            postgres
                .command("initdb")
                .args(arguments)
                .status()
                .unwrap()
                .success()
        );
        Some(postgres)
    }

    fn own(&self, path: &Path) {
        if self.is_root {
            chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
        }
    }

    /// Writes a file that only the server can read.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.dir.join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))
            .unwrap();
        self.own(&path);
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(find(program).unwrap());
        command
            .current_dir(&self.dir)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        if self.is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    pub fn start(&mut self, options: &[&str]) {
        let port = self.port.to_string();
        let mut server = self.command("postgres");
        server
            .args(["-D", "data", "-h", "127.0.0.1", "-p", &port, "-k", ""])
            .args(options);
        self.server = Some(Running(server.spawn().unwrap()));
        let mut ready = self.command("pg_isready");
        ready.args(["-h", "127.0.0.1", "-p", &port, "-U", "funk"]);
        wait_until("PostgreSQL is ready", || ready.status().unwrap().success());
    }

    /// Ends all of the server's processes without a checkpoint. The next start recovers from the write-ahead log.
    pub fn crash(&mut self) {
        if let Some(mut server) = self.server.take() {
            server.signal(Signal::QUIT);
            server.0.wait().unwrap();
        }
    }

    pub fn url(&self) -> String {
        format!(
            "postgres://funk:{PASSWORD}@127.0.0.1:{}/postgres",
            self.port
        )
    }

    /// Loads the output of `pg_dump`.
    pub fn restore(&self, dump: &Path) {
        let mut psql = self.command("psql");
        psql.args(["--no-psqlrc", "--set=ON_ERROR_STOP=1", &self.url()]);
        let status = psql.stdin(std::fs::File::open(dump).unwrap()).status();
        assert!(status.unwrap().success());
    }

    /// Starts PgBouncer in transaction mode, with fewer server connections than a store opens. Returns its URL.
    pub fn start_bouncer(&mut self) -> Option<String> {
        if find("pgbouncer").is_none() {
            skip(
                "pgbouncer",
                "pgbouncer was not found; install the package of that name",
            );
            return None;
        }
        let (port, server) = (free_port(), self.port);
        self.write("users", &format!("\"funk\" \"{PASSWORD}\"\n"));
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={server}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = users\npool_mode = transaction\ndefault_pool_size = 2\n"
        );
        self.write("pgbouncer.ini", &settings);
        let bouncer = self.command("pgbouncer").arg("pgbouncer.ini").spawn();
        self.bouncer = Some(Running(bouncer.unwrap()));
        wait_until("PgBouncer listens", || {
            TcpStream::connect(("127.0.0.1", port)).is_ok()
        });
        Some(
            self.url()
                .replace(&format!(":{server}/"), &format!(":{port}/")),
        )
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.bouncer = None;
        self.crash();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}
