//! File systems that lose locks, cache lookups or ignore case, and files of earlier releases.

use std::collections::BTreeSet;
use std::fs::TryLockError;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

const OLD: Epoch = Epoch(7);
const NEW: Epoch = Epoch(9);

/// The same folder on another machine.
fn mounted(dir: &FencedDir, mount: impl Mount + 'static) -> FencedDir {
    FencedDir {
        mount: Arc::new(mount),
        ..FencedDir::open(&*dir.path).unwrap()
    }
}

/// Holds no locks, as after NFS has taken them away or with `nolock`, and pauses before one operation.
#[derive(Debug)]
struct Pausing {
    steps_left: AtomicUsize,
    paused: mpsc::UnboundedSender<PathBuf>,
    resume: Mutex<std::sync::mpsc::Receiver<()>>,
}

impl Mount for Pausing {
    fn lookup(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.create(path))
    }

    fn create(&self, path: &Path) -> PathBuf {
        if self.steps_left.fetch_sub(1, Ordering::Relaxed) == 0 {
            self.paused.send(path.to_owned()).unwrap();
            let _ = self.resume.lock().unwrap().recv();
        }
        path.to_owned()
    }

    fn try_lock(&self, _: &File) -> Result<(), TryLockError> {
        Ok(())
    }
}

/// Runs `operation` on such a mount, and `meanwhile` before its step of this number. `None` if it has fewer steps.
async fn interrupted<T, U>(
    dir: &FencedDir,
    step: usize,
    operation: impl AsyncFnOnce(FencedDir) -> T,
    meanwhile: impl AsyncFnOnce(PathBuf) -> U,
) -> Option<(T, U)> {
    let (paused, mut has_paused) = mpsc::unbounded_channel();
    let (resume, resumed) = std::sync::mpsc::channel();
    let mount = Pausing {
        steps_left: step.into(),
        paused,
        resume: resumed.into(),
    };
    let mut operation = pin!(operation(mounted(dir, mount)));
    let other = tokio::select! {
        _ = &mut operation => return None,
        Some(path) = has_paused.recv() => meanwhile(path).await,
    };
    drop(resume);
    Some((operation.await, other))
}

#[tokio::test]
async fn an_owner_that_lost_its_lock_at_any_step_changes_nothing_after_the_next_has_read() {
    for (removes, first_token) in [(false, OLD), (false, Epoch(1)), (true, OLD)] {
        let (mut applied, mut rejected) = (0, 0);
        for step in 0.. {
            let scratch = Scratch::new("fenced-lost-lock");
            let dir = &scratch.0;
            dir.write("ann", first_token, "first").await.unwrap();
            let change = async |paused: FencedDir| match removes {
                true => paused.remove("ann", OLD).await,
                false => paused.write("ann", OLD, "late").await,
            };
            let take_over = async |_| {
                let seen = dir.read("ann", NEW).await.unwrap();
                // The paused owner may also overwrite the token that it has read before.
                fs::write(dir.path.join(".ann.token"), "7").unwrap();
                seen
            };
            let Some((result, seen)) = interrupted(dir, step, change, take_over).await else {
                break;
            };
            assert_eq!(dir.read("ann", NEW).await.unwrap(), seen, "step {step}");
            let is_unchanged = seen.as_deref() == Some(b"first");
            match result {
                Ok(()) if !is_unchanged => applied += 1,
                Err(FencedError::Stale { newest: NEW, .. }) if is_unchanged => rejected += 1,
                other => panic!("step {step}: {other:?}, but the next owner read {seen:?}"),
            }
            let left = fs::read_dir(dir.path.join(".ann.fence")).unwrap();
            let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(left, ["9"], "step {step}");
        }
        assert!(applied > 0 && rejected > 0, "{applied}, {rejected}");
    }
}

#[tokio::test]
async fn a_new_owner_that_is_paused_at_any_step_misses_no_acknowledged_write() {
    for step in 0.. {
        let scratch = Scratch::new("fenced-slow-reader");
        let dir = &scratch.0;
        dir.write("ann", OLD, "first").await.unwrap();
        let read = async |paused: FencedDir| paused.read("ann", NEW).await.unwrap().unwrap();
        let write = async |_| {
            fs::write(dir.path.join(".ann.token"), "7").unwrap();
            dir.write("ann", OLD, "second").await
        };
        let Some((seen, written)) = interrupted(dir, step, read, write).await else {
            assert!(step > 0);
            break;
        };
        assert_eq!(seen == b"second", written.is_ok(), "step {step}");
    }
}

/// Remembers which names did not exist, until this client creates an entry in their directory.
#[derive(Debug, Default)]
struct Caching(Mutex<BTreeSet<PathBuf>>);

impl Mount for Caching {
    fn lookup(&self, path: &Path) -> io::Result<PathBuf> {
        let mut missing = self.0.lock().unwrap();
        if missing.contains(path) || !path.exists() {
            missing.insert(path.to_owned());
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(path.to_owned())
    }

    fn create(&self, path: &Path) -> PathBuf {
        let created = path.ancestors().take_while(|path| !path.exists());
        let changed: Vec<_> = created.chain([path]).map(Path::parent).collect();
        let mut missing = self.0.lock().unwrap();
        missing.retain(|missing| !changed.contains(&missing.parent()));
        path.to_owned()
    }
}

#[tokio::test]
async fn a_cached_lookup_does_not_hide_the_write_of_another_owner() {
    let scratch = Scratch::new("fenced-cached");
    let (there, here) = (&scratch.0, mounted(&scratch.0, Caching::default()));
    assert_eq!(here.read("ann", Epoch(1)).await.unwrap(), None);
    there.write("ann", Epoch(2), "apples").await.unwrap();
    let cart = here.read("ann", Epoch(3)).await.unwrap();
    assert_eq!(cart.unwrap(), b"apples");

    assert_eq!(here.read("bob", Epoch(1)).await.unwrap(), None);
    there.write("bob", Epoch(2), "pears").await.unwrap();
    here.remove("bob", Epoch(3)).await.unwrap();
    assert_eq!(there.read("bob", Epoch(4)).await.unwrap(), None);
}

/// Finds an entry in any case, and keeps the one in which it was created.
#[derive(Debug)]
struct IgnoringCase;

impl Mount for IgnoringCase {
    fn lookup(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(self.create(path))
    }

    fn create(&self, path: &Path) -> PathBuf {
        if path.exists() {
            return path.to_owned();
        }
        let (dir, name) = (self.create(path.parent().unwrap()), path.file_name());
        let mut entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        let found = entries.find(|entry| entry.file_name().eq_ignore_ascii_case(name.unwrap()));
        found.map_or(dir.join(name.unwrap()), |entry| entry.path())
    }
}

#[tokio::test]
async fn names_that_differ_in_case_never_share_a_file() {
    let scratch = Scratch::new("fenced-case");
    let dir = mounted(&scratch.0, IgnoringCase);
    dir.write("Ann", OLD, "apples").await.unwrap();
    store_without_fence(&dir, "Bob", OLD, "apples");
    for (first, second) in [("Ann", "ann"), ("Bob", "BOB")] {
        for rejected in [
            dir.read(second, NEW).await.map(drop),
            dir.write(second, NEW, "pears").await,
            dir.remove(second, NEW).await,
        ] {
            let Err(FencedError::CaseConflict { name, existing }) = rejected else {
                panic!("{rejected:?}");
            };
            assert_eq!((&*name, &*existing), (second, first));
        }
        // The rejected name has not raised the token either.
        assert_eq!(dir.read(first, OLD).await.unwrap().unwrap(), b"apples");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn names_that_differ_in_case_are_two_files_where_case_counts() {
    let scratch = Scratch::new("fenced-two-cases");
    for name in ["Ann", "ann"] {
        scratch.0.write(name, OLD, name).await.unwrap();
    }
    assert_eq!(scratch.0.read("Ann", OLD).await.unwrap().unwrap(), b"Ann");
}

/// Stores a file as release 0.1.0 did, with a token file and no fence.
fn store_without_fence(dir: &FencedDir, name: &str, token: Epoch, content: &str) {
    let token_file = dir.path.join(format!(".{name}.token"));
    fs::write(token_file, format!("{:020}\n", token.0)).unwrap();
    fs::write(dir.path.join(name), content).unwrap();
}

#[tokio::test]
async fn a_file_without_a_fence_keeps_its_content_and_its_token() {
    let scratch = Scratch::new("fenced-releases");
    let dir = &scratch.0;
    store_without_fence(dir, "ann", NEW, "one");
    let stale = dir.write("ann", OLD, "late").await;
    assert!(matches!(stale, Err(FencedError::Stale { .. })), "{stale:?}");
    assert_eq!(dir.read("ann", NEW).await.unwrap().unwrap(), b"one");
}
