use std::fs::{self, File};
use std::pin::pin;
use std::sync::Barrier;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use tokio::sync::mpsc;

use super::*;

mod mounts;

/// Only a hang takes so long.
const PATIENCE: Duration = Duration::from_secs(30);

struct Scratch(FencedDir);

impl Scratch {
    fn new(name: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("funk-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        Self(FencedDir::open(dir).unwrap())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&*self.0.path);
    }
}

#[cfg(unix)]
#[test]
fn a_new_folder_is_private() {
    use std::os::unix::fs::MetadataExt;

    let scratch = Scratch::new("fenced-private");
    assert_eq!(scratch.0.path.metadata().unwrap().mode() & 0o077, 0);
}

#[tokio::test]
async fn who_has_lost_the_shard_cannot_write_once_the_next_owner_has_read() {
    let scratch = Scratch::new("fenced");
    let dir = &scratch.0;
    let (old, new) = (Epoch(7), Epoch(9));
    assert_eq!(dir.read("ann", old).await.unwrap(), None);
    dir.write("ann", old, "apples").await.unwrap();
    assert_eq!(dir.read("ann", new).await.unwrap().unwrap(), b"apples");
    for refused in [
        dir.write("ann", old, "pears").await,
        dir.remove("ann", old).await,
        dir.read("ann", old).await.map(drop),
    ] {
        let Err(FencedError::Stale { used, newest }) = refused else {
            panic!("{refused:?}");
        };
        assert_eq!((used, newest), (old, new));
    }
    assert_eq!(dir.read("ann", new).await.unwrap().unwrap(), b"apples");
    dir.remove("ann", new).await.unwrap();
    assert_eq!(dir.read("ann", new).await.unwrap(), None);
    let refused = dir.write("ann", old, "pears").await;
    assert!(refused.is_err(), "the token goes with the file");
    dir.write("bob", old, "each file has its own")
        .await
        .unwrap();
}

/// Locks "ann", as an owner does that is then paused.
fn lock_elsewhere(dir: &FencedDir) -> File {
    let file = File::create(dir.path.join(".ann.token")).unwrap();
    file.lock().unwrap();
    file
}

/// Starts to work on "ann" and gives up at once. The channel gets a message if the work is done all the same, and is
/// closed when no thread has the work any more.
fn abandon_work(dir: &FencedDir) -> mpsc::UnboundedReceiver<()> {
    let (sender, worked) = mpsc::unbounded_channel();
    let work = move |_: &Fence| {
        sender.send(()).unwrap();
        Ok(())
    };
    assert!(dir.on_file("ann", Epoch(1), work).now_or_never().is_none());
    worked
}

#[tokio::test]
async fn no_thread_waits_for_a_lock_on_behalf_of_a_dropped_future() {
    let scratch = Scratch::new("fenced-threads");
    let _paused = lock_elsewhere(&scratch.0);
    let mut worked = abandon_work(&scratch.0);
    let ended = Environment::current().timeout(PATIENCE, worked.recv());
    assert_eq!(ended.await, Some(None));
}

#[tokio::test]
async fn work_that_was_dropped_before_it_had_the_lock_is_never_done() {
    let scratch = Scratch::new("fenced-dropped");
    let paused = lock_elsewhere(&scratch.0);
    let mut worked = abandon_work(&scratch.0);
    drop(paused);
    assert_eq!(worked.recv().await, None);
}

#[tokio::test]
async fn a_write_that_was_dropped_midway_ends_before_the_next_begins() {
    let scratch = Scratch::new("fenced-midway");
    let (dir, token) = (&scratch.0, Epoch(1));
    let (sender, mut begun) = mpsc::unbounded_channel();
    let slow_disk = Arc::new(Barrier::new(2));
    let disk = slow_disk.clone();
    let slow = dir.on_file("ann", token, move |fence| {
        sender.send(()).unwrap();
        disk.wait();
        fence.write(b"dropped")
    });
    tokio::select! {
        _ = slow => unreachable!("the disk has not answered"),
        _ = begun.recv() => {}
    }
    // Opened anew, so that only the lock on the file stands between the two.
    let other = FencedDir::open(&*dir.path).unwrap();
    let mut later = pin!(other.write("ann", token, "acknowledged"));
    let tried = Environment::current().timeout(Duration::from_millis(20), &mut later);
    assert!(tried.await.is_none());
    slow_disk.wait();
    later.await.unwrap();
    let content = dir.read("ann", token).await.unwrap();
    assert_eq!(content.unwrap(), b"acknowledged");
}

#[tokio::test]
async fn writes_that_wait_for_a_lock_keep_their_order() {
    let scratch = Scratch::new("fenced-order");
    let (dir, token) = (&scratch.0, Epoch(1));
    let paused = lock_elsewhere(dir);
    let writes = (0..5).map(|n| dir.write("ann", token, n.to_string()));
    let mut writes = pin!(try_join_all(writes));
    assert!((&mut writes).now_or_never().is_none());
    dir.write("bob", token, "need not wait").await.unwrap();
    drop(paused);
    writes.await.unwrap();
    assert_eq!(dir.read("ann", token).await.unwrap().unwrap(), b"4");
}

#[tokio::test]
async fn any_text_is_a_name() {
    let scratch = Scratch::new("fenced-names");
    let (dir, token) = (&scratch.0, Epoch(1));
    let names = ["a/b", "..", ".hidden", "a b", "ä", "%2F", "a.b", ".a.token"];
    for name in names {
        dir.write(name, token, name).await.unwrap();
    }
    for name in names {
        let content = dir.read(name, token).await.unwrap().unwrap();
        assert_eq!(content, name.as_bytes());
    }
    for wrong in ["", &"x".repeat(241)] {
        let refused = dir.read(wrong, token).await;
        assert!(matches!(refused, Err(FencedError::Name(_))), "{refused:?}");
    }
}

#[tokio::test]
async fn a_token_that_cannot_be_read_is_an_error() {
    let scratch = Scratch::new("fenced-damaged");
    let dir = &scratch.0;
    fs::write(dir.path.join(".ann.token"), "nonsense").unwrap();
    let refused = dir.write("ann", Epoch(1), "x").await.unwrap_err();
    assert!(refused.to_string().contains(".ann.token"), "{refused}");
}
